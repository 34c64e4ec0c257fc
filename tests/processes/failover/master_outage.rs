//! Three masters fail one by one. While they have a quorum, workers can still join. With no master left,
//! reads, writes, failover and worker restarts keep working, and the cluster recovers fully when the masters
//! return.

use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Fleet, Links, Node, wait_until};

#[test]
#[ignore = "make test-all"]
fn group_keeps_serving_without_masters() {
    let mut fleet = Fleet::split(3, 3, Links::Direct);
    let workload = Workload::start(&fleet.member_ports(), WorkloadConfig::default());
    workload.wait_for_progress(30);
    fleet.masters[0].kill();
    fleet.add_worker();
    // A worker that has not received the new member's address cannot learn it while the masters are down.
    wait_until("every worker knows the new member", || {
        let members =
            |worker: &Node| worker.get("/cluster").json()["groups"][0]["members"].as_array().map(Vec::len);
        fleet.members.iter().all(|worker| members(worker) == Some(4)).then_some(())
    });
    fleet.masters[1].kill();
    wait_until("the last master reports the loss of quorum", || {
        (fleet.masters[2].get("/health").error_code() == "no_quorum").then_some(())
    });
    // Restart a worker while the remaining master has no quorum, then continue without any master.
    fleet.members[3].kill_and_restart();
    fleet.masters[2].kill();
    workload.wait_for_progress(30);
    let leader = fleet.leader();
    fleet.members[leader].kill();
    workload.wait_for_progress(30);
    fleet.members[leader].restart();
    fleet.wait_for_catch_up();
    let leader = fleet.leader();
    fleet.members[leader].stop();
    workload.wait_for_progress(30);
    fleet.members[leader].restart();
    // The CLI works through any worker.
    let run = |args: &[&str]| fleet.env.run_at(&fleet.members[1], args);
    run(&["put", "A", "without"]).assert_exit(0);
    assert_eq!(run(&["get", "A"]).assert_exit(0).text(), "without");
    assert!(run(&["list", "A", "--keys-only"]).assert_exit(0).text().contains("A\n"));
    let stderr = run(&["status"]).assert_exit(3).stderr;
    assert!(stderr.contains("no master is reachable") && stderr.contains("catstore master"), "{stderr}");
    fleet.members.iter_mut().for_each(Node::kill);
    fleet.members.iter_mut().for_each(Node::restart);
    workload.wait_for_progress(30);
    fleet.masters.iter_mut().for_each(Node::restart);
    fleet.wait_for_writes(&fleet.ports());
    wait_until("the masters see all workers as alive", || {
        let status = fleet.masters[0].get("/master").json();
        status["workers"].as_array()?.iter().all(|worker| worker["alive"] == true).then_some(())
    });
    fleet.wait_for_catch_up();
    workload.finish_and_check(&fleet.ports());
    fleet.assert_running();
}
