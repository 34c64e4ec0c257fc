//! What a client sees on `--cluster-port`.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::test_env::found_cluster;
use catstore_harness::{Node, StopOnDrop, TestEnv, free_port, slot_counts, wait_until};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// Their slots are 3300 and 15495, so each of two groups has one.
const KEYS: [&str; 2] = ["b", "a"];

fn cluster_port(node: &Node) -> u16 {
    node.spec.args.iter().skip_while(|arg| *arg != "--cluster-port").nth(1).unwrap().parse().unwrap()
}

fn query(port: u16, command: &str) -> Value {
    Redis::connect(port).unwrap().query(command).unwrap()
}

fn items(value: &Value) -> &[Value] {
    let Value::Array(items) = value else { panic!("expected an array: {value:?}") };
    items
}

/// Returns the port that a `MOVED` reply names.
fn moved_to(reply: &Value) -> Option<u16> {
    let Value::Error(text) = reply else { return None };
    text.strip_prefix("MOVED ")?.rsplit(':').next()?.parse().ok()
}

/// Returns the port of the primary of each range, and checks that the ranges cover exactly the hash slots.
fn primaries(port: u16) -> Vec<u16> {
    let number = |value: &Value| value.text().parse::<u16>().unwrap();
    let mut next = 0;
    let mut ports = Vec::new();
    for range in items(&query(port, "CLUSTER SLOTS")).iter().map(items) {
        assert_eq!(number(&range[0]), next);
        next = number(&range[1]) + 1;
        ports.push(number(&items(&range[2])[1]));
    }
    assert_eq!(next, 16384);
    ports
}

#[test]
#[ignore = "make test-all"]
fn each_group_is_a_shard_with_its_own_keys() {
    let env = TestEnv::new();
    let first = env.server(&["--cluster-port", &free_port().to_string()]);
    first.stop_rebalancing();
    assert_eq!(Redis::connect(first.port).unwrap().pipeline(&["SELECT 1", "SET other 1"])[1], Value::ok());
    for command in ["CLUSTER INFO", "CLUSTER KEYSLOT a", "CLUSTER COUNTKEYSINSLOT 0", "READONLY"] {
        query(first.port, command).assert_error("cluster support disabled");
    }

    // On the main port, each of these would keep database 0 from spreading.
    let mut redis = Redis::connect(cluster_port(&first)).unwrap();
    for command in ["MSET a 1 b 2", "BLPOP a b 1", "ZUNIONSTORE a 1 b", "EVAL return 2 a b"] {
        redis.query(command).unwrap().assert_error("CROSSSLOT");
    }
    redis.transaction(&["SET a 1", "SET b 2"]).assert_error("EXECABORT");
    redis.transaction(&["SELECT 1", "SET b 2"]).assert_error("EXECABORT");
    redis.query("SELECT 1").unwrap().assert_error("cluster mode");
    let mut watchers = KEYS.map(|key| {
        let mut redis = Redis::connect(cluster_port(&first)).unwrap();
        assert_eq!(redis.query(&format!("WATCH {key}")).unwrap(), Value::ok());
        redis
    });

    let mut second = env.join_new_group(&first, &["--cluster-port", &free_port().to_string()]);
    assert_eq!(primaries(cluster_port(&second)), [cluster_port(&first)]);
    assert_eq!(query(cluster_port(&second), "DBSIZE"), Value::Integer(0));
    env.run_at(&first, &["rebalance"]).assert_exit(0);
    wait_until("the slots have moved", || {
        (slot_counts(first.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let owners = primaries(cluster_port(&first));
    for (key, owner, other) in [("b", owners[0], owners[1]), ("a", owners[1], owners[0])] {
        let read = format!("GET {key}");
        wait_until("the slot is redirected", || {
            (moved_to(&query(other, &read)) == Some(owner)).then_some(())
        });
        assert_eq!(query(owner, "CLUSTER NODES").text().matches("master").count(), 2);
        assert_eq!(items(&query(owner, "CLUSTER SHARDS")).len(), 2);
    }
    for (redis, key) in watchers.iter_mut().zip(KEYS) {
        let reply = redis.transaction(&[format!("GET {key}")]);
        assert!(!matches!(reply, Value::Error(_)), "a transaction ends where it has begun: {reply:?}");
    }

    assert_eq!(query(first.port, "CONFIG SET notify-keyspace-events E$"), Value::ok());
    let mut subscriber = Redis::connect(owners[1]).unwrap();
    subscriber.query("SUBSCRIBE __keyevent@0__:set").unwrap();
    assert_eq!(query(owners[0], "PUBSUB NUMSUB __keyevent@0__:set").text(), "__keyevent@0__:set 0");
    for (key, owner) in KEYS.into_iter().zip(owners.iter().copied()) {
        assert_eq!(query(owner, &format!("SET {key} 1")), Value::ok());
        let slot = query(owner, &format!("CLUSTER KEYSLOT {key}")).text();
        for command in ["KEYS *", "RANDOMKEY", &format!("CLUSTER GETKEYSINSLOT {slot} 9")] {
            assert_eq!(query(owner, command).text(), key);
        }
        assert_eq!(query(owner, "SCAN 0").text(), format!("0 {key}"));
        assert_eq!(query(owner, "DBSIZE"), Value::Integer(1));
        assert_eq!(query(owner, &format!("CLUSTER COUNTKEYSINSLOT {slot}")), Value::Integer(1));
    }
    assert_eq!(subscriber.read().unwrap().text(), "message __keyevent@0__:set a");
    for (owner, remaining) in [(owners[0], "a"), (owners[1], "")] {
        assert_eq!(query(owner, "FLUSHALL"), Value::ok());
        assert_eq!(query(first.port, "KEYS *").text(), remaining);
    }
    assert_eq!(Redis::connect(first.port).unwrap().pipeline(&["SELECT 1", "GET other"])[1].text(), "1");

    second.kill();
    let state = || query(cluster_port(&first), "CLUSTER INFO").text();
    wait_until("the failure is reported", || state().contains("cluster_state:fail").then_some(()));
    assert_eq!(primaries(cluster_port(&first)), owners);
    assert_eq!(query(cluster_port(&first), "DBSIZE"), Value::Integer(0));
}

/// Appends the next numbers to the list `key` in one pipeline, which it sends to `port` and then wherever it is
/// redirected. Returns the port that has executed it, or `None` if that is the one to `avoid`.
fn append(mut port: u16, key: &str, length: &mut i64, avoid: Option<u16>) -> Option<u16> {
    let end = *length + 20;
    for _ in 0..4 {
        if Some(port) == avoid {
            return None;
        }
        let commands: Vec<_> = (*length..end).map(|number| format!("RPUSH {key} {number}")).collect();
        let mut target = None;
        for reply in Redis::connect(port).unwrap().pipeline(&commands) {
            if let Some(port) = moved_to(&reply) {
                target = Some(port);
                continue;
            }
            assert_eq!(target, None, "a write has overtaken a redirected one");
            *length += 1;
            assert_eq!(reply, Value::Integer(*length));
        }
        let Some(target) = target else { return Some(port) };
        port = target;
    }
    panic!("{key} is redirected in a loop");
}

#[test]
#[ignore = "make test-all"]
fn pipelined_writes_keep_their_count_and_order_through_an_election_and_a_migration() {
    let env = TestEnv::new();
    let spec = |_| {
        let args = ["--command-timeout", "60s", "--cluster-port", &free_port().to_string()];
        env.node_spec("server", free_port(), &args)
    };
    let mut servers = found_cluster((0..3).map(spec).collect());
    servers[0].stop_rebalancing();
    let added = env.join_new_group(&servers[0], &["--cluster-port", &free_port().to_string()]);
    let entry = cluster_port(&added);
    let doomed = wait_until("the leader has settled", || moved_to(&query(entry, "GET a")));
    let mut leader = servers.remove(servers.iter().position(|node| cluster_port(node) == doomed).unwrap());
    let seeds = [entry, cluster_port(&servers[0]), cluster_port(&servers[1])];
    let reads = Redis::connect(seeds[1]).unwrap().pipeline(&["READONLY", "GET a"]);
    assert_eq!(reads, [Value::ok(), Value::Nil]);

    let stop = AtomicBool::new(false);
    // The writer holds this during a pipeline, because one that the leader dies with would have an unknown outcome.
    let dead = Mutex::new(None);
    // For each key, the port that has executed the last pipelines from all seeds, if they agree.
    let owners = Mutex::new([None; 2]);
    let write = || {
        let mut lengths = [0; 2];
        while !stop.load(Ordering::Relaxed) {
            for (index, key) in KEYS.into_iter().enumerate() {
                let ports = seeds.map(|seed| append(seed, key, &mut lengths[index], *dead.lock().unwrap()));
                owners.lock().unwrap()[index] =
                    if BTreeSet::from(ports).len() == 1 { ports[0] } else { None };
            }
            catstore_harness::sleep_ms(20);
        }
        lengths
    };
    let lengths = std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        let stop = StopOnDrop(&stop);
        let await_owners = |what: &str, is_expected: &dyn Fn(u16, u16) -> bool| {
            wait_until(what, || {
                assert!(!writer.is_finished(), "the writer failed");
                let [low, high] = *owners.lock().unwrap();
                is_expected(low?, high?).then_some(())
            });
        };
        await_owners("all nodes redirect to the leader", &|low, high| low == high);
        *dead.lock().unwrap() = Some(doomed);
        leader.kill();
        await_owners("all nodes redirect to the new leader", &|low, high| low == high && low != doomed);
        assert!(!primaries(entry).contains(&doomed));
        env.run_at(&servers[0], &["rebalance", "--accept-fewer-copies"]).assert_exit(0);
        await_owners("all nodes redirect to the new group", &|low, high| (low == entry) != (high == entry));
        drop(stop);
        writer.join().unwrap()
    });
    for (key, length) in KEYS.into_iter().zip(lengths) {
        let expected: Vec<_> = (0..length).map(|number| number.to_string()).collect();
        assert_eq!(query(added.port, &format!("LRANGE {key} 0 -1")).text(), expected.join(" "));
    }
}
