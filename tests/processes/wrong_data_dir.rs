//! "I started it on the wrong folder and it ate my data." A folder or port that is not this node's is refused with the
//! reason and the way out, and is not touched.

use crate::common::{Cluster, NodeSpec, free_port, list_files};
use std::path::{Path, PathBuf};

/// Every file below `folder` with its bytes, but for the lock, which names who asked for it last.
fn contents(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let files = list_files(folder).into_iter().filter(|file| !file.ends_with("LOCK"));
    files.filter_map(|file| Some((file.clone(), std::fs::read(file).ok()?))).collect()
}

#[track_caller]
fn refused(launch: &NodeSpec, part: &str) -> String {
    let outcome = launch.expect_failure();
    assert!(matches!(outcome.code, 2 | 4 | 5), "exit {}: {}", outcome.code, outcome.stderr);
    assert!(outcome.stderr.contains(part), "no {part:?}: {}", outcome.stderr);
    outcome.stderr
}

#[test]
fn what_is_not_its_own_is_refused_and_left_alone() {
    let mut cluster = Cluster::start();
    cluster.worker.put("A", "happy");
    let home = &cluster.env;
    let (port, data) = (cluster.master.port.to_string(), cluster.worker.data.clone());
    let id = cluster.master.get("/master").json()["cluster"].as_str().unwrap().to_owned();
    let letters = home.path("letters");
    std::fs::create_dir(&letters)
        .and_then(|()| std::fs::write(letters.join("to my cat"), "dear cat"))
        .unwrap();
    // What others use.
    refused(&home.node_spec("master", cluster.master.port, &[]), &port);
    refused(&home.node_spec("worker", free_port(), &["--master", &port]).data(&data), "use");
    refused(&home.node_spec("master", free_port(), &[]).data(&letters), "letters");
    assert_eq!(contents(&letters), [(letters.join("to my cat"), b"dear cat".to_vec())]);
    // A worker's folder for a master, for another cluster, and a new one where the worker had another.
    cluster.worker.stop();
    let before = contents(&data);
    refused(&home.node_spec("master", free_port(), &[]).data(&data), "worker");
    assert!(before == contents(&data), "a refused folder was changed");
    let mut other = home.master();
    let stranger = home.node_spec("worker", cluster.worker.port, &["--master", &other.port.to_string()]);
    // It may be its own master, whose folder was lost.
    assert!(refused(&stranger.data(&data), &id).contains("--recover 127.0.0.1:"));
    refused(&cluster.worker.spec.clone().data(&home.path("fresh")), "worker 0 lived");
    other.stop();
    other.spec.args.extend(["--join".into(), port]);
    refused(&other.spec, "belongs to cluster");
    cluster.worker.restart();
    cluster.worker.assert_value("A", "happy");
}
