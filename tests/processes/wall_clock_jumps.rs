//! "The machine's clock was wrong for a moment, and my keys were gone." A time to live ends when its time has passed,
//! whatever the time of day says.

use crate::common::fake_clock::FakeClock;
use crate::common::free_port;
use crate::common::node_process::kv;
use crate::common::{Node, TestEnv, wait_until};

fn put(node: &Node, key: &str, ttl: &str) {
    node.request("PUT", &format!("{}?ttl={ttl}", kv(key)), &[], Some(b"x")).assert_status(201);
}

/// Takes the lock `key` for a second, as soon as it is free.
fn lock(node: &Node, key: &str) {
    wait_until("the lock is free", || {
        let path = format!("{}?ttl=1s", kv(key));
        let reply = node.request("PUT", &path, &[("If-None-Match", "*")], Some(b"me"));
        (reply.status == 201).then_some(())
    });
}

#[test]
fn a_time_of_day_that_is_wrong_for_seconds_ends_nothing() {
    let home = TestEnv::new();
    let Some(day) = FakeClock::new(&home) else { return };
    let master = home.master();
    let launch = home.node_spec("worker", free_port(), &["--master", &master.port.to_string()]);
    let mut worker = day.apply_to(launch).spawn();
    put(&worker, "before", "10m");
    for shift in ["+1h", "-20000d"] {
        day.set_offset(shift);
        wait_until("the jump is noticed", || worker.log().contains("the time of day jumped").then_some(()));
        put(&worker, &format!("at {shift}"), "10m");
        lock(&worker, "lock");
        worker.stop();
        worker.restart();
        lock(&worker, "lock");
        worker.kill_and_restart();
        lock(&worker, "lock");
        day.set_offset("+0");
        lock(&worker, "lock");
        for key in ["before", &format!("at {shift}")] {
            assert!(worker.value(key).is_some(), "{key} is gone after {shift}");
        }
    }
}
