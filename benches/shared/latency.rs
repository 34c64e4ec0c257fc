//! Measures latency with `catstore bench`. At a fixed rate it times each request from its scheduled start,
//! which avoids coordinated omission.

use super::{CONNECTIONS, Result};
use std::process::Command;

/// Throughput and latencies of one run. Latencies are in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Latencies {
    pub per_second: f64,
    /// One value for each of [`PERCENTILES`].
    pub percentiles: [f64; 4],
    pub max: f64,
}

/// The labels of [`Latencies::percentiles`].
pub const PERCENTILES: [&str; 4] = ["p50", "p90", "p99", "p99.9"];

/// Runs a read-only or write-only workload at `rate` requests per second, or as fast as possible.
pub fn run(reads: bool, address: &str, keys: usize, seconds: u64, rate: Option<f64>) -> Result<Latencies> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_catstore"));
    command
        .args(["bench", "--json", "--master", address, "--reads", if reads { "100" } else { "0" }])
        .args(["--connections", &CONNECTIONS.to_string(), "--keys", &keys.to_string()])
        .args(["--seconds", &seconds.to_string()]);
    if let Some(rate) = rate {
        command.args(["--rate", &(rate as u64).max(1).to_string()]);
    }
    let output = command.output()?;
    if !output.status.success() {
        return Err(format!("catstore bench failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let json: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let stats = &json[if reads { "reads" } else { "writes" }];
    let number = |name: &str| stats[name].as_f64().unwrap_or(f64::NAN);
    Ok(Latencies {
        per_second: number("requests_per_second"),
        percentiles: ["p50_ms", "p90_ms", "p99_ms", "p999_ms"].map(number),
        max: number("max_ms"),
    })
}
