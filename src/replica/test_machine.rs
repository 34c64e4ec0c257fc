//! A minimal key-value state machine for the tests of this module.

use super::machine::*;
use super::raft::clock::GroupTime;
use crate::error::Result;
use crate::store::keys;
use crate::store::log::Position;
use crate::store::record::ValuePointer;
use crate::store::record::{self, Meta, checksum};
use crate::store::state::{State, View, WriteBatch};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Barrier};

const FORMAT: u8 = 200;

thread_local! {
    /// The number of responses that were [retracted](StateMachine::retract).
    pub(super) static RETRACTED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    Put(String, Vec<u8>),
    Delete(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reply {
    Stored { version: u64, created: bool },
    Deleted,
    Absent,
    DiskFull,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Counters {
    pub(super) keys: u64,
    version: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Effects {
    counters: Counters,
    /// The key whose record is copied, and the key of the copy.
    copy: Option<(String, String)>,
    writes: BTreeMap<String, Option<Vec<u8>>>,
}

#[derive(Default, Clone)]
pub(super) struct TestMachine {
    position: Position,
    clock: u64,
    counters: Counters,
    /// Returned as due background work at every tick.
    pub(super) background: Option<Request>,
    /// Reported as the size of the state.
    pub(super) size: u64,
    /// A copy meets this barrier twice after it has read its source.
    pub(super) pause: Option<Arc<Barrier>>,
}

/// Returns the payload of an entry that gives the record of `from`, with its pointer, to `to`.
pub(super) fn copy_payload(from: &str, to: &str) -> Vec<u8> {
    let copy = Some((from.into(), to.into()));
    postcard::serialize_with_flavor(&Effects { copy, ..Effects::default() }, begin_payload(FORMAT, 0, 0))
        .unwrap()
}

pub(super) fn put(key: &str) -> Request {
    Request::Put(key.into(), b"v".to_vec())
}

pub(super) fn initial_rows() -> WriteBatch {
    let mut rows = WriteBatch::default();
    TestMachine::default().save(&mut rows);
    rows
}

impl TestMachine {
    fn save(&self, rows: &mut WriteBatch) {
        let Position { index, term } = self.position;
        let fields = [index, term, self.clock, self.counters.keys, self.counters.version];
        rows.put(keys::COUNTERS_ROW.to_vec(), fields.into_iter().flat_map(u64::to_le_bytes).collect());
    }
}

/// Encodes a record, which points into the log if the value is large.
fn encode_record(state: &dyn State, payload: &Payload, value: &[u8]) -> Vec<u8> {
    let meta = Meta { checksum: checksum(value), ..Meta::default() };
    let ValuePointer { file, offset } = match payload.pointer {
        Some(pointer) if state.value_log().should_separate(value.len()) => pointer,
        _ => return record::encode(&meta, value),
    };
    let offset =
        offset + payload.bytes.windows(value.len()).position(|window| window == value).unwrap() as u32;
    record::encode_indirect(&record::encode(&meta, &[]), ValuePointer { file, offset }, value.len())
}

impl StateMachine for TestMachine {
    type Config = ();
    type Request = Request;
    type Response = Reply;
    type Published = Counters;
    type Batch<'a> = TestBatch<'a>;

    fn retract(_response: Reply) {
        RETRACTED.set(RETRACTED.get() + 1);
    }

    fn load(state: &dyn State, _config: &()) -> Result<TestMachine> {
        let row = state.get(&keys::COUNTERS_ROW)?.unwrap();
        let [index, term, clock, keys, version] =
            std::array::from_fn(|field| u64::from_le_bytes(row.as_chunks().0[field]));
        let position = Position { index, term };
        let counters = Counters { keys, version };
        Ok(TestMachine { position, clock, counters, ..TestMachine::default() })
    }

    fn position(&self) -> Position {
        self.position
    }

    fn time(&self) -> GroupTime {
        GroupTime { clock: self.clock, wall_offset: 0 }
    }

    fn classify(_request: &Request) -> RequestClass {
        RequestClass { bytes: 100, ..RequestClass::default() }
    }

    fn begin_batch<'a>(&'a mut self, view: &'a dyn View, context: BatchContext<'a>) -> TestBatch<'a> {
        TestBatch { view, context, effects: Effects { counters: self.counters, ..Effects::default() } }
    }

    fn apply(&mut self, state: &dyn State, at: Position, payload: &Payload) -> Result<Applied> {
        let mut rows = WriteBatch::default();
        if !payload.bytes.is_empty() {
            let (clock, body) = parse_payload(&payload.bytes, FORMAT)?;
            let effects: Effects = postcard::from_bytes(body).unwrap();
            self.clock = clock;
            self.counters = effects.counters;
            if let Some((from, to)) = effects.copy {
                rows.changes.push((keys::record(to.as_bytes()), state.get(&keys::record(from.as_bytes()))?));
                for barrier in self.pause.iter().chain(&self.pause) {
                    barrier.wait();
                }
            }
            for (key, value) in effects.writes {
                let value = value.map(|value| encode_record(state, payload, &value));
                rows.changes.push((keys::record(key.as_bytes()), value));
            }
        }
        self.position = at;
        self.save(&mut rows);
        Ok(Applied { rows, digest: None, needs_compaction: false })
    }

    fn due(&self, _clock: u64) -> Vec<Request> {
        Vec::from_iter(self.background.clone())
    }

    fn size_of_state(&self) -> u64 {
        self.size
    }

    fn fork(&mut self) -> TestMachine {
        self.clone()
    }

    fn publish(&self) -> Counters {
        self.counters
    }
}

pub(super) struct TestBatch<'a> {
    view: &'a dyn View,
    context: BatchContext<'a>,
    effects: Effects,
}

impl TestBatch<'_> {
    fn exists(&self, key: &str) -> bool {
        let is_stored = || self.view.get(&keys::record(key.as_bytes())).unwrap().is_some();
        self.effects.writes.get(key).map_or_else(is_stored, Option::is_some)
    }
}

impl Evaluator<TestMachine> for TestBatch<'_> {
    fn evaluate(&mut self, request: &Request, _effort: Effort) -> Option<Reply> {
        if self.context.space.admit(100, matches!(request, Request::Put(..))).is_err() {
            return Some(Reply::DiskFull);
        }
        Some(match request {
            Request::Put(key, value) => {
                let created = !self.exists(key);
                self.effects.counters.keys += u64::from(created);
                self.effects.counters.version += 1;
                self.effects.writes.insert(key.clone(), Some(value.clone()));
                Reply::Stored { version: self.effects.counters.version, created }
            }
            Request::Delete(key) if self.exists(key) => {
                self.effects.counters.keys -= 1;
                self.effects.writes.insert(key.clone(), None);
                Reply::Deleted
            }
            Request::Delete(_) => Reply::Absent,
        })
    }

    fn is_full(&self) -> bool {
        false
    }

    fn finish(self) -> Result<Proposal> {
        let payload =
            postcard::serialize_with_flavor(&self.effects, begin_payload(FORMAT, self.context.time.clock, 0))
                .unwrap();
        Ok(Proposal {
            payload,
            must_log: !self.effects.writes.is_empty(),
            may_look_ahead: false,
            cuts: Vec::new(),
        })
    }
}
