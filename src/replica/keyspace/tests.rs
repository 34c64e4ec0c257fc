//! The keyspace against a model, and the cases that the model does not know.

use super::sweep::SWEEP_ROWS;
use super::*;
use crate::replica::command::{FinishUpload, PutPart};
use crate::replica::machine::Effect;
use crate::replica::operation::{Action, Expiry, Operations, Outcome, Refusal, Ttl};
use crate::store::doubles::empty_value_log;
use crate::store::state::{View, Visitor};
use crate::store::value_log::ValueLog;
use parking_lot::Mutex;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Rows in memory, without values of their own.
#[derive(Default)]
pub struct Rows(pub Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

impl State for Rows {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.0.lock().get(row).cloned())
    }
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let rows: Vec<_> = {
            let rows = self.0.lock();
            rows.range(from.to_vec()..to.to_vec()).map(|(row, value)| (row.clone(), value.clone())).collect()
        };
        for (row, value) in rows {
            if visit(&row, &value).is_break() {
                break;
            }
        }
        Ok(())
    }
    fn write(&self, batch: &Batch) -> Result<()> {
        let mut rows = self.0.lock();
        for (row, value) in &batch.changes {
            match value {
                Some(value) => rows.insert(row.clone(), value.clone()),
                None => rows.remove(row),
            };
        }
        Ok(())
    }
    fn flush(&self) -> Result<()> {
        Ok(())
    }
    fn view(&self) -> Result<Arc<dyn View>> {
        Ok(Arc::new(Copy(Rows(Mutex::new(self.0.lock().clone())))))
    }
    fn failure(&self) -> Option<Error> {
        None
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        empty_value_log()
    }
}

struct Copy(Rows);

impl View for Copy {
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.0.scan(from, to, visit)
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        empty_value_log()
    }
}

struct Fixture {
    rows: Rows,
    machine: Keyspace,
    clock: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let rows = Rows::default();
        rows.write(&initial_rows(&SlotTable::with_single_owner(0)).unwrap()).unwrap();
        let machine = Keyspace::load(&rows).unwrap();
        Fixture { rows, machine, clock: 1_000 }
    }

    fn entry(&mut self, requests: &[Request]) -> Vec<Reply> {
        let payload = Keyspace::encode(self.clock, requests).unwrap();
        let at = Position { index: self.machine.position().index + 1, term: 1 };
        let applied = self.machine.apply(&self.rows, at, &payload.into()).unwrap();
        match applied.effect {
            Effect::Write(batch) => self.rows.write(&batch).unwrap(),
            Effect::Replace(batch) => {
                self.rows.0.lock().clear();
                self.rows.write(&batch).unwrap();
            }
        }
        self.check_counts();
        applied.replies
    }

    fn one(&mut self, command: Command) -> Reply {
        self.entry(&[Request { id: None, command }]).remove(0)
    }

    fn with_id(&mut self, id: &str, command: Command) -> Reply {
        self.entry(&[Request { id: Some(id.into()), command }]).remove(0)
    }

    fn fill_session_quota(&self, tenant: Tenant) {
        let count = tenant.max_sessions().to_le_bytes().to_vec();
        self.rows.0.lock().insert(keys::session_count(tenant.0), count);
    }

    fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let row = self.rows.get(&keys::record(key)).unwrap()?;
        let record = crate::store::record::Record::decode(row).unwrap();
        (!expired(&record.meta, self.machine.clock())).then(|| record.value().to_vec())
    }

    /// What is counted is what is there, and what is loaded again is what was in memory.
    fn check_counts(&self) {
        let rows = self.rows.0.lock();
        let (mut count, mut bytes, mut expiring) = (0, 0, 0);
        for (row, value) in rows.iter() {
            if let Some(key) = keys::record_key(row) {
                let (meta, _) = record::decode_meta(value).unwrap();
                count += 1;
                bytes += key.len() as u64 + meta.size;
                if let Some(at) = meta.expires {
                    expiring += 1;
                    assert!(rows.contains_key(&keys::expiry(at, key)));
                }
            }
        }
        let kind = |kind: u8| rows.keys().filter(|row| row[0] == kind).count() as u64;
        let counters = &self.machine.counters;
        assert_eq!((counters.keys, counters.bytes, counters.expiring), (count, bytes, expiring));
        let databases = self.machine.publish().databases;
        let mut total = KeyCount::default();
        databases.iter().for_each(|count| total += *count);
        assert_eq!(total, KeyCount { keys: count as i64, expiring: expiring as i64 });
        assert_eq!(kind(8), expiring, "one expiry row for each record that expires");
        assert_eq!(
            (kind(7), kind(10)),
            (counters.requests, counters.requests),
            "one age row for each session"
        );
        assert_eq!(kind(4) + kind(5), counters.loose);
        check_tenant_counts(&rows);
        let parts = rows.iter().filter(|(row, _)| keys::decode_chunk(row).is_some());
        let in_parts: u64 = parts.map(|(_, part)| record::decode_meta(part).unwrap().0.size).sum();
        let of_values = rows.iter().filter(|(row, _)| keys::record_key(row).is_some());
        let of_values = of_values
            .map(|(_, row)| record::decode_meta(row).unwrap().0)
            .filter(|meta| meta.chunks.is_some());
        assert_eq!(in_parts, counters.loose_bytes + of_values.map(|meta| meta.size).sum::<u64>());
        drop(rows);
        assert_eq!(Keyspace::load(&self.rows).unwrap().counters, *counters);
        assert_eq!(Keyspace::load(&self.rows).unwrap().publish().databases, databases);
    }
}

/// Asserts that the per-tenant counts match the sessions and uploads in `rows`.
pub fn check_tenant_counts(rows: &BTreeMap<Vec<u8>, Vec<u8>>) {
    let mut expected = BTreeMap::<Vec<u8>, u64>::new();
    for (row, value) in rows {
        if let Some(name) = keys::upload_name(row) {
            *expected.entry(keys::upload_count(Tenant::of_upload(name).0)).or_default() += 1;
        } else if keys::decode_session(row).is_some() {
            let tenant = LastRequest::decode(value).unwrap().tenant;
            *expected.entry(keys::session_count(tenant.0)).or_default() += 1;
        }
    }
    let counts = rows.iter().filter(|(row, _)| matches!(row[..], [1, b'r' | b'u', ..]));
    let counts = counts.map(|(row, count)| (row.clone(), u64::from_le_bytes(count[..].try_into().unwrap())));
    assert_eq!(counts.collect::<BTreeMap<_, _>>(), expected);
}

fn put_with(key: &[u8], value: &[u8], condition: Condition, ttl: Option<u64>) -> Put {
    Put {
        key: key.to_vec(),
        value: value.to_vec().into(),
        checksum: record::checksum(value),
        content_type: String::new(),
        ttl,
        condition,
    }
}

fn put(key: &[u8], value: &[u8]) -> Command {
    Command::Put(put_with(key, value, Condition::Any, None))
}

fn delete(key: &[u8]) -> Command {
    Command::Delete { key: key.to_vec(), condition: Condition::Any }
}

#[test]
fn golden_counters() {
    let counters = Counters { index: 1, term: 2, loose_bytes: 256, ..Counters::default() };
    let row = counters.encode();
    assert_eq!(row.len(), 80);
    assert_eq!(&row[..16], [1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(&row[72..], [0, 1, 0, 0, 0, 0, 0, 0]);
    assert_eq!(Counters::decode(&row).unwrap(), counters);
    assert!(Counters::decode(&row[..79]).is_err());
    assert!(Counters::decode(&[&row[..], &[0]].concat()).is_err());
}

#[test]
fn golden_payload() {
    let requests = [
        Request {
            id: Some("i".into()),
            command: Command::Put(put_with(b"A", b"happy", Condition::Version(300), Some(5))),
        },
        Request { id: None, command: delete(b"B") },
        Request { id: None, command: Command::Clear },
    ];
    let payload = Keyspace::encode(0x0102, &requests).unwrap();
    let mut golden = vec![1, 2, 1, 0, 0, 0, 0, 0, 0];
    golden.extend([3, 1, 1, b'i', 0, 1, b'A', 5]);
    golden.extend(b"happy");
    // The checksum is a varint of five bytes.
    let mut checksum = record::checksum(b"happy");
    while checksum >= 0x80 {
        golden.push((checksum & 0x7f) as u8 | 0x80);
        checksum >>= 7;
    }
    golden.push(checksum as u8);
    golden.extend([0, 1, 5, 3, 0xac, 2]);
    golden.extend([0, 1, 1, b'B', 0]);
    golden.extend([0, 3]);
    assert_eq!(payload, golden);
}

#[test]
fn an_unknown_kind_of_entry_stops_the_node() {
    let mut fixture = Fixture::new();
    let mut payload = Keyspace::encode(1, &[]).unwrap();
    payload[0] = 77;
    let error =
        fixture.machine.apply(&fixture.rows, Position { index: 1, term: 1 }, &payload.into()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::IncompatibleDataDir);
    assert_eq!(fixture.machine.position(), Position::default());
}

#[test]
fn versions_only_rise_also_over_deletes_and_clears() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.one(put(b"A", b"1")), Reply::Stored { version: 1, created: true });
    assert_eq!(fixture.one(put(b"A", b"2")), Reply::Stored { version: 2, created: false });
    assert_eq!(fixture.one(delete(b"A")), Reply::Deleted { version: 3 });
    assert_eq!(fixture.one(delete(b"A")), Reply::Absent);
    assert_eq!(fixture.one(put(b"A", b"3")), Reply::Stored { version: 4, created: true });
    assert_eq!(fixture.one(Command::Clear), Reply::Cleared { keys: 1 });
    assert_eq!(fixture.value(b"A"), None);
    assert_eq!(fixture.one(put(b"A", b"4")), Reply::Stored { version: 6, created: true });
}

#[test]
fn conditions_hold_or_nothing_changes() {
    let mut fixture = Fixture::new();
    let conditional = |value: &[u8], condition| Command::Put(put_with(b"A", value, condition, None));
    assert_eq!(
        fixture.one(conditional(b"x", Condition::Exists)),
        Reply::ConditionFailed { current: None, op: None }
    );
    assert_eq!(
        fixture.one(conditional(b"1", Condition::Absent)),
        Reply::Stored { version: 1, created: true }
    );
    assert_eq!(
        fixture.one(conditional(b"x", Condition::Absent)),
        Reply::ConditionFailed { current: Some(1), op: None }
    );
    assert_eq!(
        fixture.one(conditional(b"x", Condition::Version(2))),
        Reply::ConditionFailed { current: Some(1), op: None }
    );
    assert_eq!(
        fixture.one(conditional(b"2", Condition::Version(1))),
        Reply::Stored { version: 2, created: false }
    );
    let old = Command::Delete { key: b"A".to_vec(), condition: Condition::Version(1) };
    assert_eq!(fixture.one(old), Reply::ConditionFailed { current: Some(2), op: None });
    assert_eq!(fixture.value(b"A"), Some(b"2".to_vec()));
}

#[test]
fn a_batch_is_all_or_nothing() {
    let mut fixture = Fixture::new();
    fixture.one(put(b"{t}a", b"1"));
    let batch = |version| {
        Command::Batch(vec![
            BatchCommand::Put(put_with(b"{t}b", b"2", Condition::Any, None)),
            BatchCommand::Delete { key: b"{t}a".to_vec() },
            BatchCommand::Delete { key: b"{t}nothing".to_vec() },
            BatchCommand::Check { key: b"{t}a".to_vec(), condition: Condition::Version(version) },
        ])
    };
    assert_eq!(fixture.one(batch(9)), Reply::ConditionFailed { current: Some(1), op: Some(3) });
    assert_eq!((fixture.value(b"{t}a"), fixture.value(b"{t}b")), (Some(b"1".to_vec()), None));
    assert_eq!(fixture.one(batch(1)), Reply::Batch(vec![Some(2), None, None, None]));
    assert_eq!((fixture.value(b"{t}a"), fixture.value(b"{t}b")), (None, Some(b"2".to_vec())));
}

#[test]
fn a_group_without_the_slot_refuses() {
    let mut fixture = Fixture::new();
    fixture.machine.slots = Arc::new(SlotTable::default());
    assert_eq!(fixture.one(put(b"foo", b"1")), Reply::NotOwner { slot: 12182 });
    assert_eq!(fixture.machine.counters.version, 0);
}

#[test]
fn keys_expire_by_the_clock_of_the_group_and_never_come_back() {
    let mut fixture = Fixture::new();
    fixture.one(Command::Put(put_with(b"A", b"1", Condition::Any, Some(500))));
    assert_eq!(fixture.value(b"A"), Some(b"1".to_vec()));
    fixture.one(Command::Sweep(Sweep::default()));
    assert!(fixture.machine.due(fixture.clock + 999).is_none());
    assert!(fixture.machine.due(fixture.clock + 1000).is_some());
    fixture.clock += 499;
    fixture.one(put(b"B", b"x"));
    assert_eq!(fixture.value(b"A"), Some(b"1".to_vec()));
    fixture.clock += 1;
    fixture.one(put(b"B", b"x"));
    assert_eq!(fixture.value(b"A"), None);
    fixture.clock -= 400;
    fixture.one(put(b"B", b"x"));
    assert_eq!(fixture.value(b"A"), None, "the group's clock does not go back");
    assert_eq!(fixture.one(delete(b"A")), Reply::Absent);
    fixture.one(Command::Put(put_with(b"A", b"2", Condition::Absent, Some(10))));
    fixture.clock += 10_000;
    assert_eq!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows: 1 });
    assert_eq!(fixture.machine.counters.keys, 1);
    assert!(fixture.machine.due(u64::MAX).is_none(), "nothing left to expire");
}

#[test]
fn a_sweep_is_bounded_and_asks_for_more() {
    let mut fixture = Fixture::new();
    let puts: Vec<Request> = (0..SWEEP_ROWS + 5)
        .map(|number| Request {
            id: None,
            command: Command::Put(put_with(number.to_string().as_bytes(), b"", Condition::Any, Some(1))),
        })
        .collect();
    fixture.entry(&puts);
    fixture.clock += 10;
    assert_eq!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows: SWEEP_ROWS as u64 });
    assert!(fixture.machine.due(fixture.clock).is_some());
    assert_eq!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows: 5 });
    assert!(fixture.machine.due(fixture.clock + 5000).is_none());
}

/// Applies sweeps until none is due, and returns how many there were.
fn sweep_until_idle(fixture: &mut Fixture) -> usize {
    for count in 0..10 {
        let Some(request) = fixture.machine.due(fixture.clock) else { return count };
        fixture.entry(&[request]);
    }
    panic!("sweeps are proposed in a busy loop");
}

#[test]
fn rows_of_frozen_slots_are_kept_and_do_not_starve_other_slots() {
    use crate::cluster::slot_migration::SlotSpan;
    let mut fixture = Fixture::new();
    // The frozen slot comes first in both the expiry index and the garbage table.
    let (frozen, served) = (slot(b"b"), slot(b"a"));
    assert!(frozen < served);
    let mut commands = Vec::new();
    for (tag, count, ttl) in [("b", SWEEP_ROWS + 5, 1), ("a", 1, 2)] {
        for number in 0..count {
            let (key, upload) = (format!("{{{tag}}}{number}").into_bytes(), [0; 16]);
            let (value, checksum) = (b"x".to_vec().into(), record::checksum(b"x"));
            commands.push(Command::PutPart(PutPart { key: key.clone(), upload, number: 0, value, checksum }));
            let overwrite = Command::Put(put_with(&key, b"", Condition::Any, Some(ttl)));
            let (content_type, condition) = (String::new(), Condition::Any);
            let finish =
                FinishUpload { key, upload, size: 1, checksum: None, content_type, ttl: None, condition };
            commands.extend([Command::FinishUpload(finish), overwrite]);
        }
    }
    fixture.entry(&commands.into_iter().map(|command| Request { id: None, command }).collect::<Vec<_>>());
    let slots = SlotSet::from_spans([SlotSpan { first: frozen, last: frozen }]);
    fixture.one(Command::Migration(MigrationStep::Begin { id: 1, slots, to: 1 }));
    fixture.one(Command::Migration(MigrationStep::Freeze(1)));
    let left = |fixture: &Fixture| [fixture.machine.counters.keys, fixture.machine.counters.loose];

    for sweeps in [2, 1] {
        fixture.clock += 1000;
        assert_eq!(sweep_until_idle(&mut fixture), sweeps);
        assert_eq!(left(&fixture), [SWEEP_ROWS as u64 + 5; 2]);
    }

    let stale = fixture.machine.due(u64::MAX).unwrap();
    fixture.one(Command::Migration(MigrationStep::Cancel(1)));
    fixture.entry(&[stale]);
    while left(&fixture) != [0, 0] {
        assert!(fixture.clock < 60_000, "{:?} keys and chunks are never removed", left(&fixture));
        fixture.clock += 1000;
        let request = fixture.machine.due(fixture.clock).unwrap();
        fixture.entry(&[request]);
    }
}

#[test]
fn a_repeat_of_a_request_gets_the_first_reply_for_ten_minutes() {
    let mut fixture = Fixture::new();
    let first = fixture.with_id("r", put(b"A", b"1"));
    assert_eq!(first, Reply::Stored { version: 1, created: true });
    fixture.one(put(b"A", b"2"));
    assert_eq!(fixture.with_id("r", put(b"A", b"1")), first);
    assert_eq!(fixture.value(b"A"), Some(b"2".to_vec()), "the repeat did not undo the newer write");
    assert_eq!(
        fixture.with_id("r", put(b"A", b"other")),
        Reply::RequestIdReused,
        "another command is no repeat"
    );
    let repeats = [
        Request { id: Some("s".into()), command: put(b"A", b"3") },
        Request { id: Some("s".into()), command: put(b"A", b"3") },
    ];
    let replies = fixture.entry(&repeats);
    assert_eq!(replies[0], replies[1], "also within one entry");
    assert_eq!(fixture.one(Command::Clear), Reply::Cleared { keys: 1 });
    assert_eq!(fixture.with_id("r", put(b"A", b"1")), first, "also over a clear");
    assert_eq!(fixture.with_id("c", Command::Clear), Reply::Cleared { keys: 0 });
    fixture.one(put(b"A", b"4"));
    assert_eq!(fixture.with_id("c", Command::Clear), Reply::Cleared { keys: 0 });
    assert_eq!(fixture.value(b"A"), Some(b"4".to_vec()), "a repeated clear clears once");
    fixture.clock += REMEMBER_MS - 1;
    assert_eq!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows: 0 });
    assert_eq!(fixture.with_id("r", put(b"A", b"1")), first);
    fixture.clock += 1;
    assert!(matches!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows } if rows == 3));
    assert_eq!(fixture.machine.counters.requests, 0);
    assert_ne!(fixture.with_id("r", put(b"A", b"1")), first, "a new request");
}

#[test]
fn too_many_request_ids_are_refused_not_forgotten() {
    let mut fixture = Fixture::new();
    let first = fixture.with_id("r", put(b"A", b"1"));
    fixture.fill_session_quota(Tenant::ADMIN);
    let payload =
        Keyspace::encode(1, &[Request { id: Some("new".into()), command: put(b"A", b"2") }]).unwrap();
    let applied =
        fixture.machine.apply(&fixture.rows, Position { index: 2, term: 1 }, &payload.into()).unwrap();
    assert_eq!(applied.replies, [Reply::TooManyRequestIds]);
    let payload = Keyspace::encode(1, &[Request { id: Some("r".into()), command: put(b"A", b"1") }]).unwrap();
    let applied =
        fixture.machine.apply(&fixture.rows, Position { index: 3, term: 1 }, &payload.into()).unwrap();
    assert_eq!(applied.replies, [first]);
}

/// The id of the request `number` of one of two sessions.
fn numbered(session: u8, number: u64) -> String {
    format!("{}:{number}", format!("{session:02x}").repeat(16))
}

#[test]
fn a_session_remembers_its_last_request() {
    let mut fixture = Fixture::new();
    let first = fixture.with_id(&numbered(1, 1), put(b"A", b"1"));
    assert_eq!(first, Reply::Stored { version: 1, created: true });
    fixture.one(put(b"A", b"2"));
    assert_eq!(fixture.with_id(&numbered(1, 1), put(b"A", b"1")), first);
    assert_eq!(fixture.value(b"A"), Some(b"2".to_vec()), "the repeat did not undo the newer write");
    assert_eq!(fixture.with_id(&numbered(1, 1), put(b"A", b"3")), Reply::RequestIdReused);
    assert_eq!(
        fixture.with_id(&numbered(2, 1), put(b"A", b"3")),
        Reply::Stored { version: 3, created: false }
    );

    // Another slot, and numbers that were given to other groups in between.
    let third = fixture.with_id(&numbered(1, 7), put(b"B", b"1"));
    assert_eq!(third, Reply::Stored { version: 4, created: true });
    assert_eq!(fixture.with_id(&numbered(1, 7), put(b"B", b"1")), third);
    for number in [1, 2, 6] {
        let late = fixture.with_id(&numbered(1, number), put(b"A", b"late"));
        assert_eq!(late, Reply::RequestIdPassed, "a request that was given up cannot come later");
    }
    assert_eq!(fixture.value(b"A"), Some(b"3".to_vec()));

    let repeats = [8, 8, 9, 8].map(|number| Request {
        id: Some(numbered(1, number)),
        command: put(b"A", format!("{number}").as_bytes()),
    });
    let replies = fixture.entry(&repeats);
    assert_eq!(replies[0], replies[1], "also within one entry");
    assert_eq!(replies[2..], [Reply::Stored { version: 6, created: false }, Reply::RequestIdPassed]);
    assert_eq!(fixture.machine.counters.requests, 2, "sessions are counted, not requests");
}

#[test]
fn a_session_goes_on_over_a_clear() {
    let mut fixture = Fixture::new();
    let first = fixture.with_id(&numbered(1, 1), put(b"A", b"1"));
    assert_eq!(fixture.one(Command::Clear), Reply::Cleared { keys: 1 });
    assert_eq!(fixture.with_id(&numbered(1, 1), put(b"A", b"1")), first);
    fixture.one(put(b"A", b"2"));
    assert_eq!(fixture.with_id(&numbered(1, 2), Command::Clear), Reply::Cleared { keys: 1 });
    fixture.one(put(b"A", b"3"));
    assert_eq!(fixture.with_id(&numbered(1, 2), Command::Clear), Reply::Cleared { keys: 1 });
    assert_eq!(fixture.with_id(&numbered(2, 1), Command::Clear), Reply::Cleared { keys: 1 });
    assert_eq!(fixture.with_id(&numbered(1, 1), put(b"A", b"1")), Reply::RequestIdPassed);
    assert_eq!(fixture.value(b"A"), None);
    assert_eq!(fixture.machine.counters.requests, 2);
}

#[test]
fn a_session_is_forgotten_ten_minutes_after_its_last_request() {
    let mut fixture = Fixture::new();
    let command = || put(b"A", b"1");
    let first = fixture.with_id(&numbered(1, 1), command());
    fixture.with_id(&numbered(2, 1), command());
    fixture.clock += REMEMBER_MS - 1;
    let busy = fixture.with_id(&numbered(2, 2), command());
    assert_eq!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows: 0 });
    assert_eq!(fixture.with_id(&numbered(1, 1), command()), first);
    fixture.clock += 1;
    assert_eq!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows: 1 }, "the idle one");
    fixture.clock += REMEMBER_MS - 2;
    assert_eq!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows: 0 });
    assert_eq!(fixture.with_id(&numbered(2, 2), command()), busy);
    fixture.clock += 1;
    assert_eq!(fixture.one(Command::Sweep(Sweep::default())), Reply::Swept { rows: 1 }, "idle in its turn");
    assert_eq!(fixture.machine.counters.requests, 0);
    assert!(fixture.machine.due(u64::MAX).is_none());
}

#[test]
fn a_session_that_is_known_goes_on_where_new_ones_are_refused() {
    let mut fixture = Fixture::new();
    fixture.with_id(&numbered(1, 1), put(b"A", b"1"));
    fixture.fill_session_quota(Tenant::ADMIN);
    let requests = [(2, 1), (1, 2)]
        .map(|(session, number)| Request { id: Some(numbered(session, number)), command: put(b"A", b"2") });
    let payload = Keyspace::encode(1, &requests).unwrap();
    let applied =
        fixture.machine.apply(&fixture.rows, Position { index: 2, term: 1 }, &payload.into()).unwrap();
    assert_eq!(applied.replies, [Reply::TooManyRequestIds, Reply::Stored { version: 2, created: false }]);
    let Effect::Write(batch) = applied.effect else { panic!("not a write") };
    assert_eq!(batch.changes.len(), 3, "the record, the session, the counters: {batch:?}");
}

/// Few ids, plain and numbered, so that they come again.
fn any_id() -> impl Strategy<Value = String> {
    prop_oneof!["[a-c]", (0u8..2, 1u64..8).prop_map(|(session, number)| numbered(session, number))]
}

/// A command of a small world: few keys in one slot, so that conditions meet.
fn any_command() -> impl Strategy<Value = Command> {
    let key = (0u8..4).prop_map(|number| vec![b'{', b't', b'}', b'a' + number]);
    let condition = prop_oneof![
        3 => Just(Condition::Any),
        1 => Just(Condition::Absent),
        1 => Just(Condition::Exists),
        1 => (1u64..30).prop_map(Condition::Version),
    ];
    let put = (
        key.clone(),
        proptest::collection::vec(any::<u8>(), 0..4),
        condition.clone(),
        proptest::option::of(0u64..40),
    )
        .prop_map(|(key, value, condition, ttl)| put_with(&key, &value, condition, ttl));
    let op = prop_oneof![
        put.clone().prop_map(|put| BatchCommand::Put(Put { condition: Condition::Any, ..put })),
        key.clone().prop_map(|key| BatchCommand::Delete { key }),
        (key.clone(), condition.clone()).prop_map(|(key, condition)| BatchCommand::Check { key, condition }),
    ];
    prop_oneof![
        6 => put.prop_map(Command::Put),
        3 => (key, condition).prop_map(|(key, condition)| Command::Delete { key, condition }),
        2 => proptest::collection::vec(op, 0..5).prop_map(Command::Batch),
    ]
}

proptest! {
    #[test]
    fn one_entry_of_many_commands_does_what_many_entries_would(
        commands in proptest::collection::vec((any_command(), proptest::option::of(any_id())), 1..40),
    ) {
        let requests: Vec<Request> = commands.into_iter().map(|(command, id)| Request { id, command }).collect();
        let (mut together, mut apart) = (Fixture::new(), Fixture::new());
        let replies = together.entry(&requests);
        let single: Vec<Reply> = requests.iter().map(|request| apart.entry(std::slice::from_ref(request)).remove(0)).collect();
        prop_assert_eq!(replies, single);
        let strip = |fixture: &Fixture| {
            let mut rows = fixture.rows.0.lock().clone();
            rows.remove(&keys::COUNTERS_ROW[..]);
            rows
        };
        prop_assert_eq!(strip(&together), strip(&apart));
    }

    #[test]
    fn a_repeat_gets_the_first_reply(commands in proptest::collection::vec(any_command(), 1..20)) {
        let mut fixture = Fixture::new();
        for (number, command) in commands.into_iter().enumerate() {
            let id = Tenant::of_tokens(true, b"t/").scope_request_id(&number.to_string());
            prop_assert_eq!(fixture.with_id(&id, command.clone()), fixture.with_id(&id, command));
        }
    }

    #[test]
    fn arbitrary_payloads_never_panic(payload: Vec<u8>) {
        let mut fixture = Fixture::new();
        let _ = fixture.machine.apply(&fixture.rows, Position { index: 1, term: 1 }, &payload.clone().into());
        let mut framed = begin_payload(PAYLOAD, 1, 0);
        framed.extend(payload);
        let _ = fixture.machine.apply(&fixture.rows, Position { index: 2, term: 1 }, &framed.into());
    }

    #[test]
    fn arbitrary_counters_never_panic(row: Vec<u8>) {
        let _ = Counters::decode(&row);
    }
}

/// What comes of these operations, done as one.
fn operate(fixture: &mut Fixture, operations: &[(&str, Action)]) -> Vec<Outcome> {
    let operation = |(key, action): &(&str, Action)| Operation::new(key.as_bytes().to_vec(), action.clone());
    let list = operations.iter().map(operation).collect();
    match fixture.one(Command::Operate(Operations::new(Vec::new(), list))) {
        Reply::Operated(Some(outcomes)) => outcomes,
        reply => panic!("{reply:?}"),
    }
}

fn set(value: &str) -> Action {
    Action::set(value.as_bytes().to_vec().into(), Ttl::Never, None, false)
}

#[test]
fn operations_find_what_those_before_them_did() {
    let mut fixture = Fixture::new();
    let outcomes = operate(
        &mut fixture,
        &[
            ("n", Action::Increment(41)),
            ("n", Action::Increment(1)),
            ("n", Action::Append(b"x".to_vec())),
            ("n", Action::Increment(1)),
            ("n", Action::GetDelete),
            ("n", Action::Get),
            ("a", set("happy")),
            ("a", Action::SetRange(6, b"cat".to_vec())),
            ("a", Action::Copy { to: b"b".to_vec(), replace: false, rename: true }),
            ("a", Action::Stat),
            ("b", Action::SetRange(u64::MAX, b"x".to_vec())),
        ],
    );
    let expected = [
        Outcome::Number(41),
        Outcome::Number(42),
        Outcome::Number(3),
        Outcome::Refused(Refusal::NotAnInteger),
        Outcome::Value(b"42x".to_vec()),
        Outcome::Absent,
        Outcome::Done,
        Outcome::Number(9),
        Outcome::Done,
        Outcome::Absent,
        Outcome::Refused(Refusal::TooLong),
    ];
    assert_eq!(outcomes, expected);
    assert_eq!(fixture.value(b"b").unwrap(), b"happy\0cat");
}

#[test]
fn a_lock_is_for_its_owner_and_ends_in_time() {
    let mut fixture = Fixture::new();
    let lock = |owner: &str| {
        Action::set(owner.as_bytes().to_vec().into(), Ttl::Until(Expiry::In(50)), Some(false), false)
    };
    assert_eq!(
        operate(&mut fixture, &[("l", lock("me")), ("l", lock("you"))]),
        [Outcome::Done, Outcome::Unmet]
    );
    let release = |owner: &str| {
        let if_value = Some(owner.as_bytes().to_vec().into());
        let list = vec![Operation { key: b"l".to_vec(), if_value, action: Action::Delete }];
        Command::Operate(Operations::new(Vec::new(), list))
    };
    assert_eq!(fixture.one(release("you")), Reply::Operated(Some(vec![Outcome::Unmet])));
    fixture.clock += 50;
    assert_eq!(operate(&mut fixture, &[("l", lock("you"))]), [Outcome::Done]);
    assert_eq!(fixture.one(release("you")), Reply::Operated(Some(vec![Outcome::Done])));
}

#[test]
fn a_watched_key_that_changed_stops_everything() {
    let mut fixture = Fixture::new();
    operate(&mut fixture, &[("a", set("1"))]);
    let watched = |version| vec![(b"a".to_vec().into(), version), (b"none".to_vec().into(), None)];
    let list = vec![Operation::new(b"b".to_vec(), set("2"))];
    let old = Operations::new(watched(Some(7)), list.clone());
    assert_eq!(fixture.one(Command::Operate(old)), Reply::Operated(None));
    assert_eq!(fixture.value(b"b"), None);
    let new = Operations::new(watched(Some(1)), list);
    assert_eq!(fixture.one(Command::Operate(new)), Reply::Operated(Some(vec![Outcome::Done])));
}

#[test]
fn a_flush_leaves_the_other_databases() {
    let mut fixture = Fixture::new();
    let other = [&keys::DATABASE_MARKER[..], b"\x03k"].concat();
    operate(&mut fixture, &[("a", set("1")), ("b", set("2"))]);
    fixture.one(Command::Put(put_with(&other, b"3", Condition::Any, None)));
    let flush = |fixture: &mut Fixture, database| fixture.one(Command::Flush { database: Some(database) });
    assert_eq!(flush(&mut fixture, 3), Reply::Flushed(SlotSet::default()));
    assert_eq!(flush(&mut fixture, 4), Reply::Flushed(SlotSet::all()));
    assert_eq!(fixture.machine.counters.keys, 3);
    fixture.one(delete(&other));
    assert_eq!(flush(&mut fixture, 0), Reply::Flushed(SlotSet::all()));
    assert_eq!(fixture.machine.counters.keys, 0);
}

fn part(name: u8, number: u32, value: &[u8]) -> Command {
    let (key, checksum) = (b"film".to_vec(), record::checksum(value));
    Command::PutPart(PutPart { key, upload: [name; 16], number, value: value.to_vec().into(), checksum })
}

fn finish(name: u8, value: &[u8], condition: Condition) -> Command {
    Command::FinishUpload(FinishUpload {
        key: b"film".to_vec(),
        upload: [name; 16],
        size: value.len() as u64,
        checksum: Some(record::checksum(value)),
        content_type: String::new(),
        ttl: None,
        condition,
    })
}

fn sweep(fixture: &Fixture) -> Command {
    fixture.machine.due(u64::MAX).expect("parts are left").command
}

#[test]
fn parts_become_a_value_and_garbage_once_it_is_replaced() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.one(finish(1, b"happy cat", Condition::Any)), Reply::NoUpload);
    for (number, bytes) in [(1, &b"py c"[..]), (0, b"hap_"), (2, b"at")] {
        assert_eq!(fixture.one(part(1, number, bytes)), Reply::PartStored);
        assert_eq!(fixture.one(part(1, number, bytes)), Reply::PartStored, "a repeat");
    }
    assert_eq!(fixture.one(part(1, 0, b"else")), Reply::PartRefused { next: 3 }, "other bytes are no repeat");
    assert_eq!(fixture.one(part(1, 3 + AHEAD, b"x")), Reply::PartRefused { next: 3 });
    assert_eq!(fixture.one(finish(1, b"hap_py cat!", Condition::Any)), Reply::PartRefused { next: 3 });
    let first = fixture.with_id("r", finish(1, b"hap_py cat", Condition::Absent));
    assert!(matches!(first, Reply::Stored { created: true, .. }), "{first:?}");
    assert_eq!((fixture.machine.counters.loose, fixture.machine.counters.bytes), (0, 14));
    assert_eq!(
        fixture.with_id("r", finish(2, b"hap_py cat", Condition::Absent)),
        first,
        "cut by another node"
    );

    // A reader keeps its parts.
    let upload =
        record::decode_meta(&fixture.rows.get(&keys::record(b"film")).unwrap().unwrap()).unwrap().0.chunks;
    let reads = fixture.machine.downloads.begin(upload.unwrap().upload);
    let early = sweep_now(&fixture);
    assert!(matches!(fixture.one(put(b"film", b"short")), Reply::Stored { created: false, .. }));
    assert_eq!(fixture.machine.counters.loose, 1);
    let late = sweep(&fixture);
    assert_eq!((fixture.one(early), fixture.one(late)), (Reply::Swept { rows: 0 }, Reply::Swept { rows: 0 }));
    drop(reads);
    let last = sweep(&fixture);
    assert_eq!(fixture.one(last), Reply::Swept { rows: 3 });
    assert_eq!((fixture.machine.counters.loose, fixture.machine.counters.loose_bytes), (0, 0));
}

/// A sweep as it would be proposed now, by somebody who sees no reader.
fn sweep_now(fixture: &Fixture) -> Command {
    Command::Sweep(Sweep { noted: fixture.machine.counters.version, ..Sweep::default() })
}

#[test]
fn an_upload_that_comes_to_nothing_leaves_nothing() {
    let mut fixture = Fixture::new();
    let upload = |fixture: &mut Fixture, name| {
        fixture.one(part(name, 0, b"abc"));
        fixture.one(part(name, 1, b"d"));
    };
    fixture.one(put(b"film", b"old"));
    upload(&mut fixture, 1);
    assert!(matches!(fixture.one(finish(1, b"abcd", Condition::Absent)), Reply::ConditionFailed { .. }));
    upload(&mut fixture, 2);
    assert_eq!(fixture.one(finish(2, b"abcx", Condition::Any)), Reply::UploadDiffers);
    upload(&mut fixture, 3);
    fixture.one(part(3, 2, b"efg"));
    assert_eq!(
        fixture.one(finish(3, b"abcdefg", Condition::Any)),
        Reply::UploadDiffers,
        "a short part in the middle"
    );
    upload(&mut fixture, 4);
    assert_eq!(fixture.one(Command::EndUpload { key: b"film".to_vec(), upload: [4; 16] }), Reply::PartStored);
    upload(&mut fixture, 5);
    assert_eq!(fixture.machine.counters.loose, 5);
    let next = sweep(&fixture);
    assert!(matches!(fixture.one(next), Reply::Swept { rows } if rows > 0));
    assert_eq!(
        (fixture.machine.counters.loose, fixture.machine.counters.loose_bytes),
        (1, 4),
        "one may go on"
    );
    fixture.clock += parts::KEEP_MS;
    for _ in 0..2 {
        let next = sweep(&fixture);
        fixture.one(next);
    }
    assert_eq!((fixture.machine.counters.loose, fixture.machine.counters.loose_bytes), (0, 0));
    assert_eq!(fixture.value(b"film").unwrap(), b"old");
    assert_eq!(fixture.one(Command::Clear), Reply::Cleared { keys: 1 });
}

#[test]
fn sweeps_reach_uploads_beyond_the_first_page() {
    let mut fixture = Fixture::new();
    let start = |number: u128| {
        let Command::PutPart(part) = part(0, 0, b"x") else { panic!("not a part") };
        let upload = Tenant::STREAMED.scope_upload(number.to_be_bytes());
        Request { id: None, command: Command::PutPart(PutPart { upload, ..part }) }
    };
    fixture.entry(&[start(5000)]);
    fixture.clock += parts::KEEP_MS;
    fixture.entry(&(0..5000).map(start).collect::<Vec<_>>());
    for _ in 0..3 {
        let next = sweep(&fixture);
        fixture.one(next);
    }
    assert_eq!(fixture.machine.counters.loose, 5000, "only the oldest upload has expired");
}
