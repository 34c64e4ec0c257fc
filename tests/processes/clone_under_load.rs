//! "I cloned it while it was busy, and the copy misses something." Workers join a group that is written to all the
//! time, as clones of clones: they compare themselves with their source, and hold every key when those before them are
//! gone.

use crate::common::Fleet;
use crate::common::node_process::kv;
use crate::common::workload::{Workload, WorkloadConfig};
use crate::common::{Session, wait_until};

const VALUES: usize = 200;

fn value(number: usize) -> Vec<u8> {
    vec![b'a' + (number % 26) as u8; 50_000 + number]
}

#[test]
fn each_copy_is_complete() {
    let mut fleet = Fleet::new(1, 1);
    for number in 0..VALUES {
        fleet.workers[0].put(format!("early/{number}"), value(number));
    }
    let clients = Workload::start(&fleet.ports(), WorkloadConfig::default());
    for source in 0..4 {
        clients.wait_for_progress(30);
        fleet.add_clone_of(source).wait_for_log("hold the same");
        clients.set_ports(&fleet.ports());
    }
    fleet.wait_for_voters(5);
    clients.wait_for_progress(30);
    // The first two, of which all others are copies, die: three of five go on.
    fleet.workers[0].kill();
    fleet.workers[1].kill();
    clients.wait_for_progress(30);
    let left = fleet.worker_ports().split_off(2);
    for port in &left {
        let mut session = Session::new(*port);
        for number in 0..VALUES {
            let body = wait_until("a value is read", || {
                let reply = session.send("GET", &kv(format!("early/{number}")), &[], None).ok()?;
                (reply.status == 200).then_some(reply.body)
            });
            assert!(body == value(number), "early/{number} came back changed");
        }
    }
    clients.finish_and_check(&left);
}
