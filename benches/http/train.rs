//! What the release binary is trained by: a little of everything that a cluster does, so that the compiler knows which
//! code is used much. `scripts/trained` runs it with a build that counts; it measures nothing.
//!
//! Left out on purpose: failures. What happens then must work, and need not be fast.

use crate::shared::cluster::Cluster;
use crate::shared::common::{Node, Rng};
use crate::shared::hello::Hello;
use crate::shared::load::{Data, get};
use crate::shared::{CONNECTIONS, Result, VALUE, leveldb, note, wrk};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Each load runs so long.
const SECONDS: u64 = 5;
const KEYS: &str = "50000";

pub fn run() -> Result<()> {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let cluster = Cluster::start(folder.path());
    let master = cluster.master.address();
    values(&master)?;
    others(&cluster, folder.path())?;
    files(&master, folder.path())?;
    let mut more = groups(&cluster)?;
    more.iter_mut().for_each(Node::stop);
    cluster.stop();
    Ok(())
}

/// Small values, and some that are larger.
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

/// The load of the other benchmarks, by wrk: another client's way to say the same. What catstore is compared with in
/// this program, the bare server and LevelDB's writers, is trained too.
fn others(cluster: &Cluster, folder: &Path) -> Result<()> {
    note("wrk");
    let data = Data { keys: 50_000, size: VALUE };
    let worker = cluster.worker.address();
    data.load(&cluster.worker);
    let hello = Hello::start(folder, &get(cluster.worker.port, &data.key(0)))?;
    let (get, put) = (wrk::Script::get(folder, &data)?, wrk::Script::put(folder, &data)?);
    for (script, address) in [(&get, &worker), (&get, &hello.address()), (&put, &worker)] {
        wrk::run(script, address, CONNECTIONS, SECONDS)?;
    }
    leveldb::synced_puts(&folder.join("group-commit"), &data, Duration::from_secs(SECONDS))?;
    hello.stop()
}

/// A file in, out, listed and verified.
fn files(master: &str, folder: &Path) -> Result<()> {
    note("files");
    let (file, back) = (folder.join("file"), folder.join("back"));
    fs::write(&file, Rng::new(7).bytes(64 << 20))?;
    let (file, back) = (file.display().to_string(), back.display().to_string());
    catstore(master, &["put-file", "film", &file])?;
    for _ in 0..4 {
        catstore(master, &["get", "film", "-o", &back])?;
        fs::remove_file(&back)?;
    }
    catstore(master, &["list", "--limit", "5000"])?;
    catstore(master, &["verify"])
}

/// Two more members, so that writes and reads go through a group of three; a second group, to which slots move, and
/// back.
fn groups(cluster: &Cluster) -> Result<Vec<Node>> {
    note("groups");
    let master = cluster.master.address();
    let mut nodes = vec![cluster.join("second", &["--clone", "0"]), cluster.join("third", &["--clone", "0"])];
    bench(&master, &["--reads", "20"])?;
    nodes.push(cluster.join("founder", &[]));
    catstore(&master, &["rebalance"])?;
    bench(&master, &["--reads", "50"])?;
    // It is called after its founder, who came after three others.
    catstore(&master, &["drain", "--group", "3"])?;
    bench(&master, &["--reads", "50"])?;
    Ok(nodes)
}

fn bench(master: &str, load: &[&str]) -> Result<()> {
    note(&format!("catstore bench {}", load.join(" ")));
    let seconds = SECONDS.to_string();
    let mut words = vec!["bench", "--json", "--seconds", &seconds];
    if !load.contains(&"--keys") {
        words.extend(["--keys", KEYS]);
    }
    words.extend(load);
    catstore(master, &words)
}

fn catstore(master: &str, words: &[&str]) -> Result<()> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_catstore"));
    command.args(words).args(["--master", master]).stdout(Stdio::null());
    match command.status()?.success() {
        true => Ok(()),
        false => Err(format!("catstore {} failed", words.join(" ")).into()),
    }
}
