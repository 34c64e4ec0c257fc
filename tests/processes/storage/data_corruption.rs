//! Flips bits and truncates files at random in a stopped worker's data directory. The worker must then either
//! return correct values or fail with an error that names the corrupt file.

use catstore_harness::node_process::kv;
use catstore_harness::{
    NodeSpec, Rng, Session, SplitCluster, WAIT_TIMEOUT, copy_dir, free_port, list_files, listed_keys,
};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const TRIALS: u64 = 32;

/// Writes values to both the tables and the log, stops the worker, and returns the expected contents.
fn populate_and_stop(cluster: &mut SplitCluster) -> BTreeMap<String, Vec<u8>> {
    let mut expected = BTreeMap::new();
    let mut rng = Rng::new(7);
    for round in 0..3 {
        for number in 0..40 {
            let key = format!("key {}", (round * 25 + number) % 100);
            let value = rng.bytes(if number % 10 == 0 { 40_000 } else { 300 });
            cluster.worker.put(&key, &value);
            expected.insert(key, value);
        }
        let deleted = format!("key {round}");
        cluster.worker.request("DELETE", &kv(&deleted), &[], None).assert_status(204);
        expected.remove(&deleted);
        cluster.worker.stop();
        if round < 2 {
            cluster.worker.restart();
        }
    }
    expected
}

/// Corrupts a random file under `dir` and returns a description of the change.
fn corrupt_random_file(dir: &Path, rng: &mut Rng) -> String {
    let mut files = list_files(dir);
    files.retain(|file| fs::metadata(file).is_ok_and(|meta| meta.len() > 0));
    let file = &files[rng.below(files.len() as u64) as usize];
    let mut bytes = fs::read(file).unwrap();
    // Log segments are preallocated, so only corrupt the part that has been written.
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1) as u64;
    let offset = rng.below(written) as usize;
    let bit = rng.below(8);
    let truncate = rng.below(4) == 0;
    if truncate {
        bytes.truncate(offset);
    } else {
        bytes[offset] ^= 1 << bit;
    }
    fs::write(file, &bytes).unwrap();
    format!("{}: bit {bit} of byte {offset} of {written}, truncated: {truncate}", file.display())
}

/// Starts a worker on a corrupt directory, checks its behavior, and returns a label for the outcome.
fn check_corrupt_node(
    spec: &NodeSpec,
    expected: &BTreeMap<String, Vec<u8>>,
    corruption: &str,
) -> &'static str {
    let dir = format!("{}/", spec.data.display());
    let assert_names_file =
        |message: &str| assert!(message.contains(&dir), "{corruption}: error lacks a file path:\n{message}");
    let mut node = match spec.try_spawn() {
        Ok(node) => node,
        Err(output) => {
            assert_names_file(&output.assert_exit(5).stderr);
            return "failed to start";
        }
    };
    let mut session = Session::new(node.port);
    let mut get = |path: &str| match session.send("GET", path, &[], None) {
        Ok(reply) if reply.status < 500 => Ok(reply.assert_status(200)),
        Ok(reply) => Err(reply.text()),
        Err(error) => Err(error.to_string()),
    };
    let result = expected.iter().try_for_each(|(key, value)| {
        get(&kv(key)).map(|reply| assert!(reply.body == *value, "{corruption}: {key} has a wrong value"))
    });
    let result = result.and_then(|()| get("/kv?limit=1000"));
    match result {
        Ok(page) => {
            assert!(
                listed_keys(&page.json()).iter().eq(expected.keys()),
                "{corruption}: the listing does not match the stored keys"
            );
            "intact"
        }
        // One value is corrupt and has no other replica. The node keeps serving the rest.
        Err(error) if error.contains("value_unrecoverable") => {
            assert_names_file(&error);
            "value lost"
        }
        // The node found the corruption while serving: it must stop serving and report the file.
        Err(error) => {
            match session.send("GET", "/health", &[], None) {
                Ok(health) => drop(health.assert_status(503)),
                Err(_) => assert_eq!(node.wait(WAIT_TIMEOUT), 5, "{corruption}: {error}\n{}", node.log()),
            }
            assert_names_file(&format!("{error}\n{}", node.log()));
            "stopped"
        }
    }
}

#[test]
fn corruption_never_yields_a_wrong_value() {
    let mut cluster = SplitCluster::start();
    let expected = populate_and_stop(&mut cluster);
    // Stop the master, which would reject every copy after the first as stale.
    cluster.master.stop();
    let cluster = &cluster;
    let seed = Rng::from_env().next_u64();
    let run_trial = |trial: u64| {
        let dir = cluster.env.path(format!("corrupt {trial}"));
        copy_dir(&cluster.worker.data, &dir);
        let corruption = corrupt_random_file(&dir, &mut Rng::new(seed.wrapping_add(trial)));
        let spec = cluster
            .worker
            .spec
            .clone()
            .data(&dir)
            .port(free_port())
            .with_option("--advertise", &cluster.worker.address());
        let outcome = check_corrupt_node(&spec, &expected, &corruption);
        fs::remove_dir_all(&dir).unwrap();
        outcome
    };
    // Run trials in parallel, because a worker without a master spends most of its startup time waiting.
    let outcomes: Vec<&str> = std::thread::scope(|scope| {
        let run_trial = &run_trial;
        let threads = [0, 1, 2, 3]
            .map(|first| scope.spawn(move || (first..TRIALS).step_by(4).map(run_trial).collect::<Vec<_>>()));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    println!("{outcomes:?}");
    assert!(outcomes.contains(&"failed to start"), "no corruption was detected at startup: {outcomes:?}");
}
