//! Malformed lines in the token file never grant access, and failed logins are visible to the operator.

use catstore_harness::redis_client::Redis;
use catstore_harness::{TestEnv, free_port};
use std::fs;

const ADMIN: &str = "0123456789abcdef0123456789abcdef";

#[test]
fn stray_word_in_the_token_file_is_not_a_token() {
    let env = TestEnv::new();
    let path = env.path("cwd/tokens");
    let args = ["--token-file", "tokens"];
    for stray in [
        "oops",
        "photos/",
        "customers/acme/production/europe-west-1/",
        "customer-acme-production-europe-west-1",
        "write fedcba9876543210fedcba9876543210 photos/",
        "read fedcba9876543210fedcba9876543210 db=1",
        "write",
        "write photos/",
        "read session:",
        "admin read",
        "admin tokens",
        "read only",
        "admin #todo",
    ] {
        fs::write(&path, format!("{ADMIN}\n{stray}\n")).unwrap();
        let error = env.node_spec("server", free_port(), &args).expect_failure().stderr;
        assert!(error.contains("line 2"), "{stray}: {error}");
    }

    fs::write(&path, format!("{ADMIN}\n")).unwrap();
    let server = env.server(&args);
    fs::write(&path, format!("{ADMIN}\noops\n")).unwrap();
    server.wait_for_log("line 2");
    server.request("GET", "/cluster", &[("Authorization", "Bearer oops")], None).assert_status(401);
    server
        .request("GET", "/cluster", &[("Authorization", &format!("Bearer {ADMIN}"))], None)
        .assert_status(200);
    assert!(!server.log().contains("oops"), "the log leaks a rejected line, which may contain a secret");
}

#[test]
#[ignore = "make test-all"]
fn failed_logins_are_logged_without_the_secret_and_rate_limited() {
    let env = TestEnv::new();
    fs::write(env.path("cwd/tokens"), ADMIN).unwrap();
    let server = env.server(&["--token-file", "tokens"]);
    for command in ["AUTH hunter2", "HELLO 3 AUTH hunter2 hunter2"] {
        let mut redis = Redis::connect(server.port).unwrap();
        redis.query("RESET").and_then(|_| redis.query(command)).unwrap();
        server.wait_for_log(&format!(
            "failed login from {} over Redis",
            redis.0.get_ref().local_addr().unwrap()
        ));
    }
    for _ in 0..200 {
        server.request("GET", "/cluster", &[("Authorization", "Bearer hunter2")], None).assert_status(401);
    }
    server.wait_for_log("more failed logins");
    let log = server.log();
    let lines = log.lines().filter(|line| line.contains("from 127.0.0.1:") && line.contains("over HTTP"));
    assert!((1..30).contains(&lines.count()), "{log}");
    assert!(!log.contains("hunter2"), "{log}");
}

#[test]
fn caller_without_a_token_learns_nothing_about_the_cluster() {
    let env = TestEnv::new();
    fs::write(env.path("cwd/tokens"), ADMIN).unwrap();
    let server = env.server(&["--token-file", "tokens"]);
    let cluster = server.request("GET", "/cluster", &[("Authorization", &format!("Bearer {ADMIN}"))], None);
    let id = cluster.json()["cluster"].as_str().unwrap().to_owned();
    for (method, path) in [("GET", "/"), ("PUT", "/kv/a"), ("GET", "/unknown"), ("POST", "/livez")] {
        for expected in ["x", &id] {
            let headers = [("Catstore-Cluster", expected), ("Authorization", "Bearer wrong")];
            for headers in [&headers[..1], &headers] {
                let reply = server.request(method, path, headers, None).assert_status(401);
                assert_eq!((reply.header("catstore-cluster"), reply.header("catstore-epoch")), (None, None));
                assert!(!reply.text().contains(&id));
            }
        }
    }
}
