//! Histograms of durations.

use hdrhistogram::Histogram;
use std::time::Duration;

/// A longer duration is recorded as this many microseconds.
const MAX_US: u64 = 3_600_000_000;

/// A distribution of durations in microseconds, with a precision of about 6 %.
#[derive(Debug, Clone)]
pub struct Latencies {
    histogram: Histogram<u64>,
    /// The exact sum.
    pub total_us: u64,
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies {
            histogram: Histogram::new_with_max(MAX_US, 1).expect("the bounds are valid"),
            total_us: 0,
        }
    }
}

impl Latencies {
    /// Records `count` events, each of which took `duration_us`.
    pub fn record(&mut self, duration_us: u64, count: u64) {
        self.histogram.saturating_record_n(duration_us, count);
        self.total_us += duration_us * count;
    }

    pub fn merge(&mut self, other: &Latencies) {
        self.histogram += &other.histogram;
        self.total_us += other.total_us;
    }

    /// Returns what was recorded since `earlier` was copied.
    pub fn since(&self, earlier: &Latencies) -> Latencies {
        Latencies {
            histogram: self.histogram.clone() - &earlier.histogram,
            total_us: self.total_us - earlier.total_us,
        }
    }

    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// Returns the number of events that took at most `duration_us`.
    pub fn count_up_to(&self, duration_us: u64) -> u64 {
        self.histogram.count_between(0, duration_us)
    }

    /// Returns `None` if nothing was recorded.
    pub fn percentile_us(&self, percentile: f64) -> Option<u64> {
        (self.count() > 0).then(|| self.histogram.value_at_percentile(percentile))
    }
}

/// Converts a duration to microseconds.
pub fn micros(duration: Duration) -> u64 {
    duration.as_secs() * 1_000_000 + u64::from(duration.subsec_micros())
}
