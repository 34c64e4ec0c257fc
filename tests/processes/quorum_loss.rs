//! "Two of three are down: does the third one lie?" Without a majority writes are refused, or of unknown outcome at
//! worst, nobody reads what may be old unless he says that he does not mind, nothing is lost, and service returns by
//! itself.

use crate::common::workload::{Workload, WorkloadConfig};
use crate::common::{Fleet, Node, wait_until};

/// Asserts that nothing is written or read through `node`, and that it says how to go on.
fn refuses(node: &Node) {
    let reply = node.request("PUT", "/kv/B", &[], Some(b"never acknowledged"));
    let reply = match reply.status {
        // It was on its way before the others were missed.
        504 => reply.assert_problem(504, "unknown_outcome"),
        _ => reply.assert_problem(503, "no_majority"),
    };
    let problem = reply.json();
    assert!(problem["hint"].as_str().is_some_and(|hint| hint.contains("catstore ")), "{problem}");
    // By now the lease is over under which a leader that was left alone may read.
    node.get("/kv/A").assert_problem(503, "no_majority");
}

/// What `node` has, and how many milliseconds old that may be.
fn stale(node: &Node) -> (String, Option<u64>) {
    let reply = node.get("/kv/A?consistency=stale").assert_status(200);
    (reply.text(), reply.header("catstore-applied-lag").and_then(|lag| lag.parse().ok()))
}

#[test]
fn one_of_three_neither_lies_nor_forgets() {
    let mut fleet = Fleet::new(1, 3);
    let clients = Workload::start(&fleet.ports(), WorkloadConfig::default());
    for keeps_the_leader in [true, false] {
        clients.wait_for_progress(50);
        fleet.workers[0].put("A", "happy");
        fleet.wait_for_catch_up();
        let (leader, followers) = (fleet.leader(), fleet.followers(fleet.leader()));
        let (left, lost) = match keeps_the_leader {
            true => (leader, followers),
            false => (followers[0], vec![leader, followers[1]]),
        };
        lost.iter().for_each(|index| fleet.workers[*index].kill());
        std::thread::scope(|scope| {
            scope.spawn(|| refuses(&fleet.workers[left]));
            refuses(&fleet.masters[0]);
        });
        assert_eq!(stale(&fleet.workers[left]).0, "happy");
        if !keeps_the_leader {
            let first = stale(&fleet.workers[left]).1;
            wait_until("it is older than before", || (stale(&fleet.workers[left]).1 > first).then_some(()));
        }
        fleet.workers[lost[0]].restart();
        clients.wait_for_progress(50);
        fleet.workers[lost[1]].restart();
        fleet.wait_for_catch_up();
    }
    clients.wait_for_progress(50);
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

/// Of two members one votes: the death of the other one stops nothing, its own stops writes, and says how to go on.
#[test]
fn one_of_two_waits_for_the_voter() {
    let mut fleet = Fleet::new(1, 2);
    let through = [fleet.workers[0].port, fleet.masters[0].port];
    let clients = Workload::start(&through, WorkloadConfig { clients: 4, ..WorkloadConfig::default() });
    clients.wait_for_progress(30);
    fleet.workers[1].kill();
    clients.wait_for_progress(50);
    assert_eq!(clients.failures(), 0, "a lone voter asks nobody: {}", clients.last_failure());
    fleet.workers[1].restart();
    fleet.workers[0].put("A", "happy");
    fleet.wait_for_catch_up();
    fleet.workers[0].kill();
    std::thread::scope(|scope| {
        scope.spawn(|| refuses(&fleet.workers[1]));
        let refused = fleet.env.run_at(&fleet.masters[0], &["put", "B", "x"]).assert_exit(3).stderr;
        assert!(refused.contains("catstore promote"), "{refused}");
    });
    assert_eq!(stale(&fleet.workers[1]).0, "happy");
    assert_eq!(fleet.worker_status(1).expect("its facts")["role"], "learner");
    fleet.workers[0].restart();
    clients.wait_for_progress(30);
    fleet.wait_for_catch_up();
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}
