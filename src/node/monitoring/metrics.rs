//! Node metrics in the Prometheus text format.
//!
//! The request path only updates the plain counters in [`Metrics`] and the node's [`Statistics`]. Each scrape copies
//! them, together with the replica's statistics, into a `Scrape`, which `prometheus-client` encodes.

use crate::activity::Statistics;
use crate::api::{Cause, DatabaseStatus, Lookups, RaftRole};
use crate::cluster::overview::count_groups;
use crate::error::{Error, ErrorCode, Result};
use crate::limits::{Pool, pools};
use crate::node::{Node, NodeStats};
use crate::store::disk::sync_latencies;
use crate::system::resident_bytes;
use crate::telemetry::latency::Latencies;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeGaugeValue, MetricEncoder, NoLabelSet, prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The media type of the encoded metrics.
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

/// The inclusive upper bounds of the buckets of every histogram, in microseconds. There is also an infinite one.
const BUCKETS_US: [u64; 12] =
    [250, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 2_500_000, 10_000_000];

/// The counters that a node updates while it serves requests.
#[derive(Default)]
pub struct Metrics {
    /// HTTP requests in progress.
    pub http_in_flight: AtomicU64,
    /// Redis connections accepted since the node started.
    pub redis_connections_total: AtomicU64,
    /// Redis connections closed since the node started, because no client permit was free.
    pub redis_connections_rejected: AtomicU64,
    /// Open Redis connections.
    pub redis_connections: AtomicU64,
    /// Bytes received from Redis clients, and sent to them, since the node started.
    pub redis_input_bytes: AtomicU64,
    pub redis_output_bytes: AtomicU64,
    /// Open client connections of either protocol.
    pub connections: AtomicU64,
    /// Bytes of HTTP request bodies received since the node started.
    pub request_body_bytes: AtomicU64,
    /// Changes sent to watchers since the node started.
    pub watch_events: AtomicU64,
    /// Watches that have ended with a `reset` since the node started.
    pub watch_resets: AtomicU64,
}

/// Returns the current metrics of `node`.
pub(in crate::node) fn encode(node: &Arc<Node>) -> Result<String> {
    Scrape::take(node).into_text()
}

/// The values of all metrics at the time of a scrape. A metric whose value is `None` is omitted.
#[derive(Debug, Default)]
struct Scrape {
    statistics: Statistics,
    /// The lookups of this node's clients, with the label of each database.
    lookups: Vec<(String, Lookups)>,
    slow_requests: Vec<(Cause, u64)>,
    fsyncs: Latencies,
    is_ready: bool,
    /// The free and the total bytes of the data directory's file system.
    disk: Option<(u64, u64)>,
    disk_reserve: u64,
    certificate_expiry: Option<u64>,
    /// Empty unless the node is a master or a server.
    groups: Vec<(&'static str, u64)>,
    databases: Vec<DatabaseStatus>,
    master_voters_down: Option<u64>,
    requests_in_flight: u64,
    open_connections: u64,
    forwarded_requests: u64,
    cross_slot_errors: u64,
    disk_waits: u64,
    rows_read: u64,
    request_body_bytes: u64,
    watchers: u64,
    watch_events: u64,
    watch_resets: u64,
    resident_bytes: Option<u64>,
    replication_lag: Option<Duration>,
    /// `None` unless the node's store is open.
    replica: Option<NodeStats>,
}

impl Scrape {
    fn take(node: &Arc<Node>) -> Scrape {
        let replica = node.store().stats().map(|_| node.stats());
        let (snapshot, lag_ms) = node.replica().and_then(|replica| replica.stale_snapshot()).ok().unzip();
        let router = node.router.stats();
        let mut statistics = node.activity.statistics.lock().clone();
        let view = node.view();
        let databases = statistics.databases(&view).into_iter();
        let lookups = databases.map(|(number, stats)| (view.database_label(number), stats.lookups)).collect();
        let master = node.roles.master().filter(|master| master.check_started().is_ok());
        let status = master.map(|master| node.cluster_status(&master));
        let disk = node.info().and_then(|info| rustix::fs::statvfs(&info.data).ok());
        Scrape {
            statistics,
            lookups,
            slow_requests: node.activity.slow_log.totals().into(),
            fsyncs: sync_latencies(),
            is_ready: node.check_health().is_ok(),
            disk: disk.map(|disk| (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize)),
            disk_reserve: node.store().disk_reserve(),
            certificate_expiry: node.options().tls.as_ref().and_then(|tls| tls.expiry()),
            groups: status.iter().flat_map(count_groups).collect(),
            databases: status.iter().flat_map(|status| status.databases.clone()).collect(),
            master_voters_down: status.filter(|status| status.role == Some(RaftRole::Leader)).map(|status| {
                let down = status.masters.iter().filter(|master| master.keeps_up == Some(false));
                down.filter(|master| status.voters.contains(&master.index)).count() as u64
            }),
            requests_in_flight: node.metrics.http_in_flight.load(Relaxed),
            open_connections: node.metrics.connections.load(Relaxed),
            forwarded_requests: router.forwards,
            cross_slot_errors: router.cross_slot_errors,
            disk_waits: router.disk_waits,
            rows_read: snapshot.map_or(0, |snapshot| snapshot.published.rows_read.load(Relaxed)),
            request_body_bytes: node.metrics.request_body_bytes.load(Relaxed),
            watchers: node.push.watchers() as u64,
            watch_events: node.metrics.watch_events.load(Relaxed),
            watch_resets: node.metrics.watch_resets.load(Relaxed),
            resident_bytes: resident_bytes(),
            replication_lag: lag_ms.flatten().map(Duration::from_millis),
            replica,
        }
    }

    fn into_text(self) -> Result<String> {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry)
            .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode the metrics").cause(error))?;
        Ok(text)
    }

    fn encode_routes(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let routes = self.statistics.routes();
        let help = "Completed requests by route and HTTP status. Redis commands have the route redis.";
        let mut requests = encoder.encode_descriptor("catstore_requests", help, None, MetricType::Counter)?;
        for (route, stats) in &routes {
            for (status, count) in stats.statuses() {
                let status = status.to_string();
                let labels = [("route", *route), ("status", status.as_str())];
                requests.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
            }
        }

        let name = "catstore_request_duration_seconds";
        let help = "Time taken to handle a request, by route.";
        let mut durations = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (route, stats) in &routes {
            histogram(durations.encode_family(&[("route", *route)])?, &stats.latencies)?;
        }
        Ok(())
    }

    fn encode_commands(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let commands = self.statistics.commands();
        let name = "catstore_command_duration_seconds";
        let help = "Time taken to handle a Redis command.";
        let mut durations = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (command, stats) in &commands {
            histogram(durations.encode_family(&[("command", *command)])?, &stats.latencies)?;
        }
        let errors =
            commands.iter().map(|(command, stats)| (*command, stats.count_from(400) + stats.rejected));
        counters(encoder, "catstore_command_errors", "Redis commands that have failed.", "command", errors)?;
        let slow = self.slow_requests.iter().map(|(cause, count)| (cause.as_str(), *count));
        counters(
            encoder,
            "catstore_slow_requests",
            "Requests that qualify for the slow log.",
            "cause",
            slow,
        )?;
        counter(
            encoder,
            "catstore_keyspace_hits",
            "Keys that reads have found.",
            self.statistics.lookups.hits,
        )?;
        counter(
            encoder,
            "catstore_keyspace_misses",
            "Keys that reads have not found.",
            self.statistics.lookups.misses,
        )?;
        encode_lookups(
            encoder,
            "catstore_database_hits",
            "Keys that reads have found in a database.",
            &self.lookups,
            |lookups| lookups.hits,
        )?;
        encode_lookups(
            encoder,
            "catstore_database_misses",
            "Keys that reads have not found in a database.",
            &self.lookups,
            |lookups| lookups.misses,
        )
    }

    fn encode_health(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let name = "catstore_fsync_duration_seconds";
        let help = "Time taken to sync a Raft log or a value log.";
        histogram(encoder.encode_descriptor(name, help, None, MetricType::Histogram)?, &self.fsyncs)?;
        let (free, size) = self.disk.unzip();
        let gauges = [
            (
                "catstore_ready",
                "1 if a request to this node can succeed, otherwise 0.",
                Some(self.is_ready.into()),
            ),
            ("catstore_disk_free_bytes", "Free space on the disk of the data directory.", free),
            ("catstore_disk_size_bytes", "Size of the disk of the data directory.", size),
            (
                "catstore_disk_reserve_bytes",
                "Free space below which writes are rejected.",
                Some(self.disk_reserve),
            ),
            (
                "catstore_certificate_expiry_timestamp_seconds",
                "When the certificate of this node expires.",
                self.certificate_expiry,
            ),
            (
                "catstore_master_voters_down",
                "Voting masters that do not keep up with their leader.",
                self.master_voters_down,
            ),
        ];
        for (name, help, value) in gauges {
            if let Some(value) = value {
                gauge(encoder, name, help, value)?;
            }
        }
        let help = "Groups that own slots, by their state as this master sees it.";
        let mut groups = encoder.encode_descriptor("catstore_groups", help, None, MetricType::Gauge)?;
        self.groups
            .iter()
            .try_for_each(|(state, count)| groups.encode_family(&[("state", *state)])?.encode_gauge(count))
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let encoder = &mut encoder;
        self.encode_routes(encoder)?;
        self.encode_commands(encoder)?;
        self.encode_health(encoder)?;
        encode_databases(encoder, &self.databases)?;
        encode_pools(encoder)?;
        let help = "The release that this node runs, given by the version label. Always 1.";
        let mut release = encoder.encode_descriptor("catstore_release", help, None, MetricType::Gauge)?;
        release.encode_family(&[("version", crate::node::SOFTWARE_VERSION)])?.encode_gauge(&1_u64)?;
        let counters = [
            ("catstore_forwarded_requests", "Requests forwarded to other nodes.", self.forwarded_requests),
            (
                "catstore_cross_slot_errors",
                "Commands that have failed with CROSSSLOT.",
                self.cross_slot_errors,
            ),
            ("catstore_disk_waits", "Requests whose keys were prefetched from the disk.", self.disk_waits),
            ("catstore_rows_read", "Rows that read-only requests have visited.", self.rows_read),
            (
                "catstore_request_body_bytes",
                "Bytes received in HTTP request bodies.",
                self.request_body_bytes,
            ),
            ("catstore_watch_events", "Changes sent to watchers.", self.watch_events),
            (
                "catstore_watch_resets",
                "Watches that ended because they could not continue.",
                self.watch_resets,
            ),
        ];
        let gauges = [
            ("catstore_requests_in_flight", "HTTP requests in progress.", self.requests_in_flight),
            ("catstore_open_connections", "Open HTTP and Redis connections.", self.open_connections),
            ("catstore_watchers", "Open watches.", self.watchers),
        ];
        for (name, help, value) in counters {
            counter(encoder, name, help, value)?;
        }
        for (name, help, value) in gauges {
            gauge(encoder, name, help, value)?;
        }
        if let Some(bytes) = self.resident_bytes {
            gauge(encoder, "process_resident_memory_bytes", "Resident memory size in bytes.", bytes)?;
        }
        if let Some(lag) = self.replication_lag {
            let help = "How far stale reads from this replica may lag behind the leader.";
            gauge(encoder, "catstore_replication_lag_seconds", help, lag.as_secs_f64())?;
        }
        self.replica.as_ref().map_or(Ok(()), |replica| encode_replica(encoder, replica))
    }
}

fn encode_databases(encoder: &mut DescriptorEncoder<'_>, databases: &[DatabaseStatus]) -> fmt::Result {
    let mut family = |name: &str, help: &str, measure: fn(&DatabaseStatus) -> Option<u64>| -> fmt::Result {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for database in databases {
            if let Some(value) = measure(database) {
                metric.encode_family(&[("database", database.label())])?.encode_gauge(&value)?;
            }
        }
        Ok(())
    };
    family("catstore_database_keys", "Keys of a database.", |database| database.keys)?;
    family("catstore_database_size_bytes", "Logical size of a database.", |database| database.bytes)?;
    family("catstore_database_limit_bytes", "Size limit of a database.", |database| {
        database.settings.policy.max_size
    })?;
    family(
        "catstore_database_time_percent",
        "Share of its group's time that a database takes.",
        |database| Some(database.time_percent.into()),
    )?;
    family(
        "catstore_database_evicts",
        "1 if a database evicts keys at its limit, otherwise 0.",
        |database| Some(database.settings.policy.evict.is_on().into()),
    )?;

    family(
        "catstore_database_refuses_writes",
        "1 if the writes of a database fail at its limit, otherwise 0.",
        |database| Some(database.refuses_writes().into()),
    )?;

    let name = "catstore_database_evicted_keys";
    let mut metric =
        encoder.encode_descriptor(name, "Keys evicted from a database.", None, MetricType::Counter)?;
    // A zero in place of an unknown count would look like a reset.
    for database in databases.iter().filter(|database| database.keys.is_some()) {
        let labels = [("database", database.label())];
        metric.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&database.evicted_keys, None)?;
    }
    Ok(())
}

fn encode_lookups(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    databases: &[(String, Lookups)],
    count: fn(Lookups) -> u64,
) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (label, lookups) in databases {
        let labels = [("database", label.as_str())];
        metric.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count(*lookups), None)?;
    }
    Ok(())
}

fn encode_pools(encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let pools = pools::all();
    let mut family = |name: &str, help: &str, measure: fn(&Pool) -> usize| {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        pools.iter().try_for_each(|(name, pool)| {
            metric.encode_family(&[("pool", name.as_str())])?.encode_gauge(&measure(pool))
        })
    };
    family("catstore_pool_used", "Bytes or items of a shared resource that are in use.", Pool::held)?;
    family("catstore_pool_limit", "Bytes or items of a shared resource that this node has.", Pool::limit)?;
    family("catstore_pool_waiting_requests", "Requests waiting for a shared resource.", Pool::waiting)
}

fn encode_replica(encoder: &mut DescriptorEncoder<'_>, stats: &NodeStats) -> fmt::Result {
    let replica = &stats.raft;
    let counters = [
        ("catstore_raft_log_fsyncs", "Fsyncs of the Raft log.", replica.syncs),
        ("catstore_raft_entries_applied", "Raft log entries applied.", replica.entries),
        ("catstore_raft_commands_applied", "Commands applied. One entry can hold many.", replica.commands),
        ("catstore_repaired_values", "Corrupt values repaired from other members.", replica.repaired),
    ];
    let is_leader = u64::from(replica.is_leader());
    let gauges = [
        (
            "catstore_unrecoverable_values",
            "Corrupt values that could not be repaired.",
            replica.unrecoverable,
        ),
        ("catstore_leader", "1 if this node is the leader of its Raft group, otherwise 0.", is_leader),
        ("catstore_term", "Current Raft term.", replica.term),
        ("catstore_raft_applied_index", "Index of the last applied Raft log entry.", replica.applied),
        ("catstore_raft_last_index", "Index of the last entry in the Raft log.", replica.last_index),
        ("catstore_raft_log_size_bytes", "Size of the Raft log on disk.", replica.log_bytes),
        ("catstore_raft_queued_requests", "Commands and reads queued for the replica thread.", replica.queue),
    ];
    for (name, help, value) in counters {
        counter(encoder, name, help, value)?;
    }
    for (name, help, value) in gauges {
        gauge(encoder, name, help, value)?;
    }
    if stats.has_replica {
        gauge(encoder, "catstore_keys", "Keys stored in this replica.", stats.keys)?;
        gauge(encoder, "catstore_data_size_bytes", "Total size of the stored keys and values.", stats.bytes)?;
        let help = "Size of incomplete uploads and of replaced chunks that await removal.";
        gauge(encoder, "catstore_unreferenced_chunk_bytes", help, stats.unreferenced_bytes)?;
        let help = "Version assigned to the group's most recent write.";
        gauge(encoder, "catstore_data_version", help, stats.version)?;
    }
    if let Some(archive) = &stats.archive {
        let help = "Age of the latest moment that the continuous backup can restore.";
        gauge(encoder, "catstore_backup_age_seconds", help, archive.age_ms as f64 / 1000.0)?;
        counter(encoder, "catstore_backup_gaps", "Gaps in the continuous backup.", archive.gaps)?;
        let help = "Whether the archiver reports a failure.";
        gauge(encoder, "catstore_backup_failing", help, u64::from(archive.problem.is_some()))?;
    }

    let help = "Raft role of this node, given by the role label. Always 1.";
    let mut role = encoder.encode_descriptor("catstore_raft_role", help, None, MetricType::Gauge)?;
    role.encode_family(&[("role", replica.role.map_or("none", RaftRole::as_str))])?.encode_gauge(&1_u64)?;

    let help = "Members of this node's Raft group, by kind.";
    let mut members = encoder.encode_descriptor("catstore_raft_members", help, None, MetricType::Gauge)?;
    members.encode_family(&[("kind", "voter")])?.encode_gauge(&replica.voters.len())?;
    members.encode_family(&[("kind", "learner")])?.encode_gauge(&replica.learners.len())
}

/// Encodes a counter without labels. The encoder appends `_total` to `name`.
fn counter(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: u64) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    metric.encode_counter::<NoLabelSet, _, u64>(&value, None)
}

/// Encodes a counter for each value of `label`.
fn counters(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &str,
    mut values: impl Iterator<Item = (&'static str, u64)>,
) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    values.try_for_each(|(value, count)| {
        metric.encode_family(&[(label, value)])?.encode_counter::<NoLabelSet, _, u64>(&count, None)
    })
}

fn histogram(mut encoder: MetricEncoder<'_>, latencies: &Latencies) -> fmt::Result {
    let seconds = |time_us: u64| time_us as f64 / 1e6;
    let mut below = 0;
    let finite = BUCKETS_US.into_iter().map(|bound| (seconds(bound), latencies.count_up_to(bound)));
    let cumulative = finite.chain([(f64::INFINITY, latencies.count())]);
    let buckets: Vec<_> =
        cumulative.map(|(bound, count)| (bound, count - std::mem::replace(&mut below, count))).collect();
    encoder.encode_histogram::<NoLabelSet>(seconds(latencies.total_us), latencies.count(), &buckets, None)
}

/// Encodes a gauge without labels.
fn gauge(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    value: impl EncodeGaugeValue,
) -> fmt::Result {
    encoder.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::ReplicaStats;

    fn assert_has_lines(text: &str, expected: &[&str]) {
        for line in expected {
            assert!(text.lines().any(|actual| actual == *line), "missing `{line}` in:\n{text}");
        }
    }

    #[test]
    fn requests_are_counted_by_status_and_duration() {
        let mut statistics = Statistics::default();
        statistics.add_http("get", false, 200, 900);
        statistics.add_http("get", false, 200, 60_000_000);
        (0..3).for_each(|_| statistics.add_http("put", false, 418, 1));
        let text = Scrape { statistics, ..Scrape::default() }.into_text().unwrap();
        assert_has_lines(
            &text,
            &[
                r#"catstore_requests_total{route="get",status="200"} 2"#,
                r#"catstore_requests_total{route="put",status="418"} 3"#,
                r#"catstore_request_duration_seconds_bucket{route="get",le="0.001"} 1"#,
                r#"catstore_request_duration_seconds_bucket{route="get",le="10"} 1"#,
                r#"catstore_request_duration_seconds_bucket{route="get",le="+Inf"} 2"#,
                r#"catstore_request_duration_seconds_count{route="put"} 3"#,
            ],
        );
    }

    #[test]
    fn every_metric_has_help_and_uses_base_units() {
        let raft = ReplicaStats {
            role: Some(RaftRole::Leader),
            voters: vec![0, 1],
            syncs: 7,
            ..ReplicaStats::default()
        };
        let snapshot = Scrape {
            replication_lag: Some(Duration::from_millis(250)),
            replica: Some(NodeStats { raft, has_replica: true, ..NodeStats::default() }),
            ..Scrape::default()
        };
        let text = snapshot.into_text().unwrap();
        assert_has_lines(
            &text,
            &[
                "catstore_replication_lag_seconds 0.25",
                "catstore_raft_log_fsyncs_total 7",
                r#"catstore_pool_limit{pool="monitors"} 32"#,
                r#"catstore_raft_role{role="leader"} 1"#,
                r#"catstore_raft_members{kind="voter"} 2"#,
            ],
        );
        for sample in text.lines().filter(|line| !line.starts_with('#')) {
            assert_eq!(sample.split(' ').count(), 2, "{sample}");
            let name = sample.split(['{', ' ']).next().unwrap();
            let name =
                ["_bucket", "_sum", "_count"].iter().find_map(|part| name.strip_suffix(part)).unwrap_or(name);
            assert!(text.contains(&format!("# HELP {name} ")), "{name} has no HELP line");
        }
    }
}
