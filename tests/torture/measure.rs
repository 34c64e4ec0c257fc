//! Settings and measurements that the long-running tests share.

use catstore_harness::list_files;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

pub const MIB: f64 = (1 << 20) as f64;

/// Parses the environment variable `name` as a number, or returns `default` if it is not set.
pub fn setting(name: &str, default: f64) -> f64 {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{name} must be a number"));
    std::env::var(name).map_or(default, parse)
}

/// Returns the disk space allocated to the files under `dir`, in bytes.
pub fn allocated_bytes(dir: &Path) -> u64 {
    list_files(dir).iter().filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).sum()
}

/// Returns the CPU time used by process `pid` and its reaped children, in seconds.
pub fn cpu_seconds(pid: u32) -> f64 {
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("read the process statistics");
    let (_, fields) = stat.rsplit_once(") ").expect("the name is in parentheses");
    let ticks = fields.split(' ').skip(11).take(4).map(|field| field.parse::<f64>().expect("a number"));
    ticks.sum::<f64>() / TICKS_PER_SECOND
}

/// Formats the median, the 99th percentile and the maximum.
pub fn describe_latencies(mut latencies: Vec<Duration>) -> String {
    latencies.sort_unstable();
    let Some(last) = latencies.len().checked_sub(1) else { return "no requests".to_owned() };
    let [median, p99, longest] = [50, 99, 100].map(|percent| latencies[last * percent / 100]);
    format!("{} requests, p50 {median:.1?}, p99 {p99:.1?}, longest {longest:.1?}", latencies.len())
}
