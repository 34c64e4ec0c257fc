//! Slots migrate to a new group and back again under load. Concurrent reads, writes and lists see no errors,
//! stale values or missing keys, and each value keeps its metadata.

use catstore_harness::node_process::kv;
use catstore_harness::workload::{Workload, WorkloadConfig, keys_with_prefix};
use catstore_harness::{Node, TestEnv, WAIT_TIMEOUT, fill, slot_counts, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};

/// Number of preloaded keys, in addition to those of the workload.
const KEYS: usize = 3000;

/// Starts one preloaded server. Migrations are throttled so that they overlap with the workload.
fn start_cluster(env: &TestEnv) -> Node {
    let server = env.server(&[]);
    server.set_move_rate(300_000);
    fill(&server, KEYS / 100, 300);
    server
}

fn wait_for_slot_counts(node: &Node, expected: &[(u64, u64)]) {
    wait_until(&format!("the slot counts are {expected:?}"), || {
        (slot_counts(node.port) == (expected.to_vec(), 0)).then_some(())
    });
}

fn assert_complete_listing(node: &Node) {
    assert_eq!(keys_with_prefix("%7Btag", node.port).len(), KEYS, "listed by {}", node.ready_line);
}

#[test]
#[ignore = "make test-all"]
fn adding_and_draining_a_group_is_transparent_to_clients() {
    let env = TestEnv::new();
    let first = start_cluster(&env);
    // A third node, which takes no part in the migrations.
    let master = env.start("master", &["--join", &first.address()]);
    let workload = Workload::start(&[master.port, first.port], WorkloadConfig::default());
    workload.wait_for_progress(100);
    let mut second = env.join_new_group(&first, &[]);
    workload.set_ports(&[master.port, first.port, second.port]);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let lister = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                [&master, &first, &second].into_iter().for_each(assert_complete_listing);
            }
        });
        wait_for_slot_counts(&first, &[(0, 8192), (1, 8192)]);
        stop.store(true, Ordering::Relaxed);
        lister.join().expect("every listing is complete");
    });
    workload.wait_for_progress(100);
    [&master, &first, &second].into_iter().for_each(assert_complete_listing);
    workload.set_ports(&[master.port, first.port]);
    env.run_at(&first, &["drain", "--group", "1"]).assert_exit(0);
    wait_for_slot_counts(&first, &[(0, 16384)]);
    assert_eq!(second.wait(WAIT_TIMEOUT), 0, "{}", second.log());
    workload.wait_for_progress(100);
    assert_eq!(workload.failures(), 0, "{}", workload.last_failure());
    assert_complete_listing(&first);
    workload.finish_and_check(&[master.port, first.port]);
}

#[test]
#[ignore = "make test-all"]
fn migration_preserves_values_and_metadata() {
    let env = TestEnv::new();
    let first = start_cluster(&env);
    let large_values =
        ["film 1", "film 2", "film 3", "film 4"].map(|key| (key, vec![key.as_bytes()[5]; (1 << 20) + 1]));
    large_values.iter().for_each(|(key, value)| drop(first.put(key, value)));
    // Metadata migrates with the value: version, content type, modification time, TTL and the reply stored
    // for a request ID.
    let headers = [("Content-Type", "text/cat"), ("Catstore-Request-Id", "once")];
    let put = |node: &Node, key: &str| {
        node.request("PUT", &format!("{}?ttl=1h", kv(key)), &headers, Some(b"meow"))
            .assert_status(201)
            .version()
    };
    let keys: Vec<String> = (0..64).map(|number| format!("typed/{number}")).collect();
    let before: Vec<_> = keys.iter().map(|key| (key, put(&first, key), first.get(&kv(key)))).collect();
    let second = env.join_new_group(&first, &[]);
    wait_for_slot_counts(&first, &[(0, 8192), (1, 8192)]);
    for (key, version, before) in &before {
        for node in [&first, &second] {
            let after = node.get(&kv(key)).assert_status(200);
            assert_eq!(after.body, before.body);
            for name in ["etag", "content-type", "last-modified", "catstore-checksum"] {
                assert_eq!(after.header(name), before.header(name), "{name} of {key}");
            }
        }
        // A retry gets the original reply from the key's current owner, and versions keep increasing.
        assert_eq!(put(&second, key), *version);
        assert!(second.put(key, "purr").version() > *version);
    }
    large_values
        .iter()
        .for_each(|(key, value)| [&first, &second].iter().for_each(|node| node.assert_value(key, value)));
    // Each key ends up in exactly one group.
    let keys =
        |node: &Node| node.get("/worker").assert_status(200).json()["keys"].as_u64().expect("a key count");
    wait_until("the source has deleted the migrated keys", || {
        (keys(&first) + keys(&second) == (KEYS + before.len() + large_values.len()) as u64).then_some(())
    });
    // Clearing one group leaves the other intact.
    first.request("POST", "/clear/1", &[], None).assert_status(200);
    wait_until("group 1 is empty", || (keys(&second) == 0).then_some(()));
    assert!(keys(&first) > 0);
}
