//! The protocol of `GET /watch`: events, cursors, permissions, and the lifetime of a stream.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use catstore_harness::redis_client::Redis;
use catstore_harness::tenants::{ADMIN, READER, TENANT_READER, TenantCluster, Token};
use catstore_harness::watcher::EventStream;
use catstore_harness::{Cluster, Node, TestEnv, counter, wait_until};
use serde_json::{Value, json};
use std::io::ErrorKind;

/// Returns the name and data of the next event.
#[track_caller]
fn next(stream: &mut EventStream) -> (String, Value) {
    let event = stream.next_event();
    assert!(event.id.is_some(), "{event:?}");
    (event.name, event.data)
}

/// Asserts that the node ends the stream without sending any further changes.
#[track_caller]
fn assert_ends(stream: &mut EventStream) {
    wait_until("the stream ends", || match stream.read() {
        Ok(event) if event.name == "progress" => None,
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Some(()),
        other => panic!("{other:?}"),
    });
}

fn metric(node: &Node, name: &str) -> f64 {
    counter(&node.get("/metrics").text(), name)
}

#[test]
#[ignore = "make test-all"]
fn events_describe_changes_made_through_either_protocol() {
    let cluster = Cluster::start();
    let server = &cluster.server;
    let gateway = cluster.gateway();
    let old = gateway.put("a/old", "1").version();
    gateway.put("b", "outside").assert_status(201);
    let mut stream = EventStream::open(gateway.port, "prefix=a/&initial=true&values=true");
    let data = json!({"key": "a/old", "type": "string", "version": old, "size": 1, "value": "1"});
    assert_eq!(next(&mut stream), ("put".into(), data));
    assert_eq!(next(&mut stream), ("synced".into(), json!({})));
    let mut single = EventStream::open(server.port, "key=a/old");

    gateway.put(b"a/\xff", b"\xff\0").assert_status(201);
    let (_, data) = next(&mut stream);
    assert_eq!((&data["key"], &data["value"]), (&json!({"base64": "YS//"}), &json!({"base64": "/wA="})));
    // JSON escaping makes the last value six times as long.
    for text in ["\r\n\nevent: reset\ndata: {}\n\n".to_owned(), "\0".repeat(1 << 20)] {
        gateway.put("a/old\n\n", &text);
        let (_, data) = next(&mut stream);
        assert!(data["key"] == "a/old\n\n" && data["value"] == text);
    }
    gateway.put("a/large", vec![b'x'; (1 << 20) + 1]).assert_status(201);
    let (_, data) = next(&mut stream);
    assert_eq!((&data["size"], data.get("value")), (&json!((1 << 20) + 1), None));

    let mut redis = Redis::connect(server.port).unwrap();
    redis.pipeline(&["HSET a/hash f v", "DEL a/old", "SET a/brief x PX 200"]);
    for expected in ["put a/hash hash", "delete a/old string", "put a/brief string", "expire a/brief string"]
    {
        let (name, data) = next(&mut stream);
        assert_eq!(format!("{name} {} {}", data["key"], data["type"]).replace('"', ""), expected);
    }
    let (name, data) = next(&mut single);
    assert!(name == "delete" && data["key"] == "a/old" && data["version"].as_u64() > Some(old), "{data}");
    assert_eq!(metric(gateway, "catstore_watch_events_total"), 9.0);
}

#[test]
#[ignore = "make test-all"]
fn cursor_resumes_on_another_node_unless_it_is_garbled_or_expired() {
    let cluster = Cluster::start();
    let server = &cluster.server;
    let gateway = cluster.gateway();
    let mut stream = EventStream::open(gateway.port, "prefix=");
    let cursors = ["1", "2", "3"].map(|key| {
        gateway.put(key, "x").assert_status(201);
        stream.next_event().id.unwrap()
    });
    let query = format!("initial=true&since={}", cursors[0]);
    assert_eq!(EventStream::open(server.port, &query).next_event().key(), Some("2"));
    // When an `EventSource` reconnects, it reuses its original URL and adds the `Last-Event-ID` header.
    let resumed = EventStream::try_open(server.port, &query, &[("Last-Event-ID", &cursors[1])]);
    assert_eq!(resumed.unwrap().unwrap().next_event().key(), Some("3"));

    let cursor = &cursors[0];
    let altered = format!("{}{}{}", &cursor[..4], if &cursor[4..5] == "A" { "B" } else { "A" }, &cursor[5..]);
    for garbled in ["x", &cursor[1..], &cursor[..cursor.len() - 2], &altered, &"A".repeat(50_000)] {
        server.get(&format!("/watch?since={garbled}")).assert_problem(400, "bad_request");
        server
            .request("GET", "/watch", &[("Last-Event-ID", garbled)], None)
            .assert_problem(400, "bad_request");
    }
    for query in ["prefix=a&key=a", "key=", "since=", "initial=1", &format!("prefix={}", "k".repeat(20_000))]
    {
        server.get(&format!("/watch?{query}")).assert_status(400);
    }
    server.request("GET", "/watch", &[("Host", "evil.example")], None).assert_problem(403, "forbidden");

    gateway.get("/clear/0").assert_status(200);
    let reset = stream.next_event();
    assert!(reset.name == "reset" && reset.data["reason"].is_string(), "{reset:?}");
    assert_ends(&mut stream);
    assert_eq!(metric(gateway, "catstore_watch_resets_total"), 1.0);
    server.get(&format!("/watch?since={}", reset.id.unwrap())).assert_problem(410, "cursor_expired");
}

#[test]
#[ignore = "make test-all"]
fn forged_cursor_is_rejected_and_the_secret_is_never_exposed() {
    let env = TestEnv::new();
    let master = &env.master();
    let worker = &env.worker(master);
    let second = env.worker(master);
    wait_until("both groups own slots", || (env.status(master)["groups"][1]["slots"] == 8192).then_some(()));
    let cursor = EventStream::open(master.port, "prefix=").read().unwrap().id.unwrap();
    let bytes = URL_SAFE_NO_PAD.decode(&cursor).unwrap();
    let (fields, mac) = bytes[..bytes.len() - 4].split_at(bytes.len() - 20);
    let forge = |fields: &[u8]| {
        let mut bytes = [fields, mac].concat();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        format!("since={}", URL_SAFE_NO_PAD.encode(bytes))
    };
    assert_eq!(forge(fields), format!("since={cursor}"));
    // A cursor consists of the format byte, the cluster hash, two numbers for the database, the reset reason, the group
    // count, and nine fields per group.
    let numbers: Vec<&[u8]> = fields.split_inclusive(|byte| *byte < 0x80).collect();
    assert_eq!((numbers.len(), numbers[5]), (6 + 2 * 9, &[2][..]));
    let head = numbers[..5].concat();
    let omitted = [&head[..], &[1], &numbers[6..15].concat()].concat();
    let added = [&head[..], &[3], &numbers[6..].concat(), &[9, 1, 1, 0, 0, 0, 0, 0, 0]].concat();
    for node in [master, worker, &second] {
        EventStream::open(node.port, &forge(fields));
        for query in [forge(&omitted), forge(&added)] {
            let opened = EventStream::try_open(node.port, &query, &[]).unwrap();
            let reply = opened.err().expect("the cursor is rejected");
            assert!(reply.status == 400 && reply.text().contains("not issued"), "{}", reply.text());
        }
    }

    let routes = std::fs::read_to_string(worker.data.join("routes.json")).unwrap();
    let topology: Value = serde_json::from_str(routes.lines().next().unwrap()).unwrap();
    let secret = topology["secret"].as_str().unwrap();
    assert_eq!(secret.len(), 32);
    assert!(!env.status(master).to_string().contains(secret));
    for node in [master, worker] {
        for path in ["/cluster", "/status", "/worker", "/health", "/metrics"] {
            assert!(!node.get(path).text().contains(secret), "{path}");
        }
    }
}

#[test]
fn token_sees_only_its_database_and_only_while_it_is_valid() {
    let cluster = TenantCluster::start(1);
    let gateway = cluster.gateway();
    let env = &cluster.env;
    let open = |token: Token, query| {
        EventStream::try_open(gateway.port, query, &[("Authorization", &token.bearer())]).unwrap().unwrap()
    };
    let put =
        |keys: &[&str]| keys.iter().for_each(|key| drop(ADMIN.put(gateway, &format!("/kv/{key}"), b"x")));
    gateway.get("/watch").assert_problem(401, "unauthorized");
    for query in ["db=2", "key=%FF%DB%02a", "prefix=%FF%DB"] {
        TENANT_READER.get(gateway, &format!("/watch?{query}")).assert_problem(403, "forbidden");
    }
    let mut unrestricted = open(READER, "");
    let mut admin = open(ADMIN, "db=2");
    let mut live = open(TENANT_READER, "");
    put(&["b/1?db=2", "t/1"]);
    let mut listed = open(TENANT_READER, "initial=true");
    assert_eq!(live.next_event().key(), Some("t/1"));
    assert_eq!(listed.next_event().key(), Some("t/1"));
    assert_eq!(listed.next_event().name, "synced");
    assert_eq!(unrestricted.next_event().key(), Some("t/1"));

    // One token is revoked, and the other may no longer read keys.
    let revoke = ["database", "revoke", "0", "read", "--token-file", "tokens"];
    env.run_at(gateway, &revoke).assert_exit(0);
    let tokens = format!("admin {}\nmonitor {}\n", ADMIN.secret, READER.secret);
    std::fs::write(env.path("cwd/tokens.new"), tokens).unwrap();
    std::fs::rename(env.path("cwd/tokens.new"), env.path("cwd/tokens")).unwrap();
    assert_ends(&mut live);
    assert_ends(&mut listed);
    put(&["b/2?db=2"]);
    assert_ends(&mut unrestricted);
    assert_eq!([admin.next_event().key(), admin.next_event().key()], [Some("b/1"), Some("b/2")]);
}

#[test]
fn streams_end_on_disconnect_or_shutdown_and_do_not_count_as_in_flight() {
    let mut cluster = Cluster::start();
    let worker = &mut cluster.server;
    let mut streams: Vec<_> = (0..20).map(|_| EventStream::open(worker.port, "prefix=a")).collect();
    // Drain the input, so that closing sends a FIN rather than a RST, which would be easier to detect.
    streams.iter_mut().for_each(|stream| assert_eq!(stream.read().unwrap().name, "progress"));
    assert_eq!(metric(worker, "catstore_watchers"), 20.0);
    assert_eq!(metric(worker, "catstore_requests_in_flight"), 1.0);
    streams.truncate(1);
    wait_until("the node drops the watchers", || (metric(worker, "catstore_watchers") == 1.0).then_some(()));
    worker.stop();
    assert_ends(&mut streams[0]);
}
