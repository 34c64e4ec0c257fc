//! "It said done, the machine died, and it was gone." Workers and masters are killed with -9 at random moments under
//! load, also while they start, and lose what was not synced; afterwards every acknowledged write is there, and no
//! batch is there by half.

use crate::common::writers::{Load, Writer};
use crate::common::{Cluster, Node, NodeSpec, Rng, TestEnv, list_files, sleep_ms, wait_until};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Stdio;

const ROUNDS: u64 = 30;

#[test]
fn a_killed_worker_has_every_acknowledged_write() {
    let mut cluster = Cluster::start();
    let mut dice = Rng::from_env();
    let mut writers: Vec<Writer> = (0..16)
        .map(|number| {
            // Some come by way of the master, which forwards.
            let port = if number % 4 == 3 { cluster.master.port } else { cluster.worker.port };
            let largest = if number % 5 == 0 { 100_000 } else { 4_000 };
            Writer::new(&format!("writer {number}"), port, dice.next_u64(), largest)
        })
        .collect();
    let mut last = 0;
    for round in 0..ROUNDS {
        let load = Load::start(writers);
        // At a random moment, but not before there is something to lose.
        let enough = 20 + dice.below(200);
        wait_until("enough writes are acknowledged", || (load.acked() >= enough).then_some(()));
        sleep_ms(dice.below(20));
        cluster.worker.kill();
        load.request_stop();
        if round % 2 == 1 {
            lose_unsynced(&cluster.worker.data, &mut dice);
        }
        if round % 5 == 4 {
            begin_and_die(&cluster.worker.spec, dice.below(300));
        }
        cluster.worker.restart();
        writers = load.finish();
        writers.iter_mut().for_each(|writer| writer.check(&cluster.worker));
        let version = cluster.worker.put("probe", round.to_string()).version();
        assert!(version > last, "the version counter went back from {last} to {version} in round {round}");
        last = version;
    }
    // One last time after an orderly stop, and through the other node.
    cluster.worker.stop();
    lose_unsynced(&cluster.worker.data, &mut dice);
    cluster.worker.restart();
    writers.iter_mut().for_each(|writer| writer.check(&cluster.master));
}

/// A start that is killed after so many milliseconds.
fn begin_and_die(launch: &NodeSpec, after: u64) {
    let mut child = launch.command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("a node");
    sleep_ms(after);
    child.kill().and_then(|()| child.wait()).expect("its end");
}

/// What a power cut may take: nobody syncs LevelDB's write-ahead logs, so each of them loses its tail, or a page in the
/// middle.
fn lose_unsynced(folder: &Path, dice: &mut Rng) {
    let logs = list_files(folder).into_iter().filter(|file| {
        file.extension().is_some_and(|end| end == "log") && file.with_file_name("CURRENT").exists()
    });
    for file in logs {
        let mut bytes = fs::read(&file).expect("a write-ahead log");
        let at = dice.below(bytes.len() as u64 + 1) as usize;
        match dice.below(2) {
            0 => bytes.truncate(at),
            _ => bytes[at..].iter_mut().take(4096).for_each(|byte| *byte = 0),
        }
        fs::write(&file, bytes).expect("a torn write-ahead log");
    }
}

#[test]
fn a_killed_master_knows_every_worker_and_slot() {
    let home = TestEnv::new();
    let mut dice = Rng::from_env();
    let mut master = home.start("master", &["--no-rebalance"]);
    let mut workers = Vec::new();
    let known = |master: &Node| -> Vec<Value> {
        let (status, view) = (master.get("/master").assert_status(200).json(), master.get("/cluster").json());
        let workers = status["workers"].as_array().expect("workers").iter();
        let of_life = workers.flat_map(|worker| ["index", "uuid", "group"].map(|name| worker[name].clone()));
        of_life.chain([view["slots"].clone(), view["cluster"].clone()]).collect()
    };
    for round in 0..4 {
        workers.push(home.worker(&master));
        let before = known(&master);
        master.kill();
        if round % 2 == 1 {
            lose_unsynced(&master.data, &mut dice);
        }
        master.restart();
        assert_eq!(known(&master), before, "round {round}");
    }
    workers[3].kill_and_restart();
    assert!(workers[3].ready_line.starts_with("ready worker 3 at "), "{}", workers[3].ready_line);
}
