//! "I restarted one machine after the other, by the book, and requests failed all the same." Each member in turn is
//! stopped, closed, killed or stands still, and comes back. No request fails, neither through the nodes that stay, by
//! clients that never repeat anything, nor through the client library, which finds its way by itself.

use crate::common::fleet::voter_count;
use crate::common::library_load::LibraryLoad;
use crate::common::workload::{Workload, WorkloadConfig};
use crate::common::{Fleet, Node};
use rustix::process::Signal;

type Deed = fn(&mut Node, usize);
/// What befalls a member, and what brings it back.
type Trouble = (Deed, Deed);

const RESTART: Trouble = (|node, _| node.stop(), |node, _| node.restart());
const CLOSE: Trouble = (
    |node, index| drop(node.get(&format!("/close/{index}")).assert_status(200)),
    |node, index| drop(node.get(&format!("/worker/{index}")).assert_status(200)),
);
const KILL: Trouble = (|node, _| node.kill(), |node, _| node.restart());
const PAUSE: Trouble = (|node, _| node.signal(Signal::STOP), |node, _| node.signal(Signal::CONT));

/// Of 100 writes `with_id` carry a request id.
fn nobody_notices(members: usize, with_id: u64, troubles: [Trouble; 2]) {
    let mut fleet = Fleet::new(1, members);
    let clients = Workload::start(
        &fleet.ports(),
        WorkloadConfig { request_id_percent: with_id, ..WorkloadConfig::default() },
    );
    let library = LibraryLoad::start(&fleet.ports());
    for (round, (begin, end)) in troubles.into_iter().enumerate() {
        for index in 0..members {
            let (port, led) = (fleet.workers[index].port, fleet.leader() == index);
            let stays: Vec<u16> = fleet.ports().into_iter().filter(|stays| *stays != port).collect();
            clients.set_ports(&stays);
            clients.wait_for_progress(30);
            begin(&mut fleet.workers[index], index);
            clients.wait_for_progress(30);
            end(&mut fleet.workers[index], index);
            clients.wait_for_progress(30);
            fleet.wait_for_catch_up();
            fleet.wait_for_voters(voter_count(members));
            let what = format!("round {round}, worker {index} at {port} (leader: {led})");
            assert_eq!(clients.failures(), 0, "{what}: requests failed: {}", clients.last_failure());
        }
    }
    library.finish().assert_no_errors();
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

#[test]
fn that_a_member_of_three_is_restarted_or_closed() {
    nobody_notices(3, 0, [RESTART, CLOSE]);
}

#[test]
fn that_a_member_of_two_is_restarted() {
    nobody_notices(2, 0, [RESTART, RESTART]);
}

/// A write that may have been done is repeated only if it carries a request id.
#[test]
fn that_a_member_of_three_is_killed_or_stands_still() {
    nobody_notices(3, 100, [KILL, PAUSE]);
}
