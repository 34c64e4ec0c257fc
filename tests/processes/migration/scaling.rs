//! Scaling out and in without losing keys: rebalancing onto a new group, draining a group, and draining a
//! single member.

use catstore_harness::net::LinkState;
use catstore_harness::{
    Fleet, Links, Node, Rng, TestEnv, WAIT_TIMEOUT, fill, free_port, listed_keys, wait_until,
};

#[test]
#[ignore = "make test-all"]
fn rebalance_and_drain_move_slots_between_groups() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    first.stop_rebalancing();
    first.set_move_rate(100 << 20);
    fill(&first, 5, 100);
    let mut second = env.join_new_group(&first, &[]);
    let run = |args: &[&str]| env.run_at(&first, args);
    let slots = || [0, 1].map(|group| env.status(&first)["groups"][group]["slots"].as_u64());
    let output = run(&["rebalance", "--dry-run"]).assert_exit(0).text();
    assert!(
        output.contains("8192 slots of database 0 and 119 empty databases from group 0 to 1"),
        "{output}"
    );
    assert_eq!(slots(), [Some(16384), Some(0)], "a dry run moved slots");
    run(&["rebalance"]).assert_exit(0);
    assert_eq!(slots(), [Some(8192), Some(8192)]);
    // The Redis `WAIT` command needs to know the voters of every group.
    wait_until("a worker knows the voters of the other group", || {
        (first.get("/cluster").json()["groups"][1]["members"][0]["voter"] == true).then_some(())
    });
    let output = run(&["drain", "1"]).assert_exit(4).stderr;
    assert!(output.contains("the last member of group 1") && output.contains("drain --group 1"), "{output}");
    run(&["drain", "--group", "0", "--no-wait"]).assert_exit(0);
    run(&["drain", "cancel", "0"]).assert_exit(0);
    run(&["drain", "--group", "1"]).assert_exit(0);
    assert_eq!(second.wait(WAIT_TIMEOUT), 0);
    assert_eq!(slots(), [Some(16384), None]);
    assert_eq!(listed_keys(&first.get("/kv?limit=1000").assert_status(200).json()).len(), 500);
    let output = second.spec.expect_failure().assert_exit(4).stderr;
    assert!(output.contains("this server was removed: drained"), "{output}");
}

/// Kubernetes restarts a container that exits, and keeps the volumes of the pods that it removes.
#[test]
#[ignore = "make test-all"]
fn drained_server_stays_out_until_it_is_started_again() {
    let env = TestEnv::new();
    let founders = env.servers(3, &[]);
    let peers = founders.iter().map(Node::address).collect::<Vec<_>>().join(",");
    let spec = env.node_spec("server", free_port(), &["--peers", &peers]);
    let mut extra = spec.env("CATSTORE_DEPLOYMENT", "kubernetes").spawn();
    let members = || {
        let cluster = founders[0].get("/cluster").json();
        [&cluster["groups"][0]["members"], &cluster["masters"]].map(|list| list.as_array().unwrap().len())
    };
    for value in ["first", "second"] {
        wait_until("the server has joined", || (members() == [4, 4]).then_some(()));
        env.run_at(&founders[0], &["drain", &extra.address()]).assert_exit(0);
        wait_until("the server has left", || (extra.get("/readyz").status == 503).then_some(()));
        founders[0].put("key", value);
        env.run_at(&founders[0], &["status", "--wait"]).assert_exit(0);
        extra.get("/livez").assert_status(200);
        assert_eq!(members(), [3, 3]);

        extra.kill_and_restart();
        wait_until("the server is ready", || (extra.get("/readyz").status == 200).then_some(()));
        extra.assert_value("key", value);
    }
}

/// The remaining member must receive every acknowledged write before the voter leaves.
#[test]
#[ignore = "make test-all"]
fn draining_the_only_voter_loses_no_writes() {
    let mut fleet = Fleet::split(1, 2, Links::Proxied);
    let drain = |fleet: &Fleet, args: &[&str]| fleet.env.run_at(&fleet.masters[0], args);
    wait_until("worker 0 can be drained", || {
        (drain(&fleet, &["drain", "0", "--dry-run"]).code == 0).then_some(())
    });
    // Slow the link, so that the learner still lacks most of the value when the drain starts.
    let voter = fleet.members[0].port;
    let learner = fleet.members[1].port;
    fleet.net.as_ref().unwrap().set(voter, learner, LinkState::Slow);
    let large_value = Rng::new(7).bytes(8 << 20);
    fleet.members[0].put("film", &large_value);
    let output = drain(&fleet, &["drain", "0"]).assert_exit(0).text();
    assert!(output.ends_with("worker 0 has left group 0\n"), "{output}");
    assert_eq!(fleet.members[0].wait(WAIT_TIMEOUT), 0);
    fleet.members[1].assert_value("film", large_value);
}
