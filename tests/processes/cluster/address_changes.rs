//! Nodes that restart on different addresses keep their identity. Masters find each other through `--join`,
//! and workers find them through `--master`.

use catstore_harness::{Fleet, Links, Node, free_port, wait_until};
use std::path::PathBuf;

/// Kills all nodes, restarts them on `ports` (masters first), and checks that the cluster recovers.
fn restart_on_ports(fleet: &mut Fleet, ports: &[u16]) {
    let masters = fleet.masters.len();
    let master_list: Vec<String> = ports[..masters].iter().map(u16::to_string).collect();
    let master_list = master_list.join(",");
    fleet.wait_for_catch_up();
    fleet.nodes().for_each(Node::kill);
    let dirs: Vec<PathBuf> = fleet.nodes().map(|node| node.data.clone()).collect();
    let nodes = ports.iter().zip(&dirs).enumerate().map(|(index, (port, data))| {
        let args = if index < masters { ["--join", &master_list] } else { ["--master", &master_list] };
        let role = if index < masters { "master" } else { "worker" };
        fleet.env.node_spec(role, *port, &args).data(data).spawn()
    });
    let mut nodes: Vec<Node> = nodes.collect();
    fleet.members = nodes.split_off(masters);
    fleet.masters = nodes;
    fleet.wait_for_writes(ports);
    fleet.wait_for_voters(3);
    for node in fleet.masters.iter().chain(&fleet.members) {
        node.assert_value("A", "before");
    }
    wait_until("the masters report the new addresses", || {
        let status = fleet.masters[0].get("/master").json();
        let addresses = |field: &str| -> Option<Vec<String>> {
            let nodes = status[field].as_array()?.iter();
            nodes.map(|node| Some(node["address"].as_str()?.to_owned())).collect()
        };
        let actual = [addresses("masters")?, addresses("workers")?].concat();
        let expected: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        (actual == expected).then_some(())
    });
    fleet.assert_running();
}

#[test]
fn cluster_recovers_after_nodes_change_addresses() {
    let mut fleet = Fleet::split(3, 3, Links::Direct);
    // One worker restarts immediately on a new port.
    fleet.members[0].put("A", "before");
    fleet.members[0].kill();
    fleet.members[0] = fleet.members[0].spec.clone().port(free_port()).spawn();
    fleet.wait_for_writes(&fleet.ports());
    // Every node takes over the port of another node.
    let mut ports = fleet.ports();
    ports.rotate_left(1);
    restart_on_ports(&mut fleet, &ports);
}
