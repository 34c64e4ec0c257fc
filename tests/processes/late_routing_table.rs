//! "It said 201, and the value was empty." A worker that has lost its routes does not know that it has company; what it is sent
//! meanwhile arrives whole all the same.

use crate::common::node_process::kv;
use crate::common::{Session, TestEnv, list_files, sleep_ms, wait_until};
use catstore::cluster::slots::slot;
use catstore::cluster::view::ClusterView;

#[test]
fn a_value_is_whole_though_its_owner_was_unknown_when_it_came() {
    let home = TestEnv::new();
    let mut master = home.start("master", &["--no-rebalance"]);
    let mut first = home.worker(&master);
    let second = home.worker(&master);
    home.run_at(&master, &["rebalance", "--no-wait"]).assert_exit(0);
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let moved = wait_until("a key belongs to the second group", || {
        let view: ClusterView = serde_json::from_value(first.get("/cluster").json()).expect("routes");
        keys.into_iter().find(|key| view.slots.owner(slot(key.as_bytes())) == Some(1))
    });
    // Before the master hears of it: only the first worker knows where the key is now.
    master.kill();
    first.stop();
    for file in list_files(&first.data) {
        if file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("routes")) {
            std::fs::remove_file(file).expect("its routes removed");
        }
    }
    first.restart();
    let port = first.port;
    let put = std::thread::spawn(move || Session::new(port).request("PUT", &kv(moved), &[], Some(b"happy")));
    // The request comes first, then the routes.
    sleep_ms(500);
    master.restart();
    let reply = put.join().expect("an answer");
    assert!(matches!(reply.status, 200 | 201 | 503), "{reply:?}");
    let written = (reply.status != 503).then_some(b"happy".as_slice());
    assert_eq!(second.value(moved).as_deref(), written, "{reply:?}");
}
