//! Crash durability. Nodes are killed at random moments under load and during startup, and lose data that was
//! not fsynced. Every acknowledged write must survive, and no batch may be partially applied.

use catstore_harness::writers::{Load, Writer};
use catstore_harness::{Cluster, Node, NodeSpec, Rng, TestEnv, list_files, sleep_ms, wait_until};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Stdio;

const ROUNDS: u64 = 30;

#[test]
#[ignore = "make test-all"]
fn killed_worker_keeps_every_acknowledged_write() {
    let mut cluster = Cluster::start();
    let mut rng = Rng::from_env();
    let mut writers: Vec<Writer> = (0..16)
        .map(|number| {
            // Some writers go through the gateway, which forwards their requests.
            let port = if number % 4 == 3 { cluster.gateway().port } else { cluster.server.port };
            let max_value_size = if number % 5 == 0 { 100_000 } else { 4_000 };
            Writer::new(&format!("writer {number}"), port, rng.next_u64(), max_value_size)
        })
        .collect();
    let mut last_version = 0;
    for round in 0..ROUNDS {
        let load = Load::start(writers);
        // Kill at a random moment, but only after some writes were acknowledged.
        let target = 20 + rng.below(200);
        wait_until("enough writes are acknowledged", || (load.acked() >= target).then_some(()));
        sleep_ms(rng.below(20));
        cluster.server.kill();
        load.request_stop();
        if round % 2 == 1 {
            simulate_power_loss(&cluster.server.worker_dir(), &mut rng);
        }
        if round % 5 == 4 {
            kill_during_startup(&cluster.server.spec, rng.below(300));
        }
        cluster.server.restart();
        writers = load.finish();
        writers.iter_mut().for_each(|writer| writer.check(&cluster.server));
        let version = cluster.server.put("probe", round.to_string()).version();
        assert!(
            version > last_version,
            "the version counter decreased from {last_version} to {version} in round {round}"
        );
        last_version = version;
    }
    // Check once more after a clean shutdown, this time through the gateway.
    cluster.server.stop();
    simulate_power_loss(&cluster.server.worker_dir(), &mut rng);
    cluster.server.restart();
    writers.iter_mut().for_each(|writer| writer.check(cluster.gateway()));
}

/// Starts a node and kills it after `delay_ms`.
fn kill_during_startup(spec: &NodeSpec, delay_ms: u64) {
    let mut child = spec.command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    sleep_ms(delay_ms);
    child.kill().and_then(|()| child.wait()).unwrap();
}

/// Truncates each of LevelDB's write-ahead logs or zeroes a page in it. These logs are never fsynced, so a power
/// loss can corrupt them.
fn simulate_power_loss(dir: &Path, rng: &mut Rng) {
    let logs = list_files(dir).into_iter().filter(|file| {
        file.extension().is_some_and(|extension| extension == "log")
            && file.with_file_name("CURRENT").exists()
    });
    for file in logs {
        let mut bytes = fs::read(&file).unwrap();
        let offset = rng.below(bytes.len() as u64 + 1) as usize;
        match rng.below(2) {
            0 => bytes.truncate(offset),
            _ => bytes[offset..].iter_mut().take(4096).for_each(|byte| *byte = 0),
        }
        fs::write(&file, bytes).unwrap();
    }
}

#[test]
fn killed_master_keeps_its_topology() {
    let env = TestEnv::new();
    let mut rng = Rng::from_env();
    let mut master = env.master();
    master.stop_rebalancing();
    let mut workers = Vec::new();
    let topology = |master: &Node| -> Vec<Value> {
        let status = master.get("/master").assert_status(200).json();
        let view = master.get("/cluster").json();
        let workers = status["workers"].as_array().expect("workers").iter();
        let identities =
            workers.flat_map(|worker| ["index", "uuid", "group"].map(|name| worker[name].clone()));
        identities.chain([view["slots"].clone(), view["cluster"].clone()]).collect()
    };
    for round in 0..4 {
        workers.push(env.worker(&master));
        let before = topology(&master);
        master.kill();
        if round % 2 == 1 {
            simulate_power_loss(&master.data, &mut rng);
        }
        master.restart();
        assert_eq!(topology(&master), before, "round {round}");
    }
    workers[3].kill_and_restart();
    assert!(workers[3].ready_line.starts_with("ready worker 3 at "), "{}", workers[3].ready_line);
}
