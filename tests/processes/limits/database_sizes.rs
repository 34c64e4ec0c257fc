//! A full database and a busy cache do not affect the other databases of their group.

use catstore_harness::fleet::worker_status;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, list_files, wait_until};

const MIB: u64 = 1 << 20;
const CACHE_BYTES: u64 = 24 * MIB;

/// Creates a database, and returns its number and a connection to it.
fn create(cluster: &Cluster, arguments: &[&str]) -> (u64, Redis) {
    let created = cluster.run(&[&["database", "create", "--json"], arguments].concat()).assert_exit(0).json();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    assert_eq!(redis.call(&["SELECT", &created["number"].to_string()]), Value::ok());
    (created["number"].as_u64().unwrap(), redis)
}

#[test]
#[ignore = "make test-all"]
fn queue_works_next_to_a_full_database_and_a_busy_cache() {
    let cluster = Cluster::start_with(&["--watch-history", "1s"]);
    let (shop_number, mut shop) = create(&cluster, &["shop", "--max-size", "1MiB"]);
    let (cache_number, mut cache) = create(&cluster, &["pages", "--max-size", "24MiB", "--evict"]);
    let (_, mut queue) = create(&cluster, &["jobs"]);
    let reported = |number: u64, field: &str| {
        let status = worker_status(&cluster.server);
        let mut databases = status["databases"].as_array().unwrap().iter();
        databases.find(|database| database["number"] == number).unwrap()[field].as_u64().unwrap()
    };
    let mut events = Redis::connect(cluster.server.port).unwrap();
    assert_eq!(events.call(&["CONFIG", "SET", "notify-keyspace-events", "Ee"]), Value::ok());
    events.call(&["SUBSCRIBE", &format!("__keyevent@{cache_number}__:evicted")]);

    let value = "v".repeat(MIB as usize / 2);
    assert_eq!(shop.call(&["SET", "first", &value]), Value::ok());
    assert_eq!(shop.call(&["SET", "crossing", &value]), Value::ok());
    let path = format!("/kv/second?db={shop_number}");
    cluster.server.request("PUT", &path, &[], Some(value.as_bytes())).assert_problem(507, "database_full");
    assert_eq!(cache.call(&["SET", "hot", "1"]), Value::ok());
    let pages = 10 * CACHE_BYTES / value.len() as u64;
    for page in 0..pages {
        assert_eq!(cache.call(&["SET", &format!("page{page}"), &value]), Value::ok());
        assert_eq!(cache.call(&["GET", "hot"]).text(), "1");
        if page % 10 == 0 {
            shop.call(&["COPY", "first", "second"]).assert_error("`catstore database set shop --max-size");
            assert_eq!(queue.pipeline(&["LPUSH jobs job", "RPOP jobs"])[1].text(), "job");
            assert!(reported(cache_number, "bytes") <= CACHE_BYTES + MIB);
        }
    }
    assert!(events.read().unwrap().text().contains(":evicted page"));
    assert_eq!(reported(shop_number, "keys"), 2);
    wait_until("the cache is within its limit", || {
        (reported(cache_number, "bytes") <= CACHE_BYTES).then_some(())
    });
    let keys = reported(cache_number, "keys");
    assert_eq!(reported(cache_number, "evicted_keys"), 1 + pages - keys);

    cache.call(&["SET", "huge", &value.repeat(50)]).assert_error("OOM");
    assert_eq!(reported(cache_number, "keys"), keys);
    wait_until("the disk is within the documented bound", || {
        let files = list_files(&cluster.server.worker_dir());
        let bytes: u64 = files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        (bytes <= 2 * (CACHE_BYTES + MIB) + 128 * MIB).then_some(())
    });
}
