//! A server stays within its cgroup's memory limit while slow clients hold large requests and replies open.

use catstore_harness::cgroup::Cgroup;
use catstore_harness::http_client::{connect, encode_request};
use catstore_harness::node_process::kv;
use catstore_harness::{Session, TestEnv, free_port, wait_until};
use std::io::Write;

const SLOW_CLIENTS_PER_KIND: usize = 60;
const VALUE_SIZE: usize = 60_000;

#[test]
#[ignore = "make test-all"]
fn worker_stays_within_a_128_mib_cgroup() {
    let Some(cgroup) = Cgroup::new("memory") else { return };
    cgroup.set_limit("134217728");
    let env = TestEnv::new();
    let mut spec = env.node_spec("server", free_port(), &[]);
    spec.cgroup_procs = Some(cgroup.procs_file());
    // Return freed memory to the system, as the allocator of a release build does.
    spec = spec.env("MALLOC_MMAP_THRESHOLD_", "131072");
    let mut server = spec.spawn();
    let mut session = Session::new(server.port);
    for number in 0..400 {
        session
            .request("PUT", &kv(number.to_string()), &[], Some(&vec![b'x'; VALUE_SIZE]))
            .assert_status(201);
    }
    // Slow clients: unread listings, unread large values, and request bodies that never finish.
    server.put("large", vec![7; 20 << 20]);
    let slow_clients: Vec<_> = (0..3 * SLOW_CLIENTS_PER_KIND)
        .map(|number| {
            let mut stream = connect(server.port).unwrap();
            let bytes = match number % 3 {
                0 => encode_request(server.port, "GET", "/kv?values=true", &[], None),
                1 => encode_request(server.port, "GET", "/kv/large", &[], None),
                _ => {
                    let length = [("Content-Length", "8000000")];
                    let mut bytes = encode_request(server.port, "POST", "/batch", &length, None);
                    bytes.resize(bytes.len() + 1_000_000, b' ');
                    bytes
                }
            };
            // The write fails if the node rejects the request early.
            let _ = stream.write_all(&bytes);
            stream
        })
        .collect();
    for number in 0..50 {
        wait_until("a small write succeeds", || {
            let put = session.request("PUT", &kv("small"), &[], Some(number.to_string().as_bytes()));
            (put.status < 300).then_some(())
        });
        assert!(server.value(number.to_string()) == Some(vec![b'x'; VALUE_SIZE]));
    }
    assert_eq!(server.exit_code(), None, "the worker was killed");
    drop(slow_clients);
    server.stop();
    server.restart();
    assert!(server.value("large") == Some(vec![7; 20 << 20]));
    drop(server);
}
