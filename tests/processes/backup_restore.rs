//! "The disk is gone, and all I have is that file." Backups are made while everybody writes, slots move and a leader dies; another
//! cluster gets all of it back, and an archive that is not whole says so.

use crate::common::node_process::kv;
use crate::common::redis_client::{Redis, Value};
use crate::common::workload::keys_with_prefix;
use crate::common::{
    BINARY, Group, Node, Rng, Session, TestEnv, fill, run_command, sleep_ms, slot_counts, wait_until,
};
use serde_json::json;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

/// Keys that are there all the time, besides a few special ones.
const KEYS: usize = 2000;

/// Puts pairs of keys that always have the same value, until `stop`.
fn write_pairs(port: u16, stop: &AtomicBool) {
    let (mut session, mut number) = (Session::new(port), 0);
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let key = |end: &str| format!("{{pair{}}}{end}", number % 50);
        let put = |end: &str| json!({"op": "put", "key": key(end), "value": number.to_string()});
        session.batch(&["a", "b"].map(put));
    }
}

/// Restores `archive` into a new cluster of one worker.
fn restored(home: &TestEnv, archive: &str) -> (Node, Node) {
    let master = home.master();
    let worker = home.worker(&master);
    home.run_at(&master, &["restore", archive]).assert_exit(0);
    (master, worker)
}

#[test]
fn what_was_there_is_there_again_in_another_cluster() {
    let home = TestEnv::new();
    let master = home.start("master", &["--move-rate", "1000000"]);
    let first = home.worker(&master);
    fill(&first, KEYS / 100, 300);
    let film = Rng::from_env().bytes((3 << 20) + 5);
    first.put("film", &film);
    first.put("x".repeat(300), "long key");
    first.put("a/b %\n", "awkward key");
    first.put("..", "dots");
    let headers = [("Content-Type", "text/css"), ("Content-Encoding", "gzip")];
    first.request("PUT", "/kv/style?ttl=1h", &headers, Some(b"zipped")).assert_status(201);
    first.request("PUT", "/kv/gone?ttl=1ms", &[], Some(b"x")).assert_status(201);
    let mut redis = Redis::connect(first.port).expect("a connection");
    redis.query("SELECT 3").and_then(|_| redis.query("SET hidden cat")).expect("a reply");
    let archive = home.path("all.tar").display().to_string();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| write_pairs(first.port, &stop));
        // Half of the slots go to a second group meanwhile.
        let second = home.worker(&master);
        while slot_counts(master.port) != (vec![(0, 8192), (1, 8192)], 0) {
            home.run_at(&master, &["backup", &archive]).assert_exit(0);
            let listed = home.run(&["restore", &archive, "--dry-run"]).assert_exit(0);
            assert_eq!(listed.text(), "", "it is quiet");
        }
        home.run_at(&second, &["backup", &archive]).assert_exit(0);
        stop.store(true, Ordering::Relaxed);
        let (_master, worker) = restored(&home, &archive);
        assert_eq!(keys_with_prefix("%7Btag", worker.port).len(), KEYS);
        for (key, value) in [("film", film.as_slice()), ("a/b %\n", b"awkward key"), ("..", b"dots")] {
            worker.assert_value(key, value);
        }
        worker.assert_value("x".repeat(300), "long key");
        assert_eq!(worker.value("gone"), None);
        for number in 0..50 {
            let [a, b] = ["a", "b"].map(|end| worker.value(format!("{{pair{number}}}{end}")));
            assert_eq!(a, b, "pair {number} is not of one moment");
        }
        let style = worker.get("/kv/style").assert_status(200);
        let of = |name| style.header(name).expect("a header");
        assert_eq!((of("content-type"), of("content-encoding")), ("text/css", "gzip"));
        let mut redis = Redis::connect(worker.port).expect("a connection");
        let Ok(Value::Integer(left)) = redis.query("PTTL style") else { panic!("no time to live") };
        assert!((3_000_000..=3_600_000).contains(&left), "{left} ms are left");
        let hidden = redis.query("SELECT 3").and_then(|_| redis.query("GET hidden")).expect("a reply");
        assert_eq!(hidden, Value::Bulk("cat".into()));
    });
    // Whoever has no catstore has tar.
    let mut tar = home.command("tar");
    tar.args(["--extract", "--file", &archive]);
    assert_eq!(run_command(tar, b"").assert_exit(0).stderr, "");
    assert!(std::fs::read(home.path("here/film")).expect("a file") == film);
    assert_eq!(std::fs::read(home.path("here/a%2Fb %25%0A")).expect("a file"), b"awkward key");
}

#[test]
fn a_backup_goes_on_when_a_leader_dies() {
    let mut group = Group::start(3, &[]);
    let film = Rng::from_env().bytes(100 << 20);
    let (sent, archive) = (group.env.path("film"), group.env.path("all.tar"));
    std::fs::write(&sent, &film).expect("a file");
    group.env.run_at(&group.master, &["put-file", "film", &sent.display().to_string()]).assert_exit(0);
    group.master.put("A", "happy");
    let leader = group.wait_stable();
    let mut command = group.env.command(BINARY);
    command.arg("backup").arg(&archive).env("CATSTORE_MASTER", group.master.port.to_string());
    let mut backup = command.stdout(Stdio::null()).spawn().expect("a command");
    let length = || {
        let beside = |entry: std::io::Result<std::fs::DirEntry>| {
            let entry = entry.ok()?;
            entry
                .file_name()
                .to_string_lossy()
                .starts_with(".catstore-")
                .then(|| entry.metadata().ok()?.len().into())?
        };
        std::fs::read_dir(group.env.path("")).ok()?.find_map(beside)
    };
    wait_until("some of it is there", || length().filter(|length: &u64| *length > 10 << 20));
    group.workers[leader].kill();
    while backup.try_wait().expect("the state of a child").is_none() {
        sleep_ms(10);
    }
    assert!(backup.wait().expect("an exit code").success());
    let home = TestEnv::new();
    let (_master, worker) = restored(&home, &archive.display().to_string());
    worker.assert_value("film", &film);
    worker.assert_value("A", "happy");
}

#[test]
fn an_archive_that_is_not_whole_is_refused_and_what_came_before_is_named() {
    let home = TestEnv::new();
    let master = home.master();
    let worker = home.worker(&master);
    ["a", "b", "c"].iter().for_each(|key| drop(worker.put(key, format!("value of {key}"))));
    let whole = home.run_at(&master, &["backup"]).assert_exit(0).stdout;
    // More than a node holds at once: one that is done takes no place.
    (0..10).for_each(|_| drop(home.run_at(&master, &["backup"]).assert_exit(0)));
    let at = whole.windows(10).position(|bytes| bytes == b"value of b").expect("the value");
    let mut rotten = whole.clone();
    rotten[at + 9] ^= 1;
    let refused =
        home.run_with_input(&master, &["restore", "--into", "copy/"], &rotten).assert_exit(5).stderr;
    assert!(refused.contains("b does not match its checksum; 1 key was restored before: a"), "{refused}");
    assert_eq!((worker.value("copy/a"), worker.value("copy/b")), (Some(b"value of a".to_vec()), None));
    let refused = home.run_with_input(&master, &["restore"], &whole[..at + 512]).assert_exit(5).stderr;
    assert!(refused.contains("not whole"), "{refused}");
    home.run_with_input(&master, &["restore", "--into", "copy/"], &whole).assert_exit(0);
    assert_eq!(worker.get(&kv("copy/c")).assert_status(200).text(), "value of c");
    // In another database, and with a longer life than HTTP would give it.
    let mut redis = Redis::connect(worker.port).expect("a connection");
    redis.query("SELECT 3").and_then(|_| redis.query("SET copy/b cat EX 9999999999")).expect("a reply");
    let some = home.run_at(&master, &["backup", "--prefix", "copy/b"]).assert_exit(0).stdout;
    let dry = home.run_with_input(&master, &["restore", "--dry-run"], &some).assert_exit(0);
    assert_eq!(dry.text(), "");
    home.run_at(&master, &["clear", "0", "--yes"]).assert_exit(0);
    home.run_with_input(&master, &["restore"], &some).assert_exit(0);
    assert_eq!(keys_with_prefix("", worker.port).into_iter().collect::<Vec<_>>(), ["copy/b"]);
    assert_eq!(redis.query("GET copy/b").expect("a reply"), Value::Bulk("cat".into()));
}
