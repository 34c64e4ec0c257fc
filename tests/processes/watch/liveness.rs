//! Events are not held up by writes to other keys or by an unresponsive group.

use catstore_client::api::slots::slot;
use catstore_harness::watcher::EventStream;
use catstore_harness::{Cluster, Session, slot_counts, wait_until};
use rustix::process::Signal;
use std::thread;
use std::time::{Duration, Instant};

/// Shorter than the 10 seconds for which a watcher that misses a wakeup would stall until its next progress event.
const DEADLINE: Duration = Duration::from_secs(9);

#[test]
#[ignore = "make test-all"]
fn synced_event_does_not_wait_for_the_progress_timer_while_other_keys_change() {
    let cluster = Cluster::start();
    let gateway = cluster.gateway().port;
    let worker = cluster.server.port;
    // Keeps the feed running.
    let _idle = EventStream::open(gateway, "prefix=idle");
    let watchers = thread::spawn(move || {
        for _ in 0..100 {
            let mut stream = EventStream::open(gateway, "prefix=config/&initial=true");
            let start = Instant::now();
            assert_eq!(stream.next_event().name, "synced");
            assert!(start.elapsed() < DEADLINE, "the watcher was not woken");
        }
    });
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut session = Session::new(worker);
                while !watchers.is_finished() {
                    session.request("PUT", "/kv/other", &[], Some(&b"x"[..]));
                }
            });
        }
    });
    watchers.join().unwrap();
}

#[test]
#[ignore = "make test-all"]
fn unresponsive_group_does_not_delay_the_other_groups() {
    let cluster = Cluster::start();
    let second = cluster.add_group();
    wait_until("the slots are rebalanced", || {
        cluster.run(&["rebalance"]).text().contains("8192 slots").then_some(())
    });
    wait_until("the slots have moved", || {
        (slot_counts(cluster.server.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let view = cluster.gateway().get("/cluster").json();
    let range = view["slots"].as_array().unwrap().iter().find(|range| range["group"] == 0).unwrap();
    let slots = range["first"].as_u64().unwrap()..=range["last"].as_u64().unwrap();
    let mut keys = (0..100_000).map(|number| format!("k{number}"));
    let key = keys.find(|key| slots.contains(&u64::from(slot(key.as_bytes())))).unwrap();
    let cursor = EventStream::open(cluster.server.port, "prefix=k").read().unwrap().id.unwrap();

    // The gateway has no feed yet, so its watcher has to query the paused group directly.
    second.signal(Signal::STOP);
    let mut stream = EventStream::open(cluster.gateway().port, &format!("prefix=k&since={cursor}"));
    let mut waited = Duration::ZERO;
    for _ in 0..15 {
        let version = cluster.server.put(&key, "x").version();
        let start = Instant::now();
        assert_eq!(stream.next_event().data["version"], version);
        waited += start.elapsed();
        assert!(waited < DEADLINE, "events were delayed by requests to the paused group");
    }
    // The changes of the other group do not hide that one is out of reach.
    wait_until("the stream ends", || {
        cluster.server.put(&key, "x");
        stream.read().err()
    });
}

#[test]
#[ignore = "make test-all"]
fn cursor_of_an_idle_watch_keeps_up_with_writes_to_other_keys() {
    let cluster = Cluster::start();
    let mut stream = EventStream::open(cluster.gateway().port, "prefix=config/");
    let first = stream.read().unwrap();
    let start = Instant::now();
    // The history holds 256 MiB, and the timer alone would allow one progress event every ten seconds.
    cluster.server.put("config/a", "x");
    assert_eq!(stream.read().unwrap().name, "put");
    for _ in 0..3 {
        cluster.server.put("film", vec![7; 17 << 20]);
    }
    let timer_events = start.elapsed().as_secs() / 10;
    cluster.server.put("config/a", "y");
    let events: Vec<_> =
        (0..).map(|_| stream.read().unwrap()).take_while(|event| event.name != "put").collect();
    assert!(events.len() as u64 > timer_events + 1 && events[0].id != first.id, "{events:?}");
}
