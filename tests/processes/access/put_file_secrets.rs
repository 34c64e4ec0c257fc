//! `/put_file` does not expose secrets that happen to be below `--files`.

use catstore_harness::{TestEnv, free_port};
use std::fs;
use std::os::unix::fs::symlink;

#[test]
fn keys_tokens_and_data_directories_are_not_readable() {
    let env = TestEnv::new();
    let path = |name: &str| env.path("cwd").join(name);
    env.run(&["token", "tls", "cat"]).assert_exit(0);
    let client = env.run(&["token", "--role", "read"]).assert_exit(0).text();
    fs::write(path("client.txt"), client).unwrap();
    env.run(&["token", "other-cluster"]).assert_exit(0);
    fs::write(path("tokens"), "admin secret-0123456789").unwrap();
    let master = env.node_spec("master", free_port(), &["--token-file", "tokens"]).data(&path("m")).spawn();
    let worker = env.worker_with(&master, &["--token-file", "tokens", "--files", "/"]);
    // The node keeps using the old tokens, although the file no longer parses as a token file.
    fs::write(path("tokens"), "admin secret oops").unwrap();

    fs::write(
        path("bundle.txt"),
        [fs::read(path("cat.pem")).unwrap(), fs::read(path("cat.key")).unwrap()].concat(),
    )
    .unwrap();
    symlink("m", path("symlink")).unwrap();
    fs::write(path("m/linked"), "data").unwrap();
    fs::hard_link(path("m/linked"), path("hardlink")).unwrap();
    fs::write(path("notes.txt"), "read me").unwrap();

    let token = [("Authorization", "Bearer secret-0123456789")];
    let put_file = |path: &str| worker.request("GET", &format!("/put_file/F{path}"), &token, None);
    for name in [
        "cat.key",
        "catstore-ca.key",
        "bundle.txt",
        "tokens",
        "catstore-token",
        "other-cluster",
        "client.txt",
        "m/identity.json",
        "symlink/identity.json",
        "hardlink",
    ] {
        for path in [path(name).display().to_string(), format!("/proc/self/cwd/{name}")] {
            assert_eq!(put_file(&path).status, 403, "{path}");
        }
    }
    put_file("/proc/self/environ").assert_status(403);
    for name in ["notes.txt", "cat.pem"] {
        put_file(&path(name).display().to_string()).assert_status(200);
        assert_eq!(worker.request("GET", "/kv/F", &token, None).body, fs::read(path(name)).unwrap());
    }
}
