//! "After the power cut every machine had another address." Masters find each other by `--join`, and workers their
//! masters; and a node that comes back elsewhere at once is taken for itself.

use crate::common::{Fleet, Node, free_port, wait_until};
use std::path::PathBuf;

/// All nodes stop, and come back on `ports`, masters first.
fn come_back(fleet: &mut Fleet, ports: &[u16]) {
    let masters = fleet.masters.len();
    let list: Vec<String> = ports[..masters].iter().map(u16::to_string).collect();
    let list = list.join(",");
    fleet.wait_for_catch_up();
    fleet.nodes().for_each(Node::kill);
    let folders: Vec<PathBuf> = fleet.nodes().map(|node| node.data.clone()).collect();
    let nodes = ports.iter().zip(&folders).enumerate().map(|(number, (port, data))| {
        let words = if number < masters { ["--join", &list] } else { ["--master", &list] };
        let role = if number < masters { "master" } else { "worker" };
        fleet.env.node_spec(role, *port, &words).data(data).spawn()
    });
    let mut nodes: Vec<Node> = nodes.collect();
    fleet.workers = nodes.split_off(masters);
    fleet.masters = nodes;
    fleet.wait_for_writes(ports);
    fleet.wait_for_voters(3);
    for node in fleet.masters.iter().chain(&fleet.workers) {
        node.assert_value("A", "before");
    }
    wait_until("the masters know where everybody is", || {
        let status = fleet.masters[0].get("/master").json();
        let addresses = |of: &str| -> Option<Vec<String>> {
            let nodes = status[of].as_array()?.iter();
            nodes.map(|node| Some(node["address"].as_str()?.to_owned())).collect()
        };
        let here = [addresses("masters")?, addresses("workers")?].concat();
        let wanted: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        (here == wanted).then_some(())
    });
    fleet.assert_running();
}

#[test]
fn everybody_finds_everybody() {
    let mut fleet = Fleet::new(3, 3);
    // One alone, at once, to where nobody was.
    fleet.workers[0].put("A", "before");
    fleet.workers[0].kill();
    fleet.workers[0] = fleet.workers[0].spec.clone().port(free_port()).spawn();
    fleet.wait_for_writes(&fleet.ports());
    // Each to where another one was.
    let mut ports = fleet.ports();
    ports.rotate_left(1);
    come_back(&mut fleet, &ports);
}
