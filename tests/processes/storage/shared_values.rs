//! `COPY` shares a value between keys. Garbage collection must still reclaim space, and must not duplicate
//! the shared value.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, list_files, wait_until};

const MIB: usize = 1 << 20;

#[test]
#[ignore = "make test-all"]
fn shared_value_is_counted_and_relocated_once() {
    let cluster = Cluster::start_with(&["--watch-history", "2s"]);
    let worker = &cluster.server;
    let mut redis = Redis::connect(worker.port).unwrap();
    let shared = "s".repeat(MIB);
    let garbage = "g".repeat(MIB);
    assert_eq!(redis.call(&["SET", "shared", &shared]), Value::ok());
    let copies: Vec<String> = (0..500).map(|number| format!("COPY shared copy{number}")).collect();
    assert_eq!(redis.transaction(&copies), Value::Array(vec![Value::Integer(1); 500]));

    // The small values keep every file in use, so space can only be reclaimed by relocation.
    for number in 0..200 {
        assert_eq!(redis.call(&["SET", &format!("garbage{number}"), &garbage]), Value::ok());
        assert_eq!(redis.call(&["SET", &format!("kept{number}"), &shared[..20_000]]), Value::ok());
    }
    redis.pipeline(&(0..200).map(|number| format!("DEL garbage{number}")).collect::<Vec<_>>());
    wait_until("the garbage is collected", || {
        // Up to two empty log segments are kept for reuse.
        let mut files = list_files(&worker.worker_dir());
        files.retain(|file| !file.file_name().unwrap().to_string_lossy().starts_with("spare-"));
        let size: u64 = files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        (size < 150 * MIB as u64).then_some(())
    });
    for key in ["shared", "copy0", "copy499"] {
        worker.assert_value(key, &shared);
    }
}
