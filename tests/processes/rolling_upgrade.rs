//! "There is a new release, and we cannot stop." Node after node gets the new binary while a client counts. `make upgrade` names the
//! release before in `CATSTORE_BEFORE`; without it this is a restart of all nodes.

use crate::common::{BINARY, Node, NodeSpec, Rng, TestEnv, free_port, wait_until};
use catstore::client::Client;

#[test]
fn a_cluster_is_upgraded_node_by_node_while_it_serves() {
    let (home, port) = (TestEnv::new(), free_port());
    let (before, first) = (std::env::var("CATSTORE_BEFORE").unwrap_or(BINARY.into()), port.to_string());
    let start = |role, port, words: &[&str]| {
        NodeSpec { program: before.clone(), ..home.node_spec(role, port, words) }.spawn()
    };
    let mut nodes: Vec<Node> = vec![start("master", port, &[])];
    nodes.extend((0..3).map(|_| start("worker", free_port(), &["--master", &first, "--clone", "0"])));
    nodes.push(start("master", free_port(), &["--join", &first]));
    let (client, film) = (Client::connect(&first).expect("a client"), Rng::from_env().bytes(3 << 20));
    client.put("film", &film).expect("a put");
    let (mut version, mut count) = (None, 0);
    std::thread::scope(|scope| {
        let upgrading = scope.spawn(|| {
            for node in &mut nodes {
                node.stop();
                node.spec.program = BINARY.into();
                node.restart();
                wait_until("it serves", || (node.get("/health").status == 200).then_some(()));
                node.assert_value("film", &film);
            }
        });
        while !upgrading.is_finished() {
            count += 1;
            let stored = client.compare_and_swap("count", version, count.to_string()).expect("a put");
            version = Some(stored.expect("nothing is lost, or done twice").version);
        }
    });
    println!("{count} writes while {before} was replaced");
    nodes.iter().for_each(|node| node.assert_value("count", count.to_string()));
    home.run_at(&nodes[0], &["verify"]).assert_exit(0);
    let refused = nodes[0].request("POST", "/internal/register", &[("Catstore-Protocol", "1")], Some(b"{}"));
    assert!(refused.assert_problem(409, "conflict").text().contains("protocol 2 with other nodes, not 1"));
}
