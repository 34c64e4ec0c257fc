//! "The disk ran full and the store broke." Writes are refused with their own word while there is still room to
//! say so; everything acknowledged stays readable, deletes work, and with room again so do writes.

use crate::common;
use crate::common::node_process::kv;
use crate::common::tmpfs::{Tmpfs, free_bytes};
use crate::common::{Node, NodeSpec, Session, TestEnv, wait_up_to};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

/// A worker that keeps `reserve` free.
fn launch(home: &TestEnv, master: &Node, reserve: &str) -> NodeSpec {
    let words = ["--master", &master.port.to_string(), "--reserve", reserve];
    home.node_spec("worker", common::free_port(), &words)
}

/// Puts a ballast file on the disk that leaves less and less until small writes are refused; gives the refusal's
/// words. Between two steps a node has time to look at its disk, which it need not do for each write.
fn fill(ballast: &Path, worker: &Node) -> String {
    let mut file = File::create(ballast).expect("a ballast file");
    for left in [48, 32, 24, 20] {
        let more = free_bytes(ballast).saturating_sub(left << 20);
        file.write_all(&vec![0; more]).expect("ballast that fits");
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(5) {
            let reply = worker.request("PUT", &kv("probe"), &[], Some(b"a small value"));
            if reply.status == 507 {
                return reply.assert_problem(507, "disk_full").text();
            }
            assert!(matches!(reply.status, 200 | 201), "{} {}", reply.status, reply.text());
            common::sleep_ms(20);
        }
    }
    panic!("20 MiB are left on the disk and nothing is refused");
}

#[test]
fn a_full_disk_refuses_writes_and_keeps_what_it_has() {
    let home = TestEnv::new();
    let Some(disk) = Tmpfs::mount(home.path("disk"), "size=120m") else { return };
    let master = home.master();
    let launch = launch(&home, &master, "64MiB");
    let mut worker = launch.data(&disk.path.join("worker")).spawn();
    let value = |number: usize| vec![b'a' + (number % 26) as u8; 100_000];
    for number in 0..50 {
        worker.put(format!("early {number}"), value(number));
    }
    let all_there = |worker: &Node| {
        let mut session = Session::new(worker.port);
        for number in 0..50 {
            let reply = session.request("GET", &kv(format!("early {number}")), &[], None).assert_status(200);
            assert!(reply.body == value(number), "early {number} came back changed");
        }
    };

    worker.put("probe", "a small value");
    let ballast = disk.path.join("ballast");
    let said = fill(&ballast, &worker);
    println!("refused with: {said}");
    all_there(&worker);
    master.request("PUT", &kv("A"), &[], Some(b"x")).assert_problem(507, "disk_full");
    worker.get("/put/A/x").assert_problem(507, "disk_full");
    let refused = home.run_at(&master, &["put", "A", "x"]);
    assert!(matches!(refused.code, 1 | 4), "exit {}: {}", refused.code, refused.stderr);
    assert!(refused.stderr.contains("disk"), "{}", refused.stderr);
    assert_eq!(worker.value("A"), None);
    // Deletes are what makes room: they work.
    worker.request("DELETE", &kv("probe"), &[], None).assert_status(204);
    assert_eq!(worker.value("probe"), None);
    // A restart on the full disk finds everything.
    worker.stop();
    worker.restart();
    all_there(&worker);

    std::fs::remove_file(&ballast).unwrap();
    wait_up_to(Duration::from_secs(15), "writes work again", || {
        let reply = worker.request("PUT", &kv("A"), &[], Some(b"room again"));
        (reply.status == 201).then_some(())
    });
    all_there(&worker);

    // Now the store fills the disk by itself: what it acknowledged is there, what it refused is not.
    let mut session = Session::new(worker.port);
    // No two alike: what is equal is stored once.
    let large = |number: usize| {
        let mut value = vec![b'A' + (number % 26) as u8; 1 << 20];
        value[..8].copy_from_slice(&number.to_be_bytes());
        value
    };
    let mut stored = 0;
    loop {
        let reply = session.request("PUT", &kv(format!("late {stored}")), &[], Some(&large(stored)));
        if reply.status == 507 {
            break;
        }
        assert_eq!(reply.status, 201, "{}", reply.text());
        stored += 1;
        assert!(stored < 150, "150 MiB fit on a disk of 120");
    }
    println!("{stored} values of 1 MiB fitted");
    let check = |worker: &Node| {
        let mut session = Session::new(worker.port);
        for number in 0..stored {
            let reply = session.request("GET", &kv(format!("late {number}")), &[], None).assert_status(200);
            assert!(reply.body == large(number), "late {number} came back changed");
        }
        session.request("GET", &kv(format!("late {stored}")), &[], None).assert_status(404);
        all_there(worker);
    };
    check(&worker);
    worker.kill();
    worker.restart();
    check(&worker);
    // And it digs itself out: clear works on a full disk, and gives the room back.
    worker.get("/clear/0").assert_status(200);
    wait_up_to(Duration::from_secs(30), "clear made room", || {
        let reply = worker.request("PUT", &kv("A"), &[], Some(b"room again"));
        matches!(reply.status, 200 | 201).then_some(())
    });
}

/// What is in LevelDB's memtables when a node is killed goes into tables at its next start: there must be room for that
/// even where deletes were taken until the last of it.
#[test]
fn a_node_that_deleted_down_to_the_last_of_its_disk_starts_again() {
    let home = TestEnv::new();
    let Some(disk) = Tmpfs::mount(home.path("disk"), "size=480m") else { return };
    let master = home.master();
    let launch = launch(&home, &master, "256MiB");
    let mut worker = launch.data(&disk.path.join("worker")).spawn();
    let value = |number: usize| vec![b'a' + (number % 26) as u8; 60_000];
    // Nearly a memtable full.
    for number in 0..272 {
        worker.put(format!("key {number}"), value(number));
    }
    let path = disk.path.join("ballast");
    let mut ballast = File::create(&path).expect("a ballast file");
    let refused = [80, 56, 44, 28, 20, 15, 12].into_iter().find(|left| {
        let more = free_bytes(&path).saturating_sub(left << 20);
        ballast.write_all(&vec![0; more]).expect("ballast that fits");
        // Between two steps the node has time to look at its disk.
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(3) {
            let reply = worker.request("DELETE", &kv("absent"), &[], None);
            if reply.status == 507 {
                return true;
            }
            assert_eq!(reply.status, 404, "{}", reply.text());
            common::sleep_ms(20);
        }
        false
    });
    println!("deletes are refused with {refused:?} MiB left");
    assert!(refused.is_some(), "12 MiB are left on the disk and deletes are taken");
    worker.kill();
    worker.restart();
    for number in 0..272 {
        assert!(
            worker.value(format!("key {number}")).is_some_and(|seen| seen == value(number)),
            "key {number}"
        );
    }
}

/// Many small files of others are as good as a large one: bytes are free, and no file can be made.
#[test]
fn a_disk_without_inodes_is_a_full_disk() {
    let home = TestEnv::new();
    let Some(disk) = Tmpfs::mount(home.path("disk"), "size=1g,nr_inodes=500") else { return };
    let master = home.master();
    let mut worker = launch(&home, &master, "64MiB").data(&disk.path.join("worker")).spawn();
    let value = |number: usize| vec![b'a' + (number % 26) as u8; 60_000];
    worker.put("0", value(0));
    worker.put("gone", "x");
    let others = disk.path.join("others");
    std::fs::create_dir(&others).expect("a folder");
    let files = (0..).take_while(|number| File::create(others.join(number.to_string())).is_ok()).count();
    assert!(files < 500);
    let mut session = Session::new(worker.port);
    let stored = (1..3000)
        .find(|number| {
            let reply = session.request("PUT", &kv(number.to_string()), &[], Some(&value(*number)));
            if reply.status == 201 {
                return false;
            }
            let said = reply.assert_problem(507, "disk_full").text();
            assert!(said.contains("files"), "{said}");
            true
        })
        .expect("a put that is refused");
    println!("{files} files of others, {stored} values");
    for how in ["stopped", "killed"] {
        let kept = |worker: &Node| {
            (0..stored).for_each(|number| assert!(worker.value(number.to_string()) == Some(value(number))))
        };
        kept(&worker);
        worker.request("DELETE", &kv("gone"), &[], None);
        assert_eq!(worker.value("gone"), None);
        if how == "stopped" {
            worker.stop()
        } else {
            worker.kill()
        }
        worker.restart();
        kept(&worker);
    }
    std::fs::remove_dir_all(&others).expect("room");
    wait_up_to(Duration::from_secs(15), "writes work again", || {
        (worker.request("PUT", &kv("late"), &[], Some(b"x")).status < 300).then_some(())
    });
}
