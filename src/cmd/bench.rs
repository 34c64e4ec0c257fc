//! `catstore bench`: load on a running cluster, on keys below a random prefix that are removed again. Each connection is a thread that
//! asks for one thing after the other through the client library, and compares what it reads with what was put.

use super::options::{self, ClientArgs};
use super::{output, signals, text};
use crate::client::MAX_BUFFERED_BYTES;
use crate::error::{Error, ErrorCode, Result};
use crate::system::parallel_map;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Arguments of `catstore bench`.
///
/// Puts --keys keys, reads and writes them for --seconds, and removes them. A latency is the time from when a request was due until
/// its answer was here whole.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Connections, each with one request under way
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=500))]
    connections: u16,
    /// How long to measure
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    seconds: u64,
    /// How many of 100 requests read
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u8).range(0..=100))]
    reads: u8,
    /// The size of each value, up to 64MiB
    #[arg(long, value_name = "BYTES", default_value = "100", value_parser = size)]
    size: usize,
    /// How many keys there are
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// So many requests a second, by all connections together [default: as many as there can be]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: Option<u64>,
    /// One JSON document
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

fn size(text: &str) -> Result<usize, String> {
    match options::parse_size(text)? {
        size if size as u64 > MAX_BUFFERED_BYTES => Err("values have at most 64MiB here".to_owned()),
        size => Ok(size),
    }
}

/// The latencies that are told, and after how many of 100 requests had been answered.
const LATENCIES: [(&str, f64); 5] =
    [("p50_ms", 50.0), ("p90_ms", 90.0), ("p99_ms", 99.0), ("p999_ms", 99.9), ("longest_ms", 100.0)];

impl Args {
    /// Measures, and prints what was seen.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let stop = signals::shutdown_flag()?;
        let prefix = format!("bench-{:016x}/", getrandom::u64().unwrap_or_default());
        output::set_status_line(Some(&format!("filling {prefix}")));
        let key = |number: u64| format!("{prefix}{number}");
        // Whoever reads a key knows whether its value is right.
        let value = |number: u64| key(number).bytes().cycle().take(self.size).collect::<Vec<u8>>();
        let put = |number| client.put(key(number), value(number)).map(drop);
        let get = |number| match client.get(key(number))? {
            Some(found) if found.bytes == value(number) => Ok(()),
            _ => Err(Error::new(ErrorCode::Corrupt, format!("{} is not what was put", key(number)))),
        };
        let start = self.each_key(&stop, put).map(|()| Instant::now());
        output::set_status_line(Some(&format!("measuring for {} s", self.seconds)));
        let seen = start.and_then(|start| {
            let seen = self.measure(&stop, start, [&get, &put])?;
            Ok((seen, start.elapsed().as_secs_f64()))
        });
        output::set_status_line(Some(&format!("removing {prefix}; Ctrl-C leaves it")));
        let removed = self.each_key(&AtomicBool::new(false), |number| client.delete(key(number)).map(drop));
        output::set_status_line(None);
        let ([reads, writes], seconds) = seen?;
        removed.map_err(|error| error.context(&format!("{prefix} is left")))?;
        if self.json {
            return output::write_json(&json!({
                "connections": self.connections,
                "keys": self.keys,
                "value_bytes": self.size,
                "seconds": seconds,
                "reads": document(&reads, seconds),
                "writes": document(&writes, seconds),
            }));
        }
        let (keys, size) = (text::pluralize(self.keys, "key"), text::format_bytes(self.size as u64));
        let connections = text::pluralize(self.connections.into(), "connection");
        let head = "\tREQUESTS\tPER SECOND\tP50\tP90\tP99\tP99.9\tLONGEST";
        let rows = [row("reads", &reads, seconds), row("writes", &writes, seconds)];
        let table = text::format_table(head, &[1, 2, 3, 4, 5, 6, 7], rows);
        output::write(format!("{keys} of {size}, {connections}, {seconds:.1} s\n\n{table}").as_bytes())
    }

    /// Does something to every key, on all connections.
    fn each_key(&self, stop: &AtomicBool, act: impl Fn(u64) -> Result<()> + Sync) -> Result<()> {
        let connections: Vec<u64> = (0..self.connections.into()).collect();
        let work = |first: &u64| {
            let mut own = (*first..self.keys).step_by(connections.len());
            own.try_for_each(|number| if stop.load(Ordering::Relaxed) { Ok(()) } else { act(number) })
        };
        parallel_map(&connections, work).into_iter().collect()
    }

    /// Reads and writes keys by chance on all connections; `acts` are a read and a write. Returns how many microseconds each took.
    fn measure(
        &self,
        stop: &AtomicBool,
        start: Instant,
        acts: [&(dyn Fn(u64) -> Result<()> + Sync); 2],
    ) -> Result<[Histogram<u64>; 2]> {
        let connections: Vec<u64> = (0..self.connections.into()).collect();
        let end = start + Duration::from_secs(self.seconds);
        let seen = parallel_map(&connections, |connection| {
            let mut times = [histogram(), histogram()];
            let mut dice = SmallRng::seed_from_u64(*connection);
            for turn in 0.. {
                let due = self.rate.map_or_else(Instant::now, |rate| {
                    let number = turn * u64::from(self.connections) + connection;
                    start + Duration::from_secs_f64(number as f64 / rate as f64)
                });
                if due.max(Instant::now()) >= end || stop.load(Ordering::Relaxed) {
                    break;
                }
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let kind = usize::from(dice.random_range(0..100) >= self.reads);
                acts[kind](dice.random_range(0..self.keys))?;
                times[kind].saturating_record(due.elapsed().as_micros() as u64);
            }
            Ok(times)
        });
        let mut all = [histogram(), histogram()];
        for one in seen {
            for (all, one) in all.iter_mut().zip(one?) {
                // All have the same bounds.
                let _ = all.add(one);
            }
        }
        Ok(all)
    }
}

/// Up to an hour in microseconds, exact to 3 digits.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 3_600_000_000, 3).expect("bounds of a histogram")
}

/// For programs.
fn document(times: &Histogram<u64>, seconds: f64) -> Value {
    let per_second = times.len() as f64 / seconds;
    let mut document = json!({ "requests": times.len(), "requests_per_second": per_second });
    for (name, percent) in LATENCIES {
        document[name] = (times.value_at_percentile(percent) as f64 / 1000.0).into();
    }
    document
}

/// For people.
fn row(name: &str, times: &Histogram<u64>, seconds: f64) -> String {
    let latency = |(_, percent)| times.value_at_percentile(percent) as f64 / 1000.0;
    let latencies = LATENCIES.map(|it| format!("\t{:.2} ms", latency(it))).concat();
    format!("{name}\t{}\t{:.0}{latencies}", times.len(), times.len() as f64 / seconds)
}
