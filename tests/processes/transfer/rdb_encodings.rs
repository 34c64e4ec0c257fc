//! An import reads what a real server has written, on both sides of every boundary of its encodings.
//!
//! `make qualify SUITES=import` runs this against each version of Redis and Valkey that the manual names.

use catstore_harness::Cluster;
use catstore_harness::collections::assert_same_keys;
use catstore_harness::redis_client::{Redis, Value, current_redis, servers_to_test, start_redis_server};

/// Where an integer needs another byte in a ziplist, a listpack, an intset or the file itself.
const INTEGER_BITS: [u32; 8] = [0, 7, 12, 15, 23, 31, 53, 63];
/// Where the length of a string, or of the entry around it, needs another byte.
const LENGTHS: [usize; 8] = [4, 20, 63, 126, 252, 4095, 16_380, 65_535];
/// One more element than the header of a ziplist or a listpack can count.
const UNCOUNTED: usize = 65_536;

fn integers() -> Vec<String> {
    let powers = INTEGER_BITS.iter().flat_map(|bits| [1i128 << bits, -1 << bits]);
    let mut all = Vec::from_iter(powers.chain([12]).flat_map(|power| power - 1..=power + 1));
    all.sort_unstable();
    all.dedup();
    all.iter().map(i128::to_string).collect()
}

fn elements() -> Vec<String> {
    let near_numbers = ["007", "+1", "-0", " 1", "1 ", "1.0", "1e3"].map(str::to_owned);
    let strings = LENGTHS.iter().flat_map(|length| length - 4..=length + 4).map(|length| "x".repeat(length));
    integers().into_iter().chain(near_numbers).chain(strings).collect()
}

/// Creates keys whose names start with `prefix`, and returns their names.
fn create_keys(server: &mut Redis, prefix: &str) -> Vec<String> {
    let mut keys = Vec::new();
    let mut add = |command: &str, name: &str, arguments: &[&str]| {
        let key = format!("{prefix}:{name}");
        let reply = server.call(&[&[command, &key], arguments].concat());
        assert!(!matches!(reply, Value::Error(_)), "{key}: {reply:?}");
        keys.push(key);
    };
    for (number, element) in elements().iter().enumerate() {
        add("SET", &format!("string-{number}"), &[element]);
        add("HSET", "hash", &[element, element]);
        add("RPUSH", "list", &[element]);
        add("SADD", "set", &[element]);
        add("SADD", &format!("set-{number}"), &[element, "0"]);
        add("ZADD", "zset", &["1", element]);
        add("XADD", "stream", &[&format!("{number}-{}", u64::MAX >> (number % 64)), element, element]);
    }
    for score in integers().iter().map(String::as_str).chain(["0.1", "1e17", "2.3e-308", "1.7e308", "-inf"]) {
        add("ZADD", "scores", &[score, score]);
    }
    keys.sort();
    keys.dedup();
    keys
}

/// Makes the server pack every collection that it can, or none.
fn set_packing(server: &mut Redis, is_on: bool) {
    let limit = if is_on { "1000000" } else { "0" };
    for setting in [
        "hash-max-ziplist-entries",
        "hash-max-ziplist-value",
        "zset-max-ziplist-entries",
        "zset-max-ziplist-value",
        "set-max-intset-entries",
        "stream-node-max-entries",
    ] {
        assert_eq!(server.call(&["CONFIG", "SET", setting, limit]), Value::ok(), "{setting}");
    }
    // Redis has these since 7.2.
    server.call(&["CONFIG", "SET", "set-max-listpack-entries", limit]);
    server.call(&["CONFIG", "SET", "set-max-listpack-value", limit]);
    server.call(&["CONFIG", "SET", "list-compress-depth", if is_on { "1" } else { "0" }]);
}

#[test]
#[ignore = "make test-all"]
fn elements_at_every_boundary_are_imported() {
    let cluster = Cluster::start();
    let mut target = Redis::connect(cluster.server.port).unwrap();
    for program in servers_to_test().into_iter().chain(current_redis()) {
        let dir = tempfile::tempdir().unwrap();
        let (_server, port) =
            start_redis_server(&cluster.env, &program, &["--dir", dir.path().to_str().unwrap()]);
        let mut source = Redis::connect(port).unwrap();
        let mut keys = create_keys(&mut source, "default");
        for is_packed in [false, true] {
            set_packing(&mut source, is_packed);
            keys.extend(create_keys(&mut source, &format!("packed-{is_packed}")));
        }
        // Each entry takes several elements of the one listpack of this stream.
        source.query("CONFIG SET stream-node-max-bytes 0").unwrap();
        let entries = Vec::from_iter((1..=UNCOUNTED / 3).map(|id| format!("XADD long:stream {id}-0 f v")));
        for chunk in entries.chunks(1000) {
            source.pipeline(chunk);
        }
        keys.push("long:stream".to_owned());

        // Redis 6.2 lacks the statistics of streams that `assert_same_keys` compares.
        let (streams, others): (Vec<&str>, Vec<&str>) =
            keys.iter().map(String::as_str).partition(|key| key.ends_with(":stream"));
        for compression in ["yes", "no"] {
            source.pipeline(&[&format!("CONFIG SET rdbcompression {compression}"), "SAVE"]);
            target.query("FLUSHALL").unwrap();
            let output = cluster.run(&["import", dir.path().join("dump.rdb").to_str().unwrap()]);
            assert_eq!(output.code, 0, "{program}: {:.600}", output.stderr);
            assert_eq!(target.query("DBSIZE").unwrap(), Value::Integer(keys.len() as i64), "{program}");
            assert_same_keys(&mut source, &mut target, &others);
            for key in &streams {
                let range = ["XRANGE", key, "-", "+"];
                assert!(source.call(&range) == target.call(&range), "{program}: {key}");
            }
        }
    }
}
