//! "I restarted it and requests broke." SIGTERM under load: what was accepted is answered, the process is soon gone
//! with exit code 0, and everything acknowledged is there at the next start.

use crate::common::http_client::{connect, encode_request, read_reply};
use crate::common::writers::{Load, WriteOutcome, Writer};
use crate::common::{Cluster, Rng, wait_until};
use rustix::process::Signal;
use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

/// What a client without patience for a second try does: each request on a connection of its own, until nobody listens
/// any more.
fn come_and_go(port: u16) -> u32 {
    let mut answered = 0;
    let bytes = encode_request(port, "GET", "/kv/A", &[("Connection", "close")], None);
    while let Ok(mut stream) = connect(port) {
        let reply = stream.write_all(&bytes).and_then(|()| read_reply(&mut BufReader::new(stream), false));
        match reply.expect("who could connect is answered") {
            reply if reply.status == 200 => answered += 1,
            reply => drop(reply.assert_problem(503, "closed")),
        }
    }
    answered
}

#[test]
fn every_accepted_request_is_answered() {
    let mut cluster = Cluster::start();
    let mut dice = Rng::from_env();
    let port = cluster.worker.port;
    cluster.worker.put("A", "happy");
    let mut writers: Vec<Writer> =
        (0..16).map(|number| Writer::new(&format!("w{number}"), port, dice.next_u64(), 40_000)).collect();
    for round in 0..5 {
        let load = Load::start(writers);
        let others: Vec<_> = (0..4).map(|_| std::thread::spawn(move || come_and_go(port))).collect();
        // Some are idle, and some do not end what they say: that holds nobody up.
        let _idle: Vec<TcpStream> = (0..20).map(|_| half_sent(port)).collect();
        wait_until("all are at work", || (load.acked() > 200).then_some(()));
        // Ctrl-C is as good. 5 seconds are promised; the rest is for a loaded machine.
        cluster.worker.signal(if round % 2 == 0 { Signal::TERM } else { Signal::INT });
        assert_eq!(cluster.worker.wait(Duration::from_secs(15)), 0, "{}", cluster.worker.log());
        assert!(others.into_iter().all(|other| other.join().expect("only answers") > 0));
        writers = load.finish();
        // Each of them keeps its connection, hears that it closes, and finds nobody when it comes back.
        let unknown = writers
            .iter()
            .flat_map(|writer| &writer.outcomes)
            .filter(|(_, end)| *end == WriteOutcome::Unknown);
        assert_eq!(unknown.count(), 0, "requests without an answer in round {round}");
        cluster.worker.restart();
        writers.iter_mut().for_each(|writer| writer.check(&cluster.worker));
        assert_eq!(cluster.worker.value("half"), None);
    }
}

fn half_sent(port: u16) -> TcpStream {
    let mut stream = connect(port).expect("a connection");
    stream
        .write_all(b"PUT /kv/half HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 100\r\n\r\nhalf")
        .expect("half");
    stream
}

#[test]
fn what_waits_for_another_node_is_answered_if_that_comes_back_in_time() {
    let mut cluster = Cluster::start();
    cluster.master.put("A", "happy");
    let port = cluster.master.port;
    for comes_back in [true, false] {
        cluster.worker.signal(Signal::STOP);
        let waiting: Vec<_> = (0..20)
            .map(|number| {
                let path = format!("/kv/{comes_back}{number}");
                let mut stream = connect(port).unwrap();
                stream.write_all(&encode_request(port, "PUT", &path, &[], Some(b"forwarded"))).unwrap();
                stream
            })
            .collect();
        // It has read them all once it has answered somebody who came later, on every thread that it has.
        for _ in 0..50 {
            cluster.master.get("/livez").assert_status(200);
        }
        cluster.master.signal(Signal::TERM);
        wait_until("it takes no more connections", || connect(port).err());
        if comes_back {
            cluster.worker.signal(Signal::CONT);
        }
        for stream in waiting {
            // Where the worker stays away an answer, or a connection that breaks, leaves the outcome open.
            match read_reply(&mut BufReader::new(stream), false) {
                Ok(reply) if comes_back => drop(reply.assert_status(201)),
                Ok(reply) => drop(reply.assert_problem(504, "unknown_outcome")),
                Err(error) => assert!(!comes_back, "an accepted request is answered: {error}"),
            }
        }
        assert_eq!(cluster.master.wait(Duration::from_secs(15)), 0, "{}", cluster.master.log());
        cluster.worker.signal(Signal::CONT);
        cluster.master.restart();
    }
}
