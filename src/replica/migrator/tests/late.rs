//! What comes late: steps of a migration that is over, and requests whose slot has moved meanwhile.

use super::*;
use crate::replica::sessions::LastRequest;

/// A node was stopped while it had the request of a client, who had it executed through another one and went on.
#[test]
fn a_request_that_hung_while_its_slot_moved_is_not_taken_for_new() {
    let key = |slots: &SlotSet| {
        let keys = (0..).map(|number| format!("key {number}").into_bytes());
        keys.into_iter().find(|key| slots.contains(crate::cluster::slots::slot(key))).unwrap()
    };
    let stays = SlotSet::from_spans([SlotSpan { first: 0, last: 8191 }]);
    let delete = |session: u64, number: u64, slots: &SlotSet| {
        let command = Command::Delete { key: key(slots), condition: Condition::Any };
        Request { id: Some(format!("{session:032x}:{number}")), command }
    };
    let mut pair = Pair::new(1);
    pair.target.clock = 20 * 60_000;
    pair.source.apply(delete(7, 5, &half()));
    pair.source.apply(delete(7, 6, &stays));
    pair.order(1, half());
    pair.run(false, |pair| {
        let migrations = pair.target.published().migrations;
        migrations.taking().is_some_and(|taking| matches!(taking.at, TransferPosition::Changes(_)))
    });
    // The copy is over: these are in the outbox or nowhere.
    pair.source.apply_all(&[delete(8, 5, &half()), delete(8, 6, &stays)]);
    pair.finish();
    for session in [7, 8] {
        assert_eq!(pair.target.apply(delete(session, 5, &half())), Reply::RequestIdPassed);
        let row = pair.target.rows.get(&keys::session(&u128::from(session).to_be_bytes())).unwrap().unwrap();
        let at = LastRequest::decode(&row).unwrap().at;
        assert!(at >= 20 * 60_000, "{at}: it counts as idle by the target's clock");
        assert_eq!(pair.target.apply(delete(session, 7, &half())), Reply::Absent);
        assert_eq!(pair.source.apply(delete(session, 4, &stays)), Reply::RequestIdPassed);
    }
}

/// The clock of a group stands still while nobody leads it.
#[test]
fn a_time_to_live_does_not_end_early_because_the_source_was_down_while_it_moved() {
    const MINUTE: u64 = 60_000;
    let mut pair = Pair::new(5);
    let key = (0..).map(|number: u64| number.to_string().into_bytes());
    let key = key.into_iter().find(|key| half().contains(crate::cluster::slots::slot(key))).unwrap();
    let put = Put {
        key: key.clone(),
        checksum: record::checksum(b"v"),
        value: b"v".to_vec().into(),
        content_type: String::new(),
        ttl: Some(10 * MINUTE),
        condition: Condition::Any,
    };
    pair.order(1, half());
    pair.run(false, |pair| pair.target.published().migrations.taking().is_some());
    pair.target.clock += 5 * MINUTE;
    pair.source.apply(Request { id: None, command: Command::Put(put) });
    pair.finish();
    let row = pair.target.rows.get(&keys::record(&key)).unwrap().expect("it has moved");
    let left = record::decode_meta(&row).unwrap().0.expires.unwrap() - pair.target.clock;
    assert!((9 * MINUTE..=10 * MINUTE).contains(&left), "{left} ms are left");
}

#[test]
fn keys_that_expired_at_the_source_do_not_reappear_at_the_target() {
    let mut pair = Pair::new(5);
    pair.lossy = false;
    // The migrating key expires after more keys than one sweep removes.
    let moves = |key: &Vec<u8>| half().contains(crate::cluster::slots::slot(key));
    let names = || (0u32..).map(|number| number.to_string().into_bytes());
    let keys = names().filter(|key| !moves(key)).take(4100);
    let put = |key| {
        let (value, checksum) = (b"v".to_vec().into(), record::checksum(b"v"));
        let (content_type, ttl) = (String::new(), Some(60_000));
        let put = Put { key, checksum, value, content_type, ttl, condition: Condition::Any };
        Request { id: None, command: Command::Put(put) }
    };
    pair.source.apply_all(&keys.map(put).collect::<Vec<_>>());
    pair.source.apply(put(names().find(moves).unwrap()));
    pair.order(1, half());
    pair.run(false, |pair| !pair.target.records().is_empty());
    pair.source.clock += 60_000;
    pair.finish();
    assert!(pair.target.records().keys().all(|row| row[1..].starts_with(b"key")), "only later writes remain");
}

#[test]
fn what_comes_late_changes_nothing() {
    let mut pair = Pair::new(3);
    pair.lossy = false;
    (0..50).for_each(|_| pair.write());
    pair.order(1, half());
    pair.finish();
    let slots = half();
    let import = |at: TransferPosition, last| Import {
        id: 1,
        slots: slots.clone(),
        to: 1,
        next: at.clone(),
        at,
        rows: Vec::new(),
        clock: 1 << 40,
        last,
    };
    let late = [
        MigrationStep::Import(import(TransferPosition::default(), None)),
        MigrationStep::Import(import(TransferPosition::Changes(0), Some(1 << 40))),
        MigrationStep::Abort(1),
    ];
    for step in late {
        let before = pair.target.published();
        assert_eq!(pair.target.step(step), Reply::MigrationTarget(TargetWord::Owned));
        let after = pair.target.published();
        assert_eq!((before.migrations, before.counters.version), (after.migrations, after.counters.version));
    }
    for step in [
        MigrationStep::Begin { id: 1, slots: slots.clone(), to: 1 },
        MigrationStep::Begin { id: 2, slots, to: 1 },
        MigrationStep::Cancel(1),
        MigrationStep::Purge,
    ] {
        let before = pair.source.published();
        assert_eq!(pair.source.step(step), Reply::MigrationNoted);
        assert_eq!(before.migrations, pair.source.published().migrations);
    }
    pair.check();
}
