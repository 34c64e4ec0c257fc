//! Malformed and abusive HTTP requests get a clear error, change nothing, and do not affect other clients.

use catstore_harness::http_client::{connect, encode_request, read_reply};
use catstore_harness::{Cluster, Node, Session, listed_keys, rss_bytes, wait_until};
use rustix::process::{Resource, getrlimit};
use std::io::{BufReader, ErrorKind, Write};
use std::net::Shutdown;

#[test]
#[ignore = "make test-all"]
fn malformed_requests_are_rejected_and_change_nothing() {
    let cluster = Cluster::start();
    for (name, node) in [("server", &cluster.server), ("gateway", cluster.gateway())] {
        println!("testing the {name}");
        check_invalid_api_requests(node);
        check_invalid_http(node);
        check_foreign_hosts(node);
        check_oversized_headers(node);
        assert!(
            listed_keys(&node.get("/kv").assert_status(200).json()).is_empty(),
            "a malformed request stored a key"
        );
        assert!(rss_bytes(node.pid()) < 300 << 20, "{} bytes resident", rss_bytes(node.pid()));
    }
}

fn check_invalid_api_requests(node: &Node) {
    node.get("/cat").assert_problem(404, "not_found");
    node.request("PATCH", "/kv/A", &[], Some(b"x")).assert_problem(405, "method_not_allowed");
    for path in ["/kv/%zz", "/kv/A%4", "/put/A/100%", "/kv?prefix=%zz"] {
        node.get(path).assert_problem(400, "bad_request");
    }
    for body in ["", "{\"ops\":7}", "{\"ops\":[{\"op\":\"fly\",\"key\":\"A\"}]}", &"[".repeat(200_000)] {
        node.request("POST", "/batch", &[], Some(body.as_bytes())).assert_problem(400, "bad_request");
    }
}

/// Checks that the node answers invalid HTTP with a 4xx status or closes the connection.
fn check_invalid_http(node: &Node) {
    let put = "PUT /kv/A HTTP/1.1\r\nHost: 127.0.0.1\r\n";
    let batch = "{\"ops\":[{\"op\":\"put\",\"key\":\"A\",\"value\":\"v\"}]}";
    for text in [
        "GET /kv/A\r\n\r\n".to_owned(),
        "GET /kv/A HTTP/9.9\r\nHost: 127.0.0.1\r\n\r\n".to_owned(),
        "GET /kv/A HTTP/1.1\r\nHo st: 127.0.0.1\r\n\r\n".to_owned(),
        format!("{put}Content-Length: -1\r\n\r\nv"),
        format!("{put}Content-Length: 1\r\nContent-Length: 2\r\n\r\nvv"),
        format!("{put}Transfer-Encoding: chunked\r\n\r\nzz\r\nhappy\r\n0\r\n\r\n"),
        format!("{put}Transfer-Encoding: cat\r\n\r\nv"),
        // Truncated bodies must not be stored.
        format!("{put}Content-Length: 10\r\n\r\nnine byte"),
        format!("{put}Content-Length: 1048576\r\n\r\n{}", "v".repeat(1 << 19)),
        format!("{put}Transfer-Encoding: chunked\r\n\r\n5\r\nhappy\r\n"),
        format!("POST /batch HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 99\r\n\r\n{batch}"),
    ] {
        let mut stream = connect(node.port).unwrap();
        stream.write_all(text.as_bytes()).unwrap();
        let _ = stream.shutdown(Shutdown::Write);
        if let Ok(reply) = read_reply(&mut BufReader::new(stream), false) {
            assert!(
                (400..500).contains(&reply.status),
                "{:?}: {}",
                &text[..text.len().min(200)],
                reply.status
            );
        }
    }
}

/// Checks that unknown host names are rejected, because they may belong to another site. The host in an absolute
/// URL takes precedence over the `Host` header (RFC 9112, section 3.2.2).
fn check_foreign_hosts(node: &Node) {
    let port = node.port;
    let send = |target: &str, hosts: &str| {
        node.send_raw(format!("GET {target} HTTP/1.1\r\n{hosts}\r\n").as_bytes()).expect("a reply")
    };
    let valid_host = format!("Host: 127.0.0.1:{port}\r\n");
    send("http://evil.example/put/A/evil", &valid_host).assert_problem(403, "forbidden");
    for hosts in [format!("{valid_host}Host: evil.example\r\n"), String::new()] {
        assert!((400..500).contains(&send("/put/A/evil", &hosts).status), "{hosts:?}");
    }
    send(&format!("http://127.0.0.1:{port}/put/A/new"), &valid_host).assert_status(200);
    node.send_raw(b"GET /delete/A HTTP/1.0\r\n\r\n").expect("a reply").assert_status(200);
}

fn check_oversized_headers(node: &Node) {
    let put = "PUT /kv/A HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 1\r\n";
    let many_headers: String =
        (0..20_000).map(|number| format!("X-{number}: cat, cat, and more cats\r\n")).collect();
    let large = "x".repeat(1 << 20);
    for text in [
        format!("{put}X-Large: {large}\r\n\r\nv"),
        format!("{put}{many_headers}\r\nv"),
        format!("GET /put/A/{large} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"),
    ] {
        // The reply may be lost if the node closes the connection while the client is still sending.
        if let Ok(reply) = node.send_raw(text.as_bytes()) {
            assert_eq!(reply.status, 431);
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn idle_connections_do_not_block_other_clients() {
    let cluster = Cluster::start();
    // Leave enough file descriptors for the other tests in this process.
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(20_000);
    let count = (limit as usize / 8).min(2_000);
    for node in [&cluster.server, cluster.gateway()] {
        let mut idle = Vec::new();
        for number in 0..count {
            let mut stream =
                connect(node.port).unwrap_or_else(|error| panic!("connection {number}: {error}"));
            // Half of the connections send nothing, and the other half stall in the middle of a body.
            if number % 2 == 0 {
                let _ = stream.write_all(&encode_request(
                    node.port,
                    "PUT",
                    "/kv/idle",
                    &[("Content-Length", "5")],
                    Some(b"ha"),
                ));
            }
            idle.push(stream);
        }
        // Each of these requests opens a new connection.
        (0..20).for_each(|number| drop(node.put("busy", number.to_string())));
        // A client that never finishes its body gets a timeout error or is disconnected. Later clients are
        // served.
        match read_reply(&mut BufReader::new(idle.swap_remove(0)), false) {
            Ok(reply) => assert_eq!(reply.error_code(), "request_timeout", "{}", reply.text()),
            Err(error) => {
                assert!(!matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{error}")
            }
        }
        Session::new(node.port).request("GET", "/kv/busy", &[], None).assert_status(200);
        drop(idle);
        let open_files = || std::fs::read_dir(format!("/proc/{}/fd", node.pid())).map_or(0, Iterator::count);
        wait_until("the connections are closed", || (open_files() < count / 2).then_some(()));
        assert_eq!(node.value("idle"), None);
    }
}
