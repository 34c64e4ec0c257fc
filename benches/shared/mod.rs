//! Code shared by the benchmarks: servers, load generators, statistics and reports.
//!
//! Each benchmark is a separate crate that uses only part of this module.
#![allow(dead_code)]

#[path = "../../tests/common/mod.rs"]
pub mod common;

pub mod baseline;
pub mod cluster;
pub mod competitors;
pub mod dataset;
pub mod latency;
pub mod leveldb;
pub mod output;
pub mod plot;
pub mod servers;
pub mod stats;
pub mod wrk;

use std::error::Error;

pub type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// Default value size in bytes.
pub const VALUE_SIZE: usize = 100;
/// Default number of client connections.
pub const CONNECTIONS: usize = 50;

/// The size of a benchmark run.
pub struct Config {
    pub rounds: usize,
    pub seconds: u64,
    pub keys: usize,
    pub large_key_count: usize,
}

impl Config {
    /// Reads the `CATSTORE_BENCH_*` variables, with the given default number and duration of rounds.
    pub fn new(rounds: usize, seconds: usize) -> Result<Config> {
        Ok(Config {
            rounds: env_number("CATSTORE_BENCH_ROUNDS", rounds)?.max(1),
            seconds: env_number("CATSTORE_BENCH_SECONDS", seconds)?.max(1) as u64,
            keys: env_number("CATSTORE_BENCH_KEYS", 100_000)?.max(1000),
            large_key_count: env_number("CATSTORE_BENCH_LARGE_KEY_COUNT", 1_000_000)?.max(1000),
        })
    }
}

/// Parses a numeric environment variable.
pub fn env_number(variable: &str, default: usize) -> Result<usize> {
    match std::env::var(variable) {
        Ok(text) => text.parse().map_err(|_| format!("{variable}={text} is not a number").into()),
        Err(_) => Ok(default),
    }
}

/// Returns the sections named on the command line, or all of them if none is named.
pub fn selected_sections<'a>(all: &[&'a str]) -> Vec<&'a str> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let named: Vec<&str> =
        all.iter().copied().filter(|section| args.iter().any(|arg| arg == section)).collect();
    if named.is_empty() { all.to_vec() } else { named }
}

/// Whether the executable was started by `cargo bench`. `cargo test --benches` also runs it, and should not
/// spend minutes measuring.
pub fn is_bench_run(name: &str) -> bool {
    let is_bench_run = std::env::args().any(|argument| argument == "--bench");
    if !is_bench_run {
        println!("skipped; run this benchmark with `cargo bench --bench {name}`");
    }
    is_bench_run
}

/// Prints a progress message to stderr.
pub fn progress(text: &str) {
    eprintln!("bench: {text}");
}
