//! A clone completes even if first the clone and then its only source are killed during the snapshot
//! transfer, or if that snapshot turns out to be damaged.

use catstore_harness::fleet::try_get;
use catstore_harness::net::LinkState;
use catstore_harness::node_process::pid_for_port;
use catstore_harness::{
    CmdOutput, Fleet, Links, Node, NodeSpec, Rng, corrupt_bytes, free_port, sleep_ms, wait_until,
};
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

/// Writes `count` values to the only worker of `fleet`. Returns them, and a clone that has a slow link to it.
fn fill(fleet: &Fleet, count: usize) -> (Vec<Vec<u8>>, NodeSpec) {
    let mut rng = Rng::new(7);
    let values: Vec<Vec<u8>> = (0..count).map(|_| rng.bytes(VALUE_SIZE)).collect();
    for (number, value) in values.iter().enumerate() {
        fleet.members[0].put(format!("early/{number}"), value);
    }
    let port = free_port();
    let net = fleet.net.as_ref().expect("the fleet has proxies");
    let masters = fleet.master_list();
    let address = net.add_proxy(port);
    net.set(fleet.members[0].port, port, LinkState::Slow);
    let args = ["--master", &masters, "--clone", "0", "--advertise", &address];
    (values, fleet.env.node_spec("worker", port, &args))
}

#[test]
#[ignore = "make test-all"]
fn clone_gets_a_new_snapshot_if_a_damaged_value_of_the_first_was_overwritten() {
    let fleet = Fleet::split(1, 1, Links::Proxied);
    // The last key comes after the chunks that are read ahead.
    let (_, spec) = fill(&fleet, 3 * VALUE_COUNT);
    let source = &fleet.members[0];
    let old = Rng::new(8).bytes(1000);
    source.put("last", &old);
    let startup = start_clone(&spec);
    source.put("last", "new");
    assert!(corrupt_bytes(&source.data.join("log"), &old) > 0);
    fleet.heal();
    wait_until("the clone has its copy", || startup.is_finished().then_some(()));
    let clone = startup.join().expect("startup thread panicked").expect("the clone starts");
    clone.wait_for_log("cannot receive snapshot");
    assert_eq!(clone.get("/kv/last?consistency=stale").text(), "new");
}

#[test]
#[ignore = "make test-all"]
fn clone_completes_after_both_sides_are_killed() {
    let mut fleet = Fleet::split(1, 1, Links::Proxied);
    let (values, spec) = fill(&fleet, VALUE_COUNT);
    let first = start_clone(&spec);
    let pid =
        pid_for_port(spec.port).and_then(|pid| Pid::from_raw(pid as i32)).expect("the clone is running");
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
