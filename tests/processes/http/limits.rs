//! HTTP request limits: memory use, `--max-value` enforcement and reporting of partial writes.

use catstore_harness::fleet::worker_status;
use catstore_harness::{Cluster, Fleet, Session, TestEnv, peak_rss_bytes, slot_counts, wait_until};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

#[test]
fn malformed_batch_uses_little_memory_and_gets_a_short_error() {
    let cluster = Cluster::start();
    let before = peak_rss_bytes(cluster.server.pid());
    let nested = format!(r#"{{"ops":[{{"op":"put","key":[{}0]}}]}}"#, "[0],".repeat(2_000_000));
    let long_field = format!(r#"{{"ops":[{{"op":"put","{}":0}}]}}"#, "x".repeat(8_000_000));
    for body in [nested, long_field] {
        let reply = cluster.server.request("POST", "/batch", &[], Some(body.as_bytes()));
        assert!(reply.body.len() < 2000, "the error has {} bytes", reply.body.len());
        reply.assert_problem(400, "bad_request");
        let growth = peak_rss_bytes(cluster.server.pid()) - before;
        assert!(growth < 100 * MIB as u64, "{growth} bytes");
    }
}

#[test]
#[ignore = "make test-all"]
fn largest_batch_value_can_be_listed_through_a_forwarding_node() {
    let cluster = Cluster::start();
    let put = |size: usize| {
        Session::new(cluster.gateway().port)
            .batch(&[json!({"op": "put", "key": "k", "value": "\0".repeat(size)})])
    };
    let error = put(MIB + 1).assert_problem(413, "value_too_large").text();
    assert!(error.contains("1048576"), "{error}");
    put(MIB).assert_status(200);
    let page = cluster.gateway().get("/kv?values=true").assert_status(200).json();
    assert_eq!(page["keys"][0]["value"].as_str().map(str::len), Some(MIB));
}

#[test]
#[ignore = "make test-all"]
fn large_batches_do_not_share_a_log_entry() {
    const BATCHES: u64 = 8;
    let cluster = Cluster::start();
    let put = |number| json!({"op": "put", "key": format!("{{t}}{number}"), "value": "v".repeat(5000)});
    let operations: Vec<Value> = (0..1000).map(put).collect();
    let port = cluster.server.port;
    let body = json!({"ops": operations}).to_string();
    let last_index = || worker_status(&cluster.server)["last_index"].as_u64().unwrap();
    let before = last_index();
    std::thread::scope(|scope| {
        for _ in 0..BATCHES {
            scope.spawn(|| {
                Session::new(port).request("POST", "/batch", &[], Some(body.as_bytes())).assert_status(200)
            });
        }
    });
    wait_until("each batch has its own entry", || (last_index() - before >= BATCHES).then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn receiving_worker_and_leader_both_enforce_max_value() {
    let env = TestEnv::new();
    let leader = env.server(&["--max-value", "3000000"]);
    leader.stop_rebalancing();
    let follower = env.join(&leader, &["--max-value", "1000"]);
    let group = Fleet::of(vec![leader, follower], env);
    assert_eq!(group.wait_stable(), 0);
    let leader = &group.members[0];
    let follower = &group.members[1];
    let gateway = group.gateway();

    let value = "v".repeat(1001);
    for reply in [
        follower.request("PUT", "/kv/A", &[], Some(value.as_bytes())),
        follower.request("PUT", "/kv/A?upload=1&part=0", &[], Some(value.as_bytes())),
        follower.get(&format!("/put/A/{value}")),
        Session::new(follower.port).batch(&[json!({"op": "put", "key": "A", "value": value})]),
    ] {
        reply.assert_problem(413, "value_too_large");
    }

    let chunk = vec![7; MIB];
    let put_chunk =
        |number: u32| gateway.request("PUT", &format!("/kv/A?upload=1&part={number}"), &[], Some(&chunk));
    put_chunk(0).assert_status(204);
    put_chunk(1).assert_status(204);
    put_chunk(2).assert_problem(413, "value_too_large");
    gateway.request("DELETE", "/kv/A?upload=1", &[], None).assert_status(204);
    // This value exceeds the limit only with its last chunk, when the upload is completed.
    gateway.request("PUT", "/kv/A", &[], Some(&vec![7; 3_000_001])).assert_problem(413, "value_too_large");
    wait_until("the rejected chunks are removed", || {
        (worker_status(leader)["unreferenced_bytes"].as_u64().unwrap_or(0) == 0).then_some(())
    });
    assert_eq!(gateway.value("A"), None);
}

#[test]
#[ignore = "make test-all"]
fn oversized_conditional_header_is_rejected() {
    let cluster = Cluster::start();
    cluster.server.put("A", "happy");
    let tags = "\"0\",".repeat(10_000);
    for node in [&cluster.server, cluster.gateway()] {
        node.request("GET", "/kv/A", &[("If-None-Match", &tags)], None)
            .assert_problem(413, "request_too_large");
    }
}

#[test]
#[ignore = "make test-all"]
fn clear_all_reports_a_partial_outcome() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    let second = env.join_new_group(&first, &[]);
    wait_until("both groups own slots", || {
        matches!(slot_counts(first.port), (groups, 0) if groups.len() == 2).then_some(())
    });
    wait_until("both groups can be cleared", || {
        (env.run_at(&first, &["clear", "--all", "--yes"]).code == 0).then_some(())
    });
    second.get("/close/1").assert_status(200);
    let error = env.run_at(&first, &["clear", "--all", "--yes"]).assert_exit(6).stderr;
    assert!(error.contains("partial") && !error.contains("nothing was"), "{error}");
}
