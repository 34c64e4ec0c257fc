//! Harness for tests that run the `catstore` binary as real processes, on free ports and in temporary
//! directories.
//!
//! A [`TestEnv`] isolates a test from the user's home directory and from other tests. A [`Node`] is one
//! process: it is killed on drop, and fails the test if it logged a panic. Most tests start from a [`Cluster`] of one
//! server, or a [`Fleet`] of three. A [`SplitCluster`] is for the behavior of separate masters and workers.
//!
//! Use [`wait_until`] rather than sleeping for a fixed time, and [`heavy_test`] in a test that keeps a CPU busy. A test
//! that is slow, or needs root or another program, gets `#[ignore = "make test-all"]`.

// Helpers may panic, like the tests that call them.
#![allow(clippy::unwrap_used)]

mod clients;
mod faults;
mod nodes;
mod workloads;

pub use clients::{http_client, redis_client, watcher};
pub use faults::{cgroup, fake_clock, net, slow_faults, tmpfs};
pub use nodes::{background, cluster, fleet, node_process, tenants, test_env};
pub use workloads::{
    collections, history, library_load, linearizability, moves, probes, random_commands, watch_workload,
    workload, writers,
};

pub use cluster::{Cluster, SplitCluster};
pub use fleet::{Fleet, Links};
pub use http_client::{Reply, Session, percent_encode};
pub use node_process::{Node, NodeSpec};
pub use test_env::{ChildGuard, CmdOutput, TestEnv, binary, free_port, run_command};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The deadline of every wait. It only catches hangs, so no machine should be slow or busy enough to reach it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// Options for nodes whose Redis clients must get no error, even if a busy machine makes an election or a
/// large write slow.
pub const PATIENT: [&str; 2] = ["--command-timeout", "60s"];

/// Waits until no other heavy test is running, and keeps the others waiting until the result is dropped. A
/// test is heavy if it needs over 15 seconds of CPU time, or if it would fail beside such a test. Most tests
/// only wait for timers.
#[must_use]
pub fn heavy_test() -> impl Sized {
    static TURN: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    TURN.lock()
}

/// Sets a flag when it is dropped, so that scoped threads stop even if the test panics.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Polls `probe` until it returns a value. Panics after [`WAIT_TIMEOUT`].
pub fn wait_until<T>(description: &str, probe: impl FnMut() -> Option<T>) -> T {
    wait_up_to(WAIT_TIMEOUT, description, probe)
}

/// Polls `probe` until it returns a value. Panics after `limit`.
pub fn wait_up_to<T>(limit: Duration, description: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(start.elapsed() < limit, "timed out after {limit:?} waiting until {description}");
        sleep_ms(10);
    }
}

/// Reports that the current test, or a part of it, cannot run on this machine. `make test-all` and
/// `make qualify` list such tests, from the file that `CATSTORE_SKIPPED_TESTS` names. Panics if `CI` is set.
pub fn skip(reason: &str) {
    let reason = reason.lines().next().unwrap_or_default();
    assert!(
        std::env::var_os("CI").is_none_or(|value| value.is_empty()),
        "CI is set, and this test cannot run: {reason}"
    );
    report_skipped(reason);
}

/// Raises the soft limit on open files, which is 1,024 in most login sessions, to the hard limit.
fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // This fails where the hard limit is infinite.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Returns whether the limit on open files lets a node have `count` clients. If not, [skips](skip) the test.
pub fn allows_clients(count: u64) -> bool {
    let is_allowed = getrlimit(Resource::Nofile).maximum.is_none_or(|files| files >= 4 * count);
    if !is_allowed {
        skip("the limit on open files is too low");
    }
    is_allowed
}

/// Returns whether `program` is on the `PATH`.
pub fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// Returns whether `program` is installed. If not, [skips](skip) the test.
pub fn has_program(program: &str) -> bool {
    let is_installed = is_installed(program);
    if !is_installed {
        skip(&format!("{program} is missing; `scripts/setup test` installs it"));
    }
    is_installed
}

fn report_skipped(reason: &str) {
    let line = format!("skipped {}: {reason}\n", std::thread::current().name().unwrap_or_default());
    match std::env::var_os("CATSTORE_SKIPPED_TESTS") {
        Some(path) => {
            fs::File::options().create(true).append(true).open(path).unwrap().write_all(line.as_bytes())
        }
        // Unlike `eprintln!`, this is not captured.
        None => std::io::stderr().write_all(line.as_bytes()),
    }
    .expect("report the skipped test");
}

/// Blocks the current thread. To wait for a condition, use [`wait_until`] instead.
pub fn sleep_ms(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

/// Writes 100 values of `size` bytes under each of `tags` hash tags, in one batch per tag.
pub fn fill(node: &Node, tags: usize, size: usize) {
    let mut session = Session::new(node.port);
    let value = "x".repeat(size);
    for tag in 0..tags {
        let key = |index: usize| format!("{{tag{tag}}}extra/{tag:05}{index:02}");
        let put = |index: usize| serde_json::json!({"op": "put", "key": key(index), "value": value});
        session.batch(&(0..100).map(put).collect::<Vec<_>>()).assert_status(200);
    }
}

/// A seeded random number generator (xorshift64*), so that failures can be reproduced.
pub struct Rng(u64);

impl Rng {
    /// Creates a generator whose output is determined by `seed`.
    pub fn new(seed: u64) -> Rng {
        Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Seeds a generator from `CATSTORE_TEST_SEED`, or else from the clock, and prints the seed.
    pub fn from_env() -> Rng {
        let seed = std::env::var("CATSTORE_TEST_SEED").ok().and_then(|seed| seed.parse().ok());
        let seed = seed.unwrap_or_else(|| {
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
            now.map_or(1, |since| since.subsec_nanos().into())
        });
        println!("set CATSTORE_TEST_SEED={seed} to reproduce this run");
        Rng::new(seed)
    }

    /// Returns a random number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Returns a random number in `0..limit`.
    pub fn below(&mut self, limit: u64) -> u64 {
        (self.next_u64() >> 11) % limit
    }

    /// Returns `length` random bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length + 8);
        while bytes.len() < length {
            bytes.extend_from_slice(&self.next_u64().to_le_bytes());
        }
        bytes.truncate(length);
        bytes
    }
}

/// Returns all regular files under `dir`, sorted by path.
pub fn list_files(dir: &Path) -> Vec<PathBuf> {
    assert!(dir.is_dir(), "{} is not a directory", dir.display());
    let mut files = Vec::new();
    let mut pending = vec![dir.to_path_buf()];
    while let Some(dir) = pending.pop() {
        // The store deletes old generations in the background, so a directory may disappear.
        let Ok(entries) = fs::read_dir(&dir) else { continue };
        for entry in entries.flatten() {
            let Ok(file_type) = entry.file_type() else { continue };
            if file_type.is_dir() {
                pending.push(entry.path());
            } else if file_type.is_file() {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    files
}

/// Flips a bit in the middle of every occurrence of `bytes` in the files under `dir`. Returns the number of
/// occurrences.
pub fn corrupt_bytes(dir: &Path, bytes: &[u8]) -> usize {
    let start = &bytes[..bytes.len().min(32)];
    let mut count = 0;
    for path in list_files(dir) {
        let content = fs::read(&path).unwrap_or_default();
        let found = content.windows(start.len()).enumerate().filter(|(_, window)| *window == start);
        for (offset, _) in found.filter(|(offset, _)| content[*offset..].starts_with(bytes)) {
            let middle = offset + bytes.len() / 2;
            let file = fs::OpenOptions::new().write(true).open(&path).expect("open the file");
            file.write_all_at(&[content[middle] ^ 0x10], middle as u64).expect("corrupt the file");
            count += 1;
        }
    }
    count
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create the target directory");
    for entry in fs::read_dir(from).expect("list the source directory") {
        let entry = entry.expect("read a directory entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("get the file type").is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).expect("copy a file");
        }
    }
}

/// Returns the resident memory of the process `pid` in bytes.
pub fn rss_bytes(pid: u32) -> u64 {
    read_memory_field(pid, "VmRSS:")
}

/// Returns the peak resident memory of the process `pid` in bytes.
pub fn peak_rss_bytes(pid: u32) -> u64 {
    read_memory_field(pid, "VmHWM:")
}

/// Returns the anonymous resident memory of the process `pid` in bytes. This excludes mapped files, which the
/// kernel can reclaim.
pub fn anon_rss_bytes(pid: u32) -> u64 {
    read_memory_field(pid, "RssAnon:")
}

fn read_memory_field(pid: u32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("read the process status");
    let line = status.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("no {name}"));
    let kibibytes: u64 =
        line.split_whitespace().nth(1).and_then(|field| field.parse().ok()).expect("a number");
    kibibytes * 1024
}

/// Returns whether `master` reports all its workers as alive.
pub fn all_workers_alive(master: &Node) -> bool {
    let status = master.get("/master").assert_status(200).json();
    status["workers"].as_array().expect("workers").iter().all(|worker| worker["alive"] == true)
}

/// Returns the `(group, number of hash slots)` pairs and the number of active migrations, as seen by the node on
/// `port`.
pub fn slot_counts(port: u16) -> (Vec<(u64, u64)>, usize) {
    let view = Session::new(port).request("GET", "/cluster", &[], None).assert_status(200).json();
    let mut counts = std::collections::BTreeMap::new();
    for range in view["slots"].as_array().expect("slots") {
        let number = |name: &str| range[name].as_u64().expect("a number");
        *counts.entry(number("group")).or_default() +=
            (number("last") + 1).min(16384).saturating_sub(number("first"));
    }
    (counts.into_iter().collect(), view["migrations"].as_array().map_or(0, Vec::len))
}

/// Returns the sum of all samples of the metric `name` in Prometheus text output. Panics if there are none.
pub fn counter(page: &str, name: &str) -> f64 {
    let samples = page.lines().filter(|line| {
        line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ') || rest.starts_with('{'))
    });
    let values: Vec<f64> =
        samples.filter_map(|line| line.rsplit(' ').next()).filter_map(|value| value.parse().ok()).collect();
    assert!(!values.is_empty(), "/metrics has no {name}:\n{page}");
    values.iter().sum()
}

/// Returns the keys in one page of a listing. Panics if a key is not text.
pub fn listed_keys(page: &Value) -> Vec<String> {
    let keys = page["keys"].as_array().unwrap_or_else(|| panic!("page has no keys: {page}"));
    keys.iter()
        .map(|key| key["key"].as_str().unwrap_or_else(|| panic!("not a text key: {key}")).to_owned())
        .collect()
}
