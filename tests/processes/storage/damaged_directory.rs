//! A node whose data directory is damaged says what is damaged, and what to do in its role.

use catstore_harness::{Cluster, Node, SplitCluster, wait_until};
use std::path::Path;

/// Stops `node`, and damages the identity in its subdirectory `dir`.
fn damage(node: &mut Node, dir: &str) -> String {
    node.stop();
    let path = Path::join(&node.data, dir).join("identity.json");
    std::fs::write(&path, "damaged").unwrap();
    path.display().to_string()
}

#[test]
fn node_that_cannot_start_gives_the_remedy_of_its_role() {
    let mut lone = Cluster::start();
    let mut split = SplitCluster::start();
    for (node, dir, remedy) in [
        (&mut lone.server, "worker", "--await-restore"),
        (&mut split.worker, "", "`catstore worker PORT --master MASTER --replace"),
        (&mut split.master, "", "`catstore master PORT --recover WORKERS`"),
    ] {
        let path = damage(node, dir);
        let stderr = node.spec.clone().expect_failure().assert_exit(5).stderr;
        assert!(stderr.contains(&format!("{path} is corrupt")) && stderr.contains(remedy), "{stderr}");
    }
}

#[test]
#[ignore = "make test-all"]
fn lone_server_with_a_damaged_master_names_the_command_that_rebuilds_it() {
    let mut cluster = Cluster::start();
    cluster.server.put("key", "value");
    let path = damage(&mut cluster.server, "master");
    cluster.server.restart();
    let command = wait_until("the damage is named", || {
        let output = cluster.run(&["database", "create", "shop"]);
        let advice = output.stderr.split_once(&format!("{path} is corrupt"))?.1;
        Some(advice.split_once("`catstore ")?.1.split_once('`')?.0.to_owned())
    });
    cluster.env.run(&command.split(' ').collect::<Vec<_>>()).assert_exit(0);
    wait_until("the master works", || (cluster.run(&["database", "create", "shop"]).code == 0).then_some(()));
    cluster.server.assert_value("key", "value");
}
