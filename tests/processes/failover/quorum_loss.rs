//! A group without a quorum rejects writes (or reports an unknown outcome) and serves only reads that
//! explicitly allow stale data. No write is lost, and service resumes automatically when the quorum returns.

use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Fleet, Links, Node, wait_until};

/// Asserts that writes and linearizable reads through `node` fail, and that the error has a hint.
fn assert_unavailable(node: &Node) {
    let reply = node.request("PUT", "/kv/B", &[], Some(b"never acknowledged"));
    let reply = match reply.status {
        // The write was proposed before the loss of quorum was detected.
        504 => reply.assert_problem(504, "unknown_outcome"),
        _ => reply.assert_problem(503, "no_quorum"),
    };
    let problem = reply.json();
    assert!(problem["hint"].as_str().is_some_and(|hint| hint.contains("catstore ")), "{problem}");
    // By now, the read lease of an isolated leader has expired.
    node.get("/kv/A").assert_problem(503, "no_quorum");
}

/// Returns the result of a stale read through `node` and the reported lag in milliseconds.
fn stale_read(node: &Node) -> (String, Option<u64>) {
    let reply = node.get("/kv/A?consistency=stale").assert_status(200);
    (reply.text(), reply.header("catstore-applied-lag").and_then(|lag| lag.parse().ok()))
}

#[test]
#[ignore = "make test-all"]
fn minority_rejects_requests_and_loses_no_writes() {
    let mut fleet = Fleet::start(3, &[]);
    let gateway = fleet.env.join_new_group(&fleet.members[0], &[]);
    let workload = Workload::start(&fleet.ports(), WorkloadConfig::default());
    for leader_survives in [true, false] {
        workload.wait_for_progress(50);
        fleet.members[0].put("A", "happy");
        fleet.wait_for_catch_up();
        let leader = fleet.leader();
        let followers = fleet.followers(fleet.leader());
        let (survivor, lost) =
            if leader_survives { (leader, followers) } else { (followers[0], vec![leader, followers[1]]) };
        lost.iter().for_each(|index| fleet.members[*index].kill());
        std::thread::scope(|scope| {
            scope.spawn(|| assert_unavailable(&fleet.members[survivor]));
            assert_unavailable(&gateway);
        });
        assert_eq!(stale_read(&fleet.members[survivor]).0, "happy");
        if !leader_survives {
            let first = stale_read(&fleet.members[survivor]).1;
            wait_until("the reported lag grows", || {
                (stale_read(&fleet.members[survivor]).1 > first).then_some(())
            });
        }
        fleet.members[lost[0]].restart();
        workload.wait_for_progress(50);
        fleet.members[lost[1]].restart();
        fleet.wait_for_catch_up();
    }
    workload.wait_for_progress(50);
    workload.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

/// A two-member group has one voter. Losing the learner has no effect; losing the voter stops writes, and the
/// error suggests `catstore promote`.
#[test]
#[ignore = "make test-all"]
fn two_member_group_depends_only_on_its_voter() {
    let mut fleet = Fleet::split(1, 2, Links::Direct);
    let ports = [fleet.members[0].port, fleet.masters[0].port];
    let workload = Workload::start(&ports, WorkloadConfig { clients: 4, ..WorkloadConfig::default() });
    workload.wait_for_progress(30);
    fleet.members[1].kill();
    workload.wait_for_progress(50);
    assert_eq!(
        workload.failures(),
        0,
        "a single voter must not depend on its learner: {}",
        workload.last_failure()
    );
    fleet.members[1].restart();
    fleet.members[0].put("A", "happy");
    fleet.wait_for_catch_up();
    fleet.members[0].kill();
    std::thread::scope(|scope| {
        scope.spawn(|| assert_unavailable(&fleet.members[1]));
        scope.spawn(|| {
            let stderr = fleet.env.run_at(&fleet.masters[0], &["backup"]).assert_exit(3).stderr;
            assert!(stderr.contains("group 0"), "{stderr}");
        });
        let stderr = fleet.env.run_at(&fleet.masters[0], &["put", "B", "x"]).assert_exit(3).stderr;
        assert!(stderr.contains("catstore promote"), "{stderr}");
    });
    assert_eq!(stale_read(&fleet.members[1]).0, "happy");
    assert_eq!(fleet.worker_status(1).expect("status of worker 1")["role"], "learner");
    fleet.members[0].restart();
    workload.wait_for_progress(30);
    fleet.wait_for_catch_up();
    workload.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

/// A leader whose machine was paused cannot tell that from followers that have only just gone silent.
#[test]
fn leader_answers_nothing_from_its_lease_alone() {
    let fleet = catstore_harness::fleet::Fleet::start(3, &[]);
    let leader = fleet.wait_stable();
    fleet.members[leader].put("A", "happy");
    for follower in fleet.followers(leader) {
        fleet.members[follower].signal(rustix::process::Signal::STOP);
    }
    // A signal takes effect a little later.
    catstore_harness::sleep_ms(50);
    for (method, path) in [("GET", "/kv/A"), ("DELETE", "/kv/missing")] {
        let reply = fleet.members[leader].request(method, path, &[("Catstore-Deadline", "300")], None);
        assert!(reply.status >= 500, "{method} {path}: {}", reply.status);
    }
}
