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
        text.replace('\n', "\r").into(),
        format!("\n \n  {}", text.replace('\n', " \t\n\n  ")).into(),
        text.trim_end().into(),
    ]
}

#[test]
#[ignore = "make test-all"]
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
    let url = env.run_at(&server, &["database", "create", "shop"]).assert_exit(0).text();
    let admin = fs::read_to_string(env.path("cwd").join("catstore-token")).unwrap();
    let unmarked = Vec::from_iter(admin.encode_utf16().flat_map(u16::to_le_bytes));
    for form in [
        format!("REDIS_URL={url}").into_bytes(),
        format!("{} # ours\n", admin.trim()).into_bytes(),
        [b"# ours\n\xff\xfe", &unmarked[..]].concat(),
        unmarked,
    ] {
        fs::write(&copy, form).unwrap();
        server.get(&format!("/put_file/F{}", copy.display())).assert_status(403);
    }
    assert!(env.run(&["status", "--token-file", copy.to_str().unwrap()]).stderr.contains("UTF-16"));
    fs::write(&copy, "\u{feff}a note\r\n").unwrap();
    server.get(&format!("/put_file/F{}", copy.display())).assert_status(200);
}

#[test]
fn manifest_of_an_appendonlydir_may_have_been_edited() {
    let cluster = Cluster::start();
    let dir = cluster.env.path("cwd").join("aof");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("a.1.incr.aof"), "*3\r\n$3\r\nSET\r\n$1\r\nA\r\n$1\r\nv\r\n").unwrap();
    let line = "file a.1.incr.aof seq 1 type i";
    for form in saved_forms(&format!("{line}\n")) {
        let is_cut_short = form == line.as_bytes();
        fs::write(dir.join("a.manifest"), form).unwrap();
        let output = cluster.run(&["import", "aof", "--dry-run"]);
        assert_eq!(output.stderr.contains("truncated"), is_cut_short, "{}", output.stderr);
        assert_eq!(output.text().contains("1 later write"), !is_cut_short, "{}", output.text());
    }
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
    fs::write(cluster.env.path("cwd").join("a.1.incr.aof.gz"), &compressed).unwrap();
    assert!(cluster.run(&["import", "a.1.incr.aof.gz"]).assert_exit(2).stderr.contains("one part"));
    cluster.run(&["import", "dump.rdb.gz"]).assert_exit(0);
    cluster.server.assert_value("A", "happy");
}

#[test]
fn an_export_says_what_its_reader_needs() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.query("HSET cart hat 1").unwrap();
    assert_eq!(cluster.run(&["export", "dump.rdb"]).assert_exit(0).stderr, "");
    redis.query("HEXPIRE cart 3600 FIELDS 1 hat").unwrap();
    let stderr = cluster.run(&["export", "dump.rdb"]).assert_exit(0).stderr;
    assert!(stderr.contains("only in Redis 7.4") && stderr.contains("--valkey"), "{stderr}");
    redis.pipeline(&["FLUSHALL", "SELECT 16", "SET key value"]);
    redis.call(&["FUNCTION", "LOAD", "#!lua name=l\nserver.register_function('f', function() end)"]);
    let stderr = cluster.run(&["export", "dump.rdb"]).assert_exit(0).stderr;
    assert!(stderr.contains("only for Valkey") && stderr.contains("databases 255"), "{stderr}");
}

#[test]
fn an_import_with_the_url_of_a_database_goes_there() {
    let cluster = Cluster::start();
    cluster.server.put("A", "happy");
    cluster.run(&["export", "dump.rdb"]).assert_exit(0);
    let created = cluster.run(&["database", "create", "shop", "--json"]).assert_exit(0).json();
    let token = created["token"].as_str().unwrap();
    let import = |args: &[&str]| {
        let mut command = cluster.env.command(binary());
        command.arg("import").args(args);
        command.env("CATSTORE_MASTER", format!(" Valkey://:{token}@{}/0\r", cluster.server.address()));
        run_command(command, b"")
    };
    import(&["dump.rdb"]).assert_exit(0);
    assert_eq!(cluster.run(&["get", "A", "--db", "shop"]).assert_exit(0).text().trim(), "happy");

    cluster.run(&["put", "B", "one", "--db", "1"]).assert_exit(0);
    cluster.run(&["database", "create", "shop/1"]).assert_exit(0);
    cluster.run(&["export", "dump.rdb"]).assert_exit(0);
    import(&["dump.rdb", "--db", "1"]).assert_exit(0);
    assert_eq!(cluster.run(&["get", "B", "--db", "shop/1"]).assert_exit(0).text().trim(), "one");
}

#[test]
fn a_carriage_return_in_a_variable_starts_no_new_store() {
    let env = TestEnv::new();
    let mut command = env.command(binary());
    command.args(["server", &catstore_harness::free_port().to_string()]).env("CATSTORE_DATA", "data\r");
    assert!(run_command(command, b"").assert_exit(2).stderr.contains("CATSTORE_DATA ends with a carriage"));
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
