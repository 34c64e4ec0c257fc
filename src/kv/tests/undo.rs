//! The digests and guards on which `catstore undo` relies.

use super::*;
use crate::api::KeyType;
use crate::kv::dump::state;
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
