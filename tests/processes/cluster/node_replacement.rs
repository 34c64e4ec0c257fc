//! Replacing nodes that lost their data directory. Such a node must never vote under its old identity: its
//! successor gets a new index, and the old directory cannot rejoin.

use catstore_harness::fleet::wait_until_all_vote;
use catstore_harness::{Node, NodeSpec, SplitCluster, TestEnv, copy_dir, free_port, wait_until};
use serde_json::json;

/// Starts a cluster whose group has three voters.
fn cluster_with_three_voters() -> (SplitCluster, Node, Node) {
    let cluster = SplitCluster::start();
    cluster.worker.put("A", "happy");
    let clone = || cluster.env.worker_with(&cluster.master, &["--clone", "0"]);
    let second = clone();
    let third = clone();
    wait_for_voters(&cluster, json!([0, 1, 2]));
    (cluster, second, third)
}

fn wait_for_voters(cluster: &SplitCluster, expected: serde_json::Value) {
    wait_until("the group has the expected voters", || {
        let status = cluster.run(&["status", "--json"]).assert_exit(0).json();
        (status["groups"][0]["voters"] == expected && status["groups"][0]["leader"].is_number()).then_some(())
    });
}

/// Starts `spec` repeatedly until its error contains `expected`, and returns that error. The message depends
/// on whether the masters have noticed yet that the previous node is down.
fn wait_for_rejection(spec: &catstore_harness::NodeSpec, expected: &str) -> String {
    wait_until("the error message shows that the old node is down", || {
        let stderr = spec.expect_failure().assert_exit(4).stderr;
        stderr.contains(expected).then_some(stderr)
    })
}

#[test]
#[ignore = "make test-all"]
fn worker_with_an_empty_disk_at_another_path_is_rejected_until_replaced() {
    let (cluster, mut second, third) = cluster_with_three_voters();
    // A live member cannot be replaced.
    let port = cluster.master.port.to_string();
    let args = ["--master", port.as_str(), "--replace", "1"];
    let elsewhere = cluster.env.node_spec("worker", catstore_harness::free_port(), &args);
    let stderr = elsewhere.expect_failure().assert_exit(4).stderr;
    assert!(stderr.contains("worker 1 is alive"), "{stderr}");

    second.kill();
    let old_data = cluster.env.path("rescued");
    copy_dir(&second.data, &old_data);
    std::fs::remove_dir_all(&second.data).unwrap();
    let stderr =
        second.spec.clone().data(&cluster.env.path("another")).expect_failure().assert_exit(4).stderr;
    assert!(stderr.contains(&format!("use --data {}, or --replace 1", second.data.display())), "{stderr}");

    let mut spec = second.spec.clone();
    spec.args.extend(["--replace".into(), "1".into()]);
    let mut replacement = spec.spawn();
    assert!(replacement.ready_line.starts_with("ready worker 3 at "), "{}", replacement.ready_line);
    replacement.wait_for_log("matches worker");
    wait_for_voters(&cluster, json!([0, 2, 3]));
    cluster.worker.put("A", "replaced");
    assert_eq!(replacement.value("A").as_deref(), Some(b"replaced".as_slice()));

    // Restarting with the same `--replace` argument is harmless.
    replacement.stop();
    replacement.restart();
    assert!(replacement.ready_line.starts_with("ready worker 3 at "), "{}", replacement.ready_line);
    // The old data directory is rejected at both a new address and its original one.
    for spec in [second.spec.clone().data(&old_data).renamed(), {
        replacement.stop();
        second.spec.clone().data(&old_data)
    }] {
        let stderr = spec.expect_failure().assert_exit(4).stderr;
        assert!(stderr.contains("worker 1 was removed: replaced by worker 3"), "{stderr}");
    }
    assert_eq!(third.value("A").as_deref(), Some(b"replaced".as_slice()));
}

#[test]
#[ignore = "make test-all"]
fn member_cannot_be_drained_without_a_quorum() {
    let (cluster, mut second, mut third) = cluster_with_three_voters();
    second.kill();
    third.kill();
    wait_until("the master detects the lost quorum", || {
        cluster.run(&["drain", "1", "--dry-run"]).stderr.contains("has no quorum").then_some(())
    });
    let stderr = cluster.run(&["drain", "1"]).assert_exit(4).stderr;
    assert!(stderr.contains("has no quorum"), "{stderr}");
    cluster.run(&["drain", "--group", "9"]).assert_exit(1);
}

#[test]
#[ignore = "make test-all"]
fn lost_master_can_be_replaced() {
    let cluster = SplitCluster::start();
    let first = cluster.master.port.to_string();
    let join = || cluster.env.start("master", &["--join", &first]);
    let second = join();
    let mut third = join();
    let masters = |status: &serde_json::Value| -> Vec<u64> {
        let masters = status["masters"].as_array().cloned().unwrap_or_default();
        masters.iter().filter_map(|master| master["index"].as_u64()).collect()
    };
    // The leader counts as alive, although it receives no replies from itself.
    let spec =
        cluster.env.node_spec("master", catstore_harness::free_port(), &["--join", &first, "--replace", "0"]);
    wait_for_rejection(&spec, "master 0 is alive");
    third.kill();
    std::fs::remove_dir_all(&third.data).unwrap();
    let replacement = third.spec.spawn();
    replacement.wait_for_log("replaces master 2");
    let status = cluster.env.run_at(&second, &["status", "--json"]).assert_exit(0).json();
    assert_eq!(masters(&status), [0, 1, 3], "{status}");
    wait_until("the new master is a voter", || {
        let status = cluster.env.run_at(&second, &["status", "--json"]).assert_exit(0).json();
        let settled = status["master_outgoing_voters"] == serde_json::json!([]);
        (status["master_voters"] == serde_json::json!([0, 1, 3]) && settled).then_some(())
    });
    // The replacement counts toward the quorum of two out of three.
    drop(second);
    wait_until("a worker can register", || {
        let spec = cluster.env.node_spec(
            "worker",
            catstore_harness::free_port(),
            &["--master", &first, "--clone", "0"],
        );
        spec.try_spawn().ok()
    });
    // `--replace` also works from a different address.
    let other = wait_until("a new master replaces the lost one", || {
        let spec = cluster.env.node_spec(
            "master",
            catstore_harness::free_port(),
            &["--join", &first, "--replace", "1"],
        );
        spec.try_spawn().ok()
    });
    let status = cluster.env.run_at(&other, &["status", "--json"]).assert_exit(0).json();
    assert_eq!(masters(&status), [0, 3, 4], "{status}");
}

#[test]
#[ignore = "make test-all"]
fn machine_that_lost_its_disk_rejoins_with_its_original_commands() {
    let env = TestEnv::new();
    let ports = [free_port(), free_port(), free_port()];
    let list = ports.map(|port| port.to_string()).join(",");
    let spec = |role, port, args| env.node_spec(role, port, args).env("CATSTORE_MASTER", &list);
    // Masters that start at the same time create one cluster.
    let mut masters = std::thread::scope(|scope| {
        let starting =
            ports.map(|port| spec("master", port, &[])).map(|spec| scope.spawn(move || spec.spawn()));
        starting.map(|thread| thread.join().unwrap())
    });
    let cluster_id = |node: &Node| node.get("/cluster").json()["cluster"].clone();
    let id = cluster_id(&masters[0]);
    assert!(masters.iter().all(|master| cluster_id(master) == id));
    let mut workers = [(); 3].map(|()| spec("worker", free_port(), &["--clone", "0"]).spawn());
    wait_until_all_vote("/master", &masters.each_ref());
    wait_until_all_vote("/worker", &workers.each_ref());
    workers[1].put("A", "happy");

    for node in [&mut masters[0], &mut workers[0]] {
        node.kill();
        std::fs::remove_dir_all(&node.data).unwrap();
    }
    masters[0].restart();
    workers[0].restart();
    assert_eq!(cluster_id(&masters[0]), id);
    assert!(workers[0].ready_line.starts_with("ready worker 3 "), "{}", workers[0].ready_line);
    wait_until_all_vote("/master", &masters.each_ref());
    wait_until_all_vote("/worker", &workers.each_ref());
    workers[0].assert_value("A", "happy");
    // Worker 0 is gone, but `--clone 0` still names its group.
    spec("worker", free_port(), &["--clone", "0"]).spawn().assert_value("A", "happy");
}

#[test]
#[ignore = "make test-all"]
fn empty_master_that_cannot_rejoin_does_not_create_a_cluster() {
    let SplitCluster { master, worker, env } = &mut SplitCluster::start();
    let refusal =
        |spec: NodeSpec, list: &str| spec.env("CATSTORE_MASTER", list).expect_failure().assert_exit(4).stderr;
    let stderr = refusal(env.node_spec("master", free_port(), &[]), &master.address());
    assert!(stderr.contains(&format!("--join {}", master.address())), "{stderr}");

    env.run(&["token"]).assert_exit(0);
    let protected = env.start("master", &["--token-file", "catstore-token"]);
    let tokenless = env.node_spec("master", free_port(), &[]).env("CATSTORE_MASTER", &protected.address());
    let stderr = tokenless.expect_failure().assert_exit(2).stderr;
    assert!(stderr.contains("requires a token"), "{stderr}");

    master.kill();
    std::fs::remove_dir_all(&master.data).unwrap();
    let stderr = refusal(master.spec.clone(), &format!("{},{}", master.port, worker.port));
    assert!(stderr.contains(&format!("--recover {}", worker.address())), "{stderr}");
}

#[test]
fn commands_reject_addresses_of_two_clusters() {
    let cluster = SplitCluster::start();
    let other = cluster.env.master();
    let list = format!("{},{},{}", cluster.master.port, free_port(), other.port);
    for args in [&["status", "--check"][..], &["backup", "keys.tar"], &["clear", "--all", "--yes"]] {
        let stderr = cluster.env.run(&[args, &["--master", &list]].concat()).assert_exit(4).stderr;
        assert!(stderr.contains("two clusters") && stderr.contains(&other.address()), "{stderr}");
    }
    other.signal(rustix::process::Signal::STOP);
    cluster.env.run(&["put", "A", "happy", "--master", &list]).assert_exit(0);
}

#[test]
fn worker_restarts_although_one_of_its_masters_belongs_to_another_cluster() {
    let SplitCluster { master, worker, env } = &mut SplitCluster::start();
    worker.put("A", "happy");
    worker.stop();
    let other = env.master();
    let list = format!("{},{}", other.port, master.port);
    let position = worker.spec.args.iter().position(|argument| argument == "--master").unwrap();
    worker.spec.args[position + 1] = list;
    worker.restart();
    worker.assert_value("A", "happy");
}
