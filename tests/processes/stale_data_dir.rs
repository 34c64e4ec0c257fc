//! "I restored last week's folder of one member." An old copy of a member's folder has forgotten its votes and what it
//! acknowledged. It is refused, beside the new one and instead of it, with masters and without; nothing is lost.

use crate::common::workload::{Workload, WorkloadConfig};
use crate::common::{Fleet, WAIT_TIMEOUT, copy_dir, free_port};
use serde_json::Value;

#[test]
fn it_is_refused_by_masters_and_by_members() {
    let mut fleet = Fleet::new(1, 3);
    let clients = Workload::start(&fleet.worker_ports(), WorkloadConfig::default());
    clients.wait_for_progress(30);
    let follower = fleet.followers(fleet.leader())[0];
    let copies = ["one", "two"].map(|name| fleet.env.path(name));
    fleet.workers[follower].stop();
    copies.iter().for_each(|copy| copy_dir(&fleet.workers[follower].data, copy));
    fleet.workers[follower].restart();
    clients.wait_for_progress(30);
    fleet.wait_for_catch_up();
    let [one, two] = copies.map(|copy| fleet.workers[follower].spec.clone().data(&copy));
    one.clone().port(free_port()).expect_failure().assert_exit(4);
    fleet.workers[follower].kill();
    // Trying again and again, as a supervisor would, does not make it young.
    for _ in 0..3 {
        let said = one.expect_failure().assert_exit(4).stderr;
        assert!(said.contains("old copy"), "{said}");
    }
    // Without masters it starts, where the others look for it: nobody hears its votes, and the leader knows better what
    // it has acknowledged.
    fleet.masters[0].kill();
    let terms = |fleet: &Fleet| -> Vec<Value> {
        let others = fleet.followers(follower).into_iter().filter_map(|index| fleet.worker_status(index));
        others.map(|facts| facts["term"].clone()).collect()
    };
    let before = terms(&fleet);
    let mut impostor = two.spawn();
    assert_eq!(impostor.wait(WAIT_TIMEOUT), 5, "{}", impostor.log());
    impostor.wait_for_log("old copy");
    clients.wait_for_progress(100);
    assert_eq!(terms(&fleet), before, "it disturbed the others");
    fleet.workers[follower].restart();
    fleet.masters[0].restart();
    clients.wait_for_progress(30);
    fleet.wait_for_catch_up();
    clients.finish_and_check(&fleet.ports());
}
