//! Malformed and abusive RESP input gets a clear error or a closed connection, uses bounded memory, and does
//! not affect other clients.

use catstore_harness::http_client::{encode_request as http_request, read_reply};
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Cluster, Node, anon_rss_bytes};
use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

/// Maximum memory a node may use, regardless of the sizes that clients declare or request.
const MEMORY_LIMIT: u64 = 500 << 20;

/// Asserts that another client is served promptly, that no stray key was stored, and that memory is bounded.
#[track_caller]
fn assert_unaffected(scenario: &str, node: &Node) {
    let mut other = Redis::connect(node.port).unwrap();
    let start = Instant::now();
    assert_eq!(other.query("SET other happy").unwrap(), Value::Simple("OK".into()), "{scenario}");
    assert_eq!(other.query("GET other").unwrap(), Value::Bulk(b"happy".into()), "{scenario}");
    assert_eq!(other.query("DBSIZE").unwrap(), Value::Integer(1), "{scenario}");
    assert!(
        start.elapsed() < Duration::from_secs(20),
        "{scenario}: another client waited {:?}",
        start.elapsed()
    );
    let memory = anon_rss_bytes(node.pid());
    assert!(memory < MEMORY_LIMIT, "{scenario}: {} MiB", memory >> 20);
}

/// Asserts that the node sends only errors and then closes the connection. Returns the first error.
#[track_caller]
fn assert_closed(scenario: &str, mut connection: Redis) -> String {
    let mut reply = Vec::new();
    match connection.0.read_to_end(&mut reply) {
        Ok(_) => {}
        // The node closed the connection with unread input.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
        Err(error) => panic!("{scenario}: the connection stays open: {error}"),
    }
    let reply = String::from_utf8_lossy(&reply).into_owned();
    assert!(reply.lines().all(|line| line.starts_with('-')), "{scenario}: {reply}");
    reply.lines().next().unwrap_or_default().to_owned()
}

#[test]
#[ignore = "make test-all"]
fn malformed_input_is_rejected_without_affecting_other_clients() {
    let cluster = Cluster::start();
    for (name, node) in [("server", &cluster.server), ("gateway", cluster.gateway())] {
        println!("testing the {name}");
        check_invalid_lengths(node);
        check_unterminated_lines(node);
        check_many_arguments(node);
        check_mixed_protocols(node);
        check_binary_keys(node);
        check_unread_pipeline(node);
    }
}

fn check_invalid_lengths(node: &Node) {
    for (bytes, error) in [
        ("*3000000000\r\n", "invalid multibulk length"),
        ("*1\r\n$9223372036854775807\r\n", "invalid bulk length"),
        ("*3\r\n$3\r\nSET\r\n$1\r\nA\r\n$-1\r\n", "invalid bulk length"),
        ("*2\r\n$3\r\nGET\r\n:1\r\n", "expected '$', got ':'"),
        ("SET A \"happy\r\n", "unbalanced quotes in request"),
    ] {
        let mut connection = Redis::connect(node.port).unwrap();
        connection.send(bytes.as_bytes()).unwrap();
        assert_eq!(assert_closed(bytes, connection), format!("-ERR Protocol error: {error}"), "{bytes:?}");
    }
    // A bulk string longer than its declared length. Redis would store the prefix and parse the rest as a
    // command.
    let mut connection = Redis::connect(node.port).unwrap();
    connection.send(b"*3\r\n$3\r\nSET\r\n$1\r\nA\r\n$1\r\nvalue\r\n").unwrap();
    assert_closed("bulk string longer than declared", connection);
    assert_unaffected("invalid lengths", node);
}

fn check_unterminated_lines(node: &Node) {
    for start in ["", "*", "*1\r\n$", "PING x"] {
        let mut connection = Redis::connect(node.port).unwrap();
        connection.send(start.as_bytes()).unwrap();
        let line = vec![b'1'; 1 << 20];
        // The node must close the connection instead of buffering an unbounded line.
        let sent = (0..1000).take_while(|_| connection.send(&line).is_ok()).count();
        assert!(sent < 1000, "{start:?}: the node read the entire line");
        assert_closed(start, connection);
    }
    assert_unaffected("unterminated lines", node);
}

fn check_many_arguments(node: &Node) {
    let mut connection = Redis::connect(node.port).unwrap();
    // The node may reject this many arguments without reading them all.
    let _ = connection.send(&encode_command(&vec!["EXISTS"; 100_000]));
    match connection.read() {
        Ok(Value::Error(text)) => assert!(text.len() < 1000, "{} bytes", text.len()),
        Ok(value) => assert_eq!(value, Value::Integer(0)),
        Err(error) => assert_ne!(error.kind(), ErrorKind::WouldBlock, "no reply"),
    }
    assert_unaffected("many arguments", node);
}

/// Checks that the node resists a cross-protocol attack, in which a web page makes a browser send Redis commands in
/// the body of a form.
fn check_mixed_protocols(node: &Node) {
    let evil = encode_command(&["SET", "evil", "1"]);
    let mut connection = Redis::connect(node.port).unwrap();
    assert_eq!(connection.query("PING").unwrap(), Value::Simple("PONG".into()));
    connection.send(&http_request(node.port, "POST", "/kv/evil", &[], Some(&evil))).unwrap();
    assert_closed("HTTP request on a Redis connection", connection);
    let mut connection = Redis::connect(node.port).unwrap();
    connection.send(&http_request(node.port, "GET", "/health", &[], None)).unwrap();
    read_reply(&mut connection.0, false).unwrap().assert_status(200);
    connection.send(&evil).unwrap();
    if let Ok(reply) = read_reply(&mut connection.0, false) {
        reply.assert_status(400);
    }
    assert_unaffected("mixed protocols", node);
}

fn check_binary_keys(node: &Node) {
    let every_byte: Vec<u8> = (0..=255).collect();
    let mut connection = Redis::connect(node.port).unwrap();
    let mut call = |args: &[&[u8]]| {
        connection.send(&encode_command(args)).unwrap();
        connection.read().unwrap()
    };
    for key in [&every_byte[..], b"*1\r\n$4\r\nPING\r\n", b"\0", b"{}x", &[b'k'; 16 << 10]] {
        assert_eq!(call(&[b"SET", key, &every_byte]), Value::Simple("OK".into()));
        assert_eq!(call(&[b"GET", key]), Value::Bulk(every_byte.clone()));
        node.assert_value(key, &every_byte);
        assert_eq!(call(&[b"DEL", key]), Value::Integer(1));
    }
    assert!(matches!(call(&[b"SET", &[b'k'; 16385], b"v"]), Value::Error(_)));
}

/// Checks that a client that sends a long pipeline before reading does not deadlock, and that the memory used for
/// its buffered replies is bounded.
fn check_unread_pipeline(node: &Node) {
    const COUNT: usize = 20_000;
    let mut connection = Redis::connect(node.port).unwrap();
    let value = vec![b'v'; 64 << 10];
    connection.send(&encode_command(&[&b"SET"[..], b"other", &value])).unwrap();
    assert_eq!(connection.read().unwrap(), Value::Simple("OK".into()));
    connection.send(&encode_command(&["GET", "other"]).repeat(COUNT)).unwrap();
    assert!(anon_rss_bytes(node.pid()) < MEMORY_LIMIT, "{} MiB", anon_rss_bytes(node.pid()) >> 20);
    for number in 0..COUNT {
        match connection.read().unwrap() {
            Value::Bulk(bytes) => assert!(bytes == value, "reply {number}"),
            Value::Error(_) => {}
            reply => panic!("reply {number}: {reply:?}"),
        }
    }
    assert_unaffected("a long pipeline", node);
}

/// A connection that stalls in the middle of a command is closed. One that is idle between commands stays
/// open.
#[test]
#[ignore = "make test-all"]
fn incomplete_commands_time_out_and_use_bounded_memory() {
    let cluster = Cluster::start();
    let node = &cluster.server;
    let mut stalled = Vec::new();
    for partial_command in ["*3\r\n$3\r\nSET\r\n$1\r\nA\r\n$1000000000\r\n", "*1000000\r\n$3\r\nDEL\r\n"] {
        for _ in 0..100 {
            let mut connection = Redis::connect(node.port).unwrap();
            connection.send(partial_command.as_bytes()).unwrap();
            stalled.push(connection);
        }
        assert_unaffected(partial_command, node);
    }
    let mut idle = Redis::connect(node.port).unwrap();
    assert_eq!(idle.query("PING").unwrap(), Value::Simple("PONG".into()));
    stalled.into_iter().for_each(|connection| drop(assert_closed("incomplete command", connection)));
    assert_eq!(idle.query("PING").unwrap(), Value::Simple("PONG".into()), "an idle client was disconnected");
}
