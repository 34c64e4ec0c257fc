//! A rate-limited Redis client that moves between nodes and records the latency of its requests.

use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Rng, WAIT_TIMEOUT, sleep_ms};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a client stays at one node. It must be short even for a client with few requests: large values raise a
/// node's memory use, so the parts of a run are comparable only if every node receives some in each part.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(4);

/// A completed request.
#[derive(Clone, Copy)]
pub struct Timing {
    /// Includes the time spent retrying rejected attempts.
    pub latency: Duration,
    pub is_unknown: bool,
    pub overlaps_failover: bool,
}

/// The state that all clients share.
#[derive(Default)]
pub struct Load {
    pub ports: Vec<u16>,
    /// Incremented when a failover begins and when it ends.
    pub failover_edges: AtomicU64,
    pub timings: Mutex<Vec<Timing>>,
    pub stop: AtomicBool,
}

pub struct Client<'a> {
    pub rng: Rng,
    load: &'a Load,
    /// The open connection and the time at which it was opened.
    connection: Option<(Redis, Instant)>,
    next_step: Instant,
}

impl<'a> Client<'a> {
    pub fn new(load: &'a Load, seed: u64) -> Client<'a> {
        Client { rng: Rng::new(seed), load, connection: None, next_step: Instant::now() }
    }

    /// Sleeps until the next step is due, at a rate of `per_second` steps per second. Returns `false` once the load
    /// has stopped.
    pub fn pace(&mut self, per_second: f64) -> bool {
        self.next_step = (self.next_step + Duration::from_secs_f64(1.0 / per_second)).max(Instant::now());
        std::thread::sleep(self.next_step.saturating_duration_since(Instant::now()));
        !self.load.stop.load(SeqCst)
    }

    /// Executes a command at most once, and records its latency. Returns `None` if the outcome is unknown.
    pub fn call(&mut self, command: &[impl AsRef<[u8]>]) -> Option<Value> {
        let start = Instant::now();
        let edges = self.load.failover_edges.load(SeqCst);
        let reply = self.call_untimed(command);
        let overlaps_failover = edges % 2 == 1 || self.load.failover_edges.load(SeqCst) != edges;
        let timing = Timing { latency: start.elapsed(), is_unknown: reply.is_none(), overlaps_failover };
        self.load.timings.lock().push(timing);
        reply
    }

    /// Retries an idempotent command until a reply is received.
    pub fn call_until_known(&mut self, command: &[&str]) -> Value {
        let reply = (0..20).find_map(|_| self.call(command));
        reply.unwrap_or_else(|| panic!("no reply to {command:?}"))
    }

    /// Like [`Client::call`], but does not record the latency. Use this for blocking commands, whose latency
    /// depends on other clients.
    pub fn call_untimed(&mut self, command: &[impl AsRef<[u8]>]) -> Option<Value> {
        let start = Instant::now();
        let request = encode_command(command);
        loop {
            let kept = self.connection.take().filter(|(_, opened)| opened.elapsed() < CONNECTION_LIFETIME);
            let port = self.load.ports[self.rng.below(self.load.ports.len() as u64) as usize];
            let connect = || Redis::connect(port).map(|redis| (redis, Instant::now()));
            let rejection = match kept.map_or_else(connect, Ok) {
                Err(error) => error.to_string(),
                Ok((mut redis, opened)) => {
                    redis.0.get_ref().set_read_timeout(Some(REPLY_TIMEOUT)).expect("set the timeout");
                    match redis.send(&request).and_then(|()| redis.read()).ok()? {
                        Value::Error(error) if error.starts_with("ERR outcome unknown") => return None,
                        Value::Error(error) => error,
                        reply => {
                            self.connection = Some((redis, opened));
                            return Some(reply);
                        }
                    }
                }
            };
            let name = String::from_utf8_lossy(command[0].as_ref());
            assert!(start.elapsed() < WAIT_TIMEOUT, "{name} is still rejected: {rejection}");
            sleep_ms(20);
        }
    }
}
