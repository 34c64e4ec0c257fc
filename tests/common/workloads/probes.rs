//! Light clients that show what an application notices while nodes are slow.
//!
//! Every node gets a client of small commands, two publishers and a subscriber. Errors are recorded, and must be
//! honest: an increment that was reported as not executed never counts. A subscriber must receive every acknowledged
//! message once, for as long as its connection lasts. Only a change of the leader may reorder messages, and only
//! those of transactions.

use crate::redis_client::{Redis, Value};
use crate::{sleep_ms, wait_until};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const CHANNEL: &str = "probes";
/// How the name of a publisher starts if it uses transactions.
const TRANSACTIONS: &str = "transactions";
/// The pause between the requests of a client, in milliseconds.
const INTERVAL_MS: u64 = 25;
/// A message that has not arrived this long after the faults have ended is lost.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The messages of each publisher, by its name. A message is a number, which increases.
type Messages = BTreeMap<String, Vec<u64>>;

/// What the clients have noticed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Complaints {
    /// The commands that got an error or lost their connection.
    pub errors: Vec<String>,
    /// The ports whose subscribers were disconnected.
    pub disconnected: Vec<u16>,
}

/// One connection of a subscriber.
struct Subscription {
    port: u16,
    /// The first message number that was sent after the subscription had been confirmed.
    first: u64,
    received: Messages,
    is_open: bool,
}

#[derive(Default)]
struct Shared {
    stops_sending: AtomicBool,
    stops_receiving: AtomicBool,
    next_message: AtomicU64,
    rounds: AtomicU64,
    errors: Mutex<Vec<String>>,
    /// For each port whose last increment has failed, the time of the first failure in that series.
    failing_since: Mutex<BTreeMap<u16, Instant>>,
    acknowledged: Mutex<Messages>,
    subscriptions: Mutex<Vec<Subscription>>,
}

/// The running clients.
pub struct Probes {
    shared: Arc<Shared>,
    senders: Vec<JoinHandle<()>>,
}

impl Probes {
    /// Starts clients of each of `ports`, and waits until all subscribers are connected.
    pub fn start(ports: &[u16]) -> Probes {
        let shared = Arc::new(Shared::default());
        let spawn = |port: u16, run: fn(&Shared, u16)| {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || run(&shared, port))
        };
        for port in ports {
            spawn(*port, subscribe);
        }
        wait_until("the probes have subscribed", || {
            (shared.subscriptions.lock().len() >= ports.len()).then_some(())
        });
        let mut senders = Vec::new();
        for port in ports {
            senders.push(spawn(*port, count));
            senders.push(spawn(*port, |shared, port| publish(shared, port, false)));
            senders.push(spawn(*port, |shared, port| publish(shared, port, true)));
        }
        let probes = Probes { shared, senders };
        probes.wait_for_progress();
        probes
    }

    /// Waits until some more increments have succeeded, and no port is failing.
    pub fn wait_for_progress(&self) {
        let target = self.shared.rounds.load(SeqCst) + self.senders.len() as u64;
        wait_until("the probes make progress", || {
            assert!(!self.senders.iter().any(JoinHandle::is_finished), "a probe has found an anomaly");
            (self.shared.rounds.load(SeqCst) >= target && self.failing_for().is_zero()).then_some(())
        });
    }

    /// Returns for how long all increments through some port have been failing.
    pub fn failing_for(&self) -> Duration {
        self.shared.failing_since.lock().values().map(Instant::elapsed).max().unwrap_or_default()
    }

    /// Stops the clients, and checks what the subscribers have received. All faults must have ended.
    pub fn finish(mut self) -> Complaints {
        self.wait_for_progress();
        self.shared.stops_sending.store(true, SeqCst);
        for sender in self.senders.drain(..) {
            sender.join().expect("a probe has found an anomaly");
        }
        let acknowledged = self.shared.acknowledged.lock().clone();
        let started = Instant::now();
        let is_waiting = |each: &Subscription| each.is_open && !each.missing(&acknowledged).is_empty();
        while started.elapsed() < DELIVERY_TIMEOUT && self.shared.subscriptions.lock().iter().any(is_waiting)
        {
            sleep_ms(INTERVAL_MS);
        }
        let subscriptions = self.shared.subscriptions.lock();
        subscriptions.iter().for_each(|subscription| subscription.check(&acknowledged));
        let closed = subscriptions.iter().filter(|subscription| !subscription.is_open);
        Complaints {
            errors: self.shared.errors.lock().clone(),
            disconnected: closed.map(|subscription| subscription.port).collect(),
        }
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.shared.stops_sending.store(true, SeqCst);
        self.shared.stops_receiving.store(true, SeqCst);
    }
}

impl Subscription {
    /// Returns the publishers and numbers of the messages that should have arrived. After a disconnection,
    /// these are the ones that a later message has followed.
    fn missing<'a>(&self, acknowledged: &'a Messages) -> Vec<(&'a str, u64)> {
        let mut missing = Vec::new();
        for (publisher, sent) in acknowledged {
            let received: BTreeSet<u64> =
                self.received.get(publisher).into_iter().flatten().copied().collect();
            let end = if self.is_open {
                u64::MAX
            } else if publisher.starts_with(TRANSACTIONS) {
                0
            } else {
                received.last().copied().unwrap_or(0)
            };
            let due = sent.iter().filter(|number| (self.first..end).contains(number));
            missing.extend(
                due.filter(|number| !received.contains(number)).map(|number| (&publisher[..], *number)),
            );
        }
        missing
    }

    fn check(&self, acknowledged: &Messages) {
        let port = self.port;
        assert_eq!(self.missing(acknowledged), [], "the subscriber of port {port} has missed messages");
        for (publisher, received) in &self.received {
            let mut received = received.clone();
            if publisher.starts_with(TRANSACTIONS) {
                received.sort_unstable();
            }
            let disorder = received.windows(2).find(|pair| pair[0] >= pair[1]);
            assert_eq!(disorder, None, "port {port} has repeated or reordered the messages of {publisher}");
        }
    }
}

/// A connection that is replaced when it fails.
struct Connection<'a> {
    shared: &'a Shared,
    port: u16,
    redis: Option<Redis>,
}

impl Connection<'_> {
    /// Sends `commands` one after the other, and returns the last reply. An error is recorded, and says
    /// whether the last command may have been executed.
    fn query(&mut self, commands: &[&str]) -> Result<Value, bool> {
        let started = Instant::now();
        let (error, is_unknown) = match self.exchange(commands) {
            Ok(Value::Error(error)) => {
                let is_unknown = error.starts_with("ERR outcome unknown");
                (error, is_unknown)
            }
            Ok(reply) => return Ok(reply),
            Err(error) => (error.to_string(), true),
        };
        let port = self.port;
        let waited = started.elapsed();
        self.shared.errors.lock().push(format!("{commands:?} on port {port} after {waited:.1?}: {error}"));
        Err(is_unknown)
    }

    fn exchange(&mut self, commands: &[&str]) -> std::io::Result<Value> {
        let mut redis = self.redis.take().map_or_else(|| Redis::connect(self.port), Ok)?;
        let mut reply = Value::Nil;
        for command in commands {
            reply = redis.query(command)?;
        }
        self.redis = Some(redis);
        Ok(reply)
    }
}

/// Increments a counter, and reads it back.
fn count(shared: &Shared, port: u16) {
    static NEXT_KEY: AtomicU64 = AtomicU64::new(0);
    let key = format!("probe:{}", NEXT_KEY.fetch_add(1, SeqCst));
    let mut connection = Connection { shared, port, redis: None };
    let mut lowest = 0;
    let mut highest = 0;
    while !shared.stops_sending.load(SeqCst) {
        sleep_ms(INTERVAL_MS);
        let value = match connection.query(&[&format!("INCR {key}")]) {
            Ok(value) => value.text().parse().unwrap(),
            Err(is_unknown) => {
                highest += u64::from(is_unknown);
                shared.failing_since.lock().entry(port).or_insert_with(Instant::now);
                continue;
            }
        };
        shared.failing_since.lock().remove(&port);
        shared.rounds.fetch_add(1, SeqCst);
        highest += 1;
        assert!(
            (lowest + 1..=highest).contains(&value),
            "INCR gave {value} after {lowest}, of at most {highest}"
        );
        lowest = value;
        if let Ok(read) = connection.query(&[&format!("GET {key}")]) {
            let read = read.text().parse().unwrap();
            assert!(
                (lowest..=highest).contains(&read),
                "GET gave {read} after {lowest}, of at most {highest}"
            );
        }
    }
}

/// Publishes messages on their own, or as part of a write, which sends them from the leader.
fn publish(shared: &Shared, port: u16, in_transaction: bool) {
    let name = format!("{}-{port}", if in_transaction { TRANSACTIONS } else { "publisher" });
    let mut connection = Connection { shared, port, redis: None };
    while !shared.stops_sending.load(SeqCst) {
        sleep_ms(INTERVAL_MS);
        let number = shared.next_message.fetch_add(1, SeqCst);
        let command = format!("PUBLISH {CHANNEL} {name}:{number}");
        let reply = if in_transaction {
            connection.query(&["MULTI", "INCR probe:messages", &command, "EXEC"])
        } else {
            connection.query(&[&command])
        };
        if reply.is_ok() {
            shared.acknowledged.lock().entry(name.clone()).or_default().push(number);
        }
    }
}

fn subscribe(shared: &Shared, port: u16) {
    while !shared.stops_receiving.load(SeqCst) {
        sleep_ms(INTERVAL_MS);
        let Ok(mut redis) = Redis::connect(port) else { continue };
        let Ok(Value::Array(_)) = redis.query(&format!("SUBSCRIBE {CHANNEL}")) else { continue };
        let first = shared.next_message.load(SeqCst);
        let mut subscriptions = shared.subscriptions.lock();
        let index = subscriptions.len();
        subscriptions.push(Subscription { port, first, received: Messages::new(), is_open: true });
        drop(subscriptions);
        while let Some(Value::Array(message)) = receive(shared, &mut redis) {
            let text = message[2].text();
            let (publisher, number) = text.split_once(':').unwrap();
            let received = &mut shared.subscriptions.lock()[index].received;
            received.entry(publisher.to_owned()).or_default().push(number.parse().unwrap());
        }
        shared.subscriptions.lock()[index].is_open = false;
    }
}

/// Waits for the next message. Returns `None` if the connection ends, or the probes stop.
fn receive(shared: &Shared, redis: &mut Redis) -> Option<Value> {
    redis.0.get_ref().set_read_timeout(Some(Duration::from_millis(200))).ok()?;
    while redis.0.fill_buf().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        if shared.stops_receiving.load(SeqCst) {
            return None;
        }
    }
    redis.0.get_ref().set_read_timeout(Some(crate::WAIT_TIMEOUT)).ok()?;
    redis.read().ok()
}
