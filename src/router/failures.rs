//! Notices when the requests of this node's clients keep failing, whatever the groups say about themselves. No I/O.

use crate::api::FailingRequests;
use crate::error::Error;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Failures within this time have one cause, such as an election, and do not yet mean that requests keep failing.
const MIN_DURATION: Duration = Duration::from_secs(1);
/// The time that a client may take to send its next request.
const CLIENT_DELAY: Duration = Duration::from_secs(1);
/// How long a `CROSSSLOT` error is reported. Unlike other failures, a single one counts, because no retry can succeed.
const CROSS_SLOT_PERIOD: Duration = Duration::from_secs(10);

/// The latest series of failures of each group.
#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<BTreeMap<u32, Series>>);

#[derive(Debug)]
struct Series {
    first_at: Duration,
    last_at: Duration,
    /// The time within which the client of the last request would fail again.
    period: Duration,
    count: u64,
    last_error: Error,
}

impl Failures {
    /// Records that `group` has not served a request with this `timeout`.
    pub(super) fn record(&self, now: Duration, group: u32, timeout: Duration, error: Error) {
        let mut all = self.0.lock();
        all.retain(|_, series| now <= series.last_at + 2 * series.period);
        let earlier = all.get(&group);
        let series = Series {
            first_at: earlier.map_or(now, |earlier| earlier.first_at),
            last_at: now,
            period: timeout.min(super::DEFAULT_TIMEOUT) + CLIENT_DELAY,
            count: earlier.map_or(0, |earlier| earlier.count) + 1,
            last_error: error,
        };
        all.insert(group, series);
    }

    /// Returns the groups whose requests keep failing.
    pub(super) fn report(&self, now: Duration) -> Vec<FailingRequests> {
        let mut failing = Vec::new();
        for (group, series) in self.0.lock().iter() {
            if series.last_at >= series.first_at + MIN_DURATION && now <= series.last_at + series.period {
                let last_error = series.last_error.summary();
                failing.push(FailingRequests { group: *group, count: series.count, last_error });
            }
        }
        failing
    }
}

/// The `CROSSSLOT` errors that the clients of this node have received.
#[derive(Debug, Default)]
pub(super) struct CrossSlotErrors {
    pub count: u64,
    last: Option<(Duration, String)>,
}

impl CrossSlotErrors {
    pub(super) fn record(&mut self, now: Duration, text: &str) {
        self.count += 1;
        self.last = Some((now, text.to_owned()));
    }

    /// Returns the last error if it is recent.
    pub(super) fn report(&self, now: Duration) -> Option<String> {
        self.last.as_ref().filter(|(at, _)| now <= *at + CROSS_SLOT_PERIOD).map(|(_, text)| text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_and_recent_failures_are_reported() {
        let failures = Failures::default();
        let seconds = Duration::from_secs;
        let fail = |at| failures.record(seconds(at), 7, seconds(4), crate::router::no_leader(7));
        let counts = |at| Vec::from_iter(failures.report(seconds(at)).iter().map(|failing| failing.count));
        fail(10);
        fail(10);
        assert!(counts(11).is_empty());
        fail(14);
        assert_eq!(counts(19), [3]);
        assert!(counts(20).is_empty());
        fail(30);
        assert!(counts(30).is_empty());
    }
}
