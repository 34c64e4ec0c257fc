//! `catstore bench`: a load generator. It uses keys under a random prefix and deletes them afterwards. Each
//! connection is a thread that sends one request at a time through the client library and checks every value
//! that it reads.

use crate::client::MAX_BUFFERED_BYTES;
use crate::cmd::options::{self, ClientArgs};
use crate::cmd::terminal::{output, signals};
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::parallel::parallel_map;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Arguments of `catstore bench`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of connections, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=500))]
    connections: u16,
    /// Duration of the measurement, in seconds
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    seconds: u64,
    /// Percentage of requests that are reads
    #[arg(long, value_name = "PERCENT", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
    reads: u8,
    /// Size of each value, up to 64MiB
    #[arg(long, value_name = "BYTES", default_value = "100", value_parser = parse_value_size)]
    size: usize,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Target requests per second across all connections [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: Option<u64>,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

fn parse_value_size(text: &str) -> Result<usize, String> {
    match options::parse_size(text)? {
        size if size as u64 > MAX_BUFFERED_BYTES => Err("the maximum is 64MiB".to_owned()),
        size => Ok(size),
    }
}

/// The reported latency percentiles, with their JSON field names.
const PERCENTILES: [(&str, f64); 5] =
    [("p50_ms", 50.0), ("p90_ms", 90.0), ("p99_ms", 99.0), ("p999_ms", 99.9), ("max_ms", 100.0)];

impl Args {
    /// Runs the benchmark and prints the results.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let stop = signals::shutdown_flag()?;
        let prefix = format!("bench-{:016x}/", getrandom::u64().unwrap_or_default());
        output::set_status_line(Some(&format!("creating keys under {prefix}")));
        let key = |number: u64| format!("{prefix}{number}");
        // Each value is derived from its key, so that reads can be verified.
        let value = |number: u64| key(number).bytes().cycle().take(self.size).collect::<Vec<u8>>();
        let put = |number| client.put(key(number), value(number)).map(drop);
        let get = |number| match client.get(key(number))? {
            Some(found) if found.bytes == value(number) => Ok(()),
            _ => Err(Error::new(
                ErrorCode::Corrupt,
                format!("the value read from {} differs from the value written", key(number)),
            )),
        };
        let start = self.for_each_key(&stop, put).map(|()| Instant::now());
        output::set_status_line(Some(&format!("measuring for {} s", self.seconds)));
        let results = start.and_then(|start| {
            let results = self.measure(&stop, start, [&get, &put])?;
            Ok((results, start.elapsed().as_secs_f64()))
        });
        output::set_status_line(Some(&format!("deleting keys under {prefix}; press Ctrl-C to skip")));
        let removed =
            self.for_each_key(&AtomicBool::new(false), |number| client.delete(key(number)).map(drop));
        output::set_status_line(None);
        let ([reads, writes], seconds) = results?;
        removed.map_err(|error| error.context(&format!("cannot delete the keys under {prefix}")))?;
        if self.json {
            return output::write_json(&json!({
                "connections": self.connections,
                "keys": self.keys,
                "value_bytes": self.size,
                "seconds": seconds,
                "reads": to_json(&reads, seconds),
                "writes": to_json(&writes, seconds),
            }));
        }
        let keys = text::pluralize(self.keys, "key");
        let size = text::format_bytes(self.size as u64);
        let connections = text::pluralize(self.connections.into(), "connection");
        let header = "\tREQUESTS\tPER SECOND\tP50\tP90\tP99\tP99.9\tMAX";
        let rows = [row("reads", &reads, seconds), row("writes", &writes, seconds)];
        let table = text::format_table(header, &[1, 2, 3, 4, 5, 6, 7], rows);
        output::write(format!("{keys} of {size}, {connections}, {seconds:.1} s\n\n{table}").as_bytes())
    }

    /// Applies `operation` to every key, spreading the keys over all connections.
    fn for_each_key(&self, stop: &AtomicBool, operation: impl Fn(u64) -> Result<()> + Sync) -> Result<()> {
        let connections: Vec<u64> = (0..self.connections.into()).collect();
        let work = |first: &u64| {
            let mut keys = (*first..self.keys).step_by(connections.len());
            keys.try_for_each(|number| if stop.load(Ordering::Relaxed) { Ok(()) } else { operation(number) })
        };
        parallel_map(&connections, work).into_iter().collect()
    }

    /// Reads and writes random keys on all connections. `operations` is `[read, write]`, and the result holds
    /// their latencies in microseconds, in the same order.
    fn measure(
        &self,
        stop: &AtomicBool,
        start: Instant,
        operations: [&(dyn Fn(u64) -> Result<()> + Sync); 2],
    ) -> Result<[Histogram<u64>; 2]> {
        let connections: Vec<u64> = (0..self.connections.into()).collect();
        let end = start + Duration::from_secs(self.seconds);
        let results = parallel_map(&connections, |connection| {
            let mut latencies = [histogram(), histogram()];
            let mut rng = SmallRng::seed_from_u64(*connection);
            for round in 0.. {
                let due = self.rate.map_or_else(Instant::now, |rate| {
                    let number = round * u64::from(self.connections) + connection;
                    start + Duration::from_secs_f64(number as f64 / rate as f64)
                });
                if due.max(Instant::now()) >= end || stop.load(Ordering::Relaxed) {
                    break;
                }
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let kind = usize::from(rng.random_range(0..100) >= self.reads);
                operations[kind](rng.random_range(0..self.keys))?;
                latencies[kind].saturating_record(due.elapsed().as_micros() as u64);
            }
            Ok(latencies)
        });
        let mut totals = [histogram(), histogram()];
        for result in results {
            for (total, latencies) in totals.iter_mut().zip(result?) {
                // Adding cannot fail, because all histograms have the same bounds.
                let _ = total.add(latencies);
            }
        }
        Ok(totals)
    }
}

/// Returns a histogram that records latencies of up to one hour, in microseconds, with three significant digits.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 3_600_000_000, 3).expect("the bounds are valid")
}

fn to_json(latencies: &Histogram<u64>, seconds: f64) -> Value {
    let per_second = latencies.len() as f64 / seconds;
    let mut document = json!({ "requests": latencies.len(), "requests_per_second": per_second });
    for (name, percent) in PERCENTILES {
        document[name] = (latencies.value_at_percentile(percent) as f64 / 1000.0).into();
    }
    document
}

fn row(name: &str, latencies: &Histogram<u64>, seconds: f64) -> String {
    let latency = |(_, percent)| latencies.value_at_percentile(percent) as f64 / 1000.0;
    let cells = PERCENTILES.map(|percentile| format!("\t{:.2} ms", latency(percentile))).concat();
    format!("{name}\t{}\t{:.0}{cells}", latencies.len(), latencies.len() as f64 / seconds)
}
