//! TTLs measure elapsed time: a jump of the wall clock neither expires keys early nor keeps them alive.

use catstore_harness::fake_clock::FakeClock;
use catstore_harness::free_port;
use catstore_harness::node_process::kv;
use catstore_harness::{Node, TestEnv, wait_until};

fn put(node: &Node, key: &str, ttl: &str) {
    node.request("PUT", &format!("{}?ttl={ttl}", kv(key)), &[], Some(b"x")).assert_status(201);
}

/// Waits until the lock `key` is free and acquires it for one second.
fn lock(node: &Node, key: &str) {
    wait_until("the lock is free", || {
        let path = format!("{}?ttl=1s", kv(key));
        let reply = node.request("PUT", &path, &[("If-None-Match", "*")], Some(b"me"));
        (reply.status == 201).then_some(())
    });
}

#[test]
#[ignore = "make test-all"]
fn wall_clock_jumps_do_not_affect_ttls() {
    let env = TestEnv::new();
    let Some(clock) = FakeClock::new(&env) else { return };
    let spec = env.node_spec("server", free_port(), &[]);
    let mut server = clock.apply_to(spec).spawn();
    put(&server, "before", "10m");
    for offset in ["+1h", "-20000d"] {
        clock.set_offset(offset);
        wait_until("the jump is noticed", || server.log().contains("the expected time").then_some(()));
        put(&server, &format!("at {offset}"), "10m");
        lock(&server, "lock");
        server.stop();
        server.restart();
        lock(&server, "lock");
        server.kill_and_restart();
        lock(&server, "lock");
        clock.set_offset("+0");
        lock(&server, "lock");
        for key in ["before", &format!("at {offset}")] {
            assert!(server.value(key).is_some(), "{key} is gone after {offset}");
        }
    }
}
