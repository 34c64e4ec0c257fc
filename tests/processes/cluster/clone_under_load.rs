//! Workers join a busy group as a chain of clones. Each clone verifies its data against its source, and still
//! has every key after the original workers are killed.

use catstore_harness::Fleet;
use catstore_harness::node_process::kv;
use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Links, Session, wait_until};

const VALUE_COUNT: usize = 200;

fn value(number: usize) -> Vec<u8> {
    vec![b'a' + (number % 26) as u8; 50_000 + number]
}

#[test]
#[ignore = "make test-all"]
fn clones_made_under_load_have_every_key() {
    let _turn = catstore_harness::heavy_test();
    let mut fleet = Fleet::split(1, 1, Links::Direct);
    for number in 0..VALUE_COUNT {
        fleet.members[0].put(format!("early/{number}"), value(number));
    }
    let workload = Workload::start(&fleet.ports(), WorkloadConfig::default());
    for source in 0..4 {
        workload.wait_for_progress(30);
        fleet.add_clone_of(source).wait_for_log("matches worker");
        workload.set_ports(&fleet.ports());
    }
    fleet.wait_for_voters(5);
    workload.wait_for_progress(30);
    // Kill the two oldest workers, from which all others were cloned. Three of five remain.
    fleet.members[0].kill();
    fleet.members[1].kill();
    workload.wait_for_progress(30);
    let survivors = fleet.member_ports().split_off(2);
    for port in &survivors {
        let mut session = Session::new(*port);
        for number in 0..VALUE_COUNT {
            let body = wait_until("the read succeeds", || {
                let reply = session.send("GET", &kv(format!("early/{number}")), &[], None).ok()?;
                (reply.status == 200).then_some(reply.body)
            });
            assert!(body == value(number), "early/{number} has the wrong value");
        }
    }
    workload.finish_and_check(&survivors);
}
