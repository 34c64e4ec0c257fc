//! Every write waits for an fsync of the Raft log, and concurrent writes share fsyncs. The test counts fsyncs
//! instead of measuring time.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, Session, counter};

#[test]
#[ignore = "make test-all"]
fn sequential_writes_each_fsync_and_concurrent_writes_share_fsyncs() {
    let cluster = Cluster::start();
    let fsyncs = || {
        counter(&cluster.server.get("/metrics").assert_status(200).text(), "catstore_raft_log_fsyncs_total")
    };
    for number in 0..20 {
        let before = fsyncs();
        cluster.server.put("A", number.to_string());
        assert!(fsyncs() > before, "write {number} was acknowledged without an fsync");
    }
    let before = fsyncs();
    let port = cluster.server.port;
    std::thread::scope(|scope| {
        for writer in 0..32 {
            scope.spawn(move || {
                let mut session = Session::new(port);
                for number in 0..60 {
                    session
                        .request("PUT", &format!("/kv/w{writer}-{number}"), &[], Some(b"x"))
                        .assert_status(201);
                }
            });
        }
    });
    let used = fsyncs() - before;
    assert!(used < 1920.0 * 0.7, "{used} fsyncs for 1920 writes: too little batching");
}

/// Asserts that a new connection can commit `commands`, which it sends in one packet, with one log entry. It
/// has several attempts, because a batch that is evaluated slowly ends early.
#[track_caller]
fn assert_one_entry(cluster: &Cluster, commands: &[&str]) {
    let last_index = || counter(&cluster.server.get("/metrics").text(), "catstore_raft_last_index") as u64;
    let mut counts = Vec::new();
    while counts.last() != Some(&1) {
        assert!(counts.len() < 50, "the attempts took {counts:?} entries");
        let mut redis = Redis::connect(cluster.server.port).unwrap();
        redis.pipeline(&["PING"]);
        let before = last_index();
        let replies = redis.pipeline(commands);
        assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))), "{replies:?}");
        counts.push(last_index() - before);
    }
}

#[test]
fn requests_that_have_arrived_share_one_entry() {
    let cluster = Cluster::start();
    let set = format!("SET key {}", "x".repeat(100));
    assert_one_entry(&cluster, &[set.as_str(); 40]);

    // The calls of a script share its source, which would otherwise fill the pipeline.
    let source = format!("-- {}\nreturn redis.call('incr', 'n')", "x".repeat(240_000));
    let digest = Redis::connect(cluster.server.port).unwrap().call(&["SCRIPT", "LOAD", &source]);
    let call = format!("EVALSHA {} 0", digest.text());
    assert_one_entry(&cluster, &[call.as_str(); 12]);
}

#[test]
fn transactions_and_messages_in_a_pipeline_share_fsyncs() {
    let cluster = Cluster::start();
    let fsyncs = || counter(&cluster.server.get("/metrics").text(), "catstore_raft_log_fsyncs_total");
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    for commands in [&["MULTI", "INCR a", "INCR b", "EXEC"][..], &["INCR c", "PUBLISH news hello"]] {
        let before = fsyncs();
        let replies = redis.pipeline(&commands.repeat(500));
        assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))), "{replies:?}");
        let used = fsyncs() - before;
        assert!(used < 100.0, "{used} fsyncs for 500 times {commands:?}");
    }
    assert_eq!(redis.pipeline(&["INCR a", "INCR b", "INCR c"]), [501, 501, 501].map(Value::Integer));
}
