//! "There is a new release, and we cannot stop." Node after node gets the new binary while a client counts. `make upgrade` names the
//! release before in `CATSTORE_BEFORE`; without it this is a restart of all nodes.

use crate::common::{Dice, Home, Launch, Node, PROGRAM, free_port, until};
use catstore::client::Client;

#[test]
fn a_cluster_is_upgraded_node_by_node_while_it_serves() {
    let (home, port) = (Home::new(), free_port());
    let (before, first) = (std::env::var("CATSTORE_BEFORE").unwrap_or(PROGRAM.into()), port.to_string());
    let start = |role, port, words: &[&str]| {
        Launch { program: before.clone(), ..home.launch(role, port, words) }.serve()
    };
    let mut nodes: Vec<Node> = vec![start("master", port, &[])];
    nodes.extend((0..3).map(|_| start("worker", free_port(), &["--master", &first, "--clone", "0"])));
    nodes.push(start("master", free_port(), &["--join", &first]));
    let (client, film) = (Client::connect(&first).expect("a client"), Dice::fresh().bytes(3 << 20));
    client.put("film", &film).expect("a put");
    let (mut version, mut count) = (None, 0);
    std::thread::scope(|scope| {
        let upgrading = scope.spawn(|| {
            for node in &mut nodes {
                node.stop();
                node.launch.program = PROGRAM.into();
                node.restart();
                until("it serves", || (node.get("/health").status == 200).then_some(()));
                node.holds("film", &film);
            }
        });
        while !upgrading.is_finished() {
            count += 1;
            let stored = client.compare_and_swap("count", version, count.to_string()).expect("a put");
            version = Some(stored.expect("nothing is lost, or done twice").version);
        }
    });
    println!("{count} writes while {before} was replaced");
    nodes.iter().for_each(|node| node.holds("count", count.to_string()));
    home.run_at(&nodes[0], &["verify"]).exits(0);
    let refused = nodes[0].ask("POST", "/internal/register", &[("Catstore-Protocol", "1")], Some(b"{}"));
    assert!(refused.must_be_problem(409, "conflict").text().contains("protocol 2 with other nodes, not 1"));
}
