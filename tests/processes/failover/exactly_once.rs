//! Writes that the client library retries are applied exactly once, even though the worker is killed repeatedly.
//! Each write is conditional on the version returned by the previous one, so a write that was executed a second
//! time would fail its version check.

use catstore_client::Client;
use catstore_harness::{Cluster, Rng, StopOnDrop, wait_until};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const WRITERS: usize = 4;
const ROUNDS: usize = 12;

struct Shared {
    stop: AtomicBool,
    acked: AtomicU64,
}

/// Updates `key` with compare-and-swap until stopped, and returns the number of writes.
fn write_chain(client: &Client, key: &str, shared: &Shared) -> u64 {
    let mut last: Option<u64> = None;
    let mut count = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        let response = client
            .compare_and_swap(key, last, format!("{}", count + 1))
            .unwrap_or_else(|error| panic!("write {} of {key} after version {last:?}: {error}", count + 1))
            .unwrap_or_else(|| panic!("write {} of {key} was executed twice", count + 1));
        assert_eq!(response.created, last.is_none(), "{key}");
        last = Some(response.version);
        count += 1;
        shared.acked.fetch_add(1, Ordering::Relaxed);
    }
    count
}

#[test]
fn every_write_is_executed_once_while_the_worker_is_killed() {
    let mut cluster = Cluster::start();
    let mut rng = Rng::from_env();
    let seeds = format!("{},{}", cluster.gateway().port, cluster.server.port);
    // All threads share one client, as they would in an application.
    let client = Client::builder(&seeds).timeout(Duration::from_secs(120)).connect().unwrap();
    let shared = Shared { stop: AtomicBool::new(false), acked: AtomicU64::new(0) };
    let counts: Vec<u64> = std::thread::scope(|scope| {
        let client = &client;
        let shared = &shared;
        let writers: Vec<_> = (0..WRITERS)
            .map(|number| scope.spawn(move || write_chain(client, &format!("chain {number}"), shared)))
            .collect();
        let stop = StopOnDrop(&shared.stop);
        for _ in 0..ROUNDS {
            let target = shared.acked.load(Ordering::Relaxed) + 20 + rng.below(100);
            wait_until("enough writes are acknowledged", || {
                assert!(!writers.iter().any(|writer| writer.is_finished()), "a writer failed");
                (shared.acked.load(Ordering::Relaxed) >= target).then_some(())
            });
            catstore_harness::sleep_ms(rng.below(20));
            cluster.server.kill();
            cluster.server.restart();
        }
        drop(stop);
        writers.into_iter().map(|writer| writer.join().unwrap()).collect()
    });
    println!("{counts:?} writes, {ROUNDS} kills");
    for (number, count) in counts.iter().enumerate() {
        let value = cluster.server.value(format!("chain {number}")).expect("the key exists");
        assert_eq!(String::from_utf8_lossy(&value), count.to_string(), "chain {number}");
    }
    let version = cluster.server.get("/kv/chain%200").version();
    assert!(version <= counts.iter().sum(), "version {version} is too high: a retry was executed twice");
    assert_eq!(cluster.server.put("probe", "x").version(), counts.iter().sum::<u64>() + 1);
}
