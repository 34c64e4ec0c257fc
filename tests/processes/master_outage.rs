//! "The masters are gone, is everything gone?" Three masters die one by one. A majority of them still takes a new
//! worker in; with none left reads, writes and failover within a group go on, also through restarts; and when they are
//! back, so is everything.

use crate::common::workload::{Workload, WorkloadConfig};
use crate::common::{Fleet, Node, wait_until};

#[test]
fn a_group_goes_on_without_any() {
    let mut fleet = Fleet::new(3, 3);
    let clients = Workload::start(&fleet.worker_ports(), WorkloadConfig::default());
    clients.wait_for_progress(30);
    fleet.masters[0].kill();
    fleet.add_worker();
    // Who has not heard of a member does not know where it is, until a master is back.
    wait_until("every worker has heard of the new one", || {
        let members =
            |worker: &Node| worker.get("/cluster").json()["groups"][0]["members"].as_array().map(Vec::len);
        fleet.workers.iter().all(|worker| members(worker) == Some(4)).then_some(())
    });
    fleet.masters[1].kill();
    wait_until("the last one knows that none leads", || {
        (fleet.masters[2].get("/health").error_code() == "no_majority").then_some(())
    });
    // Beside a master without a majority, and without any.
    fleet.workers[3].kill_and_restart();
    fleet.masters[2].kill();
    clients.wait_for_progress(30);
    let leader = fleet.leader();
    fleet.workers[leader].kill();
    clients.wait_for_progress(30);
    fleet.workers[leader].restart();
    fleet.wait_for_catch_up();
    let leader = fleet.leader();
    fleet.workers[leader].stop();
    clients.wait_for_progress(30);
    fleet.workers[leader].restart();
    // Commands go through any worker.
    let run = |words: &[&str]| fleet.env.run_at(&fleet.workers[1], words);
    run(&["put", "A", "without"]).assert_exit(0);
    assert_eq!(run(&["get", "A"]).assert_exit(0).text(), "without");
    assert!(run(&["list", "A", "--keys-only"]).assert_exit(0).text().contains("A\n"));
    let said = run(&["status"]).assert_exit(3).stderr;
    assert!(said.contains("no master answers") && said.contains("catstore master"), "{said}");
    fleet.workers.iter_mut().for_each(Node::kill);
    fleet.workers.iter_mut().for_each(Node::restart);
    clients.wait_for_progress(30);
    fleet.masters.iter_mut().for_each(Node::restart);
    fleet.wait_for_writes(&fleet.ports());
    wait_until("the masters hear all workers", || {
        let status = fleet.masters[0].get("/master").json();
        status["workers"].as_array()?.iter().all(|worker| worker["alive"] == true).then_some(())
    });
    fleet.wait_for_catch_up();
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}
