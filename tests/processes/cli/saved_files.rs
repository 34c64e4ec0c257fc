//! Files as editors save them, and values as people type them, mean the same as clean ones.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, TestEnv, binary, run_command};
use std::fs;

/// Returns `text` as Windows and editors save it.
fn saved_forms(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        windows.into(),
        format!("\n \n  {}", text.replace('\n', " \t\n\n  ")).into(),
        text.trim_end().into(),
    ]
}

#[test]
fn tokens_and_certificates_work_however_they_were_saved() {
    let env = TestEnv::new();
    env.run(&["token", "tls", "cat"]).assert_exit(0);
    let path = |name: &str| env.path("cwd").join(name);
    let files = ["cat.pem", "cat.key", "catstore-ca.pem", "catstore-token"]
        .map(|name| (path(name), saved_forms(&fs::read_to_string(path(name)).unwrap())));
    for form in 0..files[0].1.len() {
        for (path, forms) in &files {
            fs::write(path, &forms[form]).unwrap();
        }
        let client = ["--ca", "catstore-ca.pem", "--token-file", "catstore-token"];
        let master =
            env.start("master", &[&client[..], &["--tls-cert", "cat.pem", "--tls-key", "cat.key"]].concat());
        env.run_at(&master, &[&["settings"], &client[..]].concat()).assert_exit(0);
    }
}

#[test]
fn put_file_knows_a_secret_however_it_was_saved() {
    let env = TestEnv::new();
    env.run(&["token", "tls", "cat"]).assert_exit(0);
    let server = env.server(&["--files", "/"]);
    let copy = env.path("copy.txt");
    for name in ["catstore-token", "cat.key"] {
        for form in saved_forms(&fs::read_to_string(env.path("cwd").join(name)).unwrap()) {
            fs::write(&copy, form).unwrap();
            server.get(&format!("/put_file/F{}", copy.display())).assert_status(403);
        }
    }
    fs::write(&copy, "\u{feff}a note\r\n").unwrap();
    server.get(&format!("/put_file/F{}", copy.display())).assert_status(200);
}

#[test]
fn an_export_named_gz_is_compressed_and_imports() {
    let cluster = Cluster::start();
    cluster.server.put("A", "happy");
    cluster.run(&["export", "dump.rdb.gz"]).assert_exit(0);
    let compressed = fs::read(cluster.env.path("cwd").join("dump.rdb.gz")).unwrap();
    assert!(compressed.starts_with(b"\x1f\x8b"));

    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.query("FLUSHALL").unwrap();
    fs::write(cluster.env.path("cwd").join("cut.rdb.gz"), &compressed[..compressed.len() - 4]).unwrap();
    assert_ne!(cluster.run(&["import", "cut.rdb.gz"]).code, 0);
    assert_eq!(redis.query("DBSIZE").unwrap(), Value::Integer(0));
    cluster.run(&["import", "dump.rdb.gz"]).assert_exit(0);
    cluster.server.assert_value("A", "happy");
}

#[test]
fn an_export_that_valkey_cannot_load_says_so() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.query("HSET cart hat 1").unwrap();
    assert_eq!(cluster.run(&["export", "dump.rdb"]).assert_exit(0).stderr, "");
    redis.query("HEXPIRE cart 3600 FIELDS 1 hat").unwrap();
    let stderr = cluster.run(&["export", "dump.rdb"]).assert_exit(0).stderr;
    assert!(stderr.contains("only in Redis 7.4") && stderr.contains("--valkey"), "{stderr}");
}

#[test]
fn an_import_with_the_url_of_a_database_goes_there() {
    let cluster = Cluster::start();
    cluster.server.put("A", "happy");
    cluster.run(&["export", "dump.rdb"]).assert_exit(0);
    let created = cluster.run(&["database", "create", "shop", "--json"]).assert_exit(0).json();
    let token = created["token"].as_str().unwrap();
    let mut command = cluster.env.command(binary());
    command.args(["import", "dump.rdb"]);
    command.env("CATSTORE_MASTER", format!(" Valkey://:{token}@{}/0\r", cluster.server.address()));
    run_command(command, b"").assert_exit(0);
    assert_eq!(cluster.run(&["get", "A", "--db", "shop"]).assert_exit(0).text().trim(), "happy");
}

#[test]
fn settings_take_the_spellings_that_people_use() {
    let cluster = Cluster::start();
    let typed = ["settings", "--dead-after", "1H 30min", "--move-rate", "2 MiB/s", "--json"];
    let settings = cluster.run(&typed).assert_exit(0).json();
    assert!(settings["dead_after_ms"] == 5_400_000 && settings["move_rate"] == 2 << 20, "{settings}");
    assert!(cluster.run(&["settings", "--dead-after", "1M"]).assert_exit(2).stderr.contains("months"));
    cluster.run(&["database", "create", "shop", "--max-size", "None"]).assert_exit(0);
}
