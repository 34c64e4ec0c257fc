//! The training workload for profile-guided optimization. `scripts/cargo-pgo` runs it against an instrumented
//! build.
//!
//! It covers all common operations. Failure handling is deliberately excluded because it need not be fast.

use crate::shared::baseline::BaselineServer;
use crate::shared::cluster::Cluster;
use crate::shared::common::{Node, Rng};
use crate::shared::dataset::{Dataset, get};
use crate::shared::{CONNECTIONS, Result, VALUE_SIZE, leveldb, progress, wrk};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Duration of each workload.
const SECONDS: u64 = 5;
const KEYS: &str = "50000";

pub fn run() -> Result<()> {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let cluster = Cluster::start(dir.path());
    let master = cluster.master.address();
    values(&master)?;
    wrk_workloads(&cluster, dir.path())?;
    files(&master, dir.path())?;
    let mut extra_workers = groups(&cluster)?;
    extra_workers.iter_mut().for_each(Node::stop);
    cluster.stop();
    Ok(())
}

/// Reads and writes values of several sizes.
fn values(master: &str) -> Result<()> {
    for load in [
        ["--reads", "95"].as_slice(),
        &["--reads", "50"],
        &["--reads", "0"],
        &["--reads", "80", "--size", "4KiB"],
        &["--reads", "80", "--size", "100KiB", "--keys", "1000"],
    ] {
        bench(master, load)?;
    }
    Ok(())
}

/// Runs the wrk workloads, whose requests differ from those of `catstore bench`. Also trains the baseline
/// server and the LevelDB benchmark, so that comparisons with them are fair.
fn wrk_workloads(cluster: &Cluster, dir: &Path) -> Result<()> {
    progress("wrk");
    let data = Dataset { keys: 50_000, size: VALUE_SIZE };
    let worker = cluster.worker.address();
    data.load(&cluster.worker);
    let baseline = BaselineServer::start(dir, &get(cluster.worker.port, &data.key(0)))?;
    let (get, put) = (wrk::Script::get(dir, &data)?, wrk::Script::put(dir, &data)?);
    for (script, address) in [(&get, &worker), (&get, &baseline.address()), (&put, &worker)] {
        wrk::run(script, address, CONNECTIONS, SECONDS)?;
    }
    leveldb::synced_puts(&dir.join("group-commit"), &data, Duration::from_secs(SECONDS))?;
    baseline.stop()
}

/// Uploads, downloads, lists and verifies a large file.
fn files(master: &str, dir: &Path) -> Result<()> {
    progress("files");
    let (file, download) = (dir.join("file"), dir.join("download"));
    fs::write(&file, Rng::new(7).bytes(64 << 20))?;
    let (file, download) = (file.display().to_string(), download.display().to_string());
    catstore(master, &["put-file", "film", &file])?;
    for _ in 0..4 {
        catstore(master, &["get", "film", "-o", &download])?;
        fs::remove_file(&download)?;
    }
    catstore(master, &["list", "--limit", "5000"])?;
    catstore(master, &["verify"])
}

/// Exercises replication in a group of three, then migrates slots to a second group and back.
fn groups(cluster: &Cluster) -> Result<Vec<Node>> {
    progress("groups");
    let master = cluster.master.address();
    let mut nodes = vec![cluster.join("second", &["--clone", "0"]), cluster.join("third", &["--clone", "0"])];
    bench(&master, &["--reads", "20"])?;
    nodes.push(cluster.join("fourth", &[]));
    catstore(&master, &["rebalance"])?;
    bench(&master, &["--reads", "50"])?;
    // A group's ID is the index of its first worker.
    catstore(&master, &["drain", "--group", "3"])?;
    bench(&master, &["--reads", "50"])?;
    Ok(nodes)
}

fn bench(master: &str, load: &[&str]) -> Result<()> {
    progress(&format!("catstore bench {}", load.join(" ")));
    let seconds = SECONDS.to_string();
    let mut args = vec!["bench", "--json", "--seconds", &seconds];
    if !load.contains(&"--keys") {
        args.extend(["--keys", KEYS]);
    }
    args.extend(load);
    catstore(master, &args)
}

fn catstore(master: &str, args: &[&str]) -> Result<()> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_catstore"));
    command.args(args).args(["--master", master]).stdout(Stdio::null());
    match command.status()?.success() {
        true => Ok(()),
        false => Err(format!("catstore {} failed", args.join(" ")).into()),
    }
}
