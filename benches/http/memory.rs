//! Resident memory and time to the first answer, empty and with many keys.

use crate::report::Report;
use crate::shared::cluster::{Cluster, first_start};
use crate::shared::common::{Node, anon_rss_bytes, rss_bytes};
use crate::shared::load::Data;
use crate::shared::{Measure, Result, VALUE, note};
use std::path::Path;
use std::time::Duration;

/// Starts that are timed; the median counts.
const STARTS: usize = 5;

pub fn measure(measure: &Measure, folder: &Path, report: &mut Report) -> Result<()> {
    note("starting on empty folders");
    for number in 0..STARTS {
        report.first_start.push(first_start(&folder.join(number.to_string())));
    }
    let mut cluster = Cluster::start(folder);
    // Idle means that threads have settled, not that nothing was ever done.
    std::thread::sleep(Duration::from_secs(3));
    report.idle = memory(&cluster.worker);
    report.idle_master = memory(&cluster.master);
    note(&format!("loading {} keys", measure.many));
    Data { keys: measure.many, size: VALUE }.load(&cluster.worker);
    report.loaded = memory(&cluster.worker);
    note("starting with them");
    for _ in 0..STARTS {
        report.start_loaded.push(cluster.restart_worker());
    }
    std::thread::sleep(Duration::from_secs(3));
    report.restarted = memory(&cluster.worker);
    cluster.stop();
    Ok(())
}

/// All of it, and the part that is not backed by files, in MiB.
fn memory(node: &Node) -> (f64, f64) {
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    (mebibytes(rss_bytes(node.pid())), mebibytes(anon_rss_bytes(node.pid())))
}
