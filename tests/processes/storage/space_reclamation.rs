//! The disk space of expired and deleted data is reclaimed without further writes and without any scan.

use catstore_harness::collections::create_samples;
use catstore_harness::fleet::worker_status;
use catstore_harness::node_process::kv;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::{Cluster, Fleet, Node, Rng, TestEnv, free_port, list_files, wait_until};

const MIB: u64 = 1 << 20;
/// The log is reclaimed only after watchers have had time to read it.
const SHORT_HISTORY: [&str; 2] = ["--watch-history", "2s"];

/// Returns the size in bytes of a subdirectory of the node's data directory.
fn size(node: &Node, directory: &str) -> u64 {
    list_files(&node.worker_dir().join(directory))
        .iter()
        .filter_map(|file| Some(file.metadata().ok()?.len()))
        .sum()
}

/// Runs `command KEY arguments...` for `count` keys. The keys are long, so that even a small number of
/// them produces a large index.
fn run_on_keys(node: &Node, count: usize, command: &str, arguments: &[&[u8]]) {
    let mut redis = Redis::connect(node.port).unwrap();
    let mut rng = Rng::new(1);
    for _ in 0..count / 500 {
        let encode = |_| encode_command(&[&[command.as_bytes(), &rng.bytes(200)], arguments].concat());
        let pipeline: Vec<u8> = (0..500).flat_map(encode).collect();
        // The commands are idempotent, and may time out on a loaded machine.
        wait_until("a pipeline succeeds", || {
            redis.send(&pipeline).unwrap();
            let replies: Vec<Value> = (0..500).map(|_| redis.read().unwrap()).collect();
            replies.iter().all(|reply| !matches!(reply, Value::Error(_))).then_some(())
        });
    }
}

#[test]
#[ignore = "make test-all"]
fn followers_reclaim_deleted_values_of_all_sizes() {
    // An idle replica tolerates 16 MiB of garbage in its index, and as much in its log. The writes fit one
    // segment of the log, because a recycled file would keep its size.
    const TOLERATED_BYTES: u64 = 18 * MIB;
    let mut group = Fleet::start(3, &SHORT_HISTORY);
    let leader = group.wait_stable();
    let node = &group.members[leader];
    let chunked = Rng::new(2).bytes(12 << 20);
    node.put("kept", &chunked[..1000]);
    node.put("chunked", &chunked);
    run_on_keys(node, 45_000, "SET", &[&[b'v'; 250]]);
    for number in 0..12 {
        node.put(format!("long{number}"), &chunked[..1 << 20]);
    }
    run_on_keys(node, 45_000, "DEL", &[]);
    for key in (0..12).map(|number| format!("long{number}")).chain(["chunked".to_owned()]) {
        node.request("DELETE", &kv(key), &[], None).assert_status(204);
    }
    group.wait_stable();
    group.members[(leader + 1) % 3].kill_and_restart();

    // Check only the followers: the leader retains the snapshots that it sent to them for a minute, and cannot
    // delete its files until then.
    let wait_for_followers = |directory: &str| {
        wait_until(&format!("{directory}/ has shrunk on both followers"), || {
            let shrunk = group.members.iter().filter(|node| size(node, directory) < TOLERATED_BYTES);
            (shrunk.count() >= 2).then_some(())
        });
    };
    wait_for_followers("state");
    group.gateway().assert_value("kept", &chunked[..1000]);
    // A single live value may keep its whole segment on disk, because the value log tolerates that much garbage.
    group.gateway().request("DELETE", "/kv/kept", &[], None).assert_status(204);
    wait_for_followers("log");
}

#[test]
#[ignore = "make test-all"]
fn keys_that_expire_while_a_node_is_down_are_reclaimed() {
    let mut cluster = Cluster::start_with(&SHORT_HISTORY);
    let worker = &mut cluster.server;
    run_on_keys(worker, 80_000, "SET", &[&[b'v'; 250]]);
    run_on_keys(worker, 80_000, "EXPIRE", &[b"3"]);
    worker.stop();
    worker.restart();
    wait_until("the keys have expired", || (worker_status(worker)["keys"] == 0).then_some(()));
    // A quiet replica with enough space tolerates 16 MiB of garbage in its index.
    wait_until("the index has shrunk", || (size(worker, "state") < 18 * MIB).then_some(()));
    // The current segment may be a recycled file, which keeps its full size.
    let files = || list_files(&worker.worker_dir().join("log")).len();
    wait_until("only the current segment and its recorded end are left", || (files() == 2).then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn expired_keys_of_every_type_are_reclaimed() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    for key in create_samples(&mut redis) {
        assert_eq!(redis.call(&["PEXPIRE", key, "200"]), Value::Integer(1));
    }
    wait_until("no data is left", || {
        let status = worker_status(&cluster.server);
        (status["keys"] == 0 && status["bytes"] == 0 && status["unreferenced_bytes"] == 0).then_some(())
    });
}

#[test]
#[ignore = "make test-all"]
fn full_disk_accepts_writes_again_after_its_keys_expire() {
    let env = TestEnv::new();
    let Some(disk) = Tmpfs::mount(env.path("disk"), "size=256m") else { return };
    let arguments = ["--reserve", "128MiB"];
    let server = env.node_spec("server", free_port(), &arguments).data(&disk.path.join("server")).spawn();
    run_on_keys(&server, 40_000, "SET", &[&[b'v'; 250]]);
    // Fill the disk so that writes can resume only after the node's files have shrunk to 8 MiB.
    let ballast = free_bytes(&disk.path) as u64 + size(&server, "") - (128 + 8) * MIB;
    std::fs::write(disk.path.join("ballast"), vec![0; ballast as usize]).unwrap();
    let put = || server.request("PUT", "/kv/probe", &[], Some(b"x")).status;
    wait_until("writes are rejected", || (put() == 507).then_some(()));

    run_on_keys(&server, 40_000, "EXPIRE", &[b"1"]);
    wait_until("writes are accepted again", || (put() < 300).then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn replica_at_rest_returns_to_the_documented_bound() {
    const KEYS: u64 = 150;
    let _heavy = catstore_harness::heavy_test();
    let cluster = Cluster::start_with(&SHORT_HISTORY);
    let mut rng = Rng::from_env();
    let value = rng.bytes(MIB as usize);
    for number in (0..KEYS).chain((0..4 * KEYS).map(|_| rng.below(KEYS))) {
        cluster.server.put(format!("key{number}"), &value);
    }
    let bound = (2 * KEYS + 128) * MIB;
    wait_until("the directory is within the bound", || (size(&cluster.server, "") <= bound).then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn overwrites_that_outrun_garbage_collection_wait_for_it() {
    for size in ["size=280m", "size=340m", "size=400m"] {
        let env = TestEnv::new();
        let Some(_disk) = Tmpfs::mount(env.path("disk"), size) else { return };
        let spec = env.node_spec("server", free_port(), &["--reserve", "140MiB"]);
        let server = spec.data(&env.path("disk/data")).spawn();
        let mut client = Redis::connect(server.port).unwrap();
        let burst = encode_command(&[&b"SET"[..], b"key", &Rng::new(1).bytes(900 << 10)]).repeat(8);
        for _ in 0..60 {
            client.send(&burst).unwrap();
            (0..8).for_each(|_| assert_eq!(client.read().unwrap(), Value::ok(), "{size}"));
        }
    }
}
