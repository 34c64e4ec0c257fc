//! RDB files and `DUMP` payloads travel between catstore and real servers.
//!
//! `make test-import` adds Redis 8 and Valkey.

use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value, servers_to_test, start_redis_server};
use catstore_harness::{ChildGuard, Cluster, TestEnv, run_command, slot_counts, wait_until};
use std::path::Path;

/// Starts a server that loads and saves `file`.
fn start_server(env: &TestEnv, program: &str, file: &Path) -> (ChildGuard, Redis) {
    let (dir, name) = file.to_str().unwrap().rsplit_once('/').unwrap();
    let options = ["--sanitize-dump-payload", "yes", "--dir", dir, "--dbfilename", name];
    let (server, port) = start_redis_server(env, program, &options);
    (server, Redis::connect(port).unwrap())
}

#[test]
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
        let printed = cluster.run(&["import", saved.to_str().unwrap()]).assert_exit(0).text();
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
