//! Keys of the greatest length, with every byte value, work wherever keys go. A longer one is missing.

use super::{Repository, moment};
use catstore_client::{Client, MAX_KEY_LEN};
use catstore_harness::http_client::percent_encode;
use catstore_harness::moves::move_database;
use catstore_harness::node_process::kv;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::watcher::EventStream;
use catstore_harness::{Cluster, wait_until};

const KEYS: usize = 40;

/// The first key is the longest in a URL. The others differ only at their ends.
fn key(number: usize) -> Vec<u8> {
    let mut key: Vec<u8> = (0..=255).cycle().take(MAX_KEY_LEN).collect();
    if number == 0 {
        key.fill(0x80);
    }
    key[MAX_KEY_LEN - 2..].copy_from_slice(&(number as u16).to_be_bytes());
    key
}

fn connect(cluster: &Cluster, database: u8) -> Redis {
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.call(&["SELECT", &database.to_string()]);
    redis
}

/// Sends `command`, with `key` in place of each `K`.
fn call(redis: &mut Redis, command: &str, key: &[u8]) -> Value {
    let words: Vec<&[u8]> =
        command.split(' ').map(|word| if word == "K" { key } else { word.as_bytes() }).collect();
    redis.call(&words)
}

/// Creates keys of every type. The largest take a staging key when they are restored.
fn fill(redis: &mut Redis) {
    let large = format!("SET K {}", "v".repeat(3 << 20));
    let commands = [
        &large,
        "SET K v EX 9000",
        "HSET K f v",
        "RPUSH K a b",
        "SADD K a",
        "ZADD K 1 a",
        "XADD K 1-1 f v",
        "SETBIT K 90000000 1",
    ];
    for number in 0..KEYS {
        let command = commands.get(number).unwrap_or(&commands[1 + number % 6]);
        assert!(!matches!(call(redis, command, &key(number)), Value::Error(_)));
    }
}

/// Returns the keys in the order of a scan over HTTP, each with its value.
fn contents(cluster: &Cluster, database: u8) -> Vec<(Vec<u8>, Value)> {
    let client = Client::connect(&cluster.server.address()).unwrap().database(database).unwrap();
    let mut redis = connect(cluster, database);
    let keys = client.scan("").map(|listed| listed.unwrap().key.0);
    keys.map(|key| (key.clone(), call(&mut redis, "DUMP K", &key))).collect()
}

#[test]
#[ignore = "make test-all"]
fn longest_keys_pass_through_every_copy() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    for database in [0, 1] {
        fill(&mut connect(&cluster, database));
    }
    let expected = [0, 1].map(|database| contents(&cluster, database));
    assert_eq!(expected[0].len() + expected[1].len(), 2 * KEYS);
    let assert_intact = |cluster: &Cluster, step: &str| {
        assert!([0, 1].map(|database| contents(cluster, database)) == expected, "{step}");
    };

    // An undo, and a move.
    let before = moment();
    connect(&cluster, 1).query("FLUSHDB").unwrap();
    for number in 0..KEYS {
        call(&mut connect(&cluster, 0), "DEL K", &key(number));
    }
    let after = moment();
    repository.catch_up();
    for database in ["0", "1"] {
        cluster.run(&["undo", "--db", database, "--from", &before, "--to", &after, "--yes"]).assert_exit(0);
    }
    assert_intact(&cluster, "undo");
    let other = cluster.add_group();
    move_database(&cluster.env, &cluster.server.address(), &[&cluster.server], 1, other.index() as u32);
    assert_intact(&cluster, "move");
    cluster.run(&["verify"]).assert_exit(0);

    // The repository, an archive and an RDB file.
    cluster.run(&["backup", "keys.tar"]).assert_exit(0);
    cluster.run(&["export", "keys.rdb"]).assert_exit(0);
    let [archive, export] =
        ["cwd/keys.tar", "cwd/keys.rdb"].map(|name| cluster.env.path(name).display().to_string());
    for command in [
        &["restore", &repository.location, "--at", &before][..],
        &["restore", &archive],
        &["import", &export],
    ] {
        let target = Cluster::start();
        target.run(command).assert_exit(0);
        assert_intact(&target, command[1]);
    }
}

#[test]
#[ignore = "make test-all"]
fn longest_keys_are_listed_watched_expired_and_evicted() {
    let cluster = Cluster::start();
    let mut redis = connect(&cluster, 1);
    let mut watch = EventStream::open(cluster.server.port, &format!("db=1&key={}", percent_encode(key(0))));
    for number in 0..600 {
        call(&mut redis, "SET K v PX 1000", &key(number));
    }
    for name in ["put", "expire"] {
        while watch.next_event().name != name {}
    }
    wait_until("the keys have expired", || {
        (redis.query("DBSIZE").unwrap() == Value::Integer(0)).then_some(())
    });

    // Each page of a listing continues after a long key, even below a long prefix.
    for number in 1..200 {
        call(&mut redis, "SET K v", &key(number));
    }
    let client = Client::connect(&cluster.server.address()).unwrap().database(1).unwrap();
    assert_eq!(client.scan(&key(1)[..MAX_KEY_LEN - 2]).map(Result::unwrap).count(), 199);
    let mut cursor = "0".to_owned();
    let mut scanned = 0;
    while cursor != "0" || scanned == 0 {
        let Value::Array(page) = redis.call(&["SCAN", &cursor]) else { panic!("not a page") };
        let [next, Value::Array(keys)] = &page[..] else { panic!("not a page") };
        cursor = next.text();
        scanned += keys.len();
    }
    assert_eq!(scanned, 199);
    assert_eq!(cluster.run(&["du", "--db", "1", "--json"]).assert_exit(0).json()["keys"], 199);
    call(&mut redis, "SET K v", &key(0));
    cluster.run(&["du", "--db", "1"]).assert_exit(0);
    assert_eq!(client.delete_prefix(&key(1)[..MAX_KEY_LEN - 2]).unwrap(), 199);

    cluster.run(&["database", "set", "1", "--max-size", "1MiB", "--evict", "--yes"]).assert_exit(0);
    for number in 200..600 {
        assert_eq!(call(&mut redis, "SET K v", &key(number)), Value::ok());
    }
    wait_until("the cache fits its limit", || {
        matches!(redis.query("DBSIZE").unwrap(), Value::Integer(1..64)).then_some(())
    });
}

#[test]
fn longer_key_is_missing_and_cannot_be_created() {
    let cluster = Cluster::start();
    for database in [0, 1] {
        let mut redis = connect(&cluster, database);
        call(&mut redis, "SET K v", &key(1));
        redis.query("SET short v").unwrap();
        for extra in [1, 300_000] {
            let longer = [key(1), vec![b'x'; extra]].concat();
            for command in [
                "EXISTS K",
                "DEL K",
                "EXPIRE K 1",
                "HLEN K",
                "LPUSHX K a",
                "EVAL return(redis.call('exists',KEYS[1])) 1 K",
            ] {
                assert_eq!(call(&mut redis, command, &longer), Value::Integer(0), "{command}");
            }
            for command in [
                "SET K v",
                "MSET short changed K v",
                "RENAME short K",
                "SADD K a",
                "EVAL redis.call('del','short')redis.pcall('incr',KEYS[1]) 1 K",
            ] {
                call(&mut redis, command, &longer).assert_error("16384 bytes");
            }
        }
        assert_eq!(redis.query("GET short").unwrap().text(), "v");
    }
    let path = kv("k".repeat(MAX_KEY_LEN + 1));
    cluster.server.get(&path).assert_status(404);
    cluster.server.request("PUT", &path, &[], Some(b"v")).assert_problem(400, "key_too_long");
}
