//! Each member in turn is stopped, closed, killed or paused, and then brought back. No request may fail. This is
//! checked both with clients that use the remaining nodes and never retry, and with the client library, which fails
//! over automatically.

use catstore_harness::fleet::voter_count;
use catstore_harness::library_load::LibraryLoad;
use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Fleet, Node};
use rustix::process::Signal;

type Action = fn(&mut Node, usize);
/// An action that takes a member out of service, and one that brings it back.
type Disruption = (Action, Action);

const RESTART: Disruption = (|node, _| node.stop(), |node, _| node.restart());
const CLOSE: Disruption = (
    |node, index| drop(node.get(&format!("/close/{index}")).assert_status(200)),
    |node, index| drop(node.get(&format!("/worker/{index}")).assert_status(200)),
);
const KILL: Disruption = (|node, _| node.kill(), |node, _| node.restart());
const PAUSE: Disruption = (|node, _| node.signal(Signal::STOP), |node, _| node.signal(Signal::CONT));

/// Applies each disruption to every member under load. `request_id_percent` is the percentage of writes that
/// carry a request ID.
fn assert_no_failed_requests(members: usize, request_id_percent: u64, disruptions: [Disruption; 2]) {
    let mut fleet = Fleet::start(members, &[]);
    let workload =
        Workload::start(&fleet.ports(), WorkloadConfig { request_id_percent, ..WorkloadConfig::default() });
    let library = LibraryLoad::start(&fleet.ports());
    for (round, (disrupt, restore)) in disruptions.into_iter().enumerate() {
        for index in 0..members {
            let port = fleet.members[index].port;
            let was_leader = fleet.leader() == index;
            let remaining: Vec<u16> = fleet.ports().into_iter().filter(|other| *other != port).collect();
            workload.set_ports(&remaining);
            workload.wait_for_progress(30);
            disrupt(&mut fleet.members[index], index);
            workload.wait_for_progress(30);
            restore(&mut fleet.members[index], index);
            workload.wait_for_progress(30);
            fleet.wait_for_catch_up();
            fleet.wait_for_voters(voter_count(members));
            let context = format!("round {round}, worker {index} at {port} (leader: {was_leader})");
            assert_eq!(workload.failures(), 0, "{context}: requests failed: {}", workload.last_failure());
        }
    }
    library.finish().assert_no_errors();
    workload.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

#[test]
fn no_request_fails_when_one_of_three_members_is_restarted_or_closed() {
    assert_no_failed_requests(3, 0, [RESTART, CLOSE]);
}

#[test]
#[ignore = "make test-all"]
fn no_request_fails_when_one_of_two_members_is_restarted() {
    assert_no_failed_requests(2, 0, [RESTART, RESTART]);
}

/// A write with an unknown outcome is retried only if it carries a request ID, so all writes need one here.
#[test]
#[ignore = "make test-all"]
fn no_request_fails_when_one_of_three_members_is_killed_or_paused() {
    assert_no_failed_requests(3, 100, [KILL, PAUSE]);
}
