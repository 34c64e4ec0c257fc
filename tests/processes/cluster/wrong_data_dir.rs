//! A node rejects a data directory or port that is not its own, explains why and what to do, and leaves the
//! directory unchanged.

use catstore_harness::{NodeSpec, SplitCluster, free_port, list_files};
use std::path::{Path, PathBuf};

/// Returns the path and contents of every file under `dir`, except the lock file, which records the last
/// process that opened it.
fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let files = list_files(dir).into_iter().filter(|file| !file.ends_with("LOCK"));
    files.filter_map(|file| Some((file.clone(), std::fs::read(file).ok()?))).collect()
}

#[track_caller]
fn assert_rejected(spec: &NodeSpec, expected: &str) -> String {
    let output = spec.expect_failure();
    assert!(matches!(output.code, 2 | 4 | 5), "exit {}: {}", output.code, output.stderr);
    assert!(output.stderr.contains(expected), "missing {expected:?} in: {}", output.stderr);
    output.stderr
}

#[test]
fn wrong_data_directory_is_rejected_and_left_unchanged() {
    let mut cluster = SplitCluster::start();
    cluster.worker.put("A", "happy");
    let env = &cluster.env;
    let port = cluster.master.port.to_string();
    let data = cluster.worker.data.clone();
    let id = cluster.master.get("/master").json()["cluster"].as_str().unwrap().to_owned();
    let letters = env.path("letters");
    std::fs::create_dir(&letters)
        .and_then(|()| std::fs::write(letters.join("to my cat"), "dear cat"))
        .unwrap();
    // A port in use, a data directory in use, and a directory with unrelated files.
    assert_rejected(&env.node_spec("master", cluster.master.port, &[]), &port);
    assert_rejected(&env.node_spec("worker", free_port(), &["--master", &port]).data(&data), "use");
    assert_rejected(&env.node_spec("master", free_port(), &[]).data(&letters), "letters");
    assert_eq!(contents(&letters), [(letters.join("to my cat"), b"dear cat".to_vec())]);
    // A worker's directory used for a master or with another cluster, and an empty directory in place of the
    // worker's own.
    cluster.worker.stop();
    let before = contents(&data);
    assert_rejected(&env.node_spec("master", free_port(), &[]).data(&data), "worker");
    assert!(before == contents(&data), "a rejected directory was modified");
    let mut other = env.master();
    let foreign_worker = env.node_spec("worker", cluster.worker.port, &["--master", &other.port.to_string()]);
    let other_id = other.get("/master").json()["cluster"].as_str().unwrap().to_owned();
    let as_copy = foreign_worker.clone().data(&data).with_option("--from-cluster", &id);
    assert_rejected(&as_copy.with_option("--cluster-id", &other_id), "is not a copy of");
    // The other master could be the worker's original master, restarted after losing its data directory, so the
    // hint mentions `--recover`.
    assert!(assert_rejected(&foreign_worker.data(&data), &id).contains("--recover 127.0.0.1:"));
    assert_rejected(
        &cluster.worker.spec.clone().data(&env.path("fresh")),
        "worker 0 is registered at this address",
    );
    other.stop();
    other.spec.args.extend(["--join".into(), port]);
    assert_rejected(&other.spec, "belongs to cluster");
    cluster.worker.restart();
    cluster.worker.assert_value("A", "happy");
}
