//! The disk space of expired and deleted data is reclaimed without further writes and without any scan.

use crate::common::disk::{SmallDisk, free_bytes};
use crate::common::node::kv;
use crate::common::redis::{Redis, Value, request};
use crate::common::{Cluster, Dice, Group, Home, Node, PATIENCE, files_below, free_port, until, within};

const MIB: u64 = 1 << 20;

/// The size of a subdirectory of the node's data directory.
fn size(node: &Node, directory: &str) -> u64 {
    files_below(&node.data.join(directory)).iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// Runs `command KEY arguments...` for `count` keys. The keys are long, so that few of them make a large index.
fn for_keys(node: &Node, count: usize, command: &str, arguments: &[&[u8]]) {
    let (mut redis, mut dice) = (Redis::connect(node.port).unwrap(), Dice::new(1));
    for _ in 0..count / 500 {
        let one = |_| request(&[&[command.as_bytes(), &dice.bytes(200)], arguments].concat());
        let pipeline: Vec<u8> = (0..500).flat_map(one).collect();
        // The commands are idempotent, and may time out on a loaded machine.
        until("a pipeline succeeds", || {
            redis.send(&pipeline).unwrap();
            let errors = (0..500).filter(|_| matches!(redis.read().unwrap(), Value::Error(_)));
            (errors.count() == 0).then_some(())
        });
    }
}

#[test]
fn followers_reclaim_deleted_values_of_all_sizes() {
    let mut group = Group::start(3, &[]);
    let leader = group.settle();
    let (node, chunked) = (&group.workers[leader], Dice::new(2).bytes(12 << 20));
    node.put("kept", &chunked[..1000]);
    node.put("chunked", &chunked);
    for_keys(node, 30_000, "SET", &[&[b'v'; 250]]);
    for number in 0..12 {
        node.put(format!("long{number}"), &chunked[..1 << 20]);
    }
    for_keys(node, 30_000, "DEL", &[]);
    for key in (0..12).map(|number| format!("long{number}")).chain(["chunked".to_owned()]) {
        node.ask("DELETE", &kv(key), &[], None).must_be(204);
    }
    group.settle();
    group.workers[(leader + 1) % 3].crash();

    // The leader holds the snapshots that it sent to the others for a minute, and keeps its files until then.
    let await_followers = |directory: &str, limit: u64| {
        within(2 * PATIENCE, &format!("{directory}/ has shrunk on both followers"), || {
            (group.workers.iter().filter(|node| size(node, directory) < limit).count() >= 2).then_some(())
        });
    };
    await_followers("state", 5 * MIB);
    group.master.holds("kept", &chunked[..1000]);
    // One live value may keep its whole segment, because the value log tolerates that much garbage.
    group.master.ask("DELETE", "/kv/kept", &[], None).must_be(204);
    await_followers("log", 8 * MIB);
}

#[test]
fn keys_that_expire_while_a_node_is_down_are_reclaimed() {
    let mut cluster = Cluster::start();
    let worker = &mut cluster.worker;
    for_keys(worker, 40_000, "SET", &[&[b'v'; 250]]);
    for_keys(worker, 40_000, "EXPIRE", &[b"3"]);
    worker.stop();
    worker.restart();
    until("the data directory has shrunk", || (size(worker, "") < 8 * MIB).then_some(()));
}

#[test]
fn a_full_disk_accepts_writes_again_after_its_keys_expire() {
    let home = Home::new();
    let Some(disk) = SmallDisk::mount(home.path("disk"), "size=256m") else { return };
    let master = home.master();
    let arguments = ["--master", &master.port.to_string(), "--reserve", "128MiB"];
    let worker = home.launch("worker", free_port(), &arguments).data(&disk.place.join("worker")).serve();
    for_keys(&worker, 40_000, "SET", &[&[b'v'; 250]]);
    // Writes resume only if all but 8 MiB of the node's files are released.
    let ballast = free_bytes(&disk.place) as u64 + size(&worker, "") - (128 + 8) * MIB;
    std::fs::write(disk.place.join("ballast"), vec![0; ballast as usize]).unwrap();
    let put = || worker.ask("PUT", "/kv/probe", &[], Some(b"x")).status;
    until("writes are rejected", || (put() == 507).then_some(()));

    for_keys(&worker, 40_000, "EXPIRE", &[b"1"]);
    until("writes are accepted again", || (put() < 300).then_some(()));
}
