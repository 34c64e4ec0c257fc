//! `catstore du` and `GET /usage` agree with a model, and with the sizes of the databases.

use catstore_client::api::{JsonBytes, KeyType, LARGEST_KEYS, Usage, UsageEntry, UsagePage};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tenants::{ADMIN, DATABASE_WRITER, TenantCluster};
use catstore_harness::{Node, TestEnv, slot_counts, wait_until};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Returns keys with many shapes, and the lengths of their values.
fn sample_keys() -> BTreeMap<Vec<u8>, usize> {
    let starts: [&[u8]; 7] = [b"", b"a", b"a:", b"a/", b"a::", b"\xff\xff/", b"\0:"];
    let mut keys = BTreeMap::from([(b"a:".to_vec(), 1)]);
    for index in 0..140 {
        let rest = if index % 3 == 0 { format!("{}:{index}", index % 5) } else { index.to_string() };
        keys.insert([starts[index % starts.len()], rest.as_bytes()].concat(), index * 37 % 101);
    }
    keys
}

/// Adds up the sample keys that start with `prefix` and end with `suffix`.
fn model(prefix: &str, suffix: &str) -> Usage {
    let mut usage: Usage = Usage::default();
    let mut prefixes = BTreeMap::new();
    for (key, length) in sample_keys() {
        if !key.starts_with(prefix.as_bytes()) || !key.ends_with(suffix.as_bytes()) {
            continue;
        }
        let bytes = (key.len() + length) as u64;
        usage.keys += 1;
        usage.bytes += bytes;
        if let Some(end) = (prefix.len()..key.len()).find(|index| b":/".contains(&key[*index])) {
            let name = key[..=end].to_vec();
            let empty = UsageEntry { name: JsonBytes(name.clone()), key_type: None, keys: 0, bytes: 0 };
            let entry = prefixes.entry(name).or_insert(empty);
            entry.keys += 1;
            entry.bytes += bytes;
        }
        usage.largest.push(UsageEntry {
            name: JsonBytes(key),
            key_type: Some(KeyType::String),
            keys: 1,
            bytes,
        });
    }
    usage.entries = prefixes.into_values().collect();
    usage.largest.sort_by_key(|entry| Reverse(entry.bytes));
    usage.largest.truncate(LARGEST_KEYS);
    usage
}

/// Adds up pages that are so short that the groups stop at different keys.
fn read_in_steps(node: &Node, query: &str) -> Usage {
    let mut usage = Usage::default();
    let mut cursor = String::new();
    loop {
        let reply = node.get(&format!("/usage?limit=4&{query}{cursor}")).assert_status(200);
        let page: UsagePage = serde_json::from_value(reply.json()).unwrap();
        usage.merge(page.usage);
        let Some(after) = page.after else { return usage };
        cursor = "&after=".to_owned();
        cursor.extend(after.0.iter().map(|byte| format!("%{byte:02x}")));
    }
}

#[test]
#[ignore = "make test-all"]
fn every_key_is_counted_once_while_a_group_is_added() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    let mut redis = Redis::connect(first.port).unwrap();
    for (key, length) in sample_keys() {
        assert_eq!(redis.call(&[b"SET".to_vec(), key, vec![b'x'; length]]), Value::ok());
    }
    redis.pipeline(&[
        "SELECT 7",
        "HSET a:hash f v",
        "RPUSH a:list x y",
        "XADD log * f v",
        "SETBIT bits 99999 1",
    ]);

    let second = env.join_new_group(&first, &[]);
    wait_until("both groups own slots", || {
        assert_eq!(read_in_steps(&first, ""), model("", ""));
        (slot_counts(first.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    for (prefix, suffix) in [("", ""), ("a", ""), ("a:", ""), ("", "1"), ("missing", "")] {
        assert_eq!(
            read_in_steps(&second, &format!("prefix={prefix}&pattern=*{suffix}")),
            model(prefix, suffix)
        );
    }
    let listed = read_in_steps(&second, "keys=true");
    assert_eq!(listed.entries.iter().map(|entry| entry.bytes).sum::<u64>(), model("", "").bytes);

    let du = |args: &[&str]| -> Usage {
        let output = env.run_at(&first, &[&["du", "--json"], args].concat());
        serde_json::from_value(output.assert_exit(0).json()).unwrap()
    };
    let mut expected = model("", "");
    expected.entries.sort_by_key(|entry| Reverse(entry.bytes));
    expected.entries.truncate(3);
    assert_eq!(du(&["--limit", "3"]), expected);
    assert_eq!(du(&["--db", "7", "--type", "hash"]).keys, 1);
    for number in [0, 7] {
        let usage = du(&["--db", &number.to_string()]);
        wait_until("the status has the same size", || {
            let status = env.status(&first);
            let database =
                status["databases"].as_array()?.iter().find(|database| database["number"] == number)?;
            (database["keys"] == usage.keys && database["bytes"] == usage.bytes).then_some(())
        });
    }
    // The stored form of a prefix does not lead into another database.
    assert_eq!(read_in_steps(&first, "prefix=%ff%db").keys, 0);
    first.get("/usage?type=cat").assert_problem(400, "bad_request");
}

#[test]
fn database_token_counts_only_its_own_keys() {
    let cluster = TenantCluster::start(1);
    let gateway = cluster.gateway();
    for key in ["t", "t/1?db=1", "u/1"] {
        ADMIN.put(gateway, &format!("/kv/{key}"), b"x").assert_status(201);
    }
    let page = DATABASE_WRITER.get(gateway, "/usage?keys=true").json();
    assert!(page["keys"] == 1 && page["entries"][0]["name"] == "t/", "{page}");
    assert_eq!(DATABASE_WRITER.get(gateway, "/usage?pattern=u*").json()["keys"], 0);
    DATABASE_WRITER.get(gateway, "/usage?db=2").assert_problem(403, "forbidden");
}
