//! `catstore status` reports the same cluster state through every node, and shows how to restart nodes that
//! are down.

use catstore_harness::fleet::try_get;
use catstore_harness::redis_client::{self, Redis};
use catstore_harness::{ChildGuard, Fleet, Links, SplitCluster, TestEnv, free_port, slot_counts, wait_until};
use serde_json::{Value, json};
use std::process::Stdio;

fn redis_text(port: u16, command: &str) -> String {
    match Redis::connect(port).unwrap().query(command).unwrap() {
        redis_client::Value::Bulk(text) => String::from_utf8(text).unwrap(),
        reply => panic!("{command}: {reply:?}"),
    }
}

/// Returns the indexes of the masters that are reported as the leader.
fn master_leaders(status: &Value) -> Vec<usize> {
    let masters = status["masters"].as_array().expect("masters");
    (0..masters.len()).filter(|index| masters[*index]["leader"] == true).collect()
}

#[test]
#[ignore = "make test-all"]
fn status_reports_failed_nodes_with_restart_commands() {
    let mut fleet = Fleet::split(3, 3, Links::Direct);
    fleet.members[1].put("A", "happy");
    let tolerance = "tolerates 1 failure among 3 voters, but not the loss of host 127.0.0.1";
    for node in fleet.masters.iter().chain(&fleet.members) {
        // The followers report that they have heard from each other a moment after both have become voters.
        let status = wait_until("all workers have reported, and the group tolerates a failure", || {
            let status = fleet.env.status(node);
            let has_reported = |worker: &Value| worker["alive"] == true && worker["report"]["keys"] == 1;
            let is_stable =
                status["groups"][0]["fault_tolerance"] == tolerance && master_leaders(&status).len() == 1;
            (is_stable && status["workers"].as_array()?.iter().all(has_reported)).then_some(status)
        });
        assert_eq!(status["groups"][0]["voters"], json!([0, 1, 2]), "{status}");
        for (entry, master) in status["masters"].as_array().unwrap().iter().zip(&fleet.masters) {
            assert_eq!(
                (&entry["state"], &entry["restart_command"]),
                (&json!("open"), &Value::Null),
                "{entry}"
            );
            assert_eq!(entry["address"], format!("127.0.0.1:{}", master.port));
        }
    }
    let master = master_leaders(&fleet.env.status(&fleet.members[0]))[0];
    fleet.masters[master].kill();
    fleet.members[2].kill();
    let commands = wait_until("both nodes are reported down and another master is the leader", || {
        let status = fleet.env.status(&fleet.members[0]);
        let command = |node: &Value| node["restart_command"].as_str().map(str::to_owned);
        let commands = [command(&status["masters"][master])?, command(&status["workers"][2])?];
        (master_leaders(&status).len() == 1 && master_leaders(&status) != [master]).then_some(commands)
    });
    wait_until("the text output shows the restart commands", || {
        let text = fleet.env.run_at(&fleet.members[1], &["status"]).assert_exit(0).text();
        commands.iter().all(|command| text.contains(command.as_str())).then_some(())
    });
    // The restart commands work as printed.
    for (node, command) in [&mut fleet.masters[master], &mut fleet.members[2]].into_iter().zip(commands) {
        let args = command.strip_prefix("catstore ").expect("a command").split(' ');
        node.spec.args = args.map(str::to_owned).collect();
        node.restart();
    }
    assert!(fleet.members[2].ready_line.starts_with("ready worker 2 at "), "{}", fleet.members[2].ready_line);
    fleet.wait_for_writes(&fleet.ports());
}

#[test]
fn master_that_has_no_topology_yet_does_not_describe_an_empty_cluster() {
    // This master stays in the state that a restarting one passes through, because nobody answers at `--join`.
    let env = TestEnv::new();
    let port = free_port();
    let spec = env.node_spec("master", port, &["--join", &free_port().to_string()]);
    let _master = ChildGuard(spec.command().stderr(Stdio::null()).spawn().unwrap());
    wait_until("the master listens", || Redis::connect(port).ok());
    for command in ["GET a", "BLPOP a 1", "DBSIZE", "SCAN 0", "PUBLISH a b"] {
        let reply = Redis::connect(port).unwrap().query(command);
        assert!(reply.is_err(), "{command}: {reply:?}");
    }
    for path in ["/cluster", "/master", "/kv/a", "/kv", "/watch", "/clear/0"] {
        try_get(port, path).unwrap().assert_problem(503, "starting");
    }
}

#[test]
#[ignore = "make test-all"]
fn unknown_state_is_reported_neither_as_healthy_nor_as_zero() {
    let cluster_port = free_port();
    let SplitCluster { master, worker, env } =
        &mut SplitCluster::start_with(&["--cluster-port", &cluster_port.to_string()]);
    let mut other = env.worker(master);
    env.run_at(master, &["rebalance"]).assert_exit(0);
    wait_until("the slots have moved", || {
        (slot_counts(worker.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let state_is =
        |state| redis_text(cluster_port, "CLUSTER INFO").contains(&format!("cluster_state:{state}"));
    wait_until("the cluster is healthy", || state_is("ok").then_some(()));
    assert!(!master.get("/metrics").text().contains("catstore_keys "), "a master stores no keys");

    master.kill();
    other.kill();
    wait_until("the master's last report has expired", || state_is("unknown").then_some(()));
    let view = worker.get("/cluster").json();
    let state = |group: &Value| [group["leader"].clone(), group["members"][0]["alive"].clone()];
    assert_eq!(state(&view["groups"][0]), [json!(0), json!(true)], "{view}");
    assert_eq!(state(&view["groups"][1]), [Value::Null, Value::Null], "{view}");

    // The restarted master calls the silent worker down only once it has had time to report.
    master.restart();
    let status = wait_until("the worker is reported down", || {
        let status = master.get("/master").json();
        let group = &status["groups"][1];
        let alive = &status["workers"][1]["alive"];
        assert!(group["leader"].is_null() && group["keys"].is_null() && alive != true, "{status}");
        (status["warming_up"] == false || alive == false).then_some(status)
    });
    assert_eq!(status["workers"][1]["alive"], false, "{status}");
    assert!(master.get("/cluster").json()["groups"][1]["leader"].is_null());
    wait_until("the worker learns of the failure", || state_is("fail").then_some(()));
}
