//! Tests for the life cycle of collections, covering their rows, counters and space usage.

use super::*;
use crate::kv::txn::collection::{GUARD_RETENTION_MS, MIN_GUARDED_ROWS};
use std::collections::BTreeSet;

fn members(count: usize) -> Vec<Blob> {
    (0..count).map(|number| format!("member {number}").into()).collect()
}

fn add(name: &str, count: usize) -> Command {
    SetCommand::Add { key: key(name), members: members(count) }.into()
}

/// Returns a command that fills a hash with values large enough to be stored in the value log.
fn fill_hash(name: &str, count: usize) -> Command {
    let pairs = members(count).into_iter().map(|field| (field, vec![7; 600].into())).collect();
    HashCommand::Set { key: key(name), pairs, reply_ok: false }.into()
}

/// Checks that the row counts in each collection header are correct. Returns the number of member rows that do not
/// belong to any collection.
fn orphans(group: &Group) -> usize {
    group.check_counts();
    let rows = group.rows();
    let mut members: Vec<_> = rows.keys().filter_map(|row| keys::decode_member(row)).collect();
    let mut bytes = 0;
    for (row, value) in &rows {
        let Some(name) = keys::record_key(row) else { continue };
        let meta = crate::store::record::decode_meta(value).unwrap().0;
        bytes += name.len() as u64 + meta.stored_size();
        let Some(collection) = meta.collection else { continue };
        for space in keys::Space::ALL {
            let (before, owner) = (members.len(), (space, keys::slot_of(row).unwrap(), collection.id));
            members.retain(|(space, slot, id, _)| (*space, *slot, *id) != owner);
            assert_eq!((before - members.len()) as u64, collection.rows[space as usize]);
        }
    }
    assert_eq!(group.machine.publish().counters.bytes, bytes);
    members.len()
}

#[test]
fn small_collection_is_deleted_inline() {
    let mut group = Group::new();
    group.multi([fill_hash("a", 50), fill_hash("b", 50), delete("b")]).unwrap();
    group.run(delete("a"));
    assert_eq!((orphans(&group), group.machine.publish().counters.unreferenced), (0, 0));
}

#[test]
fn large_collection_is_deleted_in_the_background() {
    for removal in [delete("a"), set("a", "v"), expire("a", 10), copy("other", "a"), rename("other", "a")] {
        for fill in [add("a", 1000), fill_hash("a", 1000)] {
            let mut group = Group::with_config(Config { step_rows: 64, ..Config::default() });
            group.multi([fill, fill_hash("other", 5)]).unwrap();
            group.run(removal.clone());
            assert!(group.entry_bytes < 10_000);
            group.clean_up_after(1000);
            group.clean_up_after(1000);
            let counters = group.machine.publish().counters;
            assert_eq!(
                (orphans(&group), counters.unreferenced, counters.unreferenced_bytes),
                (0, 0, 0),
                "{removal:?}"
            );
        }
    }
}

#[test]
fn guards_are_invisible_and_outlive_the_members() {
    let count = MIN_GUARDED_ROWS as usize;
    let remove_all = HashCommand::Delete { key: key("a"), fields: members(count) }.into();
    let pairs = members(count).into_iter().map(|field| (field, "v".into())).collect();
    let fill: Command = HashCommand::Set { key: key("a"), pairs, reply_ok: false }.into();
    for removal in [delete("a"), remove_all] {
        let mut group = Group::new();
        group.multi([fill.clone(), copy("a", "b")]).unwrap();
        let Reply::Array(fields) = group.run(HashCommand::Fields(key("b"))) else { panic!() };
        assert!(fields.len() == count && !fields.contains(&Reply::Bytes(Blob::default())));
        group.multi([removal, delete("b")]).unwrap();
        group.clean_up_after(1000);
        group.clean_up_after(GUARD_RETENTION_MS - 1000);
        assert_eq!((orphans(&group), group.machine.publish().counters.unreferenced_bytes), (4, 0));
        group.clean_up_after(1000);
        assert_eq!((orphans(&group), group.machine.publish().counters.unreferenced), (0, 0));
    }
}

#[test]
fn flush_removes_members_and_garbage_but_not_the_uploads_of_other_databases() {
    let flush = |database| KeyspaceCommand::Flush { database };
    let mut group = Group::new();
    group.multi([add("a", 1000), delete("a"), fill_hash("b", 1000)]).unwrap();
    assert_eq!(group.run(flush(Some(0))), Reply::Flushed(SlotSet::all()));
    assert_eq!((orphans(&group), group.machine.publish().counters.unreferenced_bytes), (0, 0));

    let (key, upload) = (Key::new(1, "large".into()).unwrap(), UploadId::default());
    group.run(add("a", 1));
    group.run(UploadCommand::put_chunk(key, upload, 0, "x".into()));
    assert_eq!(group.run(flush(Some(0))), Reply::Flushed(SlotSet::default()));
    assert_eq!(group.machine.publish().counters.unreferenced, 1);
    assert_eq!(group.run(flush(None)), Reply::Flushed(SlotSet::all()));
    assert_eq!(orphans(&group), 0);
}

#[test]
fn recreated_key_does_not_see_old_members() {
    let mut group = Group::new();
    group.multi([add("a", 1000), delete("a"), add("a", 200)]).unwrap();
    assert_eq!(orphans(&group), 1000);
    group.clean_up_after(1000);
    assert_eq!(orphans(&group), 0);
    let Reply::Set(members) = group.run(SetCommand::Members(key("a"))) else { panic!() };
    assert_eq!(members.len(), 200);
}

#[test]
fn rename_rewrites_members_only_across_slots() {
    let mut group = Group::new();
    group.run(fill_hash("{a}1", 300));
    let contents = group.run(HashCommand::GetAll(key("{a}1")));
    group.run(rename("{a}1", "{a}2"));
    assert!(group.entry_bytes < 1000);
    group.multi([rename("{a}2", "b"), copy("b", "c"), delete("b")]).unwrap();
    group.clean_up_after(1000);
    assert_eq!((group.run(HashCommand::GetAll(key("c"))), orphans(&group)), (contents, 0));
}

#[test]
fn scan_returns_each_member_once() {
    let mut group = Group::new();
    group.run(add("a", 500));
    let (mut cursor, mut seen) = (0, BTreeSet::new());
    loop {
        let options = ScanOptions { cursor, pattern: None, count: 7 };
        let Reply::Array(page) = group.run(SetCommand::Scan { key: key("a"), options }) else { panic!() };
        let [Reply::Bytes(next), Reply::Array(members)] = &page[..] else { panic!() };
        assert!(members.len() <= 7 && members.iter().all(|member| seen.insert(format!("{member:?}"))));
        cursor = parse_integer(next).unwrap() as u64;
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(seen.len(), 500);
}

#[test]
fn srandmember_rejects_a_huge_count() {
    let mut group = Group::new();
    group.run(add("a", 3));
    let command = SetCommand::Random { key: key("a"), count: Some(-i64::MAX) };
    assert_eq!(group.transact(Transaction::single(command)).unwrap_err().code(), ErrorCode::RequestTooLarge);
}

#[test]
fn collections_migrate_with_their_garbage() {
    let (mut source, mut target) = (Group::new(), Group::new());
    source.multi([fill_hash("a", 200), add("b", 300), add("c", 3), add("d", 500), delete("d")]).unwrap();
    let rows = source.rows().into_iter().filter(|(row, _)| keys::kind_of(row).unwrap().migrates);
    let rows = rows.map(|(row, value)| migration::MigratedRow { row, value: Some(value.into()) }).collect();
    let slots = SlotSet::all();
    let (begin, freeze) =
        (migration::Step::Begin { id: 1, slots: slots.clone(), to: 1 }, migration::Step::Freeze(1));
    for step in [begin, freeze, migration::Step::Finish(1), migration::Step::Purge] {
        target.run(migrate(step));
    }
    let ((at, next), last) = (Default::default(), Some(source.machine.publish().counters.version));
    let clock = source.clock;
    let import =
        migration::Import { id: 2, slots, to: 0, at, next, rows, clock, last, source: Default::default() };
    target.run(migrate(migration::Step::Import(import)));
    assert_eq!(orphans(&target), 500);
    target.clean_up_after(1000);
    assert_eq!(orphans(&target), 0);
    let reads: [Command; 3] = [
        HashCommand::GetAll(key("a")).into(),
        SetCommand::Members(key("b")).into(),
        SetCommand::Members(key("c")).into(),
    ];
    assert_eq!(source.multi(reads.clone()).unwrap(), target.multi(reads).unwrap());

    let begin = migration::Step::Begin { id: 3, slots: SlotSet::all(), to: 1 };
    for step in [begin, migration::Step::Freeze(3), migration::Step::Finish(3)] {
        source.run(migrate(step));
    }
    let after_migration = source.rows();
    source.clean_up_after(1000);
    assert!(source.rows() == after_migration, "cleanup must skip slots that are not served");
    source.run(migrate(migration::Step::Purge));
    assert_eq!((orphans(&source), source.machine.publish().counters.keys), (0, 0));
}
