//! The clients of the soak test. Each one tracks the expected contents of the store and panics on a mismatch.
//!
//! A write with an unknown outcome may take effect at any later time, but at most once.

use super::client::Client;
use catstore_harness::redis_client::Value;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

const LEASE_TTL: Duration = Duration::from_secs(10);
/// Allows for the difference between the group's clock and the test's.
const LEASE_TOLERANCE: Duration = Duration::from_secs(3);
/// Increments two counters, and returns both.
const SCRIPT: &str = "return {redis.call('INCR', KEYS[1]), redis.call('HINCRBY', KEYS[2], 'count', 1)}";

fn text(value: &Value) -> String {
    let Value::Bulk(bytes) = value else { panic!("not a string: {value:?}") };
    String::from_utf8_lossy(bytes).into_owned()
}

fn elements(value: &Value) -> &[Value] {
    match value {
        Value::Array(elements) => elements,
        Value::Nil => &[],
        _ => panic!("not an array: {value:?}"),
    }
}

fn pop_if<T>(queue: &mut VecDeque<T>, is_due: impl Fn(&T) -> bool) -> Option<T> {
    if is_due(queue.front()?) { queue.pop_front() } else { None }
}

/// Overwrites `keys` keys with values of the given sizes. Every value is checked before it is overwritten, so a
/// later write cannot hide the loss of an earlier one.
pub fn overwrite_values(
    mut client: Client,
    rate: f64,
    prefix: &str,
    keys: u64,
    sizes: Range<usize>,
) -> String {
    let pool = client.rng.bytes(2 * sizes.end);
    let value = |stamp: u64| {
        let length = sizes.start + (stamp >> 32) as usize % sizes.len();
        [&stamp.to_le_bytes(), &pool[stamp as usize % sizes.end..][..length]].concat()
    };
    let mut current = BTreeMap::new();
    let mut unknown = BTreeSet::new();
    let check = |client: &mut Client, key: u64, expected: Option<u64>, unknown: &mut BTreeSet<_>| {
        let found = match client.call_until_known(&["GET", &format!("{prefix}{key}")]) {
            Value::Nil => None,
            Value::Bulk(bytes) => {
                let stamp = u64::from_le_bytes(*bytes.first_chunk().expect("a value begins with its stamp"));
                assert!(bytes == value(stamp), "{prefix}{key} is corrupt");
                Some(stamp)
            }
            reply => panic!("{prefix}{key} is {reply:?}"),
        };
        let is_possible = found == expected || found.is_some_and(|stamp| unknown.remove(&(key, stamp)));
        assert!(is_possible, "{prefix}{key} has write {found:?} instead of {expected:?}");
        found
    };
    let mut writes = 0;
    while client.pace(rate) {
        // Some keys are rarely overwritten, so that GC has to relocate their values.
        let limit = client.rng.below(keys) + 1;
        let key = client.rng.below(limit);
        let stamp = client.rng.next_u64();
        let found = check(&mut client, key, current.get(&key).copied(), &mut unknown);
        current.extend(found.map(|stamp| (key, stamp)));
        if client.call(&[&b"SET"[..], format!("{prefix}{key}").as_bytes(), &value(stamp)]).is_some() {
            current.insert(key, stamp);
            writes += 1;
        } else {
            unknown.insert((key, stamp));
        }
    }
    for (key, stamp) in &current {
        check(&mut client, *key, Some(*stamp), &mut unknown);
    }
    assert!(writes > 0);
    format!("{prefix}: {writes} writes to {} keys", current.len())
}

/// Creates keys with a TTL, and checks that each exists shortly before it expires, and is gone shortly after.
pub fn expire_keys(mut client: Client, rate: f64, prefix: &str) -> String {
    let mut live = VecDeque::new();
    let mut expiring = VecDeque::new();
    let mut expired = 0;
    for number in 0u64.. {
        if !client.pace(rate) {
            break;
        }
        let key = format!("{prefix}{number}");
        let sent = Instant::now();
        if client.call(&["SET", &key, "held", "EX", &LEASE_TTL.as_secs().to_string()]).is_some() {
            live.push_back((key, sent, Instant::now()));
        }
        while let Some((key, sent, acknowledged)) =
            pop_if(&mut live, |(_, sent, _)| sent.elapsed() > LEASE_TTL / 2)
        {
            let exists = client.call_until_known(&["GET", &key]) != Value::Nil;
            assert!(exists || sent.elapsed() > LEASE_TTL - LEASE_TOLERANCE, "{key} is missing");
            expiring.push_back((key, acknowledged));
        }
        while let Some((key, _)) = pop_if(&mut expiring, |(_, at)| at.elapsed() > LEASE_TTL + LEASE_TOLERANCE)
        {
            assert_eq!(client.call_until_known(&["GET", &key]), Value::Nil, "{key} has not expired");
            expired += 1;
        }
    }
    assert!(expired > 0);
    format!("{prefix}: {expired} keys expired")
}

/// Increments a pair of counters with a script.
pub fn run_scripts(mut client: Client, rate: f64) -> String {
    let mut count = 0;
    let mut unknown = 0;
    let mut is_running = true;
    loop {
        is_running = is_running && client.pace(rate);
        let Some(reply) = client.call(&["EVAL", SCRIPT, "2", "counter/string", "counter/hash"]) else {
            unknown += 1;
            continue;
        };
        let &[Value::Integer(first), Value::Integer(second)] = elements(&reply) else { panic!("{reply:?}") };
        assert_eq!(first, second, "half of a script took effect");
        let extra = first - (count + 1);
        assert!((0..=unknown).contains(&extra), "{first} follows {count} with {unknown} unknown outcomes");
        count = first;
        unknown -= extra;
        if !is_running {
            return format!("scripts: {count} increments");
        }
    }
}

/// The commands that implement a job queue.
#[derive(Debug, Clone, Copy)]
pub enum QueueKind {
    /// `LPUSH`, `BLMOVE` to a list of jobs in progress, and `LREM`.
    List,
    /// `XADD`, `XREADGROUP`, `XACK` and `XDEL`.
    Stream,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Job {
    Sent,
    Acknowledged,
    Finished,
}

/// A job queue with one producer and one consumer.
pub struct Queue {
    kind: QueueKind,
    /// Indexed by job number.
    jobs: Mutex<Vec<Job>>,
    is_closed: AtomicBool,
}

impl Queue {
    pub fn create(client: &mut Client, kind: QueueKind) -> Queue {
        if let QueueKind::Stream = kind {
            let reply = client.call(&["XGROUP", "CREATE", "stream", "workers", "0", "MKSTREAM"]);
            assert_eq!(reply, Some(Value::ok()));
        }
        Queue { kind, jobs: Mutex::default(), is_closed: AtomicBool::new(false) }
    }

    pub fn produce(&self, mut client: Client, rate: f64) -> String {
        let _close = catstore_harness::StopOnDrop(&self.is_closed);
        let mut pushed = 0;
        while client.pace(rate) {
            let number = self.jobs.lock().len();
            self.jobs.lock().push(Job::Sent);
            let payload = format!("{number:0200}");
            let reply = match self.kind {
                QueueKind::List => client.call(&["LPUSH", "waiting", &payload]),
                QueueKind::Stream => client.call(&["XADD", "stream", "*", "job", &payload]),
            };
            pushed += u64::from(reply.is_some());
            let job = &mut self.jobs.lock()[number];
            if reply.is_some() && *job == Job::Sent {
                *job = Job::Acknowledged;
            }
        }
        format!("{:?} queue: {pushed} jobs pushed", self.kind)
    }

    /// Processes jobs until the producer has stopped and the queue is empty.
    pub fn consume(&self, mut client: Client) -> String {
        for round in 0.. {
            let was_closed = self.is_closed.load(SeqCst);
            let taken = self.take(&mut client);
            let is_empty = taken.as_ref().is_some_and(Vec::is_empty);
            taken.into_iter().flatten().for_each(|job| self.finish(&mut client, job));
            // A job stays in progress if the reply that delivered it was lost.
            if is_empty || round % 100 == 0 {
                self.in_progress(&mut client).into_iter().for_each(|job| self.finish(&mut client, job));
            }
            if was_closed && is_empty {
                break;
            }
        }
        let jobs = self.jobs.lock();
        let lost: Vec<usize> = (0..jobs.len()).filter(|number| jobs[*number] == Job::Acknowledged).collect();
        assert!(lost.is_empty(), "the {:?} queue lost jobs {lost:?}", self.kind);
        let finished = jobs.iter().filter(|job| **job == Job::Finished).count();
        assert!(finished > 0);
        format!("{:?} queue: {finished} jobs finished", self.kind)
    }

    /// Waits for new jobs. Returns the handle and the payload of each, or `None` if the outcome is unknown.
    fn take(&self, client: &mut Client) -> Option<Vec<(String, String)>> {
        let command = match self.kind {
            QueueKind::List => "BLMOVE waiting running RIGHT LEFT 1",
            QueueKind::Stream => "XREADGROUP GROUP workers one COUNT 10 BLOCK 1000 STREAMS stream >",
        };
        Some(self.parse(&client.call_untimed(&command.split(' ').collect::<Vec<_>>())?))
    }

    fn in_progress(&self, client: &mut Client) -> Vec<(String, String)> {
        let command = match self.kind {
            QueueKind::List => "LRANGE running 0 -1",
            QueueKind::Stream => "XREADGROUP GROUP workers one STREAMS stream 0",
        };
        self.parse(&client.call_until_known(&command.split(' ').collect::<Vec<_>>()))
    }

    fn parse(&self, reply: &Value) -> Vec<(String, String)> {
        let element = |job: &Value| (text(job), text(job));
        let entry = |entry: &Value| (text(&elements(entry)[0]), text(&elements(&elements(entry)[1])[1]));
        match (self.kind, reply) {
            (QueueKind::List, Value::Bulk(_)) => vec![element(reply)],
            (QueueKind::List, _) => elements(reply).iter().map(element).collect(),
            (QueueKind::Stream, _) => {
                elements(reply).iter().flat_map(|stream| elements(&elements(stream)[1])).map(entry).collect()
            }
        }
    }

    fn finish(&self, client: &mut Client, (handle, payload): (String, String)) {
        let number: usize = payload.parse().expect("a job is a number");
        let before = std::mem::replace(&mut self.jobs.lock()[number], Job::Finished);
        assert_ne!(before, Job::Finished, "job {number} of the {:?} queue was redelivered", self.kind);
        let commands: &[&[&str]] = match self.kind {
            QueueKind::List => &[&["LREM", "running", "1", &handle]],
            QueueKind::Stream => &[&["XACK", "stream", "workers", &handle], &["XDEL", "stream", &handle]],
        };
        for command in commands {
            client.call_until_known(command);
        }
    }
}
