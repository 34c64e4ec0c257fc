//! A worker that has lost its cached routing table does not know about other groups. A put that arrives
//! before the table does must be forwarded with its body intact, or rejected.

use catstore_client::api::ClusterView;
use catstore_client::api::slots::slot;
use catstore_harness::node_process::kv;
use catstore_harness::{Session, TestEnv, list_files, sleep_ms, wait_until};

#[test]
#[ignore = "make test-all"]
fn put_received_before_the_routing_table_keeps_its_body() {
    let env = TestEnv::new();
    let mut master = env.master();
    master.stop_rebalancing();
    let mut first = env.worker(&master);
    let second = env.worker(&master);
    env.run_at(&master, &["rebalance", "--no-wait"]).assert_exit(0);
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let moved = wait_until("a key belongs to the second group", || {
        let view: ClusterView =
            serde_json::from_value(first.get("/cluster").json()).expect("a valid cluster view");
        keys.into_iter().find(|key| view.slots.owner(slot(key.as_bytes())) == Some(1))
    });
    // Kill the master before it learns of the migration, so that only the first worker knows the key's new owner.
    master.kill();
    first.stop();
    for file in list_files(&first.data) {
        if file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("routes")) {
            std::fs::remove_file(file).expect("remove the cached routing table");
        }
    }
    first.restart();
    let port = first.port;
    let put = std::thread::spawn(move || Session::new(port).request("PUT", &kv(moved), &[], Some(b"happy")));
    // Let the request arrive before the routing table.
    sleep_ms(500);
    master.restart();
    let reply = put.join().expect("writer thread panicked");
    assert!(matches!(reply.status, 200 | 201 | 503), "{reply:?}");
    let written = (reply.status != 503).then_some(b"happy".as_slice());
    assert_eq!(second.value(moved).as_deref(), written, "{reply:?}");
}
