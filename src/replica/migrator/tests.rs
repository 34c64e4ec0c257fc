//! A source and a target that step each other through the migrator, with answers that are lost at random.

use super::*;
use crate::cluster::slot_migration::{SlotSet, SlotSpan};
use crate::replica::command::{Command, Condition, FinishUpload, Put, PutPart, Reply, Request};
use crate::replica::keyspace::tests::Rows;
use crate::replica::keyspace::{self, Keyspace, read_chunk};
use crate::replica::machine::{Applied, Effect, Machine, Position};
use crate::replica::migrations::Incoming;
use crate::store::doubles::SeededRng;
use crate::store::keys;
use crate::store::record::{self, ChunkLayout};
use crate::store::state::State;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A group of one, without a log.
struct Group {
    rows: Rows,
    machine: Keyspace,
    clock: u64,
    /// The steps of migrations that it applied.
    steps: Vec<MigrationStep>,
}

impl Group {
    fn new(slots: &SlotTable, clock: u64) -> Group {
        let rows = Rows::default();
        rows.write(&keyspace::initial_rows(slots).unwrap()).unwrap();
        let machine = Keyspace::load(&rows).unwrap();
        Group { rows, machine, clock, steps: Vec::new() }
    }

    fn apply(&mut self, request: Request) -> Reply {
        self.apply_all(&[request]).remove(0)
    }

    /// All of them in one entry.
    fn apply_all(&mut self, requests: &[Request]) -> Vec<Reply> {
        self.clock += 1;
        let payload = Keyspace::encode(self.clock, requests).unwrap();
        let at = Position { index: self.machine.position().index + 1, term: 1 };
        let Applied { effect, replies, .. } = self.machine.apply(&self.rows, at, &payload.into()).unwrap();
        match effect {
            Effect::Write(batch) => self.rows.write(&batch).unwrap(),
            Effect::Replace(batch) => {
                self.rows.0.lock().clear();
                self.rows.write(&batch).unwrap();
            }
        }
        let counted = self.published().databases;
        // What is loaded again is what was in memory.
        self.machine = Keyspace::load(&self.rows).unwrap();
        assert_eq!(self.published().databases, counted);
        replies
    }

    fn step(&mut self, step: MigrationStep) -> Reply {
        self.steps.push(step.clone());
        self.apply(Request { id: None, command: Command::Migration(step) })
    }

    /// Another copy takes the place of what is here.
    fn go_back_to(&mut self, rows: BTreeMap<Vec<u8>, Vec<u8>>) {
        *self.rows.0.lock() = rows;
        self.machine = Keyspace::load(&self.rows).unwrap();
    }

    fn published(&self) -> keyspace::Published {
        self.machine.publish()
    }

    /// A value, wherever it is.
    fn value_of(&self, key: &[u8], row: &[u8]) -> Vec<u8> {
        let (meta, at) = record::decode_meta(row).unwrap();
        let Some(ChunkLayout { upload, chunk_size: length }) = meta.chunks else { return row[at..].to_vec() };
        let slot = crate::cluster::slots::slot(key);
        let part = |number: u64| {
            self.rows.record_at(&keys::chunk(slot, upload, number as u32)).unwrap().expect("a part")
        };
        (0..meta.size.div_ceil(length.into())).flat_map(|number| part(number).value().to_vec()).collect()
    }

    fn records(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let (from, to) = keys::RECORDS;
        let rows = self.rows.0.lock();
        rows.range(from.to_vec()..to.to_vec()).map(|(row, value)| (row.clone(), value.clone())).collect()
    }

    /// Counters are what is there, and no row is left that a finished migration should have removed.
    fn check(&self) {
        let (mut keys, mut bytes, mut expiring) = (0, 0, 0);
        for (row, value) in self.records() {
            let (meta, _) = record::decode_meta(&value).unwrap();
            keys += 1;
            bytes += row.len() as u64 - 1 + meta.size;
            expiring += u64::from(meta.expires.is_some());
        }
        let counters = self.published().counters;
        assert_eq!((counters.keys, counters.bytes, counters.expiring), (keys, bytes, expiring));
        let owned = self.published().databases[0];
        assert_eq!((owned.keys as u64, owned.expiring as u64), (keys, expiring));
        let rows = self.rows.0.lock();
        let kind = |kind: u8| rows.keys().filter(|row| row[0] == kind).count() as u64;
        assert_eq!(kind(11), 0, "no outbox is left");
        assert_eq!(kind(8), expiring);
        assert_eq!((kind(7), kind(10)), (counters.requests, counters.requests), "each session has one age");
        assert_eq!(kind(4) + kind(5), counters.loose);
        crate::replica::keyspace::tests::check_tenant_counts(&rows);
    }
}

struct Pair {
    random: SeededRng,
    source: Group,
    target: Group,
    migrator: Migrator,
    now: u64,
    order: Option<MigrationTask>,
    model: BTreeMap<Vec<u8>, Vec<u8>>,
    versions: BTreeMap<Vec<u8>, u64>,
    lossy: bool,
    /// True if the target gets no changes.
    starves: bool,
    count: u64,
    incarnation: u64,
    /// Values whose parts are there: key, value, and name of the upload.
    uploads: Vec<(Vec<u8>, Vec<u8>, u64)>,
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
            order: None,
            model: BTreeMap::new(),
            versions: BTreeMap::new(),
            lossy: true,
            starves: false,
            count: 0,
            incarnation: 1,
            uploads: Vec::new(),
            finished: 0,
        }
    }

    fn lost(&mut self) -> bool {
        self.lossy && self.random.next_u64().is_multiple_of(5)
    }

    fn order(&mut self, id: u64, slots: SlotSet) {
        let (from, to) = (0, 1);
        self.order = Some(MigrationTask { id, slots, from, to, cancelled: false, switched: false });
    }

    /// A write of some key, at whoever owns it.
    fn write(&mut self) {
        let mut key = format!("key{}", self.random.next_u64() % 60).into_bytes();
        let mut value = vec![b'v'; (self.random.next_u64() % 40) as usize];
        let command = match self.random.next_u64() % 8 {
            0 | 1 => Command::Delete { key: key.clone(), condition: Condition::Any },
            2 if !value.is_empty() => return self.upload(key, value),
            3 if !self.uploads.is_empty() => {
                let name;
                (key, value, name) = self.uploads.remove(0);
                Command::FinishUpload(FinishUpload {
                    key: key.clone(),
                    upload: u128::from(name).to_be_bytes(),
                    size: value.len() as u64,
                    checksum: Some(record::checksum(&value)),
                    content_type: String::new(),
                    ttl: None,
                    condition: Condition::Any,
                })
            }
            _ => Command::Put(Put {
                key: key.clone(),
                checksum: record::checksum(&value),
                value: value.clone().into(),
                content_type: String::new(),
                ttl: (self.random.next_u64().is_multiple_of(3)).then_some(1 << 40),
                condition: Condition::Any,
            }),
        };
        self.count += 1;
        let id = match self.random.next_u64() % 3 {
            0 => None,
            1 => Some(format!("id{}", self.random.next_u64())),
            _ => Some(format!("{:032x}:{}", self.random.next_u64() % 4, self.count)),
        };
        let slot = crate::cluster::slots::slot(&key);
        if self.source.published().migrations.awaits(began(self.incarnation)) {
            return;
        }
        let serves: Vec<bool> =
            [&self.source, &self.target].iter().map(|group| group.published().serves(slot).is_ok()).collect();
        assert_ne!(serves, [true, true], "two groups serve slot {slot}");
        for group in [&mut self.source, &mut self.target] {
            match group.apply(Request { id: id.clone(), command: command.clone() }) {
                Reply::NotOwner { .. } => {}
                Reply::Frozen { .. } => return,
                Reply::NoUpload => return assert!(self.incarnation > 1, "an upload is lost"),
                Reply::Stored { version, .. } => {
                    self.finished += u64::from(matches!(command, Command::FinishUpload(_)));
                    self.model.insert(key.clone(), value);
                    let before = self.versions.insert(key, version).unwrap_or(0);
                    assert!(version > before, "version {version} after {before}");
                    return;
                }
                Reply::Deleted { version } => {
                    self.model.remove(&key);
                    let before = self.versions.insert(key, version).unwrap_or(0);
                    assert!(version > before, "version {version} after {before}");
                    return;
                }
                Reply::Absent => return assert!(!self.model.contains_key(&key)),
                reply => panic!("{reply:?}"),
            }
        }
        panic!("nobody owns slot {slot}");
    }

    /// The parts of a value, at whoever owns its key; it is finished some time later.
    fn upload(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.count += 1;
        for (number, part) in (0..).zip(value.chunks(7)) {
            let part = PutPart {
                key: key.clone(),
                upload: u128::from(self.count).to_be_bytes(),
                number,
                value: part.to_vec().into(),
                checksum: record::checksum(part),
            };
            let request = Request { id: None, command: Command::PutPart(part) };
            let replies = [&mut self.source, &mut self.target].map(|group| group.apply(request.clone()));
            if !replies.contains(&Reply::PartStored) {
                return;
            }
        }
        self.uploads.push((key, value, self.count));
    }

    /// One act of the migrator.
    fn act(&mut self) {
        self.now += 1 + self.random.next_u64() % 10;
        let published = self.source.published();
        let (order, next_migration) = (self.order.clone(), 100);
        let mut slots = SlotTable::with_single_owner(0);
        slots.assign(&self.target.published().slots.assigned_slots(), 1);
        if let Some(order) = order.as_ref().filter(|order| !order.switched) {
            slots.assign(&order.slots, order.from);
        }
        let sight = Sight {
            now: self.now,
            group: 0,
            incarnation: self.incarnation,
            began: began(self.incarnation),
            migrations: &published.migrations,
            version: published.counters.version,
            order: order.as_ref(),
            takes: None,
            next_migration,
            slots: Some(&slots),
            rate: None,
        };
        let step = match self.migrator.next(&sight) {
            Act::Rest(until) => {
                self.now = self.now.max(until);
                return;
            }
            Act::Propose(step) => {
                if self.lost() {
                    self.migrator.failed(&sight);
                } else {
                    self.source.step(step);
                    self.migrator.proposed();
                }
                return;
            }
            Act::Ask(_, step) => step,
            Act::Send(out, at) => {
                let limit = 1 + (self.random.next_u64() % 500) as usize;
                let chunk = read_chunk(&self.source.rows, &out, &at, limit);
                let Some(chunk) = chunk.ok().filter(|_| !self.starves) else {
                    return self.migrator.failed(&sight);
                };
                self.migrator.import(&sight, out, at, chunk)
            }
        };
        let twice = self.lost();
        if !self.lost() {
            let reply = self.target.step(step.clone());
            // What the network repeats changes nothing but the answer.
            let reply = if twice { self.target.step(step) } else { reply };
            let Reply::MigrationTarget(word) = reply else { panic!("{reply:?}") };
            if !self.lost() {
                self.migrator.heard(&sight, word);
                return;
            }
        }
        self.migrator.failed(&sight);
    }

    /// The records of the source that the target has not heard of yet: changed, and on their way.
    fn on_their_way(&self) -> Vec<Vec<u8>> {
        let migrations = self.target.published().migrations;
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
                // Another one leads.
                self.migrator = Migrator::default();
            }
            self.act();
        }
        panic!("no end: {:?} {:?}", self.source.published().migrations, self.target.published().migrations);
    }

    fn finish(&mut self) {
        self.run(true, |pair| {
            let migrations = pair.source.published().migrations;
            pair.order.as_ref().is_none_or(|order| migrations.done() == order.id)
                && !migrations.has_leftovers()
        });
        self.order = None;
        // What the target has to remove it removes by itself.
        while self.target.published().migrations.has_leftovers() {
            self.target.step(MigrationStep::Purge);
        }
    }

    /// Every key is where its owner is, and nowhere else.
    fn check(&self) {
        self.source.check();
        self.target.check();
        let mut all = BTreeMap::new();
        for group in [&self.source, &self.target] {
            for (row, value) in group.records() {
                let key = keys::record_key(&row).unwrap().to_vec();
                assert!(group.published().serves(crate::cluster::slots::slot(&key)).is_ok());
                let (meta, _) = record::decode_meta(&value).unwrap();
                assert_eq!(self.versions[&key], meta.version);
                let value = group.value_of(&key, &value);
                assert!(all.insert(key, value).is_none(), "in both groups");
            }
        }
        assert!(all == self.model, "other values are there");
        let owned =
            [&self.source, &self.target].map(|group| group.published().slots.ranges().to_vec()).concat();
        let count: u32 = owned.iter().map(|range| u32::from(range.last - range.first) + 1).sum();
        assert_eq!(count, 16384);
        SlotTable::from_ranges(owned).unwrap();
    }
}

/// Every incarnation but the first began with the member that is left.
fn began(incarnation: u64) -> u64 {
    if incarnation > 1 { incarnation } else { 0 }
}

fn half() -> SlotSet {
    SlotSet::from_spans([SlotSpan { first: 8192, last: 16383 }])
}

#[test]
fn slots_move_while_keys_are_written_whatever_is_lost_or_repeated() {
    let mut finished = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        (0..100).for_each(|_| pair.write());
        pair.order(1, half());
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 8192);
        // And the rest.
        pair.order(2, SlotSet::from_spans([SlotSpan { first: 0, last: 8191 }]));
        pair.finish();
        pair.check();
        assert_eq!(pair.source.published().counters.keys, 0);
        finished += pair.finished;
    }
    assert!(finished > 150, "{finished} uploads");
}

#[test]
fn a_migration_can_be_called_off_until_the_target_owns_the_slots() {
    let (mut withdrawn, mut done) = (0, 0);
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        (0..100).for_each(|_| pair.write());
        pair.order(1, half());
        let steps = pair.random.next_u64() % 60;
        let mut left = steps;
        pair.run(true, |_| {
            left = left.saturating_sub(1);
            left == 0
        });
        if let Some(order) = &mut pair.order {
            order.cancelled = true;
        }
        pair.finish();
        pair.check();
        match pair.target.published().slots.count(1) {
            0 => withdrawn += 1,
            _ => done += 1,
        }
        // A later one finds nothing in its way.
        pair.migrator = Migrator::default();
        if pair.target.published().slots.count(1) == 0 {
            pair.order(2, half());
            pair.finish();
            pair.check();
            assert_eq!(pair.target.published().slots.count(1), 8192);
        }
    }
    assert!(withdrawn > 4 && done > 1, "{withdrawn} withdrawn, {done} done");
}

/// The source goes on from a copy of before the migration, as after a promotion that lost data.
#[test]
fn a_source_that_forgot_its_migration_gives_up_what_the_target_took() {
    for (cancelled, switched) in [(false, false), (true, false), (false, true)] {
        let mut pair = Pair::new(11);
        pair.lossy = false;
        (0..100).for_each(|_| pair.write());
        let copy = pair.source.rows.0.lock().clone();
        pair.order(1, half());
        pair.run(false, |pair| pair.target.published().slots.count(1) > 0);
        pair.source.go_back_to(copy);
        pair.migrator = Migrator::default();
        pair.incarnation = 2;
        if let Some(order) = &mut pair.order {
            (order.cancelled, order.switched) = (cancelled, switched);
        }
        pair.run(false, |pair| pair.source.published().slots.count(0) == 8192);
        pair.finish();
        pair.check();
    }
}

/// The source goes on from a copy of before the migration, or of the middle of it, while the target is in the middle of it: what
/// the target has got came from a copy that was left behind, and it refuses. The next migration takes the slots.
#[test]
fn a_source_that_lost_the_end_of_its_migration_has_it_refused() {
    let mut tried = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        (0..100).for_each(|_| pair.write());
        let begun = seed % 2 == 0;
        pair.order(1, half());
        if begun {
            pair.run(true, |pair| pair.source.published().migrations.outgoing.is_some());
        }
        let (copy, model, versions) =
            (pair.source.rows.0.lock().clone(), pair.model.clone(), pair.versions.clone());
        let complete = |pair: &Pair| {
            let migrations = pair.target.published().migrations;
            migrations
                .taking()
                .is_some_and(|taking| matches!(taking.at, TransferPosition::Changes(next) if next > 3))
        };
        pair.run(true, |pair| complete(pair) || pair.target.published().migrations.received().is_some());
        if !complete(&pair) {
            continue;
        }
        tried += 1;
        pair.source.go_back_to(copy);
        (pair.model, pair.versions) = (model, versions);
        (pair.migrator, pair.incarnation) = (Migrator::default(), 2);
        pair.finish();
        pair.check();
        assert_eq!(pair.source.published().slots.count(0), 16384);
        pair.order(2, half());
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 8192);
    }
    assert!(tried > 6, "{tried}");
}

/// A record rots that was changed right before the slots were frozen. The target never gets it, and must not be waited for.
#[test]
fn a_rotten_record_does_not_keep_requests_waiting_for_ever() {
    let mut tried = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        (0..100).for_each(|_| pair.write());
        pair.order(1, half());
        let frozen = |pair: &Pair| {
            pair.source
                .published()
                .migrations
                .outgoing
                .as_ref()
                .is_some_and(|out| out.phase == OutPhase::Frozen)
        };
        let over = |pair: &Pair| pair.source.published().migrations.done() == 1;
        pair.run(true, |pair| frozen(pair) || over(pair));
        let in_parts = |row: &Vec<u8>| {
            let rows = pair.source.rows.0.lock();
            record::decode_meta(&rows[row]).unwrap().0.chunks.is_some()
        };
        let row = pair.on_their_way().pop().filter(|row| frozen(&pair) && !in_parts(row));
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
        assert_eq!(pair.target.published().slots.count(1), 0, "the slots stay where the record is");
        // Once it is whole again, nothing is in the way.
        pair.order(2, half());
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 8192);
    }
    assert!(tried > 3, "{tried}");
}

/// Something was written right before the slots were frozen, and takes long on its way.
#[test]
fn requests_do_not_wait_for_the_last_changes_without_end() {
    let mut tried = 0;
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        pair.lossy = false;
        (0..100).for_each(|_| pair.write());
        pair.order(1, half());
        let phase = |pair: &Pair| pair.source.published().migrations.outgoing.as_ref().map(|out| out.phase);
        pair.run(true, |pair| phase(pair).is_some_and(|phase| phase != OutPhase::Following));
        if phase(&pair) != Some(OutPhase::Frozen) || pair.on_their_way().is_empty() {
            continue;
        }
        tried += 1;
        pair.starves = true;
        let began = pair.now;
        pair.run(false, |pair| phase(pair) != Some(OutPhase::Frozen));
        assert!(pair.now - began < 2 * FROZEN_MS, "{} ms", pair.now - began);
        pair.starves = false;
        pair.finish();
        pair.check();
        assert_eq!(pair.target.published().slots.count(1), 0, "they are served where they are");
    }
    assert!(tried > 3, "{tried}");
}

#[test]
fn a_group_in_a_migration_is_not_cleared() {
    let mut pair = Pair::new(7);
    (0..50).for_each(|_| pair.write());
    pair.order(1, half());
    pair.run(false, |pair| pair.target.published().migrations.taking().is_some());
    for group in [&mut pair.source, &mut pair.target] {
        assert_eq!(group.apply(Request { id: None, command: Command::Clear }), Reply::Migrating { id: 1 });
    }
    pair.finish();
    assert!(matches!(
        pair.source.apply(Request { id: None, command: Command::Clear }),
        Reply::Cleared { keys } if keys > 0
    ));
}

mod promoted;

mod late;

#[test]
fn golden_migration() {
    let mut pair = Pair { lossy: false, ..Pair::new(1) };
    (0..8).for_each(|_| pair.write());
    pair.order(1, SlotSet::all());
    let mut text = String::from(
        "# All slots migrate during writes. Each line is a log entry of one group. At most one group serves at a time.\n",
    );
    while pair.source.published().migrations.done() != 1 || pair.source.published().migrations.has_leftovers()
    {
        pair.act();
        let steps = [("source", pair.source.steps.pop()), ("target", pair.target.steps.pop())];
        for (group, step) in steps.into_iter().filter_map(|(group, step)| Some((group, step?))) {
            let step = match step {
                MigrationStep::Import(it) => {
                    let of = if matches!(it.at, TransferPosition::Copy(_)) { "the copy" } else { "changes" };
                    format!("Import {} rows of {of}{}", it.rows.len(), it.last.map_or("", |_| ", the last"))
                }
                step => format!("{step:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
            };
            let [source, target] = [&pair.source, &pair.target]
                .map(|it| it.published().serves(0).map_or_else(|error| error.code().as_str(), |()| "serves"));
            text += &format!("{group}: {step:<38} source {source:<9} target {target}\n");
            pair.write();
        }
    }
    crate::replica::golden("migration", &text);
}
