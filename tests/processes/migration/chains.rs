//! A database stays reachable through every node, however often it has moved.

use catstore_harness::moves::{assert_reaches, move_database};
use catstore_harness::{Cluster, Node};

#[test]
fn database_that_has_moved_twice_needs_none_of_its_former_groups() {
    let cluster = Cluster::start();
    let mut second = cluster.add_group();
    let third = cluster.add_group();
    let first = &cluster.server;
    let masters = first.address();
    cluster.run(&["database", "set", "0", "--whole", "--yes"]).assert_exit(0);
    for (database, group) in [(1, 1), (0, 1), (1, 2), (0, 2)] {
        let nodes: [&Node; 3] = [first, &second, &third];
        move_database(&cluster.env, &masters, &nodes, database, group);
        nodes.iter().for_each(|node| assert_reaches(node, database));
    }

    // The first group still remembers that it gave database 0 to the second.
    second.kill();
    for node in [first, &third] {
        assert_reaches(node, 0);
        assert_reaches(node, 1);
    }
}
