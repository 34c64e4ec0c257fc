//! `catstore master --recover` rebuilds the topology from the workers after all master data directories are
//! lost. Every key stays readable, workers keep their indexes, and the old masters cannot rejoin.

use catstore_harness::watcher::EventStream;
use catstore_harness::{Node, TestEnv, copy_dir, wait_until};
use serde_json::{Value, json};

#[test]
#[ignore = "make test-all"]
fn recovery_preserves_keys_and_worker_indexes() {
    let env = TestEnv::new();
    let mut first = env.master();
    let port = first.port.to_string();
    let mut second = env.start("master", &["--join", &port]);
    let masters = format!("{port},{}", second.port);
    let worker = |args: &[&str]| env.start("worker", &[&["--master", masters.as_str()], args].concat());
    let first_workers = [worker(&[]), worker(&[])];
    // Rebalance while both groups have one member, because slots never move to a group with fewer replicas.
    let wait_for_groups = |master: &Node, voters: Value| {
        wait_until("the groups have the expected slots and voters", || {
            let groups = env.status(master)["groups"].clone();
            let balanced = groups[0]["slots"] == 8192 && groups[1]["slots"] == 8192;
            (balanced && groups[0]["voters"] == voters && groups[0]["leader"].is_number()).then_some(())
        });
    };
    wait_for_groups(&first, json!([0]));
    let mut workers: Vec<Node> =
        first_workers.into_iter().chain([(); 2].map(|()| worker(&["--clone", "0"]))).collect();
    wait_for_groups(&first, json!([0, 2, 3]));
    for number in 0..200 {
        workers[0].put(format!("key-{number}"), format!("value-{number}"));
    }
    let uuids = |master: &Node| -> Vec<Value> {
        env.status(master)["workers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|worker| worker["uuid"].clone())
            .collect()
    };
    let before = uuids(&first);
    let cursor = EventStream::open(first.port, "key=after").read().unwrap().id.unwrap();
    let seed = workers[1].port.to_string();
    let recovery = env.node_spec("master", second.port, &["--recover", &seed, "--yes"]);
    // Recovery is rejected while a master is alive.
    second.kill();
    let stderr = recovery.expect_failure().assert_exit(4).stderr;
    assert!(stderr.contains("is running") && stderr.contains("--join"), "{stderr}");
    first.kill();
    let old_data = env.path("rescued");
    copy_dir(&first.data, &old_data);
    [&first, &second].iter().for_each(|master| std::fs::remove_dir_all(&master.data).unwrap());
    workers[2].kill();
    // Recovery requires confirmation.
    let stderr =
        env.node_spec("master", second.port, &["--recover", &seed]).expect_failure().assert_exit(2).stderr;
    assert!(stderr.contains("pass --yes") && stderr.contains("worker 3 of group 0"), "{stderr}");
    // The new master reuses a lost master's address, so the workers find it.
    let mut master = recovery.spawn();
    workers[2].restart();
    wait_for_groups(&master, json!([0, 2, 3]));
    assert_eq!(uuids(&master), before);
    for number in 0..200 {
        master.assert_value(format!("key-{number}"), format!("value-{number}"));
    }
    workers[2].put("after", "all");
    // An old master contacts the workers before it starts serving requests, and learns that it was excluded.
    let stderr = first.spec.clone().data(&old_data).expect_failure().assert_exit(4).stderr;
    assert!(stderr.contains("this master was excluded by master recovery"), "{stderr}");
    // A new worker gets an index that cannot have been used before.
    let new = env.worker_with(&master, &["--clone", "0"]);
    assert!(new.ready_line.starts_with("ready worker 20 at "), "{}", new.ready_line);
    new.assert_value("after", "all");
    // The secret that authenticates cursors has survived the recovery, and survives a restart.
    master.kill();
    let master = env.node_spec("master", master.port, &[]).data(&master.data).spawn();
    wait_for_groups(&master, json!([0, 2, 3]));
    for node in [&master, &workers[2], &new] {
        let mut resumed = EventStream::open(node.port, &format!("key=after&since={cursor}"));
        assert_eq!(resumed.next_event().key(), Some("after"));
    }
}
