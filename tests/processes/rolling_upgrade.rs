//! Nodes are upgraded one at a time while a client increments a counter.
//!
//! `make test-upgrade` sets `CATSTORE_PREVIOUS_BIN` to the previous release. Without it, this tests a rolling
//! restart.

use crate::common::{BINARY, Node, NodeSpec, Rng, TestEnv, free_port, wait_until};
use catstore::client::Client;

#[test]
fn cluster_keeps_serving_during_a_rolling_upgrade() {
    let (env, port) = (TestEnv::new(), free_port());
    let (previous_bin, seed) =
        (std::env::var("CATSTORE_PREVIOUS_BIN").unwrap_or(BINARY.into()), port.to_string());
    let start = |role, port, args: &[&str]| {
        NodeSpec { program: previous_bin.clone(), ..env.node_spec(role, port, args) }.spawn()
    };
    let mut nodes: Vec<Node> = vec![start("master", port, &[])];
    nodes.extend((0..3).map(|_| start("worker", free_port(), &["--master", &seed, "--clone", "0"])));
    nodes.push(start("master", free_port(), &["--join", &seed]));
    let (client, large_value) = (Client::connect(&seed).expect("connect"), Rng::from_env().bytes(3 << 20));
    client.put("large", &large_value).expect("the write succeeds");
    let (mut version, mut count) = (None, 0);
    std::thread::scope(|scope| {
        let upgrading = scope.spawn(|| {
            for node in &mut nodes {
                node.stop();
                node.spec.program = BINARY.into();
                node.restart();
                wait_until("the upgraded node is healthy", || {
                    (node.get("/health").status == 200).then_some(())
                });
                node.assert_value("large", &large_value);
            }
        });
        while !upgrading.is_finished() {
            count += 1;
            let stored =
                client.compare_and_swap("count", version, count.to_string()).expect("the write succeeds");
            version = Some(stored.expect("no write is lost or applied twice").version);
        }
    });
    println!("{count} writes while {previous_bin} was replaced");
    nodes.iter().for_each(|node| node.assert_value("count", count.to_string()));
    env.run_at(&nodes[0], &["verify"]).assert_exit(0);
}
