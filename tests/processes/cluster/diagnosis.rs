//! `catstore top` and `catstore slowlog` name the reason why a cluster is slow.

use catstore_harness::redis_client::Redis;
use catstore_harness::slow_faults::{set_sync_delay, with_slowable_disk};
use catstore_harness::{Node, TestEnv, free_port, sleep_ms, wait_until};
use serde_json::Value;

const SLOW_SCRIPT: &str =
    "for i = 1, 30000 do redis.call('hget', KEYS[1], i) end redis.call('hset', KEYS[1], 1, 1)";

/// Starts a client that repeats a pipeline of `count` times `command` until it is disconnected. Returns its ID.
fn start_client(node: &Node, name: &str, command: &[&str], count: usize, pause_ms: u64) -> String {
    let mut redis = Redis::connect(node.port).unwrap();
    redis.call(&["CLIENT", "SETNAME", name]);
    let id = redis.call(&["CLIENT", "ID"]).text();
    let request = catstore_harness::redis_client::encode_command(command).repeat(count);
    std::thread::spawn(move || {
        while redis.send(&request).is_ok() && (0..count).all(|_| redis.read().is_ok()) {
            sleep_ms(pause_ms);
        }
    });
    id
}

fn stop_client(node: &Node, id: &str) {
    assert_eq!(Redis::connect(node.port).unwrap().call(&["CLIENT", "KILL", "ID", id]).text(), "1");
}

#[test]
#[ignore = "make test-all"]
fn a_slow_client_a_hot_key_and_a_slow_disk_are_identified() {
    let env = TestEnv::new();
    let master = env.master();
    let spec = env.node_spec("worker", free_port(), &["--master", &master.address()]);
    let worker = with_slowable_disk(&env, spec).spawn();
    let top_shows = |finding: &str, subject: &str| {
        wait_until(finding, || {
            let text = env.run_at(&master, &["top", "--once"]).assert_exit(0).text();
            text.lines().any(|line| line.contains(finding) && line.contains(subject)).then_some(())
        });
    };
    let log_shows = |cause: &str, matches: &dyn Fn(&Value) -> bool| {
        wait_until(cause, || {
            let log = env.run_at(&worker, &["slowlog", "--json"]).assert_exit(0).json();
            log["requests"]
                .as_array()?
                .iter()
                .any(|entry| entry["cause"] == cause && matches(entry))
                .then_some(())
        });
    };

    for number in 0..48 {
        start_client([&master, &worker][number % 2], "app", &["INCR", &number.to_string()], 1, 500);
    }
    let reporter = start_client(&master, "reporter", &["EVAL", SLOW_SCRIPT, "1", "report"], 1, 100);
    top_shows("slow client", "(reporter)");
    log_shows("evaluation", &|entry| {
        entry["client"]["name"] == "reporter" && entry["key"] == "report" && entry["rows"].as_u64() > Some(0)
    });
    stop_client(&master, &reporter);

    let hammer = start_client(&worker, "hammer", &["GET", "celebrity"], 500, 10);
    top_shows("hot key", "celebrity");
    stop_client(&worker, &hammer);

    set_sync_delay(&worker, 50);
    top_shows("slow disk", &worker.address());
    log_shows("fsync", &|entry| entry["phases"]["fsync_us"].as_u64() >= Some(50_000));
}
