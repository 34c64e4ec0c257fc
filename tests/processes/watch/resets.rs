//! When the change feed has a gap, a connected watcher receives a `reset` event, and an attempt to resume from a
//! cursor fails with 410.

use catstore_harness::watcher::{Event, EventStream};
use catstore_harness::{Cluster, Node, SplitCluster, WAIT_TIMEOUT, slot_counts, wait_until};

/// Opens a stream, writes a key, and returns the stream and the cursor of that change.
fn watch_one_change(node: &Node) -> (EventStream, String) {
    let mut stream = EventStream::open(node.port, "prefix=");
    node.put("before", "x");
    let event = stream.next_event();
    assert_eq!((event.name.as_str(), event.key()), ("put", Some("before")));
    (stream, event.id.unwrap())
}

#[track_caller]
fn assert_reset(stream: &mut EventStream) -> Event {
    let event = stream.next_event();
    assert_eq!(event.name, "reset", "{event:?}");
    assert!(stream.read().is_err(), "the stream continues after a reset");
    event
}

/// Asserts that resuming from `cursor` reports the gap, and delivers no change from after the gap.
#[track_caller]
fn assert_expired(node: &Node, cursor: &str) {
    let opened = wait_until("the node can reach every group", || {
        let opened = EventStream::try_open(node.port, &format!("prefix=&since={cursor}"), &[]).unwrap();
        (!opened.as_ref().is_err_and(|reply| reply.status >= 500)).then_some(opened)
    });
    match opened {
        Ok(mut stream) => drop(assert_reset(&mut stream)),
        Err(reply) => drop(reply.assert_problem(410, "cursor_expired")),
    }
}

#[test]
#[ignore = "make test-all"]
fn clearing_a_group_resets_watchers() {
    let cluster = Cluster::start();
    let (mut stream, cursor) = watch_one_change(cluster.gateway());
    cluster.server.request("POST", "/clear/0", &[], None).assert_status(200);
    cluster.server.put("after", "x");
    let reset = assert_reset(&mut stream);
    assert_expired(cluster.gateway(), &cursor);
    // An `EventSource` reconnects with the ID of the last event that had one.
    assert_expired(cluster.gateway(), &reset.id.unwrap_or(cursor));
    watch_one_change(cluster.gateway());
}

#[test]
#[ignore = "make test-all"]
fn forced_promotion_resets_watchers_even_if_the_log_grows_past_the_cursor() {
    let mut cluster = SplitCluster::start();
    let mut learner = cluster.env.worker_with(&cluster.master, &["--clone", "0"]);
    wait_until("the clone is a learner", || {
        (cluster.env.status(&cluster.master)["groups"][0]["learners"] == serde_json::json!([1])).then_some(())
    });
    learner.kill();
    // The promotion loses the changes that the watcher receives here.
    (0..5).for_each(|_| drop(cluster.worker.put("lost", "x")));
    let (mut stream, cursor) = watch_one_change(&cluster.master);
    cluster.worker.kill();
    learner.restart();
    wait_until("the promotion succeeds", || {
        (cluster.run(&["promote", "1", "--accept-data-loss"]).code == 0).then_some(())
    });
    assert_expired(&learner, &cursor);
    (0..20).for_each(|_| drop(learner.put("after", "x")));
    assert_reset(&mut stream);
    assert_expired(&cluster.master, &cursor);
    watch_one_change(&learner);
}

#[test]
#[ignore = "make test-all"]
fn cursor_expires_when_the_last_replica_with_its_history_is_removed() {
    let mut cluster = SplitCluster::start();
    let (_, cursor) = watch_one_change(&cluster.worker);
    cluster.worker.put("missed", "x");
    // The clone starts from a snapshot, so it has to get earlier changes from the other member.
    let clone = cluster.env.worker_with(&cluster.master, &["--clone", "0"]);
    let resumed = EventStream::open(clone.port, &format!("prefix=&since={cursor}")).next_event();
    assert_eq!(resumed.key(), Some("missed"), "{resumed:?}");

    cluster.run(&["drain", "0"]).assert_exit(0);
    cluster.worker.wait(WAIT_TIMEOUT);
    clone.put("after", "x");
    assert_expired(&clone, &cursor);
    assert_expired(&cluster.master, &cursor);
}

#[test]
#[ignore = "make test-all"]
fn draining_a_group_expires_only_cursors_that_missed_its_changes() {
    let cluster = SplitCluster::start();
    let mut second = cluster.env.worker(&cluster.master);
    let wait_for_slots = |expected: &[(u64, u64)]| {
        let is_settled = || slot_counts(cluster.master.port) == (expected.to_vec(), 0);
        wait_until("the slots have moved", || is_settled().then_some(()));
    };
    wait_until("the slots are rebalanced", || {
        cluster.run(&["rebalance"]).text().contains("8192 slots").then_some(())
    });
    wait_for_slots(&[(0, 8192), (1, 8192)]);
    let (mut stream, old_cursor) = watch_one_change(&cluster.master);
    // One of these keys is in each group.
    let keys = ["{a}", "{b}"];
    keys.iter().for_each(|key| drop(cluster.master.put(key, "x")));
    cluster.run(&["drain", "--group", "1"]).assert_exit(0);
    second.wait(WAIT_TIMEOUT);
    keys.iter().for_each(|key| drop(cluster.master.put(key, "y")));

    let events: Vec<Event> = (0..4).map(|_| stream.next_event()).collect();
    assert!(events.iter().all(|event| event.name == "put"), "{events:?}");
    let new_cursor = events[3].id.as_ref().unwrap();
    cluster.master.put("after", "x");
    let resumed = EventStream::open(cluster.worker.port, &format!("prefix=&since={new_cursor}")).next_event();
    assert_eq!(resumed.key(), Some("after"), "{resumed:?}");

    // The remaining group may deliver its earlier change, but nothing from after the drain.
    let opened = EventStream::try_open(cluster.worker.port, &format!("prefix=&since={old_cursor}"), &[]);
    match opened.unwrap() {
        Ok(mut stream) => assert!((0..3).any(|_| stream.next_event().name == "reset")),
        Err(reply) => drop(reply.assert_problem(410, "cursor_expired")),
    }
}

#[test]
#[ignore = "make test-all"]
fn value_truncated_from_the_log_is_omitted_instead_of_causing_a_reset() {
    let cluster = Cluster::start_with(&["--watch-history", "500ms"]);
    let server = &cluster.server;
    let gateway = cluster.gateway();
    let mut stalled = EventStream::open(gateway.port, "key=k&values=true");
    let mut active = EventStream::open(gateway.port, "key=k");
    let value = vec![b'x'; 900_000];
    let mut write = || (server.put("k", &value).version(), active.next_event().id.unwrap());
    // These values do not fit into the socket buffers.
    let changes: Vec<_> = (0..16).map(|_| write()).collect();
    let query = format!("key=k&since={}", changes[15].1);
    wait_until("the log is truncated", || {
        (0..4).for_each(|_| drop(write()));
        EventStream::try_open(server.port, &query, &[]).unwrap().err().filter(|reply| reply.status == 410)
    });
    for (version, _) in changes {
        let event = stalled.next_event();
        assert_eq!((event.name.as_str(), event.data["version"].as_u64()), ("put", Some(version)));
    }
}
