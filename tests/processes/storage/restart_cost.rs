//! Restart cost does not depend on the stale contents of a recycled log segment.

use catstore_harness::{Cluster, Node, Session, list_files};
use std::path::PathBuf;

/// Returns the newest log segment, and whether a spare file is waiting to be recycled.
fn segments(node: &Node) -> (PathBuf, bool) {
    let mut files = list_files(&node.worker_dir().join("log"));
    let has_spare = files.iter().any(|file| file.ends_with("spare-0") || file.ends_with("spare-1"));
    files.retain(|file| file.extension().is_some_and(|extension| extension == "log"));
    (files.pop().expect("a segment"), has_spare)
}

pub fn bytes_read(node: &Node) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).expect("rchar")
}

#[test]
#[ignore = "make test-all"]
fn stale_values_that_look_like_frame_headers_are_read_once() {
    let mut cluster = Cluster::start();
    let worker = &mut cluster.server;
    // At any alignment, these bytes decode to a plausible frame length: 65,793 bytes or about 16 MiB.
    let value: Vec<u8> = [1, 1, 1, 0].repeat(1 << 18);
    let mut session = Session::new(worker.port);
    let recycled = (0..2000).any(|_| {
        let (before, had_spare) = segments(worker);
        assert!(session.request("PUT", "/kv/key", &[], Some(&value)).status < 300);
        let (newest, _) = segments(worker);
        had_spare && newest != before && newest.metadata().unwrap().len() > 32 << 20
    });
    assert!(recycled, "no segment was recycled");
    worker.stop();

    let on_disk: u64 =
        list_files(&worker.worker_dir()).iter().map(|file| file.metadata().unwrap().len()).sum();
    worker.restart();
    worker.assert_value("key", &value);
    let read = bytes_read(worker);
    assert!(read < 2 * on_disk, "the restart read {read} bytes, but only {on_disk} are on disk");
}
