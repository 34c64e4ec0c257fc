//! "One disk of three ran full and took the others with it." The group goes on: a follower that cannot write stands
//! aside, a leader that cannot says so or gives way, nothing acknowledged is lost, and with room again everything is
//! as before.

use crate::common;
use crate::common::node_process::kv;
use crate::common::tmpfs::{Tmpfs, free_bytes};
use crate::common::workload::{Workload, WorkloadConfig};
use crate::common::{Fleet, Node, free_port, wait_up_to};
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

/// A group of three whose worker 1 is on a small disk of its own; nothing if this user may not mount one.
fn with_a_small_disk() -> Option<(Fleet, Tmpfs)> {
    let mut fleet = Fleet::new(1, 1);
    let disk = Tmpfs::mount(fleet.env.path("disk"), "size=200m")?;
    let master = fleet.master_list();
    let launch = fleet.env.node_spec(
        "worker",
        free_port(),
        &["--master", &master, "--clone", "0", "--reserve", "64MiB"],
    );
    fleet.workers.push(launch.data(&disk.path.join("worker")).spawn());
    fleet.add_worker();
    fleet.wait_for_voters(3);
    Some((fleet, disk))
}

/// Leaves `left` bytes of the disk.
fn fill(disk: &Tmpfs, left: usize) -> PathBuf {
    let ballast = disk.path.join("ballast");
    let mut file = File::create(&ballast).expect("a ballast file");
    let more = free_bytes(&ballast).saturating_sub(left);
    // The node writes too: the last bytes may be its.
    let _ = file.write_all(&vec![0; more]);
    ballast
}

fn lead(fleet: &Fleet, index: usize) {
    while fleet.leader() != index {
        let leader = fleet.leader();
        let node = &fleet.workers[leader];
        node.signal(rustix::process::Signal::STOP);
        common::wait_until("another one leads", || fleet.try_leader().filter(|now| *now != leader));
        node.signal(rustix::process::Signal::CONT);
        fleet.wait_for_catch_up();
    }
}

/// It may have stopped serving, or even ended, but never with a lie.
fn start_again(node: &mut Node) {
    match node.exit_code() {
        Some(_) => {}
        None => node.kill(),
    }
    node.restart();
}

fn finish(mut fleet: Fleet, clients: Workload) {
    start_again(&mut fleet.workers[1]);
    fleet.wait_for_catch_up();
    clients.set_ports(&fleet.ports());
    clients.wait_for_progress(30);
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

#[test]
fn a_follower() {
    let Some((fleet, disk)) = with_a_small_disk() else { return };
    lead(&fleet, 0);
    let clients = Workload::start(&[fleet.workers[0].port, fleet.workers[2].port], WorkloadConfig::default());
    clients.wait_for_progress(30);
    // To the last byte: what it is sent it cannot write.
    let ballast = fill(&disk, 0);
    let value = vec![b'x'; 1 << 20];
    for number in 0..40 {
        let reply = fleet.workers[0].request("PUT", &kv(format!("large/{number}")), &[], Some(&value));
        assert!(matches!(reply.status, 200 | 201), "{} {}", reply.status, reply.text());
    }
    clients.wait_for_progress(50);
    assert_ne!(fleet.try_leader(), Some(1));
    std::fs::remove_file(ballast).expect("the ballast");
    finish(fleet, clients);
}

#[test]
fn the_leader() {
    let Some((fleet, disk)) = with_a_small_disk() else { return };
    lead(&fleet, 1);
    let clients = Workload::start(&fleet.ports(), WorkloadConfig::default());
    clients.wait_for_progress(30);
    fleet.workers[1].put("A", "happy");
    let ballast = fill(&disk, 10 << 20);
    // It refuses writes with the word for it, or has given way to one that can take them.
    wait_up_to(Duration::from_secs(30), "writes are refused or go elsewhere", || {
        let reply = fleet.workers[1].request("PUT", &kv("B"), &[], Some(b"x"));
        match reply.status {
            200 | 201 if fleet.try_leader() != Some(1) => Some(()),
            200 | 201 => None,
            507 => {
                reply.assert_problem(507, "disk_full");
                Some(())
            }
            status => panic!("{status} {}", reply.text()),
        }
    });
    // What is there stays readable, through everybody.
    for worker in &fleet.workers {
        assert_eq!(worker.value("A").as_deref(), Some(b"happy".as_slice()));
    }
    std::fs::remove_file(ballast).expect("the ballast");
    clients.wait_for_progress(50);
    finish(fleet, clients);
}
