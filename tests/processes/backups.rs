//! "The disk is gone, and all I have is that file." Backups are made while everybody writes, slots move and a leader dies; another
//! cluster gets all of it back, and an archive that is not whole says so.

use crate::common::clients::keys_below;
use crate::common::node::kv;
use crate::common::redis::{Redis, Value};
use crate::common::{Dice, Group, Home, Node, PROGRAM, Session, fill, finish, pause, shares, until};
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
fn restored(home: &Home, archive: &str) -> (Node, Node) {
    let master = home.master();
    let worker = home.worker(&master);
    home.run_at(&master, &["restore", archive]).exits(0);
    (master, worker)
}

#[test]
fn what_was_there_is_there_again_in_another_cluster() {
    let home = Home::new();
    let master = home.start("master", &["--move-rate", "1000000"]);
    let first = home.worker(&master);
    fill(&first, KEYS / 100, 300);
    let film = Dice::fresh().bytes((3 << 20) + 5);
    first.put("film", &film);
    first.put("x".repeat(300), "long key");
    first.put("a/b %\n", "awkward key");
    first.put("..", "dots");
    let headers = [("Content-Type", "text/css"), ("Content-Encoding", "gzip")];
    first.ask("PUT", "/kv/style?ttl=1h", &headers, Some(b"zipped")).must_be(201);
    first.ask("PUT", "/kv/gone?ttl=1ms", &[], Some(b"x")).must_be(201);
    let mut redis = Redis::connect(first.port).expect("a connection");
    redis.ask("SELECT 3").and_then(|_| redis.ask("SET hidden cat")).expect("a reply");
    let archive = home.path("all.tar").display().to_string();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| write_pairs(first.port, &stop));
        // Half of the slots go to a second group meanwhile.
        let second = home.worker(&master);
        while shares(master.port) != (vec![(0, 8192), (1, 8192)], 0) {
            home.run_at(&master, &["backup", &archive]).exits(0);
            let listed = home.run(&["restore", &archive, "--dry-run"]).exits(0);
            assert_eq!(listed.text(), "", "it is quiet");
        }
        home.run_at(&second, &["backup", &archive]).exits(0);
        stop.store(true, Ordering::Relaxed);
        let (_master, worker) = restored(&home, &archive);
        assert_eq!(keys_below("%7Btag", worker.port).len(), KEYS);
        for (key, value) in [("film", film.as_slice()), ("a/b %\n", b"awkward key"), ("..", b"dots")] {
            worker.holds(key, value);
        }
        worker.holds("x".repeat(300), "long key");
        assert_eq!(worker.value("gone"), None);
        for number in 0..50 {
            let [a, b] = ["a", "b"].map(|end| worker.value(format!("{{pair{number}}}{end}")));
            assert_eq!(a, b, "pair {number} is not of one moment");
        }
        let style = worker.get("/kv/style").must_be(200);
        let of = |name| style.header(name).expect("a header");
        assert_eq!((of("content-type"), of("content-encoding")), ("text/css", "gzip"));
        let mut redis = Redis::connect(worker.port).expect("a connection");
        let Ok(Value::Integer(left)) = redis.ask("PTTL style") else { panic!("no time to live") };
        assert!((3_000_000..=3_600_000).contains(&left), "{left} ms are left");
        let hidden = redis.ask("SELECT 3").and_then(|_| redis.ask("GET hidden")).expect("a reply");
        assert_eq!(hidden, Value::Bulk("cat".into()));
    });
    // Whoever has no catstore has tar.
    let mut tar = home.command("tar");
    tar.args(["--extract", "--file", &archive]);
    assert_eq!(finish(tar, b"").exits(0).err, "");
    assert!(std::fs::read(home.path("here/film")).expect("a file") == film);
    assert_eq!(std::fs::read(home.path("here/a%2Fb %25%0A")).expect("a file"), b"awkward key");
}

#[test]
fn a_backup_goes_on_when_a_leader_dies() {
    let mut group = Group::start(3, &[]);
    let film = Dice::fresh().bytes(100 << 20);
    let (sent, archive) = (group.home.path("film"), group.home.path("all.tar"));
    std::fs::write(&sent, &film).expect("a file");
    group.home.run_at(&group.master, &["put-file", "film", &sent.display().to_string()]).exits(0);
    group.master.put("A", "happy");
    let leader = group.settle();
    let mut command = group.home.command(PROGRAM);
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
        std::fs::read_dir(group.home.path("")).ok()?.find_map(beside)
    };
    until("some of it is there", || length().filter(|length: &u64| *length > 10 << 20));
    group.workers[leader].kill();
    while backup.try_wait().expect("the state of a child").is_none() {
        pause(10);
    }
    assert!(backup.wait().expect("an exit code").success());
    let home = Home::new();
    let (_master, worker) = restored(&home, &archive.display().to_string());
    worker.holds("film", &film);
    worker.holds("A", "happy");
}

#[test]
fn an_archive_that_is_not_whole_is_refused_and_what_came_before_is_named() {
    let home = Home::new();
    let master = home.master();
    let worker = home.worker(&master);
    ["a", "b", "c"].iter().for_each(|key| drop(worker.put(key, format!("value of {key}"))));
    let whole = home.run_at(&master, &["backup"]).exits(0).out;
    // More than a node holds at once: one that is done takes no place.
    (0..10).for_each(|_| drop(home.run_at(&master, &["backup"]).exits(0)));
    let at = whole.windows(10).position(|bytes| bytes == b"value of b").expect("the value");
    let mut rotten = whole.clone();
    rotten[at + 9] ^= 1;
    let refused = home.run_with_input(&master, &["restore", "--into", "copy/"], &rotten).exits(5).err;
    assert!(refused.contains("b does not match its checksum; 1 key was restored before: a"), "{refused}");
    assert_eq!((worker.value("copy/a"), worker.value("copy/b")), (Some(b"value of a".to_vec()), None));
    let refused = home.run_with_input(&master, &["restore"], &whole[..at + 512]).exits(5).err;
    assert!(refused.contains("not whole"), "{refused}");
    home.run_with_input(&master, &["restore", "--into", "copy/"], &whole).exits(0);
    assert_eq!(worker.get(&kv("copy/c")).must_be(200).text(), "value of c");
    // In another database, and with a longer life than HTTP would give it.
    let mut redis = Redis::connect(worker.port).expect("a connection");
    redis.ask("SELECT 3").and_then(|_| redis.ask("SET copy/b cat EX 9999999999")).expect("a reply");
    let some = home.run_at(&master, &["backup", "--prefix", "copy/b"]).exits(0).out;
    let dry = home.run_with_input(&master, &["restore", "--dry-run"], &some).exits(0);
    assert_eq!(dry.text(), "");
    home.run_at(&master, &["clear", "0", "--yes"]).exits(0);
    home.run_with_input(&master, &["restore"], &some).exits(0);
    assert_eq!(keys_below("", worker.port).into_iter().collect::<Vec<_>>(), ["copy/b"]);
    assert_eq!(redis.ask("GET copy/b").expect("a reply"), Value::Bulk("cat".into()));
}
