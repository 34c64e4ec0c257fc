//! "One stuck machine makes the others hang." The owner of the keys is stopped in its tracks, and a thousand requests
//! for it wait at a node that forwards: that node serves others, stays small, and each request gets an honest end. So
//! does a command, and a worker without a master.

use crate::common::http_client::{connect, encode_request, read_reply};
use crate::common::{Cluster, Session, free_port, rss_bytes, wait_until};
use rustix::process::Signal;
use std::io::{BufReader, Write};
use std::net::TcpStream;

const WAITING: usize = 1000;

#[test]
fn who_forwards_serves_others_and_every_request_has_an_end() {
    let cluster = Cluster::start();
    let second = cluster.env.worker(&cluster.master);
    second.put("A", "happy");
    let memory = rss_bytes(second.pid());
    cluster.worker.signal(Signal::STOP);
    let send = |number: usize| -> TcpStream {
        let (method, body) =
            if number.is_multiple_of(2) { ("PUT", Some(&[b'v'; 4096][..])) } else { ("GET", None) };
        let mut stream = connect(second.port).unwrap_or_else(|error| panic!("connection {number}: {error}"));
        let bytes = encode_request(second.port, method, &format!("/kv/key{number}"), &[], body);
        stream.write_all(&bytes).expect("the request is sent");
        stream
    };
    let waiting: Vec<TcpStream> = (0..WAITING).map(send).collect();
    let mut other = Session::new(second.port);
    for _ in 0..100 {
        other.request("GET", "/cluster", &[], None).assert_status(200);
    }
    let grown = rss_bytes(second.pid()).saturating_sub(memory);
    assert!(grown < 150 << 20, "{grown} bytes more are resident");
    for (number, stream) in waiting.into_iter().enumerate() {
        let reply = read_reply(&mut BufReader::new(stream), false).expect("each waiting request is answered");
        match reply.status {
            504 if number % 2 == 0 => drop(reply.assert_problem(504, "unknown_outcome")),
            _ => drop(reply.assert_problem(503, "no_majority")),
        }
    }
    cluster.worker.signal(Signal::CONT);
    wait_until("it is served again", || (second.get("/kv/A").status == 200).then_some(()));
}

#[test]
fn a_command_tells_an_unknown_outcome_from_a_failure() {
    let cluster = Cluster::start();
    cluster.run(&["put", "A", "happy"]).assert_exit(0);
    cluster.worker.signal(Signal::STOP);
    let nobody = free_port().to_string();
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.run(&["put", "A", "sad"]).assert_exit(6));
        scope.spawn(|| assert!(cluster.run(&["get", "A"]).assert_exit(3).stdout.is_empty()));
        // It waits for a while for a master that is just starting.
        let said = cluster
            .env
            .node_spec("worker", free_port(), &["--master", &nobody])
            .expect_failure()
            .assert_exit(3)
            .stderr;
        assert!(said.contains(&nobody), "{said}");
    });
    cluster.worker.signal(Signal::CONT);
    wait_until("it answers again", || (cluster.run(&["get", "A"]).code == 0).then_some(()));
}
