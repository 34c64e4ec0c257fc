//! After an unknown outcome, a read through the same server tells whether the write was applied.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::slow_faults::{set_sync_delay, with_slowable_disk};
use catstore_harness::{TestEnv, free_port, wait_until};

#[test]
#[ignore = "make test-all"]
fn read_on_any_connection_waits_for_a_write_in_doubt() {
    let env = TestEnv::new();
    let spec = env.node_spec("server", free_port(), &["--command-timeout", "1s"]);
    let server = with_slowable_disk(&env, spec).spawn();
    let mut redis = Redis::connect(server.port).unwrap();
    assert_eq!(redis.query("SET n 0").unwrap(), Value::ok());

    set_sync_delay(&server, 9000);
    redis.query("INCR n").unwrap().assert_error("outcome unknown");
    set_sync_delay(&server, 0);
    let value = wait_until("a read succeeds", || {
        let reply = server.get("/kv/n");
        assert!(reply.status != 200 || reply.text() == "1", "HTTP has missed the write");
        Some(redis.query("GET n").unwrap()).filter(|value| !matches!(value, Value::Error(_)))
    });
    assert_eq!(value.text(), "1");
}
