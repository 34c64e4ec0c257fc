//! Databases that stay in one group, and need no other.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::watcher::EventStream;
use catstore_harness::{Cluster, Node, counter, slot_counts, wait_until};

/// Runs `commands`, none of which may fail, on a new connection.
#[track_caller]
fn run(node: &Node, commands: &[&str]) -> Redis {
    let mut redis = Redis::connect(node.port).unwrap();
    for (command, reply) in commands.iter().zip(redis.pipeline(commands)) {
        assert!(!matches!(reply, Value::Error(_)), "{command}: {reply:?}");
    }
    redis
}

fn examples(node: &Node) -> Vec<String> {
    serde_json::from_value(node.get("/worker").json()["whole_uses"].clone()).unwrap()
}

#[test]
fn only_what_would_break_across_groups_marks_database_0() {
    let mut cluster = Cluster::start();
    let server = &cluster.server;
    run(server, &["SELECT 1", "MSET a 1 b 2", "SELECT 0", "SET k1 1", "SET k2 2", "KEYS *", "FLUSHDB"]);
    run(server, &["SET k1 1", "SET k2 2", "MSET {k}1 1 {k}2 2", "EVAL return 0", "COPY k1 c DB 1"]);
    run(server, &["WATCH {k}1", "MULTI", "EVAL redis.call('get','{k}2') 0", "PUBLISH a b", "EXEC"]);
    server.request("DELETE", "/kv?prefix=k", &[], None).assert_status(200);
    assert_eq!(examples(server), [""; 0]);

    let uses: [(&[&str], &str); 4] = [
        (&["EVAL_RO redis.call('get','a') 0"], r#"a script on "a", which it does not declare"#),
        (&["WATCH a", "MULTI", "SET b 1", "EXEC"], r#"a MULTI on "a" and "b""#),
        (&["BRPOP c d 0.01"], r#"a blocking command on "c" and "d""#),
        (&["RPUSH e 1", "SORT e BY w* STORE e"], r#"a command on "e" and "w1""#),
    ];
    for (commands, expected) in uses {
        run(server, commands);
        let last = examples(server).pop().unwrap_or_default();
        assert!(last.starts_with(expected), "{commands:?}: {last}");
    }
    run(server, &["MSET x 1 y 2", "FLUSHALL"]);
    cluster.server.kill_and_restart();
    run(&cluster.server, &["GET x"]);
    assert_eq!(examples(&cluster.server).len(), uses.len());
}

#[test]
#[ignore = "make test-all"]
fn crossslot_errors_are_reported_with_the_command_that_ends_them() {
    let cluster = Cluster::start();
    let mut redis = run(&cluster.server, &["SUNION a b"]);
    let _second = cluster.add_group();
    cluster.run(&["rebalance"]).assert_exit(0);
    run(&cluster.server, &["SUNION a b", "EVAL redis.call('dbsize') 0"]);

    cluster.run(&["database", "set", "0", "--spread", "--yes"]).assert_exit(0);
    wait_until("database 0 is spread", || {
        (slot_counts(cluster.server.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let advice = "catstore database set 0 --whole";
    redis.query("SUNION a b").unwrap().assert_error(advice);
    assert_eq!(counter(&cluster.server.get("/metrics").text(), "catstore_cross_slot_errors_total"), 1.0);
    wait_until("the check fails", || {
        redis.query("SUNION a b").unwrap();
        let status = cluster.run(&["status", "--check"]);
        (status.code == 7 && status.text().contains(advice)).then_some(())
    });
    cluster.run(&["database", "set", "0", "--whole", "--yes"]).assert_exit(0);
    run(&cluster.server, &["SUNION a b"]);
}

#[test]
#[ignore = "make test-all"]
fn database_moves_under_its_clients_and_then_needs_only_its_group() {
    for (database, options) in [("0", &["--whole"][..]), ("7", &[])] {
        let mut cluster = Cluster::start();
        let second = cluster.add_group();
        let select = &format!("SELECT {database}");
        let mut redis =
            run(&second, &[select, "MSET a 1 b 2", "CONFIG SET notify-keyspace-events E$", "WATCH a"]);
        let digest = redis.query("SCRIPT LOAD return#redis.call('keys','*')").unwrap().text();
        let page = redis.query("SCAN 0 COUNT 1").unwrap().text();
        let mut waiter = run(&second, &[select]);
        waiter.send(b"BRPOP c d 0\r\n").unwrap();
        let query = format!("db={database}&prefix=k");
        let earlier_watch = EventStream::open(second.port, &query);

        cluster
            .run(&[&["database", "set", database, "--group", "1", "--yes"], options].concat())
            .assert_exit(0);
        run(&second, &[select, "SET k 0"]);
        let mut watches = vec![earlier_watch];
        assert_eq!(watches[0].next_event().data["key"], "k");
        wait_until("the routes are current", || {
            second.get("/cluster").json()["slots"]
                .as_array()?
                .iter()
                .any(|range| range["group"] == 1)
                .then_some(())
        });
        cluster.server.kill();

        assert_eq!(redis.transaction(&[format!("EVALSHA {digest} 0")]).text(), "3");
        let cursor = page.split(' ').next().unwrap();
        assert_eq!(redis.query(&format!("SCAN {cursor}")).unwrap().text(), "0 b k");
        assert!(redis.query("INFO keyspace").unwrap().text().contains(&format!("db{database}:keys=3")));
        watches.push(EventStream::open(second.port, &query));
        let mut subscriber = run(&second, &[&format!("SUBSCRIBE __keyevent@{database}__:set")]);
        run(&second, &[select, "LPUSH d job", "SET k 1"]);
        assert_eq!(waiter.read().unwrap().text(), "d job");
        assert!(subscriber.read().unwrap().text().ends_with(":set k"));
        for watch in &mut watches {
            assert_eq!(watch.next_event().data["key"], "k");
        }
        second.request("DELETE", &format!("/kv?{query}"), &[], None).assert_status(200);
        run(
            &second,
            &[select, "KEYS *", "DBSIZE", "RANDOMKEY", "MULTI", "PUBLISH a b", "EXEC", "WAIT 0 0", "FLUSHDB"],
        );
    }
}
