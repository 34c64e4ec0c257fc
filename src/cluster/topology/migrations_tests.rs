//! Rules of migrations and of those who leave, one test each.

use super::tests::{
    assert_rejected, clone, group_health, group_of, join, register, replace, request, run, topology,
};
use super::*;
use crate::cluster::slot_migration::SlotSpan;
use crate::cluster::slots::SLOT_COUNT;

fn set(first: u16, last: u16) -> SlotSet {
    SlotSet::from_spans([SlotSpan { first, last }])
}

/// Three groups of one member; the first owns every slot.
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

fn done(topology: &mut Topology, command: TopologyCommand) -> Result<(), String> {
    run(topology, &command).map(|reply| assert_eq!(reply, TopologyReply::Done))
}

#[test]
fn a_migration_is_ordered_switches_and_is_over() {
    let mut topology = three_groups();
    assert_rejected(
        start(&mut topology, 0, 7, set(0, 9)),
        "there is no group 7: groups of this cluster: 0, 1, 2",
    );
    assert_rejected(start(&mut topology, 1, 2, set(0, 9)), "group 1 does not own slot 0");
    assert_rejected(start(&mut topology, 0, 0, set(0, 9)), "from one group to another");
    assert_rejected(start(&mut topology, 0, 1, SlotSet::default()), "from one group to another");
    assert_eq!(start(&mut topology, 0, 1, set(0, 9)), Ok(1));
    assert_rejected(start(&mut topology, 0, 2, set(10, 19)), "groups 0 and 1 are in migration 1");
    assert_eq!((topology.slots.owner(3), topology.view().migrations.len()), (Some(0), 1));
    let switched = || TopologyCommand::MigrationSwitched { id: 1 };
    done(&mut topology, switched()).unwrap();
    assert_eq!((topology.slots.count(1), topology.migrations[&1].switched), (10, true));
    let epoch = topology.epoch;
    done(&mut topology, switched()).unwrap();
    assert_eq!(topology.epoch, epoch, "a repeat changes nothing");
    assert_rejected(done(&mut topology, TopologyCommand::CancelMigration { id: 1 }), "have changed hands");
    let over = || TopologyCommand::MigrationDone { id: 1, aborted: false };
    done(&mut topology, over()).unwrap();
    done(&mut topology, over()).unwrap();
    done(&mut topology, switched()).unwrap();
    assert_rejected(done(&mut topology, TopologyCommand::CancelMigration { id: 1 }), "migration 1 is over");
    assert_rejected(
        done(&mut topology, TopologyCommand::MigrationDone { id: 2, aborted: true }),
        "no migration 2",
    );
    assert_eq!((topology.migrations.len(), topology.view().next_migration_id), (0, 2));
    // One that is over and was never heard to switch has switched.
    assert_eq!(start(&mut topology, 0, 2, set(10, 29)), Ok(2));
    done(&mut topology, TopologyCommand::MigrationDone { id: 2, aborted: false }).unwrap();
    assert_eq!(topology.slots.count(2), 20);
}

#[test]
fn a_migration_that_is_called_off_leaves_the_slots() {
    let mut topology = three_groups();
    start(&mut topology, 0, 1, set(0, 9)).unwrap();
    done(&mut topology, TopologyCommand::CancelMigration { id: 1 }).unwrap();
    done(&mut topology, TopologyCommand::CancelMigration { id: 1 }).unwrap();
    assert!(topology.view().migrations[0].cancelled);
    done(&mut topology, TopologyCommand::MigrationDone { id: 1, aborted: true }).unwrap();
    assert_eq!(topology.slots.count(0), SLOT_COUNT);
    // It came too late: the target has them.
    start(&mut topology, 0, 1, set(0, 9)).unwrap();
    done(&mut topology, TopologyCommand::CancelMigration { id: 2 }).unwrap();
    done(&mut topology, TopologyCommand::MigrationSwitched { id: 2 }).unwrap();
    assert!(!topology.migrations[&2].cancelled);
    // And has lost them again, because it was revived.
    done(&mut topology, TopologyCommand::MigrationDone { id: 2, aborted: true }).unwrap();
    assert_eq!(topology.slots.count(0), SLOT_COUNT);
}

#[test]
fn a_group_drains_and_is_dissolved() {
    let mut topology = three_groups();
    let drain = |group, undo| TopologyCommand::DrainGroup { group, undo };
    let leave = |index| TopologyCommand::DrainMember { index };
    assert_rejected(done(&mut topology, leave(0)), "catstore drain --group 0 moves its slots");
    start(&mut topology, 0, 1, set(0, 9)).unwrap();
    done(&mut topology, drain(1, false)).unwrap();
    assert!(topology.migrations[&1].cancelled, "it takes no slots");
    done(&mut topology, TopologyCommand::MigrationDone { id: 1, aborted: true }).unwrap();
    assert_rejected(start(&mut topology, 0, 1, set(0, 9)), "group 1 is draining");
    done(&mut topology, drain(1, true)).unwrap();
    assert!(!topology.view().group(1).unwrap().draining);
    done(&mut topology, drain(0, false)).unwrap();
    assert_rejected(register(&mut topology, clone("d", 3004, 0), &[]), "catstore drain --group 0 --undo");
    done(&mut topology, drain(1, false)).unwrap();
    assert_rejected(done(&mut topology, drain(2, false)), "no group that could take the slots of group 2");
    done(&mut topology, drain(1, true)).unwrap();
    assert_rejected(done(&mut topology, leave(0)), "still gives slots away");
    start(&mut topology, 0, 1, SlotSet::all()).unwrap();
    done(&mut topology, TopologyCommand::MigrationSwitched { id: 2 }).unwrap();
    assert_rejected(done(&mut topology, leave(0)), "still gives slots away");
    done(&mut topology, TopologyCommand::MigrationDone { id: 2, aborted: false }).unwrap();
    done(&mut topology, leave(0)).unwrap();
    done(&mut topology, leave(0)).unwrap();
    assert!(topology.group(0).dissolved && topology.view().group(0).unwrap().members.is_empty());
    assert_rejected(done(&mut topology, drain(0, true)), "group 0 was dissolved");
    assert_rejected(start(&mut topology, 1, 0, set(0, 9)), "group 0 was dissolved");
    assert_rejected(
        register(&mut topology, clone("d", 3004, 0), &[]),
        "worker 0 was removed: it left its group",
    );
    assert_rejected(register(&mut topology, replace("d", 3004, 0), &[]), "group 0 was dissolved");
    assert_rejected(
        register(&mut topology, request("a", 3001, 2), &[]),
        "start a new worker with a new --data",
    );
    let settings = Settings { replicas: 2, ..Settings::default() };
    run(&mut topology, &TopologyCommand::UpdateSettings(settings)).unwrap();
    assert_eq!(
        register(&mut topology, request("d", 3001, 1), &[]),
        Ok((3, 1, 0, false)),
        "its place is free"
    );
}

#[test]
fn a_member_leaves_its_group() {
    let mut topology = group_of(3);
    done(&mut topology, TopologyCommand::DrainMember { index: 1 }).unwrap();
    assert_eq!(topology.workers[&1].removal_reason.as_deref(), Some("it left its group"));
    assert_eq!(topology.view().group(0).unwrap().removed, [1]);
    assert_rejected(done(&mut topology, TopologyCommand::DrainMember { index: 9 }), "no worker 9 to drain");
    assert_rejected(
        register(&mut topology, request("b", 3002, 2), &[]),
        "worker 1 was removed: it left its group",
    );
}

#[test]
fn a_target_that_is_revived_takes_nothing_and_a_source_goes_on() {
    let revived = |from, to| {
        let mut topology = group_of(3);
        register(&mut topology, request("x", 3009, 1), &[]).unwrap();
        if to == 0 {
            done(&mut topology, TopologyCommand::MigrationSwitched { id: 1 }).unwrap_err();
            start(&mut topology, 0, 3, SlotSet::all()).unwrap();
            done(&mut topology, TopologyCommand::MigrationDone { id: 1, aborted: false }).unwrap();
        }
        let id = start(&mut topology, from, to, set(0, 9)).unwrap();
        let left = group_health(&[0, 1, 2], &[(1, 9)]);
        run(&mut topology, &TopologyCommand::Promote { index: 1, health: left }).unwrap();
        topology.migrations[&id].cancelled
    };
    assert!(revived(3, 0));
    assert!(!revived(0, 3), "its target may own the slots already");
    // One that has switched stays so.
    let mut topology = group_of(2);
    register(&mut topology, request("x", 3009, 1), &[]).unwrap();
    start(&mut topology, 0, 2, set(0, 9)).unwrap();
    done(&mut topology, TopologyCommand::MigrationSwitched { id: 1 }).unwrap();
    let lost = RegisterRequest { accept_data_loss: true, ..replace("y", 3010, 2) };
    run(&mut topology, &TopologyCommand::SetWorkerDead { index: 2, dead: true }).unwrap();
    assert_eq!(join(&mut topology, lost, &[], &group_health(&[2], &[])), Ok((3, 2, 1, true)));
    assert!(topology.migrations[&1].switched && !topology.migrations[&1].cancelled);
}

#[test]
fn a_rebalance_is_asked_for_and_over() {
    let mut topology = three_groups();
    let asked = Some(RebalanceOptions { accept_fewer_copies: true });
    done(&mut topology, TopologyCommand::Rebalance(asked)).unwrap();
    let epoch = topology.epoch;
    done(&mut topology, TopologyCommand::Rebalance(asked)).unwrap();
    assert_eq!((topology.requested_rebalance, topology.epoch), (asked, epoch));
    done(&mut topology, TopologyCommand::Rebalance(None)).unwrap();
    assert_eq!(topology.requested_rebalance, None);
    let none = Settings { move_rate: Some(0), ..Settings::default() };
    assert_rejected(run(&mut topology, &TopologyCommand::UpdateSettings(none)), "say 1 or more");
}
