//! Access control: token checks, cross-origin and prefetch requests, `put_file` confinement, and listening on
//! public addresses.

use catstore_harness::{Cluster, TestEnv, binary, free_port, listed_keys, percent_encode, run_command};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

const MUTATING_REQUESTS: [(&str, &str); 10] = [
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
#[ignore = "make test-all"]
fn requests_without_a_valid_token_are_rejected() {
    let env = TestEnv::new();
    let path = env.path("token");
    let file = path.display().to_string();
    env.run(&["token", &file]).assert_exit(0);
    let content = fs::read_to_string(&path).unwrap().trim().to_owned();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(content.len() >= 22, "a 128-bit token needs at least 22 characters");
    // An existing token file is not overwritten, because nodes may be using it.
    assert_ne!(env.run(&["token", &file]).code, 0);
    let master = env.start("master", &["--token-file", &file]);
    let port = master.port.to_string();
    let worker = env.start("worker", &["--master", &port, "--token-file", &file]);
    let reads = ["/kv/A", "/kv", "/cluster", "/metrics"].map(|path| ("GET", path));
    for node in [&worker, &master] {
        for value in ["", "Bearer ", "Bearer cat", &format!("Bearer {content}x"), &content] {
            for (method, path) in reads.iter().chain(&MUTATING_REQUESTS) {
                let body = (*method != "GET").then_some(b"x".as_slice());
                let reply = node.request(method, path, &[("Authorization", value)], body);
                assert!(
                    matches!(reply.status, 401 | 404 | 405),
                    "{method} {path} {value:?}: {}",
                    reply.status
                );
                assert!(!reply.text().contains(&content), "the reply leaks the token");
            }
        }
        let bearer = format!("Bearer {content}");
        let headers = [("Authorization", bearer.as_str())];
        assert_eq!(node.request("PUT", "/kv/A", &headers, Some(b"happy")).status / 100, 2);
        assert_eq!(node.request("GET", "/kv/A", &headers, None).assert_status(200).text(), "happy");
    }
    // The CLI takes the token file from an option or the environment, and fails without one.
    env.run_at(&master, &["get", "A", "--token-file", &file]).assert_exit(0);
    let mut command = env.command(binary());
    command.args(["get", "A", "--master", &port]).env("CATSTORE_TOKEN_FILE", &file);
    assert_eq!(run_command(command, &[]).assert_exit(0).text(), "happy");
    let output = env.run_at(&master, &["get", "A"]).assert_exit(4);
    assert!(output.stderr.contains("token"), "{}", output.stderr);
    let output = env.node_spec("worker", free_port(), &["--master", &port]).expect_failure();
    assert!(output.stderr.contains("token"), "{}", output.stderr);
    for node in [&worker, &master] {
        assert!(!node.log().contains(&content), "the log leaks the token");
    }
    // Listening on a non-loopback address requires a token or `--insecure`.
    for host in ["0.0.0.0", "::"] {
        let spec = env.node_spec("master", free_port(), &["--host", host]);
        let stderr = spec.expect_failure().stderr;
        assert!(stderr.contains("--token-file") && stderr.contains("--insecure"), "{stderr}");
        assert!(!spec.data.exists(), "a failed start created the data directory");
    }
    // With a token, it also requires TLS or `--plaintext`.
    let spec = env.node_spec("master", free_port(), &["--host", "0.0.0.0", "--token-file", &file]);
    let stderr = spec.expect_failure().stderr;
    assert!(stderr.contains("--tls-cert") && stderr.contains("CATSTORE_PLAINTEXT"), "{stderr}");
    assert!(!spec.data.exists(), "a failed start created the data directory");
    spec.env("CATSTORE_PLAINTEXT", "true").spawn().get("/master").assert_status(401);
    env.start("master", &["--host", "0.0.0.0", "--insecure"]).get("/master").assert_status(200);
}

#[test]
#[ignore = "make test-all"]
fn cross_origin_and_prefetch_writes_are_forbidden() {
    let cluster = Cluster::start();
    fs::write(cluster.env.path("cwd/cat.jpg"), "a picture").unwrap();
    cluster.server.put("A", "happy");
    for node in [&cluster.server, cluster.gateway()] {
        let foreign_host = format!("evil.example:{}", node.port);
        for (method, path) in MUTATING_REQUESTS {
            for header in [
                ("Sec-Fetch-Site", "cross-site"),
                ("Origin", "http://evil.example"),
                ("Origin", "null"),
                ("Host", foreign_host.as_str()),
                ("Host", "localhost.evil.example"),
                ("Sec-Purpose", "prefetch;prerender"),
            ] {
                let body = matches!(method, "PUT" | "POST").then_some(b"evil".as_slice());
                let reply = node.request(method, path, &[header], body);
                assert_eq!(reply.status, 403, "{method} {path} {header:?}: {}", reply.text());
            }
        }
        // Non-browser clients and the node's own web page are allowed.
        for host in
            ["LocalHost", "127.0.0.2", "[::1]", "192.168.0.7"].map(|host| format!("{host}:{}", node.port))
        {
            let origin = format!("http://{host}");
            node.request("GET", "/put/A/happy", &[("Host", &host)], None).assert_status(200);
            node.request("GET", "/put/A/happy", &[("Host", &host), ("Origin", &origin)], None)
                .assert_status(200);
        }
    }
    cluster.server.assert_value("A", "happy");
    cluster.gateway().get("/health").assert_status(200);
}

#[test]
fn put_file_is_confined_to_the_files_directory() {
    let env = TestEnv::new();
    let master = env.master();
    let files = env.path("files");
    let secret = env.path("secret");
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
    // The data directory is deliberately inside the `--files` directory.
    symlink("data", files.join("alias")).unwrap();
    let port = master.port.to_string();
    let files_dir = files.display().to_string();
    let args = ["--master", &port, "--files", &files_dir];
    let worker = env.node_spec("worker", free_port(), &args).data(&files.join("data")).spawn();
    worker.get("/put_file/F/sub/open").assert_status(200);
    worker.request("DELETE", "/kv/F", &[], None).assert_status(204);
    let outside = secret.display().to_string();
    let etc = "/etc/passwd";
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
        // Also escape dots and slashes, to bypass any path normalization.
        for text in [path.to_owned(), path.replace('.', "%2e"), percent_encode(path).replace('.', "%2e")] {
            let reply = worker.get(&format!("/put_file/F/{text}"));
            assert!(matches!(reply.status, 403 | 404), "{text}: {} {}", reply.status, reply.text());
        }
    }
    assert!(listed_keys(&worker.get("/kv").json()).is_empty());
    // System services run with `/` as their working directory. This must not expose the entire file system.
    let service = env.node_spec("worker", free_port(), &["--master", &port]).cwd("/".as_ref()).spawn();
    service.get("/put_file/A/etc/passwd").assert_problem(403, "forbidden");
}
