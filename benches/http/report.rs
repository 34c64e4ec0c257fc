//! Renders the results of the `http` benchmark as Markdown.

use crate::shared::stats::{machine, median, p99, rate, today};
use crate::shared::wrk::Sample;
use crate::shared::{CONNECTIONS, Config, VALUE_SIZE, competitors};
use std::fmt::Write as _;
use std::time::Duration;

/// The consistency guarantee of the measured reads.
const READ_GUARANTEE: &str = "linearizable read";

/// Name, load generator and guarantee of each throughput measurement.
const WORKLOADS: [(&str, &str, &str); 8] = [
    ("`GET /kv/KEY`", "`wrk`", READ_GUARANTEE),
    ("baseline actix-web", "`wrk`", "none (static response)"),
    ("Redis `GET`", "`redis-benchmark`", "not replicated"),
    ("etcd range", "`wrk`", READ_GUARANTEE),
    ("`PUT /kv/KEY`", "`wrk`", "fsynced"),
    ("Redis `SET`", "`redis-benchmark`", "`appendfsync always`"),
    ("etcd put", "`wrk`", "fsynced"),
    ("LevelDB group commit", "50 threads", "fsynced"),
];

/// All results of a run.
#[derive(Default)]
pub struct Report {
    config: String,
    /// One sample per round for each of [`WORKLOADS`].
    pub throughput: [Vec<Sample>; 8],
    pub puts_per_sync: f64,
    pub first_start: Vec<Duration>,
    pub start_loaded: Vec<Duration>,
    /// Total and anonymous resident memory in MiB. The following fields use the same format.
    pub idle: (f64, f64),
    pub idle_master: (f64, f64),
    pub loaded: (f64, f64),
    pub restarted: (f64, f64),
}

impl Report {
    pub fn new(config: &Config) -> Report {
        let Config { rounds, seconds, keys, large_key_count } = config;
        let values =
            format!("{keys} and {large_key_count} keys of {VALUE_SIZE} bytes, {CONNECTIONS} connections");
        Report { config: format!("{rounds} rounds of {seconds} s, {values}"), ..Report::default() }
    }

    /// Renders the report.
    pub fn markdown(&self) -> String {
        format!(
            "# HTTP benchmark\n\n{}; {}; {}; {}\n\n{}\n{}",
            today(),
            machine(),
            self.config,
            competitors::versions(),
            self.summary(),
            self.throughput_table()
        )
    }

    /// Renders the throughput ratios, memory use and startup times.
    fn summary(&self) -> String {
        let [get, baseline, redis_get, etcd_get, put, redis_set, etcd_put, group_commit] =
            std::array::from_fn(|row| rate(&self.throughput[row]));
        let mut text = "| measurement | result |\n|---|---|\n".to_owned();
        for (name, ratio) in [
            ("GET throughput relative to baseline actix-web", get / baseline),
            ("GET throughput relative to Redis `GET`", get / redis_get),
            ("GET throughput relative to etcd range", get / etcd_get),
            ("PUT throughput relative to LevelDB group commit", put / group_commit),
            ("PUT throughput relative to Redis `SET`", put / redis_set),
            ("PUT throughput relative to etcd put", put / etcd_put),
        ] {
            let _ = writeln!(text, "| {name} | {ratio:.2}x |");
        }
        for (name, (total, anonymous)) in [
            ("worker memory, idle", self.idle),
            ("worker memory, after loading the large data set", self.loaded),
            ("worker memory, after restarting with the large data set", self.restarted),
            ("master memory, idle", self.idle_master),
        ] {
            let _ = writeln!(text, "| {name} | {total:.0} MiB ({anonymous:.0} MiB anonymous) |");
        }
        for (name, times) in [
            ("time to first response, empty", &self.first_start),
            ("time to first response, large data set", &self.start_loaded),
        ] {
            let time = median(times.iter().map(|time| time.as_secs_f64() * 1000.0).collect());
            let _ = writeln!(text, "| {name} | {time:.0} ms |");
        }
        text
    }

    /// Renders the absolute throughput behind the ratios.
    fn throughput_table(&self) -> String {
        let mut text = "| workload | client | guarantee | median requests/s | rounds | p99 |\n\
             |---|---|---|---|---|---|\n"
            .to_owned();
        for ((name, client, guarantee), samples) in WORKLOADS.iter().zip(&self.throughput) {
            let rounds: Vec<String> =
                samples.iter().map(|sample| format!("{:.0}", sample.per_second)).collect();
            let p99 = if p99(samples).is_nan() { String::new() } else { format!("{:.2} ms", p99(samples)) };
            let (median, rounds) = (rate(samples), rounds.join(", "));
            let _ = writeln!(text, "| {name} | {client} | {guarantee} | {median:.0} | {rounds} | {p99} |");
        }
        text + &format!("\nMean writes per log fsync: {:.1}.\n", self.puts_per_sync)
    }
}
