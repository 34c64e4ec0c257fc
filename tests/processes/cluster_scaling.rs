//! "More machines, then fewer." A new founder gets its share of the slots, a group that is drained gives them back and
//! its workers end, a member leaves its group, and every key is where it is looked for.

use crate::common::net::LinkState;
use crate::common::{Fleet, Rng, TestEnv, WAIT_TIMEOUT, fill, listed_keys, wait_until};

#[test]
fn slots_go_as_they_are_told() {
    let home = TestEnv::new();
    let master = home.start("master", &["--move-rate", "100m", "--no-rebalance"]);
    let first = home.worker(&master);
    fill(&first, 5, 100);
    let mut second = home.worker(&master);
    let run = |words: &[&str]| home.run_at(&master, words);
    let slots = || [0, 1].map(|group| home.status(&master)["groups"][group]["slots"].as_u64());
    let said = run(&["rebalance", "--dry-run"]).assert_exit(0).text();
    assert!(said.contains("8192 slots from group 0 to 1"), "{said}");
    assert_eq!(slots(), [Some(16384), Some(0)], "that was only a question");
    run(&["rebalance"]).assert_exit(0);
    assert_eq!(slots(), [Some(8192), Some(8192)]);
    let said = run(&["drain", "1"]).assert_exit(4).stderr;
    assert!(said.contains("the last member of group 1") && said.contains("drain --group 1"), "{said}");
    run(&["drain", "--group", "0", "--no-wait"]).assert_exit(0);
    run(&["drain", "--group", "0", "--undo"]).assert_exit(0);
    run(&["drain", "--group", "1"]).assert_exit(0);
    assert_eq!(second.wait(WAIT_TIMEOUT), 0);
    assert_eq!(slots(), [Some(16384), None]);
    assert_eq!(listed_keys(&master.get("/kv?limit=1000").assert_status(200).json()).len(), 500);
    let said = second.spec.expect_failure().assert_exit(4).stderr;
    assert!(said.contains("worker 1 was removed"), "{said}");
}

/// What is acknowledged has reached whoever stays before the group lets go of the one that has the vote.
#[test]
fn a_voter_leaves_nothing_behind() {
    let mut fleet = Fleet::with_proxies(1, 2);
    let drain = |fleet: &Fleet, words: &[&str]| fleet.env.run_at(&fleet.masters[0], words);
    wait_until("worker 0 may leave", || {
        (drain(&fleet, &["drain", "0", "--dry-run"]).code == 0).then_some(())
    });
    // The other one gets it slowly: most of it is missing there when the voter is drained.
    let (one, two) = (fleet.workers[0].port, fleet.workers[1].port);
    fleet.net.as_ref().expect("links").set(one, two, LinkState::Slow);
    let film = Rng::new(7).bytes(8 << 20);
    fleet.workers[0].put("film", &film);
    let said = drain(&fleet, &["drain", "0"]).assert_exit(0).text();
    assert!(said.ends_with("worker 0 has left group 0\n"), "{said}");
    assert_eq!(fleet.workers[0].wait(WAIT_TIMEOUT), 0);
    fleet.workers[1].assert_value("film", film);
}
