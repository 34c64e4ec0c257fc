//! Nodes are upgraded one at a time while an HTTP client increments a counter. After each step, every data type is
//! written and read with the Redis protocol through every node, so that old and new nodes forward to each other.
//!
//! `make test-upgrade` sets `CATSTORE_PREVIOUS_BIN` to the previous release. Without it, this tests a rolling
//! restart.

use catstore_client::Client;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Node, NodeSpec, Rng, TestEnv, binary, free_port, wait_until};

/// Adds element number `count` to a key of each type through `node`, and checks that all earlier elements are still
/// present.
fn extend_collections(node: &Node, count: i64) {
    let (mut redis, value) = (Redis::connect(node.port).expect("connect"), "x".repeat(1000));
    let reply = redis.transaction(&[
        format!("HSET {{c}}hash {count} {value}"),
        format!("RPUSH {{c}}list {value}"),
        format!("SADD {{c}}set {count}"),
        format!("ZADD {{c}}zset {count} {count}"),
        format!("XADD {{c}}stream {count}-0 field {value}"),
        format!("SETBIT {{c}}bitmap {} 1", count * 100_000),
        "EVAL return(redis.call('INCR',KEYS[1])) 1 {c}script".to_owned(),
    ]);
    assert!(matches!(&reply, Value::Array(replies) if replies[6] == Value::Integer(count)), "{reply:?}");
    for command in ["BITCOUNT {c}bitmap", "HLEN {c}hash", "XLEN {c}stream"] {
        assert_eq!(redis.query(command).expect("the node replies"), Value::Integer(count), "{command}");
    }
    for command in [
        "HVALS {c}hash",
        "LRANGE {c}list 0 -1",
        "SMEMBERS {c}set",
        "ZRANGE {c}zset 0 -1",
        "XRANGE {c}stream - +",
    ] {
        let reply = redis.query(command).expect("the node replies");
        assert!(matches!(&reply, Value::Array(all) if all.len() as i64 == count), "{command}: {reply:?}");
    }
    assert!(node.get("/kv/%7Bc%7Dlist").assert_status(200).text().contains(&value));
}

#[test]
fn cluster_keeps_serving_during_a_rolling_upgrade() {
    let (env, port) = (TestEnv::new(), free_port());
    let (previous_bin, seed) =
        (std::env::var("CATSTORE_PREVIOUS_BIN").unwrap_or(binary().into()), port.to_string());
    let start = |role, port, args: &[&str]| {
        NodeSpec { program: previous_bin.clone(), ..env.node_spec(role, port, args) }.spawn()
    };
    let mut nodes: Vec<Node> = vec![start("master", port, &[])];
    nodes.extend((0..3).map(|_| start("worker", free_port(), &["--master", &seed, "--clone", "0"])));
    nodes.push(start("master", free_port(), &["--join", &seed]));
    let (client, large_value) = (Client::connect(&seed).expect("connect"), Rng::from_env().bytes(3 << 20));
    client.put("large", &large_value).expect("the write succeeds");
    let (mut version, mut count) = (None, 0);
    std::thread::scope(|scope| {
        let upgrading = scope.spawn(|| {
            let mut counts = 1..;
            nodes.iter().zip(&mut counts).for_each(|(node, count)| extend_collections(node, count));
            for index in 0..nodes.len() {
                let node = &mut nodes[index];
                node.stop();
                node.spec.program = binary().into();
                node.restart();
                wait_until("the upgraded node is healthy", || {
                    (node.get("/health").status == 200).then_some(())
                });
                node.assert_value("large", &large_value);
                nodes.iter().zip(&mut counts).for_each(|(node, count)| extend_collections(node, count));
            }
        });
        while !upgrading.is_finished() {
            count += 1;
            let stored =
                client.compare_and_swap("count", version, count.to_string()).expect("the write succeeds");
            version = Some(stored.expect("no write is lost or applied twice").version);
        }
    });
    println!("{count} writes while {previous_bin} was replaced");
    nodes.iter().for_each(|node| node.assert_value("count", count.to_string()));
    env.run_at(&nodes[0], &["verify"]).assert_exit(0);
}
