//! Runs seeds in parallel and reports the results.

use crate::injected_bugs::Bug;
use crate::system::System;
use crate::world;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};
use std::time::{SystemTime, UNIX_EPOCH};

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
    "collection expired",
    "failure during a migration",
    "follower restarted quickly",
    "group clock left out time",
    "hash has rows",
    "killed",
    "large read",
    "leader elected",
    "lease read",
    "light budget exceeded",
    "list has rows",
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
    "quorum read",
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
    "script exceeded its budget",
    "script executed",
    "serializable history",
    "set has rows",
    "snapshot chunk corrupted",
    "snapshot installed",
    "sorted set has rows",
    "state flushed",
    "stream has rows",
    "transaction scattered",
    "transaction spans entries",
    "transaction spans groups",
    "tree has three levels",
    "TTL renewed during a migration",
    "upload abandoned",
    "value relocated",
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

thread_local! {
    /// The latest panic message captured while a seed is running on this thread.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs one seed. A panic is reported like any other failure.
pub fn run_seed(seed: u64, bug: Bug) -> System {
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
    result.unwrap_or_else(|_| {
        let mut system = System::new(seed, bug);
        system.failure = panic;
        system
    })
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

#[test]
fn invariants_hold_under_random_faults() {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is after 1970");
    let first = env_number("SEED").unwrap_or(since_epoch.as_nanos() as u64 % 1_000_000_000);
    let seeds = env_number("SEEDS").unwrap_or(if env_number("SEED").is_some() { 1 } else { 24 });
    println!("seeds {first} to {}", first + seeds - 1);
    let (counts, failed) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    on_all_cores(first..first + seeds, |seed| {
        if !failed.lock().expect("lock poisoned").is_empty() {
            return;
        }
        let result = run_seed(seed, Bug::None);
        for (event, count) in result.counts {
            *counts.lock().expect("lock poisoned").entry(event).or_insert(0) += count;
        }
        failed.lock().expect("lock poisoned").extend(result.failure.map(|reason| (seed, reason)));
    });
    let (counts, failed) =
        (counts.into_inner().expect("lock poisoned"), failed.into_inner().expect("lock poisoned"));
    println!("{counts:#?}");
    if let Some((seed, reason)) = failed.first() {
        panic!("seed {seed} failed: {reason}\nreplay it with `make simulate SEED={seed}`");
    }
    let missing: Vec<&str> =
        REQUIRED_EVENTS.iter().copied().filter(|event| !counts.contains_key(event)).collect();
    assert!(seeds < 1000 || missing.is_empty(), "events that never occurred in {seeds} seeds: {missing:?}");
}

#[test]
fn seeds_replay_deterministically() {
    for seed in 0..3 {
        let [mut first, mut second] = [run_seed(seed, Bug::None), run_seed(seed, Bug::None)];
        assert_eq!(
            (first.random.next_u64(), first.now, first.counts),
            (second.random.next_u64(), second.now, second.counts)
        );
    }
}
