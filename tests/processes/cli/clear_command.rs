//! Clearing a group is fast regardless of its size, and survives a crash. Versions keep increasing
//! afterwards, so an old ETag never matches a new value.

use catstore_harness::{Cluster, Rng, fill, listed_keys};
use std::time::{Duration, Instant};

#[test]
#[ignore = "make test-all"]
fn clear_is_fast_and_durable() {
    let mut cluster = Cluster::start();
    let mut rng = Rng::new(7);
    for number in 0..20 {
        cluster.server.put(format!("large {number}"), rng.bytes(1 << 20));
    }
    fill(&cluster.server, 200, 100);
    let last_version = cluster.server.put("last", "x").version();
    let start = Instant::now();
    let reply = cluster.server.get("/clear/0").assert_status(200).text();
    assert!(reply.contains("20021"), "wrong key count: {reply}");
    // Clearing is normally much faster; allow extra time for a loaded machine.
    assert!(start.elapsed() < Duration::from_secs(10), "clear took {:?}", start.elapsed());
    assert!(cluster.server.put("new", "x").version() > last_version);
    cluster.server.get("/clear/0").assert_status(200);
    for round in 0..4 {
        // Crash right after a clear, with and without a write in between.
        let kept: &[&str] = if round % 2 == 0 { &["kept"] } else { &[] };
        kept.iter().for_each(|key| assert!(cluster.server.put(key, "x").version() > last_version));
        cluster.server.kill_and_restart();
        assert_eq!(listed_keys(&cluster.server.get("/kv").assert_status(200).json()), kept, "round {round}");
        assert!(cluster.server.put("again", "x").version() > last_version, "round {round}");
        cluster.server.get("/clear/0").assert_status(200);
    }
}
