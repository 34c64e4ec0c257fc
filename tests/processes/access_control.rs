//! "A web page wrote to my store." Who may ask for what: the token, requests from other sites, prefetches, files of the
//! worker's disk, addresses beyond this machine, and strangers who speak as nodes.

use crate::common::{
    BINARY, Cluster, Node, TestEnv, free_port, listed_keys, percent_encode, run_command, wait_until,
};
use serde_json::json;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

/// Every request that changes something.
const CHANGES: [(&str, &str); 10] = [
    ("PUT", "/kv/A"),
    ("DELETE", "/kv/A"),
    ("POST", "/batch"),
    ("GET", "/put/A/evil"),
    ("POST", "/put/A/evil"),
    ("GET", "/put_file/A/cat.jpg"),
    ("GET", "/delete/A"),
    ("GET", "/clear/0"),
    ("GET", "/close/0"),
    ("GET", "/close"),
];

#[test]
fn without_the_token_nothing_is_served() {
    let home = TestEnv::new();
    let path = home.path("token");
    let file = path.display().to_string();
    home.run(&["token", &file]).assert_exit(0);
    let content = fs::read_to_string(&path).unwrap().trim().to_owned();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(content.len() >= 22, "128 bits are 22 characters at least");
    // One that exists is not replaced: nodes may be using it.
    assert_ne!(home.run(&["token", &file]).code, 0);
    let master = home.start("master", &["--token-file", &file]);
    let port = master.port.to_string();
    let worker = home.start("worker", &["--master", &port, "--token-file", &file]);
    let reads = ["/kv/A", "/kv", "/cluster", "/metrics", "/internal/facts"].map(|path| ("GET", path));
    for node in [&worker, &master] {
        for value in ["", "Bearer ", "Bearer cat", &format!("Bearer {content}x"), &content] {
            for (method, path) in reads.iter().chain(&CHANGES) {
                let body = (*method != "GET").then_some(b"x".as_slice());
                let reply = node.request(method, path, &[("Authorization", value)], body);
                assert!(
                    matches!(reply.status, 401 | 404 | 405),
                    "{method} {path} {value:?}: {}",
                    reply.status
                );
                assert!(!reply.text().contains(&content), "the token is in the answer");
            }
        }
        let bearer = format!("Bearer {content}");
        let with = [("Authorization", bearer.as_str())];
        assert_eq!(node.request("PUT", "/kv/A", &with, Some(b"happy")).status / 100, 2);
        assert_eq!(node.request("GET", "/kv/A", &with, None).assert_status(200).text(), "happy");
    }
    // The command line: by option, by environment, and not at all.
    home.run_at(&master, &["get", "A", "--token-file", &file]).assert_exit(0);
    let mut command = home.command(BINARY);
    command.args(["get", "A", "--master", &port]).env("CATSTORE_TOKEN_FILE", &file);
    assert_eq!(run_command(command, &[]).assert_exit(0).text(), "happy");
    let refused = home.run_at(&master, &["get", "A"]).assert_exit(4);
    assert!(refused.stderr.contains("token"), "{}", refused.stderr);
    let refused = home.node_spec("worker", free_port(), &["--master", &port]).expect_failure();
    assert!(refused.stderr.contains("token"), "{}", refused.stderr);
    for node in [&worker, &master] {
        assert!(!node.log().contains(&content), "the token is in the log");
    }
    // Beyond this machine a node needs a token, or a word.
    for host in ["0.0.0.0", "::"] {
        let launch = home.node_spec("master", free_port(), &["--host", host]);
        let said = launch.expect_failure().stderr;
        assert!(said.contains("--token-file") && said.contains("--insecure"), "{said}");
        assert!(!launch.data.exists(), "a refused start leaves no folder");
    }
    home.start("master", &["--host", "0.0.0.0", "--token-file", &file]).get("/master").assert_status(401);
    home.start("master", &["--host", "0.0.0.0", "--insecure"]).get("/master").assert_status(200);
}

#[test]
fn no_other_site_changes_anything() {
    let cluster = Cluster::start();
    fs::write(cluster.env.path("here/cat.jpg"), "a picture").unwrap();
    cluster.worker.put("A", "happy");
    for node in [&cluster.worker, &cluster.master] {
        let foreign = format!("evil.example:{}", node.port);
        for (method, path) in CHANGES {
            if path.starts_with("/put_file") && node.port == cluster.master.port {
                continue;
            }
            for header in [
                ("Sec-Fetch-Site", "cross-site"),
                ("Origin", "http://evil.example"),
                ("Origin", "null"),
                ("Host", foreign.as_str()),
                ("Host", "localhost.evil.example"),
                ("Sec-Purpose", "prefetch;prerender"),
            ] {
                let body = matches!(method, "PUT" | "POST").then_some(b"evil".as_slice());
                let reply = node.request(method, path, &[header], body);
                assert_eq!(reply.status, 403, "{method} {path} {header:?}: {}", reply.text());
            }
        }
        // A client that is not a browser, and a page that this node served.
        for host in
            ["LocalHost", "127.0.0.2", "[::1]", "192.168.0.7"].map(|host| format!("{host}:{}", node.port))
        {
            let origin = format!("http://{host}");
            node.request("GET", "/put/A/happy", &[("Host", &host)], None).assert_status(200);
            node.request("GET", "/put/A/happy", &[("Host", &host), ("Origin", &origin)], None)
                .assert_status(200);
        }
    }
    cluster.worker.assert_value("A", "happy");
    cluster.master.get("/health").assert_status(200);
}

#[test]
fn put_file_gives_nothing_away() {
    let home = TestEnv::new();
    let master = home.master();
    let (files, secret) = (home.path("files"), home.path("secret"));
    fs::create_dir_all(files.join("sub")).unwrap();
    for (path, content) in
        [(files.join("sub/open"), "open"), (files.join(".dot"), "hidden"), (secret.clone(), "secret")]
    {
        fs::write(path, content).unwrap();
    }
    symlink(&secret, files.join("out")).unwrap();
    symlink("../secret", files.join("sub/out")).unwrap();
    symlink(files.join(".dot"), files.join("dot")).unwrap();
    symlink("/dev/zero", files.join("zero")).unwrap();
    // The data folder lies inside the served folder on purpose.
    symlink("data", files.join("alias")).unwrap();
    let (port, shown) = (master.port.to_string(), files.display().to_string());
    let words = ["--master", &port, "--files", &shown];
    let worker = home.node_spec("worker", free_port(), &words).data(&files.join("data")).spawn();
    worker.get("/put_file/F/sub/open").assert_status(200);
    worker.request("DELETE", "/kv/F", &[], None).assert_status(204);
    let (outside, etc) = (secret.display().to_string(), "/etc/passwd");
    for path in [
        ".dot",
        "out",
        "sub/out",
        "dot",
        "zero",
        "sub",
        "../secret",
        "sub/../../secret",
        "data/identity.json",
        "alias/identity.json",
        &outside,
        etc,
    ] {
        // In plain, and with dots and slashes hidden from whatever tidies up paths on the way.
        for text in [path.to_owned(), path.replace('.', "%2e"), percent_encode(path).replace('.', "%2e")] {
            let reply = worker.get(&format!("/put_file/F/{text}"));
            assert!(matches!(reply.status, 403 | 404), "{text}: {} {}", reply.status, reply.text());
        }
    }
    assert!(listed_keys(&worker.get("/kv").json()).is_empty());
    // Services are started in `/`: they do not give every user all files.
    let service = home.node_spec("worker", free_port(), &["--master", &port]).cwd("/".as_ref()).spawn();
    service.get("/put_file/A/etc/passwd").assert_problem(403, "forbidden");
}

/// What a stranger says of masters, in one POST to a worker or to a master, ends nobody and changes nothing.
#[test]
fn nobody_speaks_for_masters_or_workers() {
    const HUGE: u64 = 1 << 60;
    let mut cluster = Cluster::start();
    let say = |node: &Node, path: &str, document: &serde_json::Value| {
        let headers = [("Content-Type", "application/json")];
        node.request("POST", path, &headers, Some(document.to_string().as_bytes()));
    };
    let mut routes = cluster.worker.get("/cluster").json();
    (routes["incarnation"], routes["epoch"]) = (json!(HUGE), json!(HUGE));
    let known = cluster.worker.get("/internal/facts").json();
    for round in 0..2 {
        say(&cluster.worker, "/internal/recovered", &routes);
        for (epoch, incarnation) in [(HUGE, 1), (1, HUGE), (1, 1)] {
            let mut facts = known["facts"].clone();
            facts["incarnation"] = json!(HUGE);
            let beat =
                json!({"run": known["run"], "facts": facts, "epoch": epoch, "incarnation": incarnation});
            say(&cluster.master, "/internal/heartbeat", &beat);
        }
        // Also while no master is there to contradict.
        cluster.master.kill();
        wait_until("the worker misses its master", || {
            cluster.worker.get("/worker").json()["heartbeat"]["last_error"].is_string().then_some(())
        });
        say(&cluster.worker, "/internal/recovered", &routes);
        cluster.master.restart();
        wait_until("the master hears its worker", || {
            (cluster.master.get("/master").json()["workers"][0]["alive"] == true).then_some(())
        });
        for node in [&cluster.master, &cluster.worker] {
            assert_eq!(node.get("/cluster").json()["incarnation"], 1, "round {round}");
            node.put("A", round.to_string());
        }
        assert_eq!(cluster.master.exit_code(), None, "{}", cluster.master.log());
    }
}
