//! No client can exhaust a node's connections or memory, with or without a token.

use catstore_harness::http_client::{connect, encode_request};
use catstore_harness::redis_client::{self, Redis, Value};
use catstore_harness::{Cluster, Node, Reply, TestEnv, counter, free_port, wait_until};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// The tokens are padded to the minimum length.
const TOKENS: &str = "admin admin-token-----\nread greedy-token----\nwrite modest-token----\n";
const WITH_TOKENS: [&str; 2] = ["--token-file", "tokens"];
/// One third of the open-file limit that `start` sets.
const CLIENT_PERMITS: usize = 80;

/// Starts a server that is limited to 240 open files.
fn start(args: &[&str]) -> Cluster {
    let env = TestEnv::new();
    std::fs::write(env.path("cwd/tokens"), TOKENS).unwrap();
    std::fs::set_permissions(env.path("cwd/tokens"), std::fs::Permissions::from_mode(0o600)).unwrap();
    let mut spec = env.node_spec("server", free_port(), args);
    let program = std::mem::replace(&mut spec.program, "prlimit".into());
    spec.args.splice(..0, ["--nofile=240".to_owned(), program]);
    let server = spec.spawn();
    server.stop_rebalancing();
    Cluster::of(server, env)
}

fn request_as(node: &Node, token: &str, method: &str, path: &str, body: &[u8]) -> Reply {
    node.request(method, path, &[("Authorization", &format!("Bearer {token:-<16}"))], Some(body))
}

/// Opens an authenticated Redis connection, or returns the node's error.
fn log_in(node: &Node, token: &str) -> Result<Redis, String> {
    let mut redis = Redis::connect(node.port).unwrap();
    match redis.query(&format!("AUTH default {token:-<16}")).unwrap() {
        Value::Error(error) => Err(error),
        _ => Ok(redis),
    }
}

/// Opens connections until the node rejects one.
fn take_all_permits(node: &Node, token: &str) -> Vec<Redis> {
    let mut held = Vec::new();
    loop {
        match log_in(node, token) {
            Ok(redis) => held.push(redis),
            Err(error) => {
                assert!(error.contains("max number of clients"), "{error}");
                return held;
            }
        }
        assert!(held.len() <= CLIENT_PERMITS);
    }
}

/// Reads until the node closes the connection, and returns the number of bytes received.
fn read_until_closed(mut stream: TcpStream) -> usize {
    let mut received = Vec::new();
    if let Err(error) = stream.read_to_end(&mut received) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the connection stayed open");
    }
    received.len()
}

#[test]
#[ignore = "make test-all"]
fn unauthenticated_connections_are_closed_and_idle_clients_are_not() {
    let Cluster { server, .. } = &start(&WITH_TOKENS);
    let mut idle = log_in(server, "modest-token").unwrap();
    let mut reset = log_in(server, "modest-token").unwrap();
    reset.query("RESET").unwrap();
    let slow_body = "PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nha";
    let prefixes = ["", "PING\r\n", "*2\r\n$4\r\nAUTH", "GET /kv/a HT", slow_body];
    let mut waiting = vec![reset.0.into_inner()];
    for prefix in prefixes {
        let mut stream = connect(server.port).unwrap();
        stream.write_all(prefix.as_bytes()).unwrap();
        waiting.push(stream);
    }
    let http = |path| encode_request(server.port, "GET", path, &[], None);
    for flood in [b"a\n".to_vec(), b"HELLO\n".to_vec(), http("/kv/a"), http("/livez")] {
        let mut stream = connect(server.port).unwrap();
        // The node may close the connection before everything is sent.
        let _ = stream.write_all(&flood.repeat(50_000));
        assert!(read_until_closed(stream) < 128 << 10, "{}", flood.escape_ascii());
    }
    for stream in waiting {
        read_until_closed(stream);
    }
    assert_eq!(idle.query("PING").unwrap(), Value::Simple("PONG".into()));
}

#[test]
fn attackers_that_reconnect_do_not_lock_out_clients() {
    const ATTACKERS: usize = 2 * CLIENT_PERMITS;
    let Cluster { server, .. } = &start(&WITH_TOKENS);
    let mut idle = log_in(server, "modest-token").unwrap();
    let done = AtomicBool::new(false);
    let evictions = AtomicUsize::new(0);
    let attack = |prefix: &str| {
        while let Ok(mut stream) = connect(server.port)
            && !done.load(Relaxed)
        {
            let _ = stream.write_all(prefix.as_bytes());
            let _ = stream.read_to_end(&mut Vec::new());
            evictions.fetch_add(1, Relaxed);
        }
    };
    std::thread::scope(|scope| {
        for prefix in ["", "PING\r\n", "GET / HT"].into_iter().cycle().take(ATTACKERS) {
            scope.spawn(move || attack(prefix));
        }
        let client = scope.spawn(|| {
            wait_until("the node is evicting attackers", || {
                (evictions.load(Relaxed) > ATTACKERS).then_some(())
            });
            for round in 0..10 {
                server.get("/livez").assert_status(200);
                request_as(server, "modest-token", "PUT", &format!("/kv/{round}"), b"x").assert_status(201);
                log_in(server, "modest-token").unwrap();
            }
            assert_eq!(idle.query("PING").unwrap(), Value::Simple("PONG".into()));
        });
        let outcome = client.join();
        done.store(true, Relaxed);
        server.signal(rustix::process::Signal::KILL);
        outcome.unwrap();
    });
}

#[test]
fn silent_connections_do_not_lock_out_anyone_without_tokens() {
    let Cluster { server, env, .. } = &start(&[]);
    let _silent: Vec<_> = (0..4 * CLIENT_PERMITS).map(|_| connect(server.port).unwrap()).collect();
    server.get("/readyz").assert_status(200);
    server.put("a", "happy");
    env.join(server, &[]).assert_value("a", "happy");
}

#[test]
#[ignore = "make test-all"]
fn peers_and_health_checks_are_admitted_when_clients_hold_every_permit() {
    for args in [&WITH_TOKENS[..], &[]] {
        let cluster = start(args);
        let server = &cluster.server;
        let gateway = cluster.gateway();
        let env = &cluster.env;
        let mut held = Vec::new();
        if !args.is_empty() {
            held = take_all_permits(server, "greedy-token");
            // A single non-admin token cannot take all the permits.
            held.push(log_in(server, "modest-token").unwrap());
        }
        held.extend(take_all_permits(server, "admin-token"));
        assert!(held.len() > CLIENT_PERMITS - 10, "{} clients", held.len());
        for path in ["/health", "/livez", "/readyz", "/metrics"] {
            request_as(server, "admin-token", "GET", path, b"").assert_status(200);
        }
        // Forwarded requests, snapshot transfers and Raft messages all need new connections to the server, whose
        // client permits are all in use.
        request_as(gateway, "admin-token", "PUT", "/kv/a", b"happy").assert_status(201);
        let clone = env.join(server, args);
        assert_eq!(request_as(&clone, "admin-token", "GET", "/kv/a", b"").assert_status(200).text(), "happy");
        request_as(server, "admin-token", "GET", "/kv/a", b"").assert_problem(503, "overloaded");
        for redis in &mut held {
            assert_eq!(redis.query("GET a").unwrap(), Value::Bulk("happy".into()));
        }
        drop(held);
        wait_until("the permits are free again", || log_in(server, "admin-token").ok());
    }
}

#[test]
#[ignore = "make test-all"]
fn unread_replies_of_one_token_leave_memory_for_others() {
    let Cluster { server, .. } = &start(&WITH_TOKENS);
    request_as(server, "modest-token", "PUT", "/kv/big", &[b'x'; 60_000]).assert_status(201);
    let metrics = || request_as(server, "admin-token", "GET", "/metrics", b"").text();
    // Each connection asks for 15 MB; together that is well over the budget of 256 MiB.
    let mut greedy = Vec::new();
    for _ in 0..40 {
        let mut redis = log_in(server, "greedy-token").unwrap();
        redis.send(&redis_client::encode_command(&["GET", "big"]).repeat(250)).unwrap();
        // Replies have started to arrive, or the connection was closed.
        let _ = redis.0.get_ref().peek(&mut [0]);
        greedy.push(redis);
        let held = counter(&metrics(), r#"catstore_pool_used{pool="replies"}"#);
        // A tenant's share is three quarters.
        assert!(held <= f64::from(192 << 20), "one token holds {held} bytes");
    }
    request_as(server, "modest-token", "PUT", "/kv/other", &vec![b'x'; 3 << 20]).assert_status(201);
}

#[test]
fn accepted_connections_have_a_keepalive_timer() {
    let Cluster { server, .. } = &Cluster::start();
    let redis = log_in(server, "any").unwrap();
    let client_port = redis.0.get_ref().local_addr().unwrap().port();
    let ends = [server.port, client_port].map(|port| format!("0100007F:{port:04X}"));
    wait_until("the node's end of the connection has a keepalive timer", || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let mut rows = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        // The sixth column names the pending timer; 2 is keepalive.
        rows.any(|row| row[1..3] == ends && row[5].starts_with("02:")).then_some(())
    });
}
