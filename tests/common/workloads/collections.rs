//! Sample keys of every type, and helpers for comparing their contents between servers.

use crate::redis_client::{Redis, Value};

/// The number of elements in each large sample collection, enough to span several pages.
pub const LARGE_LEN: usize = 2500;

/// Creates the sample keys and returns their names.
pub fn create_samples(redis: &mut Redis) -> Vec<&'static str> {
    let mut commands: Vec<String> = [
        "SET string happy",
        "SET expiring x EX 3600",
        "SETBIT bitmap 72000000 1",
        "SETRANGE bitmap 70000 middle",
        "HSET hash name Tom age 3",
        "EXPIRE hash 3600",
        "RPUSH list a b a",
        "SADD set 1 2 x",
        "ZADD zset -inf low 0.1 tenth 1e300 huge 9007199254740991 exact inf high",
        "XADD stream 1-1 f v f w",
        "XADD stream 2-0 f v",
        "XADD stream 3-0 f v",
        "XADD stream 4-0 f v",
        "XGROUP CREATE stream workers 0",
        "XGROUP CREATE stream late $",
        "XGROUP CREATECONSUMER stream late idle",
        "XREADGROUP GROUP workers ann COUNT 2 STREAMS stream >",
        "XREADGROUP GROUP workers bob COUNT 1 STREAMS stream >",
        "XCLAIM stream workers bob 0 1-1 IDLE 600000 RETRYCOUNT 7",
        // 2-0 stays pending, and the last ID stays 4-0.
        "XDEL stream 2-0 4-0",
        "XGROUP CREATE empty-stream g $ MKSTREAM",
    ]
    .map(str::to_owned)
    .into();
    for start in (0..LARGE_LEN).step_by(100) {
        let join =
            |element: fn(usize) -> String| (start..start + 100).map(element).collect::<Vec<_>>().join(" ");
        commands.push(format!("HSET large-hash {}", join(|n| format!("f{n} {n:0500}"))));
        commands.push(format!("RPUSH large-list {}", join(|n| format!("{n:02000}"))));
        commands.push(format!("SADD large-set {}", join(|n| format!("m{n}"))));
        // The members differ only after a long prefix.
        commands.push(format!("ZADD large-zset {}", join(|n| format!("{} {n:01100}", n / 2000))));
    }
    commands.extend((1..=LARGE_LEN).map(|n| format!("XADD large-stream {n}-0 n {n:0500}")));
    commands.push("XGROUP CREATE large-stream g 0".to_owned());
    commands.push("XREADGROUP GROUP g ann COUNT 1200 STREAMS large-stream >".to_owned());
    commands.push("EXPIRE large-list 3600".to_owned());
    for chunk in commands.chunks(20) {
        let replies = redis.pipeline(chunk);
        assert!(
            !replies.iter().any(|reply| matches!(reply, Value::Error(_))),
            "{:.300}",
            format!("{replies:?}")
        );
    }
    redis.call(&[&b"HSET"[..], b"hash", b"\xff\0", b"\xfe\n"]);
    redis.call(&["RPUSH", "list", ""]);
    // These fail on Redis 7.0.
    redis.pipeline(&["HEXPIRE hash 1800 FIELDS 1 age", "HEXPIRE large-hash 7200 FIELDS 3 f7 f70 f700"]);
    let small = ["string", "expiring", "bitmap", "hash", "list", "set", "zset", "stream", "empty-stream"];
    [&small[..], &["large-hash", "large-list", "large-set", "large-zset", "large-stream"]].concat()
}

/// How closely two keys must agree.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Likeness {
    /// Times may differ by a minute.
    Copy,
    /// Times may differ by this many milliseconds.
    Within(u64),
    /// Also ignores the statistics of consumer groups, which Redis does not send to its replicas.
    Replica,
}

/// Asserts that `keys` have the same contents on both servers.
#[track_caller]
pub fn assert_same_keys(expected: &mut Redis, actual: &mut Redis, keys: &[&str]) {
    assert_alike(expected, actual, keys, Likeness::Copy);
}

#[track_caller]
pub fn assert_alike(expected: &mut Redis, actual: &mut Redis, keys: &[&str], likeness: Likeness) {
    let tolerance_ms = if let Likeness::Within(ms) = likeness { ms } else { 60_000 };
    for key in keys {
        let (expected, expected_times) = describe(expected, key, likeness);
        let (actual, actual_times) = describe(actual, key, likeness);
        let difference = expected.iter().zip(&actual).find(|(a, b)| a != b);
        assert!(expected == actual, "{key} differs: {:.600}", format!("{difference:?}"));
        let is_close = |(a, b): (&i64, &i64)| a == b || *a.min(b) >= 0 && a.abs_diff(*b) < tolerance_ms;
        let is_same = expected_times.len() == actual_times.len()
            && expected_times.iter().zip(&actual_times).all(is_close);
        assert!(
            is_same,
            "the times of {key} differ: {:.600}",
            format!("{expected_times:?}, {actual_times:?}")
        );
    }
}

fn elements(reply: Value) -> Vec<Value> {
    let Value::Array(elements) = reply else { panic!("not an array: {reply:?}") };
    elements
}

/// Returns the values of the named fields in an `XINFO` reply.
fn fields(reply: Value, names: &[&str]) -> Vec<Value> {
    let pairs = elements(reply);
    let value = |name: &&str| {
        pairs.chunks(2).find(|pair| pair[0] == Value::Bulk((*name).into())).expect("the field exists")[1]
            .clone()
    };
    names.iter().map(value).collect()
}

/// Returns the contents of `key`, and its TTLs and idle times in milliseconds.
fn describe(redis: &mut Redis, key: &str, likeness: Likeness) -> (Vec<Value>, Vec<i64>) {
    let (Value::Simple(key_type), Value::Integer(ttl)) =
        (redis.call(&["TYPE", key]), redis.call(&["PTTL", key]))
    else {
        panic!()
    };
    let mut times = vec![ttl];
    if key_type == "hash" {
        times.extend(field_ttls(redis, key));
    }
    let mut query = |command: &str| redis.query(&command.replace("KEY", key)).expect("the connection works");
    let sorted = |reply: Value, width: usize| {
        let mut groups: Vec<Value> =
            elements(reply).chunks(width).map(|group| Value::Array(group.to_vec())).collect();
        groups.sort();
        groups
    };
    let mut values = vec![Value::Simple(key_type.clone())];
    match key_type.as_str() {
        "string" => values.push(match query("GET KEY") {
            // A HyperLogLog has several encodings.
            Value::Bulk(bytes) if bytes.starts_with(b"HYLL") => query("PFCOUNT KEY"),
            value => value,
        }),
        "hash" => values.extend(sorted(query("HGETALL KEY"), 2)),
        "set" => values.extend(sorted(query("SMEMBERS KEY"), 1)),
        "list" => values.extend(elements(query("LRANGE KEY 0 -1"))),
        "zset" => {
            // Since Redis 7.2, a score is printed with as few digits as identify it.
            for pair in elements(query("ZRANGE KEY 0 -1 WITHSCORES")).chunks(2) {
                let Value::Bulk(score) = &pair[1] else { panic!() };
                let score: f64 = str::from_utf8(score).unwrap().parse().unwrap();
                values.extend([pair[0].clone(), Value::Simple(score.to_string())]);
            }
        }
        "stream" => {
            values.extend(fields(
                query("XINFO STREAM KEY"),
                &["last-generated-id", "entries-added", "max-deleted-entry-id"],
            ));
            values.extend(elements(query("XRANGE KEY - +")));
            for group in elements(query("XINFO GROUPS KEY")) {
                let has_statistics = likeness != Likeness::Replica;
                let mut group = fields(group, &["name", "last-delivered-id", "consumers", "entries-read"]);
                group.truncate(if has_statistics { 4 } else { 2 });
                let Value::Bulk(name) = &group[0] else { panic!() };
                for pending in
                    elements(query(&format!("XPENDING KEY {} - + 10000", String::from_utf8_lossy(name))))
                {
                    let mut columns = elements(pending);
                    let Value::Integer(idle_ms) = columns.remove(2) else { panic!() };
                    times.extend(has_statistics.then_some(idle_ms));
                    columns.truncate(if has_statistics { 3 } else { 2 });
                    values.push(Value::Array(columns));
                }
                values.extend(group);
            }
        }
        other => panic!("{key} has type {other}"),
    }
    (values, times)
}

/// Returns the TTL of each field, in the order of their names.
fn field_ttls(redis: &mut Redis, key: &str) -> Vec<i64> {
    let mut fields = elements(redis.call(&["HKEYS", key]));
    fields.sort();
    let mut command = ["HPTTL", key, "FIELDS", &fields.len().to_string()].map(Vec::from).to_vec();
    command.extend(
        fields.iter().map(|field| if let Value::Bulk(name) = field { name.clone() } else { panic!() }),
    );
    match redis.call(&command) {
        Value::Array(ttls) => ttls.iter().map(|ttl| ttl.text().parse().unwrap()).collect(),
        // Redis 7.0 has no field TTLs.
        _ => vec![-1; fields.len()],
    }
}
