//! What a node counts, and `GET /metrics`, which prints it for Prometheus.

use super::node::NodeRole;
use super::respond;
use super::route::Call;
use crate::error::Result;
use crate::replica::handle::Numbers;
use actix_web::HttpResponse;
use actix_web::http::header::{CONTENT_TYPE, HeaderValue};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The upper ends of the histograms' buckets, in microseconds and as Prometheus reads them, in seconds.
const BUCKETS: [(u128, &str); 9] = [
    (250, "0.00025"),
    (1_000, "0.001"),
    (5_000, "0.005"),
    (25_000, "0.025"),
    (100_000, "0.1"),
    (500_000, "0.5"),
    (2_500_000, "2.5"),
    (10_000_000, "10"),
    (u128::MAX, "+Inf"),
];

/// The requests of one route that were answered.
#[derive(Default)]
struct RouteCounters {
    statuses: BTreeMap<u16, u64>,
    buckets: [u64; BUCKETS.len()],
    seconds: f64,
}

/// The counters of a node.
#[derive(Default)]
pub struct Metrics {
    routes: Mutex<BTreeMap<&'static str, RouteCounters>>,
    /// Requests under way.
    pub in_flight: AtomicU64,
    /// Connections that spoke the Redis protocol so far.
    pub sessions: AtomicU64,
    /// Open connections that speak the Redis protocol.
    pub redis_connections: AtomicU64,
    /// Commands of the Redis protocol so far.
    pub commands: AtomicU64,
    /// Connections that are open.
    pub connections: AtomicU64,
    /// Requests forwarded so far.
    pub forwards: AtomicU64,
    /// Bytes of bodies received.
    pub bytes_in: AtomicU64,
}

/// Counts something as under way until it is dropped, also when the client goes away.
pub struct UnderWay<'a>(&'a AtomicU64);

impl<'a> UnderWay<'a> {
    pub fn begin(counter: &'a AtomicU64) -> UnderWay<'a> {
        counter.fetch_add(1, Relaxed);
        UnderWay(counter)
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Metrics {
    /// Counts so many answers of a route, which took as long.
    pub fn finish(&self, many: u64, route: &'static str, status: u16, took: Duration) {
        let bucket = BUCKETS.iter().position(|(end, _)| took.as_micros() <= *end).unwrap_or_default();
        let mut routes = self.routes.lock();
        let route = routes.entry(route).or_default();
        *route.statuses.entry(status).or_default() += many;
        route.buckets[bucket] += many;
        route.seconds += took.as_secs_f64() * many as f64;
    }

    /// The answers by route, as Prometheus text.
    fn print_routes(&self, text: &mut String) -> std::fmt::Result {
        let routes = self.routes.lock();
        writeln!(text, "# TYPE catstore_requests_total counter")?;
        for (name, route) in &*routes {
            for (status, count) in &route.statuses {
                writeln!(text, "catstore_requests_total{{route=\"{name}\",status=\"{status}\"}} {count}")?;
            }
        }
        writeln!(text, "# TYPE catstore_request_seconds histogram")?;
        for (name, route) in &*routes {
            let mut count = 0;
            for ((_, end), more) in BUCKETS.iter().zip(route.buckets) {
                count += more;
                writeln!(text, "catstore_request_seconds_bucket{{route=\"{name}\",le=\"{end}\"}} {count}")?;
            }
            writeln!(text, "catstore_request_seconds_sum{{route=\"{name}\"}} {}", route.seconds)?;
            writeln!(text, "catstore_request_seconds_count{{route=\"{name}\"}} {count}")?;
        }
        Ok(())
    }
}

/// `GET /metrics`.
pub async fn metrics(it: Call<'_>) -> Result<HttpResponse> {
    let (node, mut text) = (it.context.node, String::new());
    // Writing to a string does not fail.
    let _ = node.metrics.print_routes(&mut text);
    let (numbers, lag) = match &node.member {
        NodeRole::Worker(worker) => {
            let replica = worker.store.replica().ok();
            let lag = replica.as_ref().and_then(|replica| replica.stale_reader().ok()?.1);
            (replica.map(|replica| replica.numbers()), lag)
        }
        NodeRole::Master(master) => (master.store.replica().ok().map(|replica| replica.numbers()), None),
    };
    let mut samples = vec![
        ("catstore_requests_in_flight", "gauge", node.metrics.in_flight.load(Relaxed)),
        ("catstore_connections", "gauge", node.metrics.connections.load(Relaxed)),
        ("catstore_forwards_total", "counter", node.metrics.forwards.load(Relaxed)),
        ("catstore_forwards_in_flight", "gauge", node.forwarding.held() as u64),
        ("catstore_body_bytes_total", "counter", node.metrics.bytes_in.load(Relaxed)),
        ("catstore_body_bytes_held", "gauge", node.budget.held() as u64),
    ];
    samples.extend(lag.map(|lag| ("catstore_applied_lag_milliseconds", "gauge", lag)));
    samples.extend(resident().map(|bytes| ("process_resident_memory_bytes", "gauge", bytes)));
    samples.extend(numbers.iter().flat_map(of_replica));
    for (name, kind, value) in samples {
        text += &format!("# TYPE {name} {kind}\n{name} {value}\n");
    }
    if let Some(Numbers { role, voters, learners, .. }) = numbers {
        let (voters, learners) = (voters.len(), learners.len());
        text += &format!("# TYPE catstore_role gauge\ncatstore_role{{role=\"{role}\"}} 1\n");
        text += &format!("# TYPE catstore_members gauge\ncatstore_members{{kind=\"voter\"}} {voters}\n");
        text += &format!("catstore_members{{kind=\"learner\"}} {learners}\n");
    }
    let mut response = respond::text(text);
    let value = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, value);
    Ok(response)
}

/// What a replica counts: name, type and value.
fn of_replica(numbers: &Numbers) -> [(&'static str, &'static str, u64); 15] {
    [
        ("catstore_log_syncs_total", "counter", numbers.syncs),
        ("catstore_entries_total", "counter", numbers.entries),
        ("catstore_commands_total", "counter", numbers.commands),
        ("catstore_keys", "gauge", numbers.keys),
        ("catstore_bytes", "gauge", numbers.bytes),
        ("catstore_loose_bytes", "gauge", numbers.loose_bytes),
        ("catstore_version", "gauge", numbers.version),
        ("catstore_applied_index", "gauge", numbers.applied),
        ("catstore_last_index", "gauge", numbers.last),
        ("catstore_term", "gauge", numbers.term),
        ("catstore_leader", "gauge", u64::from(numbers.role == "leader")),
        ("catstore_inbox_commands", "gauge", numbers.queue),
        ("catstore_log_bytes", "gauge", numbers.log_bytes),
        ("catstore_values_mended_total", "counter", numbers.mended),
        ("catstore_values_hurt", "gauge", numbers.hurt),
    ]
}

/// Resident memory of this process in bytes, where the system tells it.
pub fn resident() -> Option<u64> {
    memory_status("VmRSS:")
}

/// The highest resident memory of this process in bytes, if the system reports it.
pub fn peak_resident() -> Option<u64> {
    memory_status("VmHWM:")
}

fn memory_status(field: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kilobytes: u64 = line.trim().trim_end_matches("kB").trim().parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_come_out_as_prometheus_text() {
        let (metrics, mut text) = (Metrics::default(), String::new());
        metrics.finish(1, "get", 200, Duration::from_micros(900));
        metrics.finish(1, "get", 200, Duration::from_secs(60));
        metrics.finish(1, "put", 418, Duration::from_micros(1));
        metrics.print_routes(&mut text).unwrap();
        for line in [
            "catstore_requests_total{route=\"get\",status=\"200\"} 2\n",
            "catstore_requests_total{route=\"put\",status=\"418\"} 1\n",
            "catstore_request_seconds_bucket{route=\"get\",le=\"0.001\"} 1\n",
            "catstore_request_seconds_bucket{route=\"get\",le=\"10\"} 1\n",
            "catstore_request_seconds_bucket{route=\"get\",le=\"+Inf\"} 2\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            assert_eq!(line.split(' ').count(), 2, "{line}");
        }
    }
}
