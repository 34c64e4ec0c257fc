mod bounded_work;
mod collections;
mod disk_format;
mod flushes;
mod scripts;
mod size_limits;
mod undo;

use super::txn::{Budget, Environment, GroupState, Overlay};
use super::*;
use crate::access::{Caller, Databases, Role, Tenant};
use crate::api::slots::SlotTable;
use crate::api::{Condition, SlotSet, SlotSpan};
use crate::encoding::codec::Blob;
use crate::error::{ErrorCode, Result};
use crate::kv::model::{KeyCount, entry};
use crate::replica::{
    BatchContext, DiskAdmission, Effort, Evaluator as _, GroupTime, Payload, StateMachine as _,
};
use crate::store::data_dir::FreeSpace;
use crate::store::doubles::{MemoryGenerations, SimDisk};
use crate::store::keys;
use crate::store::log::{Position, SegmentLog};
use crate::store::record::checksum;
use crate::store::state::{Generations as _, View, Visitor};
use crate::store::value_log::ValueLog;
use proptest::prelude::*;
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

const MIB: usize = 1 << 20;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A single replica without Raft.
struct Group {
    machine: Keyspace,
    /// The disk stays open for as long as its log does.
    _log: SegmentLog,
    generations: MemoryGenerations,
    clock: u64,
    term: u64,
    space: DiskAdmission,
    /// The size of the last batch's log entry, or 0 if the batch was not logged.
    entry_bytes: usize,
}

impl Group {
    fn new() -> Group {
        Group::with_config(Config::default())
    }

    fn with_config(config: Config) -> Group {
        let rows = initial_rows(&SlotTable::with_single_owner(0)).unwrap();
        let (log, generations) = SimDisk::new(1, ConfState::default(), &rows).open();
        let machine = Keyspace::load(&*generations.live(), &config).unwrap();
        let space = DiskAdmission::default();
        Group { machine, _log: log, generations, clock: 1_000_000, term: 1, space, entry_bytes: 0 }
    }

    fn snapshot(&self) -> Snapshot {
        let state = self.generations.live();
        Snapshot { view: state.view().unwrap(), state, published: self.machine.publish() }
    }

    fn evaluate_on(&mut self, view: &dyn View, request: &Request, effort: Effort) -> Option<Response> {
        let term = self.term;
        let clock = self.clock;
        let space = self.space;
        let context = BatchContext { space, ..BatchContext::at(term, GroupTime { clock, wall_offset: 0 }) };
        let mut batch = self.machine.begin_batch(view, context);
        let response = batch.evaluate(request, effort);
        let proposal = batch.finish().unwrap();
        self.entry_bytes = proposal.payload.len();
        if proposal.must_log {
            self.apply(proposal.payload.into());
        }
        response
    }

    fn apply(&mut self, payload: Payload) {
        let state = self.generations.live();
        let at = Position { index: self.machine.position().index + 1, term: self.term };
        let mut rows = self.machine.apply(&*state, at, &payload).unwrap().rows;
        // In production, large values stay in the Raft log.
        let mut writer = state.value_log().writer();
        for (row, value) in &mut rows.changes {
            *value = value.as_ref().map(|value| writer.separate(row, value).unwrap().into_owned());
        }
        writer.sync().unwrap();
        writer.commit();
        state.write(&rows).unwrap();
    }

    fn submit(&mut self, request: &Request) -> Response {
        let efforts = [Effort::Heavy, Effort::Long].into_iter();
        let mut responses =
            efforts.filter_map(|effort| self.evaluate_on(&*self.snapshot().view, request, effort));
        // An expensive read yields, because it would normally run on a snapshot.
        responses
            .find(|response| !response.results.is_empty() || !matches!(response.stop, Some(Stop::Yield)))
            .unwrap()
    }

    fn transact(&mut self, transaction: Transaction) -> Result<Outcome> {
        let mut response = self.submit(&pipeline([transaction]));
        response.results.pop().unwrap_or_else(|| Err(response.stop.unwrap().into_error()))
    }

    fn multi(&mut self, commands: impl IntoIterator<Item = Command>) -> Result<Vec<Reply>> {
        match self.transact(Transaction::atomic(commands))? {
            Outcome::Executed(replies) => Ok(replies.into_vec()),
            outcome => panic!("{outcome:?}"),
        }
    }

    fn run(&mut self, command: impl Into<Command>) -> Reply {
        self.transact(Transaction::single(command)).unwrap().into_reply()
    }

    fn read(&self, command: impl Into<Command>, budget: ReadBudget) -> (ReadProgress, Response) {
        let request = pipeline([Transaction::single(command)]);
        let mut response = Response::default();
        (read(&self.snapshot(), &request, &mut response, self.clock, budget, &|| 0).unwrap(), response)
    }

    fn value(&mut self, name: &str) -> Option<Vec<u8>> {
        let reply = self.run(get(name));
        self.contents(&reply)
    }

    fn contents(&self, reply: &Reply) -> Option<Vec<u8>> {
        let Reply::Value(value) = reply else { return None };
        match &value.data {
            ValueData::Inline(bytes) => Some(bytes.to_vec()),
            ValueData::Chunked(value) => {
                let chunk = |number| chunks::read_chunk(&*self.snapshot().view, value, number, None).unwrap();
                Some((0..value.chunk_count()).map(chunk).collect::<Vec<_>>().concat())
            }
            ValueData::Omitted | ValueData::Streamed(_) => None,
        }
    }

    /// Advances the clock, and runs cleanup steps until no more are due. Returns the number of steps run.
    fn clean_up_after(&mut self, milliseconds: u64) -> usize {
        self.clock += milliseconds;
        std::iter::from_fn(|| self.machine.due(self.clock).pop().map(|request| self.submit(&request))).count()
    }

    fn watch(&mut self, name: &str) -> Transaction {
        self.watch_key(key(name))
    }

    fn watch_key(&mut self, key: Key) -> Transaction {
        let Reply::Array(replies) = self.run(KeyCommand::Versions(vec![key.clone()])) else { panic!() };
        let expected = Expected::from_versions_reply(&replies[0]).unwrap();
        Transaction { preconditions: vec![Precondition { key, expected }], ..Transaction::default() }
    }

    fn holds(&mut self, watch: &Transaction) -> bool {
        matches!(self.transact(watch.clone()).unwrap(), Outcome::Executed(_))
    }

    /// Returns all rows except the counters and the fence, with their values resolved.
    fn rows(&self) -> Rows {
        let state = self.generations.live();
        let mut rows = Rows::new();
        let mut visit = |row: &[u8], value: &[u8]| {
            rows.insert(row.to_vec(), state.value_log().resolve(row, value).unwrap().into_owned());
            ControlFlow::Continue(())
        };
        state.scan(keys::ALL.0, keys::ALL.1, &mut visit).unwrap();
        rows.retain(|row, _| *row != keys::COUNTERS_ROW);
        rows
    }

    /// Checks the counters and the cached state against the rows.
    fn check_counts(&self) {
        let rows = self.rows();
        let published = self.machine.publish();
        let count = |filter: fn(&[u8]) -> bool| rows.keys().filter(|row| filter(row)).count() as u64;
        let Counters { keys: records, expiring, sessions, unreferenced, .. } = published.counters;
        assert_eq!(records, count(|row| keys::record_key(row).is_some()));
        assert_eq!(expiring, count(|row| keys::decode_expiry(row).is_some()));
        assert_eq!(sessions, count(|row| keys::decode_session(row).is_some()));
        assert_eq!(unreferenced, count(|row| keys::is_upload(row) || keys::decode_garbage(row).is_some()));
        let mut total = KeyCount::default();
        for (key, value) in rows.iter().filter_map(|(row, value)| Some((keys::record_key(row)?, value))) {
            let (meta, _) = crate::store::record::decode_meta(value).unwrap();
            total += KeyCount::of_record(key, &meta, published.control.is_dead(key, &meta));
        }
        let counted = published.databases.total();
        assert_eq!(counted - counted.of_database(), total - total.of_database());
        let sizes: DatabaseCounts =
            published.databases.iter().map(|(database, count)| (database, count.sizes())).collect();
        assert_eq!(sizes, verify::recount_sizes(&*self.snapshot().view, &published.slots).unwrap());
        let loaded = Keyspace::load(&*self.generations.live(), &published.config).unwrap().publish();
        assert_eq!((loaded.counters, loaded.databases), (published.counters, published.databases));
    }
}

fn key(name: &str) -> Key {
    Key::from_stored(name.to_owned().into()).unwrap()
}

fn pipeline(transactions: impl IntoIterator<Item = Transaction>) -> Request {
    let transactions = transactions.into_iter().collect();
    Request::new(Caller::admin(), transactions)
}

fn get(name: &str) -> Command {
    StringCommand::Fetch(key(name)).into()
}

fn set(name: &str, value: impl Into<Blob>) -> Command {
    Set::new(key(name), value.into()).into()
}

fn set_expiring(name: &str, ttl_ms: u64) -> Command {
    Set { ttl: Ttl::from_millis(Some(ttl_ms)), ..Set::new(key(name), "v".into()) }.into()
}

fn delete(name: &str) -> Command {
    KeyCommand::Delete(vec![key(name)]).into()
}

fn increment(name: &str) -> Command {
    StringCommand::Increment { key: key(name), by: 1 }.into()
}

fn append(name: &str) -> Command {
    StringCommand::Append { key: key(name), value: "x".into() }.into()
}

fn expire(name: &str, ttl_ms: i64) -> Command {
    KeyCommand::Expire { key: key(name), expiry: Expiry::In(ttl_ms), flags: ExpireFlags::default() }.into()
}

fn rename(from: &str, to: &str) -> Command {
    KeyCommand::Rename { from: key(from), to: key(to), replace: true }.into()
}

fn copy(from: &str, to: &str) -> Command {
    KeyCommand::Copy { from: key(from), to: key(to), replace: true }.into()
}

fn migrate(step: migration::Step) -> Command {
    InternalCommand::Migration(Box::new(step)).into()
}

fn set_policies(policies: Vec<(u8, crate::api::DatabasePolicy)>) -> Command {
    InternalCommand::Configure(GroupSettings { cluster_version: 0, policies }).into()
}

fn with_id(id: &str, commands: impl IntoIterator<Item = Command>) -> Transaction {
    Transaction::atomic(commands).with_id(Some(id.to_owned()))
}

#[test]
fn command_error_does_not_abort_the_transaction() {
    let mut group = Group::new();
    let replies = group.multi([set("a", "cat"), increment("a"), increment("b"), get("b")]).unwrap();
    assert_eq!(replies[1..3], [Reply::Error(CommandError::NOT_AN_INTEGER), Reply::Integer(1)]);
    assert_eq!(group.contents(&replies[3]).unwrap(), b"1");
    assert_eq!((group.value("a").unwrap(), group.entry_bytes), (b"cat".to_vec(), 0));
}

#[test]
fn exceeding_the_budget_fails_only_that_transaction() {
    let mut group = Group::with_config(Config { long: Limits::BOUNDED, ..Config::default() });
    group.run(set("large", vec![1; MIB]));
    let expand =
        |number| KeyCommand::Copy { from: key("large"), to: key(&format!("k{number}")), replace: true };
    let heavy =
        Transaction::atomic([set("a", "2")].into_iter().chain((0..100).map(|number| expand(number).into())));
    let response = group.submit(&pipeline([Transaction::single(set("a", "1")), heavy.clone()]));
    assert!(matches!(response.stop, Some(Stop::Yield)) && group.entry_bytes < 1000);
    assert_eq!(group.transact(heavy).unwrap_err().code(), ErrorCode::RequestTooLarge);
    assert_eq!(group.value("a").unwrap(), b"1");
    group.check_counts();
}

#[test]
fn expensive_requests_are_deferred_and_spread_over_entries() {
    let mut group = Group::new();
    group.run(set("log", vec![1; MIB]));
    let copy = KeyCommand::Copy { from: key("log"), to: key("copy"), replace: true };
    let request = pipeline(vec![Transaction::single(copy); 100]);
    assert!(group.evaluate_on(&*group.snapshot().view, &request, Effort::Light).is_none());
    assert_eq!(group.entry_bytes, 0);
    let response = group.submit(&request);
    assert!(matches!(response.stop, Some(Stop::Yield)) && response.results.len() < 10);
}

#[test]
fn appends_log_only_the_last_block() {
    let mut group = Group::new();
    group.run(set("log", vec![1; MIB / 2]));
    group.run(append("log"));
    group.multi(vec![append("log"); 2000]).unwrap();
    assert!(group.entry_bytes < 4096);
    assert_eq!(group.value("log").unwrap(), [vec![1; MIB / 2], vec![b'x'; 2001]].concat());
    group.check_counts();
}

#[test]
fn panic_fails_one_transaction_and_writes_nothing() {
    struct Faulty(Arc<dyn View>);
    impl View for Faulty {
        fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
            assert_ne!(row, keys::record(b"bad"));
            self.0.get(row)
        }
        fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
            self.0.scan(from, to, visit)
        }
        fn value_log(&self) -> &Arc<ValueLog> {
            self.0.value_log()
        }
    }
    let mut group = Group::new();
    let request =
        pipeline([Transaction::atomic([set("a", "1"), get("bad")]), Transaction::single(set("b", "1"))]);
    let response = group.evaluate_on(&Faulty(group.snapshot().view), &request, Effort::Heavy).unwrap();
    assert_eq!(response.results[0].as_ref().unwrap_err().code(), ErrorCode::Internal);
    assert_eq!((group.value("a"), group.value("b").is_some()), (None, true));
}

#[test]
fn full_disk_rejects_only_transactions_that_add_data() {
    let mut group = Group::new();
    group.multi([set("a", "1"), set("b", "1")]).unwrap();
    group.space = DiskAdmission::new(Some(FreeSpace { bytes: 100 << 20, inodes: 1000 }), 1 << 30);
    let commands = [set("c", "1"), get("a"), delete("a"), expire("b", 1000), increment("b")];
    let response = group.submit(&pipeline(commands.map(Transaction::single)));
    let errors: Vec<_> =
        response.results.iter().map(|result| result.as_ref().err().map(|e| e.code())).collect();
    assert_eq!(errors, [Some(ErrorCode::DiskFull), None, None, None, Some(ErrorCode::DiskFull)]);
    group.check_counts();
}

#[test]
fn collections_can_be_drained_on_a_full_disk() {
    use bounded_work::command;
    let mut group = Group::new();
    let fill = |n| {
        ["ZADD z # m#", "SADD s m#", "RPUSH l m#", "HSET h m# v", "XADD x #-1 f v"]
            .map(|line| command(&line.replace('#', &format!("{n}"))))
    };
    group.multi((1..=3000).flat_map(fill).chain([command("XGROUP CREATE x g 0")])).unwrap();
    group.space = DiskAdmission::new(Some(FreeSpace { bytes: 100 << 20, inodes: 1000 }), 1 << 30);
    let lines = "ZPOPMIN z 2100;ZREMRANGEBYRANK z 0 700;SMOVE s t m1;SPOP s 2500;LTRIM l 5 -2000;LREM l 0 m9;\
        HDEL h m1;XREADGROUP GROUP g one COUNT 9 STREAMS x >;XAUTOCLAIM x g two 0 0;XCLAIM x g three 0 1-1;\
        XACK x g 1-1;XGROUP SETID x g 0;XGROUP DELCONSUMER x g two;XDEL x 5-1;XTRIM x MAXLEN 9";
    lines.split(';').for_each(|line| assert!(!matches!(group.run(command(line)), Reply::Error(_)), "{line}"));
    let long_name = format!("XREADGROUP GROUP g {} STREAMS x >", "n".repeat(1000));
    assert_eq!(group.multi([command(&long_name)]).unwrap_err().code(), ErrorCode::DiskFull);
}

#[test]
fn every_key_access_checks_permissions() {
    let mut group = Group::new();
    for (role, command) in [
        (Role::Read, set("a", "1")),
        (Role::Write, KeyCommand::Delete(vec![key("a"), Key::new(1, "a".into())]).into()),
        (Role::Write, KeyspaceCommand::Clear.into()),
        (Role::Write, InternalCommand::Cleanup.into()),
    ] {
        let mut caller = Caller::writer_of(0);
        caller.role = role;
        let request = Request::single(caller, Transaction::single(command));
        assert_eq!(group.submit(&request).into_reply().unwrap_err().code(), ErrorCode::Forbidden);
    }
    let mut promoted = Group::with_config(Config { promoted_incarnation: 2, ..Config::default() });
    assert_eq!(promoted.multi([get("a")]).unwrap_err().code(), ErrorCode::Migrating);
}

#[test]
fn metadata_changes_do_not_copy_the_value() {
    let mut group = Group::new();
    let value = vec![7; 100_000];
    group.run(set("a", value.clone()));
    let replies =
        group.multi([expire("a", 5000), rename("a", "b"), copy("b", "c"), set("a", "new"), get("c")]);
    assert!(group.entry_bytes < 1000);
    assert_eq!(group.contents(&replies.unwrap()[4]).unwrap(), value);
    assert_eq!((group.value("b").unwrap(), group.value("c").unwrap()), (value.clone(), value));
    group.check_counts();
}

fn environment(snapshot: &Snapshot) -> Environment<'_> {
    Environment {
        view: &*snapshot.view,
        applied: &snapshot.published,
        published_version: 0,
        turn_us: u64::MAX,
        now: 0,
        wall_offset: 0,
        stale: false,
        expiry_cursors: txn::ExpiryCursors::NONE,
        saw_unlogged_expiry: false.into(),
        cancelled: None,
    }
}

#[test]
fn expiry_is_reported_only_once_it_is_logged() {
    let mut group = Group::new();
    group.run(set_expiring("a", 100));
    assert_eq!(group.read(get("a"), ReadBudget::Small).0, ReadProgress::Done);
    group.clock += 100;
    assert_eq!(group.read(get("a"), ReadBudget::Small).0, ReadProgress::NeedsLog);
    assert!(group.value("a").is_none() && group.entry_bytes > 0);
    group.clock -= 50;
    assert_eq!(group.read(get("a"), ReadBudget::Small).1.into_reply().unwrap(), Reply::Nil);
    assert_eq!(group.value("a"), None);
}

#[test]
fn idle_group_logs_its_clock_once_an_hour() {
    let mut group = Group::new();
    group.run(set_expiring("tomorrow", 24 * 3600 * 1000));
    group.clean_up_after(1000);
    let mut entries_after = |seconds| {
        let before = group.machine.position().index;
        (0..seconds).for_each(|_| assert_eq!(group.clean_up_after(1000), 1));
        group.machine.position().index - before
    };
    assert_eq!([entries_after(3599), entries_after(1), entries_after(100)], [0, 1, 0]);
}

#[test]
fn cleanup_is_bounded_and_skips_frozen_slots() {
    let mut group = Group::with_config(Config { step_rows: 10, ..Config::default() });
    let slot = key("{frozen}").slot();
    let slots = SlotSet::from_spans([SlotSpan { first: slot, last: slot }]);
    group.multi((0..25).map(|number| set_expiring(&format!("{{frozen}}{number}"), 100))).unwrap();
    group.multi((0..25).map(|number| set_expiring(&format!("{{other}}{number}"), 200))).unwrap();
    group.run(migrate(migration::Step::Begin { id: 1, slots, to: 1 }));
    group.run(migrate(migration::Step::Freeze(1)));
    assert_eq!(group.multi([set("{frozen}1", "v")]).unwrap_err().code(), ErrorCode::Migrating);
    assert_eq!(group.clean_up_after(1000), 7);
    assert_eq!(group.machine.publish().counters.keys, 25);
    group.run(migrate(migration::Step::Cancel(1)));
    group.clean_up_after(1000);
    assert_eq!(group.machine.publish().counters.keys, 0);
    group.check_counts();
}

#[test]
fn watch_detects_a_key_that_was_created_and_deleted() {
    let mut group = Group::new();
    group.run(set_expiring("expired", 10));
    group.clock += 10;
    let [absent, untouched, expired] = ["a", "b", "expired"].map(|name| group.watch(name));
    group.multi([set("a", "1"), delete("a"), set("other", "1")]).unwrap();
    assert!(!group.holds(&absent) && group.holds(&expired));
    group.clean_up_after(1000);
    assert!(group.holds(&untouched) && group.holds(&expired));
    group.term += 1;
    assert!(!group.holds(&untouched), "another leader may have deleted it");

    let existing = group.watch("other");
    let absent = group.watch("a");
    group.run(KeyspaceCommand::flush(Databases::ALL));
    assert!(!group.holds(&existing) && group.holds(&absent));
    group.run(set("a", "1"));
    group.run(KeyspaceCommand::Clear);
    assert!(!group.holds(&absent));
}

#[test]
fn repeated_request_gets_the_original_reply_for_ten_minutes() {
    let mut group = Group::new();
    let numbered = |number| with_id(&format!("{:032x}:{number}", 7), [increment("n")]);
    let reply = |group: &mut Group, transaction| {
        group.transact(transaction).map(Outcome::into_reply).map_err(|error| error.code())
    };
    for number in [1, 1, 2, 2] {
        assert_eq!(reply(&mut group, numbered(number)), Ok(Reply::Integer(number)));
    }
    assert_eq!(reply(&mut group, numbered(1)), Err(ErrorCode::UnknownOutcome));
    assert_eq!(reply(&mut group, with_id(&numbered(2).id.unwrap(), [delete("n")])), Err(ErrorCode::Conflict));
    group.run(KeyspaceCommand::Clear);
    // A clock jump does not count toward the retention period.
    group.clean_up_after(20 * 24 * 3600 * 1000);
    for _ in 1..sessions::RETENTION_MS / 60_000 {
        group.clean_up_after(60_000);
    }
    assert_eq!(reply(&mut group, numbered(2)), Ok(Reply::Integer(2)));
    group.clean_up_after(60_000);
    assert_eq!(reply(&mut group, numbered(2)), Ok(Reply::Integer(1)));
    group.check_counts();

    // The reply is still available after the slot has migrated.
    group.run(migrate(migration::Step::Begin { id: 1, slots: SlotSet::all(), to: 1 }));
    group.run(migrate(migration::Step::Freeze(1)));
    group.run(migrate(migration::Step::Finish(1)));
    assert_eq!(reply(&mut group, numbered(2)), Ok(Reply::Integer(1)));
    let stop = group.submit(&pipeline([numbered(3)])).stop;
    assert!(matches!(stop, Some(Stop::NotOwner { departure: Some(departure), .. }) if departure.to == 1));
}

#[test]
fn versions_of_a_large_batch_are_replayed_from_a_small_row() {
    let mut group = Group::new();
    let command = |number| match number % 3 {
        0 => KeyCommand::BatchDelete(key(&format!("k{}", number / 2))).into(),
        _ => set(&format!("k{number}"), "v"),
    };
    let mut versions = || {
        let Outcome::Executed(replies) = group.transact(with_id("batch", (0..500).map(command))).unwrap()
        else {
            panic!()
        };
        let version = |reply| if let Reply::Stored { version, .. } = reply { Some(version) } else { None };
        replies.into_iter().map(version).collect::<Vec<_>>()
    };
    assert_eq!(versions(), versions());
    assert!(group.rows().iter().all(|(row, value)| keys::decode_session(row).is_none() || value.len() < 50));
}

#[test]
fn pinned_chunks_outlive_their_key() {
    let mut group = Group::new();
    let value: Vec<u8> = (0..5 * MIB / 2).map(|offset| (offset % 251) as u8).collect();
    group.run(set("{a}1", value.clone()));
    let range = StringCommand::GetRange { key: key("b"), start: MIB as i64 - 2, end: MIB as i64 + 1 };
    let replies =
        group.multi([rename("{a}1", "{a}2"), copy("{a}2", "b"), range.into(), delete("b")]).unwrap();
    assert_eq!(replies[2], Reply::Bytes(value[MIB - 2..MIB + 2].to_vec().into()));

    let old_snapshot = group.snapshot();
    let reply = group.run(StringCommand::GetDelete(key("{a}2")));
    group.clean_up_after(1000);
    assert!(group.contents(&reply).unwrap() == value);
    drop(reply);
    group.clean_up_after(1000);
    assert_eq!(group.rows().into_keys().collect::<Vec<_>>(), [keys::SLOTS_ROW, keys::CONTROL_ROW]);
    assert_eq!(group.machine.size_of_state(), 0);

    let request = pipeline([Transaction::single(get("{a}2"))]);
    let mut response = Response::default();
    read(&old_snapshot, &request, &mut response, group.clock, ReadBudget::Small, &|| 0).unwrap();
    assert!(matches!(response.stop, Some(Stop::Retry(_))), "it is too late to pin the chunks");
}

#[test]
fn chunks_stay_readable_if_their_deletion_is_lost() {
    let mut group = Group::new();
    group.run(set("a", vec![7; 3 * MIB]));
    let mut view = group.snapshot().view;
    let mut at = group.machine.position();
    for request in [
        pipeline([Transaction::single(delete("a"))]),
        Request::internal(InternalCommand::CleanDatabase { database: 0, payer: 0 }),
    ] {
        let time = GroupTime { clock: group.clock, wall_offset: 0 };
        let mut batch = group.machine.begin_batch(&*view, BatchContext::at(group.term, time));
        batch.evaluate(&request, Effort::Heavy).unwrap();
        let proposal = batch.finish().unwrap();
        if proposal.must_log {
            at.index += 1;
            view = group.machine.look_ahead(view, at, &proposal.payload.into()).unwrap();
        }
    }
    // The first entry of another leader replaces them.
    group.term += 1;
    group.apply(Vec::new().into());
    assert_eq!(group.value("a").unwrap().len(), 3 * MIB);
}

#[test]
fn upload_either_stores_a_value_or_leaves_no_rows() {
    let mut group = Group::new();
    let id = |name| UploadId::new(Tenant::ADMIN, b"k", name);
    let chunk = |name, number, bytes: &'static str| {
        UploadCommand::put_chunk(key("k"), id(name), number, bytes.into())
    };
    let finish = |name, value: &str| {
        Command::from(UploadCommand::Finish(FinishUpload {
            key: key("k"),
            upload: id(name),
            size: value.len() as u64,
            checksum: Some(checksum(value.as_bytes())),
            content_type: String::new(),
            ttl: Ttl::Never,
            condition: Condition::Any,
        }))
    };
    for name in ["good", "bad", "idle"] {
        for command in [chunk(name, 1, "c"), chunk(name, 0, "ab"), chunk(name, 0, "ab")] {
            assert_eq!(group.run(command), Reply::Ok);
        }
    }
    for command in [chunk("good", 0, "xy").into(), chunk("good", 18, "x").into(), finish("bad", "abx")] {
        assert_eq!(group.multi([command]).unwrap_err().code(), ErrorCode::Conflict);
    }
    assert_eq!(group.multi([finish("bad", "abc")]).unwrap_err().code(), ErrorCode::NotFound);
    group.run(finish("good", "abc"));
    assert_eq!(group.value("k").unwrap(), b"abc");
    group.check_counts();
    group.run(delete("k"));
    group.clean_up_after(txn::reclaim::uploads::RESUMABLE_TTL_MS);
    assert_eq!((group.rows().len(), group.machine.size_of_state()), (1, 0));
}

#[test]
fn values_with_the_same_checksum_are_not_mistaken_for_retries() {
    // All values of the same length that end in their own CRC-32 have the same CRC-32.
    let [first, second] =
        [b"AAAA", b"BBBB"].map(|data| Blob::from([&data[..], &checksum(data).to_le_bytes()].concat()));
    assert_eq!(checksum(&first), checksum(&second));
    let chunk = |value: &Blob| UploadCommand::put_chunk(key("A"), UploadId::default(), 0, value.clone());
    let by_request_id = |value: &Blob| with_id("id", [set("A", value.clone())]);

    let mut group = Group::new();
    group.transact(by_request_id(&first)).unwrap();
    assert_eq!(group.transact(by_request_id(&second)).unwrap_err().code(), ErrorCode::Conflict);
    assert_eq!([group.run(chunk(&first)), group.run(chunk(&first))], [Reply::Ok, Reply::Ok]);
    assert_eq!(group.multi([chunk(&second).into()]).unwrap_err().code(), ErrorCode::Conflict);
}

#[test]
fn listing_pages_through_database_zero() {
    let mut group = Group::new();
    let other = Set::new(Key::new(3, "a".into()), "1".into());
    group.multi([set("a", "1"), set("b", "2"), set("c", "3"), other.into()]).unwrap();
    let list = |after: Option<&'static str>| {
        KeyspaceCommand::List(ListQuery {
            after: after.map(Blob::from),
            limit: 2,
            values: true,
            ..ListQuery::default()
        })
    };
    assert_eq!(group.read(list(None), ReadBudget::Small).0, ReadProgress::OutOfBudget);
    let names = || KeyspaceCommand::List(ListQuery { limit: 2, ..ListQuery::default() });
    let (progress, response) = group.read(names(), ReadBudget::Small);
    assert_eq!(progress, ReadProgress::Done);
    assert_eq!(
        response.into_reply().unwrap(),
        group.read(names(), ReadBudget::Large).1.into_reply().unwrap()
    );
    for (after, values, next) in [(None, "12", Some("b")), (Some("b"), "3", None)] {
        let Ok(Reply::Page(page)) = group.read(list(after), ReadBudget::Large).1.into_reply() else {
            panic!()
        };
        let listed: Vec<u8> = page.entries.iter().map(|entry| entry.value.as_ref().unwrap()[0]).collect();
        assert_eq!((&listed[..], page.after), (values.as_bytes(), next.map(Blob::from)));
    }
}

fn any_command() -> impl Strategy<Value = Command> {
    (0..10, "[abc]", "[abc]").prop_map(|(kind, name, other)| match kind {
        0 => set(&name, "1"),
        1 => set(&name, vec![b'v'; 300]),
        2 => set_expiring(&name, 500),
        3 => delete(&name),
        4 => increment(&name),
        5 => append(&name),
        6 => expire(&name, 1000),
        7 => rename(&name, &other),
        8 => copy(&name, &other),
        _ => KeyspaceCommand::flush(Databases::only(0)).into(),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn batching_does_not_change_the_results(
        transactions in prop::collection::vec(prop::collection::vec(any_command(), 1..5), 1..12),
    ) {
        // The smaller budget aborts some transactions halfway.
        let long = Limits { rows: 5, ..Config::default().long };
        let config = Config { heavy: long, long, ..Config::default() };
        let [mut batched, mut single] = [(); 2].map(|()| Group::with_config(config.clone()));
        let transactions: Vec<_> = transactions.into_iter().map(Transaction::atomic).collect();
        for batch in transactions.chunks(4) {
            let mut results = Vec::new();
            while results.len() < batch.len() {
                results.extend(batched.submit(&pipeline(batch[results.len()..].to_vec())).results);
            }
            for (transaction, result) in batch.iter().zip(results) {
                prop_assert_eq!(single.transact(transaction.clone()).ok(), result.ok());
            }
        }
        prop_assert_eq!(batched.rows(), single.rows());
        batched.check_counts();
    }

    #[test]
    fn scans_see_uncommitted_writes(
        stored in prop::collection::btree_set(0..12u8, 0..8),
        written in prop::collection::vec((0..12u8, any::<bool>()), 0..8),
        (from, to, limit) in (0..12u8, 0..13u8, 1..10usize),
    ) {
        let group = Group::new();
        let row = |number: u8| keys::outbox(number.into());
        let mut model: Rows = stored.into_iter().map(|number| (row(number), vec![0])).collect();
        let changes = model.iter().map(|(row, value)| (row.clone(), Some(value.clone()))).collect();
        group.generations.live().write(&crate::store::state::WriteBatch { changes }).unwrap();
        let snapshot = group.snapshot();
        let environment = environment(&snapshot);
        let applied = &snapshot.published;
        let caller = Caller::admin();
        let budget = Budget::internal(&|| 0);
        let state = GroupState::of(applied);
        let mut overlay = Overlay::default();
        let mut txn = Txn::new(&environment, &caller, &budget, &state, &mut overlay, None);
        for (number, put) in written {
            if put {
                txn.put(&row(number), &[1]).unwrap();
                model.insert(row(number), vec![1]);
            } else {
                txn.delete_row(&row(number)).unwrap();
                model.remove(&row(number));
            }
        }
        let rolled_back = txn.with_savepoint(|txn| {
            (0..12).try_for_each(|number| txn.put(&row(number), &[2]))?;
            Err::<(), _>(CommandError::NOT_A_FLOAT.into())
        });
        prop_assert!(rolled_back.is_err());
        let from = row(from);
        let to = row(to);
        let expected = model.into_iter().filter(|(row, _)| (&from..&to).contains(&row));
        let mut found = Vec::new();
        let visit = |row: &[u8], value: &[u8]| {
            found.push((row.to_vec(), value.to_vec()));
            Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        };
        txn.scan(&from, &to, visit).unwrap();
        prop_assert_eq!(found, expected.take(limit).collect::<Vec<_>>());
    }

    #[test]
    fn applying_arbitrary_entries_never_panics(body in prop::collection::vec(0..6u8, 0..40)) {
        let mut group = Group::new();
        let payload = [crate::replica::begin_payload(entry::FORMAT, 0, 0), body].concat();
        let _ = group.machine.apply(&*group.generations.live(), Position::default(), &payload.into());
    }
}
