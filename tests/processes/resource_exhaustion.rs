//! "For a moment the system had none left, and the node was dead until somebody started it again." Without threads, or
//! without files, a node refuses what it cannot do, and goes on when it can.

use crate::common::cgroup::Cgroup;
use crate::common::node_process::kv;
use crate::common::{Cluster, Node, Session, TestEnv, all_workers_alive, free_port, sleep_ms, wait_until};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use std::time::{Duration, Instant};

const LARGE: usize = 3 << 20;
/// Enough for several tables.
const KEYS: usize = 600;

/// Reads, writes and lists for a while; whoever cannot be served is told so.
fn use_it(worker: &Node, time: Duration) {
    let began = Instant::now();
    while began.elapsed() < time {
        for (method, path, body) in [
            ("PUT", "/kv/small", Some(&b"x"[..])),
            ("GET", "/kv/large", None),
            ("GET", "/kv?values=true", None),
        ] {
            // A connection that breaks off is an answer too.
            let Ok(reply) = Session::new(worker.port).send(method, path, &[], body) else { continue };
            assert!(matches!(reply.status, 200 | 201 | 503), "{} {}", reply.status, reply.text());
        }
        sleep_ms(20);
    }
}

#[test]
fn no_thread_can_be_made_for_a_moment() {
    let Some(group) = Cgroup::new("pids") else { return };
    let home = TestEnv::new();
    let master = home.master();
    let mut launch = home.node_spec("worker", free_port(), &["--master", &master.port.to_string()]);
    launch.cgroup_procs = Some(group.procs_file());
    let worker = launch.spawn();
    worker.put("large", vec![7; LARGE]);
    group.set_limit("1");
    // Several heartbeats, and longer than idle threads live.
    use_it(&worker, Duration::from_secs(12));
    group.set_limit("max");
    wait_until("the master hears of the worker", || all_workers_alive(&master).then_some(()));
    worker.put("after", "x");
    assert!(worker.value("large") == Some(vec![7; LARGE]));
    drop(worker);
}

#[test]
fn no_file_can_be_opened_for_a_moment() {
    let mut cluster = Cluster::start();
    let value = |number: usize| vec![number as u8; 60_000];
    let mut session = Session::new(cluster.worker.port);
    for number in 0..KEYS {
        session.request("PUT", &kv(number.to_string()), &[], Some(&value(number))).assert_status(201);
    }
    // Nothing is in memory, and hardly a table is open.
    cluster.worker.stop();
    cluster.worker.restart();
    let pid = Pid::from_raw(cluster.worker.pid() as i32);
    let (mut reader, mut writer) = (Session::new(cluster.worker.port), Session::new(cluster.worker.port));
    for session in [&mut reader, &mut writer] {
        session.request("GET", "/health", &[], None).assert_status(200);
    }
    // Nodes take as many as they may.
    let most = getrlimit(Resource::Nofile).maximum;
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(3), maximum: most })
        .expect("a limit of open files");
    let refused = (0..KEYS).find(|number| {
        let reply = reader.request("GET", &kv(number.to_string()), &[], None);
        reply.status != 200 && reply.assert_problem(503, "overloaded").status == 503
    });
    let refused = refused.expect("a key whose table is not open");
    // To write a key its old version is looked at: that waits.
    let path = kv(refused.to_string());
    let writing = std::thread::spawn(move || writer.request("PUT", &path, &[], Some(b"new")));
    sleep_ms(1500);
    prlimit(pid, Resource::Nofile, Rlimit { current: most, maximum: most }).expect("the limit that was");
    writing.join().expect("a writer").assert_status(200);
    for number in (0..KEYS).filter(|number| *number != refused) {
        assert!(cluster.worker.value(number.to_string()) == Some(value(number)), "key {number}");
    }
    assert_eq!(cluster.worker.value(refused.to_string()).as_deref(), Some(&b"new"[..]));
    cluster.worker.get("/health").assert_status(200);
}
