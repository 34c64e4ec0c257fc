//! `catstore restore` and `catstore import` look at their target, and a recovery ends with the state of one moment.

use catstore_harness::background::Background;
use catstore_harness::redis_client::Redis;
use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::{
    ChildGuard, Cluster, CmdOutput, TestEnv, binary, counter, fill, free_port, heavy_test, sleep_ms,
    slot_counts, wait_until,
};
use rustix::process::Signal;
use std::io::Write as _;
use std::process::Stdio;

fn run(cluster: &Cluster, line: &str, exit_code: i32) -> CmdOutput {
    cluster.run(&line.split(' ').collect::<Vec<_>>()).assert_exit(exit_code)
}

fn ask(cluster: &Cluster, command: &str) -> String {
    Redis::connect(cluster.server.port).unwrap().query(command).unwrap().text()
}

fn load_library(cluster: &Cluster, reply: &str) {
    let source = format!("#!lua name=app\nredis.register_function('f', function() return '{reply}' end)");
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    assert_eq!(redis.call(&["FUNCTION", "LOAD", "REPLACE", &source]).text(), "app");
}

fn metric(cluster: &Cluster, name: &str) -> f64 {
    counter(&cluster.server.get("/metrics").text(), name)
}

/// Saves the cluster in every format, and returns the commands that load it again.
fn save(cluster: &Cluster, groups: usize) -> [&'static str; 3] {
    run(cluster, "backup keys.tar", 0);
    run(cluster, "export keys.rdb", 0);
    let mut command = cluster.env.command(binary());
    command.args(["backup", "--follow", "repository", "--master", &cluster.server.address()]);
    let mut archiver = Background::start(command);
    archiver.wait_for(&vec!["a chain starts"; groups]);
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);
    ["restore keys.tar", "restore repository", "import keys.rdb"]
}

/// Restores `archive` from a pipe, and calls `meanwhile` once the first keys are written. Returns the exit code.
fn restore_around(cluster: &Cluster, archive: &[u8], meanwhile: impl FnOnce()) -> Option<i32> {
    let mut command = cluster.env.command(binary());
    command.args(["restore", "--master", &cluster.server.address()]);
    let ChildGuard(restore) = &mut ChildGuard(command.stdin(Stdio::piped()).spawn().unwrap());
    let mut input = restore.stdin.take().unwrap();
    let (start, end) = archive.split_at(archive.len() - 8192);
    input.write_all(start).unwrap();
    wait_until("some keys are restored", || (metric(cluster, "catstore_keys") > 0.0).then_some(()));
    meanwhile();
    input.write_all(end).unwrap();
    drop(input);
    wait_until("the restore has ended", || restore.try_wait().unwrap()).code()
}

#[test]
#[ignore = "make test-all"]
fn nothing_is_written_unless_the_operator_accepts_what_is_replaced() {
    let env = TestEnv::new();
    let cluster = Cluster::of(env.server(&[]), env);
    let _second = cluster.add_group();
    wait_until("the slots are balanced", || {
        (slot_counts(cluster.server.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    run(&cluster, "database set 0 --spread --yes", 0);
    // `a` and `b` are in different groups.
    ask(&cluster, "SET a old");
    ask(&cluster, "SET b old");
    load_library(&cluster, "old");
    let lines = save(&cluster, 2);
    for line in lines {
        for (changed, deleted) in [("a", "b"), ("b", "a")] {
            ask(&cluster, &format!("SET {changed} new"));
            ask(&cluster, &format!("DEL {deleted}"));
            let stderr = run(&cluster, line, 2).stderr;
            assert!(stderr.contains(&format!("1 existing key in database 0: \"{changed}\"")), "{stderr}");
            assert_eq!(ask(&cluster, &format!("MGET {changed} {deleted}")), "new ");
        }
        ask(&cluster, "DEL b");
        load_library(&cluster, "new");
        assert!(run(&cluster, line, 2).stderr.contains("the library app"));
        assert_eq!([ask(&cluster, "FCALL f 0"), ask(&cluster, "DBSIZE")], ["new", "0"]);
        ask(&cluster, "SET a new");
        run(&cluster, &format!("{line} --yes"), 0);
        assert_eq!([ask(&cluster, "FCALL f 0"), ask(&cluster, "MGET a b")], ["old", "old old"]);
    }
    let archive = std::fs::read(cluster.env.path("cwd/keys.tar")).unwrap();
    cluster.env.run_with_input(&cluster.server, &["restore"], &archive).assert_exit(2);

    for (line, name) in lines.iter().zip(["first", "second"]) {
        ask(&cluster, "FLUSHDB");
        for group in [0, 1] {
            assert!(run(&cluster, &format!("{line} --group {group}"), 0).text().contains("restored 1 key"));
        }
        run(&cluster, &format!("{line} --db 0 --key a --into-db {name}"), 0);
        assert_eq!(run(&cluster, &format!("get a --db {name}"), 0).text(), "old");
        run(&cluster, &format!("get b --db {name}"), 1);
    }
}

#[test]
#[ignore = "make test-all"]
fn hash_whose_fields_have_all_expired_replaces_nothing() {
    let cluster = Cluster::start();
    ask(&cluster, "HSETEX sessions EX 3 FIELDS 1 old 1");
    let lines = save(&cluster, 1);
    wait_until("the field has expired", || (ask(&cluster, "EXISTS sessions") == "0").then_some(()));
    ask(&cluster, "HSET sessions new 1");
    for line in lines {
        run(&cluster, &format!("{line} --yes"), 0);
        assert_eq!(ask(&cluster, "HKEYS sessions"), "new", "{line}");
    }
}

#[test]
#[ignore = "make test-all"]
fn recovered_cluster_has_one_moment_new_versions_and_its_pin() {
    let lost = Cluster::start();
    ask(&lost, "SET good 1");
    ask(&lost, "CONFIG SET notify-keyspace-events Ex");
    let earlier = run(&lost, "backup", 0).stdout;
    run(&lost, "database create later", 0);
    load_library(&lost, "later");
    ask(&lost, &(0..1500).fold("MSET".to_owned(), |text, number| format!("{text} bad{number} 1")));
    let later = run(&lost, "backup", 0).stdout;
    let id = lost.server.get("/cluster").json()["cluster"].as_str().unwrap().to_owned();

    let mut new = Cluster::start_with(&["--await-restore", "--cluster-id", &id]);
    let code = restore_around(&new, &later, || {
        new.env.run_with_input(&new.server, &["restore"], &earlier).assert_exit(2);
        new.env.run_with_input(&new.server, &["restore", "--if-absent"], &earlier).assert_exit(4);
        new.env.run_with_input(&new.server, &["restore", "--yes"], &earlier).assert_exit(0);
    });
    assert_ne!(code, Some(0), "the first restore has been displaced");
    new.server.kill_and_restart();
    assert_eq!([ask(&new, "KEYS *"), ask(&new, "FUNCTION LIST")], ["good", ""]);
    assert!(!run(&new, "database list", 0).text().contains("later"));
    assert_eq!(
        ask(&new, "CONFIG GET notify-keyspace-events"),
        ask(&lost, "CONFIG GET notify-keyspace-events")
    );
    assert_ne!(new.server.get("/cluster").json()["cluster"], id);

    // Nobody was asked about a key that appears during a restore into an empty cluster.
    let open = Cluster::start();
    assert_eq!(restore_around(&open, &later, || drop(ask(&open, "SET good newer"))), Some(0));
    assert_eq!([ask(&open, "GET good"), ask(&open, "DBSIZE")], ["newer", "1501"]);
    for cluster in [&new, &open] {
        assert!(metric(cluster, "catstore_data_version") > 2f64.powi(40));
    }
    let versions = [&new, &open].map(|cluster| metric(cluster, "catstore_data_version"));
    assert!((versions[0] - versions[1]).abs() % 2f64.powi(40) > 1e4, "two restores continue at {versions:?}");
}

#[test]
#[ignore = "make test-all"]
fn restore_starts_again_on_a_disk_with_room_for_one_copy() {
    const KEYS: usize = 75_000;
    let _turn = heavy_test();
    let lost = Cluster::start();
    let env = TestEnv::new();
    let Some(disk) = Tmpfs::mount(env.path("disk"), "size=640m") else { return };
    let mut redis = Redis::connect(lost.server.port).unwrap();
    for first in (0..KEYS).step_by(100) {
        let sets: Vec<String> =
            (first..first + 100).map(|number| format!("SET key{number} {number:04000}")).collect();
        redis.pipeline(&sets);
    }
    let archive = run(&lost, "backup", 0).stdout;

    let spec = env.node_spec("server", free_port(), &["--await-restore"]);
    let server = spec.data(&disk.path.join("server")).spawn();
    let truncated = &archive[..archive.len() - (1 << 20)];
    assert_ne!(env.run_with_input(&server, &["restore"], truncated).code, 0);
    env.run_with_input(&server, &["restore", "--yes"], &archive).assert_exit(0);
    assert_eq!(Redis::connect(server.port).unwrap().query("DBSIZE").unwrap().text(), KEYS.to_string());
}

#[test]
#[ignore = "make test-all"]
fn restore_waits_for_disk_space_that_returns() {
    for value_size in [100, 3 << 20] {
        let lost = Cluster::start();
        let value = "v".repeat(value_size);
        Redis::connect(lost.server.port).unwrap().call(&["SET", "key", &value]);
        let archive = run(&lost, "backup", 0).stdout;

        let env = TestEnv::new();
        let Some(disk) = Tmpfs::mount(env.path("disk"), "size=320m") else { return };
        let spec = env.node_spec("server", free_port(), &[]);
        let server = spec.data(&disk.path.join("server")).spawn();
        let mut redis = Redis::connect(server.port).unwrap();
        let ballast = disk.path.join("ballast");
        std::fs::write(&ballast, vec![1; free_bytes(&disk.path) - (50 << 20)]).unwrap();
        wait_until("the disk is full", || {
            let reply = redis.query("SET probe 1 PX 1").unwrap();
            reply.text().starts_with("OOM").then_some(())
        });

        std::thread::scope(|scope| {
            let restore = scope.spawn(|| env.run_with_input(&server, &["restore", "--yes"], &archive));
            wait_until("the restore is rejected", || {
                let slow_log = env.run_at(&server, &["slowlog"]).text();
                slow_log.lines().any(|line| line.contains("http")).then_some(())
            });
            std::fs::remove_file(&ballast).unwrap();
            restore.join().unwrap().assert_exit(0);
        });
        assert_eq!(redis.query("STRLEN key").unwrap().text(), value_size.to_string());
    }
}

#[test]
#[ignore = "make test-all"]
fn restore_outlasts_a_slow_restart_of_its_server() {
    let lost = Cluster::start();
    fill(&lost.server, 20, 1000);
    let archive = run(&lost, "backup", 0).stdout;

    let mut new = Cluster::start_with(&["--await-restore"]);
    let mut command = new.env.command(binary());
    command.args(["restore", "--master", &new.server.address()]);
    let ChildGuard(restore) = &mut ChildGuard(command.stdin(Stdio::piped()).spawn().unwrap());
    let mut input = restore.stdin.take().unwrap();
    let (start, end) = archive.split_at(archive.len() - 32_768);
    input.write_all(start).unwrap();
    wait_until("some keys are restored", || (metric(&new, "catstore_keys") > 0.0).then_some(()));
    new.server.kill();
    input.write_all(end).unwrap();
    drop(input);
    // Other commands give up after 30 seconds.
    sleep_ms(35_000);
    new.server.restart();
    assert_eq!(wait_until("the restore has ended", || restore.try_wait().unwrap()).code(), Some(0));
    assert_eq!(ask(&new, "DBSIZE"), "2000");
}
