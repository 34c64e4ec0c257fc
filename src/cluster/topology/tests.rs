//! Rules of the topology, one test each, and any commands in any order.

use super::*;
use crate::cluster::slot_migration::SlotSpan;
use crate::cluster::slots::SLOT_COUNT;
use crate::cluster::view::{SnapshotProgress, WorkerReport};
use proptest::prelude::*;

pub(super) fn topology() -> Topology {
    Topology { cluster: "c".into(), masters: vec!["127.0.0.1:3000".into()], ..Topology::default() }
}

pub(super) fn request(uuid: &str, port: u16, starts: u64) -> RegisterRequest {
    RegisterRequest {
        uuid: uuid.into(),
        run_id: starts * 7,
        start_count: starts,
        address: format!("127.0.0.1:{port}"),
        data: format!("/data/{uuid}"),
        ..RegisterRequest::default()
    }
}

pub(super) fn clone(uuid: &str, port: u16, source: u32) -> RegisterRequest {
    RegisterRequest { clone: Some(source), ..request(uuid, port, 1) }
}

pub(super) fn replace(uuid: &str, port: u16, lost: u32) -> RegisterRequest {
    RegisterRequest { replace: Some(lost), ..request(uuid, port, 1) }
}

/// A reply as one line, and a refusal as another: `detail: hint`.
pub(super) fn run(topology: &mut Topology, command: &TopologyCommand) -> Result<TopologyReply, String> {
    let before = topology.clone();
    let reply = topology.apply(command);
    assert_eq!(topology.validate(), Ok(()));
    let changed = Topology { epoch: 0, ..before.clone() } != Topology { epoch: 0, ..topology.clone() };
    match reply {
        TopologyReply::Rejected { detail, hint } => {
            assert_eq!(before, *topology, "a refusal changes nothing");
            Err(format!("{detail}: {}", hint.expect("every refusal says what to do")))
        }
        reply => {
            assert!(topology.epoch >= before.epoch && (changed || topology.epoch == before.epoch));
            Ok(reply)
        }
    }
}

/// Registers; returns index, group, ranges of slots, and whether it founds a group.
pub(super) fn join(
    topology: &mut Topology,
    request: RegisterRequest,
    alive: &[u32],
    heard: &GroupHealth,
) -> Result<(u32, u32, usize, bool), String> {
    let command = TopologyCommand::RegisterWorker { request, alive: alive.to_vec(), health: heard.clone() };
    match run(topology, &command)? {
        TopologyReply::Registered { index, group, slots, bootstrap: founds, .. } => {
            Ok((index, group, slots.len(), founds))
        }
        other => panic!("not a registration: {other:?}"),
    }
}

pub(super) fn register(
    topology: &mut Topology,
    request: RegisterRequest,
    alive: &[u32],
) -> Result<(u32, u32, usize, bool), String> {
    join(topology, request, alive, &GroupHealth::default())
}

pub(super) fn assert_rejected<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let said = result.unwrap_err();
    assert!(said.contains(expected), "{said}\nshould say: {expected}");
}

/// A group of worker 0 and so many clones, at ports 3001, 3002 …, with uuids `a`, `b` ….
pub(super) fn group_of(members: u16) -> Topology {
    let mut topology = topology();
    register(&mut topology, request("a", 3001, 1), &[]).unwrap();
    for (at, uuid) in (1..members).zip(["b", "c", "d", "e"]) {
        let joined = register(&mut topology, clone(uuid, 3001 + at, 0), &[]).unwrap();
        assert_eq!(joined, (u32::from(at), 0, 0, false));
    }
    topology
}

/// What was heard of a group with these voters, of which these are alive with logs that end at (term 1, index).
pub(super) fn group_health(voters: &[u32], last: &[(u32, u64)]) -> GroupHealth {
    GroupHealth {
        incarnation: 1,
        voters: voters.to_vec(),
        available: last.iter().map(|(index, _)| *index).collect(),
        last_entries: last.iter().map(|(index, end)| (*index, (1, *end))).collect(),
        ..GroupHealth::default()
    }
}

#[test]
fn the_first_founder_gets_every_slot_and_later_ones_none() {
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
fn copies_of_a_folder_are_refused() {
    let mut topology = topology();
    register(&mut topology, request("a", 3001, 5), &[]).unwrap();
    assert_rejected(register(&mut topology, request("a", 3001, 4), &[]), "old copy");
    let same_count = RegisterRequest { run_id: 99, ..request("a", 3001, 5) };
    assert_rejected(register(&mut topology, same_count, &[]), "old copy");
    assert_rejected(register(&mut topology, request("a", 3009, 6), &[0]), "alive");
    assert_eq!(register(&mut topology, request("a", 3001, 6), &[0]), Ok((0, 0, 1, true)));
}

#[test]
fn clones_join_the_group_of_the_worker_that_they_name() {
    let mut topology = topology();
    assert_rejected(
        register(&mut topology, clone("a", 3001, 1), &[]),
        "no worker 1 to clone: workers of this cluster: none",
    );
    let command = TopologyCommand::RegisterWorker {
        request: clone("a", 3001, 0),
        alive: Vec::new(),
        health: GroupHealth::default(),
    };
    let reply = run(&mut topology, &command).unwrap();
    assert!(
        matches!(reply, TopologyReply::Registered { index: 0, note: Some(note), .. } if note.contains("founds"))
    );
    assert_eq!(register(&mut topology, clone("a", 3001, 0), &[]), Ok((0, 0, 1, true)), "its own index");
    assert_eq!(register(&mut topology, clone("b", 3002, 0), &[]), Ok((1, 0, 0, false)));
    assert_eq!(register(&mut topology, clone("c", 3003, 1), &[]), Ok((2, 0, 0, false)), "a clone of a clone");
    assert_rejected(
        register(&mut topology, clone("d", 3004, 7), &[]),
        "no worker 7 to clone: workers of this cluster: 0, 1, 2",
    );
    assert_eq!(register(&mut topology, clone("c", 3003, 0), &[]), Ok((2, 0, 0, false)), "its own group");
    register(&mut topology, request("d", 3004, 1), &[]).unwrap();
    assert_rejected(register(&mut topology, clone("d", 3004, 0), &[]), "where worker 0 is not");
    assert_rejected(register(&mut topology, clone("d", 3004, 9), &[]), "where worker 9 is not");
    let view = topology.view();
    let group = view.group(0).unwrap();
    assert_eq!(group.members.len(), 3);
    assert!(group.leader.is_none() && group.members.iter().all(|member| !member.voter), "not known here");
    assert!(group.preferred_member().is_some());
}

#[test]
fn strangers_are_refused() {
    let mut topology = topology();
    register(&mut topology, request("a", 3001, 1), &[]).unwrap();
    let foreign = RegisterRequest { cluster: Some("other".into()), ..request("b", 3002, 1) };
    assert_rejected(register(&mut topology, foreign, &[]), "belongs to cluster other");
    let unknown = RegisterRequest { index: Some(4), ..request("b", 3002, 1) };
    assert_rejected(register(&mut topology, unknown, &[]), "never seen");
    let expected = "worker 0 lived here in /data/a: use --data /data/a, or --replace 0";
    assert_rejected(register(&mut topology, request("b", 3001, 1), &[]), expected);
    assert_rejected(register(&mut topology, clone("b", 3001, 0), &[]), expected);
    register(&mut topology, request("b", 3002, 1), &[]).unwrap();
    assert_rejected(register(&mut topology, replace("c", 3002, 0), &[]), "worker 1 lived here");
}

#[test]
fn a_new_worker_fills_up_a_group_that_has_too_few() {
    let mut topology = topology();
    let settings = |replicas| TopologyCommand::UpdateSettings(Settings { replicas, ..Settings::default() });
    assert_rejected(run(&mut topology, &settings(0)), "say 1 or more");
    assert_eq!(run(&mut topology, &settings(2)), Ok(TopologyReply::Done));
    let epoch = topology.epoch;
    assert_eq!(run(&mut topology, &settings(2)), Ok(TopologyReply::Done));
    assert_eq!(topology.epoch, epoch);
    assert_eq!(register(&mut topology, request("a", 3001, 1), &[]), Ok((0, 0, 1, true)));
    assert_eq!(register(&mut topology, request("b", 3002, 1), &[]), Ok((1, 0, 0, false)));
    assert_eq!(register(&mut topology, request("c", 3003, 1), &[]), Ok((2, 2, 0, true)));
    // Group 2 owns no slots yet: without as many members as others it never would.
    assert_eq!(register(&mut topology, request("d", 3004, 1), &[]), Ok((3, 2, 0, false)));
    assert_eq!(register(&mut topology, request("e", 3005, 1), &[]), Ok((4, 4, 0, true)));
    run(&mut topology, &settings(3)).unwrap();
    assert_eq!(register(&mut topology, request("f", 3006, 1), &[]), Ok((5, 0, 0, false)));
    let drain = TopologyCommand::DrainGroup { group: 2, undo: false };
    run(&mut topology, &drain).unwrap();
    assert_eq!(
        register(&mut topology, request("g", 3007, 1), &[]),
        Ok((6, 4, 0, false)),
        "not where it drains"
    );
}

#[test]
fn a_lost_worker_is_replaced_while_a_majority_is_alive() {
    let mut topology = group_of(3);
    let majority = group_health(&[0, 1, 2], &[(0, 9), (2, 9)]);
    assert_rejected(join(&mut topology, replace("d", 3004, 7), &[], &majority), "no worker 7 to replace");
    assert_rejected(join(&mut topology, replace("d", 3004, 1), &[0, 1, 2], &majority), "worker 1 is alive");
    let both = RegisterRequest { clone: Some(9), ..replace("d", 3004, 1) };
    assert_rejected(join(&mut topology, both, &[0, 2], &majority), "say either --replace or --clone");
    let both = RegisterRequest { clone: Some(0), ..replace("d", 3002, 1) };
    assert_eq!(join(&mut topology, both, &[0, 2], &majority), Ok((3, 0, 0, false)), "at its address too");
    assert_eq!(topology.workers[&1].removal_reason.as_deref(), Some("replaced by worker 3"));
    let view = topology.view();
    let group = view.group(0).unwrap();
    assert_eq!((group.removed.as_slice(), group.incarnation), (&[1][..], 1));
    assert_eq!(group.members.iter().map(|member| member.index).collect::<Vec<_>>(), [0, 2, 3]);
    // Its folder is refused from now on, and so is a second replacement.
    assert_rejected(
        register(&mut topology, request("b", 3002, 2), &[]),
        "worker 1 was removed: replaced by worker 3",
    );
    assert_rejected(
        join(&mut topology, replace("e", 3005, 1), &[0, 2], &majority),
        "members of its group: 0, 2, 3",
    );
    assert_rejected(register(&mut topology, clone("e", 3005, 1), &[]), "members of its group: 0, 2, 3");
    // The same command line again changes nothing.
    let again = RegisterRequest { start_count: 2, ..replace("d", 3002, 1) };
    assert_eq!(register(&mut topology, again, &[]), Ok((3, 0, 0, false)));
}

#[test]
fn without_a_majority_a_replacement_costs_data_and_says_so() {
    // Worker 0 voted alone; worker 1 holds a copy.
    let mut topology = group_of(2);
    let left = group_health(&[0], &[(1, 8)]);
    let said = join(&mut topology, replace("c", 3003, 0), &[1], &left).unwrap_err();
    assert!(
        said.contains("without worker 0 group 0 has no majority: start worker 0 again on /data/a"),
        "{said}"
    );
    assert!(said.contains("or catstore promote 1, and then --clone 1"), "{said}");
    assert_rejected(join(&mut topology, replace("c", 3003, 0), &[1], &GroupHealth::default()), "no majority");
    let accept = RegisterRequest { accept_data_loss: true, ..replace("c", 3003, 0) };
    let closed = GroupHealth { available: vec![1], closed: vec![1], ..group_health(&[0], &[]) };
    assert_rejected(join(&mut topology, accept.clone(), &[1], &closed), "catstore open 1");
    assert_rejected(join(&mut topology, accept, &[1], &left), "or catstore promote 1");
}

#[test]
fn a_group_without_any_copy_begins_anew() {
    let mut topology = group_of(3);
    let said = join(&mut topology, replace("x", 3001, 0), &[], &GroupHealth::default()).unwrap_err();
    assert!(said.contains("first the others of its group (1, 2)") && said.contains("EMPTY"), "{said}");
    let accept = RegisterRequest { accept_data_loss: true, ..replace("x", 3001, 0) };
    for (index, missed) in [(1, "its members 1, 2 may come back"), (2, "its members 2 may come back")] {
        assert_rejected(register(&mut topology, accept.clone(), &[]), missed);
        run(&mut topology, &TopologyCommand::SetWorkerDead { index, dead: true }).unwrap();
    }
    assert_eq!(
        register(&mut topology, accept.clone(), &[]),
        Ok((3, 0, 1, true)),
        "it founds, with the slots"
    );
    assert_eq!(
        topology.group(0),
        GroupEntry { incarnation: 2, bootstrap_worker: Some(3), ..GroupEntry::default() }
    );
    assert_eq!(topology.members(0).collect::<Vec<_>>(), [3]);
    assert_eq!(register(&mut topology, accept, &[]), Ok((3, 0, 1, true)), "a repeat founds too");
    assert_rejected(register(&mut topology, request("b", 3002, 2), &[]), "group 0 began anew with worker 3");
    assert_eq!(register(&mut topology, clone("y", 3002, 3), &[]), Ok((4, 0, 0, false)));
    // A lone worker whose disk is lost is the usual case.
    let mut topology = group_of(1);
    assert_rejected(register(&mut topology, replace("x", 3001, 0), &[]), "all its keys are lost");
}

#[test]
fn promotion_revives_a_group_from_one_copy() {
    let promote = |topology: &mut Topology, index, heard: &GroupHealth| {
        run(topology, &TopologyCommand::Promote { index, health: heard.clone() })
    };
    let mut topology = group_of(3);
    let left = group_health(&[0, 1, 2], &[(1, 8)]);
    assert_rejected(promote(&mut topology, 7, &left), "no worker 7");
    assert_rejected(promote(&mut topology, 2, &left), "worker 2 is not alive");
    let two = group_health(&[0, 1, 2], &[(1, 8), (2, 9)]);
    assert_rejected(promote(&mut topology, 1, &two), "a majority of group 0 is alive (workers 1, 2)");
    let joint = GroupHealth { outgoing_voters: vec![0], ..two.clone() };
    assert_rejected(promote(&mut topology, 1, &joint), "worker 2 holds more: its log ends at entry 9");
    let one_closed = GroupHealth { available: vec![1, 2], closed: vec![2], ..left.clone() };
    assert_rejected(promote(&mut topology, 1, &one_closed), "catstore open 2");
    let five = GroupHealth { voters: vec![0, 1, 2, 8, 9], ..one_closed };
    assert_rejected(promote(&mut topology, 1, &five), "worker 2 is closed");
    let empty = GroupHealth { available: vec![1], ..group_health(&[0, 1, 2], &[]) };
    assert_rejected(promote(&mut topology, 1, &empty), "holds no copy");
    let promoted =
        |left: &[u32]| TopologyReply::Promoted { group: 0, incarnation: 2, removed: left.to_vec() };
    assert_eq!(promote(&mut topology, 1, &left), Ok(promoted(&[0, 2])));
    assert_eq!(promote(&mut topology, 1, &left), Ok(promoted(&[])), "a repeat changes nothing");
    assert_rejected(promote(&mut topology, 0, &left), "left behind when worker 1 was promoted");
    assert_rejected(
        register(&mut topology, request("a", 3001, 2), &[]),
        "worker 0 was removed: left behind when worker 1 was promoted: its folder /data/a may not come back",
    );
    let view = topology.view();
    let group = view.group(0).unwrap();
    assert_eq!((group.incarnation, group.promoted, group.leader), (2, Some(1), Some(1)));
    assert_eq!(group.removed, [0, 2]);
    assert_eq!(
        register(&mut topology, request("b", 3002, 2), &[]),
        Ok((1, 0, 0, false)),
        "it founds nothing"
    );
    // With a new member the group is one like others.
    register(&mut topology, clone("x", 3001, 1), &[]).unwrap();
    assert_eq!(topology.view().group(0).unwrap().leader, None);
    assert_rejected(promote(&mut topology, 1, &left), "worker 1 is not alive");
    let new = GroupHealth { incarnation: 2, ..group_health(&[1], &[(1, 8)]) };
    assert_rejected(promote(&mut topology, 1, &new), "a majority");
}

#[test]
fn unfit_workers_are_named_in_the_view_until_they_register() {
    let mut topology = group_of(2);
    let dead = |index, dead| TopologyCommand::SetWorkerDead { index, dead };
    assert_rejected(run(&mut topology, &dead(7, true)), "no worker 7");
    let fit = |topology: &Topology| topology.view().worker(1).unwrap().1.vote_eligible;
    for unfit in [true, true, false, true] {
        assert_eq!(run(&mut topology, &dead(1, unfit)), Ok(TopologyReply::Done));
        assert_eq!(fit(&topology), !unfit);
    }
    register(&mut topology, RegisterRequest { start_count: 2, ..clone("b", 3002, 0) }, &[]).unwrap();
    assert!(fit(&topology));
    join(&mut topology, replace("c", 3003, 1), &[0], &group_health(&[0], &[(0, 5)])).unwrap();
    assert_rejected(run(&mut topology, &dead(1, true)), "no worker 1");
}

#[test]
fn what_is_heard_is_of_this_group_and_incarnation() {
    let mut topology = group_of(4);
    register(&mut topology, request("z", 3009, 1), &[]).unwrap();
    let facts = |index: u32, uuid: &str, applied| WorkerReport {
        index,
        uuid: uuid.into(),
        state: "open".into(),
        applied,
        last_index: applied,
        last_term: 2,
        voters: vec![0],
        ..WorkerReport::default()
    };
    let newest = WorkerReport { voters: vec![0, 1, 2], outgoing_voters: vec![0], ..facts(1, "b", 9) };
    let closed = WorkerReport { state: "closed".into(), voters: Vec::new(), ..facts(2, "c", 0) };
    let copy = Some(SnapshotProgress { done: false, ..SnapshotProgress::default() });
    let copying = WorkerReport { snapshot: copy, voters: Vec::new(), ..facts(3, "d", 3) };
    let stranger = WorkerReport { uuid: "other".into(), ..facts(3, "d", 99) };
    let elsewhere = WorkerReport { group: 4, ..facts(4, "z", 99) };
    let beats = [
        (&facts(0, "a", 7), true),
        (&newest, false),
        (&closed, true),
        (&copying, true),
        (&stranger, true),
        (&elsewhere, true),
    ];
    let expected = GroupHealth {
        incarnation: 1,
        voters: vec![0, 1, 2],
        outgoing_voters: vec![0],
        available: vec![0, 3, 2],
        closed: vec![2],
        last_entries: BTreeMap::from([(0, (2, 7))]),
    };
    assert_eq!(topology.group_health(0, beats), expected);
    topology.groups.insert(0, GroupEntry { incarnation: 2, promoted: Some(0), ..GroupEntry::default() });
    let nothing = GroupHealth { incarnation: 2, ..GroupHealth::default() };
    assert_eq!(topology.group_health(0, beats), nothing, "of a former incarnation");
}

#[test]
fn a_majority_is_only_what_was_heard() {
    let topology = group_of(4);
    let majority = |heard: &GroupHealth, without| topology.has_majority(0, heard, without);
    assert!(majority(&group_health(&[0, 1, 2], &[(0, 1), (1, 1)]), None));
    assert!(!majority(&group_health(&[0, 1, 2], &[(0, 1), (1, 1)]), Some(1)));
    assert!(!majority(&group_health(&[0, 1, 2], &[(0, 1), (3, 1)]), None), "a learner does not count");
    let joint = GroupHealth { outgoing_voters: vec![0, 2, 3], ..group_health(&[0, 1, 2], &[(0, 1), (1, 1)]) };
    assert!(!majority(&joint, None), "both halves count");
    // Nobody has said who votes: three of the four do.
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
        other => panic!("not a registration: {other:?}"),
    }
}

#[test]
fn masters_join_once_the_first_has_said_who_it_is() {
    let mut topology = topology();
    assert_rejected(register_master(&mut topology, master("n", 3010), &[]), "try again");
    let stranger = RegisterRequest { cluster: None, ..first_master() };
    assert_rejected(register_master(&mut topology, stranger, &[]), "try again");
    assert_eq!(register_master(&mut topology, first_master(), &[]), Ok((0, None)));
    assert_eq!(topology.masters, ["127.0.0.1:3000"]);
    assert_eq!(register_master(&mut topology, master("n", 3010), &[0]), Ok((1, None)));
    let epoch = topology.epoch;
    assert_eq!(register_master(&mut topology, master("n", 3010), &[0, 1]), Ok((1, None)));
    assert_eq!(topology.epoch, epoch, "a repeat changes nothing");
    assert_eq!(register_master(&mut topology, master("o", 3020), &[0, 1]), Ok((2, None)));
    assert_eq!(topology.masters, ["127.0.0.1:3000", "127.0.0.1:3010", "127.0.0.1:3020"]);
    let moved = RegisterRequest { start_count: 2, run_id: 8, ..master("n", 3011) };
    assert_rejected(register_master(&mut topology, moved.clone(), &[1]), "a second process");
    assert_eq!(register_master(&mut topology, moved, &[]), Ok((1, None)));
    assert_eq!(topology.masters[1], "127.0.0.1:3011");
    assert_rejected(register_master(&mut topology, master("n", 3010), &[]), "old copy");
    let unknown = RegisterRequest { index: Some(5), ..master("p", 3030) };
    assert_rejected(register_master(&mut topology, unknown, &[]), "never seen");
    let foreign = RegisterRequest { cluster: Some("d".into()), ..master("p", 3030) };
    assert_rejected(register_master(&mut topology, foreign, &[]), "belongs to cluster d");
    assert_eq!(topology.master_nodes.len(), 3);
}

#[test]
fn a_lost_master_is_replaced_at_its_own_place_or_by_name() {
    let mut topology = topology();
    register_master(&mut topology, first_master(), &[]).unwrap();
    register_master(&mut topology, master("n", 3010), &[0]).unwrap();
    register_master(&mut topology, master("o", 3020), &[0]).unwrap();
    let new = master("p", 3010);
    assert_rejected(register_master(&mut topology, new.clone(), &[0, 1, 2]), "master 1 is alive");
    let elsewhere = RegisterRequest { data: "/other".into(), ..new.clone() };
    assert_rejected(
        register_master(&mut topology, elsewhere, &[0, 2]),
        "master 1 lived here in /master/3010: use --data",
    );
    let (index, note) = register_master(&mut topology, new, &[0, 2]).unwrap();
    assert_eq!((index, note.unwrap().contains("place of master 1")), (3, true));
    assert_eq!(topology.master_indices().collect::<Vec<_>>(), [0, 2, 3]);
    let back = RegisterRequest { start_count: 2, run_id: 8, ..master("n", 3010) };
    assert_rejected(
        register_master(&mut topology, back, &[0, 2, 3]),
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

/// Every field once, as it lies in the state of the masters: a change here changes the format.
#[test]
fn the_topology_as_it_is_stored() {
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
        &TopologyCommand::UpdateSettings(Settings {
            replicas: 3,
            dead_after_ms: 5000,
            ..Settings::default()
        }),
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
        r#""0":{"uuid":"a","group":0,"address":"127.0.0.1:3001","data":"/data/a","starts":1,"run":7,"removed":"left behind when worker 1 was promoted","dead":false},"#,
        r#""1":{"uuid":"b","group":0,"address":"127.0.0.1:3002","data":"/data/b","starts":1,"run":7,"removed":null,"dead":false},"#,
        r#""2":{"uuid":"c","group":0,"address":"127.0.0.1:3003","data":"/data/c","starts":1,"run":7,"removed":null,"dead":true},"#,
        r#""3":{"uuid":"d","group":3,"address":"127.0.0.1:3009","data":"/data/d","starts":1,"run":7,"removed":null,"dead":false}},"#,
        r#""slots":[{"first":0,"last":16383,"group":0}],"next_index":4,"#,
        r#""groups":{"0":{"incarnation":2,"promoted":1,"founder":null,"draining":false,"dissolved":false},"#,
        r#""3":{"incarnation":1,"promoted":null,"founder":null,"draining":true,"dissolved":false}},"#,
        r#""master_nodes":{"0":{"uuid":"m","group":0,"address":"127.0.0.1:3000","data":"/master/3000","starts":1,"run":7,"removed":null,"dead":false},"#,
        r#""1":{"uuid":"n","group":0,"address":"127.0.0.1:3010","data":"/master/3010","starts":1,"run":7,"removed":"replaced by master 2","dead":false},"#,
        r#""2":{"uuid":"o","group":0,"address":"127.0.0.1:3010","data":"/master/3010","starts":1,"run":7,"removed":null,"dead":false}},"#,
        r#""next_master":3,"settings":{"replicas":3,"dead_after_ms":5000,"rebalance":true,"move_rate":null},"#,
        r#""migrations":{"1":{"id":1,"slots":[{"first":0,"last":9}],"from":0,"to":3,"cancelled":true,"switched":false}},"next_migration":2,"#,
        r#""asked":{"accept_fewer_copies":true}}"#
    );
    assert_eq!(serde_json::to_string(&topology).unwrap(), stored);
    assert_eq!(serde_json::from_str::<Topology>(stored).unwrap(), topology);
}

/// Every kind of command once, as it lies in the masters' log.
#[test]
fn commands_as_they_are_stored() {
    let heard = GroupHealth { outgoing_voters: vec![0], closed: vec![2], ..group_health(&[0, 1], &[(1, 8)]) };
    let told =
        r#"{"incarnation":1,"voters":[0,1],"outgoing":[0],"able":[1],"closed":[2],"last":{"1":[1,8]}}"#;
    let commands = [
        (
            TopologyCommand::RegisterWorker { request: replace("a", 3001, 0), alive: vec![1], health: heard.clone() },
            format!(
                r#"{{"Register":{{"request":{{"uuid":"a","run":7,"starts":1,"address":"127.0.0.1:3001","data":"/data/a","index":null,"cluster":null,"group_incarnation":0,"clone":null,"replace":0,"accept_data_loss":false,"known":[0,0]}},"alive":[1],"heard":{told}}}}}"#
            ),
        ),
        (TopologyCommand::SetWorkerDead { index: 1, dead: true }, r#"{"Dead":{"index":1,"dead":true}}"#.into()),
        (TopologyCommand::Promote { index: 1, health: heard }, format!(r#"{{"Promote":{{"index":1,"heard":{told}}}}}"#)),
        (
            TopologyCommand::RegisterMaster { request: first_master(), alive: vec![0] },
            r#"{"RegisterMaster":{"request":{"uuid":"m","run":7,"starts":1,"address":"127.0.0.1:3000","data":"/master/3000","index":0,"cluster":"c","group_incarnation":0,"clone":null,"replace":null,"accept_data_loss":false,"known":[0,0]},"alive":[0]}}"#.into(),
        ),
        (TopologyCommand::SetMasterDead { index: 1, dead: true }, r#"{"MasterDead":{"index":1,"dead":true}}"#.into()),
        (
            TopologyCommand::UpdateSettings(Settings::default()),
            r#"{"Settings":{"replicas":1,"dead_after_ms":600000,"rebalance":true,"move_rate":null}}"#.into(),
        ),
        (
            TopologyCommand::StartMigration { from: 0, to: 1, slots: SlotSet::from_spans([SlotSpan { first: 3, last: 9 }]) },
            r#"{"StartMigration":{"from":0,"to":1,"slots":[{"first":3,"last":9}]}}"#.into(),
        ),
        (TopologyCommand::MigrationSwitched { id: 1 }, r#"{"MigrationSwitched":{"id":1}}"#.into()),
        (
            TopologyCommand::MigrationDone { id: 1, aborted: true },
            r#"{"MigrationDone":{"id":1,"withdrawn":true}}"#.into(),
        ),
        (TopologyCommand::CancelMigration { id: 1 }, r#"{"CancelMigration":{"id":1}}"#.into()),
        (
            TopologyCommand::DrainGroup { group: 1, undo: true },
            r#"{"DrainGroup":{"group":1,"undo":true}}"#.into(),
        ),
        (TopologyCommand::DrainMember { index: 1 }, r#"{"DrainMember":{"index":1}}"#.into()),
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

fn any_heard() -> impl Strategy<Value = GroupHealth> {
    let few = || proptest::collection::vec(0..6u32, 0..4);
    (1..3u64, few(), few(), few(), few(), proptest::collection::btree_map(0..6u32, (0..3u64, 1..9u64), 0..4))
        .prop_map(|(incarnation, voters, outgoing, able, closed, last)| GroupHealth {
            incarnation,
            voters,
            outgoing_voters: outgoing,
            available: able,
            closed,
            last_entries: last,
        })
}

fn any_command() -> impl Strategy<Value = TopologyCommand> {
    let alive = || proptest::collection::vec(0..6u32, 0..4);
    let named = || proptest::option::of(0..6u32);
    let worker = (0..8u16, 0..8u16, 1..4u64, named(), named(), any::<bool>());
    let worker = worker.prop_map(|(uuid, port, starts, clone, replace, accept_data_loss)| RegisterRequest {
        clone,
        replace,
        accept_data_loss,
        ..request(&format!("u{uuid}"), port, starts)
    });
    let one = (0..5u16, 0..5u16, 1..4u64, any::<bool>()).prop_map(|(uuid, port, starts, first)| {
        let request = RegisterRequest { start_count: starts, ..master(&format!("m{uuid}"), port) };
        if first { RegisterRequest { index: Some(0), cluster: Some("c".into()), ..request } } else { request }
    });
    prop_oneof![
        6 => (worker, alive(), any_heard())
            .prop_map(|(request, alive, health)| TopologyCommand::RegisterWorker { request, alive, health }),
        2 => (0..6u32, any_heard()).prop_map(|(index, health)| TopologyCommand::Promote { index, health }),
        1 => (0..6u32, any::<bool>()).prop_map(|(index, dead)| TopologyCommand::SetWorkerDead { index, dead }),
        2 => (one, alive())
            .prop_map(|(request, alive)| TopologyCommand::RegisterMaster { request, alive }),
        4 => (0..6u32, 0..6u32, 0..SLOT_COUNT, 0..6000u16).prop_map(|(from, to, first, more)| {
            let slots = SlotSet::from_spans([SlotSpan { first, last: first.saturating_add(more).min(SLOT_COUNT - 1) }]);
            TopologyCommand::StartMigration { from, to, slots }
        }),
        2 => (0..8u64).prop_map(|id| TopologyCommand::MigrationSwitched { id }),
        2 => (0..8u64, any::<bool>()).prop_map(|(id, aborted)| TopologyCommand::MigrationDone { id, aborted }),
        1 => (0..8u64).prop_map(|id| TopologyCommand::CancelMigration { id }),
        1 => (0..6u32, any::<bool>()).prop_map(|(group, undo)| TopologyCommand::DrainGroup { group, undo }),
        2 => (0..6u32).prop_map(|index| TopologyCommand::DrainMember { index }),
        1 => prop::option::of(any::<bool>().prop_map(|accept_fewer_copies| RebalanceOptions { accept_fewer_copies }))
            .prop_map(TopologyCommand::Rebalance),
        1 => (0..4u32).prop_map(|replicas| TopologyCommand::UpdateSettings(Settings { replicas, ..Settings::default() })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn whatever_comes_the_topology_keeps_its_word(commands in proptest::collection::vec(any_command(), 1..40)) {
        let mut topology = topology();
        for command in &commands {
            let before = topology.clone();
            let _ = run(&mut topology, command);
            for (index, worker) in &before.workers {
                let now = &topology.workers[index];
                prop_assert_eq!((&now.uuid, now.group), (&worker.uuid, worker.group), "an index is for life");
                prop_assert!(worker.removal_reason.is_none() || now.removal_reason == worker.removal_reason, "removed is for good");
                prop_assert!(now.start_count >= worker.start_count);
            }
            for group in before.workers.values().map(|worker| worker.group) {
                prop_assert!(topology.group(group).incarnation >= before.group(group).incarnation);
            }
            for (index, master) in &before.master_nodes {
                let now = &topology.master_nodes[index];
                prop_assert!(now.uuid == master.uuid && (master.removal_reason.is_none() || now.removal_reason.is_some()));
            }
            prop_assert!(topology.master_nodes.is_empty() || topology.master_indices().next().is_some());
            prop_assert!(topology.next_worker_index >= before.next_worker_index && topology.next_master_index >= before.next_master_index);
            prop_assert!(topology.next_migration_id >= before.next_migration_id);
            for group in before.group_ids() {
                prop_assert!(!before.group(group).dissolved || topology.group(group).dissolved, "for good");
            }
            let stored = serde_json::to_string(&topology).unwrap();
            prop_assert_eq!(&serde_json::from_str::<Topology>(&stored).unwrap(), &topology);
        }
    }
}
