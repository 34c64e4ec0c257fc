//! An outdated copy of a member's data directory lacks later votes and acknowledged entries, so it must not
//! rejoin. It is rejected whether or not the current member is running, and whether or not a master is
//! reachable.

use catstore_harness::fleet::wait_until_all_vote;
use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Fleet, Links, TestEnv, WAIT_TIMEOUT, copy_dir, free_port, wait_until};
use serde_json::Value;

#[test]
#[ignore = "make test-all"]
fn stale_data_directory_is_rejected_by_masters_and_members() {
    let mut fleet = Fleet::split(1, 3, Links::Direct);
    let workload = Workload::start(&fleet.member_ports(), WorkloadConfig::default());
    workload.wait_for_progress(30);
    let follower = fleet.followers(fleet.leader())[0];
    let copies = ["one", "two"].map(|name| fleet.env.path(name));
    fleet.members[follower].stop();
    copies.iter().for_each(|copy| copy_dir(&fleet.members[follower].data, copy));
    fleet.members[follower].restart();
    workload.wait_for_progress(30);
    fleet.wait_for_catch_up();
    let [first_copy, second_copy] = copies.map(|copy| fleet.members[follower].spec.clone().data(&copy));
    first_copy.clone().port(free_port()).expect_failure().assert_exit(4);
    first_copy.clone().renamed().expect_failure().assert_exit(4);
    fleet.members[follower].kill();
    // Repeated starts, as under a supervisor, must not make the copy look current.
    for _ in 0..3 {
        let stderr = first_copy.expect_failure().assert_exit(5).stderr;
        assert!(stderr.contains("old copy"), "{stderr}");
    }
    // Without masters, the copy starts at the member's address. The other members ignore its votes, and the
    // leader detects that it lacks entries it had acknowledged.
    fleet.masters[0].kill();
    let terms = |fleet: &Fleet| -> Vec<Value> {
        let others = fleet.followers(follower).into_iter().filter_map(|index| fleet.worker_status(index));
        others.map(|report| report["term"].clone()).collect()
    };
    let before = terms(&fleet);
    let mut stale_node = second_copy.launch();
    assert_eq!(stale_node.wait(WAIT_TIMEOUT), 5, "{}", stale_node.log());
    stale_node.wait_for_log("old copy");
    workload.wait_for_progress(100);
    assert_eq!(terms(&fleet), before, "the stale node triggered an election");
    fleet.members[follower].restart();
    fleet.masters[0].restart();
    workload.wait_for_progress(30);
    fleet.wait_for_catch_up();
    workload.finish_and_check(&fleet.ports());
}

#[test]
#[ignore = "make test-all"]
fn snapshot_from_before_a_server_had_company_does_not_lead() {
    let env = TestEnv::new();
    let mut first = env.start("server", &[]);
    first.put("key", "old");
    first.signal(rustix::process::Signal::STOP);
    copy_dir(&first.data, &env.path("snapshot"));
    first.signal(rustix::process::Signal::CONT);
    let others = [(); 2].map(|()| env.start("server", &["--peers", &first.address()]));
    wait_until_all_vote("/worker", &[&first, &others[0], &others[1]]);
    first.put("key", "new");
    first.kill();
    std::fs::remove_dir_all(&first.data).unwrap();
    std::fs::rename(env.path("snapshot"), &first.data).unwrap();
    first.restart();
    first.assert_value("key", "new");
    wait_until("the status is green", || {
        (env.run_at(&first, &["status", "--check"]).code == 0).then_some(())
    });
}
