//! SIGTERM and SIGINT under load: every accepted request gets a reply, the process exits promptly with code
//! 0, and every acknowledged write survives the restart.

use catstore_harness::http_client::{connect, encode_request, read_reply};
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::slow_faults::{set_sync_delay, with_slowable_disk};
use catstore_harness::writers::{Load, WriteOutcome, Writer};
use catstore_harness::{Cluster, Rng, SplitCluster, TestEnv, free_port, sleep_ms, wait_until};
use rustix::process::Signal;
use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Sends each request on a new connection, without retries, until the port is closed. Returns the number of
/// successful requests.
fn request_until_closed(port: u16) -> u32 {
    let mut successes = 0;
    let bytes = encode_request(port, "GET", "/kv/A", &[("Connection", "close")], None);
    while let Ok(mut stream) = connect(port) {
        let reply = stream.write_all(&bytes).and_then(|()| read_reply(&mut BufReader::new(stream), false));
        match reply.expect("every accepted connection gets a reply") {
            reply if reply.status == 200 => successes += 1,
            reply => drop(reply.assert_problem(503, "closed")),
        }
    }
    successes
}

#[test]
#[ignore = "make test-all"]
fn every_accepted_request_gets_a_reply() {
    let mut cluster = Cluster::start();
    let mut rng = Rng::from_env();
    let port = cluster.server.port;
    cluster.server.put("A", "happy");
    let mut writers: Vec<Writer> =
        (0..16).map(|number| Writer::new(&format!("w{number}"), port, rng.next_u64(), 40_000)).collect();
    for round in 0..5 {
        let load = Load::start(writers);
        let readers: Vec<_> =
            (0..4).map(|_| std::thread::spawn(move || request_until_closed(port))).collect();
        // Connections that stall in the middle of a request must not delay the shutdown.
        let _idle: Vec<TcpStream> = (0..20).map(|_| send_partial_request(port)).collect();
        wait_until("the writers make progress", || (load.acked() > 200).then_some(()));
        // The documented shutdown time is 5 seconds; the longer timeout allows for a loaded machine.
        cluster.server.signal(if round % 2 == 0 { Signal::TERM } else { Signal::INT });
        assert_eq!(cluster.server.wait(Duration::from_secs(15)), 0, "{}", cluster.server.log());
        assert!(readers.into_iter().all(|reader| reader.join().expect("reader thread panicked") > 0));
        writers = load.finish();
        // Writers use keep-alive. They are told that the connection is closing and then fail to reconnect, so
        // no outcome is unknown.
        let unknown = writers
            .iter()
            .flat_map(|writer| &writer.outcomes)
            .filter(|(_, outcome)| *outcome == WriteOutcome::Unknown);
        assert_eq!(unknown.count(), 0, "requests without a reply in round {round}");
        cluster.server.restart();
        writers.iter_mut().for_each(|writer| writer.check(&cluster.server));
        assert_eq!(cluster.server.value("half"), None);
    }
}

#[test]
#[ignore = "make test-all"]
fn client_that_never_pauses_gets_a_reply_to_every_write_that_took_effect() {
    let env = TestEnv::new();
    let mut server = with_slowable_disk(&env, env.node_spec("server", free_port(), &[])).spawn();
    set_sync_delay(&server, 30);
    let mut redis = Redis::connect(server.port).unwrap();
    let mut socket = redis.0.get_ref().try_clone().unwrap();
    let sender = std::thread::spawn(move || {
        while socket.write_all(&encode_command(&["INCR", "n"])).is_ok() {
            sleep_ms(1);
        }
    });
    let mut answered = 0;
    while let Ok(Value::Integer(count)) = redis.read() {
        answered = count;
        if answered == 100 {
            server.signal(Signal::TERM);
        }
    }
    sender.join().unwrap();
    assert_eq!(server.wait(Duration::from_secs(15)), 0);
    server.restart();
    server.assert_value("n", answered.to_string());
}

fn send_partial_request(port: u16) -> TcpStream {
    let mut stream = connect(port).expect("connect");
    stream
        .write_all(b"PUT /kv/half HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 100\r\n\r\nhalf")
        .expect("send a partial request");
    stream
}

#[test]
#[ignore = "make test-all"]
fn forwarded_requests_complete_if_the_owner_replies_during_shutdown() {
    let mut cluster = SplitCluster::start();
    cluster.master.put("A", "happy");
    let port = cluster.master.port;
    for worker_resumes in [true, false] {
        cluster.worker.signal(Signal::STOP);
        let pending: Vec<_> = (0..20)
            .map(|number| {
                let path = format!("/kv/{worker_resumes}{number}");
                let mut stream = connect(port).unwrap();
                stream.write_all(&encode_request(port, "PUT", &path, &[], Some(b"forwarded"))).unwrap();
                stream
            })
            .collect();
        // These later requests reach every server thread, so by the time they complete, the master has read all the
        // pending puts.
        for _ in 0..50 {
            cluster.master.get("/livez").assert_status(200);
        }
        cluster.master.signal(Signal::TERM);
        wait_until("the master stops accepting connections", || connect(port).err());
        if worker_resumes {
            cluster.worker.signal(Signal::CONT);
        }
        for stream in pending {
            // If the worker stays paused, the outcome is unknown, so the client either gets an `unknown_outcome`
            // error or loses the connection.
            match read_reply(&mut BufReader::new(stream), false) {
                Ok(reply) if worker_resumes => drop(reply.assert_status(201)),
                Ok(reply) => drop(reply.assert_problem(504, "unknown_outcome")),
                Err(error) => assert!(!worker_resumes, "an accepted request got no reply: {error}"),
            }
        }
        assert_eq!(cluster.master.wait(Duration::from_secs(15)), 0, "{}", cluster.master.log());
        cluster.worker.signal(Signal::CONT);
        cluster.master.restart();
    }
}
