//! Migrations that race with the mark of database 0.

use super::*;
use crate::api::slots::database_slots;
use crate::kv::types::key::KeyCommand;

/// Returns a transaction on two slots that are not in [`half`].
fn use_as_a_whole() -> Transaction {
    let keys = keys_in(database_slots(0).difference(&half())).take(2);
    Transaction::atomic(keys.map(|key| KeyCommand::Exists(vec![stored_key(&key)]).into()))
}

#[test]
fn a_transaction_that_has_worked_is_never_followed_by_a_split() {
    let mut phases = Vec::new();
    for steps in 0.. {
        let mut pair = Pair::new(1);
        (0..5).for_each(|_| pair.write());
        pair.start_migration(1, half());
        (0..steps).for_each(|_| pair.step_migrator());
        let phase = pair.source.published().control.migrations.outgoing.as_ref().map(|out| out.phase);
        if phases.contains(&Some(OutPhase::Frozen)) && phase != Some(OutPhase::Frozen) {
            break;
        }
        phases.push(phase);
        let result = pair.source.execute(use_as_a_whole());
        if phase == Some(OutPhase::Frozen) {
            assert_eq!(result, Err(ErrorCode::Migrating));
            continue;
        }
        result.unwrap();
        // The migrator may have decided on this before the mark arrived.
        pair.source.step(Step::Freeze(1));
        assert!(!pair.source.published().control.migrations.has_frozen_slots());
        pair.finish();
        pair.check();
        assert!(pair.source.published().slots.is_whole(0));
    }
    assert!(phases.contains(&None) && phases.contains(&Some(OutPhase::Transferring)));
}

#[test]
fn the_mark_survives_a_clear_and_moves_with_the_database() {
    let mut pair = Pair::new(1);
    let marks =
        |pair: &Pair| [&pair.source, &pair.target].map(|group| group.published().control.whole_uses.len());
    pair.source.execute(use_as_a_whole()).unwrap();
    pair.source.execute(Transaction::single(KeyspaceCommand::Clear)).unwrap();
    pair.start_migration(1, database_slots(1));
    pair.finish();
    assert_eq!(marks(&pair), [1, 0]);
    pair.start_migration(2, database_slots(0));
    pair.finish();
    assert_eq!(marks(&pair), [0, 1]);
}
