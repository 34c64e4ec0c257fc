//! One of three replicas runs out of disk space. If it is a follower, the group stays available. If it is the
//! leader, it rejects writes or steps down. No acknowledged write is lost, and the replica recovers once space is
//! freed.

use catstore_harness::node_process::kv;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Fleet, Links, Node, free_port, wait_until};
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

/// Starts a three-member group with worker 1 on a small tmpfs. Returns `None` if this user cannot mount one.
fn fleet_with_small_disk() -> Option<(Fleet, Tmpfs)> {
    let mut fleet = Fleet::split(1, 1, Links::Direct);
    let disk = Tmpfs::mount(fleet.env.path("disk"), "size=200m")?;
    let master = fleet.master_list();
    let spec = fleet.env.node_spec(
        "worker",
        free_port(),
        &["--master", &master, "--clone", "0", "--reserve", "64MiB"],
    );
    fleet.members.push(spec.data(&disk.path.join("worker")).spawn());
    fleet.add_worker();
    fleet.wait_for_voters(3);
    Some((fleet, disk))
}

/// Fills the disk until `left` bytes are free, and returns the path of the ballast file.
fn fill(disk: &Tmpfs, left: usize) -> PathBuf {
    let ballast = disk.path.join("ballast");
    let mut file = File::create(&ballast).expect("create the ballast file");
    let padding = free_bytes(&ballast).saturating_sub(left);
    // The node is writing too, so the last bytes may not fit.
    let _ = file.write_all(&vec![0; padding]);
    ballast
}

fn make_leader(fleet: &Fleet, index: usize) {
    while fleet.leader() != index {
        let leader = fleet.leader();
        let node = &fleet.members[leader];
        node.signal(rustix::process::Signal::STOP);
        catstore_harness::wait_until("another member is the leader", || {
            fleet.try_leader().filter(|current| *current != leader)
        });
        node.signal(rustix::process::Signal::CONT);
        fleet.wait_for_catch_up();
    }
}

/// Restarts a node that may have stopped serving or exited because of the full disk.
fn force_restart(node: &mut Node) {
    match node.exit_code() {
        Some(_) => {}
        None => node.kill(),
    }
    node.restart();
}

fn recover_and_check(mut fleet: Fleet, workload: Workload) {
    force_restart(&mut fleet.members[1]);
    fleet.wait_for_catch_up();
    workload.set_ports(&fleet.ports());
    workload.wait_for_progress(30);
    workload.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

#[test]
#[ignore = "make test-all"]
fn group_stays_writable_when_a_follower_disk_is_full() {
    let Some((fleet, disk)) = fleet_with_small_disk() else { return };
    make_leader(&fleet, 0);
    let workload =
        Workload::start(&[fleet.members[0].port, fleet.members[2].port], WorkloadConfig::default());
    workload.wait_for_progress(30);
    // Fill the disk completely, so that the follower cannot append to its log.
    let ballast = fill(&disk, 0);
    let value = vec![b'x'; 1 << 20];
    for number in 0..40 {
        let reply = fleet.members[0].request("PUT", &kv(format!("large/{number}")), &[], Some(&value));
        assert!(matches!(reply.status, 200 | 201), "{} {}", reply.status, reply.text());
    }
    workload.wait_for_progress(50);
    assert_ne!(fleet.try_leader(), Some(1));
    std::fs::remove_file(ballast).expect("remove the ballast file");
    recover_and_check(fleet, workload);
}

#[test]
#[ignore = "make test-all"]
fn leader_with_a_full_disk_rejects_writes_or_steps_down() {
    let Some((fleet, disk)) = fleet_with_small_disk() else { return };
    make_leader(&fleet, 1);
    let workload = Workload::start(&fleet.ports(), WorkloadConfig::default());
    workload.wait_for_progress(30);
    fleet.members[1].put("A", "happy");
    let ballast = fill(&disk, 10 << 20);
    // The leader must reject writes with `disk_full` or transfer leadership to a member with free space.
    wait_until("writes are rejected or the leader changes", || {
        let reply = fleet.members[1].request("PUT", &kv("B"), &[], Some(b"x"));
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
    // Existing data stays readable through every member.
    for worker in &fleet.members {
        assert_eq!(worker.value("A").as_deref(), Some(b"happy".as_slice()));
    }
    std::fs::remove_file(ballast).expect("remove the ballast file");
    workload.wait_for_progress(50);
    recover_and_check(fleet, workload);
}

/// The disks regain space at different times, so the leader hands over, and has no room for the receipts of the pops.
#[test]
#[ignore = "make test-all"]
fn draining_full_disks_loses_no_element() {
    let _turn = catstore_harness::heavy_test();
    let mut fleet = Fleet::empty(Links::Direct);
    fleet.add_master();
    let mut disks = Vec::new();
    for number in 0..3 {
        let Some(disk) = Tmpfs::mount(fleet.env.path(format!("disk{number}")), "size=600m") else { return };
        let args = ["--master", &fleet.master_list(), "--clone", "0", "--command-timeout", "30s"];
        let spec = fleet.env.node_spec("worker", free_port(), &args);
        fleet.members.push(spec.data(&disk.path.join("worker")).spawn());
        disks.push(disk);
    }
    fleet.wait_for_voters(3);
    let mut redis = Redis::connect(fleet.members[fleet.followers(fleet.leader())[0]].port).unwrap();
    let job = "x".repeat(20 << 20);
    let pushes = std::iter::repeat_with(|| redis.call(&["RPUSH", "jobs", &job]));
    let count = pushes.take_while(|reply| matches!(reply, Value::Integer(_))).count();
    assert!(count > 10);
    for _ in 0..count {
        let reply = redis.call(&["LPOP", "jobs"]);
        assert!(matches!(reply, Value::Bulk(_)), "{reply:?}");
    }
}
