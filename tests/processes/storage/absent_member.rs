//! The log is kept for a member that is away or is being copied to, at no cost to writes or to restarts.

use super::restart_cost::bytes_read;
use catstore_harness::fleet::worker_status;
use catstore_harness::tmpfs::Tmpfs;
use catstore_harness::{Fleet, Links, Node, Rng, free_port, sleep_ms};
use rustix::process::Signal;

/// Overwrites ten keys with this many MiB, and fails if a write is rejected.
fn overwrite(node: &Node, mebibytes: usize) {
    let value = Rng::new(1).bytes(1 << 20);
    for number in 0..mebibytes {
        node.put(format!("key/{}", number % 10), &value);
    }
}

/// Kills `node`, and waits until its group has noticed.
fn take_away(node: &mut Node) {
    node.kill();
    sleep_ms(5000);
}

#[test]
#[ignore = "make test-all"]
fn member_returns_from_a_log_that_a_restart_does_not_read() {
    let mut fleet = Fleet::split(1, 3, Links::Direct);
    let leader = fleet.wait_stable();
    let [absent, restarted] = fleet.followers(leader).try_into().unwrap();
    take_away(&mut fleet.members[absent]);
    overwrite(&fleet.members[leader], 900);

    // A member forgets the claims when it restarts, so it must not become the leader before the absent one
    // has returned.
    fleet.members[restarted].kill();
    fleet.members[absent].restart();
    fleet.wait_for_writes(&[fleet.members[absent].port]);
    assert!(worker_status(&fleet.members[absent])["snapshot"].is_null());
    fleet.members[restarted].restart();
    let read = bytes_read(&fleet.members[restarted]);
    assert!(read < 700 << 20, "the restart read {read} bytes");
}

#[test]
#[ignore = "make test-all"]
fn log_of_an_absent_member_does_not_fill_a_small_disk() {
    let mut fleet = Fleet::empty(Links::Direct);
    fleet.add_master();
    let disks = ["first", "second"].map(|name| Tmpfs::mount(fleet.env.path(name), "size=500m"));
    let [Some(first), Some(second)] = &disks else { return };
    let master = fleet.master_list();
    for (disk, options) in [(first, &[][..]), (second, &["--clone", "0"])] {
        let spec = fleet.env.node_spec("worker", free_port(), &[&["--master", &master], options].concat());
        fleet.members.push(spec.data(&disk.path.join("worker")).spawn());
    }
    fleet.add_worker();
    fleet.wait_for_voters(3);
    take_away(&mut fleet.members[2]);
    overwrite(&fleet.members[0], 1200);
    fleet.members[2].restart();
    fleet.wait_for_catch_up();
}

#[test]
#[ignore = "make test-all"]
fn copy_that_stalls_gives_way_to_writes() {
    let mut fleet = Fleet::empty(Links::Direct);
    fleet.add_master();
    let Some(disk) = Tmpfs::mount(fleet.env.path("disk"), "size=800m") else { return };
    let master = fleet.master_list();
    let spec = fleet.env.node_spec("worker", free_port(), &["--master", &master]);
    let source = spec.data(&disk.path.join("worker")).spawn();
    let value = Rng::new(2).bytes(1 << 20);
    for number in 0..250 {
        source.put(format!("stable/{number}"), &value);
    }
    let clone = fleet.env.node_spec("worker", free_port(), &["--master", &master, "--clone", "0"]).launch();
    clone.wait_for_log("receiving snapshot");
    // The clone runs just often enough to be heard.
    for _ in 0..30 {
        clone.signal(Signal::STOP);
        overwrite(&source, 25);
        clone.signal(Signal::CONT);
        sleep_ms(10);
    }
}
