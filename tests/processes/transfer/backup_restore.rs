//! `catstore backup` and `catstore restore`: backups taken during writes, slot migrations and leader failures
//! restore completely, and corrupt or truncated archives are rejected.

use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::fake_clock::FakeClock;
use catstore_harness::node_process::kv;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::workload::keys_with_prefix;
use catstore_harness::{
    ChildGuard, Cluster, Fleet, Node, Rng, Session, TestEnv, binary, fill, run_command, sleep_ms,
    slot_counts, wait_until,
};
use serde_json::json;
use std::io::Read as _;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of preloaded keys, which do not change during the backup.
const KEYS: usize = 2000;

/// Atomically writes the same value to pairs of keys until `stop` is set.
fn write_pairs(port: u16, stop: &AtomicBool) {
    let mut session = Session::new(port);
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let key = |suffix: &str| format!("{{pair{}}}{suffix}", number % 50);
        let put = |suffix: &str| json!({"op": "put", "key": key(suffix), "value": number.to_string()});
        session.batch(&["a", "b"].map(put));
    }
}

/// Restores `archive` into a new single-worker cluster.
fn restore_into_new_cluster(env: &TestEnv, archive: &str) -> Node {
    let server = env.server(&[]);
    env.run_at(&server, &["restore", archive]).assert_exit(0);
    server
}

#[test]
#[ignore = "make test-all"]
fn backup_during_migration_restores_into_a_new_cluster() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    first.set_move_rate(1_000_000);
    fill(&first, KEYS / 100, 300);
    let large_value = Rng::from_env().bytes((3 << 20) + 5);
    first.put("film", &large_value);
    first.put("x".repeat(300), "long key");
    first.put("a/b %\n", "awkward key");
    first.put("..", "dots");
    let headers = [("Content-Type", "text/css"), ("Content-Encoding", "gzip")];
    first.request("PUT", "/kv/style?ttl=1h", &headers, Some(b"zipped")).assert_status(201);
    first.request("PUT", "/kv/gone?ttl=1ms", &[], Some(b"x")).assert_status(201);
    let mut redis = Redis::connect(first.port).unwrap();
    redis.query("SELECT 3").and_then(|_| redis.query("SET hidden cat")).unwrap();
    let archive = env.path("all.tar").display().to_string();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| write_pairs(first.port, &stop));
        // Half of the slots migrate to a second group during the backups.
        let second = env.join_new_group(&first, &[]);
        while slot_counts(first.port) != (vec![(0, 8192), (1, 8192)], 0) {
            env.run_at(&first, &["backup", &archive]).assert_exit(0);
            let dry_run = env.run(&["restore", &archive, "--dry-run"]).assert_exit(0);
            assert!(dry_run.text().contains(": verified "), "{}", dry_run.text());
        }
        env.run_at(&second, &["backup", &archive]).assert_exit(0);
        stop.store(true, Ordering::Relaxed);
        let server = restore_into_new_cluster(&env, &archive);
        assert_eq!(keys_with_prefix("%7Btag", server.port).len(), KEYS);
        for (key, value) in [("film", large_value.as_slice()), ("a/b %\n", b"awkward key"), ("..", b"dots")] {
            server.assert_value(key, value);
        }
        server.assert_value("x".repeat(300), "long key");
        assert_eq!(server.value("gone"), None);
        for number in 0..50 {
            let [a, b] = ["a", "b"].map(|suffix| server.value(format!("{{pair{number}}}{suffix}")));
            assert_eq!(a, b, "pair {number} is inconsistent");
        }
        let style = server.get("/kv/style").assert_status(200);
        let header = |name| style.header(name).unwrap();
        assert_eq!((header("content-type"), header("content-encoding")), ("text/css", "gzip"));
        let mut redis = Redis::connect(server.port).unwrap();
        let Ok(Value::Integer(ttl_ms)) = redis.query("PTTL style") else { panic!("PTTL failed") };
        assert!((3_000_000..=3_600_000).contains(&ttl_ms), "unexpected TTL: {ttl_ms} ms");
        let hidden = redis.query("SELECT 3").and_then(|_| redis.query("GET hidden")).unwrap();
        assert_eq!(hidden, Value::Bulk("cat".into()));
    });
    // The archive can be extracted with plain `tar`.
    let mut tar = env.command("tar");
    tar.args(["--extract", "--file", &archive]);
    assert_eq!(run_command(tar, b"").assert_exit(0).stderr, "");
    assert!(std::fs::read(env.path("cwd/film")).unwrap() == large_value);
    assert_eq!(std::fs::read(env.path("cwd/a%2Fb %25%0A")).unwrap(), b"awkward key");
}

#[test]
#[ignore = "make test-all"]
fn backup_to_a_file_or_a_stream_survives_a_leader_failure() {
    check_backups_survive_a_leader_failure(&["all.tar", "-"]);
}

#[test]
#[ignore = "make test-all"]
fn compressed_backup_survives_a_leader_failure() {
    check_backups_survive_a_leader_failure(&["all.tgz"]);
}

fn check_backups_survive_a_leader_failure(targets: &[&str]) {
    let _turn = catstore_harness::heavy_test();
    let mut group = Fleet::start(3, &[]);
    let large_value = Rng::from_env().bytes(60 << 20);
    let input_file = group.env.path("film");
    std::fs::write(&input_file, &large_value).unwrap();
    group.run(&["put-file", "film", &input_file.display().to_string()]).assert_exit(0);
    group.gateway().put("A", "happy");
    let leader = group.wait_stable();
    let streamed = group.env.path("streamed.tar");
    let backups = targets.iter().map(|target| {
        let mut command = group.env.command(binary());
        command.arg("backup").arg(target).env("CATSTORE_MASTER", group.master_list());
        ChildGuard(command.stdout(std::fs::File::create(&streamed).unwrap()).spawn().unwrap())
    });
    let mut backups: Vec<ChildGuard> = backups.collect();
    for ChildGuard(backup) in &backups {
        wait_until("the backup has written 5 MiB to any file", || {
            let files = std::fs::read_dir(format!("/proc/{}/fd", backup.id())).ok()?;
            let mut sizes = files.filter_map(|file| Some(std::fs::metadata(file.ok()?.path()).ok()?.len()));
            sizes.any(|size| size > 5 << 20).then_some(())
        });
    }
    group.members[leader].kill();
    for (ChildGuard(backup), target) in backups.iter_mut().zip(targets) {
        let archive = if *target == "-" { streamed.clone() } else { group.env.path("cwd").join(target) };
        assert!(wait_until("the backup has ended", || backup.try_wait().unwrap()).success(), "{archive:?}");
        let env = TestEnv::new();
        let worker = restore_into_new_cluster(&env, &archive.display().to_string());
        worker.assert_value("film", &large_value);
        worker.assert_value("A", "happy");
    }
}

#[test]
#[ignore = "make test-all"]
fn restore_rejects_a_corrupt_archive_and_reports_progress() {
    let env = TestEnv::new();
    let server = env.server(&[]);
    ["a", "b", "c"].iter().for_each(|key| drop(server.put(key, format!("value of {key}"))));
    let intact = env.run_at(&server, &["backup"]).assert_exit(0).stdout;
    // Run more backups than the concurrency limit to check that each one releases its resources.
    (0..10).for_each(|_| drop(env.run_at(&server, &["backup"]).assert_exit(0)));
    let offset =
        intact.windows(10).position(|bytes| bytes == b"value of b").expect("the archive contains the value");
    let mut corrupt = intact.clone();
    corrupt[offset + 9] ^= 1;
    let stderr =
        env.run_with_input(&server, &["restore", "--into", "copy/", "--yes"], &corrupt).assert_exit(5).stderr;
    assert!(
        stderr.contains("b does not match its checksum; 1 key was restored: \"copy/a\" in database 0"),
        "{stderr}"
    );
    assert_eq!((server.value("copy/a"), server.value("copy/b")), (Some(b"value of a".to_vec()), None));
    let stderr = env.run_with_input(&server, &["restore"], &intact[..offset + 512]).assert_exit(5).stderr;
    assert!(stderr.contains("the archive is corrupt: it is truncated"), "{stderr}");
    env.run_with_input(&server, &["restore", "--into", "copy/", "--yes"], &intact).assert_exit(0);
    assert_eq!(server.get(&kv("copy/c")).assert_status(200).text(), "value of c");
    // A key in another database, with a longer TTL than the HTTP API allows.
    let mut redis = Redis::connect(server.port).unwrap();
    redis.query("SELECT 3").and_then(|_| redis.query("SET copy/b cat EX 9999999999")).unwrap();
    let partial = env.run_at(&server, &["backup", "--prefix", "copy/b"]).assert_exit(0).stdout;
    let dry_run = env.run_with_input(&server, &["restore", "--dry-run"], &partial).assert_exit(0);
    assert!(dry_run.text().starts_with("standard input: verified "), "{}", dry_run.text());
    env.run_at(&server, &["clear", "0", "--yes"]).assert_exit(0);
    env.run_with_input(&server, &["restore"], &partial).assert_exit(0);
    assert_eq!(keys_with_prefix("", server.port).into_iter().collect::<Vec<_>>(), ["copy/b"]);
    assert_eq!(redis.query("GET copy/b").unwrap(), Value::Bulk("cat".into()));
}

#[test]
#[ignore = "make test-all"]
fn collections_are_restored_with_their_ttls_and_consumer_groups() {
    let cluster = Cluster::start();
    let mut source = Redis::connect(cluster.server.port).unwrap();
    let keys = create_samples(&mut source);
    // Add more keys than a backup fetches in a single request.
    let many: Vec<String> = (0..1500).map(|n| format!("SADD many{n} {n}")).collect();
    many.chunks(100).for_each(|commands| drop(source.transaction(commands)));
    source.pipeline(&["RPUSH gone x", "PEXPIRE gone 1", "SELECT 3", "RPUSH list hidden", "SELECT 0"]);
    let archive = cluster.env.path("all.tar").display().to_string();
    cluster.run(&["backup", &archive]).assert_exit(0);
    cluster.run(&["restore", &archive, "--dry-run"]).assert_exit(0);

    let env = TestEnv::new();
    let worker = restore_into_new_cluster(&env, &archive);
    let mut target = Redis::connect(worker.port).unwrap();
    // A second restore replaces the keys.
    target.pipeline(&["RPUSH list extra", "SADD large-set extra"]);
    env.run_at(&worker, &["restore", &archive, "--yes"]).assert_exit(0);
    assert_same_keys(&mut source, &mut target, &[&keys[..], &["many0", "many1499"]].concat());
    assert_eq!(target.query("DBSIZE").unwrap(), Value::Integer(keys.len() as i64 + 1500));

    assert_eq!(
        target.query("SETBIT bitmap 0 0").unwrap(),
        Value::Integer(0),
        "a restored large string must be modifiable"
    );

    let partial = cluster.run(&["backup", "--prefix", "list"]).assert_exit(0).stdout;
    env.run_with_input(&worker, &["restore", "--into", "copy/"], &partial).assert_exit(0);
    let lengths = target.pipeline(&["LLEN copy/list", "SELECT 3", "LLEN copy/list", "SELECT 0"]);
    assert_eq!((&lengths[0], &lengths[2]), (&Value::Integer(4), &Value::Integer(1)));

    // If the archive is truncated within a collection, no part of that collection is restored.
    let list = cluster.run(&["backup", "--prefix", "large-list"]).assert_exit(0).stdout;
    env.run_with_input(&worker, &["restore", "--into", "cut/", "--yes"], &list[..list.len() * 3 / 4])
        .assert_exit(5);
    assert!(keys_with_prefix("cut/", worker.port).is_empty());

    let mut tar = env.command("tar");
    tar.args(["--extract", "--file", &archive]);
    assert_eq!(run_command(tar, b"").assert_exit(0).stderr, "");
    let part = std::fs::read(env.path("cwd/list%part-000001.json")).unwrap();
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&part).unwrap()["items"],
        json!(["a", "b", "a", ""])
    );
    assert_eq!(std::fs::read(env.path("cwd/bitmap")).unwrap().len(), 9_000_001);
}

#[test]
#[ignore = "make test-all"]
fn backup_is_a_consistent_snapshot_of_collections() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let elements: Vec<String> = (0..3000).map(|n| format!("{n:01000}")).collect();
    elements.chunks(100).for_each(|chunk| drop(redis.query(&format!("RPUSH a {}", chunk.join(" ")))));
    let archive = cluster.env.path("all.tar").display().to_string();
    let stop = AtomicBool::new(false);
    let backup = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                redis.transaction(&["LMOVE a z LEFT RIGHT", "INCR moved"]);
            }
        });
        let backup = cluster.run(&["backup", &archive]);
        stop.store(true, Ordering::Relaxed);
        backup
    });
    backup.assert_exit(0);
    cluster.run(&["restore", &archive, "--into", "copy/"]).assert_exit(0);
    let replies = redis.pipeline(&["LRANGE copy/z 0 -1", "LRANGE copy/a 0 -1", "INCRBY copy/moved 0"]);
    let [Value::Array(moved), Value::Array(rest), Value::Integer(count)] = &replies[..] else { panic!() };
    assert_eq!(moved.len() as i64, (*count).min(3000));
    assert!(moved.iter().chain(rest).cloned().eq(elements.into_iter().map(|text| Value::Bulk(text.into()))));
}

#[test]
#[ignore = "make test-all"]
fn keys_with_extreme_expiry_times_and_counters_are_restored() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let max = i64::MAX;
    let elements = "x ".repeat(3000);
    cluster
        .server
        .request("PUT", "/kv/typed", &[("Content-Type", "text/css")], Some(b"x"))
        .assert_status(201);
    cluster.server.put("chunked", vec![7; 2 << 20]);
    redis.pipeline(&["SET string x", "RPUSH list x", "SETBIT blocks 20000000 1", "XADD stream 1-1 f v"]);
    redis.pipeline(&[format!("RPUSH large {elements}x"), format!("XSETID stream 1-1 ENTRIESADDED {max}")]);
    redis.query("XADD stream * f v").unwrap();
    let keys = ["typed", "chunked", "string", "list", "blocks", "stream", "large"];
    redis.pipeline(&keys.map(|key| format!("PEXPIREAT {key} {max}")));
    let archive = cluster.run(&["backup"]).assert_exit(0).stdout;
    cluster.env.run_with_input(&cluster.server, &["restore", "--into", "copy/"], &archive).assert_exit(0);
    for key in keys {
        let expiry = redis.query(&format!("PEXPIRETIME copy/{key}")).unwrap();
        assert!(matches!(expiry, Value::Integer(at) if at > max - 60_000), "{key}: {expiry:?}");
    }
    assert_eq!(cluster.server.get("/kv/copy/typed").header("content-type"), Some("text/css"));
    assert_eq!(redis.query("DBSIZE").unwrap(), Value::Integer(14));
}

#[test]
#[ignore = "make test-all"]
fn restored_keys_expire_at_their_time_whatever_the_clock_of_the_command_says() {
    let cluster = Cluster::start();
    let Some(_) = FakeClock::new(&cluster.env) else { return };
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.pipeline(&["SET string x", "HSET hash f v", "SETBIT blocks 20000000 1"]);
    let keys = ["string", "hash", "blocks"];
    redis.pipeline(&keys.map(|key| format!("EXPIRE {key} 7200")));
    let run_an_hour_behind = |arguments: &[&str], input: &[u8]| {
        let mut command = cluster.env.command("faketime");
        command.args(["-m", "--exclude-monotonic", "-f", "-1h", binary()]).args(arguments);
        command.env("CATSTORE_MASTER", cluster.server.port.to_string());
        run_command(command, input).assert_exit(0).stdout
    };
    let archive = cluster.run(&["backup"]).assert_exit(0).stdout;
    run_an_hour_behind(&["restore", "--into", "late/"], &archive);
    let archive = run_an_hour_behind(&["backup"], &[]);
    cluster.env.run_with_input(&cluster.server, &["restore", "--into", "early/"], &archive).assert_exit(0);
    for key in keys.iter().flat_map(|key| [format!("late/{key}"), format!("early/{key}")]) {
        let ttl = redis.query(&format!("TTL {key}")).unwrap();
        assert!(matches!(ttl, Value::Integer(7000..=7200)), "{key}: {ttl:?}");
    }
}

#[test]
#[ignore = "make test-all"]
fn key_that_cannot_be_restored_is_left_as_it_was() {
    let source = Cluster::start();
    let mut redis = Redis::connect(source.server.port).unwrap();
    let too_long = "x".repeat(5000);
    let commands = ["SET string", "RPUSH list a", "HSET hash a b c", "XADD stream * f"].map(str::to_owned);
    let commands = commands.into_iter().chain([format!("RPUSH large {}a", "a ".repeat(3000))]);
    redis.pipeline(&commands.map(|command| format!("{command} {too_long}")).collect::<Vec<_>>());
    redis.query("RPUSH good a").unwrap();
    let archive = source.run(&["backup"]).assert_exit(0).stdout;

    let target = Cluster::start_with(&["--max-value", "4000"]);
    let keys = ["string", "list", "hash", "stream", "large"];
    keys.iter().for_each(|key| drop(target.server.put(key, "old")));
    let stderr =
        target.env.run_with_input(&target.server, &["restore", "--yes"], &archive).assert_exit(4).stderr;
    assert!(stderr.contains("rejected 5 keys"), "{stderr}");
    keys.iter().for_each(|key| target.server.assert_value(key, "old"));
    let replies = Redis::connect(target.server.port).unwrap().pipeline(&["LLEN good", "DBSIZE"]);
    assert_eq!(replies, [Value::Integer(1), Value::Integer(6)]);
}

#[test]
#[ignore = "make test-all"]
fn restore_survives_the_failure_of_the_node_that_it_was_given() {
    let mut group = Fleet::start(3, &[]);
    let leader = group.wait_stable();
    let mut redis = Redis::connect(group.members[(leader + 1) % 3].port).unwrap();
    let push =
        |start: usize| (start..start + 1000).fold("RPUSH queue".to_owned(), |text, n| format!("{text} {n}"));
    (0..20_000).step_by(1000).for_each(|start| drop(redis.query(&push(start))));
    let archive = group.env.path("all.tar").display().to_string();
    group.run(&["backup", &archive]).assert_exit(0);
    let mut restore = group.env.command(binary());
    restore.args(["restore", &archive, "--into", "copy/", "--master", &group.members[leader].address()]);
    std::thread::scope(|scope| {
        let restore = scope.spawn(|| run_command(restore, b""));
        wait_until("the restore has begun", || {
            (redis.query("DBSIZE").ok()? == Value::Integer(2)).then_some(())
        });
        group.members[leader].kill();
        restore.join().unwrap().assert_exit(0);
    });
    let replies = redis.pipeline(&["LRANGE queue 0 -1", "LRANGE copy/queue 0 -1", "DBSIZE"]);
    assert!(replies[0] == replies[1] && replies[2] == Value::Integer(2));
}

#[test]
fn compressed_archive_is_an_ordinary_one_that_names_its_cluster() {
    let cluster = Cluster::start();
    fill(&cluster.server, KEYS / 100, 10);
    cluster.run(&["backup", "keys.tar.gz"]).assert_exit(0);
    let mut archive = std::fs::read(cluster.env.path("cwd/keys.tar.gz")).unwrap();
    assert!(archive.len() < KEYS * 200, "{} bytes", archive.len());
    let mut tar = cluster.env.command("tar");
    tar.args(["-xzOf", "keys.tar.gz", "%backup.json"]);
    let id = &run_command(tar, b"").assert_exit(0).json()["cluster"];
    assert_eq!(*id, cluster.server.get("/cluster").json()["cluster"]);

    let restore =
        |input: &[u8]| cluster.env.run_with_input(&cluster.server, &["restore", "--into", "copy/"], input);
    let stderr = restore(&archive).assert_exit(0).stderr;
    assert!(stderr.contains(&format!("backup of cluster {} at 20", id.as_str().unwrap())), "{stderr}");
    assert_eq!(keys_with_prefix("copy/", cluster.server.port).len(), KEYS);
    let length = archive.len();
    // This byte is part of the last gzip checksum.
    archive[length - 6] ^= 1;
    for damaged in [&archive[..length - 100], &archive] {
        let stderr = restore(damaged).assert_exit(5).stderr;
        assert!(stderr.contains("the archive is corrupt") && stderr.contains("truncated"), "{stderr}");
    }
}

#[test]
#[ignore = "make test-all"]
fn backup_keeps_its_snapshot_while_its_reader_stalls() {
    let source = Cluster::start();
    fill(&source.server, 50, 8000);
    let mut command = source.env.command(binary());
    // Without temporary space, the backup writes to the pipe while it reads the snapshot.
    command.args(["backup", "--master", &source.server.address()]).env("TMPDIR", "/nonexistent");
    let ChildGuard(backup) = &mut ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut output = backup.stdout.take().unwrap();
    let mut archive = vec![0; 1 << 20];
    output.read_exact(&mut archive).unwrap();
    // A node releases a snapshot that nobody has read for a minute.
    sleep_ms(75_000);
    output.read_to_end(&mut archive).unwrap();
    assert!(backup.wait().unwrap().success());

    let target = Cluster::start();
    target.env.run_with_input(&target.server, &["restore"], &archive).assert_exit(0);
    assert_eq!(Redis::connect(target.server.port).unwrap().query("DBSIZE").unwrap(), Value::Integer(5000));
}

#[test]
#[ignore = "make test-all"]
fn group_that_outgrows_the_temporary_directory_is_passed_on_in_order() {
    let source = Cluster::start();
    fill(&source.server, 10, 8000);
    let Some(scratch) = catstore_harness::tmpfs::Tmpfs::mount(source.env.path("small"), "size=8m") else {
        return;
    };
    let mut command = source.env.command(binary());
    command.args(["backup", "--master", &source.server.address()]).env("TMPDIR", &scratch.path);
    let archive = run_command(command, b"").assert_exit(0).stdout;

    let target = Cluster::start();
    target.env.run_with_input(&target.server, &["restore"], &archive).assert_exit(0);
    assert_eq!(Redis::connect(target.server.port).unwrap().query("DBSIZE").unwrap(), Value::Integer(1000));
}
