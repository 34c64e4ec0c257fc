//! Records client operations and checks that the history of each key is linearizable.
//!
//! Every written value starts with a *stamp*, a number that identifies the write.

use crate::linearizability::{self, Effect, Op, Precondition, Verdict};
use crate::node_process::kv;
use crate::{Session, wait_until};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Mutex;
use std::time::Instant;

/// An operation requested by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Reads the value.
    Get,
    /// Stores the value with this stamp.
    Put(u64, Condition),
    /// Deletes the value.
    Delete(Condition),
}

/// The precondition of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The write is unconditional.
    Always,
    /// The key must not exist.
    Absent,
    /// The key must hold the value with this stamp.
    Equals(u64),
}

/// The result that the client observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    /// The stamp and version of the value, or `None` if the key does not exist.
    Found(Option<(u64, u64)>),
    /// The put created the key, with this version.
    Created(u64),
    /// The put replaced a value, and the key now has this version.
    Replaced(u64),
    /// The delete removed the key.
    Removed,
    /// The delete found no key.
    Missing,
    /// The condition did not hold.
    ConditionFailed,
    /// The outcome is unknown: the operation may have taken effect, or may do so at any later time.
    Unknown,
}

/// One operation. Times are in nanoseconds since the start of the history.
#[derive(Debug, Clone)]
pub struct Event {
    pub key: String,
    pub client: usize,
    pub request: Request,
    pub response: Response,
    pub invoked: u64,
    pub returned: u64,
    /// The port of the node that received the last attempt.
    pub port: u16,
    pub attempts: u32,
}

/// All operations of a run.
pub struct History {
    start: Instant,
    events: Mutex<Vec<Event>>,
}

impl Default for History {
    fn default() -> Self {
        History { start: Instant::now(), events: Mutex::default() }
    }
}

impl History {
    /// Returns the number of nanoseconds since the start of the history.
    pub fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    /// Appends operations to the history.
    pub fn add(&self, events: impl IntoIterator<Item = Event>) {
        self.events.lock().expect("lock the history").extend(events);
    }

    /// Returns the number of recorded operations.
    pub(crate) fn len(&self) -> usize {
        self.events.lock().expect("lock the history").len()
    }

    /// Reads every key through each of `ports` and records the reads.
    pub fn read_all(&self, ports: &[u16]) {
        let keys: BTreeSet<String> =
            self.events.lock().expect("lock the history").iter().map(|event| event.key.clone()).collect();
        for port in ports {
            let mut session = Session::new(*port);
            let events: Vec<Event> = keys.iter().map(|key| self.read(key, &mut session, *port)).collect();
            self.add(events);
        }
    }

    fn read(&self, key: &str, session: &mut Session, port: u16) -> Event {
        wait_until(&format!("{key} is read through port {port}"), || {
            let invoked = self.now();
            let reply = session.send("GET", &kv(key), &[], None).ok()?;
            let found = match reply.status {
                200 => Some((parse_stamp(&reply.body), reply.version())),
                404 => None,
                503 => return None,
                status => panic!("{status} for {key}: {}", reply.text()),
            };
            let request = Request::Get;
            let response = Response::Found(found);
            let returned = self.now();
            let client = usize::MAX;
            let attempts = 1;
            Some(Event { key: key.to_owned(), client, request, response, invoked, returned, port, attempts })
        })
    }

    /// Asserts that the history of every key is linearizable. On failure, writes the full history to `file`.
    pub fn check(&self, file: &Path) {
        let events = self.events.lock().expect("lock the history").clone();
        let mut keys: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
        for event in &events {
            keys.entry(&event.key).or_default().push(event);
        }
        let mut violations = Vec::new();
        let mut inconclusive = 0;
        for (key, events) in &keys {
            check_versions(key, events, &mut violations);
            match linearizability::check(&checker_ops(events, u64::MAX)) {
                Verdict::Linearizable => {}
                Verdict::NotLinearizable => violations.push(explain(key, events)),
                Verdict::Inconclusive => inconclusive += 1,
            }
        }
        println!("checked {} operations on {} keys; {inconclusive} inconclusive", events.len(), keys.len());
        if violations.is_empty() && inconclusive == 0 {
            return;
        }
        let mut dump = String::new();
        for event in keys.values().flatten() {
            let _ = writeln!(dump, "{}", format_event(event));
        }
        std::fs::write(file, dump).expect("write the history file");
        let shown = violations.iter().take(3).cloned().collect::<Vec<_>>().join("\n");
        panic!(
            "{} violations, {inconclusive} inconclusive keys; the full history is in {}\n{shown}",
            violations.len(),
            file.display()
        );
    }
}

/// Parses the stamp at the start of a value.
pub fn parse_stamp(value: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(value);
    let stamp = text.split(' ').next().unwrap_or_default();
    stamp.parse().unwrap_or_else(|_| panic!("value has no stamp: {:?}", &text[..text.len().min(60)]))
}

/// Converts the history up to time `until` to the checker's format. Operations that returned later are treated
/// as having an unknown outcome.
fn checker_ops(events: &[&Event], until: u64) -> Vec<Op> {
    let invoked = events.iter().filter(|event| event.invoked <= until);
    invoked.filter_map(|event| checker_op(event, event.returned <= until)).collect()
}

fn checker_op(event: &Event, has_returned: bool) -> Option<Op> {
    let response = if has_returned { event.response } else { Response::Unknown };
    let condition = match event.request {
        Request::Get => None,
        Request::Put(_, condition) | Request::Delete(condition) => Some(condition),
    };
    let precondition = match (condition, response) {
        (_, Response::Found(None) | Response::Created(_) | Response::Missing) => Precondition::Absent,
        (_, Response::Found(Some((stamp, _)))) => Precondition::Equals(stamp),
        // A read that returned no result places no constraint on the history.
        (None, _) => return None,
        (Some(Condition::Equals(stamp)), Response::ConditionFailed) => Precondition::NotEquals(stamp),
        (Some(Condition::Equals(stamp)), _) => Precondition::Equals(stamp),
        (Some(Condition::Absent), Response::ConditionFailed) => Precondition::Present,
        (Some(Condition::Absent), _) => Precondition::Absent,
        (Some(Condition::Always), Response::Replaced(_) | Response::Removed) => Precondition::Present,
        (Some(Condition::Always), _) => Precondition::Any,
    };
    let effect = match (event.request, response) {
        (Request::Get, _) | (_, Response::ConditionFailed | Response::Missing) => Effect::Keep,
        (Request::Put(stamp, _), _) => Effect::Set(stamp),
        (Request::Delete(_), _) => Effect::Remove,
    };
    let returned = (response != Response::Unknown).then_some(event.returned);
    Some(Op { invoked: event.invoked, returned, precondition, effect })
}

/// Checks that each version identifies one value, and that later writes get higher versions.
fn check_versions(key: &str, events: &[&Event], violations: &mut Vec<String>) {
    let mut stamps: BTreeMap<u64, u64> = BTreeMap::new();
    let mut stored: Vec<(u64, u64, u64)> = Vec::new();
    for event in events {
        let pair = match (event.request, event.response) {
            (_, Response::Found(Some(pair))) => pair,
            (Request::Put(stamp, _), Response::Created(version) | Response::Replaced(version)) => {
                stored.push((event.invoked, event.returned, version));
                (stamp, version)
            }
            _ => continue,
        };
        if *stamps.entry(pair.1).or_insert(pair.0) != pair.0 {
            violations.push(format!(
                "{key}: version {} has two different values: {}",
                pair.1,
                format_event(event)
            ));
        }
    }
    stored.sort_by_key(|(_, returned, _)| *returned);
    let mut highest: Vec<(u64, u64)> = Vec::new();
    for (invoked, returned, version) in stored {
        let before = highest.partition_point(|(earlier, _)| *earlier < invoked);
        if before > 0 && highest[before - 1].1 >= version {
            violations.push(format!("{key}: version {version} came after {}", highest[before - 1].1));
        }
        let top = highest.last().map_or(version, |(_, top)| version.max(*top));
        highest.push((returned, top));
    }
}

/// Finds the shortest prefix of the history that is not linearizable, and formats its last operations.
fn explain(key: &str, events: &[&Event]) -> String {
    let mut ends: Vec<u64> = events.iter().map(|event| event.returned).collect();
    ends.sort_unstable();
    let is_linearizable =
        |end: &u64| linearizability::check(&checker_ops(events, *end)) == Verdict::Linearizable;
    let first = ends.partition_point(is_linearizable);
    let end = ends.get(first).copied().unwrap_or(u64::MAX);
    let mut shown: Vec<&&Event> = events.iter().filter(|event| event.invoked <= end).collect();
    shown.sort_by_key(|event| event.invoked);
    let tail = shown[shown.len().saturating_sub(40)..].iter().map(|event| format_event(event));
    format!("{key}: not linearizable up to time {end}:\n{}", tail.collect::<Vec<_>>().join("\n"))
}

fn format_event(event: &Event) -> String {
    let Event { key, client, request, response, invoked, returned, port, attempts } = event;
    format!(
        "{key} {invoked}..{returned} client {client} {request:?} -> {response:?} \
         (port {port}, attempt {attempts})"
    )
}
