//! "Somebody sends rubbish to the Redis port and it falls over." Whatever comes gets a clear error or a closed
//! connection, in bounded memory, and nobody else notices.

use crate::common::http_client::{encode_request as http_request, read_reply};
use crate::common::redis_client::{Redis, Value, encode_command};
use crate::common::{Cluster, Node, anon_rss_bytes};
use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

/// What a node may need, whatever is promised or asked for.
const BOUND: u64 = 500 << 20;

/// Somebody else writes and reads through the node, soon; there is no key but theirs; and memory is bounded.
#[track_caller]
fn unnoticed(what: &str, node: &Node) {
    let (mut other, start) = (Redis::connect(node.port).unwrap(), Instant::now());
    assert_eq!(other.query("SET other happy").unwrap(), Value::Simple("OK".into()), "{what}");
    assert_eq!(other.query("GET other").unwrap(), Value::Bulk(b"happy".into()), "{what}");
    assert_eq!(other.query("DBSIZE").unwrap(), Value::Integer(1), "{what}");
    assert!(start.elapsed() < Duration::from_secs(20), "{what}: others waited {:?}", start.elapsed());
    let memory = anon_rss_bytes(node.pid());
    assert!(memory < BOUND, "{what}: {} MiB", memory >> 20);
}

/// Asserts that the node says nothing but errors, and closes the connection. Gives the first error.
#[track_caller]
fn closed(what: &str, mut connection: Redis) -> String {
    let mut answer = Vec::new();
    match connection.0.read_to_end(&mut answer) {
        Ok(_) => {}
        // It closed before it had read all that was sent.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
        Err(error) => panic!("{what}: the connection stays open: {error}"),
    }
    let answer = String::from_utf8_lossy(&answer).into_owned();
    assert!(answer.lines().all(|line| line.starts_with('-')), "{what}: {answer}");
    answer.lines().next().unwrap_or_default().to_owned()
}

#[test]
fn rubbish_is_refused_and_nobody_else_notices() {
    let cluster = Cluster::start();
    for (name, node) in [("worker", &cluster.worker), ("master", &cluster.master)] {
        println!("at the {name}");
        wrong_lengths(node);
        lines_without_end(node);
        many_words(node);
        the_other_protocol(node);
        keys_of_any_bytes(node);
        a_pipeline_that_is_read_late(node);
    }
}

fn wrong_lengths(node: &Node) {
    for (bytes, error) in [
        ("*3000000000\r\n", "invalid multibulk length"),
        ("*1\r\n$9223372036854775807\r\n", "invalid bulk length"),
        ("*3\r\n$3\r\nSET\r\n$1\r\nA\r\n$-1\r\n", "invalid bulk length"),
        ("*2\r\n$3\r\nGET\r\n:1\r\n", "expected '$', got ':'"),
        ("SET A \"happy\r\n", "unbalanced quotes in request"),
    ] {
        let mut connection = Redis::connect(node.port).unwrap();
        connection.send(bytes.as_bytes()).unwrap();
        assert_eq!(closed(bytes, connection), format!("-ERR Protocol error: {error}"), "{bytes:?}");
    }
    // A value that is longer than it says. (Redis stores its beginning, and takes the rest for a command.)
    let mut connection = Redis::connect(node.port).unwrap();
    connection.send(b"*3\r\n$3\r\nSET\r\n$1\r\nA\r\n$1\r\nvalue\r\n").unwrap();
    closed("a value that is longer than it says", connection);
    unnoticed("wrong lengths", node);
}

fn lines_without_end(node: &Node) {
    for start in ["", "*", "*1\r\n$", "PING x"] {
        let mut connection = Redis::connect(node.port).unwrap();
        connection.send(start.as_bytes()).unwrap();
        let line = vec![b'1'; 1 << 20];
        // It need not read more than it can judge.
        let sent = (0..1000).take_while(|_| connection.send(&line).is_ok()).count();
        assert!(sent < 1000, "{start:?}: all of it was read");
        closed(start, connection);
    }
    unnoticed("lines without end", node);
}

fn many_words(node: &Node) {
    let mut connection = Redis::connect(node.port).unwrap();
    // A node may refuse so many words, and need not read them to the end.
    let _ = connection.send(&encode_command(&vec!["EXISTS"; 100_000]));
    match connection.read() {
        Ok(Value::Error(text)) => assert!(text.len() < 1000, "{} bytes", text.len()),
        Ok(value) => assert_eq!(value, Value::Integer(0)),
        Err(error) => assert_ne!(error.kind(), ErrorKind::WouldBlock, "no answer"),
    }
    unnoticed("many words", node);
}

/// As a page in a browser would make a form carry commands.
fn the_other_protocol(node: &Node) {
    let evil = encode_command(&["SET", "evil", "1"]);
    let mut connection = Redis::connect(node.port).unwrap();
    assert_eq!(connection.query("PING").unwrap(), Value::Simple("PONG".into()));
    connection.send(&http_request(node.port, "POST", "/kv/evil", &[], Some(&evil))).unwrap();
    closed("HTTP within Redis", connection);
    let mut connection = Redis::connect(node.port).unwrap();
    connection.send(&http_request(node.port, "GET", "/health", &[], None)).unwrap();
    read_reply(&mut connection.0, false).unwrap().assert_status(200);
    connection.send(&evil).unwrap();
    if let Ok(reply) = read_reply(&mut connection.0, false) {
        reply.assert_status(400);
    }
    unnoticed("the other protocol", node);
}

fn keys_of_any_bytes(node: &Node) {
    let every_byte: Vec<u8> = (0..=255).collect();
    let mut connection = Redis::connect(node.port).unwrap();
    let mut ask = |words: &[&[u8]]| {
        connection.send(&encode_command(words)).unwrap();
        connection.read().unwrap()
    };
    for key in [&every_byte[..], b"*1\r\n$4\r\nPING\r\n", b"\0", b"{}x", &[b'k'; 4096]] {
        assert_eq!(ask(&[b"SET", key, &every_byte]), Value::Simple("OK".into()));
        assert_eq!(ask(&[b"GET", key]), Value::Bulk(every_byte.clone()));
        node.assert_value(key, &every_byte);
        assert_eq!(ask(&[b"DEL", key]), Value::Integer(1));
    }
    assert!(matches!(ask(&[b"SET", &[b'k'; 4097], b"v"]), Value::Error(_)));
}

/// A client that writes a long pipeline before it reads: it does not stall, and what its answers need is bounded.
fn a_pipeline_that_is_read_late(node: &Node) {
    const COUNT: usize = 20_000;
    let mut connection = Redis::connect(node.port).unwrap();
    let value = vec![b'v'; 64 << 10];
    connection.send(&encode_command(&[&b"SET"[..], b"other", &value])).unwrap();
    assert_eq!(connection.read().unwrap(), Value::Simple("OK".into()));
    connection.send(&encode_command(&["GET", "other"]).repeat(COUNT)).unwrap();
    assert!(anon_rss_bytes(node.pid()) < BOUND, "{} MiB", anon_rss_bytes(node.pid()) >> 20);
    for number in 0..COUNT {
        match connection.read().unwrap() {
            Value::Bulk(bytes) => assert!(bytes == value, "answer {number}"),
            Value::Error(_) => {}
            answer => panic!("answer {number}: {answer:?}"),
        }
    }
    unnoticed("a long pipeline", node);
}

/// Whoever stops within a command does not keep the connection for ever; whoever is between two may.
#[test]
fn much_is_promised_and_nothing_sent() {
    let cluster = Cluster::start();
    let node = &cluster.worker;
    let mut waiting = Vec::new();
    for promise in ["*3\r\n$3\r\nSET\r\n$1\r\nA\r\n$1000000000\r\n", "*1000000\r\n$3\r\nDEL\r\n"] {
        for _ in 0..100 {
            let mut connection = Redis::connect(node.port).unwrap();
            connection.send(promise.as_bytes()).unwrap();
            waiting.push(connection);
        }
        unnoticed(promise, node);
    }
    let mut idle = Redis::connect(node.port).unwrap();
    assert_eq!(idle.query("PING").unwrap(), Value::Simple("PONG".into()));
    waiting.into_iter().for_each(|connection| drop(closed("a promise", connection)));
    assert_eq!(idle.query("PING").unwrap(), Value::Simple("PONG".into()), "an idle client was cut off");
}
