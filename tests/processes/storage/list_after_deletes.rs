//! Shortly after a mass deletion, listing no longer has to skip the tombstones.

use catstore_harness::{Cluster, Session, wait_until};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Sends five list requests for `prefix` and returns the lowest latency. The prefix must not match any keys.
fn list_latency(session: &mut Session, prefix: &str) -> Duration {
    let measure = |_| {
        let start = Instant::now();
        let page = session.request("GET", &format!("/kv?prefix={prefix}&limit=1"), &[], None);
        assert!(page.assert_status(200).json()["keys"].as_array().is_some_and(Vec::is_empty));
        start.elapsed()
    };
    (0..5).map(measure).min().expect("five samples")
}

#[test]
#[ignore = "make test-all"]
fn list_latency_recovers_after_mass_deletion() {
    let cluster = Cluster::start();
    // Keep a live key after the deleted range, as a real store would have.
    cluster.server.put("~", "last");
    let mut session = Session::new(cluster.server.port);
    for op in ["put", "delete"] {
        for batch in 0..50 {
            let keys = (0..1000).map(|number| format!("{{old}}{batch:02}{number:03}"));
            let ops: Vec<Value> = match op {
                "put" => keys.map(|key| json!({"op": op, "key": key, "value": "v"})).collect(),
                _ => keys.map(|key| json!({"op": op, "key": key})).collect(),
            };
            session.batch(&ops).assert_status(200);
        }
    }
    wait_until("listing a deleted prefix is about as fast as listing an unused one", || {
        let deleted = list_latency(&mut session, "%7Bold%7D");
        let unused = list_latency(&mut session, "~~");
        (deleted < 8 * unused + Duration::from_millis(5)).then_some(())
    });
}
