//! Runs seeds in parallel and reports the results.

use crate::faults::injected_bugs::Bug;
use crate::world;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex, Once};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Events that must occur in any large run. A missing one means that the simulation has lost coverage.
const REQUIRED_EVENTS: &[&str] = &[
    "block string has rows",
    "blocking command interrupted",
    "blocking command renewed",
    "blocking command timed out",
    "blocking pop served after a lost attempt",
    "budget exceeded",
    "chunked value read",
    "clear",
    "closed",
    "cluster version raised",
    "collection expired",
    "collection is packed",
    "collection is packed by its creation",
    "collection unpacked",
    "collection unpacked on a small budget",
    "database moved",
    "database reused",
    "doubt settled",
    "dropped database emptied",
    "failure during a migration",
    "flush",
    "flush during a migration",
    "follower restarted quickly",
    "group clock left out time",
    "hash has rows",
    "key evicted",
    "killed",
    "large read",
    "leader elected",
    "lease read",
    "light budget exceeded",
    "list has rows",
    "machine frozen",
    "master joined",
    "master replaced",
    "collection element relocated",
    "collection elements deleted in the background",
    "collection elements imported",
    "members moving to a new table",
    "message delayed",
    "message duplicated",
    "message lost",
    "migration aborted",
    "migration finished",
    "migration started",
    "outcome unknown",
    "outgoing leader removed",
    "pages deleted in the background",
    "parts discarded",
    "pipeline yielded",
    "power lost",
    "power lost with several entries in flight",
    "published message lost",
    "quorum read",
    "read confirmed by a question",
    "read confirmed by its sender",
    "read needed the log",
    "removed worker stopped",
    "replaced worker restarted",
    "reply waits for an earlier entry",
    "request deferred by a migration",
    "request relayed",
    "request replayed",
    "request sent to wrong group",
    "restarted with a wrong clock",
    "rolled-back member caught up",
    "rolled-back member quarantined",
    "suspect member without its witnesses",
    "script exceeded its budget",
    "script executed",
    "serializable history",
    "set has rows",
    "slots moved on from their new owner",
    "snapshot chunk corrupted",
    "snapshot installed",
    "sorted set has rows",
    "spread read checked",
    "spread read repeated",
    "state flushed",
    "stream has rows",
    "subscriber disconnected",
    "transaction spans entries",
    "transaction spans groups",
    "tree has three levels",
    "page logged as a delta",
    "TTL renewed during a migration",
    "upload abandoned",
    "value relocated",
    "values copied by a drain",
    "waiter released by a failover",
    "waiter released by a migration",
    "waiter served by a write",
    "WATCH of an absent key failed",
    "WATCH of an absent key held",
    "watch cut invalidated by a migration",
    "watch found a new group",
    "watch history missing on a member",
    "watch interrupted within a batch",
    "watch reset: cleared",
    "watch reset: group removed",
    "watch reset: too old",
    "watch resumed",
    "watch synced",
    "watch waited for a migration's source",
    "watched delete",
    "watched expiry",
    "watched group removed",
    "watched key changed during the listing",
    "watched key changed groups",
    "watched put with its value",
    "watched put without its value",
    "worker joined",
    "worker replaced",
];

/// The commit that is being tested. Another one may give a seed a different meaning.
static REVISION: LazyLock<String> = LazyLock::new(|| {
    let described = Command::new("git").args(["describe", "--always", "--dirty"]).output();
    described.map_or(String::new(), |output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
});

thread_local! {
    /// The latest panic message captured while a seed is running on this thread.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// The result of a seed. See [`System`](crate::system::System) for the fields.
#[derive(Default)]
pub struct Outcome {
    pub failure: Option<String>,
    counts: BTreeMap<&'static str, u64>,
    trace: u64,
}

/// Runs one seed. It gets a new thread, so that nothing that is cached per thread, such as a Lua engine, carries
/// over from another seed. A panic is reported like any other failure.
pub fn run_seed(seed: u64, bug: Bug) -> Outcome {
    std::thread::spawn(move || run_on_this_thread(seed, bug)).join().expect("panics are caught")
}

fn run_on_this_thread(seed: u64, bug: Bug) -> Outcome {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let captured = PANIC
                .with_borrow_mut(|captured| captured.as_mut().map(|captured| *captured = info.to_string()));
            captured.unwrap_or_else(|| default_hook(info));
        }));
    });
    PANIC.set(Some(String::new()));
    let result = catch_unwind(AssertUnwindSafe(|| world::simulate(seed, bug)));
    let panic = PANIC.take();
    match result {
        Ok(system) => Outcome { failure: system.failure, counts: system.counts, trace: system.trace },
        Err(_) => Outcome { failure: panic, ..Outcome::default() },
    }
}

/// Runs one seed, and leaves a file named after it unless it passes. The file is written first, so that it also
/// remains if the seed hangs or aborts the process. An earlier record of the seed is never replaced.
fn run_and_record(seed: u64) -> Outcome {
    fs::create_dir_all(records()).expect("the directory can be created");
    let path = records().join(format!("{seed}-{}.txt", since_epoch().as_millis()));
    let header = format!("make qualify SUITES=simulate SEED={seed}\nrevision {}\n", *REVISION);
    fs::write(&path, format!("{header}the seed has not finished\n")).expect("the record can be written");
    let outcome = run_seed(seed, Bug::None);
    let recorded = match &outcome.failure {
        Some(reason) => fs::write(&path, format!("{header}{reason}\n")),
        None => fs::remove_file(&path),
    };
    recorded.expect("the record can be updated");
    outcome
}

/// Returns the directory for failed seeds. It is outside of `target`, which `make clean` deletes.
fn records() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/simulation/failed-seeds")
}

fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is after 1970")
}

/// Calls `work` for each number, using all CPUs.
pub fn on_all_cores(numbers: Range<u64>, work: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(numbers.start);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while let number = next.fetch_add(1, Ordering::Relaxed)
                    && number < numbers.end
                {
                    work(number);
                }
            });
        }
    });
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// The seeds have three different profiles, and one of them migrates slots.
#[test]
fn a_few_seeds_pass() {
    on_all_cores(100..103, |seed| assert_eq!(run_and_record(seed).failure, None, "seed {seed}"));
}

#[test]
#[ignore = "make test-all"]
fn invariants_hold_under_random_faults() {
    let first = env_number("SEED").unwrap_or(since_epoch().as_nanos() as u64 % 1_000_000_000);
    let seeds = env_number("SEEDS").unwrap_or(if env_number("SEED").is_some() { 1 } else { 24 });
    println!("seeds {first} to {}", first + seeds - 1);
    let counts = Mutex::new(BTreeMap::new());
    let failed = Mutex::new(Vec::new());
    on_all_cores(first..first + seeds, |seed| {
        if !failed.lock().expect("lock poisoned").is_empty() {
            return;
        }
        let result = run_and_record(seed);
        for (event, count) in result.counts {
            *counts.lock().expect("lock poisoned").entry(event).or_insert(0) += count;
        }
        failed.lock().expect("lock poisoned").extend(result.failure.map(|reason| (seed, reason)));
    });
    let counts = counts.into_inner().expect("lock poisoned");
    let failed = failed.into_inner().expect("lock poisoned");
    println!("{counts:#?}");
    if let Some((seed, reason)) = failed.first() {
        let records = records();
        panic!(
            "seed {seed} failed: {reason}\nreplay it with `make qualify SUITES=simulate SEED={seed}`; it is \
             recorded in {records:?}"
        );
    }
    let missing: Vec<&str> =
        REQUIRED_EVENTS.iter().copied().filter(|event| !counts.contains_key(event)).collect();
    assert!(seeds < 1000 || missing.is_empty(), "events that never occurred in {seeds} seeds: {missing:?}");
}

/// Prints the trace of the seed in `TRACED_SEED`, for the test below.
#[test]
#[ignore = "runs as a child of another test"]
fn print_trace() {
    let seed = env_number("TRACED_SEED").unwrap_or(0);
    println!("trace {:016x}", run_seed(seed, Bug::None).trace);
}

#[test]
#[ignore = "make test-all"]
fn seed_has_the_same_trace_alone_and_after_other_seeds() {
    let mut scripts = 0;
    for seed in 0..4 {
        let outcome = run_and_record(seed);
        assert_eq!(outcome.failure, None, "seed {seed}");
        scripts += outcome.counts.get("script executed").unwrap_or(&0);
        let mut alone = Command::new(std::env::current_exe().expect("the test has a path"));
        alone.args(["runner::print_trace", "--ignored", "--nocapture"]).env("TRACED_SEED", seed.to_string());
        let output =
            String::from_utf8(alone.output().expect("the test starts").stdout).expect("it prints text");
        let trace = format!("trace {:016x}", outcome.trace);
        assert!(output.contains(&trace), "seed {seed} has {trace} here, but alone it printed {output}");
    }
    assert!(scripts > 0, "the seeds should run scripts");
}
