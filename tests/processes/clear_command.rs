//! "Clear takes an hour, and the disk stays full." Clear answers at once however much there is, the disk space comes
//! back, a crash brings nothing back, and versions go on, so that no old ETag ever fits a new value.

use crate::common::{Cluster, Rng, fill, list_files, listed_keys, wait_until};
use std::time::{Duration, Instant};

#[test]
fn clear_is_instant_for_good_and_gives_the_space_back() {
    let mut cluster = Cluster::start();
    let mut dice = Rng::new(7);
    for number in 0..20 {
        cluster.worker.put(format!("large {number}"), dice.bytes(1 << 20));
    }
    fill(&cluster.worker, 200, 100);
    let last = cluster.worker.put("last", "x").version();
    let data = cluster.worker.data.clone();
    // A dead file of the log may stay, to be written again.
    let used = || -> u64 {
        let files = list_files(&data)
            .into_iter()
            .filter(|file| !file.ends_with("spare-0") && !file.ends_with("spare-1"));
        files.filter_map(|file| Some(std::fs::metadata(file).ok()?.len())).sum()
    };
    let full = used();
    assert!(full > 20 << 20, "20 MiB of values are {full} bytes on disk");
    let start = Instant::now();
    let said = cluster.worker.get("/clear/0").assert_status(200).text();
    assert!(said.contains("20021"), "how many? {said}");
    // Much less is the promise; the rest is for a loaded machine.
    assert!(start.elapsed() < Duration::from_secs(10), "clear took {:?}", start.elapsed());
    assert!(cluster.worker.put("new", "x").version() > last);
    wait_until("the disk space is back", || (used() < full / 4).then_some(()));
    cluster.worker.get("/clear/0").assert_status(200);
    for round in 0..4 {
        // Killed right after it, with and without a write in between.
        let kept: &[&str] = if round % 2 == 0 { &["kept"] } else { &[] };
        kept.iter().for_each(|key| assert!(cluster.worker.put(key, "x").version() > last));
        cluster.worker.kill_and_restart();
        assert_eq!(listed_keys(&cluster.worker.get("/kv").assert_status(200).json()), kept, "round {round}");
        assert!(cluster.worker.put("again", "x").version() > last, "round {round}");
        cluster.worker.get("/clear/0").assert_status(200);
    }
}
