//! Redis clients for the torture test. Each increments its own pair of counters in a transaction, and reads
//! the pairs of the others. The two counters in a pair must always be equal, include every acknowledged increment,
//! and exclude every increment that was reported as not executed.

// Test helpers may panic, like the tests that call them.
#![allow(clippy::unwrap_used)]

use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Rng, sleep_ms};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;

const CLIENTS: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(4);

/// The lower and upper bounds on the value of a pair of counters.
#[derive(Default)]
struct Bounds {
    /// The highest value that any client has seen.
    seen: AtomicI64,
    /// The number of increments that were sent and not rejected.
    sent: AtomicI64,
}

#[derive(Default)]
struct Shared {
    database: u8,
    pairs: [Bounds; CLIENTS],
    stop: AtomicBool,
}

pub struct RedisWorkload {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl RedisWorkload {
    pub fn start(ports: &[u16], database: u8) -> RedisWorkload {
        let shared = Arc::new(Shared { database, ..Shared::default() });
        let spawn = |client| {
            let shared = Arc::clone(&shared);
            let ports = ports.to_vec();
            std::thread::spawn(move || run(client, &shared, &ports))
        };
        RedisWorkload { clients: (0..CLIENTS).map(spawn).collect(), shared }
    }

    /// Stops the clients, and checks the final values through the node on `port`.
    pub fn finish_and_check(self, port: u16) {
        self.shared.stop.store(true, SeqCst);
        self.clients.into_iter().for_each(|client| client.join().expect("a Redis client found an anomaly"));
        let mut redis = connect(port, self.shared.database).unwrap();
        for (pair, bounds) in self.shared.pairs.iter().enumerate() {
            let floor = bounds.seen.load(SeqCst);
            let value = check(&redis.call(&["MGET", &key(pair, 0), &key(pair, 1)]), floor, bounds);
            assert!(value > Some(0), "pair {pair} has no increments");
            println!("Redis client {pair} committed {} transactions", value.unwrap());
        }
    }
}

fn connect(port: u16, database: u8) -> io::Result<Redis> {
    let mut redis = Redis::connect(port)?;
    redis.0.get_ref().set_read_timeout(Some(TIMEOUT))?;
    match redis.query(&format!("SELECT {database}"))? {
        Value::Error(error) => Err(io::Error::other(error)),
        _ => Ok(redis),
    }
}

fn key(pair: usize, half: usize) -> String {
    format!("counter:{pair}:{half}")
}

fn run(client: usize, shared: &Shared, ports: &[u16]) {
    let mut rng = Rng::new(client as u64);
    while !shared.stop.load(SeqCst) {
        if let Ok(mut redis) = connect(ports[rng.below(ports.len() as u64) as usize], shared.database) {
            // After an I/O error, or after a while, the client moves on to another node.
            let _ = (0..20)
                .try_for_each(|_| step(&mut redis, client, rng.below(CLIENTS as u64) as usize, shared));
        }
        sleep_ms(20);
    }
}

/// Sends one pipeline: an increment of the client's own pair, a read of that pair, and a read of another.
fn step(redis: &mut Redis, own: usize, other: usize, shared: &Shared) -> io::Result<()> {
    sleep_ms(10);
    let own_bounds = &shared.pairs[own];
    let other_bounds = &shared.pairs[other];
    let own_floor = own_bounds.seen.load(SeqCst);
    let other_floor = other_bounds.seen.load(SeqCst);
    let pipeline = [
        encode_command(&["MULTI"]),
        encode_command(&["INCR", &key(own, 0)]),
        encode_command(&["INCR", &key(own, 1)]),
        encode_command(&["EXEC"]),
        encode_command(&["MGET", &key(own, 0), &key(own, 1)]),
        encode_command(&["MGET", &key(other, 0), &key(other, 1)]),
    ];
    own_bounds.sent.fetch_add(1, SeqCst);
    redis.send(&pipeline.concat())?;
    for _ in 0..3 {
        redis.read()?;
    }
    let reply = redis.read()?;
    if matches!(&reply, Value::Error(error) if !error.starts_with("ERR outcome unknown")) {
        own_bounds.sent.fetch_sub(1, SeqCst);
    }
    let written = check(&reply, own_floor + 1, own_bounds);
    check(&redis.read()?, written.unwrap_or(own_floor), own_bounds);
    check(&redis.read()?, other_floor, other_bounds);
    Ok(())
}

/// Checks a reply that contains a pair of counters, and returns their value. Returns `None` for an error reply.
fn check(reply: &Value, floor: i64, bounds: &Bounds) -> Option<i64> {
    let Value::Array(pair) = reply else {
        assert!(matches!(reply, Value::Error(_)), "unexpected reply {reply:?}");
        return None;
    };
    assert_eq!(pair[0], pair[1], "half of a transaction is visible");
    let value = match &pair[0] {
        Value::Integer(value) => *value,
        Value::Bulk(text) => std::str::from_utf8(text).unwrap().parse().unwrap(),
        _ => 0,
    };
    assert!(value >= floor, "read {value} after {floor} was visible");
    assert!(value <= bounds.sent.load(SeqCst), "{value} includes a rejected or repeated increment");
    bounds.seen.fetch_max(value, SeqCst);
    Some(value)
}
