//! Every endpoint of the HTTP API behaves the same through each kind of node: the worker that owns the keys,
//! and three nodes that forward (its clone, a server without slots, and a master).

use catstore_harness::node_process::kv;
use catstore_harness::{Cluster, Node, Reply, Session, listed_keys, percent_encode, wait_until};
use serde_json::{Value, json};

/// A server that owns all slots, a worker that is its clone, a server in a group without slots, and a master.
struct MixedCluster {
    clone: Node,
    slotless: Node,
    master: Node,
    cluster: Cluster,
}

impl MixedCluster {
    /// Starts the four nodes, passing `args` to those that store keys.
    fn start(args: &[&str]) -> MixedCluster {
        let cluster = Cluster::start_with(args);
        let clone = cluster.env.worker_with(&cluster.server, &[&["--clone", "0"], args].concat());
        let slotless = cluster.env.join_new_group(&cluster.server, args);
        let master = cluster.env.start("master", &["--join", &cluster.server.address()]);
        MixedCluster { clone, slotless, master, cluster }
    }

    /// Returns all nodes, each with a name for assertion messages.
    fn nodes(&self) -> [(&'static str, &Node); 4] {
        let MixedCluster { clone, slotless, master, cluster } = self;
        [("owner", &cluster.server), ("clone", clone), ("slotless", slotless), ("master", master)]
    }
}

/// Keys that need special handling in URLs, in JSON or on disk.
fn edge_case_keys() -> Vec<Vec<u8>> {
    let text = [
        "with space",
        "with/slash",
        "/",
        "//",
        "/leading",
        "trailing/",
        "100%",
        "%41",
        "a+b",
        "a&b=c?d#e",
        "grüße",
        "😀🐈",
        "..",
        ".",
        "a/../b",
        "\"quoted\"",
        "back\\slash",
        "new\nline",
        "{tag}x",
    ];
    let bytes = [vec![0], vec![0xff], b"a\0b\xff\xfe/".to_vec(), vec![b'k'; 4096]];
    text.iter().map(|text| text.as_bytes().to_vec()).chain(bytes).collect()
}

#[test]
#[ignore = "make test-all"]
fn api_behaves_the_same_through_every_node() {
    let mixed = MixedCluster::start(&[]);
    check_status_endpoints(&mixed);
    for (name, node) in mixed.nodes() {
        println!("through the {name}");
        check_edge_case_keys(&mixed, node);
        check_values(&mixed, node);
        check_curl_requests(node);
        check_legacy_values(node);
        check_conditions(node);
        check_ranges(node);
        check_batches(node);
        check_request_ids(&mixed, name, node);
        check_clear(&mixed, node);
    }
    check_listing(&mixed);
    check_ttls(&mixed);
    check_stale_reads(&mixed);
}

fn check_status_endpoints(mixed: &MixedCluster) {
    for (name, node) in mixed.nodes() {
        node.get("/health").assert_status(200);
        let metrics = node.get("/metrics").assert_status(200);
        assert!(metrics.header("content-type").is_some_and(|kind| kind.starts_with("text/plain")));
        assert!(metrics.text().contains("# TYPE catstore_"), "{}", metrics.text());
        let view = wait_until("the node knows the cluster", || {
            let view = node.get("/cluster").assert_status(200).json();
            (view["groups"].as_array()?.len() == 2 && view["groups"][0]["leader"] == 0).then_some(view)
        });
        assert_eq!(view["slots"], json!([{"first": 0, "last": 16637, "group": 0}]), "{name}");
    }
    for (index, node) in [&mixed.cluster.server, &mixed.clone, &mixed.slotless].into_iter().enumerate() {
        for path in ["/worker".to_owned(), format!("/worker/{index}/")] {
            let report = node.get(&path).assert_status(200).json();
            assert_eq!((&report["index"], &report["state"]), (&json!(index), &json!("open")), "{report}");
            assert_eq!(report["address"], format!("127.0.0.1:{}", node.port));
            let data = if node.port == mixed.clone.port { node.data.clone() } else { node.worker_dir() };
            assert_eq!(report["data"], data.display().to_string());
        }
        node.get("/worker/7").assert_problem(409, "conflict");
    }
    assert!((400..500).contains(&mixed.clone.get("/master").status));
    let status = mixed.master.get("/master/").assert_status(200).json();
    assert_eq!((&status["state"], &status["workers"][2]["index"]), (&json!("open"), &json!(2)), "{status}");
    assert!((400..500).contains(&mixed.master.get("/worker").status));
}

fn check_edge_case_keys(mixed: &MixedCluster, node: &Node) {
    let mut session = Session::new(node.port);
    for key in edge_case_keys() {
        let value = [b" \0\xff/%", key.as_slice()].concat();
        session.request("PUT", &kv(&key), &[], Some(&value)).assert_status(201);
        mixed.nodes().iter().for_each(|(_, other)| other.assert_value(&key, &value));
        session.request("DELETE", &kv(&key), &[], None).assert_status(204);
        session.request("DELETE", &kv(&key), &[], None).assert_problem(404, "not_found");
        // The legacy paths address the same keys.
        let path = |verb: &str| format!("/{verb}/{}", percent_encode(&key));
        session
            .request("GET", &format!("{}/{}", path("put"), percent_encode(&value)), &[], None)
            .assert_status(200);
        assert!(session.request("GET", &path("get"), &[], None).assert_status(200).body == value);
        session.request("GET", &path("delete"), &[], None).assert_status(200);
        session.request("GET", &path("get"), &[], None).assert_problem(404, "not_found");
    }
}

/// Checks that values round-trip with their headers, and that the response headers prevent a browser from executing
/// them in the node's origin.
fn check_values(mixed: &MixedCluster, node: &Node) {
    let headers = [("Content-Type", "text/html"), ("Content-Encoding", "gzip")];
    for size in [0, 3, 400_000, (1 << 20) + 1] {
        let value: Vec<u8> = (0..=250).cycle().take(size).collect();
        let created = node.request("PUT", "/kv/cat", &headers, Some(&value)).assert_status(201);
        let replaced = node.request("PUT", "/kv/cat", &headers, Some(&value)).assert_status(200);
        assert!(replaced.version() > created.version());
        for (name, other) in mixed.nodes() {
            let read = other.get("/kv/cat").assert_status(200);
            let head = other.request("HEAD", "/kv/cat", &[], None).assert_status(200);
            let legacy = other.get("/get/cat").assert_status(200);
            assert!(read.body == value && legacy.body == value, "{size} bytes through the {name}");
            assert_eq!((read.version(), legacy.version()), (replaced.version(), replaced.version()));
            let length = size.to_string();
            for (header, expected) in
                [("content-type", "text/html"), ("content-encoding", "gzip"), ("content-length", &length)]
            {
                assert_eq!(
                    (read.header(header), head.header(header)),
                    (Some(expected), Some(expected)),
                    "{name}"
                );
            }
            for header in ["etag", "last-modified", "catstore-checksum"] {
                assert!(
                    read.header(header).is_some() && read.header(header) == head.header(header),
                    "{header}"
                );
            }
            for (reply, cache) in [(&read, "no-cache"), (&legacy, "no-store")] {
                assert_eq!(reply.header("cache-control"), Some(cache), "{name}");
                assert_eq!(reply.header("x-content-type-options"), Some("nosniff"), "{name}");
                let policy = reply.header("content-security-policy");
                assert!(policy.is_some_and(|policy| policy.contains("sandbox")), "{name}: {policy:?}");
            }
        }
        node.request("DELETE", "/kv/cat", &[], None).assert_status(204);
    }
}

/// Checks that common curl requests either store the intended value or are rejected with a hint.
fn check_curl_requests(node: &Node) {
    node.put("cat", "meow");
    let form = [("Content-Type", "multipart/form-data; boundary=x")];
    let body = b"--x\r\nContent-Disposition: form-data; name=file\r\n\r\nmeow\r\n--x--\r\n";
    let rejected = node.request("PUT", "/kv/cat", &form, Some(body)).assert_problem(400, "bad_request");
    assert!(rejected.text().contains("curl -T"), "{}", rejected.text());
    node.request("PUT", "/kv/cat", &[], None).assert_problem(411, "length_required");
    node.assert_value("cat", "meow");
    let chunked = [("Transfer-Encoding", "chunked")];
    node.request("PUT", "/kv/cat", &chunked, Some(b"4\r\npurr\r\n0\r\n\r\n")).assert_status(200);
    node.assert_value("cat", "purr");
    node.request("DELETE", "/kv/cat", &[], None).assert_status(204);
}

/// Checks that `/put/KEY/VALUE` treats everything after the key as the value.
fn check_legacy_values(node: &Node) {
    for (path, value) in [
        ("a/b/c", "a/b/c"),
        ("a%2Fb", "a/b"),
        ("trailing/", "trailing/"),
        ("/leading", "/leading"),
        ("a+b", "a+b"),
        ("100%25", "100%"),
        ("", ""),
    ] {
        node.get(&format!("/put/A/{path}")).assert_status(200);
        assert_eq!(node.get("/get/A/").assert_status(200).text(), value, "{path}");
    }
    node.request("POST", "/put/A/happy", &[], None).assert_status(200);
    node.request("DELETE", "/delete/A", &[], None).assert_status(200);
    assert_eq!(node.value("A"), None);
    // Under `/kv/`, slashes in a key need not be escaped.
    node.get("/put/a%2Fb%2fc/x").assert_status(200);
    assert_eq!(node.get("/kv/a/b%2Fc").assert_status(200).text(), "x");
    node.request("DELETE", "/kv/a/b/c", &[], None).assert_status(204);
}

fn check_conditions(node: &Node) {
    let assert_failed = |reply: Reply| drop(reply.assert_problem(412, "condition_failed"));
    let put = |name: &str, tag: &str, body: &str| {
        node.request("PUT", "/kv/C", &[(name, tag)], Some(body.as_bytes()))
    };
    let delete = |tag: &str| node.request("DELETE", "/kv/C", &[("If-Match", tag)], None);
    let get = |tag: &str| node.request("GET", "/kv/C", &[("If-None-Match", tag)], None);
    let tag = |reply: &Reply| format!("\"{}\"", reply.version());
    assert_failed(put("If-Match", "\"1\"", "x"));
    let old = tag(&put("If-None-Match", "*", "first").assert_status(201));
    assert_failed(put("If-None-Match", "*", "x"));
    let second = put("If-Match", &old, "second").assert_status(200);
    assert_failed(put("If-Match", &old, "x"));
    assert_failed(delete(&old));
    get(&tag(&second)).assert_status(304);
    assert_eq!(get(&old).assert_status(200).text(), "second");
    delete(&tag(&second)).assert_status(204);
    // A recreated key never reuses a version.
    let recreated = node.put("C", "again");
    assert!(recreated.version() > second.version());
    delete(&tag(&recreated)).assert_status(204);
}

fn check_ranges(node: &Node) {
    // Large enough that forwarding nodes stream the reply.
    let value: Vec<u8> = (0..400_000u32).map(|number| (number / 7) as u8).collect();
    node.put("R", &value);
    let get_range = |range: &str, validator: &str| {
        let headers = [("Range", range), ("If-Range", validator)];
        node.request("GET", "/kv/R", &headers[..if validator.is_empty() { 1 } else { 2 }], None)
    };
    for (range, first, last) in
        [("bytes=0-9", 0, 9), ("bytes=399990-9999999", 399_990, 399_999), ("bytes=-2", 399_998, 399_999)]
    {
        let reply = get_range(range, "").assert_status(206);
        let content_range = format!("bytes {first}-{last}/400000");
        assert_eq!(reply.header("content-range"), Some(content_range.as_str()));
        assert!(reply.body == value[first..=last], "{range}");
    }
    get_range("bytes=400000-", "").assert_problem(416, "out_of_range");
    assert!(
        get_range("bytes=0-1,5-6", "").assert_status(200).body == value,
        "multiple ranges return the full value"
    );
    // `If-Range` resumes a download only if the value is unchanged.
    let first = get_range("bytes=0-3", "").assert_status(206);
    let tag = first.header("etag").expect("ETag header");
    get_range("bytes=4-", tag).assert_status(206);
    node.put("R", "short");
    assert_eq!(get_range("bytes=4-", tag).assert_status(200).text(), "short");
}

fn check_batches(node: &Node) {
    let mut session = Session::new(node.port);
    let mut batch = |ops: Value| session.batch(ops.as_array().expect("operations"));
    let reply = batch(json!([
        {"op": "put", "key": "{b}1", "value": "1"},
        {"op": "put", "key": "{b}2", "value": {"base64": "/wA="}},
        {"op": "check", "key": "{b}3", "version": 0},
        {"op": "delete", "key": "{b}4"},
    ]));
    let versions = reply.assert_status(200).json()["versions"].clone();
    assert!(versions[1].is_u64() && versions[2].is_null() && versions[3].is_null(), "{versions}");
    node.assert_value("{b}2", b"\xff\0");
    // If one check fails, no operation is applied.
    let change = |version: &Value| {
        json!([
            {"op": "put", "key": "{b}1", "value": "2"},
            {"op": "delete", "key": "{b}2"},
            {"op": "check", "key": "{b}1", "version": version},
        ])
    };
    batch(change(&json!(1u64 << 50))).assert_problem(412, "condition_failed");
    node.assert_value("{b}1", "1");
    node.assert_value("{b}2", b"\xff\0");
    batch(change(&versions[0])).assert_status(200);
    node.assert_value("{b}1", "2");
    assert_eq!(node.value("{b}2"), None);
    batch(json!([{"op": "put", "key": "one", "value": ""}, {"op": "put", "key": "two", "value": ""}]))
        .assert_problem(400, "cross_slot");
}

/// Checks that a retry with the same request ID, sent to any node, returns the original reply and has no further
/// effect.
fn check_request_ids(mixed: &MixedCluster, name: &str, node: &Node) {
    let id = format!("put-{name}");
    let put = |node: &Node, body: &[u8]| {
        node.request("PUT", "/kv/once", &[("Catstore-Request-Id", &id)], Some(body))
    };
    let first = put(node, b"mine").assert_status(201).version();
    node.put("once", "overwritten");
    for (_, other) in mixed.nodes() {
        assert_eq!(put(other, b"mine").assert_status(201).version(), first);
        other.assert_value("once", "overwritten");
    }
    // Reusing the ID for a different request is rejected.
    put(node, b"something else").assert_problem(409, "conflict");
    let id = format!("delete-{name}");
    for _ in 0..2 {
        node.request("DELETE", "/kv/once", &[("Catstore-Request-Id", &id)], None).assert_status(204);
    }
    node.request("DELETE", "/kv/once", &[], None).assert_status(404);
}

fn check_clear(mixed: &MixedCluster, node: &Node) {
    node.get("/clear/0").assert_status(200);
    node.put("one", "x");
    let last = node.put("two", "x").version();
    assert_eq!(node.get("/clear/0").assert_status(200).json(), json!({"group": 0, "cleared": 2}));
    for (name, other) in mixed.nodes() {
        assert!(listed_keys(&other.get("/kv").assert_status(200).json()).is_empty(), "{name}");
    }
    assert!(node.put("one", "x").version() > last, "versions keep increasing after a clear");
    node.get("/clear/1").assert_problem(409, "conflict");
    node.get("/clear/9").assert_problem(404, "not_found");
    node.get("/clear/0").assert_status(200);
}

/// Lists all keys, `limit` per page.
fn list_all(node: &Node, limit: usize) -> Vec<Vec<u8>> {
    use base64::Engine as _;
    let bytes = |value: &Value| match value["base64"].as_str() {
        Some(text) => base64::engine::general_purpose::STANDARD.decode(text).expect("base64"),
        None => value.as_str().expect("text").as_bytes().to_vec(),
    };
    let mut keys = Vec::new();
    let mut after = String::new();
    loop {
        let page = node.get(&format!("/kv?limit={limit}{after}")).assert_status(200).json();
        keys.extend(page["keys"].as_array().expect("keys").iter().map(|entry| bytes(&entry["key"])));
        if page["after"].is_null() {
            return keys;
        }
        after = format!("&after={}", percent_encode(bytes(&page["after"])));
    }
}

fn check_listing(mixed: &MixedCluster) {
    let mut keys = edge_case_keys();
    keys.extend((0..50).map(|number| format!("page/{number:03}").into_bytes()));
    let mut session = Session::new(mixed.cluster.server.port);
    for key in &keys {
        session.request("PUT", &kv(key), &[("Content-Type", "text/plain")], Some(b"four")).assert_status(201);
    }
    keys.sort();
    let page_keys = |from: usize, to: usize| -> Vec<String> {
        (from..to).map(|index| format!("page/{index:03}")).collect()
    };
    for (name, node) in mixed.nodes() {
        assert_eq!(list_all(node, 7), keys, "{name}");
        assert_eq!(list_all(node, 1000), keys, "{name}");
        let list = |query: &str| {
            listed_keys(&node.get(&format!("/kv?prefix=page/&{query}")).assert_status(200).json())
        };
        assert_eq!(list("limit=10"), page_keys(0, 10), "{name}");
        assert_eq!(list("after=page/0395"), page_keys(40, 50), "{name}");
        assert_eq!(list("after=a"), page_keys(0, 50), "{name}");
        let entry = node.get("/kv?prefix=page/&values=true").assert_status(200).json()["keys"][0].clone();
        let fields = ["size", "content_type", "value"].map(|field| entry[field].clone());
        assert_eq!(fields, [json!(4), json!("text/plain"), json!("four")], "{entry}");
        node.get("/kv?limit=10001").assert_problem(400, "bad_request");
    }
}

fn check_ttls(mixed: &MixedCluster) {
    let put = |node: &Node, path: String| node.request("PUT", &path, &[], Some(b"x")).assert_status(201);
    for (name, node) in mixed.nodes() {
        put(node, format!("/kv/short-{name}?ttl=1s"));
        put(node, format!("/kv/long-{name}?ttl=1h"));
        // A put without a TTL removes the existing TTL.
        put(node, format!("/kv/kept-{name}?ttl=1s"));
        node.put(format!("kept-{name}"), "x");
    }
    for (name, node) in mixed.nodes() {
        let short = format!("/kv/short-{name}");
        wait_until("the key expires", || (node.get(&short).status == 404).then_some(()));
        for (_, other) in mixed.nodes() {
            other.get(&short).assert_problem(404, "not_found");
        }
        node.assert_value(format!("long-{name}"), "x");
        node.assert_value(format!("kept-{name}"), "x");
        node.request("PUT", &short, &[("If-None-Match", "*")], Some(b"again")).assert_status(201);
    }
}

/// Checks that any replica can serve a stale read, and that the reply includes the replica's lag.
fn check_stale_reads(mixed: &MixedCluster) {
    mixed.master.put("A", "happy");
    for (name, node) in mixed.nodes() {
        let stale = || Some(node.get("/kv/A?consistency=stale")).filter(|reply| reply.status == 200);
        let reply = wait_until("the write is replicated", stale);
        let lag = reply.header("catstore-applied-lag").and_then(|lag| lag.parse::<u64>().ok());
        assert!(reply.text() == "happy" && lag.is_some(), "{name}: {reply:?}");
        assert_eq!(node.get("/kv/A").header("catstore-applied-lag"), None, "{name}");
        node.get("/kv/A?consistency=old").assert_problem(400, "bad_request");
    }
}

#[test]
#[ignore = "make test-all"]
fn max_value_applies_to_every_write_path() {
    let mixed = MixedCluster::start(&["--max-value", "1000"]);
    let files = mixed.cluster.env.path("cwd");
    let fits = "v".repeat(1000);
    let too_large = "v".repeat(1001);
    std::fs::write(files.join("fits 🐈"), &fits).unwrap();
    std::fs::write(files.join("over"), &too_large).unwrap();
    let file = format!("/put_file/F/{}", percent_encode("fits 🐈"));
    for (name, node) in mixed.nodes() {
        let put = |value: &str| node.request("PUT", "/kv/A", &[], Some(value.as_bytes()));
        let streamed = |value: &str| {
            let body = format!("{:x}\r\n{value}\r\n0\r\n\r\n", value.len());
            node.request("PUT", "/kv/A", &[("Transfer-Encoding", "chunked")], Some(body.as_bytes()))
        };
        let legacy = |value: &str| node.get(&format!("/put/A/{value}"));
        let batch =
            |value: &str| Session::new(node.port).batch(&[json!({"op": "put", "key": "A", "value": value})]);
        for send in [&put as &dyn Fn(&str) -> Reply, &streamed, &legacy, &batch] {
            assert_eq!(send(&fits).status / 100, 2, "{name}");
            send(&too_large).assert_problem(413, "value_too_large");
            node.assert_value("A", &fits);
        }
        assert_eq!(
            node.get(&format!("/put/{}/x", "k".repeat(16_385))).error_code(),
            "key_too_long",
            "{name}"
        );
        if name == "master" {
            // Only workers serve `/put_file`.
            assert!((400..500).contains(&node.get(&file).status));
            continue;
        }
        node.get(&file).assert_status(200).version();
        node.get("/put_file/F/over").assert_problem(413, "value_too_large");
        node.get("/put_file/F/absent").assert_problem(404, "not_found");
        node.assert_value("F", &fits);
    }
    for args in [["put-file", "L", "over"], ["put", "L", &too_large]] {
        let stderr = mixed.cluster.run(&args).assert_exit(4).stderr;
        assert!(stderr.contains("1000"), "the error must state the limit: {stderr}");
    }
}
