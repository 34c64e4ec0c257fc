//! Masters and workers that restart at other addresses keep their data. If their directories may be copies,
//! an option must say what has happened.

use catstore_harness::{Fleet, Links, Node, SplitCluster, free_port, wait_until};
use std::path::PathBuf;

/// Kills all nodes, restarts them on `ports` (masters first), and checks that the cluster recovers.
fn restart_on_ports(fleet: &mut Fleet, ports: &[u16], options: &[&str]) {
    let masters = fleet.masters.len();
    let master_list: Vec<String> = ports[..masters].iter().map(u16::to_string).collect();
    let master_list = master_list.join(",");
    fleet.wait_for_catch_up();
    fleet.nodes().for_each(Node::kill);
    let dirs: Vec<PathBuf> = fleet.nodes().map(|node| node.data.clone()).collect();
    let nodes = ports.iter().zip(&dirs).enumerate().map(|(index, (port, data))| {
        let args = if index < masters { ["--join", &master_list] } else { ["--master", &master_list] };
        let role = if index < masters { "master" } else { "worker" };
        fleet.env.node_spec(role, *port, &[&args, options].concat()).data(data).launch()
    });
    let mut nodes: Vec<Node> = nodes.collect();
    nodes.iter_mut().for_each(Node::wait_ready);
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
        let mut actual = [addresses("masters")?, addresses("workers")?].concat();
        let mut expected: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        // The masters of a copy get new indexes.
        actual.get_mut(..masters)?.sort();
        expected[..masters].sort();
        (actual == expected).then_some(())
    });
    fleet.assert_running();
}

#[test]
#[ignore = "make test-all"]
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
    restart_on_ports(&mut fleet, &ports, &[]);
    // The same, as a copy.
    let cluster = fleet.masters[0].get("/cluster").json()["cluster"].as_str().unwrap().to_owned();
    // One of several masters may have missed changes, so it does not create the copy alone.
    fleet.masters[0].kill();
    let alone = fleet.env.node_spec("master", free_port(), &["--from-cluster", &cluster]);
    alone.data(&fleet.masters[0].data).expect_failure().assert_exit(2);
    fleet.masters[0].restart();
    ports.rotate_left(1);
    restart_on_ports(&mut fleet, &ports, &["--from-cluster", &cluster]);
}

#[test]
fn only_master_moves_to_another_address() {
    let mut cluster = SplitCluster::start();
    cluster.worker.put("A", "before");
    cluster.worker.stop();
    cluster.master.stop();
    let moved = cluster.master.spec.clone().data(&cluster.env.path("moved"));
    std::fs::rename(&cluster.master.data, &moved.data).unwrap();
    let stderr = moved.clone().port(free_port()).expect_failure().assert_exit(4).stderr;
    assert!(stderr.contains(&format!("--renamed-from {}", cluster.master.address())), "{stderr}");

    let master = moved.renamed().spawn();
    let worker = cluster.env.node_spec("worker", cluster.worker.port, &["--master", &master.address()]);
    let _worker = worker.data(&cluster.worker.data).spawn();
    master.assert_value("A", "before");
}
