//! "I deleted a million keys, and now lists crawl." Soon a list no longer passes over what was deleted.

use crate::common::{Cluster, Session, wait_until};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The shortest of a few lists.
fn list(session: &mut Session, prefix: &str) -> Duration {
    let one = |_| {
        let began = Instant::now();
        let page = session.request("GET", &format!("/kv?prefix={prefix}&limit=1"), &[], None);
        assert!(page.assert_status(200).json()["keys"].as_array().is_some_and(Vec::is_empty));
        began.elapsed()
    };
    (0..5).map(one).min().expect("five lists")
}

#[test]
fn lists_are_fast_again_soon() {
    let cluster = Cluster::start();
    // Something is behind what is deleted, as in any store.
    cluster.worker.put("~", "last");
    let mut session = Session::new(cluster.worker.port);
    for op in ["put", "delete"] {
        for batch in 0..50 {
            let keys = (0..1000).map(|number| format!("{{gone}}{batch:02}{number:03}"));
            let ops: Vec<Value> = match op {
                "put" => keys.map(|key| json!({"op": op, "key": key, "value": "v"})).collect(),
                _ => keys.map(|key| json!({"op": op, "key": key})).collect(),
            };
            session.batch(&ops).assert_status(200);
        }
    }
    wait_until("a list of what was deleted takes as long as one of what never was", || {
        let (gone, never) = (list(&mut session, "%7Bgone%7D"), list(&mut session, "~~"));
        (gone < 8 * never + Duration::from_millis(5)).then_some(())
    });
}
