//! Tests of the migration and drain commands.

use super::*;
use crate::api::RemovalReason;
use crate::api::SlotSpan;
use crate::api::slots::SLOT_COUNT;

fn set(first: u16, last: u16) -> SlotSet {
    SlotSet::from_spans([SlotSpan { first, last }])
}

/// Returns three single-member groups, the first of which owns every slot.
fn three_groups() -> Topology {
    let mut topology = topology();
    for (uuid, port) in [("a", 3001), ("b", 3002), ("c", 3003)] {
        register(&mut topology, request(uuid, port, 1), &[]).unwrap();
    }
    topology
}

fn start(topology: &mut Topology, from: u32, to: u32, slots: SlotSet) -> Result<u64, String> {
    match run(topology, &TopologyCommand::StartMigration { from, to, slots })? {
        TopologyReply::MigrationStarted { id } => Ok(id),
        other => panic!("not a migration: {other:?}"),
    }
}

fn run_done(topology: &mut Topology, command: TopologyCommand) -> Result<(), String> {
    run(topology, &command).map(|reply| assert_eq!(reply, TopologyReply::Done))
}

#[test]
fn migration_lifecycle() {
    let mut topology = three_groups();
    assert_rejected(start(&mut topology, 0, 7, set(0, 9)), "there is no group 7: active groups: 0, 1, 2");
    assert_rejected(start(&mut topology, 1, 2, set(0, 9)), "group 1 does not own slot 0");
    assert_rejected(start(&mut topology, 0, 0, set(0, 9)), "two different groups");
    assert_rejected(start(&mut topology, 0, 1, SlotSet::default()), "two different groups");
    assert_eq!(start(&mut topology, 0, 1, set(0, 9)), Ok(1));
    assert_rejected(start(&mut topology, 0, 2, set(10, 19)), "groups 0 and 1 are busy with migration 1");
    assert_eq!((topology.slots.owner(3), topology.view().migrations.len()), (Some(0), 1));
    let switched = || TopologyCommand::MigrationSwitched { id: 1 };
    run_done(&mut topology, switched()).unwrap();
    assert_eq!((topology.slots.count(1), topology.migrations[&1].switched), (10, true));
    let epoch = topology.epoch;
    run_done(&mut topology, switched()).unwrap();
    assert_eq!(topology.epoch, epoch, "the command is idempotent");
    assert_rejected(
        run_done(&mut topology, TopologyCommand::CancelMigration { id: 1 }),
        "cannot be cancelled",
    );
    let finished = || TopologyCommand::MigrationDone { id: 1, aborted: false };
    run_done(&mut topology, finished()).unwrap();
    run_done(&mut topology, finished()).unwrap();
    run_done(&mut topology, switched()).unwrap();
    assert_rejected(
        run_done(&mut topology, TopologyCommand::CancelMigration { id: 1 }),
        "has already finished",
    );
    assert_rejected(
        run_done(&mut topology, TopologyCommand::MigrationDone { id: 2, aborted: true }),
        "no migration 2",
    );
    assert_eq!((topology.migrations.len(), topology.view().next_migration_id), (0, 2));
    // Finishing a migration transfers the slots even if the switch was never reported.
    assert_eq!(start(&mut topology, 0, 2, set(10, 29)), Ok(2));
    run_done(&mut topology, TopologyCommand::MigrationDone { id: 2, aborted: false }).unwrap();
    assert_eq!(topology.slots.count(2), 20);
}

#[test]
fn cancelled_migration_leaves_slots_with_the_source() {
    let mut topology = three_groups();
    start(&mut topology, 0, 1, set(0, 9)).unwrap();
    run_done(&mut topology, TopologyCommand::CancelMigration { id: 1 }).unwrap();
    run_done(&mut topology, TopologyCommand::CancelMigration { id: 1 }).unwrap();
    assert!(topology.view().migrations[0].cancelled);
    run_done(&mut topology, TopologyCommand::MigrationDone { id: 1, aborted: true }).unwrap();
    assert_eq!(topology.slots.count(0), SLOT_COUNT);
    // The cancellation comes too late: the target already owns the slots.
    start(&mut topology, 0, 1, set(0, 9)).unwrap();
    run_done(&mut topology, TopologyCommand::CancelMigration { id: 2 }).unwrap();
    run_done(&mut topology, TopologyCommand::MigrationSwitched { id: 2 }).unwrap();
    assert!(!topology.migrations[&2].cancelled);
    // The target then restarts from an older replica and loses them.
    run_done(&mut topology, TopologyCommand::MigrationDone { id: 2, aborted: true }).unwrap();
    assert_eq!(topology.slots.count(0), SLOT_COUNT);
}

#[test]
fn group_is_drained_and_dissolved() {
    let mut topology = three_groups();
    let drain = |group, undo| TopologyCommand::DrainGroup { group, undo };
    let drain_member = |index| TopologyCommand::DrainMember { index, accept_fewer_copies: true };
    assert_rejected(run_done(&mut topology, drain_member(0)), "`catstore drain --group 0` to migrate");
    start(&mut topology, 0, 1, set(0, 9)).unwrap();
    run_done(&mut topology, drain(1, false)).unwrap();
    assert!(topology.migrations[&1].cancelled, "a draining group receives no slots");
    run_done(&mut topology, TopologyCommand::MigrationDone { id: 1, aborted: true }).unwrap();
    assert_rejected(start(&mut topology, 0, 1, set(0, 9)), "group 1 is draining");
    run_done(&mut topology, drain(1, true)).unwrap();
    assert!(!topology.view().group(1).unwrap().draining);
    run_done(&mut topology, drain(0, false)).unwrap();
    assert_rejected(register(&mut topology, clone("d", 3004, 0), &[]), "catstore drain cancel 0");
    run_done(&mut topology, drain(1, false)).unwrap();
    assert_rejected(run_done(&mut topology, drain(2, false)), "no other group can take the slots of group 2");
    run_done(&mut topology, drain(1, true)).unwrap();
    assert_rejected(run_done(&mut topology, drain_member(0)), "still migrating its slots");
    start(&mut topology, 0, 1, SlotSet::all()).unwrap();
    run_done(&mut topology, TopologyCommand::MigrationSwitched { id: 2 }).unwrap();
    assert_rejected(run_done(&mut topology, drain_member(0)), "still migrating its slots");
    run_done(&mut topology, TopologyCommand::MigrationDone { id: 2, aborted: false }).unwrap();
    run_done(&mut topology, drain_member(0)).unwrap();
    run_done(&mut topology, drain_member(0)).unwrap();
    assert!(topology.group(0).dissolved && topology.view().group(0).unwrap().members.is_empty());
    assert_rejected(run_done(&mut topology, drain(0, true)), "group 0 was dissolved");
    assert_rejected(start(&mut topology, 1, 0, set(0, 9)), "group 0 was dissolved");
    assert_rejected(register(&mut topology, clone("d", 3004, 0), &[]), "group 0 of worker 0 was dissolved");
    assert_rejected(register(&mut topology, replace("d", 3004, 0), &[]), "group 0 was dissolved");
    assert_rejected(
        register(&mut topology, request("a", 3001, 2), &[]),
        "start a new worker with a new --data",
    );
    run(&mut topology, &set_replicas(2)).unwrap();
    assert_eq!(
        register(&mut topology, request("d", 3001, 1), &[]),
        Ok((3, 1, 0, false)),
        "the drained worker's address can be reused"
    );
}

#[test]
fn drained_member_is_removed_permanently() {
    let mut topology = group_of(3);
    run_done(&mut topology, TopologyCommand::DrainMember { index: 1, accept_fewer_copies: true }).unwrap();
    assert_eq!(topology.workers[&1].removal_reason, Some(RemovalReason::Drained));
    assert_eq!(topology.view().group(0).unwrap().removed, [1]);
    assert_rejected(
        run_done(&mut topology, TopologyCommand::DrainMember { index: 9, accept_fewer_copies: true }),
        "no worker 9 to drain",
    );
    assert_rejected(register(&mut topology, request("b", 3002, 2), &[]), "worker 1 was removed: drained");
}

#[test]
fn new_incarnation_cancels_incoming_but_not_outgoing_migrations() {
    let cancelled_by_promotion = |from, to| {
        let mut topology = group_of(3);
        register(&mut topology, request("x", 3009, 1), &[]).unwrap();
        if to == 0 {
            run_done(&mut topology, TopologyCommand::MigrationSwitched { id: 1 }).unwrap_err();
            start(&mut topology, 0, 3, SlotSet::all()).unwrap();
            run_done(&mut topology, TopologyCommand::MigrationDone { id: 1, aborted: false }).unwrap();
        }
        let id = start(&mut topology, from, to, set(0, 9)).unwrap();
        let health = group_health(&[0, 1, 2], &[(1, 9)]);
        run(&mut topology, &TopologyCommand::Promote { index: 1, health }).unwrap();
        topology.migrations[&id].cancelled
    };
    assert!(cancelled_by_promotion(3, 0));
    assert!(!cancelled_by_promotion(0, 3), "the target may already own the slots");
    // Resetting the target does not cancel a migration that has already switched.
    let mut topology = group_of(2);
    register(&mut topology, request("x", 3009, 1), &[]).unwrap();
    start(&mut topology, 0, 2, set(0, 9)).unwrap();
    run_done(&mut topology, TopologyCommand::MigrationSwitched { id: 1 }).unwrap();
    let lost = RegisterRequest { accept_data_loss: true, ..replace("y", 3010, 2) };
    run(&mut topology, &TopologyCommand::SetWorkerDead { index: 2, dead: true }).unwrap();
    assert_eq!(join(&mut topology, lost, &[], &group_health(&[2], &[])), Ok((3, 2, 1, true)));
    assert!(topology.migrations[&1].switched && !topology.migrations[&1].cancelled);
}

#[test]
fn rebalance_request_is_set_and_cleared() {
    let mut topology = three_groups();
    let options = Some(RebalanceOptions { accept_fewer_copies: true });
    run_done(&mut topology, TopologyCommand::Rebalance(options)).unwrap();
    let epoch = topology.epoch;
    run_done(&mut topology, TopologyCommand::Rebalance(options)).unwrap();
    assert_eq!((topology.requested_rebalance, topology.epoch), (options, epoch));
    run_done(&mut topology, TopologyCommand::Rebalance(None)).unwrap();
    assert_eq!(topology.requested_rebalance, None);
}
