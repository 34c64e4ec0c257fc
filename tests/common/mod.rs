//! The harness of the tests with real processes: the built binary on free ports in temporary folders, killed with
//! -9, stopped with SIGSTOP, restarted; spoken to over plain sockets.
//!
//! A [`Home`] is one test's own machine: its folders, caches and current folder, so that nothing of the user's is
//! touched. A [`Node`] is one process in it; it is killed when it goes out of scope, and a panic that it left on
//! standard error fails the test. [`Cluster`] is a master and one worker, which most stories begin with.
//! Nothing here sleeps for a fixed time: [`until`] polls with a deadline.

// Each program that has this module uses its own part of it.
#![allow(dead_code, unused_imports)]

pub mod cgroup;
pub mod fake_clock;
pub mod fleet;
pub mod group;
pub mod history;
pub mod http_client;
pub mod library_load;
pub mod linearizability;
pub mod mixed_cluster;
pub mod net;
pub mod node_process;
pub mod redis_client;
pub mod sharded_cluster;
pub mod tenants;
pub mod test_env;
pub mod tmpfs;
pub mod workload;
pub mod writers;

pub use fleet::Fleet;
pub use group::Group;
pub use http_client::{Reply, Session, percent_encode};
pub use node_process::{Node, NodeSpec};
pub use test_env::{BINARY, ChildGuard, CmdOutput, TestEnv, free_port, run_command};

use serde_json::Value;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a thing may take on a loaded machine before a test gives up on it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Asks `probe` again and again until it gives a value, at most [`PATIENCE`] long.
pub fn wait_until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    wait_up_to(WAIT_TIMEOUT, what, probe)
}

/// Asks `probe` again and again until it gives a value, at most `limit` long.
pub fn wait_up_to<T>(limit: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(start.elapsed() < limit, "waited {limit:?} in vain until {what}");
        sleep_ms(10);
    }
}

/// The step of a poll.
pub fn sleep_ms(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

/// A master and one worker.
pub struct Cluster {
    // Dropped in this order: the processes first, then their folders.
    pub worker: Node,
    pub master: Node,
    pub env: TestEnv,
}

impl Cluster {
    /// A master and the worker that holds every slot; other founders get none.
    pub fn start() -> Cluster {
        Cluster::start_with(&[])
    }

    /// The same; the worker gets `arguments` too.
    pub fn start_with(arguments: &[&str]) -> Cluster {
        let home = TestEnv::new();
        let master = home.start("master", &["--no-rebalance"]);
        let worker = home.worker_with(&master, arguments);
        Cluster { worker, master, env: home }
    }

    /// Runs a client subcommand against the master.
    pub fn run(&self, arguments: &[&str]) -> CmdOutput {
        self.env.run_at(&self.master, arguments)
    }
}

/// Puts a hundred keys of `size` bytes under each of `tags` tags, each hundred as one batch.
pub fn fill(node: &Node, tags: usize, size: usize) {
    let (mut session, value) = (Session::new(node.port), "x".repeat(size));
    for tag in 0..tags {
        let key = |part: usize| format!("{{tag{tag}}}still/{tag:05}{part:02}");
        let put = |part: usize| serde_json::json!({"op": "put", "key": key(part), "value": value});
        session.batch(&(0..100).map(put).collect::<Vec<_>>()).assert_status(200);
    }
}

/// A source of seeded randomness (xorshift64*), so that a failing run can be repeated.
pub struct Rng(u64);

impl Rng {
    /// A generator that always throws the same for the same `seed`.
    pub fn new(seed: u64) -> Rng {
        Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// A generator whose seed is `CATSTORE_TEST_SEED`, else the clock; the seed is printed.
    pub fn from_env() -> Rng {
        let seed = std::env::var("CATSTORE_TEST_SEED").ok().and_then(|seed| seed.parse().ok());
        let seed = seed.unwrap_or_else(|| {
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
            now.map_or(1, |since| since.subsec_nanos().into())
        });
        println!("CATSTORE_TEST_SEED={seed} repeats this run's choices");
        Rng::new(seed)
    }

    /// Any number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// A number in `0..limit`.
    pub fn below(&mut self, limit: u64) -> u64 {
        (self.next_u64() >> 11) % limit
    }

    /// `length` random bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length + 8);
        while bytes.len() < length {
            bytes.extend_from_slice(&self.next_u64().to_le_bytes());
        }
        bytes.truncate(length);
        bytes
    }
}

/// Every regular file below `folder`, in a stable order.
pub fn list_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut open = vec![folder.to_path_buf()];
    while let Some(folder) = open.pop() {
        // A folder may vanish while it is walked: a generation that is deleted in the background.
        let Ok(entries) = fs::read_dir(&folder) else { continue };
        for entry in entries.flatten() {
            let Ok(kind) = entry.file_type() else { continue };
            if kind.is_dir() {
                open.push(entry.path());
            } else if kind.is_file() {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    files
}

/// Flips a bit in the middle of these bytes wherever a file below `folder` has them, and says in how many places.
pub fn corrupt_bytes(folder: &Path, bytes: &[u8]) -> usize {
    let start = &bytes[..bytes.len().min(32)];
    let mut places = 0;
    for path in list_files(folder) {
        let content = fs::read(&path).unwrap_or_default();
        let found = content.windows(start.len()).enumerate().filter(|(_, window)| *window == start);
        for (place, _) in found.filter(|(place, _)| content[*place..].starts_with(bytes)) {
            let middle = place + bytes.len() / 2;
            let file = fs::OpenOptions::new().write(true).open(&path).expect("the file");
            file.write_all_at(&[content[middle] ^ 0x10], middle as u64).expect("the damage");
            places += 1;
        }
    }
    places
}

/// Copies a folder with everything in it.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("the copy's folder");
    for entry in fs::read_dir(from).expect("the folder to copy") {
        let entry = entry.expect("an entry of the folder to copy");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("its type").is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).expect("a copied file");
        }
    }
}

/// Resident memory of the process `pid` in bytes.
pub fn rss_bytes(pid: u32) -> u64 {
    memory(pid, "VmRSS:")
}

/// The highest resident memory that the process `pid` has had, in bytes.
pub fn peak_resident(pid: u32) -> u64 {
    memory(pid, "VmHWM:")
}

/// The memory of a process' own at this moment, in bytes. Files that are mapped are the system's, which takes them
/// back.
pub fn anon_rss_bytes(pid: u32) -> u64 {
    memory(pid, "RssAnon:")
}

fn memory(pid: u32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the state of a process");
    let line = status.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("no {name}"));
    let kibibytes: u64 = line.split_whitespace().nth(1).and_then(|word| word.parse().ok()).expect("a number");
    kibibytes * 1024
}

/// True if `master` hears of all its workers.
pub fn all_workers_alive(master: &Node) -> bool {
    let status = master.get("/master").assert_status(200).json();
    status["workers"].as_array().expect("workers").iter().all(|worker| worker["alive"] == true)
}

/// How many slots each group owns, as the node on `port` knows, and how many migrations are under way.
pub fn slot_counts(port: u16) -> (Vec<(u64, u64)>, usize) {
    let view = Session::new(port).request("GET", "/cluster", &[], None).assert_status(200).json();
    let mut shares = std::collections::BTreeMap::new();
    for range in view["slots"].as_array().expect("slots") {
        let number = |name: &str| range[name].as_u64().expect("a number");
        *shares.entry(number("group")).or_default() += number("last") - number("first") + 1;
    }
    (shares.into_iter().collect(), view["migrations"].as_array().map_or(0, Vec::len))
}

/// The sum of all samples of the counter `name` in a page of Prometheus text.
pub fn counter(page: &str, name: &str) -> f64 {
    let samples = page.lines().filter(|line| {
        line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ') || rest.starts_with('{'))
    });
    let values: Vec<f64> =
        samples.filter_map(|line| line.rsplit(' ').next()).filter_map(|value| value.parse().ok()).collect();
    assert!(!values.is_empty(), "/metrics has no {name}:\n{page}");
    values.iter().sum()
}

/// The keys of one list page, which must all be text.
pub fn listed_keys(page: &Value) -> Vec<String> {
    let keys = page["keys"].as_array().unwrap_or_else(|| panic!("a page without keys: {page}"));
    keys.iter()
        .map(|key| key["key"].as_str().unwrap_or_else(|| panic!("not a text key: {key}")).to_owned())
        .collect()
}
