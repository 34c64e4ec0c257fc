//! The digests and guards on which `catstore undo` relies.

use super::*;
use crate::api::KeyType;
use crate::kv::history::state;
use crate::kv::model::entry::ReadUpTo;
use crate::kv::types::archive::{HoldAction, HoldCommand};
use crate::kv::types::undo::{ElementState, Guard, KeyState, UndoCommand};

/// Runs Redis commands that are separated by semicolons, and returns the state of the key `k`.
fn state_after(group: &mut Group, commands: &str) -> Option<KeyState> {
    for command in commands.split("; ") {
        let arguments: Vec<bytes::Bytes> = command.split(' ').map(|word| word.to_owned().into()).collect();
        group.multi(parse_replicated(0, &arguments).unwrap()).unwrap();
    }
    state::key_state(&group.snapshot(), b"k").unwrap()
}

fn guarded_write(guard: &Guard) -> Transaction {
    let require = UndoCommand::Require(key("k"), guard.clone());
    Transaction::atomic([
        require.into(),
        set("other", "1"),
        UndoCommand::Tag(entry::UndoTag { id: 7, since: 0, is_of_deletions: false }).into(),
    ])
}

fn holds(group: &mut Group, guard: &Guard) -> bool {
    let Err(error) = group.transact(guarded_write(guard)) else { return true };
    assert_eq!((error.code(), group.entry_bytes), (ErrorCode::ConditionFailed, 0));
    false
}

#[test]
fn digest_depends_on_the_value_and_not_on_its_storage() {
    let long = "x".repeat(2 * MIB);
    let cases: [(&str, &str, bool); 9] = [
        ("HSET k a 1 b 2", &format!("HSET k c {long} b 2 a 1; HDEL k c"), true),
        ("HSET k a 1", "HSETEX k EX 99 FIELDS 1 a 1; EXPIRE k 99", true),
        (&format!("SET k {long}y"), &format!("SETRANGE k 0 {long}; APPEND k y"), true),
        (&format!("SET k {long}y"), &format!("SET k {long}z"), false),
        ("HSET k a 1 b 2", "HSET k a 2 b 1", false),
        ("RPUSH k a b", "RPUSH k b a", false),
        ("RPUSH k a", "SADD k a", false),
        ("ZADD k 1 a", "ZADD k 2 a", false),
        ("XADD k 1-1 a b", "XADD k 1-1 a b; XGROUP CREATE k g 0", false),
    ];
    for (first, second, is_equal) in cases {
        let states = [first, second].map(|commands| state_after(&mut Group::new(), commands).unwrap());
        assert_eq!(states[0].has_value_of(&states[1]), is_equal, "{second:.40}");
    }
}

#[test]
fn guard_fails_only_if_what_it_compares_has_changed() {
    for (change, expected) in [
        ("SET other 1", [false, true, true, true, true, true]),
        ("EXPIRE k 200", [false, false, true, false, true, true]),
        ("HSET k b 1", [false, false, false, true, true, false]),
        ("HSET k a 2", [false, false, false, true, false, true]),
        ("DEL k; SADD k a", [false; 6]),
        ("DEL k", [true, false, false, false, false, false]),
    ] {
        let mut group = Group::new();
        let hash = state_after(&mut group, "HSET k a 1; EXPIRE k 100").unwrap();
        let field = state::element(&group.snapshot(), b"k", b"a").unwrap().as_ref().map(ElementState::of);
        let guards = [
            Guard::Absent,
            Guard::Version(hash.version),
            Guard::of(&hash),
            Guard::Deadline(hash.expires_at_ms),
            Guard::Element { key_type: KeyType::Hash, name: "a".into(), state: field },
            Guard::Element { key_type: KeyType::Hash, name: "b".into(), state: None },
        ];
        state_after(&mut group, change);
        assert_eq!(guards.map(|guard| holds(&mut group, &guard)), expected, "{change}");
    }
}

#[test]
fn undo_shares_its_entry_with_no_other_write() {
    let mut group = Group::new();
    let plain = Transaction::single(set("a", "1"));
    let undo = guarded_write(&Guard::Absent);
    assert_eq!(group.submit(&pipeline([plain.clone(), undo.clone()])).results.len(), 1);
    assert_eq!(group.submit(&pipeline([undo, plain])).results.len(), 1);
}

/// Returns a group that is being archived, and how far an undo has read it.
fn archived_group(commands: &str) -> (Group, ReadUpTo) {
    let mut group = Group::new();
    group.run(InternalCommand::Configure(GroupSettings {
        cluster_version: crate::version::NEWEST_VERSION,
        policies: Default::default(),
    }));
    group.run(KeyspaceCommand::Hold(Box::new(HoldCommand { archiver: 1, action: HoldAction::Renew })));
    state_after(&mut group, commands);
    let Counters { index, version, .. } = group.machine.publish().counters;
    (group, ReadUpTo { group: 0, index, version })
}

/// Returns whether an undo could execute the Redis `command`.
fn put_back(group: &mut Group, guard: Guard, read: ReadUpTo, command: &str) -> bool {
    let mut undo = guarded_write(&Guard::Unwithdrawn(Box::new(guard), read));
    let arguments: Vec<bytes::Bytes> = command.split(' ').map(|word| word.to_owned().into()).collect();
    undo.commands[1] = parse_replicated(0, &arguments).unwrap().unwrap();
    group.transact(undo).map_err(|error| assert_eq!(error.code(), ErrorCode::ConditionFailed)).is_ok()
}

#[test]
fn write_brings_back_nothing_that_was_removed_after_the_undo_read_the_log() {
    let lacks = || Guard::Lacks(KeyType::Hash, vec!["a".into(), "b".into()]);
    let element = || Guard::Element { key_type: KeyType::Hash, name: "a".into(), state: None };
    // The state that the undo has read, what follows, its write, and the result unless the write fails.
    for (before, later, guard, write, expected) in [
        ("SET x 1", "DEL x", Guard::Absent, "SET k 1", Some("SET k 1")),
        ("SET x 1", "DEL k", Guard::Absent, "SET k 1", None),
        ("SET x 1", "SET k 2; DEL k", Guard::Absent, "SET k 1", None),
        ("SET x 1", "SET k 2; RENAME k x", Guard::Absent, "SET k 1", None),
        ("SET x 1", "HDEL k a; HDEL x b", Guard::Absent, "HSET k a 1 b 1", Some("HSET k b 1")),
        ("SET x 1", "SREM k a; SREM k c", Guard::Absent, "SADD k a b c", Some("SADD k b")),
        (
            "SET x 1",
            "ZREM k c; ZREMRANGEBYSCORE k -inf (2",
            Guard::Absent,
            "ZADD k 1 a 2 b 3 c",
            Some("ZADD k 2 b"),
        ),
        ("SET x 1", "ZREMRANGEBYLEX k [b +", Guard::Absent, "ZADD k 0 a 0 b 0 c", Some("ZADD k 0 a")),
        ("HSET k c 1 d 1", "HDEL k a c; HSET k c 2", lacks(), "HSET k a 1 b 1", Some("HSET k b 1 c 2 d 1")),
        ("HSET k c 1", "HDEL k a", element(), "HSET k a 1", None),
        ("HSET k c 1", "HDEL k b", element(), "HSET k a 1", Some("HSET k a 1 c 1")),
    ] {
        let (mut group, read) = archived_group(before);
        state_after(&mut group, later);
        assert_eq!(put_back(&mut group, guard, read, write), expected.is_some(), "{later}");
        if let Some(expected) = expected {
            let found = state_after(&mut group, "SET x 1").unwrap();
            assert!(found.has_value_of(&state_after(&mut Group::new(), expected).unwrap()), "{later}");
        }
    }
}

#[test]
fn write_fails_if_the_leader_cannot_know_what_was_removed() {
    let (mut group, read) = archived_group("SET x 1");
    assert!(!put_back(&mut group, Guard::Absent, ReadUpTo { group: 1, ..read }, "SET k 1"));
    state_after(&mut group, "HDEL k a");
    for _ in 0..5 {
        state_after(&mut group, &format!("HDEL y {}", "a".repeat(MIB)));
    }
    assert!(!put_back(&mut group, Guard::Absent, read, "HSET k a 1"));
}
