//! Tests in which a migrator drives a source and a target while messages are randomly lost and duplicated.

mod group;
mod late;
mod promoted;
mod whole;

use super::migrator::{FREEZE_TIMEOUT_MS, MIN_BACKLOG_TO_THROTTLE_COPY};
use super::*;
use crate::api::slots::{SlotTable, slot};
use crate::api::{Condition, MigrationTask, SlotSet, SlotSpan};
use crate::error::ErrorCode;
use crate::kv::eval::Transaction;
use crate::kv::model::migrations::{Incoming, Migrations, OutPhase, Outgoing, TargetState, TransferPosition};
use crate::kv::model::{ControlState, Reply};
use crate::kv::txn::strings::chunks::UploadId;
use crate::kv::types::keyspace::KeyspaceCommand;
use crate::kv::types::ttl::Ttl;
use crate::kv::types::upload::{FinishUpload, UploadCommand};
use crate::store::doubles::SeededRng;
use crate::store::{keys, record};
use group::{Group, delete, put, stored_key};
use std::collections::BTreeMap;

struct Pair {
    random: SeededRng,
    source: Group,
    target: Group,
    migrator: Migrator,
    now: u64,
    task: Option<MigrationTask>,
    model: BTreeMap<Vec<u8>, Vec<u8>>,
    versions: BTreeMap<Vec<u8>, u64>,
    lossy: bool,
    /// Whether reading a chunk fails.
    unreadable: bool,
    count: u64,
    incarnation: u64,
    /// Uploads whose chunks are stored: the key, the value and the ID.
    uploads: Vec<(Vec<u8>, Vec<u8>, UploadId)>,
    finished: u64,
}

impl Pair {
    fn new(seed: u64) -> Pair {
        Pair {
            random: SeededRng::new(seed),
            source: Group::new(&SlotTable::with_single_owner(0), 10_000),
            target: Group::new(&SlotTable::default(), 5_000),
            migrator: Migrator::default(),
            now: 1,
            task: None,
            model: BTreeMap::new(),
            versions: BTreeMap::new(),
            lossy: true,
            unreadable: false,
            count: 0,
            incarnation: 1,
            uploads: Vec::new(),
            finished: 0,
        }
    }

    fn lost(&mut self) -> bool {
        self.lossy && self.random.next_u64().is_multiple_of(5)
    }

    fn start_migration(&mut self, id: u64, slots: SlotSet) {
        let from = 0;
        let to = 1;
        self.task = Some(MigrationTask { id, slots, from, to, cancelled: false, switched: false });
    }

    /// Writes a random key in the group that owns it.
    fn write(&mut self) {
        let mut key = format!("key{}", self.random.next_u64() % 60).into_bytes();
        let mut value = vec![b'v'; (self.random.next_u64() % 40) as usize];
        let mut is_upload = false;
        let transaction = match self.random.next_u64() % 8 {
            0 | 1 => delete(&key),
            2 if !value.is_empty() => return self.upload(key, value),
            3 if !self.uploads.is_empty() => {
                let (uploaded_key, uploaded_value, upload) = self.uploads.remove(0);
                key = uploaded_key;
                value = uploaded_value;
                is_upload = true;
                Transaction::single(UploadCommand::Finish(FinishUpload {
                    key: stored_key(&key),
                    upload,
                    size: value.len() as u64,
                    checksum: Some(record::checksum(&value)),
                    content_type: String::new(),
                    ttl: Ttl::Never,
                    condition: Condition::Any,
                }))
            }
            _ => put(&key, &value, self.random.next_u64().is_multiple_of(3).then_some(1 << 40)),
        };
        self.count += 1;
        let id = match self.random.next_u64() % 3 {
            0 => None,
            1 => Some(format!("id{}", self.random.next_u64())),
            _ => Some(format!("{:032x}:{}", self.random.next_u64() % 4, self.count)),
        };
        let slot = slot(&key);
        if self.source.published().control.migrations.awaits_slots(promoted_incarnation(self.incarnation)) {
            return;
        }
        let serves: Vec<bool> = [&self.source, &self.target]
            .iter()
            .map(|group| group.published().check_serves(slot).is_ok())
            .collect();
        assert_ne!(serves, [true, true], "two groups serve slot {slot}");
        for group in [&mut self.source, &mut self.target] {
            match group.execute(transaction.clone().with_id(id.clone())) {
                Err(ErrorCode::Moved) => {}
                Err(ErrorCode::Migrating) => return,
                Err(ErrorCode::NotFound) => return assert!(self.incarnation > 1, "an upload was lost"),
                Ok(Reply::Stored { version, .. }) => {
                    self.finished += u64::from(is_upload);
                    self.model.insert(key.clone(), value);
                    let before = self.versions.insert(key, version).unwrap_or(0);
                    return assert!(version > before, "version {version} after {before}");
                }
                Ok(Reply::Integer(deleted)) => {
                    return assert_eq!(deleted == 1, self.model.remove(&key).is_some());
                }
                reply => panic!("{reply:?}"),
            }
        }
        panic!("no group owns slot {slot}");
    }

    /// Stores the chunks of a value. A later write finishes the upload.
    fn upload(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.count += 1;
        let upload = UploadId(u128::from(self.count).to_be_bytes());
        for (number, chunk) in (0..).zip(value.chunks(7)) {
            let command = UploadCommand::put_chunk(stored_key(&key), upload, number, chunk.to_vec().into());
            let execute = |group: &mut Group| group.execute(Transaction::single(command.clone()));
            if ![&mut self.source, &mut self.target].map(execute).contains(&Ok(Reply::Ok)) {
                return;
            }
        }
        self.uploads.push((key, value, upload));
    }

    /// Carries out one action of the migrator.
    fn step_migrator(&mut self) {
        self.now += 1 + self.random.next_u64() % 10;
        let published = self.source.published();
        let task = self.task.clone();
        let mut slots = SlotTable::with_single_owner(0);
        slots.assign(&self.target.published().slots.assigned_slots(), 1);
        if let Some(task) = task.as_ref().filter(|task| !task.switched) {
            slots.assign(&task.slots, task.from);
        }
        let inputs = Inputs {
            now: self.now,
            group: 0,
            incarnation: self.incarnation,
            promoted_incarnation: promoted_incarnation(self.incarnation),
            control: &published.control,
            is_whole: published.slots.is_whole(0),
            version: published.counters.version,
            bytes: published.counters.bytes,
            outgoing_task: task.as_ref(),
            incoming_task: None,
            next_migration_id: 100,
            slots: Some(&slots),
            databases: &Default::default(),
            cluster_version: 0,
            rate: None,
            has_clients: true,
        };
        let step = match self.migrator.next(&inputs) {
            MigratorAction::WaitUntil(until) => {
                self.now = self.now.max(until);
                return;
            }
            MigratorAction::Propose(step) => {
                if self.lost() {
                    self.migrator.on_failure(&inputs);
                } else {
                    self.source.step(step);
                    self.migrator.on_applied();
                }
                return;
            }
            MigratorAction::Configure(_) => unreachable!("the masters have no settings"),
            MigratorAction::CallTarget(_, step) => step,
            MigratorAction::Send(out, at) => {
                let limit = 1 + (self.random.next_u64() % 500) as usize;
                let chunk = read_chunk(&self.source.rows, &out, &at, limit);
                let chunk = match chunk {
                    Ok(chunk) if !self.unreadable => chunk,
                    _ => return self.migrator.on_failure(&inputs),
                };
                self.migrator.import(&inputs, out, at, chunk)
            }
        };
        let twice = self.lost();
        if !self.lost() {
            let reply = self.target.step(step.clone());
            // A duplicate message must change nothing but the reply.
            let reply = if twice { self.target.step(step) } else { reply };
            let Reply::Migration(state) = reply else { panic!("{reply:?}") };
            if !self.lost() {
                self.migrator.on_reply(&inputs, state);
                return;
            }
        }
        self.migrator.on_failure(&inputs);
    }

    /// Returns the changed records that the target has not received yet.
    fn unsent_records(&self) -> Vec<Vec<u8>> {
        let migrations = self.target.published().control.migrations.clone();
        let Some(Incoming { at: TransferPosition::Changes(received), .. }) = migrations.incoming else {
            return Vec::new();
        };
        let rows = self.source.rows.0.lock();
        let named = rows.range(keys::outbox(received)..keys::outbox(u64::MAX)).map(|(_, row)| row.clone());
        named.filter(|row| keys::record_key(row).is_some() && rows.contains_key(row)).collect()
    }

    fn run(&mut self, writes: bool, mut done: impl FnMut(&Pair) -> bool) {
        for _ in 0..20_000 {
            if done(self) {
                return;
            }
            if writes && self.random.next_u64().is_multiple_of(2) {
                self.write();
            }
            if self.lossy && self.random.next_u64().is_multiple_of(40) {
                // The leader changes.
                self.migrator = Migrator::default();
            }
            self.step_migrator();
        }
        panic!("did not finish: {:?} {:?}", self.source.published().control, self.target.published().control);
    }

    fn finish(&mut self) {
        self.run(true, |pair| {
            let migrations = pair.source.published().control.migrations.clone();
            pair.task.as_ref().is_none_or(|task| migrations.done() == task.id) && !migrations.needs_purge()
        });
        self.task = None;
        // The target has no migrator in these tests.
        while self.target.published().control.migrations.needs_purge() {
            self.target.step(Step::Purge);
        }
    }

    /// Checks that each key is stored by its owner, and nowhere else.
    fn check(&self) {
        self.source.check();
        self.target.check();
        let mut all = BTreeMap::new();
        for group in [&self.source, &self.target] {
            for (row, value) in group.records() {
                let key = keys::record_key(&row).unwrap().to_vec();
                assert!(group.published().check_serves(slot(&key)).is_ok());
                let (meta, _) = record::decode_meta(&value).unwrap();
                assert_eq!(self.versions[&key], meta.version);
                let value = group.value_of(&key, &value);
                assert!(all.insert(key, value).is_none(), "a key is stored in both groups");
            }
        }
        assert!(all == self.model, "the stored values differ from the model");
        let owned =
            [&self.source, &self.target].map(|group| group.published().slots.ranges().to_vec()).concat();
        let count: u32 = owned.iter().map(|range| u32::from(range.last - range.first) + 1).sum();
        assert_eq!(count, u32::from(SlotSet::all().count()));
        SlotTable::from_ranges(owned).unwrap();
    }
}

/// Returns the member's promoted incarnation. Each group has a single member, so every incarnation after the
/// first was started by promoting that member.
fn promoted_incarnation(incarnation: u64) -> u64 {
    if incarnation > 1 { incarnation } else { 0 }
}

fn keys_in(slots: SlotSet) -> impl Iterator<Item = Vec<u8>> {
    (0u32..).map(|number| number.to_string().into_bytes()).filter(move |key| slots.contains(slot(key)))
}

fn half() -> SlotSet {
    SlotSet::from_spans([SlotSpan { first: 8192, last: 16383 }])
}

#[test]
#[ignore = "make test-all"]
fn slots_migrate_under_writes_despite_lost_and_repeated_messages() {
    let mut finished = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        (0..100).for_each(|_| pair.write());
        pair.start_migration(1, half());
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 8192);
        // Migrate the other half too.
        pair.start_migration(2, SlotSet::from_spans([SlotSpan { first: 0, last: 8191 }]));
        pair.finish();
        pair.check();
        assert_eq!(pair.source.published().counters.keys, 0);
        finished += pair.finished;
    }
    assert!(finished > 150, "{finished} uploads");
}

#[test]
#[ignore = "make test-all"]
fn a_migration_can_be_cancelled_until_the_target_owns_the_slots() {
    let mut cancelled = 0;
    let mut done = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        (0..100).for_each(|_| pair.write());
        pair.start_migration(1, half());
        let steps = pair.random.next_u64() % 60;
        let mut left = steps;
        pair.run(true, |_| {
            left = left.saturating_sub(1);
            left == 0
        });
        if let Some(task) = &mut pair.task {
            task.cancelled = true;
        }
        pair.finish();
        pair.check();
        match pair.target.published().slots.count(1) {
            0 => cancelled += 1,
            _ => done += 1,
        }
        // The cancelled migration does not block the next one.
        pair.migrator = Migrator::default();
        if pair.target.published().slots.count(1) == 0 {
            pair.start_migration(2, half());
            pair.finish();
            pair.check();
            assert_eq!(pair.target.published().slots.count(1), 8192);
        }
    }
    assert!(cancelled > 4 && done > 1, "{cancelled} cancelled, {done} done");
}

/// The source is promoted from a replica that predates the migration.
#[test]
fn a_source_that_lost_its_migration_state_releases_the_migrated_slots() {
    for (cancelled, switched) in [(false, false), (true, false), (false, true)] {
        let mut pair = Pair::new(11);
        pair.lossy = false;
        (0..100).for_each(|_| pair.write());
        let copy = pair.source.rows.0.lock().clone();
        pair.start_migration(1, half());
        pair.run(false, |pair| pair.target.published().slots.count(1) > 0);
        pair.source.restore(copy);
        pair.migrator = Migrator::default();
        pair.incarnation = 2;
        if let Some(task) = &mut pair.task {
            task.cancelled = cancelled;
            task.switched = switched;
        }
        pair.run(false, |pair| pair.source.published().slots.slots_of(0).hash_count() == 8192);
        pair.finish();
        pair.check();
    }
}

/// The source is promoted from an old replica while the target is receiving. The target's rows then come from a
/// lost history, so the migration is aborted, and the next one succeeds.
#[test]
#[ignore = "make test-all"]
fn a_source_promoted_from_a_stale_replica_aborts_the_migration() {
    let mut tried = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        (0..100).for_each(|_| pair.write());
        let begun = seed % 2 == 0;
        pair.start_migration(1, half());
        if begun {
            pair.run(true, |pair| pair.source.published().control.migrations.outgoing.is_some());
        }
        let copy = pair.source.rows.0.lock().clone();
        let model = pair.model.clone();
        let versions = pair.versions.clone();
        let complete = |pair: &Pair| {
            let migrations = pair.target.published().control.migrations.clone();
            migrations
                .active_incoming()
                .is_some_and(|incoming| matches!(incoming.at, TransferPosition::Changes(next) if next > 3))
        };
        pair.run(true, |pair| {
            complete(pair) || pair.target.published().control.migrations.received().is_some()
        });
        if !complete(&pair) {
            continue;
        }
        tried += 1;
        pair.source.restore(copy);
        pair.model = model;
        pair.versions = versions;
        pair.migrator = Migrator::default();
        pair.incarnation = 2;
        pair.finish();
        pair.check();
        assert_eq!(pair.source.published().slots.count(0), SlotSet::all().count());
        pair.start_migration(2, half());
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 8192);
    }
    assert!(tried > 6, "{tried}");
}

/// A record that changed just before the freeze becomes corrupt, so the target can never receive it.
#[test]
#[ignore = "make test-all"]
fn a_corrupt_record_does_not_keep_slots_frozen() {
    let mut tried = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        (0..100).for_each(|_| pair.write());
        pair.start_migration(1, half());
        let frozen = |pair: &Pair| {
            pair.source
                .published()
                .control
                .migrations
                .outgoing
                .as_ref()
                .is_some_and(|out| out.phase == OutPhase::Frozen)
        };
        let over = |pair: &Pair| pair.source.published().control.migrations.done() == 1;
        pair.run(true, |pair| frozen(pair) || over(pair));
        let is_chunked = |row: &Vec<u8>| {
            let rows = pair.source.rows.0.lock();
            record::decode_meta(&rows[row]).unwrap().0.chunks.is_some()
        };
        let row = pair.unsent_records().pop().filter(|row| frozen(&pair) && !is_chunked(row));
        let Some(row) = row else { continue };
        tried += 1;
        let flip = |pair: &Pair| {
            let mut rows = pair.source.rows.0.lock();
            *rows.get_mut(&row).unwrap().last_mut().unwrap() ^= 1;
        };
        flip(&pair);
        pair.run(false, |pair| !frozen(pair));
        flip(&pair);
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 0, "the source keeps the slots");
        // The next migration succeeds once the record is repaired.
        pair.start_migration(2, half());
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 8192);
    }
    assert!(tried > 3, "{tried}");
}

/// A write from just before the freeze cannot be delivered.
#[test]
#[ignore = "make test-all"]
fn a_freeze_times_out() {
    let mut tried = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        pair.lossy = false;
        (0..100).for_each(|_| pair.write());
        pair.start_migration(1, half());
        let phase =
            |pair: &Pair| pair.source.published().control.migrations.outgoing.as_ref().map(|out| out.phase);
        pair.run(true, |pair| phase(pair).is_some_and(|phase| phase != OutPhase::Transferring));
        if phase(&pair) != Some(OutPhase::Frozen) || pair.unsent_records().is_empty() {
            continue;
        }
        tried += 1;
        pair.unreadable = true;
        let started = pair.now;
        pair.run(false, |pair| phase(pair) != Some(OutPhase::Frozen));
        assert!(pair.now - started < 2 * FREEZE_TIMEOUT_MS, "{} ms", pair.now - started);
        pair.unreadable = false;
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 0, "the source keeps the slots");
    }
    assert!(tried > 3, "{tried}");
}

#[test]
fn a_group_cannot_be_cleared_during_a_migration() {
    let mut pair = Pair::new(7);
    (0..50).for_each(|_| pair.write());
    pair.start_migration(1, half());
    pair.run(false, |pair| pair.target.published().control.migrations.active_incoming().is_some());
    for group in [&mut pair.source, &mut pair.target] {
        assert!(group.execute(Transaction::single(KeyspaceCommand::Clear)).is_err());
    }
    pair.finish();
    assert!(matches!(pair.source.execute(Transaction::single(KeyspaceCommand::Clear)), Ok(Reply::Counts(_))));
}

/// Runs a migration while writes arrive faster than it can copy them. The second argument of `is_done` indicates
/// whether a write was just throttled.
fn overload(pair: &mut Pair, mut is_done: impl FnMut(&Pair, bool) -> bool) {
    let moving: Vec<_> = keys_in(half()).take(40).collect();
    for round in 0..2000 {
        let write = |index: usize| put(&moving[(round * 8 + index) % moving.len()], &[b'v'; 100], None);
        let replies = pair.source.execute_all((0..8).map(write).collect());
        let is_throttled = replies.contains(&Err(ErrorCode::Migrating))
            && !pair.source.published().control.migrations.has_frozen_slots();
        if is_done(pair, is_throttled) {
            return;
        }
        pair.now += 200;
        pair.step_migrator();
    }
    panic!("did not finish: {:?}", pair.source.published().control);
}

#[test]
fn writes_that_outrun_a_migration_are_throttled_until_it_finishes() {
    let mut pair = Pair { lossy: false, ..Pair::new(1) };
    let mut throttled = false;
    pair.start_migration(1, half());
    overload(&mut pair, |pair, is_throttled| {
        throttled |= is_throttled;
        pair.target.published().control.migrations.received().is_some()
    });
    assert!(throttled);
}

#[test]
fn writes_are_throttled_during_the_copy_only_if_inserts_outpace_it() {
    let out = Outgoing {
        id: 1,
        slots: half(),
        to: 1,
        phase: OutPhase::Transferring,
        first: 0,
        is_source_promoted: false,
    };
    let outbox_end = MIN_BACKLOG_TO_THROTTLE_COPY;
    let migrations = Migrations { outgoing: Some(out), outbox_end, ..Migrations::default() };
    let control = ControlState { migrations, ..ControlState::default() };
    let mut migrator = Migrator::default();
    let mut sent = 0;
    let mut limits = Vec::new();
    for second in 0..40 {
        let inputs = Inputs {
            is_whole: false,
            now: second * 1000,
            group: 0,
            incarnation: 1,
            promoted_incarnation: 0,
            control: &control,
            version: 0,
            bytes: 10_000,
            outgoing_task: None,
            incoming_task: None,
            next_migration_id: 2,
            slots: None,
            databases: &Default::default(),
            cluster_version: 0,
            rate: None,
            has_clients: true,
        };
        match migrator.next(&inputs) {
            MigratorAction::Send(out, at) => {
                sent += 1;
                let next = TransferPosition::Copy(vec![sent]);
                let rows = vec![MigratedRow { row: Vec::new(), value: None }; 10];
                migrator.import(
                    &inputs,
                    out,
                    at,
                    TransferChunk { rows, next: next.clone(), bytes: 1000, clock: 0, index: 0 },
                );
                migrator.on_reply(&inputs, TargetState::Receiving(next));
            }
            MigratorAction::Propose(Step::Throttle { limit, .. }) if sent > 20 => {
                limits.push(limit - outbox_end)
            }
            action => panic!("{action:?} after {sent} chunks"),
        }
    }
    assert_eq!(limits[..3], [5, 10, 15]);
}

#[test]
fn a_copy_pauses_only_for_clients_or_a_limit() {
    let out = Outgoing {
        id: 1,
        slots: half(),
        to: 1,
        phase: OutPhase::Transferring,
        first: 0,
        is_source_promoted: false,
    };
    let migrations = Migrations { outgoing: Some(out.clone()), ..Migrations::default() };
    let control = ControlState { migrations, ..ControlState::default() };
    for (has_clients, rate, resumes_at) in
        [(false, None, None), (true, None, Some(60)), (false, Some(10_000), Some(100))]
    {
        let mut inputs = Inputs {
            is_whole: false,
            now: 0,
            group: 0,
            incarnation: 1,
            promoted_incarnation: 0,
            control: &control,
            version: 0,
            bytes: 10_000,
            outgoing_task: None,
            incoming_task: None,
            next_migration_id: 2,
            slots: None,
            databases: &Default::default(),
            cluster_version: 0,
            rate,
            has_clients,
        };
        let mut migrator = Migrator::default();
        let MigratorAction::Send(_, at) = migrator.next(&inputs) else { panic!("the copy has not begun") };
        let next = TransferPosition::Copy(vec![1]);
        let chunk = TransferChunk { rows: Vec::new(), next: next.clone(), bytes: 1000, clock: 0, index: 0 };
        migrator.import(&inputs, out.clone(), at, chunk);
        inputs.now = 30;
        migrator.on_reply(&inputs, TargetState::Receiving(next.clone()));
        let expected = resumes_at.map_or(MigratorAction::Send(out.clone(), next), MigratorAction::WaitUntil);
        assert_eq!(migrator.next(&inputs), expected);
    }
}

#[test]
fn a_throttle_does_not_outlast_a_stuck_migration() {
    let write = || put(&keys_in(half()).next().unwrap(), b"v", None);
    let mut pair = Pair { lossy: false, ..Pair::new(1) };
    pair.start_migration(1, half());
    overload(&mut pair, |_, is_throttled| is_throttled);
    assert_eq!(pair.source.execute(write()), Err(ErrorCode::Migrating));
    let stays = keys_in(SlotSet::all().difference(&half())).next().unwrap();
    assert!(pair.source.execute(put(&stays, b"v", None)).is_ok());
    // The migrator is waiting for the target.
    pair.source.clock += 5000;
    assert!(pair.source.execute(write()).is_ok());
    // The migrator sees failures.
    pair.unreadable = true;
    pair.run(false, |pair| pair.source.published().control.migrations.throttle.is_none());
}

#[test]
fn golden_migration() {
    let mut pair = Pair { lossy: false, ..Pair::new(1) };
    (0..8).for_each(|_| pair.write());
    pair.start_migration(1, SlotSet::all());
    let mut text = String::from(
        "# All slots migrate during writes. Each line is a log entry of one group. At most one group serves \
         at a time.\n",
    );
    while pair.source.published().control.migrations.done() != 1
        || pair.source.published().control.migrations.needs_purge()
    {
        pair.step_migrator();
        let steps = [("source", pair.source.steps.pop()), ("target", pair.target.steps.pop())];
        for (group, step) in steps.into_iter().filter_map(|(group, step)| Some((group, step?))) {
            let step = match step {
                Step::Import(import) => {
                    let phase =
                        if matches!(import.at, TransferPosition::Copy(_)) { "copy" } else { "catch-up" };
                    format!(
                        "Import ({phase}, rows={}{})",
                        import.rows.len(),
                        import.last.map_or("", |_| ", final")
                    )
                }
                step => format!("{step:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
            };
            let [source, target] = [&pair.source, &pair.target].map(|group| {
                group.published().check_serves(0).map_or_else(|error| error.code().as_str(), |()| "serves")
            });
            text += &format!("{group}: {step:<38} source {source:<9} target {target}\n");
            pair.write();
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/migration.txt");
    if std::env::var("UPDATE_GOLDEN").is_ok_and(|value| value == "1") {
        std::fs::write(path, &text).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == text, "{path} would be:\n{text}");
}
