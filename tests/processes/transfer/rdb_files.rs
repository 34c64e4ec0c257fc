//! RDB files and `DUMP` payloads travel between catstore and real servers.
//!
//! `make qualify SUITES=import` adds Redis 8 and Valkey.

use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value, servers_to_test, start_redis_server};
use catstore_harness::{ChildGuard, Cluster, TestEnv, run_command, slot_counts, wait_until};
use std::io::{BufRead as _, Read as _};
use std::path::Path;

/// Starts a server that loads and saves `file`.
fn start_server(env: &TestEnv, program: &str, file: &Path) -> (ChildGuard, Redis) {
    let (dir, name) = file.to_str().unwrap().rsplit_once('/').unwrap();
    let options = ["--sanitize-dump-payload", "yes", "--dir", dir, "--dbfilename", name];
    let (server, port) = start_redis_server(env, program, &options);
    (server, Redis::connect(port).unwrap())
}

#[test]
#[ignore = "make test-all"]
fn every_type_survives_a_round_trip_through_two_groups() {
    let env = TestEnv::new();
    let cluster = Cluster::of(env.server(&[]), env);
    let _second = cluster.add_group();
    wait_until("the slots are balanced", || {
        (slot_counts(cluster.server.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    for program in servers_to_test() {
        let dir = tempfile::tempdir().unwrap();
        let [saved, exported] = ["saved.rdb", "exported.rdb"].map(|name| dir.path().join(name));
        let (_server, mut source) = start_server(&cluster.env, &program, &saved);
        let keys = [create_samples(&mut source), vec!["integers", "visitors", "number", ""]].concat();
        source.pipeline(&[
            "SADD integers 1 -70000 3",
            "PFADD visitors a b c",
            "SET number -300",
            "SET  nameless",
        ]);
        source.pipeline(&["SELECT 7", "SET string seven", "SELECT 0", "SAVE"]);

        let mut target = Redis::connect(cluster.server.port).unwrap();
        target.pipeline(&["FLUSHALL", "RPUSH string old"]);
        let printed = cluster.run(&["import", saved.to_str().unwrap(), "--yes"]).assert_exit(0).text();
        assert!(printed.starts_with(&format!("imported {} keys", keys.len() + 1)), "{printed}");
        assert_same_keys(&mut source, &mut target, &keys);
        assert_eq!(target.query("PFCOUNT visitors").unwrap(), Value::Integer(3));

        let dialect = if program.contains("valkey") { &["--valkey"][..] } else { &[] };
        cluster.run(&[&["export", exported.to_str().unwrap()], dialect].concat()).assert_exit(0);
        let mut check = cluster.env.command(&program.replace("-server", "-check-rdb"));
        check.arg(&exported);
        run_command(check, b"").assert_exit(0);
        let (_server, mut copy) = start_server(&cluster.env, &program, &exported);
        assert_same_keys(&mut source, &mut copy, &keys);
        assert_eq!(copy.pipeline(&["SELECT 7", "GET string"])[1], Value::Bulk("seven".into()));

        cluster.run(&["export", exported.to_str().unwrap(), "--db", "7"]).assert_exit(0);
        let printed = cluster.run(&["import", exported.to_str().unwrap(), "--dry-run"]).assert_exit(0).text();
        assert!(printed.starts_with("would import 1 key "), "{printed}");
    }
}

#[test]
#[ignore = "make test-all"]
fn redis_cli_downloads_the_databases_of_its_token() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let created = cluster.run(&["database", "create", "shop", "--json"]).assert_exit(0).json();
    let token = created["token"].as_str().unwrap();
    let [mut admin, mut shop] = [(); 2].map(|()| Redis::connect(cluster.server.port).unwrap());
    admin.pipeline(&["SET plain 1", "SELECT 7", "SET seven 7"]);
    let file = cluster.env.path("dump.rdb");
    let keys_in_file = || {
        let (_server, mut copy) = start_server(&cluster.env, "redis-server", &file);
        Value::Array(copy.pipeline(&["KEYS *", "SELECT 7", "KEYS *"])).text()
    };
    let download = |port: u16, options: &[&str]| {
        let mut command = cluster.env.command("redis-cli");
        command.args(["-p", &port.to_string()]).args(options).arg(&file);
        run_command(command, b"").assert_exit(0);
        keys_in_file()
    };
    assert_eq!(download(cluster.gateway().port, &["--rdb"]), "plain OK seven");
    assert_eq!(download(cluster.server.port, &["--functions-rdb"]), " OK ");

    shop.pipeline(&[&format!("AUTH {token}"), "XADD orders * item hat"]);
    assert_eq!(download(cluster.server.port, &["-a", token, "--rdb"]), "orders OK ");
    cluster.run(&["export", file.to_str().unwrap(), "--db", "shop"]).assert_exit(0);
    assert_eq!(keys_in_file(), "orders OK ");

    for command in ["SYNC", "PSYNC ? -1", "SAVE", "BGSAVE"] {
        admin.query(command).unwrap().assert_error("redis-cli --rdb");
    }
}

#[test]
#[ignore = "make test-all"]
fn a_large_element_is_downloaded_through_another_node() {
    if !catstore_harness::has_program("redis-cli") {
        return;
    }
    let _turn = catstore_harness::heavy_test();
    let cluster = Cluster::start_with(&["--command-timeout", "30s"]);
    // This exceeds a reply on the control channel.
    let value = "v".repeat(33 << 20);
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    assert_eq!(redis.call(&["HSET", "hash", "field", &value]), Value::Integer(1));
    let file = cluster.env.path("dump.rdb");
    let mut command = cluster.env.command("redis-cli");
    command.args(["-p", &cluster.gateway().port.to_string(), "--rdb"]).arg(&file);
    run_command(command, b"").assert_exit(0);
    assert!(file.metadata().unwrap().len() > value.len() as u64);
}

#[test]
fn downloads_are_limited_and_a_failed_one_has_no_end_mark() {
    let cluster = Cluster::start();
    let port = cluster.server.port;
    // The value takes no space, but the file is far larger than the buffers of a socket.
    Redis::connect(port).unwrap().query("SETRANGE sparse 400000000 x").unwrap();
    let start = || {
        let mut redis = Redis::connect(port).unwrap();
        redis.query("REPLCONF capa eof rdb-only 1").unwrap();
        redis.send(b"SYNC\r\n").unwrap();
        let mut line = String::new();
        redis.0.read_line(&mut line).unwrap();
        match line.trim_end().strip_prefix("$EOF:") {
            Some(mark) => Ok((redis, mark.to_owned())),
            None => Err(line),
        }
    };
    let stalled = [(); 2].map(|()| start().unwrap());
    assert!(start().is_err_and(|line| line.starts_with("-TRYAGAIN")));
    drop(stalled);

    // These are more snapshots than a leader holds at once.
    for _ in 0..8 {
        wait_until("a download starts", || start().ok());
    }
    let (mut redis, mark) = wait_until("a download starts", || start().ok());
    cluster.server.get("/close/0").assert_status(200);
    let mut received = Vec::new();
    redis.0.read_to_end(&mut received).unwrap();
    assert!(received.starts_with(b"REDIS") && !received.ends_with(mark.as_bytes()));
}

#[test]
#[ignore = "make test-all"]
fn a_download_survives_a_pause_that_outlasts_its_snapshot() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.pipeline(&["SETRANGE sparse 60000000 x", "SET z last", "REPLCONF capa eof rdb-only 1"]);
    redis.send(b"SYNC\r\n").unwrap();
    let mut mark = String::new();
    redis.0.read_line(&mut mark).unwrap();
    catstore_harness::sleep_ms(70_000);
    let mut received = Vec::new();
    redis.0.read_to_end(&mut received).unwrap();
    assert!(
        received.len() > 60_000_000 && received.ends_with(mark.replace("$EOF:", "").trim_end().as_bytes())
    );
}

#[test]
#[ignore = "make test-all"]
fn dumps_are_restored_in_both_directions() {
    fn copy(from: &mut Redis, to: &mut Redis, key: &str) {
        let (Value::Bulk(payload), Value::Integer(ttl)) =
            (from.call(&["DUMP", key]), from.call(&["PTTL", key]))
        else {
            panic!()
        };
        let ttl = ttl.max(0).to_string();
        assert_eq!(
            to.call(&[b"RESTORE", key.as_bytes(), ttl.as_bytes(), &payload, b"REPLACE"]),
            Value::ok(),
            "{key}"
        );
    }
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    for program in servers_to_test() {
        let [(_first, mut source), (_second, mut back)] =
            [(); 2].map(|()| start_server(&cluster.env, &program, &dir.path().join("none.rdb")));
        let keys = create_samples(&mut source);
        let mut target = Redis::connect(cluster.server.port).unwrap();
        for key in &keys {
            copy(&mut source, &mut target, key);
            // Valkey has a format of its own for field TTLs.
            if program.contains("valkey") && key.ends_with("hash") {
                copy(&mut source, &mut back, key);
                continue;
            }
            copy(&mut target, &mut back, key);
        }
        assert_same_keys(&mut source, &mut target, &keys);
        assert_same_keys(&mut source, &mut back, &keys);
    }
}

/// The samples have a key of every type, and a hash with a field that expires.
#[test]
fn damaged_file_changes_nothing() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let mut target = Redis::connect(cluster.server.port).unwrap();
    for sample in ["redis-8", "valkey-9"] {
        let path = format!("{}/tests/golden/{sample}.rdb", env!("CARGO_MANIFEST_DIR"));
        let damaged = dir.path().join("damaged.rdb");
        let bytes = std::fs::read(&path).unwrap();
        let (last, rest) = bytes.split_last().unwrap();
        target.query("FLUSHALL").unwrap();
        for contents in [
            rest.to_vec(),
            [rest, &[last ^ 1]].concat(),
            [&bytes, &b"*1\r\n"[..]].concat(),
            b"not a snapshot".to_vec(),
        ] {
            std::fs::write(&damaged, contents).unwrap();
            let output = cluster.run(&["import", damaged.to_str().unwrap()]);
            assert!(output.code != 0 && output.stderr.contains("nothing was imported"), "{}", output.stderr);
        }
        assert_eq!(target.query("DBSIZE").unwrap(), Value::Integer(0));

        cluster.run(&["import", &path]).assert_exit(0);
        assert_eq!(target.pipeline(&["DBSIZE", "XLEN stream"]), [Value::Integer(9), Value::Integer(2)]);
        let fields = target.query("HKEYS expiring-field").unwrap().text();
        let ttls = target
            .query(&format!("HTTL expiring-field FIELDS {} {fields}", fields.split(' ').count()))
            .unwrap();
        assert!(ttls.text().split(' ').any(|ttl| !ttl.starts_with('-')), "{ttls:?}");
    }
}

#[test]
fn set_that_repeats_a_member_is_rejected() {
    let cluster = Cluster::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    // A checksum of zero is not verified.
    let parts: [&[u8]; 5] =
        [b"REDIS0010", b"\x02\x03bad\x02\x01x\x01x", b"\x02\x04good\x02\x01x\x01y", b"\xff", &[0; 8]];
    std::fs::write(&file, parts.concat()).unwrap();
    let stderr = cluster.run(&["import", file.path().to_str().unwrap()]).assert_exit(4).stderr;
    assert!(stderr.contains("\"bad\"") && stderr.contains("is repeated"), "{stderr}");
    let lengths = Redis::connect(cluster.server.port).unwrap().pipeline(&["SCARD bad", "SCARD good"]);
    assert_eq!(lengths, [0, 2].map(Value::Integer));
}

#[test]
#[ignore = "make test-all"]
fn strings_at_the_bounds_of_a_listpack_trailer_travel_to_and_from_every_server() {
    let cluster = Cluster::start();
    let mut ours = Redis::connect(cluster.server.port).unwrap();
    for program in servers_to_test().into_iter().chain(catstore_harness::redis_client::current_redis()) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("dump.rdb");
        let name = file.to_str().unwrap();
        let (_server, mut source) = start_server(&cluster.env, &program, &file);
        for length in [125, 126, 16_377, 16_378, 16_379, 2_097_145, 2_097_146, 2_097_147] {
            let text = "a".repeat(length);
            source.call(&["XADD", "s", "*", &text, "Y", "body", &text, "paid", "Y"]);
        }
        source.pipeline(&["CONFIG SET rdbcompression no", "SAVE"]);
        let saved = std::fs::read(&file).unwrap();
        let is_current = !saved.windows(5).any(|bytes| bytes == b"aa\0\xff\xff");
        cluster.run(&["import", name, "--yes"]).assert_exit(0);
        let entries = source.query("XRANGE s - +").unwrap();
        assert!(ours.query("XRANGE s - +").unwrap() == entries, "{program}");

        assert!(cluster.run(&["export", name]).stderr.contains("--target older"));
        assert!(std::fs::read(&file).unwrap() == saved);
        cluster
            .run(&["export", name, "--target", if is_current { "current" } else { "older" }])
            .assert_exit(0);
        let (_server, mut copy) = start_server(&cluster.env, &program, &file);
        assert!(copy.query("XRANGE s - +").unwrap() == entries, "{program}");
    }
}

#[test]
fn only_padding_and_a_mark_may_follow_a_snapshot() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let file = &cluster.env.path("dump.rdb").display().to_string();
    redis.query("SET a 1").unwrap();
    cluster.run(&["export", file]).assert_exit(0);
    let snapshot = std::fs::read(file).unwrap();
    let mark = [b'7'; 40];
    for (between, follows) in
        [(&b""[..], true), (&mark, true), (&[0; 5000], true), (&mark, false), (&[0; 5000], false)]
    {
        redis.query("DEL a").unwrap();
        let input = [&snapshot[..], between, if follows { &snapshot[..] } else { b"\n" }].concat();
        std::fs::write(file, input).unwrap();
        let output = cluster.run(&["import", file]).assert_exit(if follows { 2 } else { 0 });
        assert_eq!(redis.query("EXISTS a").unwrap(), Value::Integer((!follows).into()), "{}", output.stderr);
    }
}

#[test]
#[ignore = "make test-all"]
fn an_export_has_the_libraries_of_its_databases_or_fails() {
    let [cluster, copy] = [(); 2].map(|()| Cluster::start());
    let load = |database: &str, result: u32| {
        let created = cluster.run(&["database", "create", database, "--json"]).assert_exit(0).json();
        let mut redis = Redis::connect(cluster.server.port).unwrap();
        redis.call(&["AUTH", created["token"].as_str().unwrap()]);
        let source =
            format!("#!lua name=cart\nredis.register_function('total', function() return {result} end)");
        assert_eq!(redis.call(&["FUNCTION", "LOAD", &source]).text(), "cart");
    };
    let file = cluster.env.path("all.rdb");
    let file = file.to_str().unwrap();
    load("shop", 42);
    load("staging", 42);
    cluster.run(&["export", file]).assert_exit(0);
    copy.run(&["import", file]).assert_exit(0);
    assert_eq!(Redis::connect(copy.server.port).unwrap().query("FCALL total 0").unwrap(), Value::Integer(42));
    load("other", 7);
    assert!(cluster.run(&["export", file]).stderr.contains("different code"));
    cluster.run(&["export", file, "--db", "other"]).assert_exit(0);
}
