//! A clone completes even if first the clone and then its only source are killed during the snapshot
//! transfer.

use catstore_harness::fleet::try_get;
use catstore_harness::net::LinkState;
use catstore_harness::node_process::pid_for_port;
use catstore_harness::{CmdOutput, Fleet, Links, Node, NodeSpec, Rng, free_port, sleep_ms, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::thread::JoinHandle;

/// Enough incompressible data to keep a slow link busy for several seconds.
const VALUE_COUNT: usize = 40;
const VALUE_SIZE: usize = 256 << 10;

/// Starts a clone in the background and waits until it has received part of the snapshot.
fn start_clone(spec: &NodeSpec) -> JoinHandle<Result<Node, CmdOutput>> {
    let port = spec.port;
    let spec = spec.clone();
    let startup = std::thread::spawn(move || spec.try_spawn());
    wait_until("the snapshot transfer is in progress", || {
        let snapshot = try_get(port, "/worker")?.json()["snapshot"].clone();
        assert_ne!(snapshot["done"], true, "the transfer finished before it could be interrupted");
        snapshot["bytes"].as_u64().filter(|bytes| *bytes > 0)
    });
    startup
}

#[test]
#[ignore = "make test-all"]
fn clone_completes_after_both_sides_are_killed() {
    let mut fleet = Fleet::split(1, 1, Links::Proxied);
    let mut rng = Rng::new(7);
    let values: Vec<Vec<u8>> = (0..VALUE_COUNT).map(|_| rng.bytes(VALUE_SIZE)).collect();
    for (number, value) in values.iter().enumerate() {
        fleet.members[0].put(format!("early/{number}"), value);
    }
    let port = free_port();
    let net = fleet.net.as_ref().expect("the fleet has proxies");
    let masters = fleet.master_list();
    let address = net.add_proxy(port);
    net.set(fleet.members[0].port, port, LinkState::Slow);
    let args = ["--master", &masters, "--clone", "0", "--advertise", &address];
    let spec = fleet.env.node_spec("worker", port, &args);
    let first = start_clone(&spec);
    let pid = pid_for_port(port).and_then(|pid| Pid::from_raw(pid as i32)).expect("the clone is running");
    kill_process(pid, Signal::KILL).expect("kill the clone");
    assert!(first.join().expect("startup thread panicked").is_err(), "the killed clone reported ready");
    let second = start_clone(&spec);
    fleet.members[0].kill();
    sleep_ms(1000);
    fleet.members[0].restart();
    fleet.heal();
    let clone = second.join().expect("startup thread panicked").expect("the clone starts");
    clone.wait_for_log("matches worker");
    for (number, value) in values.iter().enumerate() {
        let reply = clone.get(&format!("/kv/early%2F{number}?consistency=stale")).assert_status(200);
        assert!(reply.body == *value, "early/{number} has the wrong value");
    }
    fleet.members.push(clone);
    fleet.wait_for_writes(&fleet.ports());
    fleet.assert_running();
}
