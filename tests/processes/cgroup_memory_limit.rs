//! "In a container of 128 MB it was killed." Whatever clients do, a worker stays within the memory that its control group has.

use crate::common::cgroup::Cgroup;
use crate::common::http_client::{connect, encode_request};
use crate::common::node_process::kv;
use crate::common::{Session, TestEnv, free_port, wait_until};
use std::io::Write;

const SLOW: usize = 60;
const VALUE: usize = 60_000;

#[test]
fn a_worker_serves_in_128_mb() {
    let Some(group) = Cgroup::new("memory") else { return };
    group.set_limit("134217728");
    let home = TestEnv::new();
    let master = home.master();
    let mut launch = home.node_spec("worker", free_port(), &["--master", &master.port.to_string()]);
    launch.cgroup_procs = Some(group.procs_file());
    // What is freed goes back to the system, as the allocator of a release build sees to.
    launch = launch.env("MALLOC_MMAP_THRESHOLD_", "131072");
    let mut worker = launch.spawn();
    let mut session = Session::new(worker.port);
    for number in 0..400 {
        session.request("PUT", &kv(number.to_string()), &[], Some(&vec![b'x'; VALUE])).assert_status(201);
    }
    // Lists with values, and large values, that nobody reads to their end; and bodies that do not come to theirs.
    worker.put("large", vec![7; 20 << 20]);
    let slow: Vec<_> = (0..3 * SLOW)
        .map(|number| {
            let mut stream = connect(worker.port).expect("a connection");
            let bytes = match number % 3 {
                0 => encode_request(worker.port, "GET", "/kv?values=true", &[], None),
                1 => encode_request(worker.port, "GET", "/kv/large", &[], None),
                _ => {
                    let length = [("Content-Length", "8000000")];
                    let mut bytes = encode_request(worker.port, "POST", "/batch", &length, None);
                    bytes.resize(bytes.len() + 1_000_000, b' ');
                    bytes
                }
            };
            // Who is refused early cannot send it all.
            let _ = stream.write_all(&bytes);
            stream
        })
        .collect();
    for number in 0..50 {
        wait_until("others are served", || {
            let put = session.request("PUT", &kv("small"), &[], Some(number.to_string().as_bytes()));
            (put.status < 300).then_some(())
        });
        assert!(worker.value(number.to_string()) == Some(vec![b'x'; VALUE]));
    }
    assert_eq!(worker.exit_code(), None, "it was killed");
    drop(slow);
    worker.stop();
    worker.restart();
    assert!(worker.value("large") == Some(vec![7; 20 << 20]));
    drop(worker);
}
