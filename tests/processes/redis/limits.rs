//! Redis requests that exceed a limit get an error that names the limit, change nothing, and leave the group
//! available.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, Group, TestEnv, slot_counts, wait_until};

const MIB: usize = 1 << 20;

/// Returns `command` followed by `count` distinct keys of `length` bytes, each followed by `value` if one is given.
fn with_keys(command: &str, count: usize, length: usize, value: Option<&str>) -> Vec<String> {
    let arguments = |number| [Some(format!("{number:0length$}")), value.map(str::to_owned)];
    [command.to_owned()].into_iter().chain((0..count).flat_map(arguments).flatten()).collect()
}

#[test]
fn oversized_requests_are_rejected_before_they_reach_the_log() {
    let group = Group::start(3, &[]);
    let value = "v".repeat(MIB);
    for node in [&group.workers[0], &group.master] {
        let mut client = Redis::connect(node.port).unwrap();
        for command in ["MSET", "MSETNX"] {
            client.call(&with_keys(command, 17, 4, Some(&value))).assert_error("limited to 8 MiB");
        }
        for command in ["DEL", "WATCH"] {
            client.call(&with_keys(command, 4200, 4000, None)).assert_error("limited to 8 MiB");
            client.call(&with_keys(command, 40_000, 6, None)).assert_error("limited to 32768 keys");
        }
        client.transaction(&["SET a 1"]).assert_error("EXECABORT");
        let huge = "v".repeat(17 * MIB);
        for command in [&["APPEND", "a", &huge][..], &["GETSET", "a", &huge], &["SET", "a", &huge, "KEEPTTL"]]
        {
            client.call(command).assert_error("limited to 8 MiB");
        }
        // Watched keys and queued commands are each within the limit, but not together.
        assert_eq!(client.call(&with_keys("WATCH", 1500, 4000, None)), Value::ok());
        client.transaction(&vec![format!("SET a {value}"); 4]).assert_error("limited to 8 MiB");

        let mut expanding = vec![format!("SET source {}", "v".repeat(MIB))];
        expanding.extend((0..2000).map(|number| format!("COPY source k{number}")));
        client.transaction(&expanding).assert_error("at most 32 MiB");
        assert_eq!(client.query("DBSIZE").unwrap(), Value::Integer(0));
    }
    group.wait_stable();
    group.workers[1].put("after", "1").assert_status(201);
}

#[test]
fn expensive_commands_in_a_pipeline_are_spread_over_log_entries() {
    let cluster = Cluster::start();
    let mut client = Redis::connect(cluster.worker.port).unwrap();
    client.call(&["SET", "log", &"v".repeat(MIB / 2)]);
    let lengths: Vec<Value> = (1..=200).map(|count| Value::Integer((MIB / 2 + count) as i64)).collect();
    assert_eq!(client.pipeline(&["APPEND log x"; 200]), lengths);
}

#[test]
fn replies_are_limited() {
    let cluster = Cluster::start();
    cluster.worker.put("chunked", "v".repeat(8 * MIB));
    cluster.worker.put("inline", "v".repeat(MIB));
    for node in [&cluster.worker, &cluster.master] {
        let mut client = Redis::connect(node.port).unwrap();
        for key in ["chunked", "inline"] {
            let mget = format!("MGET{}", format!(" {key}").repeat(80));
            client.query(&mget).unwrap().assert_error("limited to 64 MiB");
            client.transaction(&[&format!("EXPIRE {key} 1000"), &mget]).assert_error("EXECABORT");
            assert_eq!(client.query(&format!("TTL {key}")).unwrap(), Value::Integer(-1));
        }
        client.transaction(&["COMMAND"; 10_000]).assert_error("limited to 8 MiB");
    }
}

#[test]
fn max_value_applies_to_every_command() {
    let cluster = Cluster::start_with(&["--max-value", "100"]);
    let long = "v".repeat(101);
    for node in [&cluster.worker, &cluster.master] {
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
fn largest_row_can_be_migrated_and_cloned() {
    let env = TestEnv::new();
    let master = env.master();
    let first = env.worker(&master);
    let value = "v".repeat(8 * MIB - 100);
    let mut client = Redis::connect(first.port).unwrap();
    for key in ["{a}1", "{a}2", "{a}3"] {
        assert_eq!(client.call(&["MSET", key, &value, "{a}", "1"]), Value::ok());
    }
    let _second = env.worker(&master);
    wait_until("both groups own slots", || {
        (slot_counts(master.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let clone = env.worker_with(&master, &["--clone", "1"]);
    assert!(clone.get("/kv/%7Ba%7D3?consistency=stale").assert_status(200).body == value.as_bytes());
}
