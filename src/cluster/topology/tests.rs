//! Tests of registration, replacement, promotion and the stored format, and a property test of invariants.

mod migrations;
use super::*;
use crate::api::slots::SLOT_COUNT;
use crate::api::{NodeState, SlotSpan, SnapshotProgress, WorkerReport};
use proptest::prelude::*;

fn topology() -> Topology {
    Topology { cluster: "c".into(), masters: vec!["127.0.0.1:3000".into()], ..Topology::default() }
}

fn request(uuid: &str, port: u16, start_count: u64) -> RegisterRequest {
    RegisterRequest {
        uuid: uuid.into(),
        run_id: start_count * 7,
        start_count,
        address: format!("127.0.0.1:{port}"),
        data: format!("/data/{uuid}"),
        ..RegisterRequest::default()
    }
}

fn clone(uuid: &str, port: u16, source: u32) -> RegisterRequest {
    RegisterRequest { clone: Some(source), ..request(uuid, port, 1) }
}

fn replace(uuid: &str, port: u16, lost: u32) -> RegisterRequest {
    RegisterRequest { replace: Some(lost), ..request(uuid, port, 1) }
}

/// Applies a command and checks the invariants. A rejection is returned as `detail: hint`.
fn run(topology: &mut Topology, command: &TopologyCommand) -> Result<TopologyReply, String> {
    let before = topology.clone();
    let reply = topology.apply(command);
    assert_eq!(topology.validate(), Ok(()));
    let changed = Topology { epoch: 0, ..before.clone() } != Topology { epoch: 0, ..topology.clone() };
    match reply {
        TopologyReply::Rejected { detail, hint } => {
            assert_eq!(before, *topology, "a rejected command must not change the topology");
            Err(format!("{detail}: {}", hint.expect("every rejection has a hint")))
        }
        reply => {
            assert!(topology.epoch >= before.epoch && (changed || topology.epoch == before.epoch));
            Ok(reply)
        }
    }
}

/// Registers a worker. Returns its index, group, number of slot ranges, and whether it bootstraps the group.
fn join(
    topology: &mut Topology,
    request: RegisterRequest,
    alive: &[u32],
    health: &GroupHealth,
) -> Result<(u32, u32, usize, bool), String> {
    let command = TopologyCommand::RegisterWorker { request, alive: alive.to_vec(), health: health.clone() };
    match run(topology, &command)? {
        TopologyReply::Registered { index, group, slots, bootstrap, .. } => {
            Ok((index, group, slots.len(), bootstrap))
        }
        TopologyReply::Outdated { detail } => Err(detail),
        other => panic!("not a registration: {other:?}"),
    }
}

fn register(
    topology: &mut Topology,
    request: RegisterRequest,
    alive: &[u32],
) -> Result<(u32, u32, usize, bool), String> {
    join(topology, request, alive, &GroupHealth::default())
}

fn assert_rejected<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let message = result.unwrap_err();
    assert!(message.contains(expected), "{message}\nexpected to contain: {expected}");
}

/// Returns a topology with one group of `members` workers, with ports starting at 3001 and UUIDs starting at `a`.
fn group_of(members: u16) -> Topology {
    let mut topology = topology();
    register(&mut topology, request("a", 3001, 1), &[]).unwrap();
    for (index, uuid) in (1..members).zip(["b", "c", "d", "e"]) {
        let joined = register(&mut topology, clone(uuid, 3001 + index, 0), &[]).unwrap();
        assert_eq!(joined, (u32::from(index), 0, 0, false));
    }
    topology
}

/// Builds the health of a group. `last` lists each live member with its last log index, in term 1.
fn group_health(voters: &[u32], last: &[(u32, u64)]) -> GroupHealth {
    GroupHealth {
        incarnation: 1,
        voters: voters.to_vec(),
        available: last.iter().map(|(index, _)| *index).collect(),
        last_entries: last.iter().map(|(index, end)| (*index, (1, *end))).collect(),
        ..GroupHealth::default()
    }
}

#[test]
fn only_the_first_group_starts_with_slots() {
    let mut topology = topology();
    assert_eq!(register(&mut topology, request("a", 3001, 1), &[]), Ok((0, 0, 1, true)));
    assert_eq!(register(&mut topology, request("b", 3002, 1), &[]), Ok((1, 1, 0, true)));
    assert_eq!(topology.slots.count(0), SLOT_COUNT);
    let view = topology.view();
    let group = view.group_of_key(b"A").unwrap();
    assert_eq!((group.group, group.leader, group.incarnation, group.members[0].voter), (0, Some(0), 1, true));
}

#[test]
fn registration_is_idempotent_by_uuid() {
    let mut topology = topology();
    assert_eq!(register(&mut topology, request("a", 3001, 1), &[]), Ok((0, 0, 1, true)));
    let epoch = topology.epoch;
    assert_eq!(register(&mut topology, request("a", 3001, 1), &[0]), Ok((0, 0, 1, true)));
    assert_eq!(topology.epoch, epoch);
    assert_eq!(register(&mut topology, request("a", 3005, 2), &[]), Ok((0, 0, 1, true)));
    assert_eq!(topology.workers[&0].address, "127.0.0.1:3005");
    assert!(topology.epoch > epoch);
    assert_eq!(register(&mut topology, clone("b", 3002, 0), &[]), Ok((1, 0, 0, false)));
    assert_eq!(register(&mut topology, clone("b", 3002, 0), &[]), Ok((1, 0, 0, false)));
}

#[test]
fn copied_data_directories_are_rejected() {
    let mut topology = topology();
    register(&mut topology, request("a", 3001, 5), &[]).unwrap();
    assert_rejected(register(&mut topology, request("a", 3001, 4), &[]), "old copy");
    let same_count = RegisterRequest { run_id: 99, ..request("a", 3001, 5) };
    assert_rejected(register(&mut topology, same_count, &[]), "old copy");
    assert_rejected(register(&mut topology, request("a", 3009, 6), &[0]), "alive");
    assert_eq!(register(&mut topology, request("a", 3001, 6), &[0]), Ok((0, 0, 1, true)));
}

#[test]
fn clone_joins_the_source_workers_group() {
    let mut topology = topology();
    assert_rejected(
        register(&mut topology, clone("a", 3001, 1), &[]),
        "no worker 1 to clone: known workers: none",
    );
    let command = TopologyCommand::RegisterWorker {
        request: clone("a", 3001, 0),
        alive: Vec::new(),
        health: GroupHealth::default(),
    };
    let reply = run(&mut topology, &command).unwrap();
    assert!(matches!(
        reply,
        TopologyReply::Registered { index: 0, note: Some(note), .. } if note.contains("creating group 0")
    ));
    assert_eq!(register(&mut topology, clone("a", 3001, 0), &[]), Ok((0, 0, 1, true)), "cloning itself");
    assert_eq!(register(&mut topology, clone("b", 3002, 0), &[]), Ok((1, 0, 0, false)));
    assert_eq!(register(&mut topology, clone("c", 3003, 1), &[]), Ok((2, 0, 0, false)), "a clone of a clone");
    assert_rejected(
        register(&mut topology, clone("d", 3004, 7), &[]),
        "no worker 7 to clone: known workers: 0, 1, 2",
    );
    assert_eq!(
        register(&mut topology, clone("c", 3003, 0), &[]),
        Ok((2, 0, 0, false)),
        "cloning its own group"
    );
    register(&mut topology, request("d", 3004, 1), &[]).unwrap();
    assert_rejected(register(&mut topology, clone("d", 3004, 0), &[]), "but worker 0 is not");
    assert_rejected(register(&mut topology, clone("d", 3004, 9), &[]), "but worker 9 is not");
    let view = topology.view();
    let group = view.group(0).unwrap();
    assert_eq!(group.members.len(), 3);
    assert!(group.leader.is_none() && group.members.iter().all(|member| !member.voter), "roles are unknown");
    assert!(group.preferred_member().is_some());
}

#[test]
fn foreign_unknown_and_conflicting_workers_are_rejected() {
    let mut topology = topology();
    register(&mut topology, request("a", 3001, 1), &[]).unwrap();
    let foreign = RegisterRequest { cluster: Some("other".into()), ..request("b", 3002, 1) };
    assert_rejected(register(&mut topology, foreign, &[]), "belongs to cluster other");
    let unknown = RegisterRequest { index: Some(4), ..request("b", 3002, 1) };
    assert_rejected(register(&mut topology, unknown, &[]), "unknown to the masters");
    let expected = "worker 0 is registered at this address with data directory /data/a: use --data /data/a, \
                    or --replace 0";
    assert_rejected(register(&mut topology, request("b", 3001, 1), &[]), expected);
    assert_rejected(register(&mut topology, clone("b", 3001, 0), &[]), expected);
    register(&mut topology, request("b", 3002, 1), &[]).unwrap();
    assert_rejected(
        register(&mut topology, replace("c", 3002, 0), &[]),
        "worker 1 is registered at this address",
    );
}

fn set_replicas(replicas: u32) -> TopologyCommand {
    let change = ClusterSettings { replicas: Some(replicas), ..ClusterSettings::default() };
    TopologyCommand::UpdateSettings(SettingsChange::Operator(change))
}

#[test]
fn new_worker_joins_an_undersized_group() {
    let mut topology = topology();
    assert_rejected(run(&mut topology, &set_replicas(0)), "from 1 to 7");
    assert_eq!(run(&mut topology, &set_replicas(2)), Ok(TopologyReply::Done));
    let epoch = topology.epoch;
    assert_eq!(run(&mut topology, &set_replicas(2)), Ok(TopologyReply::Done));
    assert_eq!(topology.epoch, epoch);
    assert_eq!(register(&mut topology, request("a", 3001, 1), &[]), Ok((0, 0, 1, true)));
    assert_eq!(register(&mut topology, request("b", 3002, 1), &[]), Ok((1, 0, 0, false)));
    assert_eq!(register(&mut topology, request("c", 3003, 1), &[]), Ok((2, 2, 0, true)));
    // Group 2 owns no slots yet and needs as many members as the other groups to receive any.
    assert_eq!(register(&mut topology, request("d", 3004, 1), &[]), Ok((3, 2, 0, false)));
    assert_eq!(register(&mut topology, request("e", 3005, 1), &[]), Ok((4, 4, 0, true)));
    run(&mut topology, &set_replicas(3)).unwrap();
    assert_eq!(register(&mut topology, request("f", 3006, 1), &[]), Ok((5, 0, 0, false)));
    let drain = TopologyCommand::DrainGroup { group: 2, undo: false };
    run(&mut topology, &drain).unwrap();
    assert_eq!(
        register(&mut topology, request("g", 3007, 1), &[]),
        Ok((6, 4, 0, false)),
        "draining groups are skipped"
    );
}

#[test]
fn lost_worker_is_replaced_while_the_group_has_a_quorum() {
    let mut topology = group_of(3);
    let majority = group_health(&[0, 1, 2], &[(0, 9), (2, 9)]);
    assert_rejected(join(&mut topology, replace("d", 3004, 7), &[], &majority), "no worker 7 to replace");
    assert_rejected(join(&mut topology, replace("d", 3004, 1), &[0, 1, 2], &majority), "worker 1 is alive");
    let both = RegisterRequest { clone: Some(9), ..replace("d", 3004, 1) };
    assert_rejected(join(&mut topology, both, &[0, 2], &majority), "use either --replace or --clone");
    let both = RegisterRequest { clone: Some(0), ..replace("d", 3002, 1) };
    assert_eq!(
        join(&mut topology, both, &[0, 2], &majority),
        Ok((3, 0, 0, false)),
        "the address can be reused"
    );
    assert_eq!(topology.workers[&1].removal_reason, Some(RemovalReason::ReplacedByWorker(3)));
    let view = topology.view();
    let group = view.group(0).unwrap();
    assert_eq!((group.removed.as_slice(), group.incarnation), (&[1][..], 1));
    assert_eq!(group.members.iter().map(|member| member.index).collect::<Vec<_>>(), [0, 2, 3]);
    // The replaced worker cannot return or be replaced again, but its index still names its group.
    assert_rejected(
        register(&mut topology, request("b", 3002, 2), &[]),
        "worker 1 was removed: replaced by worker 3",
    );
    assert_rejected(
        join(&mut topology, replace("e", 3005, 1), &[0, 2], &majority),
        "members of its group: 0, 2, 3",
    );
    assert_eq!(register(&mut topology, clone("e", 3005, 1), &[]), Ok((4, 0, 0, false)));
    // Restarting the replacement with the same arguments is idempotent.
    let again = RegisterRequest { start_count: 2, ..replace("d", 3002, 1) };
    assert_eq!(register(&mut topology, again, &[]), Ok((3, 0, 0, false)));
}

#[test]
fn empty_worker_replaces_its_predecessor_only_if_the_group_has_a_quorum() {
    let mut topology = group_of(3);
    let empty = |uuid| RegisterRequest { data: "/data/a".into(), ..clone(uuid, 3001, 0) };
    let majority = group_health(&[0, 1, 2], &[(1, 9), (2, 9)]);
    let minority = group_health(&[0, 1, 2], &[(1, 9)]);
    assert_rejected(join(&mut topology, empty("d"), &[1], &minority), "no quorum without it");
    assert_rejected(join(&mut topology, empty("d"), &[0, 1, 2], &majority), "worker 0 is alive");
    assert_eq!(join(&mut topology, empty("d"), &[1, 2], &majority), Ok((3, 0, 0, false)));
    // Options that are left over from an earlier replacement neither get in the way nor reset the group.
    let again = RegisterRequest { replace: Some(0), accept_data_loss: true, ..empty("e") };
    let nobody = group_health(&[1, 2, 3], &[]);
    assert_rejected(join(&mut topology, again.clone(), &[], &nobody), "no quorum without it");
    assert_eq!(join(&mut topology, again, &[1, 2], &majority), Ok((4, 0, 0, false)));
    assert_eq!(topology.members(0).collect::<Vec<_>>(), [1, 2, 4]);
}

#[test]
fn replacement_without_a_quorum_is_rejected_if_a_replica_survives() {
    // Worker 0 was the only voter, and worker 1 holds a replica.
    let mut topology = group_of(2);
    let survivor = group_health(&[0], &[(1, 8)]);
    let message = join(&mut topology, replace("c", 3003, 0), &[1], &survivor).unwrap_err();
    assert!(
        message.contains("group 0 has no quorum without worker 0: restart worker 0 with --data /data/a"),
        "{message}"
    );
    assert!(message.contains("or run `catstore promote 1`, then use --clone 1"), "{message}");
    assert_rejected(join(&mut topology, replace("c", 3003, 0), &[1], &GroupHealth::default()), "no quorum");
    let accept = RegisterRequest { accept_data_loss: true, ..replace("c", 3003, 0) };
    let closed = GroupHealth { available: vec![1], closed: vec![1], ..group_health(&[0], &[]) };
    assert_rejected(join(&mut topology, accept.clone(), &[1], &closed), "catstore open 1");
    assert_rejected(join(&mut topology, accept, &[1], &survivor), "or run `catstore promote 1`");
}

#[test]
fn live_member_that_never_had_a_replica_does_not_prevent_a_reset() {
    let mut topology = group_of(3);
    run(&mut topology, &TopologyCommand::SetWorkerDead { index: 1, dead: true }).unwrap();
    let accept = RegisterRequest { accept_data_loss: true, ..replace("x", 3001, 0) };
    let installing = GroupHealth { available: vec![2], ..group_health(&[0, 1, 2], &[]) };
    assert_rejected(join(&mut topology, accept.clone(), &[2], &installing), "members (2) may return");
    join(&mut topology, accept, &[2], &GroupHealth { empty: vec![2], ..installing }).unwrap();
    assert_eq!(topology.group(0).incarnation, 2);
}

#[test]
fn group_without_replicas_can_be_reset() {
    let mut topology = group_of(3);
    let message = join(&mut topology, replace("x", 3001, 0), &[], &GroupHealth::default()).unwrap_err();
    assert!(
        message.contains("start the other members (1, 2)") && message.contains("reset the group"),
        "{message}"
    );
    let accept = RegisterRequest { accept_data_loss: true, ..replace("x", 3001, 0) };
    for (index, expected) in [(1, "members (1, 2) may return"), (2, "members (2) may return")] {
        assert_rejected(register(&mut topology, accept.clone(), &[]), expected);
        run(&mut topology, &TopologyCommand::SetWorkerDead { index, dead: true }).unwrap();
    }
    assert_eq!(
        register(&mut topology, accept.clone(), &[]),
        Ok((3, 0, 1, true)),
        "the replacement bootstraps the group with its slots"
    );
    assert_eq!(
        topology.group(0),
        GroupEntry { incarnation: 2, bootstrap_worker: Some(3), ..GroupEntry::default() }
    );
    assert_eq!(topology.members(0).collect::<Vec<_>>(), [3]);
    assert_eq!(register(&mut topology, accept, &[]), Ok((3, 0, 1, true)), "a retry also bootstraps");
    assert_rejected(register(&mut topology, request("b", 3002, 2), &[]), "its group was reset by worker 3");
    assert_eq!(register(&mut topology, clone("y", 3002, 3), &[]), Ok((4, 0, 0, false)));
    // The common case: a single-member group loses its disk.
    let mut topology = group_of(1);
    assert_rejected(register(&mut topology, replace("x", 3001, 0), &[]), "loses ALL of its keys");
}

#[test]
fn promotion_restarts_a_group_from_one_replica() {
    let promote = |topology: &mut Topology, index, health: &GroupHealth| {
        run(topology, &TopologyCommand::Promote { index, health: health.clone() })
    };
    let mut topology = group_of(3);
    let survivor = group_health(&[0, 1, 2], &[(1, 8)]);
    assert_rejected(promote(&mut topology, 7, &survivor), "no worker 7");
    assert_rejected(promote(&mut topology, 2, &survivor), "worker 2 is not alive");
    let two = group_health(&[0, 1, 2], &[(1, 8), (2, 9)]);
    assert_rejected(promote(&mut topology, 1, &two), "group 0 still has a quorum (members 1, 2)");
    let joint = GroupHealth { outgoing_voters: vec![0], ..two.clone() };
    assert_rejected(promote(&mut topology, 1, &joint), "worker 2 has later writes than worker 1");
    let one_closed = GroupHealth { available: vec![1, 2], closed: vec![2], ..survivor.clone() };
    assert_rejected(promote(&mut topology, 1, &one_closed), "catstore open 2");
    let five = GroupHealth { voters: vec![0, 1, 2, 8, 9], ..one_closed };
    assert_rejected(promote(&mut topology, 1, &five), "worker 2 is closed");
    let empty = GroupHealth { available: vec![1], ..group_health(&[0, 1, 2], &[]) };
    assert_rejected(promote(&mut topology, 1, &empty), "has no current replica");
    let promoted =
        |removed: &[u32]| TopologyReply::Promoted { group: 0, incarnation: 2, removed: removed.to_vec() };
    assert_eq!(promote(&mut topology, 1, &survivor), Ok(promoted(&[0, 2])));
    assert_eq!(promote(&mut topology, 1, &survivor), Ok(promoted(&[])), "the command is idempotent");
    assert_rejected(promote(&mut topology, 0, &survivor), "excluded by the promotion of worker 1");
    assert_rejected(
        register(&mut topology, request("a", 3001, 2), &[]),
        "worker 0 was removed: excluded by the promotion of worker 1: rejoin group 0 with a new --data \
         and --clone 1 (/data/a cannot be reused",
    );
    let view = topology.view();
    let group = view.group(0).unwrap();
    assert_eq!((group.incarnation, group.promoted, group.leader), (2, Some(1), Some(1)));
    assert_eq!(group.removed, [0, 2]);
    assert_eq!(
        register(&mut topology, request("b", 3002, 2), &[]),
        Ok((1, 0, 0, false)),
        "a promoted worker does not bootstrap"
    );
    // Once another member joins, the usual promotion checks apply again.
    register(&mut topology, clone("x", 3001, 1), &[]).unwrap();
    assert_eq!(topology.view().group(0).unwrap().leader, None);
    assert_rejected(promote(&mut topology, 1, &survivor), "worker 1 is not alive");
    let new = GroupHealth { incarnation: 2, ..group_health(&[1], &[(1, 8)]) };
    assert_rejected(promote(&mut topology, 1, &new), "still has a quorum");
}

#[test]
fn dead_worker_is_ineligible_until_it_registers_again() {
    let mut topology = group_of(2);
    let dead = |index, dead| TopologyCommand::SetWorkerDead { index, dead };
    assert_rejected(run(&mut topology, &dead(7, true)), "no worker 7");
    let is_eligible = |topology: &Topology| topology.view().worker(1).unwrap().1.vote_eligible;
    for is_dead in [true, true, false, true] {
        assert_eq!(run(&mut topology, &dead(1, is_dead)), Ok(TopologyReply::Done));
        assert_eq!(is_eligible(&topology), !is_dead);
    }
    register(&mut topology, RegisterRequest { start_count: 2, ..clone("b", 3002, 0) }, &[]).unwrap();
    assert!(is_eligible(&topology));
    join(&mut topology, replace("c", 3003, 1), &[0], &group_health(&[0], &[(0, 5)])).unwrap();
    assert_rejected(run(&mut topology, &dead(1, true)), "no worker 1");
}

#[test]
fn group_health_ignores_other_groups_and_incarnations() {
    let mut topology = group_of(4);
    register(&mut topology, request("z", 3009, 1), &[]).unwrap();
    let report = |index: u32, uuid: &str, applied| WorkerReport {
        index,
        uuid: uuid.into(),
        state: NodeState::Open,
        applied,
        last_index: applied,
        last_term: 2,
        voters: vec![0],
        ..WorkerReport::default()
    };
    let newest = WorkerReport { voters: vec![0, 1, 2], outgoing_voters: vec![0], ..report(1, "b", 9) };
    let closed = WorkerReport { state: NodeState::Closed, voters: Vec::new(), ..report(2, "c", 0) };
    let snapshot = Some(SnapshotProgress { done: false, ..SnapshotProgress::default() });
    let installing = WorkerReport { snapshot, voters: Vec::new(), ..report(3, "d", 3) };
    let unknown = WorkerReport { uuid: "other".into(), ..report(3, "d", 99) };
    let elsewhere = WorkerReport { group: 4, ..report(4, "z", 99) };
    let heartbeats = [
        (&report(0, "a", 7), true),
        (&newest, false),
        (&closed, true),
        (&installing, true),
        (&unknown, true),
        (&elsewhere, true),
    ];
    let expected = GroupHealth {
        incarnation: 1,
        voters: vec![0, 1, 2],
        outgoing_voters: vec![0],
        available: vec![0, 3, 2],
        closed: vec![2],
        last_entries: BTreeMap::from([(0, (2, 7))]),
        ..GroupHealth::default()
    };
    assert_eq!(topology.group_health(0, heartbeats), expected);
    topology.groups.insert(0, GroupEntry { incarnation: 2, promoted: Some(0), ..GroupEntry::default() });
    let empty = GroupHealth { incarnation: 2, ..GroupHealth::default() };
    assert_eq!(
        topology.group_health(0, heartbeats),
        empty,
        "reports from an earlier incarnation are ignored"
    );
}

#[test]
fn quorum_counts_only_available_voters() {
    let topology = group_of(4);
    let majority = |health: &GroupHealth, excluded| topology.has_majority(0, health, excluded);
    assert!(majority(&group_health(&[0, 1, 2], &[(0, 1), (1, 1)]), None));
    assert!(!majority(&group_health(&[0, 1, 2], &[(0, 1), (1, 1)]), Some(1)));
    assert!(!majority(&group_health(&[0, 1, 2], &[(0, 1), (3, 1)]), None), "a learner does not count");
    let joint = GroupHealth { outgoing_voters: vec![0, 2, 3], ..group_health(&[0, 1, 2], &[(0, 1), (1, 1)]) };
    assert!(!majority(&joint, None), "a joint configuration needs both majorities");
    // If the voters are unknown, three of the four members are assumed to be voters.
    assert!(majority(&group_health(&[], &[(0, 1), (1, 1), (2, 1)]), None));
    assert!(!majority(&group_health(&[], &[(0, 1), (1, 1)]), None));
}

fn master(uuid: &str, port: u16) -> RegisterRequest {
    RegisterRequest { data: format!("/master/{port}"), ..request(uuid, port, 1) }
}

fn first_master() -> RegisterRequest {
    RegisterRequest { index: Some(0), cluster: Some("c".into()), ..master("m", 3000) }
}

fn register_master(
    topology: &mut Topology,
    request: RegisterRequest,
    alive: &[u32],
) -> Result<(u32, Option<String>), String> {
    match run(topology, &TopologyCommand::RegisterMaster { request, alive: alive.to_vec() })? {
        TopologyReply::Registered { index, note, .. } => Ok((index, note)),
        TopologyReply::Outdated { detail } => Err(detail),
        other => panic!("not a registration: {other:?}"),
    }
}

#[test]
fn masters_join_after_the_first_has_registered() {
    let mut topology = topology();
    assert_rejected(register_master(&mut topology, master("n", 3010), &[]), "try again");
    let unknown = RegisterRequest { cluster: None, ..first_master() };
    assert_rejected(register_master(&mut topology, unknown, &[]), "try again");
    assert_eq!(register_master(&mut topology, first_master(), &[]), Ok((0, None)));
    assert_eq!(topology.masters, ["127.0.0.1:3000"]);
    assert_eq!(register_master(&mut topology, master("n", 3010), &[0]), Ok((1, None)));
    let epoch = topology.epoch;
    assert_eq!(register_master(&mut topology, master("n", 3010), &[0, 1]), Ok((1, None)));
    assert_eq!(topology.epoch, epoch, "the command is idempotent");
    assert_eq!(register_master(&mut topology, master("o", 3020), &[0, 1]), Ok((2, None)));
    assert_eq!(topology.masters, ["127.0.0.1:3000", "127.0.0.1:3010", "127.0.0.1:3020"]);
    let moved = RegisterRequest { start_count: 2, run_id: 8, ..master("n", 3011) };
    assert_rejected(register_master(&mut topology, moved.clone(), &[1]), "a second process");
    assert_eq!(register_master(&mut topology, moved, &[]), Ok((1, None)));
    assert_eq!(topology.masters[1], "127.0.0.1:3011");
    assert_rejected(register_master(&mut topology, master("n", 3010), &[]), "old copy");
    let unknown = RegisterRequest { index: Some(5), ..master("p", 3030) };
    assert_rejected(register_master(&mut topology, unknown, &[]), "unknown to the masters");
    let foreign = RegisterRequest { cluster: Some("d".into()), ..master("p", 3030) };
    assert_rejected(register_master(&mut topology, foreign, &[]), "belongs to cluster d");
    assert_eq!(topology.master_nodes.len(), 3);
}

#[test]
fn lost_master_is_replaced_by_address_or_by_index() {
    let mut topology = topology();
    register_master(&mut topology, first_master(), &[]).unwrap();
    register_master(&mut topology, master("n", 3010), &[0]).unwrap();
    register_master(&mut topology, master("o", 3020), &[0]).unwrap();
    let new = master("p", 3010);
    assert_rejected(register_master(&mut topology, new.clone(), &[0, 1, 2]), "master 1 is alive");
    let elsewhere = RegisterRequest { data: "/other".into(), ..new.clone() };
    assert_rejected(
        register_master(&mut topology, elsewhere, &[0, 2]),
        "master 1 is registered at this address with data directory /master/3010: use --data",
    );
    let (index, note) = register_master(&mut topology, new, &[0, 2]).unwrap();
    assert_eq!((index, note.unwrap().contains("replaces master 1")), (3, true));
    assert_eq!(topology.master_indices().collect::<Vec<_>>(), [0, 2, 3]);
    let returning = RegisterRequest { start_count: 2, run_id: 8, ..master("n", 3010) };
    assert_rejected(
        register_master(&mut topology, returning, &[0, 2, 3]),
        "master 1 was removed: replaced by master 3",
    );

    let elsewhere = |lost| RegisterRequest { replace: Some(lost), ..master("q", 3030) };
    assert_rejected(register_master(&mut topology, elsewhere(2), &[0, 2, 3]), "master 2 is alive");
    assert_rejected(register_master(&mut topology, elsewhere(1), &[0, 3]), "there is no master 1");
    assert_eq!(register_master(&mut topology, elsewhere(2), &[0, 3]).unwrap().0, 4);
    assert_eq!(topology.master_indices().collect::<Vec<_>>(), [0, 3, 4]);

    let dead = |index, dead| TopologyCommand::SetMasterDead { index, dead };
    assert_rejected(run(&mut topology, &dead(1, true)), "no master 1");
    run(&mut topology, &dead(0, true)).unwrap();
    assert!(topology.master_nodes[&0].dead);
    let again = RegisterRequest { start_count: 2, run_id: 8, ..first_master() };
    register_master(&mut topology, again, &[]).unwrap();
    assert!(!topology.master_nodes[&0].dead);
}

/// Pins the serialized form of every field. Changing it changes the on-disk format.
#[test]
fn topology_serialization_is_stable() {
    let mut topology = group_of(2);
    run(&mut topology, &TopologyCommand::Promote { index: 1, health: group_health(&[0], &[(1, 8)]) })
        .unwrap();
    register(&mut topology, clone("c", 3003, 1), &[]).unwrap();
    register(&mut topology, request("d", 3009, 1), &[]).unwrap();
    run(&mut topology, &TopologyCommand::SetWorkerDead { index: 2, dead: true }).unwrap();
    register_master(&mut topology, first_master(), &[]).unwrap();
    register_master(&mut topology, master("n", 3010), &[0]).unwrap();
    register_master(&mut topology, master("o", 3010), &[0]).unwrap();
    run(
        &mut topology,
        &TopologyCommand::UpdateSettings(SettingsChange::Operator(ClusterSettings {
            replicas: Some(3),
            dead_after_ms: Some(5000),
            ..ClusterSettings::default()
        })),
    )
    .unwrap();
    run(
        &mut topology,
        &TopologyCommand::StartMigration {
            from: 0,
            to: 3,
            slots: SlotSet::from_spans([SlotSpan { first: 0, last: 9 }]),
        },
    )
    .unwrap();
    run(&mut topology, &TopologyCommand::DrainGroup { group: 3, undo: false }).unwrap();
    run(&mut topology, &TopologyCommand::Rebalance(Some(RebalanceOptions { accept_fewer_copies: true })))
        .unwrap();
    let stored = concat!(
        r#"{"cluster":"c","incarnation":0,"epoch":1012,"masters":["127.0.0.1:3000","127.0.0.1:3010"],"workers":{"#,
        r#""0":{"uuid":"a","group":0,"address":"127.0.0.1:3001","data":"/data/a","start_count":1,"run_id":7,"removal_reason":{"promotion":"worker 1"},"dead":false,"zone":null,"host":"","server":false,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"movable":true,"displaced":false,"quarantine":null,"newest_version":0,"format":0},"#,
        r#""1":{"uuid":"b","group":0,"address":"127.0.0.1:3002","data":"/data/b","start_count":1,"run_id":7,"removal_reason":null,"dead":false,"zone":null,"host":"","server":false,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"movable":false,"displaced":false,"quarantine":null,"newest_version":0,"format":0},"#,
        r#""2":{"uuid":"c","group":0,"address":"127.0.0.1:3003","data":"/data/c","start_count":1,"run_id":7,"removal_reason":null,"dead":true,"zone":null,"host":"","server":false,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"movable":false,"displaced":false,"quarantine":null,"newest_version":0,"format":0},"#,
        r#""3":{"uuid":"d","group":3,"address":"127.0.0.1:3009","data":"/data/d","start_count":1,"run_id":7,"removal_reason":null,"dead":false,"zone":null,"host":"","server":false,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"movable":true,"displaced":false,"quarantine":null,"newest_version":0,"format":0}},"#,
        r#""slots":[{"first":0,"last":16637,"group":0}],"next_worker_index":4,"#,
        r#""groups":{"0":{"incarnation":2,"promoted":1,"bootstrap_worker":null,"draining":false,"dissolved":false,"name":null},"#,
        r#""3":{"incarnation":1,"promoted":null,"bootstrap_worker":null,"draining":true,"dissolved":false,"name":null}},"#,
        r#""master_nodes":{"0":{"uuid":"m","group":0,"address":"127.0.0.1:3000","data":"/master/3000","start_count":1,"run_id":7,"removal_reason":null,"dead":false,"zone":null,"host":"","server":false,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"movable":true,"displaced":false,"quarantine":null,"newest_version":0,"format":0},"#,
        r#""1":{"uuid":"n","group":0,"address":"127.0.0.1:3010","data":"/master/3010","start_count":1,"run_id":7,"removal_reason":{"replaced_by_master":2},"dead":false,"zone":null,"host":"","server":false,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"movable":true,"displaced":false,"quarantine":null,"newest_version":0,"format":0},"#,
        r#""2":{"uuid":"o","group":0,"address":"127.0.0.1:3010","data":"/master/3010","start_count":1,"run_id":7,"removal_reason":null,"dead":false,"zone":null,"host":"","server":false,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"movable":true,"displaced":false,"quarantine":null,"newest_version":0,"format":0}},"#,
        r#""next_master_index":3,"settings":{"replicas":3,"dead_after_ms":5000,"rebalance":true,"move_rate":null,"notify_flags":0,"awaits_restore":false},"#,
        r#""databases":{},"tokens":[],"#,
        r#""migrations":{"1":{"id":1,"slots":[{"first":0,"last":9}],"from":0,"to":3,"cancelled":true,"switched":false}},"next_migration_id":2,"#,
        r#""requested_rebalance":{"accept_fewer_copies":true},"forming":null,"origin":null,"cluster_version":0,"supported_version":0}"#
    );
    assert_eq!(serde_json::to_string(&topology).unwrap(), stored);
    assert_eq!(serde_json::from_str::<Topology>(stored).unwrap(), topology);
}

/// Pins the serialized form of every command in the masters' Raft log.
#[test]
fn command_serialization_is_stable() {
    let health =
        GroupHealth { outgoing_voters: vec![0], closed: vec![2], ..group_health(&[0, 1], &[(1, 8)]) };
    let health_json = r#"{"incarnation":1,"voters":[0,1],"outgoing_voters":[0],"available":[1],"closed":[2],"empty":[],"last_entries":{"1":[1,8]},"quarantined":[],"voters_lack_entries":false}"#;
    let commands = [
        (
            TopologyCommand::RegisterWorker {
                request: replace("a", 3001, 0),
                alive: vec![1],
                health: health.clone(),
            },
            format!(
                r#"{{"RegisterWorker":{{"request":{{"uuid":"a","run_id":7,"start_count":1,"address":"127.0.0.1:3001","data":"/data/a","index":null,"cluster":null,"group_incarnation":0,"clone":null,"replace":0,"accept_data_loss":false,"topology_version":[0,0],"location":{{"zone":null,"host":""}},"server_group":null,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"instance_id":0,"replace_name":null,"quarantine":null,"newest_version":0,"format":0}},"alive":[1],"health":{health_json}}}}}"#
            ),
        ),
        (TopologyCommand::SetWorkerDead { index: 1, dead: true }, r#"{"SetWorkerDead":{"index":1,"dead":true}}"#.into()),
        (TopologyCommand::Promote { index: 1, health }, format!(r#"{{"Promote":{{"index":1,"health":{health_json}}}}}"#)),
        (
            TopologyCommand::RegisterMaster { request: first_master(), alive: vec![0] },
            r#"{"RegisterMaster":{"request":{"uuid":"m","run_id":7,"start_count":1,"address":"127.0.0.1:3000","data":"/master/3000","index":0,"cluster":"c","group_incarnation":0,"clone":null,"replace":null,"accept_data_loss":false,"topology_version":[0,0],"location":{"zone":null,"host":""},"server_group":null,"sentinel_port":null,"sentinel_data_port":null,"cluster_port":null,"instance_id":0,"replace_name":null,"quarantine":null,"newest_version":0,"format":0},"alive":[0]}}"#.into(),
        ),
        (TopologyCommand::SetMasterDead { index: 1, dead: true }, r#"{"SetMasterDead":{"index":1,"dead":true}}"#.into()),
        (
            set_replicas(3),
            r#"{"UpdateSettings":{"Operator":{"replicas":3,"dead_after_ms":null,"rebalance":null,"move_rate":null}}}"#.into(),
        ),
        (
            TopologyCommand::StartMigration {
                from: 0,
                to: 1,
                slots: SlotSet::from_spans([SlotSpan { first: 3, last: 9 }]),
            },
            r#"{"StartMigration":{"from":0,"to":1,"slots":[{"first":3,"last":9}]}}"#.into(),
        ),
        (TopologyCommand::MigrationSwitched { id: 1 }, r#"{"MigrationSwitched":{"id":1}}"#.into()),
        (
            TopologyCommand::MigrationDone { id: 1, aborted: true },
            r#"{"MigrationDone":{"id":1,"aborted":true}}"#.into(),
        ),
        (TopologyCommand::CancelMigration { id: 1 }, r#"{"CancelMigration":{"id":1}}"#.into()),
        (
            TopologyCommand::DrainGroup { group: 1, undo: true },
            r#"{"DrainGroup":{"group":1,"undo":true}}"#.into(),
        ),
        (TopologyCommand::DrainMember { index: 1, accept_fewer_copies: true }, r#"{"DrainMember":{"index":1,"accept_fewer_copies":true}}"#.into()),
        (
            TopologyCommand::Rebalance(Some(RebalanceOptions { accept_fewer_copies: true })),
            r#"{"Rebalance":{"accept_fewer_copies":true}}"#.into(),
        ),
        (TopologyCommand::Rebalance(None), r#"{"Rebalance":null}"#.into()),
    ];
    for (command, stored) in commands {
        assert_eq!(serde_json::to_string(&command).unwrap(), stored);
        assert_eq!(serde_json::from_str::<TopologyCommand>(&stored).unwrap(), command);
    }
}

fn any_health() -> impl Strategy<Value = GroupHealth> {
    let few = || proptest::collection::vec(0..6u32, 0..4);
    (1..3u64, few(), few(), few(), few(), proptest::collection::btree_map(0..6u32, (0..3u64, 1..9u64), 0..4))
        .prop_map(|(incarnation, voters, outgoing_voters, available, closed, last)| GroupHealth {
            incarnation,
            voters,
            outgoing_voters,
            available,
            closed,
            last_entries: last,
            ..GroupHealth::default()
        })
}

fn any_command() -> impl Strategy<Value = TopologyCommand> {
    let alive = || proptest::collection::vec(0..6u32, 0..4);
    let target = || proptest::option::of(0..6u32);
    let worker = (0..8u16, 0..8u16, 1..4u64, target(), target(), any::<bool>());
    let worker =
        worker.prop_map(|(uuid, port, start_count, clone, replace, accept_data_loss)| RegisterRequest {
            clone,
            replace,
            accept_data_loss,
            ..request(&format!("u{uuid}"), port, start_count)
        });
    let master_request =
        (0..5u16, 0..5u16, 1..4u64, any::<bool>()).prop_map(|(uuid, port, start_count, first)| {
            let request = RegisterRequest { start_count, ..master(&format!("m{uuid}"), port) };
            if first {
                RegisterRequest { index: Some(0), cluster: Some("c".into()), ..request }
            } else {
                request
            }
        });
    prop_oneof![
        6 => (worker, alive(), any_health())
            .prop_map(|(request, alive, health)| TopologyCommand::RegisterWorker { request, alive, health }),
        2 => (0..6u32, any_health()).prop_map(|(index, health)| TopologyCommand::Promote { index, health }),
        1 => (0..6u32, any::<bool>())
            .prop_map(|(index, dead)| TopologyCommand::SetWorkerDead { index, dead }),
        2 => (master_request, alive())
            .prop_map(|(request, alive)| TopologyCommand::RegisterMaster { request, alive }),
        4 => (0..6u32, 0..6u32, 0..SLOT_COUNT, 0..6000u16).prop_map(|(from, to, first, extra)| {
            let last = first.saturating_add(extra).min(SLOT_COUNT - 1);
            let slots = SlotSet::from_spans([SlotSpan { first, last }]);
            TopologyCommand::StartMigration { from, to, slots }
        }),
        2 => (0..8u64).prop_map(|id| TopologyCommand::MigrationSwitched { id }),
        2 => (0..8u64, any::<bool>())
            .prop_map(|(id, aborted)| TopologyCommand::MigrationDone { id, aborted }),
        1 => (0..8u64).prop_map(|id| TopologyCommand::CancelMigration { id }),
        1 => (0..6u32, any::<bool>()).prop_map(|(group, undo)| TopologyCommand::DrainGroup { group, undo }),
        2 => (0..6u32).prop_map(|index| TopologyCommand::DrainMember { index, accept_fewer_copies: true }),
        1 => prop::option::of(
            any::<bool>().prop_map(|accept_fewer_copies| RebalanceOptions { accept_fewer_copies })
        ).prop_map(TopologyCommand::Rebalance),
        1 => (0..4u32).prop_map(set_replicas),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_for_any_command_sequence(commands in proptest::collection::vec(any_command(), 1..40)) {
        let mut topology = topology();
        for command in &commands {
            let before = topology.clone();
            let _ = run(&mut topology, command);
            for (index, worker) in &before.workers {
                let after = &topology.workers[index];
                prop_assert_eq!(
                    (&after.uuid, after.group),
                    (&worker.uuid, worker.group),
                    "an index is never reassigned"
                );
                prop_assert!(
                    worker.removal_reason.is_none() || after.removal_reason == worker.removal_reason,
                    "removal is permanent"
                );
                prop_assert!(after.start_count >= worker.start_count);
            }
            for group in before.workers.values().map(|worker| worker.group) {
                prop_assert!(topology.group(group).incarnation >= before.group(group).incarnation);
            }
            for (index, master) in &before.master_nodes {
                let after = &topology.master_nodes[index];
                prop_assert!(after.uuid == master.uuid);
                prop_assert!(master.removal_reason.is_none() || after.removal_reason.is_some());
            }
            prop_assert!(topology.master_nodes.is_empty() || topology.master_indices().next().is_some());
            prop_assert!(topology.next_worker_index >= before.next_worker_index);
            prop_assert!(topology.next_master_index >= before.next_master_index);
            prop_assert!(topology.next_migration_id >= before.next_migration_id);
            for group in before.group_ids() {
                prop_assert!(
                    !before.group(group).dissolved || topology.group(group).dissolved,
                    "dissolution is permanent"
                );
            }
            let stored = serde_json::to_string(&topology).unwrap();
            prop_assert_eq!(&serde_json::from_str::<Topology>(&stored).unwrap(), &topology);
        }
    }
}

#[test]
fn cluster_version_rises_once_every_directory_is_marked() {
    let mut topology = topology();
    let mut start = |name: &str, port, start_count, newest_version, format| {
        let request = RegisterRequest { newest_version, format, ..request(name, port, start_count) };
        let registered = register(&mut topology, request, &[]).is_ok();
        topology.apply(&TopologyCommand::AdvanceVersion);
        let view = topology.view();
        registered.then_some((view.supported_version, view.cluster_version))
    };
    assert_eq!([start("a", 3001, 1, 1, 1), start("b", 3002, 1, 1, 1)], [Some((1, 1)); 2]);
    assert_eq!([start("a", 3001, 2, 2, 1), start("b", 3002, 2, 2, 1)], [Some((1, 1)), Some((2, 1))]);
    // One is rolled back just as the other marks its directory.
    assert_eq!([start("a", 3001, 2, 2, 2), start("b", 3002, 3, 1, 1)], [Some((2, 1)); 2]);
    assert_eq!([start("b", 3002, 4, 2, 1), start("b", 3002, 4, 2, 2)], [Some((2, 1)), Some((2, 2))]);
    assert_eq!([start("c", 3003, 1, 1, 1), start("c", 3003, 1, 2, 1)], [None, Some((2, 2))]);
}
