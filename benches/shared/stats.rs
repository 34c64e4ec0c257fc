//! Computes medians and describes the benchmark environment.

use super::wrk::Sample;

/// Returns the median, or NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    if values.is_empty() {
        return f64::NAN;
    }
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 { values[middle] } else { (values[middle - 1] + values[middle]) / 2.0 }
}

/// Returns the median throughput in requests per second.
pub fn rate(samples: &[Sample]) -> f64 {
    median(samples.iter().map(|sample| sample.per_second).collect())
}

/// Returns the median p99 latency in milliseconds.
pub fn p99(samples: &[Sample]) -> f64 {
    median(samples.iter().map(|sample| sample.p99).collect())
}

/// Describes the CPU, the kernel and the build.
pub fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(0, |cores| cores.get());
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let info = read("/proc/cpuinfo");
    let model = info.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or("unknown CPU");
    let model = model.trim_start_matches([' ', '\t', ':']).trim();
    let pgo = std::env::var("CATSTORE_BENCH_PGO").is_ok_and(|text| text == "1");
    let built = if pgo { "built with PGO" } else { "built without PGO" };
    format!("{cores} cores ({model}), Linux {}; {built}", read("/proc/sys/kernel/osrelease").trim())
}

/// Returns the current UTC date.
pub fn today() -> String {
    // Extract the date from `Sun, 06 Nov 1994 08:49:37 GMT`.
    httpdate::fmt_http_date(std::time::SystemTime::now())[5..16].to_owned()
}
