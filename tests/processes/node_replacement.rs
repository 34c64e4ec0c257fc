//! "The disk was replaced by an empty one." A member whose folder is gone never votes as its former self: it is refused
//! with the way out, another takes its place under a new index, and the old folder never comes back.

use crate::common;
use crate::common::{Cluster, Node, copy_dir, wait_until};
use serde_json::json;

/// A cluster of three members that all vote.
fn three() -> (Cluster, Node, Node) {
    let cluster = Cluster::start();
    cluster.worker.put("A", "happy");
    let clone = || cluster.env.worker_with(&cluster.master, &["--clone", "0"]);
    let (one, two) = (clone(), clone());
    voters(&cluster, json!([0, 1, 2]));
    (cluster, one, two)
}

fn voters(cluster: &Cluster, wanted: serde_json::Value) {
    wait_until("the voters are as they should be", || {
        let status = cluster.run(&["status", "--json"]).assert_exit(0).json();
        (status["groups"][0]["voters"] == wanted && status["groups"][0]["leader"].is_number()).then_some(())
    });
}

/// The launch once the masters have seen that its predecessor is down: what it leaves, and a live one says otherwise.
fn refused_once_it_is_down(launch: &common::NodeSpec, part: &str) -> String {
    wait_until("a refusal that knows it is down", || {
        let said = launch.expect_failure().assert_exit(4).stderr;
        said.contains(part).then_some(said)
    })
}

#[test]
fn an_empty_disk_is_refused_and_replace_takes_the_place() {
    let (cluster, mut one, two) = three();
    // A live member needs no replacement.
    let port = cluster.master.port.to_string();
    let words = ["--master", port.as_str(), "--replace", "1"];
    let elsewhere = cluster.env.node_spec("worker", common::free_port(), &words);
    let said = elsewhere.expect_failure().assert_exit(4).stderr;
    assert!(said.contains("worker 1 is alive"), "{said}");

    one.kill();
    let rescued = cluster.env.path("rescued");
    copy_dir(&one.data, &rescued);
    std::fs::remove_dir_all(&one.data).unwrap();
    let said = refused_once_it_is_down(&one.spec, "worker 1 lived here");
    assert!(said.contains("--replace 1") && said.contains(&one.data.display().to_string()), "{said}");
    let said = one.spec.clone().data(&cluster.env.path("another")).expect_failure().assert_exit(4).stderr;
    assert!(said.contains(&format!("use --data {}, or --replace 1", one.data.display())), "{said}");

    let mut launch = one.spec.clone();
    launch.args.extend(["--replace".into(), "1".into()]);
    let mut third = wait_until("it may be replaced", || match launch.try_spawn() {
        Ok(node) => Some(node),
        Err(outcome) => {
            assert!(outcome.stderr.contains("worker 1 is alive"), "{}", outcome.stderr);
            None
        }
    });
    assert!(third.ready_line.starts_with("ready worker 3 at "), "{}", third.ready_line);
    third.wait_for_log("hold the same");
    voters(&cluster, json!([0, 2, 3]));
    cluster.worker.put("A", "replaced");
    assert_eq!(third.value("A").as_deref(), Some(b"replaced".as_slice()));

    // The same line again is fine.
    third.stop();
    third.restart();
    assert!(third.ready_line.starts_with("ready worker 3 at "), "{}", third.ready_line);
    // The old folder turns up: it never comes back, wherever it is started.
    for launch in [one.spec.clone().data(&rescued).port(common::free_port()), {
        third.stop();
        one.spec.clone().data(&rescued)
    }] {
        let said = launch.expect_failure().assert_exit(4).stderr;
        assert!(said.contains("worker 1 was removed: replaced by worker 3"), "{said}");
    }
    assert_eq!(two.value("A").as_deref(), Some(b"replaced".as_slice()));
}

#[test]
fn a_lost_master_is_replaced() {
    let cluster = Cluster::start();
    let first = cluster.master.port.to_string();
    let join = || cluster.env.start("master", &["--join", &first]);
    let (one, mut two) = (join(), join());
    let masters = |status: &serde_json::Value| -> Vec<u64> {
        let masters = status["masters"].as_array().cloned().unwrap_or_default();
        masters.iter().filter_map(|master| master["index"].as_u64()).collect()
    };
    two.kill();
    std::fs::remove_dir_all(&two.data).unwrap();
    let anew = wait_until("the others see that it is gone", || match two.spec.try_spawn() {
        Ok(node) => Some(node),
        Err(outcome) => {
            assert!(outcome.code == 4 && outcome.stderr.contains("is alive"), "{}", outcome.stderr);
            None
        }
    });
    anew.wait_for_log("takes the place of master 2");
    let status = cluster.env.run_at(&one, &["status", "--json"]).assert_exit(0).json();
    assert_eq!(masters(&status), [0, 1, 3], "{status}");
    wait_until("the new one votes", || {
        let status = cluster.env.run_at(&one, &["status", "--json"]).assert_exit(0).json();
        let changed = status["master_outgoing"] == serde_json::json!([]);
        (status["master_voters"] == serde_json::json!([0, 1, 3]) && changed).then_some(())
    });
    // Two of three are a majority, the new one among them.
    drop(one);
    wait_until("a worker is taken", || {
        let launch =
            cluster.env.node_spec("worker", common::free_port(), &["--master", &first, "--clone", "0"]);
        launch.try_spawn().ok()
    });
    // Its address is gone for good.
    let other = wait_until("another takes the place of the lost one", || {
        let launch =
            cluster.env.node_spec("master", common::free_port(), &["--join", &first, "--replace", "1"]);
        launch.try_spawn().ok()
    });
    let status = cluster.env.run_at(&other, &["status", "--json"]).assert_exit(0).json();
    assert_eq!(masters(&status), [0, 3, 4], "{status}");
}
