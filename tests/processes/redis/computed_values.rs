//! Disk usage of the values that `APPEND`, `SETRANGE` and `BITOP` compute.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::{Cluster, Rng, TestEnv, free_port, list_files, wait_until};
use std::path::Path;

const MIB: usize = 1 << 20;

fn size(directory: &Path) -> usize {
    list_files(directory).iter().filter_map(|file| Some(file.metadata().ok()?.len() as usize)).sum()
}

#[test]
#[ignore = "make test-all"]
fn sparse_values_take_little_space_and_survive_a_crash() {
    let mut cluster = Cluster::start();
    let worker = &mut cluster.server;
    let mut redis = Redis::connect(worker.port).unwrap();
    for round in 0..10 {
        for key in 0..30 {
            let reply = redis.query(&format!("SETRANGE k{key} {} {round}", MIB - 2)).unwrap();
            assert_eq!(reply, Value::Integer(MIB as i64 - 1));
        }
        assert!(size(&worker.worker_dir().join("state")) < 4 * MIB);
    }

    // Commands that do not read a value are cheap, even if it was computed earlier in the same transaction.
    let mut commands = vec!["APPEND k0 x", "RENAME k0 renamed"];
    commands.extend(["EXPIRE renamed 1000"; 5000]);
    commands.push("SETRANGE renamed 0 y");
    assert!(matches!(redis.transaction(&commands), Value::Array(_)));

    worker.kill_and_restart();
    let zeros = vec![0; MIB - 2];
    worker.assert_value("renamed", [b"y", &zeros[1..], b"9x"].concat());
    for key in 1..30 {
        worker.assert_value(format!("k{key}"), [&zeros[..], b"9"].concat());
    }
}

#[test]
#[ignore = "make test-all"]
fn computed_values_count_against_the_disk_reserve() {
    let env = TestEnv::new();
    let Some(disk) = Tmpfs::mount(env.path("disk"), "size=192m") else { return };
    let arguments = ["--reserve", "128MiB"];
    let server = env.node_spec("server", free_port(), &arguments).data(&disk.path.join("server")).spawn();
    server.put("first", "1");
    let mut rng = Rng::from_env();
    server.put("incompressible", (0..MIB).map(|_| rng.below(256) as u8).collect::<Vec<_>>());
    let commands: Vec<String> = (0..400).map(|key| format!("BITOP NOT k{key} incompressible")).collect();
    let replies = Redis::connect(server.port).unwrap().pipeline(&commands);
    // Writes resume whenever log space is reclaimed, so the rejections are not necessarily the last replies.
    let rejected: Vec<&Value> = replies.iter().filter(|reply| matches!(reply, Value::Error(_))).collect();
    assert!(replies.len() - rejected.len() <= 64, "more values were stored than fit above the reserve");
    rejected[0].assert_error("of disk space is free");
    // A compaction uses part of the reserve temporarily.
    wait_until("most of the reserve is free", || (free_bytes(&disk.path) > 110 * MIB).then_some(()));
    server.assert_value("first", "1");
}
