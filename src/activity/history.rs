//! The last hour of a node, for the charts of the web UI.

use super::top::{SLOW_COMMIT_US, WINDOW};
use super::{Activity, RequestStats};
use crate::access::Caller;
use crate::api::Top;
use crate::clock::wall_clock_ms;
use crate::telemetry::latency::Latencies;
use serde::Serialize;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const POINT_INTERVAL: Duration = Duration::from_secs(5);
/// A disk is reported after this many slow ticks in a row, so that a single slow fsync is not.
const MIN_SLOW_TICKS: u64 = 3;
const MAX_POINTS: usize = 720;

/// The interval that ends at `time`, in Unix milliseconds. Requests and errors are per second.
#[derive(Debug, Clone, Serialize)]
pub struct Point {
    time: u64,
    requests: f64,
    errors: f64,
    p50_us: Option<u64>,
    p95_us: Option<u64>,
    p99_us: Option<u64>,
    fsync_p99_us: Option<u64>,
    connections: u64,
    memory_bytes: Option<u64>,
}

/// The cumulative figures at one time.
#[derive(Clone)]
struct Totals {
    at: Instant,
    requests: RequestStats,
    fsyncs: Latencies,
}

#[derive(Default)]
pub struct History {
    points: VecDeque<Point>,
    at_last_point: Option<Totals>,
    at_last_tick: Option<Totals>,
    /// The number of requests per second between the last two ticks.
    pub rate: f64,
    /// The last tick that was preceded by fsyncs, and their median duration in microseconds.
    last_fsyncs: Option<(Instant, u64)>,
    /// How many of the latest such ticks were slow.
    slow_ticks: u64,
}

impl History {
    /// Returns the points after `time`, oldest first.
    pub fn since(&self, time: u64) -> Vec<Point> {
        self.points.iter().filter(|point| point.time > time).cloned().collect()
    }
}

impl Activity {
    /// Must be called about once a second, with all fsyncs so far and the number of open connections.
    pub fn tick(&self, fsyncs: Latencies, connections: u64, memory_bytes: fn() -> Option<u64>) {
        self.slow_log.tick();
        self.samples.tick();
        let now = Totals { at: Instant::now(), requests: self.statistics.lock().total(), fsyncs };
        let rate = |count: u64, earlier: &Totals| count as f64 / (now.at - earlier.at).as_secs_f64();
        let history = &mut *self.history.lock();
        if let Some(earlier) = history.at_last_tick.replace(now.clone()) {
            history.rate =
                rate(now.requests.latencies.count() - earlier.requests.latencies.count(), &earlier);
            if let Some(median) = now.fsyncs.since(&earlier.fsyncs).percentile_us(50.0) {
                history.last_fsyncs = Some((now.at, median));
                history.slow_ticks = if median >= SLOW_COMMIT_US { history.slow_ticks + 1 } else { 0 };
            }
        }
        if let Some(earlier) = history.at_last_point.take_if(|earlier| now.at - earlier.at >= POINT_INTERVAL)
        {
            let latencies = now.requests.latencies.since(&earlier.requests.latencies);
            history.points.drain(..(history.points.len() + 1).saturating_sub(MAX_POINTS));
            history.points.push_back(Point {
                time: wall_clock_ms(),
                requests: rate(latencies.count(), &earlier),
                errors: rate(now.requests.count_from(500) - earlier.requests.count_from(500), &earlier),
                p50_us: latencies.percentile_us(50.0),
                p95_us: latencies.percentile_us(95.0),
                p99_us: latencies.percentile_us(99.0),
                fsync_p99_us: now.fsyncs.since(&earlier.fsyncs).percentile_us(99.0),
                connections,
                memory_bytes: memory_bytes(),
            });
        }
        history.at_last_point.get_or_insert(now);
    }

    /// Returns this node's part of [`Top`]. `node` is its address.
    pub fn top(&self, viewer: &Caller, node: &str) -> Top {
        let mut top = self.samples.report(viewer);
        let history = self.history.lock();
        if let Some((at, time_us)) = history.last_fsyncs
            && at.elapsed() < WINDOW
            && history.slow_ticks >= MIN_SLOW_TICKS
        {
            top.findings.push(format!("slow disk: an fsync on {node} takes {} ms", time_us / 1000));
        }
        top
    }
}
