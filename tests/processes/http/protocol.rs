//! HTTP/1.1 framing and connection handling, problem documents, and the `Catstore-Cluster` check.

use catstore_harness::http_client::{Session, connect, read_line, read_reply};
use catstore_harness::{Cluster, Node, Reply, TestEnv, counter, wait_until};
use std::io::{BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

const GET: &str = "GET /cluster HTTP/1.1\r\nHost: localhost\r\n\r\n";
const PUT: &str = "PUT /kv/A HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nhappy";
const CHUNKED: &str =
    "PUT /kv/A HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhappy\r\n0\r\n\r\n";

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(node: &Node, text: &str) -> Connection {
        let mut connection = Connection(BufReader::new(connect(node.port).unwrap()));
        connection.send(text);
        connection
    }

    fn send(&mut self, text: &str) {
        self.0.get_mut().write_all(text.as_bytes()).unwrap();
    }

    fn reply(&mut self) -> Reply {
        read_reply(&mut self.0, false).unwrap()
    }

    fn assert_closed(mut self) {
        let mut rest = String::new();
        self.0.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "");
    }
}

#[test]
fn errors_are_problem_documents_with_specific_codes() {
    let env = TestEnv::new();
    let master = env.master();
    let long_key = format!("/put/{}/x", "k".repeat(16_385));
    for (path, status, code) in [
        ("/nothing", 404, "not_found"),
        ("/get/", 400, "key_empty"),
        ("/put//x", 400, "key_empty"),
        (&long_key, 400, "key_too_long"),
        ("/get/A", 503, "no_workers"),
        ("/kv?prefix=a", 503, "no_workers"),
        ("/put/A/happy", 503, "no_workers"),
        ("/clear/0", 503, "no_workers"),
        ("/put_file/A/cat.jpg", 409, "conflict"),
        ("/worker", 404, "not_found"),
        ("/worker/0", 409, "conflict"),
        ("/close/0", 409, "conflict"),
    ] {
        let reply = master.get(path).assert_problem(status, code);
        assert_eq!(reply.header("x-content-type-options"), Some("nosniff"));
    }
    let malformed = "/get/%zz /get/a/b /kv?group=1 /put/A /put/A/b? /put/A/b?c=d /put/A/b?ttl=0 \
        /get/A?consistency=no /delete/A? /kv/A?upload= /kv?limit=0 /kv?limit=10001 /kv?values=yes /clear/x \
        /close/-1 /worker/99999999999 /cluster?x=1";
    for path in malformed.split(' ') {
        assert_eq!(master.get(path).error_code(), "bad_request", "{path}");
    }
    for header in [("If-Match", "7"), ("Catstore-Request-Id", "a b"), ("Catstore-Deadline", "soon")] {
        master.request("PUT", "/kv/A", &[header], Some(b"x")).assert_problem(400, "bad_request");
    }
    for (method, status) in [("OPTIONS", 204), ("HEAD", 405), ("BREW", 405)] {
        let reply = master.request(method, "/put/A/x", &[], None).assert_status(status);
        assert_eq!(reply.header("allow"), Some("GET, PUT, POST, OPTIONS"));
    }
}

#[test]
#[ignore = "make test-all"]
fn request_for_another_cluster_is_rejected() {
    let cluster = Cluster::start();
    let server = &cluster.server;
    let gateway = cluster.gateway();
    let id = gateway.get("/cluster").json()["cluster"].as_str().unwrap().to_owned();
    let own = ("Catstore-Cluster", id.as_str());
    let other = ("Catstore-Cluster", "other");
    for node in [server, gateway] {
        for headers in [&[other][..], &[own, other]] {
            for path in ["/put/A/x", "/kv/A", "/health"] {
                let reply = node.request("GET", path, headers, None).assert_problem(503, "wrong_cluster");
                assert_eq!(reply.header("catstore-cluster"), Some(id.as_str()));
            }
        }
        assert!(
            node.request("GET", "/kv/A", &[own], None).assert_status(404).header("catstore-epoch").is_some()
        );
        assert_eq!(node.get("/kv/A").header("catstore-cluster"), None);
    }
}

#[test]
fn pipelines_and_connection_options_are_handled() {
    let Cluster { server, .. } = &Cluster::start();
    let mut pipeline = Connection::open(server, &[GET, PUT, CHUNKED, GET, "cat\r\n\r\n"].concat());
    assert_eq!([(); 5].map(|()| pipeline.reply().status), [200, 201, 200, 200, 400]);
    pipeline.assert_closed();

    let mut old = Connection::open(server, "GET /cluster HTTP/1.0\r\n\r\n");
    old.reply().assert_status(200);
    old.assert_closed();
    let mut half_closed = Connection::open(server, GET);
    half_closed.0.get_ref().shutdown(Shutdown::Write).unwrap();
    half_closed.reply().assert_status(200);
    half_closed.assert_closed();

    // A rejected request whose body never ends must not keep the connection open.
    for framing in ["Content-Length: 1000\r\n\r\nhap", "Transfer-Encoding: chunked\r\n\r\n5\r\nhap"] {
        let mut connection =
            Connection::open(server, &format!("POST /cat HTTP/1.1\r\nHost: localhost\r\n{framing}"));
        connection.reply().assert_status(404);
        connection.0.get_ref().shutdown(Shutdown::Write).unwrap();
        connection.assert_closed();
    }
}

#[test]
fn offers_to_upgrade_leave_the_connection_open() {
    let Cluster { server, .. } = &Cluster::start();
    let mut connection = Connection::open(server, "");
    // The value looks like a header, and must stay as it is.
    let value = "\r\nConnection: Upgrade\r\n\r\n";
    for offer in [
        "Connection: Upgrade, HTTP2-Settings\r\nHTTP2-Settings: AAEAAEAA\r\nUpgrade: h2c",
        "upgrade: h2c\r\nconnection: keep-alive,upgrade",
    ] {
        let head = format!("/kv/A HTTP/1.1\r\nHost: localhost\r\n{offer}\r\n");
        connection.send(&format!("PUT {head}Content-Length: {}\r\n\r\n{value}", value.len()));
        assert!(matches!(connection.reply().status, 200 | 201));
        connection.send(&format!(
            "PUT {head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{value}\r\n0\r\n\r\n",
            value.len()
        ));
        connection.reply().assert_status(200);
        connection.send(&format!("GET {head}\r\n"));
        assert_eq!(connection.reply().text(), value);
    }
    connection
        .send("GET /kv/A HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
    assert_eq!(connection.reply().text(), value);
}

#[test]
fn refused_upload_is_not_told_to_continue() {
    let Cluster { server, .. } = &Cluster::start();
    for (path, length, status) in
        [("/kv/A", 1u64 << 50, "413"), ("/kv/A?ttl=0", 5, "400"), ("/cat", 5, "404")]
    {
        let head = format!("PUT {path} HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\n");
        let mut connection = Connection::open(server, &format!("{head}Content-Length: {length}\r\n\r\n"));
        assert_eq!(read_line(&mut connection.0).unwrap().split(' ').nth(1), Some(status), "{path}");
    }
}

#[test]
fn expect_100_continue_gets_an_interim_response() {
    let Cluster { server, .. } = &Cluster::start();
    let head = "PUT /kv/A HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n";
    let mut connection = Connection::open(server, head);
    assert_eq!([(); 2].map(|()| read_line(&mut connection.0).unwrap()), ["HTTP/1.1 100 Continue", ""]);
    connection.send("happy");
    connection.reply().assert_status(201);
    connection.send("GET /kv/A HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert_eq!(connection.reply().text(), "happy");
}

#[test]
#[ignore = "make test-all"]
fn slow_requests_time_out_and_abandoned_ones_are_released() {
    let env = TestEnv::new();
    let server = env.server(&[]);
    let open_connections = || counter(&server.get("/metrics").text(), "catstore_open_connections");
    let slow = ["G", "\r\n", &GET[..30], &PUT[..PUT.len() - 2]].map(|start| Connection::open(&server, start));
    for start in ["", &GET[..10], GET, &PUT[..PUT.len() - 2]] {
        drop(Connection::open(&server, start));
    }
    for mut connection in slow {
        connection.reply().assert_status(408);
    }
    wait_until("only the connection for the metrics request is open", || {
        (open_connections() == 1.0).then_some(())
    });
}

#[test]
fn pipelined_requests_are_framed_one_by_one_and_none_runs_after_a_close() {
    let cluster = Cluster::start();
    let mut rng = catstore_harness::Rng::from_env();
    let mut other = Session::new(cluster.server.port);
    for round in 0..40 {
        let last = rng.below(4);
        let mut kinds = Vec::new();
        let mut text = String::new();
        for index in 0..5 {
            let kind = rng.below(4) as usize;
            let close = if index == last { "Connection: close\r\n" } else { "" };
            let (method, rest) = [
                ("PUT", "Content-Length: 5\r\n\r\n\r\n\r\nx"),
                ("PUT", "Transfer-Encoding: chunked\r\n\r\n5\r\n\r\n\r\nx\r\n0\r\n\r\n"),
                ("HEAD", "\r\n"),
                ("GET", "\r\n"),
            ][kind];
            text += &format!("{method} /kv/{round}-{index} HTTP/1.1\r\nHost: localhost\r\n{close}{rest}");
            kinds.push(method);
        }
        let (first, second) = text.split_at(rng.below(text.len() as u64) as usize);
        let mut connection = Connection::open(&cluster.server, first);
        let _ = connection.0.get_mut().write_all(second.as_bytes());
        for (index, method) in (0..).zip(kinds) {
            if index <= last {
                let reply = read_reply(&mut connection.0, method == "HEAD").expect(&text);
                assert_eq!(reply.status, if method == "PUT" { 201 } else { 404 }, "{text}");
                assert_eq!(reply.header("connection") == Some("close"), index == last, "{text}");
            } else {
                let _ = connection.0.read_to_end(&mut Vec::new());
            }
            let stored = other.request("GET", &format!("/kv/{round}-{index}"), &[], None);
            assert_eq!(stored.text() == "\r\n\r\nx", method == "PUT" && index <= last, "{index} of {text}");
        }
    }
}

#[test]
fn chunked_body_arrives_whatever_its_lines_and_packets() {
    let cluster = Cluster::start();
    let mut rng = catstore_harness::Rng::from_env();
    let mut reader = Session::new(cluster.server.port);
    let mut connection = Connection::open(&cluster.server, "");
    connection.0.get_mut().set_nodelay(true).unwrap();
    for round in 0..60 {
        let mut value = String::new();
        let mut text =
            format!("PUT /kv/{round} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n");
        for _ in 0..rng.below(5) {
            let chunk =
                String::from_iter((0..=rng.below(3)).map(|_| ["a", "\n", "\r\n"][rng.below(3) as usize]));
            text += &format!("{:x}\r\n{chunk}\r\n", chunk.len());
            value += &chunk;
        }
        text += "0\r\n\r\n";
        let (first, second) = text.split_at(text.len() - rng.below(25) as usize);
        connection.send(first);
        std::thread::sleep(std::time::Duration::from_millis(2));
        connection.send(second);
        assert_eq!(connection.reply().status, 201, "{first:?} {second:?}");
        assert_eq!(reader.request("GET", &format!("/kv/{round}"), &[], None).text(), value);
    }
}

#[test]
fn every_precondition_is_honored_or_refused() {
    const PAST: &str = "Sat, 01 Jan 2000 00:00:00 GMT";
    const FUTURE: &str = "Fri, 01 Jan 2100 00:00:00 GMT";
    let cluster = Cluster::start();
    let mut session = Session::new(cluster.server.port);
    session.request("PUT", "/kv/a", &[], Some(b"value"));
    let read = session.request("GET", "/kv/a", &[], None);
    let [tag, date] = ["etag", "last-modified"].map(|name| read.header(name).unwrap());
    let weak = format!("W/{tag}");
    for (method, path, headers, status) in [
        ("GET", "/kv/a", &[("If-Unmodified-Since", PAST)][..], 412),
        ("GET", "/kv/a", &[("If-Unmodified-Since", date)], 200),
        ("GET", "/kv/a", &[("If-Unmodified-Since", PAST), ("If-Match", tag)], 200),
        ("GET", "/kv/a", &[("If-Modified-Since", FUTURE)], 304),
        ("GET", "/kv/a", &[("If-Modified-Since", date)], 200),
        ("GET", "/kv/a", &[("If-Modified-Since", FUTURE), ("If-None-Match", "\"0\"")], 200),
        ("GET", "/kv/a", &[("If-Match", &weak)], 412),
        ("GET", "/kv/a", &[("If-None-Match", &format!("\"0\", {weak}"))], 304),
        ("GET", "/kv/a", &[("If-Range", date), ("Range", "bytes=1-")], 200),
        ("GET", "/kv/a", &[("If-Range", tag), ("Range", "bytes=1-")], 206),
        ("GET", "/kv", &[("If-Match", tag)], 400),
        ("PUT", "/kv/a", &[("If-Unmodified-Since", PAST)], 400),
        ("PUT", "/kv/a", &[("If-Match", tag), ("If-Match", "\"0\"")], 400),
        ("PUT", "/kv/a?upload=u&part=0", &[("If-Match", "\"0\"")], 400),
        ("DELETE", "/kv/a", &[("If-Unmodified-Since", PAST)], 400),
        ("DELETE", "/kv?prefix=a", &[("If-Unmodified-Since", PAST)], 400),
        ("POST", "/flush", &[("If-None-Match", "*")], 400),
    ] {
        let reply = session.request(method, path, headers, (method == "PUT").then_some(b"other"));
        assert_eq!(reply.status, status, "{method} {path} {headers:?}");
    }
    assert_eq!(session.request("GET", "/kv/a", &[], None).text(), "value");
}

#[test]
fn a_plus_is_a_space_only_in_a_query() {
    let cluster = Cluster::start();
    let mut session = Session::new(cluster.server.port);
    for path in ["/kv/a+b", "/kv/a%20b"] {
        session.request("PUT", path, &[], Some(b"x")).assert_status(201);
    }
    for (prefix, key) in [("a+", "a b"), ("a%2B", "a+b")] {
        assert_eq!(
            session.request("GET", &format!("/kv?prefix={prefix}"), &[], None).json()["keys"][0]["key"],
            key
        );
    }
}

#[test]
fn a_command_returns_all_that_it_removes_or_is_refused() {
    let cluster = Cluster::start();
    let mut redis = catstore_harness::redis_client::Redis::connect(cluster.server.port).unwrap();
    let value = "x".repeat(3 << 19);
    redis.call(&["RPUSH", "list", &value]);
    redis.call(&["SET", "string", &value]);
    redis.call(&["SET", "short", "x"]);
    let mut session = Session::new(cluster.server.port);
    let mut run = |line: &str| {
        let body = serde_json::json!({ "args": Vec::from_iter(line.split(' ')) }).to_string();
        session.request("POST", "/command", &[], Some(body.as_bytes())).json()["reply"].take()
    };
    assert!(run("LPOP list") == *value);
    assert_eq!(run("GETDEL short"), "x");
    for line in ["GETDEL string", "GETSET string y", "SET string y GET", "GETEX string PXAT 1"] {
        assert!(run(line)["error"].as_str().unwrap().contains("too large"), "{line}");
    }
    assert!(redis.call(&["GET", "string"]).text() == value);
}
