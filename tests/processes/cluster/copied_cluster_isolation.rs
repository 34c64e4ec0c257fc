//! Starting copies of a cluster's data directories, for example to test a backup, must not affect the
//! original cluster.

use catstore_harness::{Node, NodeSpec, TestEnv, copy_dir, free_port, sleep_ms, wait_until};
use serde_json::Value;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// A running cluster and the specs for starting a copy of it on other ports. Workers 0 and 2 form group 0 and
/// worker 1 forms group 1, each with half of the slots. All values are "old" in the copy and "new" in the
/// original.
struct Fixture {
    nodes: Vec<Node>,
    copies: Vec<NodeSpec>,
    _env: TestEnv,
}

impl Fixture {
    fn start() -> Fixture {
        let env = TestEnv::new();
        let master = env.master();
        let workers = [env.worker(&master), env.worker(&master)];
        wait_until("both groups have their slots", || {
            (env.status(&master)["groups"][1]["slots"] == 8192).then_some(())
        });
        let clone = env.worker_with(&master, &["--clone", "0"]);
        let nodes: Vec<Node> = [master].into_iter().chain(workers).chain([clone]).collect();
        put_all(&nodes[0], "old");
        for (path, node) in ["/close/2", "/close/1", "/close/0", "/close"].iter().zip(nodes.iter().rev()) {
            node.get(path).assert_status(200);
        }
        let master_port = free_port();
        let copies = nodes.iter().enumerate().map(|(index, node)| {
            let copy = env.path(format!("copy-{index}"));
            copy_dir(&node.data, &copy);
            match index {
                0 => env.node_spec("master", master_port, &[]).data(&copy),
                _ => {
                    env.node_spec("worker", free_port(), &["--master", &master_port.to_string()]).data(&copy)
                }
            }
        });
        let copies = copies.collect();
        for (path, node) in ["/master", "/worker", "/worker", "/worker"].iter().zip(&nodes) {
            node.get(path).assert_status(200);
        }
        let fixture = Fixture { nodes, copies, _env: env };
        fixture.wait_for_workers();
        put_all(&fixture.nodes[0], "new");
        fixture
    }

    fn wait_for_workers(&self) {
        wait_until("all workers are alive and open", || {
            let status = self.nodes[0].get("/master").json();
            let alive = |worker: &Value| worker["alive"] == true && worker["report"]["state"] == "open";
            status["workers"].as_array()?.iter().all(alive).then_some(())
        });
    }

    /// Asserts that every original node is running, serves the new values and accepts writes.
    fn assert_unaffected(&mut self) {
        self.wait_for_workers();
        for node in &mut self.nodes {
            assert_eq!(node.exit_code(), None, "{}", node.log());
            KEYS.iter().for_each(|key| node.assert_value(key, "new"));
            put_all(node, "new");
        }
    }
}

/// Starts the nodes concurrently, because a member of a two-node group may wait for the other.
fn spawn_all(specs: &[NodeSpec]) -> Vec<Node> {
    std::thread::scope(|scope| {
        let started: Vec<_> = specs.iter().map(|spec| scope.spawn(|| spec.spawn())).collect();
        started.into_iter().map(|node| node.join().unwrap()).collect()
    })
}

fn put_all(node: &Node, value: &str) {
    for key in KEYS {
        node.put(key, value);
    }
}

#[test]
#[ignore = "make test-all"]
fn copied_cluster_stays_isolated_from_the_original() {
    let mut fixture = Fixture::start();
    let cluster = fixture.nodes[0].get("/cluster").json()["cluster"].as_str().unwrap().to_owned();
    // A copy does not pass for a node with a new name while its original runs.
    let impostor = fixture.copies[0].clone().with_option("--renamed-from", &fixture.nodes[0].address());
    let stderr = impostor.expect_failure().assert_exit(4).stderr;
    assert!(stderr.contains("is a copy") && stderr.contains("to test a backup"), "{stderr}");
    fixture.assert_unaffected();
    // Without an option, it does not start even if its original is down.
    fixture.nodes.iter_mut().rev().for_each(Node::stop);
    for copy in &mut fixture.copies {
        let stderr = copy.expect_failure().assert_exit(4).stderr;
        assert!(stderr.contains(&format!("--from-cluster {cluster}")), "{stderr}");
        *copy = copy.clone().with_option("--from-cluster", &cluster);
    }
    let specs: Vec<NodeSpec> = fixture.nodes.iter().map(|node| node.spec.clone()).collect();
    fixture.nodes = spawn_all(&specs);

    // With the option, the copies connect only to each other.
    let mut copies = spawn_all(&fixture.copies);
    copies[3].stop();
    copies[3].restart();
    wait_until("the copies have found each other", || {
        KEYS.iter().all(|key| copies[1].get(&format!("/kv/{key}")).status == 200).then_some(())
    });
    KEYS.iter().for_each(|key| copies[1].assert_value(key, "old"));
    put_all(&copies[1], "written to the copy");
    fixture.assert_unaffected();
    // While their master is down, the copied workers try to find another master every second.
    copies[0].stop();
    for _ in 0..3 {
        sleep_ms(1000);
        fixture.assert_unaffected();
    }
}
