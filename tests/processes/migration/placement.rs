//! Where databases go, and what happens if they do not fit.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::{Node, TestEnv, free_port, slot_counts, wait_until};
use std::fs;

/// Writes 4 MiB to `database`.
fn fill(node: &Node, database: u8) {
    let mut redis = Redis::connect(node.port).unwrap();
    redis.query(&format!("SELECT {database}")).unwrap();
    for number in 0..16 {
        assert_eq!(redis.call(&["SET", &number.to_string(), &"x".repeat(256 << 10)]), Value::ok());
    }
}

fn keys(node: &Node) -> u64 {
    node.get("/worker").assert_status(200).json()["keys"].as_u64().unwrap()
}

#[test]
#[ignore = "make test-all"]
fn new_group_receives_a_database_and_sentinel_follows_it() {
    let env = TestEnv::new();
    let sentinel_port = free_port();
    let data_port = free_port().to_string();
    let first =
        env.server(&["--sentinel-port", &sentinel_port.to_string(), "--sentinel-data-port", &data_port]);
    fill(&first, 1);
    fill(&first, 2);
    wait_until("the sizes are reported", || (env.status(&first)["groups"][0]["keys"] == 32).then_some(()));
    let second = env.join_new_group(&first, &[]);
    wait_until("each group has one database", || ([keys(&first), keys(&second)] == [16, 16]).then_some(()));
    first.wait_for_log("migrating 8192 slots of database 0, database 1 and 119 empty databases");

    let mut sentinel = Redis::connect(sentinel_port).unwrap();
    assert!(matches!(sentinel.query("SENTINEL masters").unwrap(), Value::Array(names) if names.len() == 17));
    // The second server has no data port, so its main port is named.
    wait_until("Sentinel names the new group", || {
        let address = sentinel.query("SENTINEL get-master-addr-by-name db1").unwrap().text();
        (address == format!("127.0.0.1 {}", second.port)).then_some(())
    });
    sentinel.query("SUBSCRIBE +switch-master").unwrap();
    env.run_at(&first, &["drain", "--group", "1"]).assert_exit(0);
    let expected = format!("message +switch-master db1 127.0.0.1 {} 127.0.0.1 {data_port}", second.port);
    // If the first server is slow to answer a probe, the earlier switch is announced too.
    while sentinel.read().unwrap().text() != expected {}
}

#[test]
#[ignore = "make test-all"]
fn drain_stops_before_the_target_is_full() {
    let env = TestEnv::new();
    let Some(disk) = Tmpfs::mount(env.path("disk"), "size=100m") else { return };
    let source = env.server(&[]);
    source.stop_rebalancing();
    source.set_move_rate(200_000);
    fill(&source, 1);
    let mut spec = env.node_spec("worker", free_port(), &["--master", &source.address()]);
    spec.args[3] = disk.path.join("data").display().to_string();
    let target = spec.spawn();
    let drain = |option: &str| env.run_at(&source, &["drain", "--group", "0", option]);
    let start_copy = || {
        drain("--no-wait").assert_exit(0);
        wait_until("the copy has begun", || (keys(&target) > 0).then_some(()));
    };
    let wait_for_purge = || {
        wait_until("the copy is removed", || {
            (keys(&target) == 0 && slot_counts(source.port).1 == 0).then_some(())
        });
    };
    start_copy();
    env.run_at(&source, &["drain", "cancel", "0"]).assert_exit(0);
    wait_for_purge();

    // This leaves twice the reserve.
    start_copy();
    fs::write(disk.path.join("ballast"), vec![0; free_bytes(&disk.path) - (40 << 20)]).unwrap();
    wait_for_purge();
    wait_until("the status explains", || {
        env.run_at(&source, &["status"]).text().contains("group 0 cannot be drained").then_some(())
    });
    env.run_at(&source, &["drain", "cancel", "0"]).assert_exit(0);
    for option in ["--dry-run", "--no-wait"] {
        let stderr = drain(option).assert_exit(4).stderr;
        assert!(stderr.contains("disk space"), "{stderr}");
    }
    assert_eq!(keys(&source), 16);
}
