//! Tests of topology recovery from worker reports.

use super::*;
use crate::api::slots::{SLOT_COUNT, SlotTable};
use crate::api::{MigrationPhase, MigrationProgress, MigrationTask, NodeEntry, RaftRole, SlotSet, SlotSpan};
use crate::cluster::topology::GroupEntry;

fn span(first: u16, last: u16) -> SlotSet {
    SlotSet::from_spans([SlotSpan { first, last }])
}

fn entry(name: &str, group: u32) -> NodeEntry {
    let uuid = format!("u{name}");
    let address = format!("{name}:1");
    let data = format!("/{name}");
    NodeEntry { uuid, group, address, data, start_count: 3, run_id: 70, ..NodeEntry::default() }
}

/// Returns a topology in which group 0 (workers 0 to 2) owns the lower half of the slots and group 3 (worker
/// 3) owns the upper half.
fn topology() -> Topology {
    let mut slots = SlotTable::with_single_owner(0);
    slots.assign(&span(8192, SLOT_COUNT - 1), 3);
    let workers = [(0, 0), (1, 0), (2, 0), (3, 3)];
    Topology {
        cluster: "c".into(),
        incarnation: 1,
        epoch: 40,
        masters: vec!["m:1".into()],
        workers: workers
            .into_iter()
            .map(|(index, group)| (index, entry(&index.to_string(), group)))
            .collect(),
        slots,
        next_worker_index: 4,
        master_nodes: BTreeMap::from([(0, entry("m", 0))]),
        next_master_index: 1,
        ..Topology::default()
    }
}

/// Builds the report of worker `index`. The first worker of each group is its leader.
fn report_from(topology: &Topology, index: u32) -> RecoveryReport {
    let worker = &topology.workers[&index];
    let report = WorkerReport {
        cluster: "c".into(),
        index,
        group: worker.group,
        uuid: worker.uuid.clone(),
        start_count: worker.start_count + 1,
        address: worker.address.clone(),
        data: worker.data.clone(),
        role: Some(if index == worker.group { RaftRole::Leader } else { RaftRole::Follower }),
        incarnation: topology.group(worker.group).incarnation,
        slots: topology.slots.slots_of(worker.group),
        ..WorkerReport::default()
    };
    RecoveryReport { report, run_id: u64::from(index), topology: topology.clone() }
}

fn assert_fails(reports: &[RecoveryReport], expected: &str) {
    let error = recover(reports, 1).expect_err("recovery should fail").to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn recovery_starts_from_the_newest_topology() {
    let before = topology();
    let mut old = report_from(&before, 3);
    old.topology.epoch = 3;
    old.topology.next_worker_index = 1;
    let RecoveredTopology { topology, notes, .. } = recover(&[report_from(&before, 0), old], 7).unwrap();
    assert_eq!((topology.incarnation, topology.epoch, topology.next_worker_index), (8, 1040, 20));
    assert_eq!((&topology.slots, topology.next_migration_id), (&before.slots, 1 + MIGRATION_ID_GAP));
    assert!(topology.masters.is_empty() && topology.master_nodes[&0].removal_reason.is_some());
    assert_eq!(
        (topology.workers[&0].start_count, topology.workers[&1].start_count),
        (4, 3),
        "start counts are updated so that old copies are rejected"
    );
    for line in [
        "worker 0 of group 0 (0:1) responded",
        "worker 1 of group 0 (1:1) DID NOT RESPOND and may rejoin later",
    ] {
        assert!(notes.iter().any(|note| note == line), "{notes:?}");
    }
    assert_fails(&[], "no worker responded");
}

#[test]
fn unknown_and_duplicate_workers_are_rejected() {
    let before = topology();
    let mut unknown = report_from(&before, 1);
    unknown.report.uuid = "x".into();
    assert_fails(&[report_from(&before, 0), unknown], "1:1 (/1) is not a worker of cluster c");
    let copy = RecoveryReport { run_id: 9, ..report_from(&before, 0) };
    assert_fails(&[report_from(&before, 0), copy], "two processes claim to be worker 0");
}

#[test]
fn only_current_leaders_are_checked_against_the_slot_table() {
    let before = topology();
    let mut stale = report_from(&before, 1);
    stale.report.slots = SlotSet::all();
    assert_eq!(recover(&[stale.clone()], 1).unwrap().topology.slots, before.slots);
    stale.report.role = Some(RaftRole::Leader);
    assert_fails(
        &[stale.clone(), report_from(&before, 3)],
        "group 0 disagrees with the topology about 8192 slots of database 0 and 254 empty databases",
    );
    stale.report.slots = span(0, 8190);
    assert_fails(&[stale.clone()], "about 1 slot of database 0");
    // Reports are ignored if the leader is awaiting its slots after a promotion, or has been fenced.
    stale.report.awaiting_slots = true;
    assert_eq!(recover(&[stale.clone()], 1).unwrap().topology.slots, before.slots);
    stale.report.awaiting_slots = false;
    stale.topology.groups.insert(0, GroupEntry { incarnation: 2, ..GroupEntry::default() });
    assert_eq!(recover(&[stale], 1).unwrap().topology.slots, before.slots);
}

#[test]
fn recovery_preserves_migration_progress() {
    let slots = span(0, 99);
    let mut before = topology();
    let task =
        MigrationTask { id: 4, slots: slots.clone(), from: 0, to: 3, cancelled: false, switched: false };
    before.migrations = BTreeMap::from([(4, task)]);
    before.next_migration_id = 5;
    let mut source = report_from(&before, 0);
    let mut target = report_from(&before, 3);
    let owner = |reports: &[RecoveryReport]| {
        let topology = recover(reports, 1).unwrap().topology;
        (topology.slots.owner(5), topology.migrations.get(&4).map(|task| task.switched))
    };
    let both = |source: &RecoveryReport, target: &RecoveryReport| owner(&[source.clone(), target.clone()]);
    assert_eq!(both(&source, &target), (Some(0), Some(false)));
    // The target owns the slots, but the source does not know yet.
    target.report.slots = target.report.slots.union(&slots);
    target.report.last_incoming_migration = Some(4);
    assert_eq!(both(&source, &target), (Some(3), Some(true)));
    assert_eq!(owner(&[target.clone()]), (Some(3), Some(true)));
    // The source has released the slots, and the target does not respond.
    source.report.slots = source.report.slots.difference(&slots);
    let phase = MigrationPhase::Release;
    let aborted = false;
    source.report.migration = Some(MigrationProgress {
        id: 4,
        phase,
        aborted,
        keys: 0,
        bytes: 0,
        total_bytes: 0,
        pending_changes: 0,
        bytes_per_second: 0,
    });
    assert_eq!(owner(&[source.clone()]), (Some(3), Some(true)));
    // The migration has finished.
    source.report.last_outgoing_migration = 4;
    source.report.migration = None;
    target.report.last_incoming_migration = None;
    assert_eq!(both(&source, &target), (Some(3), None));
}
