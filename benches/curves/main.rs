//! Throughput and latency curves. Run all of them with `make bench` or `cargo bench --bench curves`, or a
//! single one with, for example, `cargo bench --bench curves -- sizes`.
//!
//! - `connections`, `sizes`, `keys`: GET and durable PUT throughput of a single catstore, Redis and etcd
//!   server by connection count, value size and key count. Results are medians of interleaved rounds.
//! - `latency`: latency percentiles at fractions of the peak request rate.
//!
//! `CATSTORE_BENCH_ROUNDS` (default 3), `CATSTORE_BENCH_SECONDS` (2), `CATSTORE_BENCH_KEYS` (100000) and
//! `CATSTORE_BENCH_LARGE_KEY_COUNT` (1000000) set the size of a run. Compare only runs with equal settings.
//! The report is printed and written, with its plots, to `target/bench/`.

mod rates;
#[path = "../shared/mod.rs"]
mod shared;
mod sweep;

use shared::dataset::Dataset;
use shared::servers::Product;
use shared::{CONNECTIONS, Config, Result, VALUE_SIZE, competitors, output, progress, stats};
use std::path::Path;
use sweep::{Point, Sweep};

/// Limit on the total size of the values in the `sizes` sweep.
const MAX_DATASET_BYTES: usize = 128 << 20;
/// The sections of the report, in order.
const SECTIONS: [&str; 4] = ["connections", "sizes", "keys", "latency"];

fn main() -> Result<()> {
    if !shared::is_bench_run("curves") {
        return Ok(());
    }
    let config = Config::new(3, 2)?;
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let mut report = report_header(&config);
    let sections = shared::selected_sections(&SECTIONS);
    for section in &sections {
        progress(section);
        let dir = dir.path().join(section);
        report += &match *section {
            "connections" => connections(&config, &dir)?,
            "sizes" => sizes(&config, &dir)?,
            "keys" => keys(&config, &dir)?,
            _ => rates::run(&config, &dir)?,
        };
    }
    output::write_report("curves", &report)?;
    Ok(())
}

fn report_header(config: &Config) -> String {
    format!(
        "# Throughput and latency curves\n\n{}; {}; {}; medians of {} interleaved rounds of {} s.\n\n\
         Each product runs as a single server. catstore and etcd's HTTP gateway are driven by `wrk -t2`, and \
         Redis by `redis-benchmark` without pipelining. Reads are linearizable, and every write is fsynced \
         before it is acknowledged (Redis: `appendfsync always`).\n",
        stats::today(),
        stats::machine(),
        competitors::versions(),
        config.rounds,
        config.seconds
    )
}

/// Varies the number of connections on a fixed data set.
fn connections(config: &Config, dir: &Path) -> Result<String> {
    let data = Dataset { keys: config.keys, size: VALUE_SIZE };
    let mut sweep = Sweep::new("connections", "connections");
    let points = [1, 5, 10, 50, 100, 500, 1000].map(|connections| Point {
        label: connections.to_string(),
        x: connections as f64,
        connections,
    });
    sweep.run(config, dir, &data, &Product::ALL, points.into())?;
    sweep.finish(
        &format!("{} keys of {VALUE_SIZE} bytes.", config.keys),
        &format!("{} keys of {VALUE_SIZE} B", config.keys),
    )
}

/// Varies the value size, with fresh servers for each size and fewer keys for large values.
fn sizes(config: &Config, dir: &Path) -> Result<String> {
    let mut sweep = Sweep::new("sizes", "value size in bytes");
    for size in [100, 1 << 10, 10 << 10, 60 << 10] {
        let data = Dataset { keys: config.keys.min(MAX_DATASET_BYTES / size), size };
        let label = format!("{size} ({} keys)", data.keys);
        let point = Point { label, x: size as f64, connections: CONNECTIONS };
        sweep.run(config, &dir.join(size.to_string()), &data, &Product::ALL, vec![point])?;
    }
    let description = format!(
        "{CONNECTIONS} connections; up to {} keys and {} MiB of values.",
        config.keys,
        MAX_DATASET_BYTES >> 20
    );
    sweep.finish(&description, &format!("{CONNECTIONS} connections"))
}

/// Varies the number of keys, with fresh servers for each count.
fn keys(config: &Config, dir: &Path) -> Result<String> {
    let mut sweep = Sweep::new("keys", "keys");
    for keys in [config.keys / 10, config.keys, config.large_key_count] {
        // Loading a million keys into etcd takes minutes.
        let products: &[Product] =
            if keys > config.keys { &[Product::Catstore, Product::Redis] } else { &Product::ALL };
        let point = Point { label: keys.to_string(), x: keys as f64, connections: CONNECTIONS };
        sweep.run(
            config,
            &dir.join(keys.to_string()),
            &Dataset { keys, size: VALUE_SIZE },
            products,
            vec![point],
        )?;
    }
    let description = format!(
        "{CONNECTIONS} connections, values of {VALUE_SIZE} bytes. etcd is omitted above {} keys because \
         loading them takes minutes.",
        config.keys
    );
    sweep.finish(&description, &format!("{CONNECTIONS} connections, values of {VALUE_SIZE} B"))
}
