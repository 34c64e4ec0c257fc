//! Compares throughput with other servers, and measures memory use and startup time. Run it with `make bench`
//! or `cargo bench --bench http`.
//!
//! One master and one worker store their data under `target/tmp`, because `/tmp` may be a RAM disk. Each
//! round measures reads (catstore, a baseline actix-web server, Redis, etcd) and durable writes (catstore,
//! Redis, etcd, LevelDB alone). Interleaving the rounds and reporting medians reduces noise. A second cluster
//! measures memory and startup time.
//!
//! `CATSTORE_BENCH_ROUNDS` (default 5), `CATSTORE_BENCH_SECONDS` (5), `CATSTORE_BENCH_KEYS` (100000) and
//! `CATSTORE_BENCH_LARGE_KEY_COUNT` (1000000) set the size of a run. Compare only runs with equal settings.
//! The report is printed and written to `target/bench/http.md`.
//!
//! `cargo bench --bench http -- train` runs the training workload for profile-guided optimization instead.

mod memory;
mod report;
#[path = "../shared/mod.rs"]
mod shared;
mod train;

use report::Report;
use shared::common::counter;
use shared::dataset::{Dataset, get};
use shared::servers::{Op, Product, Servers};
use shared::wrk::Sample;
use shared::{CONNECTIONS, Config, Result, VALUE_SIZE, baseline, leveldb, output, progress, wrk};
use std::path::Path;
use std::time::Duration;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    match arguments.get(1).map(String::as_str) {
        Some("baseline") => baseline::serve(&arguments[2..]),
        _ if !shared::is_bench_run("http") => Ok(()),
        Some("train") => train::run(),
        _ => run(),
    }
}

fn run() -> Result<()> {
    let config = Config::new(5, 5)?;
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let mut report = Report::new(&config);
    measure_throughput(&config, &dir.path().join("speed"), &mut report)?;
    memory::run(&config, &dir.path().join("memory"), &mut report)?;
    output::write_report("http", &report.markdown())?;
    Ok(())
}

fn measure_throughput(config: &Config, dir: &Path, report: &mut Report) -> Result<()> {
    let data = Dataset { keys: config.keys, size: VALUE_SIZE };
    let servers = Servers::start(dir, &data, &Product::ALL)?;
    let worker = &servers.cluster.worker;
    let baseline = baseline::BaselineServer::start(dir, &get(worker.port, &data.key(0)))?;
    let syncs = || counter(&worker.get("/metrics").text(), "catstore_raft_log_fsyncs_total");
    let mut syncs_after_warmup = 0.0;
    // Round 0 is a one-second warm-up and is not reported.
    for round in 0..=config.rounds {
        progress(&format!("round {round} of {}", config.rounds));
        let seconds = if round == 0 { 1 } else { config.seconds };
        let run = |product: Product, op: Op| -> Result<Sample> {
            servers.run(product, op, CONNECTIONS, seconds)?.ok_or_else(|| "server was not started".into())
        };
        let database = dir.join(format!("group-commit-{round}"));
        // The order must match `report::WORKLOADS`.
        let samples = [
            run(Product::Catstore, Op::Get)?,
            wrk::run(&servers.get, &baseline.address(), CONNECTIONS, seconds)?,
            run(Product::Redis, Op::Get)?,
            run(Product::Etcd, Op::Get)?,
            run(Product::Catstore, Op::Put)?,
            run(Product::Redis, Op::Put)?,
            run(Product::Etcd, Op::Put)?,
            leveldb::synced_puts(&database, &data, Duration::from_secs(seconds))?,
        ];
        if round == 0 {
            syncs_after_warmup = syncs();
        } else {
            report.throughput.iter_mut().zip(samples).for_each(|(rounds, sample)| rounds.push(sample));
        }
    }
    let puts: f64 = report.throughput[4].iter().map(|sample| sample.per_second * config.seconds as f64).sum();
    report.puts_per_sync = puts / (syncs() - syncs_after_warmup);
    baseline.stop()?;
    servers.stop()
}
