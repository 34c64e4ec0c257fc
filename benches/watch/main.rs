//! Compares catstore's watches with etcd's: delivery latency, fan-out, and the cost of idle watchers. Run it with
//! `make bench-watch`.
//!
//! Each server is a single replica with durable writes, and each watcher has its own HTTP connection. etcd is
//! used through its JSON gateway, which has more overhead than gRPC. catstore's idle watchers are
//! split between two servers, so that the run stays within a limit of 20,000 open files per process.
//!
//! `CATSTORE_BENCH_ROUNDS` (default 3), `CATSTORE_BENCH_SECONDS` (5), `CATSTORE_BENCH_KEYS` (100000) and
//! `CATSTORE_BENCH_WATCHERS` (10000) set the size of a run. The report is printed and written to
//! `target/bench/watch.md`.

mod client;
mod servers;
mod wrk;

use catstore_harness::{Session, anon_rss_bytes};
use client::{HOT_KEY, Server, Watch};
use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use servers::{Catstore, Etcd};
use std::error::Error;
use std::fs;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use wrk::Script;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The size of each value, in bytes.
const VALUE_SIZE: usize = 100;
/// The number of puts in one round of the latency and fan-out measurements.
const PUTS: usize = 1000;
const FAN_OUT_WRITERS: usize = 10;
/// A measurement fails if events are still missing after this time.
const TIMEOUT: Duration = Duration::from_secs(600);

fn main() -> Result<()> {
    // `cargo test --benches` also runs this executable, and should not spend minutes measuring.
    if !std::env::args().any(|argument| argument == "--bench") {
        println!("skipped; run this benchmark with `make bench-watch`");
        return Ok(());
    }
    let rounds = env_number("CATSTORE_BENCH_ROUNDS", 3)?.max(1);
    let seconds = env_number("CATSTORE_BENCH_SECONDS", 5)?.max(1);
    let keys = env_number("CATSTORE_BENCH_KEYS", 100_000)?.max(1000);
    let idle = env_number("CATSTORE_BENCH_WATCHERS", 10_000)?.max(10);
    raise_file_limit(idle as u64)?;
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let (catstore, etcd) = (Catstore::start(dir.path(), keys), Etcd::start(dir.path(), keys)?);
    let servers = [
        Server {
            is_etcd: false,
            port: catstore.server.port,
            nodes: [&catstore.server, &catstore.gateway].map(|node| (node.port, node.pid())).into(),
            put_script: Script::catstore(dir.path(), keys)?,
        },
        Server {
            is_etcd: true,
            port: etcd.port,
            nodes: vec![(etcd.port, etcd.pid())],
            put_script: Script::etcd(dir.path(), keys)?,
        },
    ];
    let bench =
        Bench { runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?, seconds };

    let mut table = "| | catstore | etcd |\n|---|---:|---:|\n".to_owned();
    let mut add_row = |label: &str, rounds: usize, measure: &dyn Fn(&Server) -> Result<f64>| -> Result<()> {
        eprintln!("bench: {label}");
        let mut samples = [Vec::new(), Vec::new()];
        for index in (0..rounds).flat_map(|_| 0..servers.len()) {
            samples[index].push(measure(&servers[index])?);
        }
        let [catstore, etcd] = samples.map(median);
        table += &format!("| {label} | {catstore:.2} | {etcd:.2} |\n");
        Ok(())
    };
    let fan_out = idle / 10;
    // Measure memory first, and only once, because later watchers would reuse memory freed by earlier ones.
    add_row(&format!("Memory of {idle} idle watchers, MiB"), 1, &|server| bench.idle_memory(server, idle))?;
    add_row(&format!("Write throughput with {idle} idle watchers, % of baseline"), rounds, &|server| {
        bench.relative_write_rate(server, idle)
    })?;
    add_row("Time from sending a put to receiving its event, p99, ms", rounds, &|server| {
        bench.latency(server)
    })?;
    add_row(
        &format!("One key with {fan_out} watchers, thousands of events per second"),
        rounds,
        &|server| Ok(bench.fan_out_rate(server, fan_out)? / 1000.0),
    )?;

    let cpus = std::thread::available_parallelism()?;
    let note = format!("Medians of {rounds} rounds on {cpus} CPUs. etcd is used through its JSON gateway.");
    let report = format!("# Watch\n\n{note}\n\n{table}");
    println!("\n{report}");
    let output_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/bench");
    fs::create_dir_all(&output_dir)?;
    Ok(fs::write(output_dir.join("watch.md"), report)?)
}

/// Parses a numeric environment variable.
fn env_number(variable: &str, default: usize) -> Result<usize> {
    match std::env::var(variable) {
        Ok(text) => text.parse().map_err(|_| format!("{variable}={text} is not a number").into()),
        Err(_) => Ok(default),
    }
}

/// Returns the median of `values`, which must not be empty.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    (values[(values.len() - 1) / 2] + values[values.len() / 2]) / 2.0
}

/// Raises the limit on open files, which the servers inherit. catstore allows client connections to use a third
/// of the limit.
fn raise_file_limit(watchers: u64) -> Result<()> {
    let needed = 3 * (watchers / 2 + 500);
    let limit = getrlimit(Resource::Nofile).maximum.map(|maximum| maximum.max(needed));
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit }).map_err(|error| {
        format!("cannot open {needed} files: {error}; raise `ulimit -Hn` or lower CATSTORE_BENCH_WATCHERS")
            .into()
    })
}

struct Bench {
    runtime: Runtime,
    /// The duration of each throughput measurement.
    seconds: usize,
}

impl Bench {
    fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, work).await? })
    }

    fn watch_idle_keys(&self, server: &Server, count: usize) -> Result<Vec<Watch>> {
        let watchers = (0..count).zip(server.nodes.iter().cycle());
        watchers.map(|(number, (port, _))| self.run(server.watch(*port, &format!("idle/{number}")))).collect()
    }

    /// Opens `watchers` idle watches and returns the increase in the server's memory usage, in MiB.
    fn idle_memory(&self, server: &Server, watchers: usize) -> Result<f64> {
        let memory = || server.nodes.iter().map(|(_, pid)| anon_rss_bytes(*pid)).sum::<u64>();
        let before = memory();
        let _watches = self.watch_idle_keys(server, watchers)?;
        Ok(memory().saturating_sub(before) as f64 / f64::from(1 << 20))
    }

    /// Returns the write throughput with idle watchers, as a percentage of the throughput without them.
    fn relative_write_rate(&self, server: &Server, watchers: usize) -> Result<f64> {
        let measure = || server.put_script.run(server.port, self.seconds);
        // Warm up. This also gives the server time to detect that the previous round's watchers have disconnected.
        measure()?;
        let without = measure()?;
        let _watches = self.watch_idle_keys(server, watchers)?;
        let with = measure()?;
        eprintln!("bench: {without:.0} puts per second without watchers, {with:.0} with them");
        Ok(100.0 * with / without)
    }

    /// Returns the p99 delivery latency in milliseconds, with one put in flight at a time.
    fn latency(&self, server: &Server) -> Result<f64> {
        let mut watch = self.run(server.watch(server.port, HOT_KEY))?;
        // The writer runs on its own thread, because an event may arrive before the reply to the put.
        let mut latencies = std::thread::scope(|scope| -> Result<Vec<Duration>> {
            let (request_put, requests) = mpsc::channel();
            let (report_start, starts) = mpsc::channel();
            let writer = scope.spawn(move || {
                let mut session = Session::new(server.port);
                requests.iter().try_for_each(|()| {
                    report_start.send(Instant::now())?;
                    server.put(&mut session)
                })
            });
            let measure = |total| -> Result<Duration> {
                request_put.send(())?;
                self.run(watch.receive(total))?;
                Ok(Instant::now() - starts.recv()?)
            };
            let latencies = (1..=PUTS).map(measure).collect();
            drop(request_put);
            writer.join().map_err(|_| "the writer panicked")??;
            latencies
        })?;
        latencies.sort_unstable();
        Ok(latencies[PUTS * 99 / 100].as_secs_f64() * 1000.0)
    }

    /// Returns the total number of events received per second across all watchers.
    fn fan_out_rate(&self, server: &Server, watchers: usize) -> Result<f64> {
        let watches = (0..watchers).map(|_| self.run(server.watch(server.port, HOT_KEY)));
        let mut watches = watches.collect::<Result<Vec<_>>>()?;
        let started = Instant::now();
        std::thread::scope(|scope| {
            let write = || {
                let mut session = Session::new(server.port);
                (0..PUTS / FAN_OUT_WRITERS).try_for_each(|_| server.put(&mut session))
            };
            let writers: Vec<_> = (0..FAN_OUT_WRITERS).map(|_| scope.spawn(write)).collect();
            let received = self.run(try_join_all(watches.iter_mut().map(|watch| watch.receive(PUTS))));
            writers.into_iter().try_for_each(|writer| writer.join().map_err(|_| "a writer panicked")?)?;
            received
        })?;
        Ok((watchers * PUTS) as f64 / started.elapsed().as_secs_f64())
    }
}
