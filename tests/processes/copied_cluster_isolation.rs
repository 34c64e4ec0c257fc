//! "I only wanted to see whether the backup is any good." Copies of all folders are started beside the cluster that
//! they were taken from, which never notices.

use crate::common::{Node, NodeSpec, TestEnv, copy_dir, free_port, sleep_ms, wait_until};
use serde_json::Value;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// A master, group 0 of the workers 0 and 2, and group 1 of worker 1, each with half of the slots; and how copies of
/// them would start on other ports, from before every value became "new".
struct Copied {
    nodes: Vec<Node>,
    copies: Vec<NodeSpec>,
    _home: TestEnv,
}

impl Copied {
    fn start() -> Copied {
        let home = TestEnv::new();
        let master = home.master();
        let founders = [home.worker(&master), home.worker(&master)];
        wait_until("both groups have their slots", || {
            (home.status(&master)["groups"][1]["slots"] == 8192).then_some(())
        });
        let clone = home.worker_with(&master, &["--clone", "0"]);
        let nodes: Vec<Node> = [master].into_iter().chain(founders).chain([clone]).collect();
        put_all(&nodes[0], "old");
        for (path, node) in ["/close/2", "/close/1", "/close/0", "/close"].iter().zip(nodes.iter().rev()) {
            node.get(path).assert_status(200);
        }
        let at = free_port();
        let copies = nodes.iter().enumerate().map(|(number, node)| {
            let copy = home.path(format!("copy-{number}"));
            copy_dir(&node.data, &copy);
            match number {
                0 => home.node_spec("master", at, &[]).data(&copy),
                _ => home.node_spec("worker", free_port(), &["--master", &at.to_string()]).data(&copy),
            }
        });
        let copies = copies.collect();
        for (path, node) in ["/master", "/worker", "/worker", "/worker"].iter().zip(&nodes) {
            node.get(path).assert_status(200);
        }
        let copied = Copied { nodes, copies, _home: home };
        copied.await_workers();
        put_all(&copied.nodes[0], "new");
        copied
    }

    fn await_workers(&self) {
        wait_until("the master hears all workers", || {
            let status = self.nodes[0].get("/master").json();
            let alive = |worker: &Value| worker["alive"] == true && worker["facts"]["state"] == "open";
            status["workers"].as_array()?.iter().all(alive).then_some(())
        });
    }

    /// Everything is there, through each node, and can be written.
    fn check(&mut self) {
        self.await_workers();
        for node in &mut self.nodes {
            assert_eq!(node.exit_code(), None, "{}", node.log());
            KEYS.iter().for_each(|key| node.assert_value(key, "new"));
            put_all(node, "new");
        }
    }
}

/// All at once: one of two may wait for the other.
fn serve_all(launches: &[NodeSpec]) -> Vec<Node> {
    std::thread::scope(|scope| {
        let started: Vec<_> = launches.iter().map(|launch| scope.spawn(|| launch.spawn())).collect();
        started.into_iter().map(|node| node.join().expect("a node that serves")).collect()
    })
}

fn put_all(node: &Node, value: &str) {
    for key in KEYS {
        node.put(key, value);
    }
}

#[test]
fn copies_never_meet_what_they_were_taken_from() {
    let mut copied = Copied::start();
    for copy in &copied.copies {
        let said = copy.expect_failure().assert_exit(4).stderr;
        assert!(said.contains("is a copy") && said.contains("to try a backup"), "{said}");
    }
    copied.check();
    // Those that are started before the others stay among themselves.
    copied.nodes.iter_mut().rev().for_each(Node::stop);
    let mut copies = serve_all(&copied.copies);
    copies[3].stop();
    copies[3].restart();
    wait_until("the copies know where the others are", || {
        KEYS.iter().all(|key| copies[1].get(&format!("/kv/{key}")).status == 200).then_some(())
    });
    KEYS.iter().for_each(|key| copies[1].assert_value(key, "old"));
    put_all(&copies[1], "of the copy");
    let launches: Vec<NodeSpec> = copied.nodes.iter().map(|node| node.spec.clone()).collect();
    copied.nodes = serve_all(&launches);
    copied.check();
    // Without a master the copies look for others, every second.
    copies[0].stop();
    for _ in 0..3 {
        sleep_ms(1000);
        copied.check();
    }
}
