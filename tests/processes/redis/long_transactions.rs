//! Transactions that are evaluated off the replica's thread, and whose effects span log entries.

use catstore_harness::fleet::worker_status;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::tenants::{BYSTANDER, DATABASE_WRITER, TenantCluster, WRITER};
use catstore_harness::watcher::Watcher;
use catstore_harness::{Cluster, Fleet, Rng, sleep_ms, wait_until};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Increments the keys `first`, `middle` and `last`, and rewrites two collections in between, which takes five entries.
const REWRITE: &str = "local round = redis.call('incr', KEYS[1] .. 'first') \
    redis.call('del', KEYS[1] .. 'list') \
    for i = 1, 2000 do redis.call('rpush', KEYS[1] .. 'list', round, ('x'):rep(2000)) end \
    redis.call('incr', KEYS[1] .. 'middle') \
    for i = 1, 2000 do redis.call('hset', KEYS[1] .. 'hash', i, round, -i, ('x'):rep(2000)) end \
    return redis.call('incr', KEYS[1] .. 'last')";
/// Returns the round if every key has the same one, and otherwise the rounds.
const CHECK: &str = "local rounds = redis.call('mget', KEYS[1] .. 'first', KEYS[1] .. 'middle', KEYS[1] .. 'last') \
    for _, i in {0, 3998} do table.insert(rounds, redis.call('lindex', KEYS[1] .. 'list', i)) end \
    for _, i in {1, 2000} do table.insert(rounds, redis.call('hget', KEYS[1] .. 'hash', i)) end \
    for _, round in rounds do if round ~= rounds[1] then return rounds end end return tonumber(rounds[1] or 0)";

fn eval(port: u16, command: &str, script: &str, tag: &str) -> Option<Value> {
    let mut redis = Redis::connect(port).ok()?;
    redis.send(&encode_command(&[command, script, "1", tag])).ok()?;
    redis.read().ok().filter(|reply| !matches!(reply, Value::Error(_)))
}

/// Returns the last round, or `None` if the node cannot tell now. Panics if a round is incomplete.
fn read_round(port: u16, tag: &str) -> Option<u64> {
    match eval(port, "EVAL_RO", CHECK, tag)? {
        Value::Integer(round) => Some(round as u64),
        rounds => panic!("a transaction is partly visible: {rounds:?}"),
    }
}

/// Rewrites and reads the keys of `tags` through all `ports`, while `faults` runs. It can wait for more rounds.
fn under_load(ports: &[u16], tags: &[&str], faults: impl FnOnce(&dyn Fn())) {
    let stop = AtomicBool::new(false);
    let rounds = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for tag in tags {
            let running = || ports.iter().cycle().take_while(|_| !stop.load(Relaxed));
            let rounds = &rounds;
            scope.spawn(move || {
                let mut acknowledged = 0;
                for port in running() {
                    if let Some(Value::Integer(round)) = eval(*port, "EVAL", REWRITE, tag) {
                        assert!(round > std::mem::replace(&mut acknowledged, round), "a round was lost");
                        rounds.fetch_add(1, Relaxed);
                    }
                    sleep_ms(20);
                }
            });
            scope.spawn(move || {
                running().for_each(|port| sleep_ms(read_round(*port, tag).map_or(50, |_| 10)))
            });
        }
        let wait_for_a_round = || {
            let before = rounds.load(Relaxed);
            wait_until("a round completes", || (rounds.load(Relaxed) > before).then_some(()));
        };
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| faults(&wait_for_a_round)));
        stop.store(true, Relaxed);
        result.unwrap();
    });
}

#[test]
#[ignore = "make test-all"]
fn long_transaction_is_atomic_when_the_leader_or_the_group_is_killed() {
    let _turn = catstore_harness::heavy_test();
    let mut group = Fleet::start(3, &[]);
    let mut rng = Rng::from_env();
    let ports: Vec<_> = group.members.iter().map(|worker| worker.port).collect();
    let watcher = Watcher::start(&ports, "prefix=a", 7);
    watcher.wait_until_synced();
    under_load(&ports, &["a"], |wait_for_a_round| {
        for turn in 0..4 {
            let leader = group.wait_stable_under_load();
            wait_for_a_round();
            // Aim for the moment between two parts.
            let is_proposing = |status: serde_json::Value| status["last_index"] != status["applied"];
            wait_until("an entry is proposed", || {
                is_proposing(worker_status(&group.members[leader])).then_some(())
            });
            sleep_ms(rng.below(10));
            let victims = if turn % 2 == 0 { leader..leader + 1 } else { 0..3 };
            group.members[victims.clone()].iter_mut().for_each(|worker| worker.kill());
            group.members[victims].iter_mut().for_each(|worker| worker.restart());
        }
        wait_for_a_round();
        group.run(&["backup", "backup.tar"]).assert_exit(0);
    });
    let rounds = wait_until("the group serves reads", || read_round(ports[0], "a")) as usize;
    let counts = || watcher.inspect(|seen| ["afirst", "amiddle", "alast"].map(|key| seen.changes[key].len()));
    wait_until("the watcher has seen each round once", || (counts() == [rounds; 3]).then_some(()));
    group.run(&["verify"]).assert_exit(0);

    let restored = Cluster::start();
    restored.run(&["restore", group.env.path("cwd/backup.tar").to_str().unwrap()]).assert_exit(0);
    assert!(read_round(restored.server.port, "a") > Some(0));
}

#[test]
#[ignore = "make test-all"]
fn long_transactions_stay_atomic_and_leak_no_rows_across_a_migration() {
    // These tags are in different halves of the slots, so one of them migrates.
    let _turn = catstore_harness::heavy_test();
    let mut cluster = Fleet::start_rebalancing();
    let tags = ["{a}", "{b}"];
    under_load(&cluster.ports(), &tags, |wait_for_a_round| {
        wait_for_a_round();
        cluster.add_second_group();
        for turn in 0..2 {
            wait_until("a leader is killed", || cluster.restart_leader(turn, 300).then_some(()));
            wait_for_a_round();
        }
        let is_balanced = || (cluster.slot_counts() == Some((8192, 8192, 0))).then_some(());
        wait_until("the slots are balanced", is_balanced);
        wait_for_a_round();
    });
    let port = cluster.ports()[0];
    for tag in tags {
        wait_until("the group serves reads", || read_round(port, tag));
        let delete = "return redis.call('del', KEYS[1] .. 'list', KEYS[1] .. 'hash')";
        wait_until("the collections are deleted", || eval(port, "EVAL", delete, tag));
    }
    wait_until("their rows are deleted", || {
        cluster.members.iter().all(|worker| worker_status(worker)["unreferenced_bytes"] == 0).then_some(())
    });
    cluster.env.run_at(&cluster.members[0], &["verify"]).assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn endless_script_is_stopped_at_the_limit_of_its_database() {
    let cluster = TenantCluster::start_with(3, |spec| spec.env("CATSTORE_MAX_TRANSACTION_TIME", "6s"));
    let connect = |secret| {
        let mut redis = Redis::connect(cluster.servers[1].port).unwrap();
        assert_eq!(redis.call(&["AUTH", secret]), Value::ok());
        redis
    };
    let limit = ["database", "set", "1", "--max-transaction-time", "500ms", "--token-file", "tokens"];
    cluster.env.run_at(&cluster.servers[0], &limit).assert_exit(0);
    let terms = cluster.terms();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let bystander = scope.spawn(|| {
            let mut redis = connect(BYSTANDER.secret);
            while !stop.load(Relaxed) {
                assert!(matches!(redis.call(&["INCR", "visits"]), Value::Integer(_)));
                assert!(matches!(redis.call(&["GET", "visits"]), Value::Bulk(_)));
                sleep_ms(20);
            }
        });
        let replies = [WRITER, DATABASE_WRITER].map(|token| {
            let mut redis = connect(token.secret);
            let script = "redis.call('set', KEYS[1], 1) while true do end";
            [redis.call(&["EVAL", script, "1", "key"]), redis.call(&["GET", "key"])]
        });
        stop.store(true, Relaxed);
        bystander.join().unwrap();
        for ([error, value], limit) in replies.into_iter().zip(["6000 ms", "500 ms"]) {
            error.assert_error(limit);
            assert_eq!(value, Value::Nil);
        }
    });
    cluster.assert_no_election(&terms);
}

#[test]
#[ignore = "make test-all"]
fn writes_that_wait_for_a_long_transaction_keep_their_turn_and_can_be_abandoned() {
    let cluster = Cluster::start_with(&["--max-transaction-time", "6s"]);
    let send = |command: &[&str]| {
        let mut redis = Redis::connect(cluster.server.port).unwrap();
        redis.send(&encode_command(command)).unwrap();
        redis
    };
    // Sends writes until one of them has to wait, and returns its connection.
    let send_while_busy = |command: &[&str]| {
        wait_until("a write waits", || {
            let mut probe = send(&["DEL", "probe"]);
            probe.0.get_ref().set_read_timeout(Some(Duration::from_millis(300))).unwrap();
            probe.read().err()
        });
        send(command)
    };
    let mut endless = send(&["EVAL", "while true do end", "0"]);
    drop(send_while_busy(&["INCR", "abandoned"]));
    endless.read().unwrap().assert_error("6000 ms");
    assert_eq!(send(&["INCR", "abandoned"]).read().unwrap(), Value::Integer(1));

    let mut waiter = send(&["BLPOP", "queue", "0"]);
    wait_until("the pop blocks", || {
        let Value::Bulk(info) = send(&["INFO", "clients"]).read().unwrap() else { return None };
        String::from_utf8_lossy(&info).contains("blocked_clients:1").then_some(())
    });
    let script =
        "for i = 1, 3000 do redis.call('set', i, ('x'):rep(5000)) end redis.call('rpush', 'queue', 'job')";
    let mut producer = send(&["EVAL", script, "0"]);
    producer.0.get_ref().set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    while producer.read().is_err() {
        assert_eq!(send(&["LPOP", "queue"]).read().unwrap(), Value::Nil);
    }
    assert!(matches!(waiter.read().unwrap(), Value::Array(_)));
}
