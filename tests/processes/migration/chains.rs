//! A database stays reachable through every node, however often it has moved.

use catstore_harness::moves::{assert_reaches, move_database};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, Node, SplitCluster, wait_until};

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

#[test]
#[ignore = "make test-all"]
fn node_that_has_missed_moves_catches_up_without_a_master() {
    let mut cluster = SplitCluster::start();
    let second = cluster.env.worker(&cluster.master);
    let mut absent = cluster.env.worker(&cluster.master);
    absent.kill();
    for database in ["1", "2"] {
        cluster.run(&["database", "set", database, "--group", "1"]).assert_exit(0);
    }
    // The command has waited until the running nodes knew of the move.
    cluster.master.kill();
    cluster.worker.kill();
    assert_reaches(&second, 2);

    absent.restart();
    wait_until("the worker has found the database", || {
        let mut redis = Redis::connect(absent.port).unwrap();
        (redis.pipeline(&["SELECT 1", "SET a 1"])[1] == Value::ok()).then_some(())
    });
}
