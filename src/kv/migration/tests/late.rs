//! Tests for delayed steps, delayed requests, and clock skew between the groups.

use super::*;
use crate::kv::model::migrations::{TargetState, TransferPosition};

/// A node stalls while it holds a request. The client retries through another node and moves on.
#[test]
fn a_delayed_request_is_not_executed_again_by_the_new_owner() {
    let stays = SlotSet::all().difference(&half());
    let request = |session: u64, number: u64, slots: &SlotSet| {
        delete(&keys_in(slots.clone()).next().unwrap()).with_id(Some(format!("{session:032x}:{number}")))
    };
    let mut pair = Pair::new(1);
    pair.target.clock = 20 * 60_000;
    pair.source.execute_all(vec![request(7, 5, &half()), request(7, 6, &stays)]);
    pair.start_migration(1, half());
    pair.run(false, |pair| {
        let migrations = pair.target.published().control.migrations.clone();
        migrations
            .active_incoming()
            .is_some_and(|incoming| matches!(incoming.at, TransferPosition::Changes(_)))
    });
    // The copy is complete, so this session can only reach the target through the outbox.
    pair.source.execute_all(vec![request(8, 5, &half()), request(8, 6, &stays)]);
    pair.finish();
    // By the source's clock, the sessions would be old enough to be removed.
    pair.target.clean_up();
    for session in [7, 8] {
        let superseded = pair.source.execute(request(session, 4, &stays));
        assert!(superseded.is_err());
        assert_eq!(pair.target.execute(request(session, 5, &half())), superseded);
        assert_eq!(pair.target.execute(request(session, 7, &half())), Ok(Reply::Integer(0)));
    }
}

/// A group's clock stops while it has no leader.
#[test]
fn a_ttl_is_not_shortened_by_downtime_of_the_source() {
    const MINUTE: u64 = 60_000;
    let mut pair = Pair::new(5);
    let key = keys_in(half()).next().unwrap();
    pair.start_migration(1, half());
    pair.run(false, |pair| pair.target.published().control.migrations.active_incoming().is_some());
    pair.target.clock += 5 * MINUTE;
    pair.source.execute(put(&key, b"v", Some(10 * MINUTE))).unwrap();
    pair.finish();
    let row = &pair.target.records()[&keys::record(&key)];
    let left = record::decode_meta(row).unwrap().0.expires.unwrap() - pair.target.clock;
    assert!((9 * MINUTE..=10 * MINUTE).contains(&left), "{left} ms are left");
}

#[test]
fn keys_that_expired_at_the_source_do_not_reappear_at_the_target() {
    let mut pair = Pair { lossy: false, ..Pair::new(5) };
    // More keys expire before the migrating key than one step can remove.
    let keys = keys_in(SlotSet::all().difference(&half())).take(4100);
    pair.source.execute_all(keys.map(|key| put(&key, b"v", Some(60_000))).collect());
    pair.source.execute(put(&keys_in(half()).next().unwrap(), b"v", Some(60_000))).unwrap();
    pair.start_migration(1, half());
    pair.run(false, |pair| !pair.target.records().is_empty());
    pair.source.clock += 60_000;
    pair.finish();
    assert!(pair.target.records().keys().all(|row| row[1..].starts_with(b"key")), "only later writes remain");
}

#[test]
#[ignore = "make test-all"]
fn a_purge_of_long_keys_is_split_into_steps_that_fit_an_entry() {
    let mut pair = Pair { lossy: false, ..Pair::new(5) };
    let long_key = |number: u32| format!("{number:04096}").into_bytes();
    pair.source.execute_all((0..4000).map(|number| put(&long_key(number), b"v", Some(1 << 40))).collect());
    for step in [Step::Begin { id: 1, slots: SlotSet::all(), to: 1 }, Step::Freeze(1), Step::Finish(1)] {
        pair.source.step(step);
    }
    while pair.source.published().control.migrations.needs_purge() {
        pair.source.step(Step::Purge);
    }
    assert!(pair.source.records().is_empty());
    pair.source.check();
}

#[test]
fn late_steps_change_nothing() {
    let mut pair = Pair::new(3);
    pair.lossy = false;
    (0..50).for_each(|_| pair.write());
    pair.start_migration(1, half());
    pair.finish();
    let slots = half();
    let import = |at: TransferPosition, last| Import {
        is_archived: false,
        whole_uses: Vec::new(),
        source: Default::default(),
        id: 1,
        slots: slots.clone(),
        to: 1,
        next: at.clone(),
        at,
        rows: Vec::new(),
        clock: 1 << 40,
        last,
        databases: Vec::new(),
    };
    let late = [
        Step::Import(import(TransferPosition::default(), None)),
        Step::Import(import(TransferPosition::Changes(0), Some(1 << 40))),
        Step::Abort(1),
    ];
    for step in late {
        let before = pair.target.published();
        assert_eq!(pair.target.step(step), Reply::Migration(TargetState::Owned));
        let after = pair.target.published();
        assert_eq!((before.control, before.counters.version), (after.control, after.counters.version));
    }
    for step in [
        Step::Begin { id: 1, slots: slots.clone(), to: 1 },
        Step::Begin { id: 2, slots, to: 1 },
        Step::Cancel(1),
        Step::Purge,
    ] {
        let before = pair.source.published();
        assert_eq!(pair.source.step(step), Reply::Ok);
        assert_eq!(before.control, pair.source.published().control);
    }
    pair.check();
}
