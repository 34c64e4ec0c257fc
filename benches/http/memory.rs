//! Resident memory and time to the first response, with an empty and a large data set.

use crate::report::Report;
use crate::shared::cluster::{Cluster, first_start};
use crate::shared::common::{Node, anon_rss_bytes, rss_bytes};
use crate::shared::dataset::Dataset;
use crate::shared::{Config, Result, VALUE_SIZE, progress};
use std::path::Path;
use std::time::Duration;

/// Number of timed starts. The median is reported.
const STARTS: usize = 5;

pub fn run(config: &Config, dir: &Path, report: &mut Report) -> Result<()> {
    progress("timing starts with empty data directories");
    for number in 0..STARTS {
        report.first_start.push(first_start(&dir.join(number.to_string())));
    }
    let mut cluster = Cluster::start(dir);
    // Let startup work finish before measuring idle memory.
    std::thread::sleep(Duration::from_secs(3));
    report.idle = memory(&cluster.worker);
    report.idle_master = memory(&cluster.master);
    progress(&format!("loading {} keys", config.large_key_count));
    Dataset { keys: config.large_key_count, size: VALUE_SIZE }.load(&cluster.worker);
    report.loaded = memory(&cluster.worker);
    progress("timing restarts with the loaded keys");
    for _ in 0..STARTS {
        report.start_loaded.push(cluster.restart_worker());
    }
    std::thread::sleep(Duration::from_secs(3));
    report.restarted = memory(&cluster.worker);
    cluster.stop();
    Ok(())
}

/// Returns the total and the anonymous resident memory in MiB.
fn memory(node: &Node) -> (f64, f64) {
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    (mebibytes(rss_bytes(node.pid())), mebibytes(anon_rss_bytes(node.pid())))
}
