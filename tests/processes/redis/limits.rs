//! Redis requests that exceed a limit get an error that names the limit, change nothing, and leave the group
//! available.

use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Cluster, Node, TestEnv, slot_counts, wait_until};

const MIB: usize = 1 << 20;

/// Returns `command` followed by `count` distinct keys of `length` bytes, each followed by `value` if one is given.
fn with_keys(command: &str, count: usize, length: usize, value: Option<&str>) -> Vec<String> {
    let arguments = |number| [Some(format!("{number:0length$}")), value.map(str::to_owned)];
    [command.to_owned()].into_iter().chain((0..count).flat_map(arguments).flatten()).collect()
}

/// Starts a leader and a follower with the smallest `--max-transaction-size`.
fn start_limited(env: &TestEnv) -> [Node; 2] {
    let limit = ["--max-transaction-size", "16MiB"];
    env.servers(2, &limit).try_into().ok().unwrap()
}

#[test]
#[ignore = "make test-all"]
fn oversized_requests_are_rejected_before_they_reach_the_log() {
    let env = TestEnv::new();
    let value = "v".repeat(MIB);
    let nodes = start_limited(&env);
    for node in &nodes {
        let mut client = Redis::connect(node.port).unwrap();
        for command in ["MSET", "MSETNX"] {
            client.call(&with_keys(command, 17, 4, Some(&value))).assert_error("limited to 16 MiB");
        }
        for command in ["DEL", "WATCH"] {
            client.call(&with_keys(command, 4400, 4000, None)).assert_error("limited to 16 MiB");
            client.call(&with_keys(command, 140_000, 6, None)).assert_error("limited to 131072 keys");
        }
        client.transaction(&["SET a 1"]).assert_error("EXECABORT");
        let huge = "v".repeat(17 * MIB);
        for command in [&["APPEND", "a", &huge][..], &["GETSET", "a", &huge], &["SET", "a", &huge, "GET"]] {
            client.call(command).assert_error("limited to 16 MiB");
        }
        // Watched keys and queued commands are each within the limit, but not together.
        assert_eq!(client.call(&with_keys("WATCH", 3000, 4000, None)), Value::ok());
        client.transaction(&vec![format!("SET a {value}"); 8]).assert_error("limited to 16 MiB");

        let mut expanding = vec!["SETRANGE source 1000000 x".to_owned()];
        expanding.extend((0..20).map(|number| format!("BITOP NOT k{number} source")));
        client.transaction(&expanding).assert_error("--max-transaction-size");
        assert_eq!(client.query("DBSIZE").unwrap(), Value::Integer(0));
    }
    nodes[1].put("after", "1").assert_status(201);
}

#[test]
fn limit_aborts_the_whole_script_or_transaction() {
    let env = TestEnv::new();
    let server = env.server(&["--max-value", "1MiB"]);
    let mut client = Redis::connect(server.port).unwrap();
    let name = "n".repeat(20_000);
    let value = "v".repeat(2 * MIB);
    for command in [
        format!("SET {name} 1"),
        format!("RPUSH list {value}"),
        format!("PUBLISH {name} 1"),
        format!("XGROUP CREATE stream {name} 0 MKSTREAM"),
        format!("INFO{}", " all".repeat(2000)),
    ] {
        client.transaction(&["INCR before", &command]).assert_error("EXECABORT");
        let script = ["EVAL", "redis.call('INCR', 'before') redis.pcall(unpack(ARGV))", "0"];
        client.call(&script.into_iter().chain(command.split(' ')).collect::<Vec<_>>()).assert_error("ERR");
        assert_eq!(client.query("DBSIZE").unwrap(), Value::Integer(0), "{command:.20}");
    }
}

#[test]
#[ignore = "make test-all"]
fn large_elements_and_messages_pass_through_a_follower() {
    let env = TestEnv::new();
    let [leader, follower] = start_limited(&env);
    let mut client = Redis::connect(follower.port).unwrap();
    let large = "x".repeat(13 * MIB);
    let elements = ["a", &large, "b", &large];
    elements.iter().for_each(|element| drop(client.call(&["RPUSH", "list", element])));
    let expected = Value::Array(elements.map(|element| Value::Bulk(element.into())).into());
    assert!(client.query("LRANGE list 0 -1").unwrap() == expected);

    let mut subscriber = Redis::connect(leader.port).unwrap();
    subscriber.query("SUBSCRIBE news").unwrap();
    client.call(&["PUBLISH", "news", &large]);
    assert!(subscriber.read().unwrap().text() == format!("message news {large}"));
}

/// Bloom filters and the pipelines of redis-py, which are transactions by default, look like this.
#[test]
#[ignore = "make test-all"]
fn transaction_may_have_many_commands_on_one_key() {
    let cluster = Cluster::start();
    let commands: Vec<_> = (0..48_000).map(|bit| format!("SETBIT filter {bit} 1")).collect();
    let mut client = Redis::connect(cluster.gateway().port).unwrap();
    assert!(client.transaction(&commands) == Value::Array(vec![Value::Integer(0); commands.len()]));
    assert_eq!(client.query("BITCOUNT filter").unwrap(), Value::Integer(48_000));
}

#[test]
fn expensive_commands_in_a_pipeline_are_spread_over_log_entries() {
    let cluster = Cluster::start();
    let mut client = Redis::connect(cluster.server.port).unwrap();
    client.call(&["SET", "log", &"v".repeat(MIB / 2)]);
    let lengths: Vec<Value> = (1..=200).map(|count| Value::Integer((MIB / 2 + count) as i64)).collect();
    assert_eq!(client.pipeline(&["APPEND log x"; 200]), lengths);
}

#[test]
#[ignore = "make test-all"]
fn replies_that_cannot_be_streamed_are_limited() {
    let env = TestEnv::new();
    let nodes = start_limited(&env);
    nodes[0].put("inline", "v".repeat(MIB));
    for node in &nodes {
        let mut client = Redis::connect(node.port).unwrap();
        let mget = format!("MGET{}", " inline".repeat(20));
        client.query(&mget).unwrap().assert_error("16 MiB");
        client.transaction(&["EXPIRE inline 1000", &mget]).assert_error("EXECABORT");
        assert_eq!(client.query("TTL inline").unwrap(), Value::Integer(-1));
        client.transaction(&["COMMAND"; 10_000]).assert_error("limited to 16 MiB");
    }
}

#[test]
#[ignore = "make test-all"]
fn requests_that_exceed_the_memory_together_take_turns() {
    let cluster = Cluster::start();
    let value = vec![0; 100 * MIB];
    // The command fails without reaching the log, which keeps the test fast.
    let request = encode_command(&[&b"GET"[..], b"key", &value]);
    let (most, rest) = request.split_at(request.len() - 2);
    let connect = || Redis::connect(cluster.server.port).unwrap();
    let mut slow_clients = [connect(), connect()];
    slow_clients.iter_mut().for_each(|redis| redis.send(most).unwrap());
    let finish = |redis: &mut Redis, bytes| {
        redis.send(bytes).unwrap();
        redis.read().unwrap().assert_error("wrong number of arguments");
    };
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| finish(&mut connect(), &request));
        }
    });
    slow_clients.iter_mut().for_each(|redis| finish(redis, rest));
}

#[test]
#[ignore = "make test-all"]
fn large_values_wait_for_each_other() {
    let cluster = Cluster::start();
    for (writers, size) in [(24, 16 * MIB), (1, 512 * MIB)] {
        let request = encode_command(&[&b"SET"[..], b"key", &vec![7; size], b"KEEPTTL"]);
        std::thread::scope(|scope| {
            for _ in 0..writers {
                scope.spawn(|| {
                    let mut redis = Redis::connect(cluster.server.port).unwrap();
                    redis.send(&request).unwrap();
                    assert_eq!(redis.read().unwrap(), Value::ok());
                    assert_eq!(redis.query("STRLEN key").unwrap(), Value::Integer(size as i64));
                });
            }
        });
    }
}

#[test]
#[ignore = "make test-all"]
fn slow_sender_of_a_huge_value_fails_no_other_write() {
    let cluster = Cluster::start();
    let mut slow = Redis::connect(cluster.server.port).unwrap();
    let request = encode_command(&[&b"SET"[..], b"key", &vec![7; 300 * MIB]]);
    slow.send(&request[..280 * MIB]).unwrap();
    let mut other = Redis::connect(cluster.server.port).unwrap();
    assert_eq!(other.call(&[&b"SET"[..], b"other", &vec![7; 8 * MIB]]), Value::ok());
    std::thread::scope(|scope| {
        // This one has to wait for its turn, and for longer than it would for a client that has stalled.
        let mut socket = std::net::TcpStream::connect(("127.0.0.1", cluster.server.port)).unwrap();
        let request = &request;
        scope.spawn(move || {
            let mut reply = [0; 5];
            socket.set_read_timeout(Some(std::time::Duration::from_secs(120))).unwrap();
            std::io::Write::write_all(&mut socket, request).unwrap();
            std::io::Read::read_exact(&mut socket, &mut reply).unwrap();
            assert_eq!(&reply, b"+OK\r\n");
        });
        for piece in request[280 * MIB..].chunks(MIB) {
            catstore_harness::sleep_ms(2000);
            slow.send(piece).unwrap();
        }
        assert_eq!(slow.read().unwrap(), Value::ok());
    });
}

#[test]
fn client_may_send_a_large_pipeline_before_it_reads() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let message = vec![b'x'; MIB];
    redis.send(&encode_command(&[&b"ECHO"[..], &message]).repeat(120)).unwrap();
    assert!((0..120).all(|_| matches!(redis.read().unwrap(), Value::Bulk(echo) if echo == message)));
}

#[test]
#[ignore = "make test-all"]
fn max_value_applies_to_every_command() {
    let cluster = Cluster::start_with(&["--max-value", "100"]);
    let long = "v".repeat(101);
    for node in [&cluster.server, cluster.gateway()] {
        let mut client = Redis::connect(node.port).unwrap();
        client.call(&["SET", "full", &long[1..]]);
        let commands =
            ["SET a $", "SETEX a 100 $", "GETSET a $", "MSET b 1 a $", "MSETNX b 1 a $", "APPEND a $"];
        for command in commands.into_iter().chain(["APPEND full v", "SETRANGE a 100 v"]) {
            let command = command.replace('$', &long);
            client.query(&command).unwrap().assert_error("the limit is 100");
            client.transaction(&["SET b 1", &command]).assert_error("the limit is 100");
        }
        assert_eq!(client.query("EXISTS a b").unwrap(), Value::Integer(0));
        assert_eq!(client.query("STRLEN full").unwrap(), Value::Integer(100));
    }
}

#[test]
#[ignore = "make test-all"]
fn large_value_of_a_transaction_can_be_migrated_and_cloned() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    let value = "v".repeat(20 * MIB);
    let mut client = Redis::connect(first.port).unwrap();
    for key in ["{a}1", "{a}2", "{a}3"] {
        assert_eq!(client.call(&["MSET", key, &value, "{a}", "1"]), Value::ok());
    }
    let _second = env.join(&first, &["--group", "second"]);
    wait_until("both groups own slots", || {
        (slot_counts(first.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let clone = env.join(&first, &["--group", "second"]);
    assert!(clone.get("/kv/%7Ba%7D3?consistency=stale").assert_status(200).body == value.as_bytes());
}

#[test]
#[ignore = "make test-all"]
fn sort_with_a_limit_works_on_more_than_fits_into_a_transaction() {
    let env = TestEnv::new();
    let nodes = start_limited(&env);
    let mut redis = Redis::connect(nodes[0].port).unwrap();
    for (add, key) in [("RPUSH", "list"), ("SADD", "set")] {
        redis.pipeline(&(0..20_000).map(|number| format!("{add} {key} {number:01000}")).collect::<Vec<_>>());
        let expected = [19_998, 19_997].map(|number| Value::Bulk(format!("{number:01000}").into()));
        assert!(
            redis.query(&format!("SORT {key} ALPHA DESC LIMIT 1 2")).unwrap()
                == Value::Array(expected.into())
        );
        redis.query(&format!("SORT {key} ALPHA")).unwrap().assert_error("--max-transaction-size");
    }
}
