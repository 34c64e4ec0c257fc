//! A concurrent workload whose history is checked for linearizability. Clients read, put, delete and
//! conditionally write a few shared keys. They also write unique keys, all of which must exist at the end.
//!
//! Each attempt goes to a random node. An attempt that certainly had no effect (such as a 503) is retried. A
//! write with an unknown outcome is retried only if it has a request ID, which the retry reuses.

use crate::history::{Condition, Event, History, Request, Response, parse_stamp};
use crate::http_client::{Reply, Session};
use crate::node_process::kv;
use crate::{Rng, wait_until};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The number of keys that all clients contend for.
const SHARED_KEYS: u64 = 6;
/// Clients move to new shared keys after this many writes, to keep each key's history short enough to check.
const WRITES_PER_KEY_SET: u64 = 800;
/// A client stops retrying an operation after this time.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(25);
/// The default timeout for one attempt, just above a node's 10 s deadline for replying.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(11);

/// Parameters of a [`Workload`].
#[derive(Debug, Clone, Copy)]
pub struct WorkloadConfig {
    /// The number of concurrent clients.
    pub clients: usize,
    /// The percentage of writes that carry a request ID.
    pub request_id_percent: u64,
    /// Timeout of a single attempt.
    pub timeout: Duration,
    /// Maximum delay between two operations of a client.
    pub max_delay_ms: u64,
}

impl Default for WorkloadConfig {
    fn default() -> Self {
        WorkloadConfig { clients: 8, request_id_percent: 70, timeout: ATTEMPT_TIMEOUT, max_delay_ms: 4 }
    }
}

/// Counts of attempts and operations, by outcome.
pub type Counts = BTreeMap<&'static str, u64>;

/// A set of running client threads.
pub struct Workload {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    config: WorkloadConfig,
    history: History,
    ports: RwLock<Vec<u16>>,
    stop: AtomicBool,
    /// The number of acknowledged writes.
    writes: AtomicU64,
    /// The number of completed reads.
    reads: AtomicU64,
    /// The unique keys whose write was acknowledged.
    unique_keys: Mutex<BTreeSet<String>>,
    counts: Mutex<Counts>,
    /// A description of the most recent failed attempt.
    last_failure: Mutex<String>,
}

impl Workload {
    /// Starts clients that send requests to the nodes at `ports`.
    pub fn start(ports: &[u16], config: WorkloadConfig) -> Workload {
        let mut rng = Rng::from_env();
        let shared = Arc::new(Shared {
            config,
            history: History::default(),
            ports: RwLock::new(ports.to_vec()),
            stop: AtomicBool::new(false),
            writes: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            unique_keys: Mutex::default(),
            counts: Mutex::default(),
            last_failure: Mutex::default(),
        });
        let threads = (0..config.clients)
            .map(|number| {
                let mut client = Client {
                    number,
                    shared: shared.clone(),
                    rng: Rng::new(rng.next_u64()),
                    count: 0,
                    sessions: HashMap::new(),
                    last_seen: HashMap::new(),
                    events: Vec::new(),
                };
                std::thread::spawn(move || client.run())
            })
            .collect();
        Workload { shared, threads }
    }

    /// Switches the clients to other nodes. Blocks until no request to the previous nodes is in flight.
    pub fn set_ports(&self, ports: &[u16]) {
        *self.shared.ports.write().expect("lock the ports") = ports.to_vec();
    }

    /// Returns the number of acknowledged writes so far.
    pub fn writes(&self) -> u64 {
        self.shared.writes.load(Ordering::Relaxed)
    }

    /// Returns the number of completed reads so far.
    pub fn reads(&self) -> u64 {
        self.shared.reads.load(Ordering::Relaxed)
    }

    /// Returns the counts of attempts and operations so far.
    pub fn counts(&self) -> Counts {
        self.shared.counts.lock().expect("lock the counts").clone()
    }

    /// Returns the number of attempts that were rejected or had an unknown outcome.
    pub fn failures(&self) -> u64 {
        let counts = self.counts();
        let count = |name: &str| counts.get(name).copied().unwrap_or_default();
        count("rejected attempts") + count("attempts with unknown outcome")
    }

    /// Returns a description of the most recent failed attempt.
    pub fn last_failure(&self) -> String {
        self.shared.last_failure.lock().expect("lock the last failure").clone()
    }

    /// Waits until `count` more writes and `count` more reads have completed.
    #[track_caller]
    pub fn wait_for_progress(&self, count: u64) {
        let writes = self.writes() + count;
        let reads = self.reads() + count;
        wait_until("reads and writes make progress", || {
            assert!(!self.threads.iter().any(JoinHandle::is_finished), "a client thread exited");
            (self.writes() >= writes && self.reads() >= reads).then_some(())
        });
    }

    /// Stops the clients and reads all keys through each of `ports`. Asserts that no acknowledged write was
    /// lost and that the history of every key is linearizable.
    pub fn finish_and_check(self, ports: &[u16]) -> Counts {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
        let shared = self.shared;
        shared.history.read_all(ports);
        let name = format!("history-{}-{}.txt", std::process::id(), shared.history.len());
        shared.history.check(&crate::test_env::profile_dir().with_file_name("tmp").join(name));
        let unique_keys = shared.unique_keys.lock().expect("lock the unique keys");
        for port in ports {
            let present = keys_with_prefix("once/", *port);
            let lost: Vec<&String> = unique_keys.difference(&present).take(10).collect();
            assert!(lost.is_empty(), "acknowledged keys are missing on port {port}: {lost:?}");
        }
        println!("all {} unique keys are present", unique_keys.len());
        let counts = shared.counts.lock().expect("lock the counts").clone();
        println!("{counts:?}");
        counts
    }
}

/// Lists all keys with `prefix`, which must already be percent-encoded.
pub fn keys_with_prefix(prefix: &str, port: u16) -> BTreeSet<String> {
    let mut all_keys = BTreeSet::new();
    let mut after = String::new();
    loop {
        let page = wait_until("a page of keys is listed", || {
            let path = format!("/kv?prefix={prefix}&limit=5000&after={after}");
            let path = if after.is_empty() { format!("/kv?prefix={prefix}&limit=5000") } else { path };
            let reply = Session::new(port).send("GET", &path, &[], None).ok()?;
            (reply.status == 200).then(|| reply.json())
        });
        let keys = crate::listed_keys(&page);
        let Some(last) = keys.last() else { return all_keys };
        after = crate::percent_encode(last);
        all_keys.extend(keys);
    }
}

/// The state of one client thread.
struct Client {
    number: usize,
    shared: Arc<Shared>,
    rng: Rng,
    count: u64,
    sessions: HashMap<u16, Session>,
    /// The stamp and version that this client last saw for each key.
    last_seen: HashMap<String, (u64, u64)>,
    events: Vec<Event>,
}

/// A request that may be sent several times.
struct Operation {
    method: &'static str,
    key: String,
    request: Request,
    body: Option<Vec<u8>>,
    headers: Vec<(&'static str, String)>,
    is_retryable: bool,
}

/// The outcome of one attempt.
enum Attempt {
    Completed(Response),
    /// The request certainly had no effect.
    Rejected,
    /// The request may have taken effect.
    Unknown,
}

impl Client {
    fn run(&mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let operation = self.choose();
            self.execute(operation);
            if self.events.len() >= 64 {
                self.shared.history.add(std::mem::take(&mut self.events));
            }
            let delay_ms = self.rng.below(self.shared.config.max_delay_ms + 1);
            crate::sleep_ms(delay_ms);
        }
        self.shared.history.add(std::mem::take(&mut self.events));
    }

    fn choose(&mut self) -> Operation {
        self.count += 1;
        let stamp = ((self.number as u64 + 1) << 40) | self.count;
        let choice = self.rng.below(100);
        if choice < 20 {
            return self.prepare(
                "PUT",
                format!("once/{}/{}", self.number, self.count),
                Request::Put(stamp, Condition::Always),
                0,
            );
        }
        let key_set = self.shared.writes.load(Ordering::Relaxed) / WRITES_PER_KEY_SET;
        let key = format!("shared/{key_set}/{}", self.rng.below(SHARED_KEYS));
        let (last_stamp, version) = self.last_seen.get(&key).copied().unwrap_or_default();
        match choice {
            0..55 => self.prepare("GET", key, Request::Get, 0),
            55..75 => self.prepare("PUT", key, Request::Put(stamp, Condition::Always), 0),
            75..80 => self.prepare("PUT", key, Request::Put(stamp, Condition::Absent), 0),
            80..90 if version > 0 => {
                self.prepare("PUT", key, Request::Put(stamp, Condition::Equals(last_stamp)), version)
            }
            90..93 if version > 0 => {
                self.prepare("DELETE", key, Request::Delete(Condition::Equals(last_stamp)), version)
            }
            _ => self.prepare("DELETE", key, Request::Delete(Condition::Always), 0),
        }
    }

    fn prepare(&mut self, method: &'static str, key: String, request: Request, version: u64) -> Operation {
        let mut headers = Vec::new();
        match request {
            Request::Put(_, Condition::Equals(_)) | Request::Delete(Condition::Equals(_)) => {
                headers.push(("If-Match", format!("\"{version}\"")));
            }
            Request::Put(_, Condition::Absent) => headers.push(("If-None-Match", "*".to_owned())),
            _ => {}
        }
        let with_id = request != Request::Get && self.rng.below(100) < self.shared.config.request_id_percent;
        if with_id {
            let pid = std::process::id();
            headers.push(("Catstore-Request-Id", format!("{pid}-{}-{}", self.number, self.count)));
        }
        let body = match request {
            Request::Put(stamp, _) => {
                let padding = self.rng.below(400) as usize;
                Some(format!("{stamp} {}", "x".repeat(padding)).into_bytes())
            }
            _ => None,
        };
        Operation { method, key, request, body, headers, is_retryable: with_id || request == Request::Get }
    }

    /// Retries the operation until it completes, becomes unsafe to retry, or times out.
    fn execute(&mut self, operation: Operation) {
        let start = Instant::now();
        let invoked = self.shared.history.now();
        let mut is_unknown = false;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let shared = self.shared.clone();
            // Hold the lock during the attempt, so that `set_ports` waits for it.
            let ports = shared.ports.read().expect("lock the ports");
            let port = ports[self.rng.below(ports.len() as u64) as usize];
            let attempt = self.attempt(&operation, port);
            drop(ports);
            let returned = self.shared.history.now();
            let response = match attempt {
                Attempt::Completed(response) => Some(response),
                Attempt::Rejected => {
                    self.increment("rejected attempts");
                    None
                }
                Attempt::Unknown => {
                    self.increment("attempts with unknown outcome");
                    is_unknown = true;
                    (!operation.is_retryable).then_some(Response::Unknown)
                }
            };
            let is_finished = start.elapsed() > OPERATION_TIMEOUT || self.shared.stop.load(Ordering::Relaxed);
            // An operation that certainly had no effect is left out of the history.
            let response = response.or_else(|| (is_finished && is_unknown).then_some(Response::Unknown));
            if let Some(response) = response {
                self.record(&operation, response, invoked, returned, port, attempts);
                return;
            }
            if is_finished {
                self.increment("abandoned");
                return;
            }
            crate::sleep_ms(10 + self.rng.below(40));
        }
    }

    fn attempt(&mut self, operation: &Operation, port: u16) -> Attempt {
        let timeout = self.shared.config.timeout;
        let session = self.sessions.entry(port).or_insert_with(|| Session::with_timeout(port, timeout));
        let headers: Vec<(&str, &str)> =
            operation.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        match session.send(operation.method, &kv(&operation.key), &headers, operation.body.as_deref()) {
            Ok(reply) => {
                let attempt = classify_reply(operation, &reply);
                if !matches!(attempt, Attempt::Completed(_)) {
                    let body = String::from_utf8_lossy(&reply.body).into_owned();
                    self.record_failure(operation, port, &format!("{} {body}", reply.status));
                }
                attempt
            }
            Err(error) => {
                self.record_failure(operation, port, &error.to_string());
                if error.kind() == ErrorKind::ConnectionRefused {
                    Attempt::Rejected
                } else {
                    Attempt::Unknown
                }
            }
        }
    }

    /// Saves a description of a failed attempt for assertion messages.
    fn record_failure(&self, operation: &Operation, port: u16, reason: &str) {
        let text = format!("{} {} at {port}: {reason}", operation.method, operation.key);
        *self.shared.last_failure.lock().expect("lock the last failure") = text;
    }

    fn record(
        &mut self,
        operation: &Operation,
        response: Response,
        invoked: u64,
        returned: u64,
        port: u16,
        attempts: u32,
    ) {
        let key = operation.key.clone();
        let shared = self.shared.clone();
        self.increment(match (operation.request, response) {
            (_, Response::Unknown) => "unknown",
            (Request::Get, _) => "reads",
            (Request::Put(_, Condition::Always), _) => "puts",
            (Request::Put(..), Response::ConditionFailed)
            | (Request::Delete(_), Response::ConditionFailed) => "failed conditions",
            (Request::Put(..), _) => "conditional puts",
            (Request::Delete(_), _) => "deletes",
        });
        match (operation.request, response) {
            (_, Response::Unknown) => {}
            (Request::Get, _) => drop(shared.reads.fetch_add(1, Ordering::Relaxed)),
            _ => drop(shared.writes.fetch_add(1, Ordering::Relaxed)),
        }
        let seen = match (operation.request, response) {
            (_, Response::Found(found)) => found,
            (Request::Put(stamp, _), Response::Created(version) | Response::Replaced(version)) => {
                Some((stamp, version))
            }
            _ => None,
        };
        if key.starts_with("once/") {
            if matches!(response, Response::Created(_)) {
                shared.unique_keys.lock().expect("lock the unique keys").insert(key);
            } else {
                assert_eq!(response, Response::Unknown, "{key} existed before it was written");
            }
            return;
        }
        match seen {
            Some(seen) => drop(self.last_seen.insert(key.clone(), seen)),
            None => drop(self.last_seen.remove(&key)),
        }
        let client = self.number;
        let request = operation.request;
        self.events.push(Event { key, client, request, response, invoked, returned, port, attempts });
    }

    fn increment(&self, name: &'static str) {
        *self.shared.counts.lock().expect("lock the counts").entry(name).or_default() += 1;
    }
}

fn classify_reply(operation: &Operation, reply: &Reply) -> Attempt {
    let response = match (operation.request, reply.status) {
        (Request::Get, 200) => Response::Found(Some((parse_stamp(&reply.body), reply.version()))),
        (Request::Get, 404) => Response::Found(None),
        (Request::Put(..), 200) => Response::Replaced(reply.version()),
        (Request::Put(..), 201) => Response::Created(reply.version()),
        (Request::Put(..) | Request::Delete(_), 412) => Response::ConditionFailed,
        (Request::Delete(_), 204) => Response::Removed,
        (Request::Delete(_), 404) => Response::Missing,
        // 408: the node timed out before it had read the request head, for example after a long pause.
        (_, 408 | 503 | 507) => return Attempt::Rejected,
        (_, 504) => return Attempt::Unknown,
        (request, status) => panic!("{status} for {request:?}: {}", reply.text()),
    };
    Attempt::Completed(response)
}
