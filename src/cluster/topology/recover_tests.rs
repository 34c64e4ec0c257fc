//! Recovery, rule by rule.

use super::*;
use crate::cluster::slot_migration::{MigrationPhase, MigrationProgress, MigrationTask, SlotSet, SlotSpan};
use crate::cluster::slots::{SLOT_COUNT, SlotTable};
use crate::cluster::topology::{GroupEntry, NodeEntry};

fn span(first: u16, last: u16) -> SlotSet {
    SlotSet::from_spans([SlotSpan { first, last }])
}

fn entry(name: &str, group: u32) -> NodeEntry {
    let (uuid, address, data) = (format!("u{name}"), format!("{name}:1"), format!("/{name}"));
    NodeEntry { uuid, group, address, data, start_count: 3, run_id: 70, ..NodeEntry::default() }
}

/// Group 0 of the workers 0, 1 and 2, and group 3 of worker 3, which owns the second half of the slots.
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

/// The answer of a worker that leads its group, if it is its first.
fn answer(topology: &Topology, index: u32) -> RecoveryReport {
    let worker = &topology.workers[&index];
    let facts = WorkerReport {
        cluster: "c".into(),
        index,
        group: worker.group,
        uuid: worker.uuid.clone(),
        start_count: worker.start_count + 1,
        address: worker.address.clone(),
        data: worker.data.clone(),
        role: if index == worker.group { "leader" } else { "follower" }.into(),
        incarnation: topology.group(worker.group).incarnation,
        slots: topology.slots.slots_of(worker.group),
        ..WorkerReport::default()
    };
    RecoveryReport { report: facts, run_id: u64::from(index), topology: topology.clone() }
}

fn refusal(told: &[RecoveryReport], part: &str) {
    let error = recover(told, 1).expect_err("it should be refused").to_string();
    assert!(error.contains(part), "{error}");
}

#[test]
fn the_newest_topology_is_gone_on_from() {
    let before = topology();
    let mut old = answer(&before, 3);
    (old.topology.epoch, old.topology.next_worker_index) = (3, 1);
    let RecoveredTopology { topology, notes: remarks } = recover(&[answer(&before, 0), old], 7).unwrap();
    assert_eq!((topology.incarnation, topology.epoch, topology.next_worker_index), (8, 1040, 20));
    assert_eq!((&topology.slots, topology.next_migration_id), (&before.slots, 1 + MIGRATIONS));
    assert!(topology.masters.is_empty() && topology.master_nodes[&0].removal_reason.is_some());
    assert_eq!(
        (topology.workers[&0].start_count, topology.workers[&1].start_count),
        (4, 3),
        "old copies are refused"
    );
    for line in
        ["worker 0 of group 0 (0:1) has answered", "worker 1 of group 0 (1:1) is SILENT: it may come back"]
    {
        assert!(remarks.iter().any(|remark| remark == line), "{remarks:?}");
    }
    refusal(&[], "no worker has answered");
}

#[test]
fn answers_of_strangers_and_copies_are_refused() {
    let before = topology();
    let mut stranger = answer(&before, 1);
    stranger.report.uuid = "x".into();
    refusal(&[answer(&before, 0), stranger], "1:1 (/1) is no worker of cluster c");
    let copy = RecoveryReport { run_id: 9, ..answer(&before, 0) };
    refusal(&[answer(&before, 0), copy], "there are two workers 0");
}

#[test]
fn leaders_know_their_slots_and_others_do_not() {
    let before = topology();
    let mut behind = answer(&before, 1);
    behind.report.slots = SlotSet::all();
    assert_eq!(recover(&[behind.clone()], 1).unwrap().topology.slots, before.slots);
    behind.report.role = "leader".into();
    refusal(&[behind.clone(), answer(&before, 3)], "group 0 and the topology differ about slot 8192");
    behind.report.slots = span(0, 8190);
    refusal(&[behind.clone()], "differ about slot 8191");
    // A group that was promoted and has not heard which slots are its own, and members that it left behind.
    behind.report.awaiting_slots = true;
    assert_eq!(recover(&[behind.clone()], 1).unwrap().topology.slots, before.slots);
    behind.report.awaiting_slots = false;
    behind.topology.groups.insert(0, GroupEntry { incarnation: 2, ..GroupEntry::default() });
    assert_eq!(recover(&[behind], 1).unwrap().topology.slots, before.slots);
}

#[test]
fn a_migration_goes_on_from_where_it_is() {
    let (slots, mut before) = (span(0, 99), topology());
    let order =
        MigrationTask { id: 4, slots: slots.clone(), from: 0, to: 3, cancelled: false, switched: false };
    (before.migrations, before.next_migration_id) = (BTreeMap::from([(4, order)]), 5);
    let (mut source, mut target) = (answer(&before, 0), answer(&before, 3));
    let owner = |told: &[RecoveryReport]| {
        let topology = recover(told, 1).unwrap().topology;
        (topology.slots.owner(5), topology.migrations.get(&4).map(|order| order.switched))
    };
    let both = |source: &RecoveryReport, target: &RecoveryReport| owner(&[source.clone(), target.clone()]);
    assert_eq!(both(&source, &target), (Some(0), Some(false)));
    // The target has taken the slots, the source does not know.
    target.report.slots = target.report.slots.union(&slots);
    target.report.last_incoming_migration = Some(4);
    assert_eq!(both(&source, &target), (Some(3), Some(true)));
    assert_eq!(owner(&[target.clone()]), (Some(3), Some(true)));
    // The source has given them, to a target that is silent.
    source.report.slots = source.report.slots.difference(&slots);
    let (phase, withdrawn) = (MigrationPhase::Cleanup, false);
    source.report.migration = Some(MigrationProgress {
        id: 4,
        phase,
        aborted: withdrawn,
        keys: 0,
        bytes: 0,
        total_bytes: 0,
        pending_changes: 0,
        bytes_per_second: 0,
    });
    assert_eq!(owner(&[source.clone()]), (Some(3), Some(true)));
    // It is done with.
    (source.report.last_outgoing_migration, source.report.migration, target.report.last_incoming_migration) =
        (4, None, None);
    assert_eq!(both(&source, &target), (Some(3), None));
}
