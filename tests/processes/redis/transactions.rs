//! Isolation and atomicity of multi-key commands and `MULTI`, and error reporting when only some groups
//! execute a command.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, Node, TestEnv, counter, slot_counts, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};

fn bulk(text: &str) -> Value {
    Value::Bulk(text.into())
}

#[test]
#[ignore = "make test-all"]
fn multi_key_reads_never_see_part_of_a_write() {
    let cluster = Cluster::start();
    let keys: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    let port = cluster.server.port;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut writer = Redis::connect(port).unwrap();
            for round in 0..600 {
                let pairs: Vec<String> = keys.iter().map(|key| format!("{key} {round}")).collect();
                writer.query(&format!("MSET {}", pairs.join(" "))).unwrap();
                if round % 2 == 0 {
                    writer.query(&format!("DEL {}", keys.join(" "))).unwrap();
                }
                // Interleave scans, which take a different read path.
                if round % 5 == 0 {
                    writer.query("SCAN 0").unwrap();
                }
            }
            stop.store(true, Ordering::Relaxed);
        });
        let mut reader = Redis::connect(port).unwrap();
        let gets: Vec<String> = keys.iter().map(|key| format!("GET {key}")).collect();
        while !stop.load(Ordering::Relaxed) {
            for reply in
                [reader.query(&format!("MGET {}", keys.join(" "))).unwrap(), reader.transaction(&gets)]
            {
                let Value::Array(values) = reply else { panic!("{reply:?}") };
                assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
            }
            let existing = reader.query(&format!("EXISTS {}", keys.join(" "))).unwrap();
            assert!(matches!(existing, Value::Integer(0 | 100)), "{existing:?}");
        }
    });
}

#[test]
fn aborted_transaction_has_no_effect() {
    let cluster = Cluster::start_with(&["--max-transaction-size", "16MiB"]);
    let [mut client, mut other] = [(); 2].map(|()| Redis::connect(cluster.server.port).unwrap());
    client.query("SET keep 1").unwrap();
    for queued in ["FLUSHDB", "FLUSHALL", "SELECT 1", "UNWATCH", "DBSIZE", "KEYS *", "SCAN 0", "RANDOMKEY"] {
        for commands in [&[queued][..], &[queued, "SET keep 2"], &["SET keep 2", queued]] {
            client.query("WATCH guard").unwrap();
            other.query("INCR guard").unwrap();
            assert_eq!(client.transaction(commands), Value::Nil, "{commands:?}");
            assert_eq!(client.query("GET keep").unwrap(), bulk("1"), "{commands:?}");
        }
    }

    client.transaction(&["SET keep 2", "DBSIZE", "SET keep 3"]).assert_error("EXECABORT");
    let watch = |number: u32| client.call(&["WATCH", &format!("{number:16000}")]);
    (0..).map(watch).find(|reply| *reply != Value::ok()).unwrap().assert_error("limited to 16 MiB");
    client.transaction(&["SET keep 2"]).assert_error("EXECABORT");
    assert_eq!(client.query("GET keep").unwrap(), bulk("1"));
    assert_eq!(client.transaction(&["FLUSHDB"]), Value::Array(vec![Value::ok()]));
}

#[test]
#[ignore = "make test-all"]
fn chunked_value_is_read_in_order_in_a_transaction_or_pipeline() {
    let cluster = Cluster::start();
    let value = "v".repeat(3 << 20);
    for node in [&cluster.server, cluster.gateway()] {
        let mut client = Redis::connect(node.port).unwrap();
        client.call(&["SET", "big", &value]);
        assert!(
            client.transaction(&["GET big", "DEL big"])
                == Value::Array(vec![bulk(&value), Value::Integer(1)])
        );
        client.call(&["SET", "big", &value]);
        assert!(client.pipeline(&["GET big", "SET big later"]) == [bulk(&value), Value::ok()]);
        client.call(&["SET", "big", &value]);
        assert!(client.pipeline(&["GETDEL big", "GET big"]) == [bulk(&value), Value::Nil]);
    }
}

#[test]
#[ignore = "make test-all"]
fn group_that_is_down_fails_only_the_commands_that_need_it() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    let mut second = env.join_new_group(&first, &[]);
    wait_until("both groups own slots", || {
        (slot_counts(first.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    second.kill();
    // `b` and `c` belong to the first group, `a` to the second.
    let mut client = Redis::connect(first.port).unwrap();
    client.query("MSET b 1 a 1").unwrap().assert_error("CROSSSLOT");
    assert_eq!(client.query("GET b").unwrap(), Value::Nil);
    client.query("SET a 1").unwrap().assert_error("LOADING command not executed");

    // The results of a failed command must not be mistaken for those of the next one.
    client.query("SET c 3").unwrap();
    let replies = client.pipeline(&["MGET a b", "GET c"]);
    replies[0].assert_error("LOADING");
    assert_eq!(replies[1], bulk("3"));
}

#[test]
fn metrics_count_failed_commands() {
    let cluster = Cluster::start();
    let mut client = Redis::connect(cluster.server.port).unwrap();
    client.pipeline(&["SET a text", "INCR a", "NOSUCH", "GET a", "GET"]);
    let metrics = cluster.server.get("/metrics").text();
    let count = |status| {
        counter(&metrics, &format!("catstore_requests_total{{route=\"redis\",status=\"{status}\"}}"))
    };
    assert_eq!((count(200), count(400)), (2.0, 3.0));
}

/// Starts two groups that share the slots evenly. The key `b` belongs to the first, and `a` to the second.
fn start_two_groups(env: &TestEnv) -> [Node; 2] {
    let first = env.server(&[]);
    let second = env.join_new_group(&first, &[]);
    wait_until("both groups own slots", || {
        (slot_counts(first.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    [first, second]
}

#[test]
fn multi_across_groups_is_rejected_only_in_database_0() {
    let env = TestEnv::new();
    let nodes = start_two_groups(&env);
    for node in &nodes[..2] {
        let mut client = Redis::connect(node.port).unwrap();
        let reply = client.transaction(&["SET a 1", "SET b 2"]);
        reply.assert_error("CROSSSLOT");
        reply.assert_error("catstore database set 0 --whole");
        assert_eq!(client.query("EXISTS a b").unwrap(), Value::Integer(0));
        // The last one is in the second group.
        for database in [1, 15, 254] {
            client.query(&format!("SELECT {database}")).unwrap();
            let replies = client.transaction(&["SET a 1", "RENAME a b"]);
            assert_eq!(replies, Value::Array(vec![Value::ok(), Value::ok()]));
        }
    }
}

#[test]
fn aborted_transaction_says_which_order_to_the_server_it_has_carried_out() {
    let cluster = Cluster::start_with(&["--max-transaction-size", "16MiB"]);
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.query(&format!("CLIENT SETNAME {}", "n".repeat(1000))).unwrap();
    for (order, expected) in [
        ("CONFIG GET slowlog-max-len", "EXECABORT"),
        ("CONFIG SET slowlog-max-len x", "EXECABORT"),
        ("config set slowlog-max-len 7", "partially applied: CONFIG SET"),
        ("CLIENT KILL ID 999999", "partially applied: CLIENT KILL"),
    ] {
        let commands = [vec![order, "SET k v"], vec!["CLIENT GETNAME"; 18_000]].concat();
        redis.transaction(&commands).assert_error(expected);
    }
    assert_eq!(redis.query("GET k").unwrap(), Value::Nil);
}

#[test]
fn aborted_transaction_does_not_flush_the_database() {
    let cluster = Cluster::start_with(&["--max-transaction-size", "16MiB"]);
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.query("SET k v").unwrap();
    redis.query(&format!("CLIENT SETNAME {}", "n".repeat(1000))).unwrap();
    let commands = [vec!["FLUSHALL"], vec!["CLIENT GETNAME"; 18_000]].concat();
    redis.transaction(&commands).assert_error("EXECABORT");
    assert_eq!(redis.query("GET k").unwrap(), bulk("v"));

    let replies = redis.transaction(&["FLUSHDB", "SELECT 1", "ECHO x"]);
    assert_eq!(replies, Value::Array(vec![Value::ok(), Value::ok(), bulk("x")]));
    assert_eq!(redis.pipeline(&["SELECT 0", "GET k"]), [Value::ok(), Value::Nil]);
}

#[test]
#[ignore = "make test-all"]
fn messages_of_pipelined_transactions_stay_in_order_across_groups() {
    let env = TestEnv::new();
    let nodes = start_two_groups(&env);
    let [mut publisher, mut subscriber] = [(); 2].map(|()| Redis::connect(nodes[1].port).unwrap());
    subscriber.query("SUBSCRIBE news").unwrap();
    let block = |number| {
        ["MULTI".into(), format!("SET key{number} 1"), format!("PUBLISH news {number}"), "EXEC".into()]
    };
    publisher.pipeline(&(0..40).flat_map(block).collect::<Vec<String>>());
    for number in 0..40 {
        let message = [bulk("message"), bulk("news"), bulk(&number.to_string())];
        assert_eq!(subscriber.read().unwrap(), Value::Array(message.into()));
    }
}

#[test]
fn transaction_reaches_only_the_groups_of_its_databases() {
    let cluster = Cluster::start();
    let other = cluster.gateway();
    cluster.run(&["database", "create", "blog", "--group", &other.index().to_string()]).assert_exit(0);
    cluster.run(&["database", "revoke", "blog", "default"]).assert_exit(0);
    let mut client = Redis::connect(cluster.server.port).unwrap();
    client.transaction(&["FLUSHALL", "SET a 1"]).assert_error("CROSSSLOT");
    let issued = cluster.run(&["database", "token", "blog", "--name", "app", "--json"]);
    let bearer = format!("Bearer {}", issued.assert_exit(0).json()["token"].as_str().unwrap());

    // A load that only tags an undo has no key, and so no slot. It must not need the group that has slot 0.
    cluster.server.get("/close/0").assert_status(200);
    let headers = [("Authorization", bearer.as_str())];
    other.request("POST", "/admin/load", &headers, Some(b"\x11\x01\x01\x00")).assert_status(204);
    let foreign_key = b"\x00\x01a\x00";
    other.request("POST", "/admin/load", &headers, Some(foreign_key)).assert_status(403);
}
