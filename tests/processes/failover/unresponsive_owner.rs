//! The worker that owns the keys is paused. A node that is forwarding a thousand requests to that worker keeps
//! serving other clients with bounded memory usage, and every pending request fails with an accurate error. CLI
//! commands also fail with an accurate error, as does a worker whose master is unreachable.

use catstore_harness::http_client::{connect, encode_request, read_reply};
use catstore_harness::{Session, SplitCluster, free_port, rss_bytes, wait_until};
use rustix::process::Signal;
use std::io::{BufReader, Write};
use std::net::TcpStream;

const PENDING_REQUESTS: usize = 1000;

#[test]
#[ignore = "make test-all"]
fn forwarding_node_stays_responsive_and_times_out_pending_requests() {
    if !catstore_harness::allows_clients(PENDING_REQUESTS as u64) {
        return;
    }
    let cluster = SplitCluster::start();
    let second = cluster.env.worker(&cluster.master);
    second.put("A", "happy");
    let rss_before = rss_bytes(second.pid());
    cluster.worker.signal(Signal::STOP);
    let send = |number: usize| -> TcpStream {
        let (method, body) =
            if number.is_multiple_of(2) { ("PUT", Some(&[b'v'; 4096][..])) } else { ("GET", None) };
        let mut stream = connect(second.port).unwrap_or_else(|error| panic!("connection {number}: {error}"));
        let bytes = encode_request(second.port, method, &format!("/kv/key{number}"), &[], body);
        stream.write_all(&bytes).expect("the request is sent");
        stream
    };
    let pending: Vec<TcpStream> = (0..PENDING_REQUESTS).map(send).collect();
    let mut other = Session::new(second.port);
    for _ in 0..100 {
        other.request("GET", "/cluster", &[], None).assert_status(200);
    }
    let growth = rss_bytes(second.pid()).saturating_sub(rss_before);
    assert!(growth < 150 << 20, "RSS grew by {growth} bytes");
    for (number, stream) in pending.into_iter().enumerate() {
        let reply =
            read_reply(&mut BufReader::new(stream), false).expect("every pending request gets a reply");
        match reply.status {
            504 if number % 2 == 0 => drop(reply.assert_problem(504, "unknown_outcome")),
            _ => drop(reply.assert_problem(503, "no_quorum")),
        }
    }
    cluster.worker.signal(Signal::CONT);
    wait_until("the key is readable again", || (second.get("/kv/A").status == 200).then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn cli_distinguishes_an_unknown_outcome_from_a_failure() {
    let cluster = SplitCluster::start();
    cluster.run(&["put", "A", "happy"]).assert_exit(0);
    cluster.worker.signal(Signal::STOP);
    let unused_port = free_port().to_string();
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.run(&["put", "A", "sad"]).assert_exit(6));
        scope.spawn(|| assert!(cluster.run(&["get", "A"]).assert_exit(3).stdout.is_empty()));
        // A worker waits a limited time for a master that may still be starting.
        let stderr = cluster
            .env
            .node_spec("worker", free_port(), &["--master", &unused_port])
            .expect_failure()
            .assert_exit(3)
            .stderr;
        assert!(stderr.contains(&unused_port), "{stderr}");
    });
    cluster.worker.signal(Signal::CONT);
    wait_until("the worker replies again", || (cluster.run(&["get", "A"]).code == 0).then_some(()));
}
