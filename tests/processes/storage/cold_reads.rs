//! Requests whose data is not in memory wait for the disk in advance, and still see the right values.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, list_files};
use rustix::fs::{Advice, fadvise};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use std::fs::File;
use std::io::IoSliceMut;
use std::path::Path;

const KEYS: usize = 4000;
const CLIENTS: usize = 4;

/// Odd keys have values that are large enough for the value log.
fn value(key: usize, round: usize) -> String {
    format!("{key:04}/{round}:").repeat(if key % 2 == 1 { 300 } else { 20 })
}

fn evict(dir: &Path) {
    for file in list_files(dir).iter().filter_map(|path| File::open(path).ok()) {
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
    }
}

/// Returns whether the file system of `dir` can evict a file and report that it is not cached. tmpfs cannot.
fn can_miss(dir: &Path) -> bool {
    let file = tempfile::tempfile_in(dir).unwrap();
    rustix::io::write(&file, &[1; 4096]).unwrap();
    file.sync_all().unwrap();
    fadvise(&file, 0, None, Advice::DontNeed).unwrap();
    preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT) == Err(Errno::AGAIN)
}

#[test]
#[ignore = "make test-all"]
fn reads_and_writes_are_correct_while_the_page_cache_is_evicted() {
    let mut cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let load: Vec<_> = (0..KEYS).map(|key| format!("SET {key:04} {}", value(key, 0))).collect();
    load.chunks(100).for_each(|chunk| assert!(redis.pipeline(chunk).iter().all(|ok| *ok == Value::ok())));

    for (round, port) in [cluster.server.port, cluster.gateway().port].into_iter().enumerate() {
        // A restart empties the row cache.
        cluster.server.stop();
        cluster.server.restart();
        cluster.server.assert_value("0000", value(0, round));
        let data = &cluster.server.worker_dir();
        let client = |number: usize| {
            let mut redis = Redis::connect(port).unwrap();
            let old = |key: usize| Value::Bulk(value(key, round).into_bytes());
            for key in (0..KEYS).step_by(4).skip(number).step_by(CLIENTS) {
                if key % 50 == 0 {
                    evict(data);
                }
                let set = |key: usize| format!("SET {key:04} {} GET", value(key, round + 1));
                assert_eq!(redis.query(&format!("GET {:04}", key + 1)).unwrap(), old(key + 1));
                assert_eq!(redis.query(&set(key)).unwrap(), old(key));
                let many = format!("MGET {:04} {:04}", key + 2, key + 3);
                let replies = redis.pipeline(&[many, set(key + 1), set(key + 2), set(key + 3)]);
                let both = Value::Array(vec![old(key + 2), old(key + 3)]);
                assert_eq!(replies, [both, old(key + 1), old(key + 2), old(key + 3)]);
            }
        };
        std::thread::scope(|scope| {
            for number in 0..CLIENTS {
                scope.spawn(move || client(number));
            }
        });
        let metrics = cluster.server.get("/metrics").text();
        let waits = metrics.lines().find_map(|line| line.strip_prefix("catstore_disk_waits_total "));
        assert!(waits.unwrap() != "0" || !can_miss(data), "no request waited for the disk in advance");
        assert!(!cluster.server.log().contains("ERROR"), "{}", cluster.server.log());
    }
}
