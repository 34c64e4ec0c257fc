//! Many seeds on all cores, and what they come to.

use crate::planted::Bug;
use crate::system::System;
use crate::world;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};
use std::time::{SystemTime, UNIX_EPOCH};

/// What must happen in every run of many seeds: else the simulation has gone blind.
const KINDS: &str = "asked the wrong group, chunk damaged, clear, closed, follower back at once, killed, leader elected, \
    linearizable history, list of keys, master joined, master replaced, member leads that does not vote, \
    message delayed, message lost, message repeated, migration begun, migration ended in vain, migration finished, \
    pages that do not fit together, power lost, read by lease, read by round, removed worker stopped, \
    replaced worker came back, request repeated, snapshot installed, somebody lost in a migration, state flushed, \
    TTL renewed during a migration, upload broken off, value in parts read, value written anew, worker joined, worker replaced, write given up";

thread_local! {
    /// The last panic of a seed, while one is under way.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Lives through one seed; a panic is a failure as any other.
pub fn live(seed: u64, bug: Bug) -> System {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let kept = PANIC.with_borrow_mut(|kept| kept.as_mut().map(|kept| *kept = info.to_string()));
            kept.unwrap_or_else(|| print(info));
        }));
    });
    PANIC.set(Some(String::new()));
    let lived = catch_unwind(AssertUnwindSafe(|| world::live(seed, bug)));
    let panic = PANIC.take();
    lived.unwrap_or_else(|_| {
        let mut none = System::new(seed, bug);
        none.failure = panic;
        none
    })
}

/// Does something for each of these numbers, on all cores.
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

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

#[test]
fn groups_keep_every_promise_whatever_goes_wrong() {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970");
    let first = number("SEED").unwrap_or(since.as_nanos() as u64 % 1_000_000_000);
    let seeds = number("SEEDS").unwrap_or(if number("SEED").is_some() { 1 } else { 24 });
    println!("seeds {first} to {}", first + seeds - 1);
    let (counts, failed) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    on_all_cores(first..first + seeds, |seed| {
        if !failed.lock().expect("no panic while it is held").is_empty() {
            return;
        }
        let lived = live(seed, Bug::None);
        for (what, count) in lived.counts {
            *counts.lock().expect("no panic while it is held").entry(what).or_insert(0) += count;
        }
        failed.lock().expect("no panic while it is held").extend(lived.failure.map(|why| (seed, why)));
    });
    let (counts, failed) = (counts.into_inner().expect("no panic"), failed.into_inner().expect("no panic"));
    println!("{counts:#?}");
    if let Some((seed, why)) = failed.first() {
        panic!(
            "seed {seed} fails: {why}\nreplay it with SEED={seed} cargo test --test simulation every_promise"
        );
    }
    let rare: Vec<&str> = KINDS.split(", ").filter(|kind| !counts.contains_key(kind)).collect();
    assert!(seeds < 1000 || rare.is_empty(), "never happened in {seeds} seeds: {rare:?}");
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..3 {
        let [mut one, mut two] = [live(seed, Bug::None), live(seed, Bug::None)];
        assert_eq!(
            (one.random.next_u64(), one.now, one.counts),
            (two.random.next_u64(), two.now, two.counts)
        );
    }
}
