//! A worker whose disk is nearly full rejects writes with `disk_full`. Acknowledged data stays readable,
//! deletes still work, and writes resume once space is freed.

use catstore_harness::node_process::kv;
use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::{Node, NodeSpec, Session, TestEnv, wait_until};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

/// Returns the spec of a server that keeps `reserve` of its disk free.
fn server_spec(env: &TestEnv, reserve: &str) -> NodeSpec {
    let args = ["--reserve", reserve];
    env.node_spec("server", catstore_harness::free_port(), &args)
}

/// Grows a ballast file in steps until small writes are rejected, and returns the error body. Each step lasts
/// a few seconds, because a node does not check its free space on every write.
fn fill_until_rejected(ballast: &Path, worker: &Node) -> String {
    let mut file = File::create(ballast).expect("create the ballast file");
    for left in [48, 32, 24, 20] {
        let padding = free_bytes(ballast).saturating_sub(left << 20);
        file.write_all(&vec![0; padding]).expect("grow the ballast file");
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(5) {
            let reply = worker.request("PUT", &kv("probe"), &[], Some(b"a small value"));
            if reply.status == 507 {
                return reply.assert_problem(507, "disk_full").text();
            }
            assert!(matches!(reply.status, 200 | 201), "{} {}", reply.status, reply.text());
            catstore_harness::sleep_ms(20);
        }
    }
    panic!("writes are still accepted with only 20 MiB free");
}

#[test]
#[ignore = "make test-all"]
fn full_disk_rejects_writes_and_keeps_existing_data() {
    let env = TestEnv::new();
    let Some(disk) = Tmpfs::mount(env.path("disk"), "size=120m") else { return };
    let spec = server_spec(&env, "64MiB");
    let mut server = spec.data(&disk.path.join("server")).spawn();
    let master = env.start("master", &["--join", &server.address()]);
    let value = |number: usize| vec![b'a' + (number % 26) as u8; 100_000];
    for number in 0..50 {
        server.put(format!("early {number}"), value(number));
    }
    let assert_early_values = |server: &Node| {
        let mut session = Session::new(server.port);
        for number in 0..50 {
            let reply = session.request("GET", &kv(format!("early {number}")), &[], None).assert_status(200);
            assert!(reply.body == value(number), "early {number} has the wrong value");
        }
    };

    server.put("probe", "a small value");
    let ballast = disk.path.join("ballast");
    let error = fill_until_rejected(&ballast, &server);
    println!("rejected with: {error}");
    assert_early_values(&server);
    master.request("PUT", &kv("A"), &[], Some(b"x")).assert_problem(507, "disk_full");
    server.get("/put/A/x").assert_problem(507, "disk_full");
    let rejected = env.run_at(&server, &["put", "A", "x"]);
    assert!(matches!(rejected.code, 1 | 4), "exit {}: {}", rejected.code, rejected.stderr);
    assert!(rejected.stderr.contains("disk"), "{}", rejected.stderr);
    assert_eq!(server.value("A"), None);
    // Deletes must still work, because they free space.
    server.request("DELETE", &kv("probe"), &[], None).assert_status(204);
    assert_eq!(server.value("probe"), None);
    // A restart on the full disk loses nothing.
    server.stop();
    server.restart();
    assert_early_values(&server);

    std::fs::remove_file(&ballast).unwrap();
    wait_until("writes succeed again", || {
        let reply = server.request("PUT", &kv("A"), &[], Some(b"after cleanup"));
        (reply.status == 201).then_some(())
    });
    assert_early_values(&server);

    // Fill the disk by writing values. Acknowledged values must be present and the rejected one absent.
    let mut session = Session::new(server.port);
    // Values must be distinct, because identical chunks are deduplicated.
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
        assert!(stored < 150, "stored 150 MiB on a 120 MiB disk");
    }
    println!("stored {stored} values of 1 MiB");
    let check = |server: &Node| {
        let mut session = Session::new(server.port);
        for number in 0..stored {
            let reply = session.request("GET", &kv(format!("late {number}")), &[], None).assert_status(200);
            assert!(reply.body == large(number), "late {number} has the wrong value");
        }
        session.request("GET", &kv(format!("late {stored}")), &[], None).assert_status(404);
        assert_early_values(server);
    };
    check(&server);
    server.kill();
    server.restart();
    check(&server);
    // `clear` works on a full disk and releases the space.
    server.get("/clear/0").assert_status(200);
    wait_until("clear has freed space", || {
        let reply = server.request("PUT", &kv("A"), &[], Some(b"after cleanup"));
        matches!(reply.status, 200 | 201).then_some(())
    });
}

/// After a crash, startup flushes LevelDB's recovered memtables to tables. There must be enough space for the
/// flush even if the node kept accepting deletes until it reported a full disk.
#[test]
#[ignore = "make test-all"]
fn node_restarts_after_accepting_deletes_on_an_almost_full_disk() {
    let env = TestEnv::new();
    let Some(disk) = Tmpfs::mount(env.path("disk"), "size=480m") else { return };
    let spec = server_spec(&env, "256MiB");
    let mut server = spec.data(&disk.path.join("server")).spawn();
    let value = |number: usize| vec![b'a' + (number % 26) as u8; 60_000];
    // Almost fill a memtable.
    for number in 0..272 {
        server.put(format!("key {number}"), value(number));
    }
    let sets: Vec<String> = (0..2000).map(|number| format!("SET small{number} x")).collect();
    catstore_harness::redis_client::Redis::connect(server.port).unwrap().pipeline(&sets);
    let mut deleted = 0;
    let path = disk.path.join("ballast");
    let mut ballast = File::create(&path).expect("create the ballast file");
    let rejected = [80, 56, 44, 28, 20, 15, 12].into_iter().find(|left| {
        let padding = free_bytes(&path).saturating_sub(left << 20);
        ballast.write_all(&vec![0; padding]).expect("grow the ballast file");
        // Give the node time to check its free space.
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(3) {
            deleted += 1;
            let reply = server.request("DELETE", &kv(format!("small{deleted}")), &[], None);
            if reply.status == 507 {
                return true;
            }
            assert_eq!(reply.status, 204, "{}", reply.text());
            catstore_harness::sleep_ms(20);
        }
        false
    });
    println!("deletes are rejected with {rejected:?} MiB free");
    assert!(rejected.is_some(), "deletes are still accepted with only 12 MiB free");
    server.kill();
    server.restart();
    for number in 0..272 {
        assert!(
            server.value(format!("key {number}")).is_some_and(|actual| actual == value(number)),
            "key {number}"
        );
    }
}

/// A disk with free bytes but no free inodes counts as full.
#[test]
#[ignore = "make test-all"]
fn inode_exhaustion_is_reported_as_disk_full() {
    let env = TestEnv::new();
    let Some(disk) = Tmpfs::mount(env.path("disk"), "size=1g,nr_inodes=500") else { return };
    let mut server = server_spec(&env, "64MiB").data(&disk.path.join("server")).spawn();
    let value = |number: usize| vec![b'a' + (number % 26) as u8; 60_000];
    server.put("0", value(0));
    server.put("gone", "x");
    // Each half releases spare inodes. With those of both, writes would continue for gigabytes.
    std::fs::remove_dir_all(server.data.join("master/spare")).unwrap();
    let filler_dir = disk.path.join("others");
    std::fs::create_dir(&filler_dir).expect("create the filler directory");
    let files = (0..).take_while(|number| File::create(filler_dir.join(number.to_string())).is_ok()).count();
    assert!(files < 500);
    let mut session = Session::new(server.port);
    let stored = (1..3000)
        .find(|number| {
            let reply = session.request("PUT", &kv(number.to_string()), &[], Some(&value(*number)));
            if reply.status == 201 {
                return false;
            }
            let error = reply.assert_problem(507, "disk_full").text();
            assert!(error.contains("files"), "{error}");
            true
        })
        .expect("a put is eventually rejected");
    println!("{files} filler files, {stored} values");
    for shutdown in ["stopped", "killed"] {
        let assert_values = |server: &Node| {
            (0..stored).for_each(|number| assert!(server.value(number.to_string()) == Some(value(number))))
        };
        assert_values(&server);
        server.request("DELETE", &kv("gone"), &[], None);
        assert_eq!(server.value("gone"), None);
        if shutdown == "stopped" {
            server.stop()
        } else {
            server.kill()
        }
        server.restart();
        assert_values(&server);
    }
    std::fs::remove_dir_all(&filler_dir).expect("remove the filler files");
    wait_until("writes succeed again", || {
        (server.request("PUT", &kv("late"), &[], Some(b"x")).status < 300).then_some(())
    });
}
