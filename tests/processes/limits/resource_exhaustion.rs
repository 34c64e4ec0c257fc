//! A node that temporarily cannot create threads or open files rejects the affected requests and recovers
//! without a restart.

use catstore_harness::cgroup::Cgroup;
use catstore_harness::node_process::kv;
use catstore_harness::{Cluster, Node, Session, TestEnv, all_workers_alive, free_port, sleep_ms, wait_until};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use std::time::{Duration, Instant};

const LARGE_VALUE_SIZE: usize = 3 << 20;
/// Enough keys to fill several tables.
const KEYS: usize = 600;

/// Sends read, write and list requests for `duration`. Every reply must be a success or a 503.
fn send_requests_for(worker: &Node, duration: Duration) {
    let start = Instant::now();
    while start.elapsed() < duration {
        for (method, path, body) in [
            ("PUT", "/kv/small", Some(&b"x"[..])),
            ("GET", "/kv/large", None),
            ("GET", "/kv?values=true", None),
        ] {
            // A dropped connection is acceptable too.
            let Ok(reply) = Session::new(worker.port).send(method, path, &[], body) else { continue };
            assert!(matches!(reply.status, 200 | 201 | 503), "{} {}", reply.status, reply.text());
        }
        sleep_ms(20);
    }
}

#[test]
#[ignore = "make test-all"]
fn worker_recovers_from_thread_exhaustion() {
    let Some(cgroup) = Cgroup::new("pids") else { return };
    let env = TestEnv::new();
    let mut spec = env.node_spec("server", free_port(), &[]);
    spec.cgroup_procs = Some(cgroup.procs_file());
    let server = spec.spawn();
    server.put("large", vec![7; LARGE_VALUE_SIZE]);
    cgroup.set_limit("1");
    // Long enough for several heartbeats and for idle threads to exit.
    send_requests_for(&server, Duration::from_secs(12));
    cgroup.set_limit("max");
    wait_until("the master sees the worker as alive", || all_workers_alive(&server).then_some(()));
    server.put("after", "x");
    assert!(server.value("large") == Some(vec![7; LARGE_VALUE_SIZE]));
    drop(server);
}

#[test]
#[ignore = "make test-all"]
fn worker_recovers_from_file_descriptor_exhaustion() {
    let mut cluster = Cluster::start();
    let value = |number: usize| vec![number as u8; 60_000];
    let mut session = Session::new(cluster.server.port);
    for number in 0..KEYS {
        session.request("PUT", &kv(number.to_string()), &[], Some(&value(number))).assert_status(201);
    }
    // After a restart, the caches are empty and almost no tables are open.
    cluster.server.stop();
    cluster.server.restart();
    let pid = Pid::from_raw(cluster.server.pid() as i32);
    let mut reader = Session::new(cluster.server.port);
    let mut writer = Session::new(cluster.server.port);
    for session in [&mut reader, &mut writer] {
        session.request("GET", "/health", &[], None).assert_status(200);
    }
    // Nodes raise their soft limit to the hard limit.
    let hard_limit = getrlimit(Resource::Nofile).maximum;
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(3), maximum: hard_limit })
        .expect("lower the open file limit");
    let rejected = (0..KEYS).find(|number| {
        let reply = reader.request("GET", &kv(number.to_string()), &[], None);
        reply.status != 200 && reply.assert_problem(503, "overloaded").status == 503
    });
    let rejected = rejected.expect("a key whose table is not open");
    // A write must read the key's previous version, so it blocks until files can be opened again.
    let path = kv(rejected.to_string());
    let pending_write = std::thread::spawn(move || writer.request("PUT", &path, &[], Some(b"new")));
    sleep_ms(1500);
    prlimit(pid, Resource::Nofile, Rlimit { current: hard_limit, maximum: hard_limit })
        .expect("restore the open file limit");
    pending_write.join().expect("writer thread panicked").assert_status(200);
    for number in (0..KEYS).filter(|number| *number != rejected) {
        assert!(cluster.server.value(number.to_string()) == Some(value(number)), "key {number}");
    }
    assert_eq!(cluster.server.value(rejected.to_string()).as_deref(), Some(&b"new"[..]));
    cluster.server.get("/health").assert_status(200);
}
