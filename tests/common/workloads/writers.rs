//! Writers that track which of their writes were acknowledged and which have an unknown outcome, so that
//! every key can be verified after a crash.
//!
//! Each writer has its own keys and sends one request at a time. It puts and deletes single keys, and writes
//! sets of three keys in atomic batches.

use crate::http_client::{Reply, Session};
use crate::node_process::kv;
use crate::{Node, Rng};
use serde_json::json;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

/// The value of a key, or `None` if it does not exist.
type Content = Option<Vec<u8>>;

/// Keys that are always written together, and the values that they may have.
struct KeySet {
    keys: Vec<String>,
    acknowledged: Content,
    /// The versions of the acknowledged write, one for each key; empty after a delete.
    versions: Vec<u64>,
    /// Writes with an unknown outcome since the last acknowledged one.
    unconfirmed: Vec<Content>,
}

/// The outcome of one write.
#[derive(Debug, PartialEq, Eq, Clone, Copy)]
pub enum WriteOutcome {
    /// The write was acknowledged.
    Acked,
    /// The write was definitely not applied.
    Rejected,
    /// The connection was refused, so nothing was written.
    Unreachable,
    /// The write may or may not have been applied.
    Unknown,
}

/// A writer and the expected state of its keys.
pub struct Writer {
    name: String,
    port: u16,
    key_sets: Vec<KeySet>,
    rng: Rng,
    count: u64,
    max_value_size: u64,
    /// The number of acknowledged writes.
    pub acked: u64,
    /// The start time and outcome of each request in the last run.
    pub outcomes: Vec<(Instant, WriteOutcome)>,
    /// The error text of each unacknowledged request in the last run.
    pub errors: Vec<String>,
}

impl Writer {
    /// Creates a writer for the node on `port`. Values have a short header plus up to `max_value_size` bytes.
    pub fn new(name: &str, port: u16, seed: u64, max_value_size: u64) -> Writer {
        let single = |number: usize| vec![format!("{name}/single {number}")];
        let triple =
            |number: usize| ["a", "b", "c"].map(|part| format!("{{{name}}}/{number}{part}")).to_vec();
        let keys = (0..6).map(single).chain((0..3).map(triple));
        let key_sets = keys
            .map(|keys| KeySet { keys, acknowledged: None, versions: Vec::new(), unconfirmed: Vec::new() })
            .collect();
        let rng = Rng::new(seed);
        let name = name.to_owned();
        Writer {
            name,
            port,
            key_sets,
            rng,
            count: 0,
            max_value_size,
            acked: 0,
            outcomes: Vec::new(),
            errors: Vec::new(),
        }
    }

    /// Writes until `stop` is set or the node is unreachable. Increments `total_acked` for each acknowledged
    /// write.
    pub fn run(&mut self, stop: &AtomicBool, total_acked: &AtomicU64) {
        let mut session = Session::new(self.port);
        self.outcomes.clear();
        self.errors.clear();
        while !stop.load(Ordering::Relaxed) {
            let start = Instant::now();
            let outcome = self.step(&mut session);
            self.outcomes.push((start, outcome));
            match outcome {
                WriteOutcome::Acked => {
                    self.acked += 1;
                    total_acked.fetch_add(1, Ordering::Relaxed);
                }
                WriteOutcome::Unreachable => return,
                WriteOutcome::Rejected | WriteOutcome::Unknown => crate::sleep_ms(5),
            }
        }
    }

    fn step(&mut self, session: &mut Session) -> WriteOutcome {
        self.count += 1;
        let index = self.rng.below(self.key_sets.len() as u64) as usize;
        let key_set = &mut self.key_sets[index];
        let is_delete = key_set.keys.len() == 1 && self.rng.below(8) == 0;
        let value = (!is_delete).then(|| {
            // Skew the distribution: most values are small, a few are large.
            let length = self.rng.below(self.max_value_size + 1) >> self.rng.below(8);
            let mut value = format!("{} {} ", self.name, self.count).into_bytes();
            value.resize(value.len() + length as usize, b'a' + (self.count % 26) as u8);
            value
        });
        let result = match (&value, key_set.keys.as_slice()) {
            (Some(value), [key]) => session.send("PUT", &kv(key), &[], Some(value)),
            (None, [key]) => session.send("DELETE", &kv(key), &[], None),
            (value, keys) => {
                let text = String::from_utf8(value.clone().unwrap_or_default()).expect("values are ASCII");
                let ops: Vec<_> =
                    keys.iter().map(|key| json!({"op": "put", "key": key, "value": text})).collect();
                let body = json!({ "ops": ops }).to_string();
                session.send("POST", "/batch", &[], Some(body.as_bytes()))
            }
        };
        let (outcome, message) = match result {
            Ok(reply) => (key_set.record(&reply, value), reply.text()),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                (WriteOutcome::Unreachable, error.to_string())
            }
            Err(error) => {
                key_set.unconfirmed.push(value);
                (WriteOutcome::Unknown, error.to_string())
            }
        };
        if outcome != WriteOutcome::Acked {
            self.errors.push(message);
        }
        outcome
    }

    /// Reads every key from `node`, and panics on a lost write, a wrong value or a partially applied batch.
    /// This also resolves all unknown outcomes.
    pub fn check(&mut self, node: &Node) {
        let mut session = Session::new(node.port);
        for key_set in &mut self.key_sets {
            key_set.check(&mut session);
        }
    }
}

impl KeySet {
    fn record(&mut self, reply: &Reply, value: Content) -> WriteOutcome {
        match reply.status {
            200 | 201 | 204 => {
                self.versions = match (&value, self.keys.len()) {
                    (None, _) => Vec::new(),
                    (Some(_), 1) => vec![reply.version()],
                    (Some(_), _) => {
                        let versions = reply.json()["versions"].as_array().cloned().unwrap_or_default();
                        versions.iter().map(|version| version.as_u64().expect("a version")).collect()
                    }
                };
            }
            // The key was already absent.
            404 if value.is_none() => self.versions = Vec::new(),
            503 => return WriteOutcome::Rejected,
            504 => {
                self.unconfirmed.push(value);
                return WriteOutcome::Unknown;
            }
            status => panic!("{status} for a write to {:?}: {}", self.keys, reply.text()),
        }
        self.acknowledged = value;
        self.unconfirmed.clear();
        WriteOutcome::Acked
    }

    fn check(&mut self, session: &mut Session) {
        let mut found: Vec<(Content, u64)> = Vec::new();
        for key in &self.keys {
            let reply = session.request("GET", &kv(key), &[], None);
            found.push(match reply.status {
                200 => (Some(reply.body.clone()), reply.version()),
                404 => (None, 0),
                status => panic!("{status} for {key}: {}", reply.text()),
            });
        }
        let first = found[0].0.clone();
        let keys = &self.keys;
        assert!(
            found.iter().all(|(content, _)| *content == first),
            "partially applied batch: {keys:?} {}",
            describe(&found)
        );
        let versions: Vec<u64> = found.iter().map(|(_, version)| *version).filter(|v| *v > 0).collect();
        if first != self.acknowledged || versions != self.versions {
            assert!(
                self.unconfirmed.contains(&first),
                "{keys:?} hold {}, but {} was acknowledged; {} writes had an unknown outcome",
                describe(&found),
                describe(&[(self.acknowledged.clone(), self.versions.first().copied().unwrap_or(0))]),
                self.unconfirmed.len()
            );
            assert!(
                versions.iter().max() >= self.versions.iter().max() || versions.is_empty(),
                "the versions of {keys:?} decreased from {:?} to {versions:?}",
                self.versions
            );
        }
        self.acknowledged = first;
        self.versions = versions;
        self.unconfirmed.clear();
    }
}

fn describe(found: &[(Content, u64)]) -> String {
    let descriptions = found.iter().map(|(content, version)| match content {
        None => "no value".to_owned(),
        Some(value) => {
            let head = String::from_utf8_lossy(&value[..value.len().min(24)]).into_owned();
            format!("{head:?}… ({} bytes, version {version})", value.len())
        }
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

/// A set of running writers, each on its own thread.
pub struct Load {
    stop: Arc<AtomicBool>,
    total_acked: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Writer>>,
}

impl Load {
    /// Starts a thread for each writer.
    pub fn start(writers: Vec<Writer>) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let total_acked = Arc::new(AtomicU64::new(0));
        let threads = writers
            .into_iter()
            .map(|mut writer| {
                let stop = Arc::clone(&stop);
                let total_acked = Arc::clone(&total_acked);
                std::thread::spawn(move || {
                    writer.run(&stop, &total_acked);
                    writer
                })
            })
            .collect();
        Load { stop, total_acked, threads }
    }

    /// Returns the number of writes acknowledged so far.
    pub fn acked(&self) -> u64 {
        self.total_acked.load(Ordering::Relaxed)
    }

    /// Tells the writers to stop after their current request, without waiting for them.
    pub fn request_stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Stops the writers and returns them.
    pub fn finish(self) -> Vec<Writer> {
        self.request_stop();
        self.threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    }
}
