//! A workload that checks that watchers receive every change exactly once and in order.
//!
//! HTTP writers retry with a request ID until they know the result, so they can record every change to their
//! keys. Redis writers cannot retry safely, so each of their commands increments a counter or adds one element to
//! a collection. The final value or size then equals the number of changes.

// Test helpers may panic, like the tests that call them.
#![allow(clippy::unwrap_used)]

use crate::http_client::{Reply, Session, percent_encode};
use crate::node_process::kv;
use crate::redis_client::{Redis, Value, encode_command};
use crate::watcher::{Change, Received, Watcher};
use crate::{Rng, WAIT_TIMEOUT, sleep_ms, wait_until};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

const PREFIX: &str = "watched/";
const HTTP_WRITERS: usize = 2;
/// The number of keys of each kind. They are spread across the slots, so every migration moves some of them.
const KEYS: u64 = 12;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);

type Changes = BTreeMap<String, Vec<Change>>;

struct Shared {
    ports: Vec<u16>,
    stop: AtomicBool,
    http_writes: AtomicU64,
    redis_writes: AtomicU64,
}

impl Shared {
    fn random_port(&self, rng: &mut Rng) -> u16 {
        self.ports[rng.below(self.ports.len() as u64) as usize]
    }
}

/// A set of running writers and watchers.
pub struct WatchWorkload {
    shared: Arc<Shared>,
    http_writers: Vec<JoinHandle<Changes>>,
    redis_writer: JoinHandle<()>,
    /// The first watcher is started before the writers.
    watchers: Vec<Watcher>,
}

impl WatchWorkload {
    /// Starts the writers and one watcher, which use the nodes on `ports`.
    pub fn start(ports: &[u16]) -> WatchWorkload {
        let first = Watcher::start(ports, &format!("prefix={PREFIX}&values=true"), usize::MAX);
        first.wait_until_synced();
        let (stop, http_writes, redis_writes) = Default::default();
        let shared = Arc::new(Shared { ports: ports.to_vec(), stop, http_writes, redis_writes });
        let mut seeds = Rng::from_env();
        let spawn_http = |writer| {
            let shared = Arc::clone(&shared);
            let rng = Rng::new(seeds.next_u64());
            std::thread::spawn(move || write_http(writer, &shared, rng))
        };
        let http_writers = (0..HTTP_WRITERS).map(spawn_http).collect();
        let for_redis = Arc::clone(&shared);
        let rng = Rng::new(seeds.next_u64());
        let redis_writer = std::thread::spawn(move || write_redis(&for_redis, rng));
        WatchWorkload { shared, http_writers, redis_writer, watchers: vec![first] }
    }

    /// Adds a watcher, whose initial listing races with the writers. See [`Watcher::start`].
    pub fn add_watcher(&mut self, ports: &[u16], events_per_stream: usize) {
        self.watchers.push(Watcher::start(ports, &format!("prefix={PREFIX}"), events_per_stream));
    }

    /// Waits until `count` more writes have succeeded through each protocol, and every watcher is synced.
    pub fn wait_for_progress(&self, count: u64) {
        let counters = [&self.shared.http_writes, &self.shared.redis_writes];
        for (counter, before) in counters.map(|counter| (counter, counter.load(Relaxed))) {
            wait_until("the writers make progress", || {
                (counter.load(Relaxed) >= before + count).then_some(())
            });
        }
        self.watchers.iter().for_each(Watcher::wait_until_synced);
    }

    /// Stops the writers, and checks that the watchers' events match the writes and the store's contents.
    pub fn finish_and_check(self, port: u16) {
        self.shared.stop.store(true, Relaxed);
        self.redis_writer.join().unwrap();
        let expected: Changes =
            self.http_writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
        let stored = wait_until("the keys with a short TTL have expired", || {
            Some(list_versions(port, PREFIX)).filter(|keys| !keys.keys().any(|key| key.contains("/lease/")))
        });
        // Changes to different keys may arrive in any order, so a watcher is done only when its contents match
        // the store's.
        let finish = |watcher: &Watcher| {
            let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
            let is_done = |received: &Received| {
                let is_current = |(key, changes): (&String, &Vec<Change>)| {
                    received.changes.get(key).is_none_or(|seen| seen.last() == changes.last())
                };
                received.contents() == stored && expected.iter().all(is_current)
            };
            while !watcher.inspect(is_done) && std::time::Instant::now() < deadline {
                sleep_ms(20);
            }
            let received = watcher.inspect(Received::clone);
            assert_eq!(received.contents(), stored, "a watcher's contents differ from the store's");
            received
        };
        // The first watcher must also see the keys that were created and then removed.
        wait_until("the first watcher has as many changes as the HTTP writers made", || {
            let has_all = |received: &Received| {
                let count = |key| received.changes.get(key).map_or(0, Vec::len);
                expected.iter().all(|(key, changes)| count(key) >= changes.len())
            };
            self.watchers[0].inspect(has_all).then_some(())
        });
        let first = finish(&self.watchers[0]);
        let mut redis = Redis::connect(port).unwrap();
        for (key, changes) in &first.changes {
            match expected.get(key) {
                Some(expected) => assert_eq!(changes, expected, "the changes to {key}"),
                None => check_redis_key(&mut redis, key, changes, &first),
            }
        }
        let mut resumptions = first.resumptions;
        for late in self.watchers[1..].iter().map(finish) {
            for (key, changes) in &late.changes {
                let all = first.changes.get(key).map_or(&[][..], Vec::as_slice);
                assert!(all.ends_with(changes), "a watcher received {changes:?} for {key}, out of {all:?}");
            }
            resumptions += late.resumptions;
        }
        let changes: usize = first.changes.values().map(Vec::len).sum();
        println!(
            "{} watchers followed {changes} changes and resumed {resumptions} times",
            self.watchers.len()
        );
    }
}

/// Returns the version of every key with `prefix`.
pub fn list_versions(port: u16, prefix: &str) -> BTreeMap<String, u64> {
    let mut versions = BTreeMap::new();
    let mut after = String::new();
    loop {
        let page = wait_until("a page of keys is listed", || {
            let reply =
                Session::new(port).send("GET", &format!("/kv?prefix={prefix}{after}"), &[], None).ok()?;
            (reply.status == 200).then(|| reply.json())
        });
        let keys = crate::listed_keys(&page);
        let Some(last) = keys.last() else { return versions };
        after = format!("&after={}", percent_encode(last));
        let version = |entry: &serde_json::Value| entry["version"].as_u64().unwrap();
        versions.extend(keys.into_iter().zip(page["keys"].as_array().unwrap().iter().map(version)));
    }
}

/// Puts small, large and expiring values, and deletes keys. Returns the resulting changes.
fn write_http(writer: usize, shared: &Shared, mut rng: Rng) -> Changes {
    let mut changes = Changes::new();
    for count in (0..).take_while(|_| !shared.stop.load(Relaxed)) {
        let id = format!("watch-{writer}-{count}");
        let key = format!("{PREFIX}{writer}/{}", rng.below(KEYS));
        let exists = matches!(changes.get(&key).and_then(|changes| changes.last()), Some(Change::Put(_)));
        let kind = rng.below(8);
        let mut send = |method: &str, path: &str, body: &[u8]| {
            send_exactly_once(shared, &mut rng, (method, path), &id, body)
        };
        if count % 64 == 3 {
            let version = send("PUT", &kv(&key), &vec![b'x'; (1 << 20) + 1]).version();
            changes.entry(key).or_default().push(Change::Put(version));
        } else if kind == 0 {
            let key = format!("{PREFIX}lease/{id}");
            let version = send("PUT", &format!("{}?ttl=1s", kv(&key)), b"held").version();
            changes.insert(key, vec![Change::Put(version), Change::Expire]);
        } else if kind == 1 && exists {
            send("DELETE", &kv(&key), b"").assert_status(204);
            changes.entry(key).or_default().push(Change::Delete);
        } else {
            let version = send("PUT", &kv(&key), id.as_bytes()).version();
            changes.entry(key).or_default().push(Change::Put(version));
        }
        shared.http_writes.fetch_add(1, Relaxed);
        sleep_ms(10);
    }
    changes
}

fn send_exactly_once(shared: &Shared, rng: &mut Rng, line: (&str, &str), id: &str, body: &[u8]) -> Reply {
    // A request ID is remembered for ten minutes.
    wait_until("the result of the write is known", || {
        let mut session = Session::with_timeout(shared.random_port(rng), ATTEMPT_TIMEOUT);
        let reply = session.send(line.0, line.1, &[("Catstore-Request-Id", id)], Some(body)).ok()?;
        // 408: the node was paused before it had read the request head.
        (reply.status < 500 && reply.status != 408).then_some(reply)
    })
}

fn write_redis(shared: &Shared, mut rng: Rng) {
    while !shared.stop.load(Relaxed) {
        if let Ok(mut redis) = Redis::connect(shared.random_port(&mut rng)) {
            redis.0.get_ref().set_read_timeout(Some(ATTEMPT_TIMEOUT)).unwrap();
            // Switch to another node after five pipelines or an I/O error.
            let _ = (0..5).try_for_each(|_| send_increments(&mut redis, rng.below(KEYS), shared));
        }
        sleep_ms(10);
    }
}

/// Sends a pipeline, so that a log entry holds several changes, including two to the same key.
fn send_increments(redis: &mut Redis, number: u64, shared: &Shared) -> io::Result<()> {
    let [counter, list, hash, renewed] =
        ["counter", "list", "hash", "renewed"].map(|kind| format!("{PREFIX}{kind}/{number}"));
    let commands: [&[&str]; 8] = [
        &["INCR", &counter],
        &["INCR", &counter],
        &["RPUSH", &list, "element"],
        &["HINCRBY", &hash, "field", "1"],
        // Within a transaction, only the last write to each key is reported as a change.
        &["MULTI"],
        &["INCR", &renewed],
        &["EXPIRE", &renewed, "1000000"],
        &["EXEC"],
    ];
    redis.send(&commands.map(encode_command).concat())?;
    for _ in commands {
        shared.redis_writes.fetch_add(u64::from(matches!(redis.read()?, Value::Integer(_))), Relaxed);
    }
    sleep_ms(20);
    Ok(())
}

/// Checks that `changes` has one `put` for each increment of `key`, with the value after that increment.
fn check_redis_key(redis: &mut Redis, key: &str, changes: &[Change], received: &Received) {
    let increments = match key.split('/').nth(1) {
        Some("list") => redis.call(&["LLEN", key]),
        Some("hash") => redis.call(&["HGET", key, "field"]),
        _ => redis.call(&["GET", key]),
    };
    let count = [Value::Integer(changes.len() as i64), Value::Bulk(changes.len().to_string().into())];
    assert!(count.contains(&increments), "{key} has {increments:?} increments, but {} events", changes.len());
    let mut previous = 0;
    for (number, change) in (1..).zip(changes) {
        let Change::Put(version) = *change else { panic!("unexpected removal of {key}: {changes:?}") };
        assert!(version > previous, "the changes to {key} are out of order: {changes:?}");
        previous = version;
        let value = received.values.get(&(key.to_owned(), version));
        assert!(
            value.is_none_or(|value| *value == number.to_string()),
            "change {number} of {key} is {value:?}"
        );
    }
}
