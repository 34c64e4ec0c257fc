use super::*;
use crate::access::Caller;
use crate::api::SlotSet;
use crate::api::slots::{SlotTable, database_slots};
use crate::cluster::topology::Secret;
use crate::kv::eval::{Keyspace, Request, Snapshot, Transaction, initial_rows};
use crate::kv::migration::{Adopt, Import, Step, read_chunk};
use crate::kv::model::migrations::{SourceEntry, TransferPosition};
use crate::kv::model::{Head, Key, Reply};
use crate::kv::txn::{Config, head};
use crate::kv::types::command::Command;
use crate::kv::types::internal::InternalCommand;
use crate::kv::types::key::KeyCommand;
use crate::kv::types::keyspace::KeyspaceCommand;
use crate::kv::types::string::{Set, StringCommand};
use crate::kv::types::ttl::Ttl;
use crate::replica::{BatchContext, DiskAdmission, Effort, Evaluator as _, GroupTime, StateMachine as _};
use crate::store::doubles::{MemoryGenerations, SimDisk};
use crate::store::log::SegmentLog;
use crate::store::state::Generations as _;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeMap;

/// A single replica that runs without Raft and retains all of its log entries.
struct Group {
    id: u32,
    machine: Keyspace,
    stores: (SegmentLog, MemoryGenerations),
    entries: Vec<(u64, Bytes)>,
    clock: u64,
}

impl Group {
    /// Creates a group. Group 0 initially owns all slots.
    fn new(id: u32) -> Group {
        let slots = if id == 0 { SlotTable::with_single_owner(0) } else { SlotTable::default() };
        let stores = SimDisk::new(1, Default::default(), &initial_rows(&slots).unwrap()).open();
        let machine = Keyspace::load(&*stores.1.live(), &Config::default()).unwrap();
        Group { id, machine, stores, entries: Vec::new(), clock: 1000 }
    }

    fn snapshot(&self) -> Snapshot {
        let state = self.stores.1.live();
        Snapshot { view: state.view().unwrap(), state, published: self.machine.publish() }
    }

    fn head(&self) -> Head {
        head(&self.machine.publish())
    }

    /// Executes each command as a transaction, all in one entry. Returns the last reply.
    fn run_all(&mut self, commands: Vec<Command>) -> Reply {
        let transactions = commands.into_iter().map(Transaction::single).collect();
        let request = Request { transactions, ..Request::single(Caller::admin(), Transaction::default()) };
        let Snapshot { view, state, .. } = self.snapshot();
        let clock = self.clock;
        let space = DiskAdmission::default();
        let context = BatchContext { space, ..BatchContext::at(1, GroupTime { clock, wall_offset: 0 }) };
        let mut batch = self.machine.begin_batch(&*view, context);
        let effort = if request.is_read_only() { Effort::Long } else { Effort::Heavy };
        let mut response = batch.evaluate(&request, effort).unwrap();
        let payload = batch.finish().unwrap().payload.into();
        let at = crate::store::log::Position { index: self.entries.len() as u64 + 1, term: 1 };
        let mut rows = self.machine.apply(&*state, at, &payload).unwrap().rows;
        let mut writer = state.value_log().writer();
        for (row, value) in &mut rows.changes {
            *value = value.as_ref().map(|value| writer.separate(row, value).unwrap().into_owned());
        }
        writer.sync().unwrap();
        writer.commit();
        state.write(&rows).unwrap();
        self.entries.push((at.index, payload.bytes));
        response.results.pop().unwrap().unwrap().into_reply()
    }

    fn run(&mut self, command: impl Into<Command>) -> Reply {
        self.run_all(vec![command.into()])
    }

    fn step(&mut self, step: Step) {
        self.run(InternalCommand::Migration(Box::new(step)));
    }

    fn answer(&self, incarnation: u64, from: FeedPosition) -> ReadOutcome {
        let query = Query { incarnation, from, filter: None, max_value: MAX_VALUE_BYTES };
        read(&self.snapshot(), self.entries.get(from.index as usize - 1..), &query).unwrap()
    }
}

/// Migrates all slots from one group to another.
fn migrate(groups: &mut [Group], id: u64, from: u32, to: u32) {
    migrate_slots(groups, id, from, to, SlotSet::all());
}

fn migrate_slots(groups: &mut [Group], id: u64, from: u32, to: u32, slots: SlotSet) {
    let [source, target] = groups.get_disjoint_mut([from as usize, to as usize]).unwrap();
    source.step(Step::Begin { id, slots: slots.clone(), to });
    source.step(Step::Freeze(id));
    let snapshot = source.snapshot();
    let at = TransferPosition::default();
    let chunk = read_chunk(
        &*snapshot.view,
        snapshot.published.control.migrations.active_outgoing().unwrap(),
        &at,
        1 << 20,
    )
    .unwrap();
    target.step(Step::Import(Import {
        is_archived: false,
        whole_uses: Vec::new(),
        id,
        slots,
        to,
        at,
        next: chunk.next,
        rows: chunk.rows,
        clock: chunk.clock,
        last: Some(source.head().version),
        databases: Vec::new(),
        source: SourceEntry { group: from, incarnation: 1, index: chunk.index },
    }));
    source.step(Step::Finish(id));
    source.step(Step::Purge);
}

fn key(name: &str) -> Key {
    Key::new(0, name.as_bytes().to_vec().into())
}

fn set(name: &str, value: &str) -> Command {
    StringCommand::Set(Set::new(key(name), value.as_bytes().to_vec().into())).into()
}

fn delete(name: &str) -> Command {
    KeyCommand::Delete(vec![key(name)]).into()
}

fn cut(groups: &[Group]) -> Cut {
    Cut::new(Some(0), groups.iter().map(|group| (group.id, group.head())).collect()).unwrap()
}

/// Gives `merge` at most `limit` records of `group`.
fn feed(merge: &mut Merge, group: &Group, limit: usize, events: &mut Vec<Event>) {
    match merge.needs().into_iter().find(|(id, _)| *id == group.id) {
        Some((_, Need::Head)) => merge.on_head(group.id, &group.head(), events),
        Some((_, Need::Changes { incarnation, from })) => match group.answer(incarnation, from) {
            ReadOutcome::Batch(mut batch) => {
                batch.truncate(limit);
                merge.on_batch(group.id, batch, events);
            }
            answer => panic!("{answer:?}"),
        },
        None => {}
    }
}

/// Feeds `merge` until it has caught up, and describes the events other than progress.
fn drain(merge: &mut Merge, groups: &[Group], mut events: Vec<Event>) -> Vec<String> {
    for group in groups.iter().rev().cycle().take(30) {
        feed(merge, group, usize::MAX, &mut events);
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(3)]).into_owned();
    let describe = |event: Event| match &event.kind {
        EventKind::Notification { .. } | EventKind::Flushed(_) => {
            unreachable!("the feed is not complete")
        }
        EventKind::Change(change) => {
            let value = change.value.as_ref().map_or(String::new(), |value| format!("={}", text(value)));
            Some(format!("{} {}{value}", event.kind.name(), text(&change.key)))
        }
        EventKind::Reset(reason) => Some(reason.as_str().to_owned()),
        EventKind::Synced => Some("synced".to_owned()),
        EventKind::Progress => None,
    };
    events.into_iter().filter_map(describe).collect()
}

#[test]
fn values_match_the_event_version_or_are_omitted() {
    let mut groups = [Group::new(0)];
    let mut merge = Merge::start("c", &cut(&groups), false);
    let [group] = &mut groups;
    let rename = |from, to| Command::from(KeyCommand::Rename { from: key(from), to: key(to), replace: true });
    // Renaming links these large values to their new keys instead of logging them again.
    group.run_all(vec![set("a", &"1".repeat(5000)), set("b", &"2".repeat(5000))]);
    group.run_all(vec![rename("a", "c"), rename("b", "d"), set("d", "new")]);
    group.run(set("big", &"3".repeat(MAX_VALUE_BYTES + 1)));
    group.run(StringCommand::Set(Set { ttl: Ttl::from_millis(Some(1)), ..Set::new(key("t"), "4".into()) }));
    group.clock += 10;
    group.run(InternalCommand::CleanDatabase { database: 0, payer: 0 });
    let expected = "put a=111,put b=222,put c=111,delete a,put d,delete b,put d=new,put big,put t=4,expire t";
    assert_eq!(drain(&mut merge, &groups, Vec::new()).join(","), expected);
}

#[test]
fn keys_that_change_during_the_listing_are_reported_once() {
    let mut groups = [Group::new(0), Group::new(1)];
    groups[0].run_all(vec![set("a", "1"), set("b", "1")]);
    let mut merge = Merge::start("c", &cut(&groups), true);
    let mut listing = InitialListing::new(cut(&groups), Filter::default(), true);
    migrate(&mut groups, 1, 0, 1);
    groups[1].run(set("a", "2"));
    let Reply::Page(page) = groups[1].run(KeyspaceCommand::List(listing.query().unwrap())) else { panic!() };
    let listed = listing.on_page(*page).into_iter();
    let mut events: Vec<Event> = listed.map(|change| merge.event(EventKind::Change(change))).collect();
    assert_eq!(Merge::resume("c", events[0].cursor.clone()).unwrap_err().code(), ErrorCode::CursorExpired);
    merge.sync_at(&cut(&groups), &mut events);
    assert_eq!(drain(&mut merge, &groups, events), ["put b=1", "put a=2", "synced"]);
    assert!(Merge::resume("c", merge.event(EventKind::Progress).cursor).is_ok());
}

#[test]
fn clearing_and_promoting_end_the_feed() {
    let mut groups = [Group::new(0)];
    let mut merge = Merge::start("c", &cut(&groups), false);
    groups[0].run(set("a", "1"));
    groups[0].run(KeyspaceCommand::Clear);
    groups[0].run(set("a", "2"));
    assert_eq!(drain(&mut merge, &groups, Vec::new()), ["put a=1", "cleared"]);
    assert!(Merge::resume("c", merge.event(EventKind::Progress).cursor).is_err());

    let query = Query { incarnation: 1, from: FeedPosition::after_entry(1), filter: None, max_value: 0 };
    assert_eq!(read(&groups[0].snapshot(), None, &query).unwrap(), ReadOutcome::Truncated);

    let slots = SlotTable::with_single_owner(0);
    groups[0].step(Step::Adopt(Adopt { group: 0, incarnation: 2, slots, task: None, policies: Vec::new() }));
    assert_eq!(groups[0].answer(1, FeedPosition::after_entry(3)), ReadOutcome::Promoted);
}

#[test]
fn a_removed_group_ends_the_feed_only_if_it_had_unread_changes() {
    let mut groups = [Group::new(0), Group::new(1)];
    let mut merge = Merge::start("c", &cut(&groups), false);
    migrate(&mut groups, 1, 0, 1);
    let mut behind = merge.clone();
    behind.on_removed(0, &mut Vec::new());
    assert_eq!(behind.ended(), Some(ResetReason::GroupRemoved));

    feed(&mut merge, &groups[0], usize::MAX, &mut Vec::new());
    merge.on_removed(0, &mut Vec::new());
    groups[1].run(set("a", "1"));
    assert_eq!(drain(&mut merge, &groups[1..], Vec::new()), ["put a=1"]);
}

#[test]
fn a_new_group_that_was_emptied_and_refilled_is_not_skipped() {
    let mut groups = [Group::new(0), Group::new(1)];
    let mut merge = Merge::start("c", &cut(&groups), false);
    migrate(&mut groups, 1, 0, 1);
    groups[1].run(set("a", "1"));
    migrate(&mut groups, 2, 1, 0);
    migrate(&mut groups, 3, 0, 1);
    assert_eq!(drain(&mut merge, &groups, Vec::new()), ["too_old"]);
}

#[test]
fn a_feed_depends_only_on_the_groups_that_hold_its_database() {
    let mut groups = [0, 1, 2].map(Group::new);
    migrate_slots(&mut groups, 1, 0, 1, database_slots(1));
    // The feed would end here if it read the earlier history of group 1.
    groups[1].run(StringCommand::Set(Set::new(Key::new(1, "x".into()), Vec::new().into())));
    groups[1].run(KeyspaceCommand::Clear);
    let mut merge = Merge::start("c", &cut(&groups[..1]), false);
    groups[0].run(set("a", "1"));
    migrate_slots(&mut groups, 2, 0, 2, database_slots(2));
    migrate_slots(&mut groups, 3, 0, 1, database_slots(0));
    migrate_slots(&mut groups, 4, 2, 1, database_slots(2));
    groups[1].run(set("a", "2"));
    assert_eq!(drain(&mut merge, &groups[..2], Vec::new()), ["put a=1", "put a=2"]);
    let needed = merge.groups().map(|(group, _)| group).filter(|group| merge.depends_on(*group));
    assert_eq!(Vec::from_iter(needed), [1]);
}

fn cursor_key(secret: &str) -> CursorKey {
    CursorKey::new(&Secret::new(secret.into()))
}

#[test]
fn corrupt_forged_and_foreign_cursors_are_rejected() {
    let cursor = Merge::start("c", &cut(&[Group::new(0)]), false).event(EventKind::Progress).cursor;
    let key = cursor_key("secret");
    let other_key = cursor_key("other");
    let decode = |text: &str| WatchCursor::decode(text, "c", &key).map_err(|error| error.code());
    let text = cursor.encode(&key);
    assert_eq!(decode(&text).as_ref(), Ok(&cursor));
    assert_eq!(decode(&cursor.encode(&other_key)), Err(ErrorCode::BadRequest));
    assert_eq!(WatchCursor::decode(&text, "other", &other_key).unwrap_err().code(), ErrorCode::CursorExpired);
    for at in 0..text.len() {
        let other = if &text[at..=at] == "A" { "B" } else { "A" };
        for damaged in [text[..at].to_owned(), format!("{}{other}{}", &text[..at], &text[at + 1..])] {
            assert_eq!(decode(&damaged), Err(ErrorCode::BadRequest));
        }
    }
    assert_eq!(Merge::resume("other", cursor).unwrap_err().code(), ErrorCode::CursorExpired);
}

#[test]
fn only_a_database_prefix_selects_other_databases() {
    let stored = Key::new(3, "a".into());
    let matches = |length| Filter::prefix(stored[..length].to_vec()).matches(&stored);
    assert_eq!([0, 1, 2, 4].map(matches), [false, false, true, true]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The slots move from 0 to 1, back to 0 and on to 2. The watcher resumes from its last event at every step.
    #[test]
    #[ignore = "make test-all"]
    fn changes_arrive_once_and_in_order_regardless_of_read_order(
        reads in prop::collection::vec((0..3usize, 1..4usize), 0..60),
    ) {
        let mut groups = [0, 1, 2].map(Group::new);
        let mut merge = Merge::start("c", &cut(&groups), false);
        let mut expected = Vec::new();
        let mut events = vec![merge.event(EventKind::Progress)];
        for (id, owner, next) in [(1, 0, 1), (2, 1, 0), (3, 0, 2), (4, 2, 0)] {
            groups[owner as usize].run_all(vec![set("a", "x"), delete("a"), set("a", &id.to_string())]);
            expected.extend(["put a=x".to_owned(), "delete a".to_owned(), format!("put a={id}")]);
            migrate(&mut groups, id, owner, next);
        }
        for (group, limit) in reads {
            let key = cursor_key("secret");
            let text = events.last().unwrap().cursor.encode(&key);
            merge = Merge::resume("c", WatchCursor::decode(&text, "c", &key).unwrap()).unwrap();
            feed(&mut merge, &groups[group], limit, &mut events);
            feed(&mut merge, &groups[group], limit, &mut events);
        }
        let mut versions = BTreeMap::new();
        for event in &events {
            if let EventKind::Change(change) = &event.kind {
                prop_assert!(versions.insert(&change.key, change.version) < Some(change.version));
            }
        }
        prop_assert_eq!(drain(&mut merge, &groups, events), expected);
    }
}
