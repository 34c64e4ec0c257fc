//! "It died while I was copying it." The clone, and then its only source, are killed in the middle of the copy: when
//! they are back it goes on.

use crate::common::fleet::try_get;
use crate::common::net::LinkState;
use crate::common::node_process::pid_for_port;
use crate::common::{CmdOutput, Fleet, Node, NodeSpec, Rng, free_port, sleep_ms, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::thread::JoinHandle;

/// Enough for several seconds on a slow link; they do not compress.
const VALUES: usize = 40;
const SIZE: usize = 256 << 10;

/// Starts a clone, and waits until some of the copy is there.
fn begin(launch: &NodeSpec) -> JoinHandle<Result<Node, CmdOutput>> {
    let (launch, port) = (launch.clone(), launch.port);
    let starts = std::thread::spawn(move || launch.try_spawn());
    wait_until("the copy is under way", || {
        let copy = try_get(port, "/worker")?.json()["copy"].clone();
        assert_ne!(copy["done"], true, "the copy was done too soon");
        copy["bytes"].as_u64().filter(|bytes| *bytes > 0)
    });
    starts
}

#[test]
fn the_copy_is_complete_all_the_same() {
    let mut fleet = Fleet::with_proxies(1, 1);
    let mut dice = Rng::new(7);
    let values: Vec<Vec<u8>> = (0..VALUES).map(|_| dice.bytes(SIZE)).collect();
    for (number, value) in values.iter().enumerate() {
        fleet.workers[0].put(format!("early/{number}"), value);
    }
    let (port, net) = (free_port(), fleet.net.as_ref().expect("links"));
    let (masters, address) = (fleet.master_list(), net.add_proxy(port));
    net.set(fleet.workers[0].port, port, LinkState::Slow);
    let words = ["--master", &masters, "--clone", "0", "--advertise", &address];
    let launch = fleet.env.node_spec("worker", port, &words);
    let first = begin(&launch);
    let pid = pid_for_port(port).and_then(|pid| Pid::from_raw(pid as i32)).expect("a process");
    kill_process(pid, Signal::KILL).expect("a kill");
    assert!(first.join().expect("the starter").is_err(), "killed, and ready");
    let second = begin(&launch);
    fleet.workers[0].kill();
    sleep_ms(1000);
    fleet.workers[0].restart();
    fleet.heal();
    let clone = second.join().expect("the starter").expect("a clone that starts");
    clone.wait_for_log("hold the same");
    for (number, value) in values.iter().enumerate() {
        let reply = clone.get(&format!("/kv/early%2F{number}?consistency=stale")).assert_status(200);
        assert!(reply.body == *value, "early/{number} came back changed");
    }
    fleet.workers.push(clone);
    fleet.wait_for_writes(&fleet.ports());
    fleet.assert_running();
}
