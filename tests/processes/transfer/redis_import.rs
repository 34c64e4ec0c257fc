//! `catstore import` copies every type from a real Redis server, replaces existing keys, and reports the keys that
//! it cannot copy.

use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value, start_redis_server};
use catstore_harness::{ChildGuard, Cluster, Group, TestEnv, binary, run_command, slot_counts, wait_until};
use std::io::BufReader;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};

const PASSWORD: &str = "top/secret";

/// Starts Redis with a password. Returns its process, its address and a connection.
fn start_redis(env: &TestEnv) -> (ChildGuard, String, Redis) {
    let (server, port) = start_redis_server(env, "redis-server", &["--requirepass", PASSWORD]);
    let mut redis = Redis::connect(port).unwrap();
    assert_eq!(redis.call(&["AUTH", PASSWORD]), Value::ok());
    (server, format!("127.0.0.1:{port}"), redis)
}

fn url(address: &str) -> String {
    format!("redis://:{}@{address}", PASSWORD.replace('/', "%2F"))
}

#[test]
fn imports_every_type_into_two_groups() {
    let env = TestEnv::new();
    let cluster = Cluster::of(env.server(&[]), env);
    let _second = cluster.add_group();
    let (_server, address, mut source) = start_redis(&cluster.env);
    let keys = create_samples(&mut source);
    source.pipeline(&(0..3000).map(|n| format!("SET small{n} {n}")).collect::<Vec<_>>());
    wait_until("the slots are balanced", || {
        (slot_counts(cluster.server.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let mut target = Redis::connect(cluster.server.port).unwrap();
    target.pipeline(&["HSET hash old 1", "RPUSH string old", "SADD large-set old", "EXPIRE large-set 100"]);

    let total = keys.len() + 3000;
    let dry_run = cluster.run(&["import", &url(&address), "--dry-run"]).assert_exit(0).text();
    assert!(dry_run.starts_with(&format!("would import {total} keys")), "{dry_run}");
    assert_eq!(target.query("DBSIZE").unwrap(), Value::Integer(3));

    let imported = cluster.run(&["import", &url(&address)]).assert_exit(0).text();
    assert!(imported.starts_with(&format!("imported {total} keys")), "{imported}");
    assert_same_keys(&mut source, &mut target, &[&keys[..], &["small0", "small2999"]].concat());
    assert_eq!(target.query("DBSIZE").unwrap(), Value::Integer(total as i64), "no staging key remains");
    assert_eq!(
        target.query("SETBIT bitmap 0 0").unwrap(),
        Value::Integer(0),
        "a large string can be modified"
    );

    cluster.run(&["import", &url(&address), "--match", "*list", "--db", "3"]).assert_exit(0);
    assert_eq!(target.pipeline(&["SELECT 3", "DBSIZE"])[1], Value::Integer(2));
    assert_same_keys(&mut source, &mut target, &["list", "large-list"]);
}

#[test]
fn reports_keys_that_cannot_be_imported() {
    let cluster = Cluster::start_with(&["--max-transaction-size", "16MiB"]);
    let (_server, address, mut source) = start_redis(&cluster.env);
    let (too_long, small): (String, Vec<String>) =
        ("x".repeat(17 << 20), (0..2000).map(|n| n.to_string()).collect());
    source.pipeline(&["SELECT 2", "SET good 1", "HSET fine a b"]);
    source.call(&["SET", &too_long[..5000], "long name"]);
    source.call(&["SADD", "bad-set", "a", &too_long]);
    source.call(&[&["RPUSH".to_owned(), "bad-list".to_owned()], &small[..], &[too_long]].concat());
    let mut target = Redis::connect(cluster.server.port).unwrap();
    target.pipeline(&["SELECT 2", "SET bad-list old", "SET bad-set old"]);

    let mut import = cluster.env.command(binary());
    import.args(["import", &format!("redis://{address}/2"), "--master", &cluster.server.address()]);
    import.env("REDISCLI_AUTH", PASSWORD);
    let output = run_command(import, b"").assert_exit(4);
    assert!(output.text().starts_with("imported 2 keys into database 2"), "{}", output.text());
    for text in ["import \"xxx", "import \"bad-set\"", "import \"bad-list\"", "3 keys could not be imported"]
    {
        assert!(output.stderr.contains(text), "{}", output.stderr);
    }
    let old = Value::Array(vec![Value::Bulk("old".into()); 2]);
    assert_eq!(target.pipeline(&["DBSIZE", "MGET bad-list bad-set"]), [Value::Integer(4), old]);

    for (url, code) in [
        (format!("redis://:wrong-secret@{address}"), 4),
        (format!("redis://{address}"), 4),
        (format!("redis://:{PASSWORD}@{address}"), 2),
        (url("127.0.0.1:1"), 3),
    ] {
        let output = cluster.run(&["import", &url]).assert_exit(code);
        assert!(!(output.text() + &output.stderr).contains("secret"), "{}", output.stderr);
        assert_eq!(output.text(), "", "nothing was imported");
    }
}

#[test]
fn large_list_survives_a_leader_failure() {
    let mut group = Group::start(3, &[]);
    let (_server, address, mut source) = start_redis(&group.env);
    let push =
        |start: usize| (start..start + 1000).fold("RPUSH queue".to_owned(), |text, n| format!("{text} {n}"));
    source.pipeline(&(0..40_000).step_by(1000).map(push).collect::<Vec<_>>());
    let leader = group.wait_stable();
    let mut target = Redis::connect(group.gateway().port).unwrap();
    let mut import = group.env.command(binary());
    import.args(["import", &url(&address), "--master", &group.addresses()]);
    std::thread::scope(|scope| {
        let import = scope.spawn(|| run_command(import, b""));
        wait_until("the import has begun", || {
            (target.query("DBSIZE").ok()? == Value::Integer(1)).then_some(())
        });
        group.servers[leader].kill();
        import.join().unwrap().assert_exit(0);
    });
    wait_until("the group has a leader", || {
        (target.query("DBSIZE").ok()? == Value::Integer(1)).then_some(())
    });
    assert_same_keys(&mut source, &mut target, &["queue"]);
}

#[test]
fn fails_only_if_the_imported_keys_change() {
    let cluster = Cluster::start();
    let (_server, address, mut source) = start_redis(&cluster.env);
    source.pipeline(&(0..2000).map(|n| format!("SET jobs:{n} x PX {}", 1 + 3 * n)).collect::<Vec<_>>());
    // These keys remain, so that every import takes long enough to overlap a write.
    source.pipeline(&(0..3000).map(|n| format!("SET jobs:kept:{n} x EX 3600")).collect::<Vec<_>>());
    assert_eq!(source.query("ACL SETUSER default -info").unwrap(), Value::ok());
    let (url, stop) = (url(&address), AtomicBool::new(false));
    let [filtered, accepted, changed] = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                source.pipeline(&["INCR busy", "SELECT 1", "INCR jobs:0", "SELECT 0"]);
            }
        });
        let outputs = [&["--match", "jobs:*"][..], &["--allow-changes"], &[]]
            .map(|options| cluster.run(&[&["import", &url], options].concat()));
        stop.store(true, Ordering::Relaxed);
        outputs
    });
    filtered.assert_exit(0);
    let stderr = changed.assert_exit(4).stderr;
    assert!(stderr.contains("1 key changed, such as \"busy\""), "{stderr}");
    accepted.assert_exit(0);
}

#[test]
fn fails_if_a_change_is_undone_before_it_can_be_seen() {
    let cluster = Cluster::start();
    let (_server, address, mut source) = start_redis(&cluster.env);
    source.pipeline(&(0..3000).map(|n| format!("RPUSH idle:{n} job")).collect::<Vec<_>>());
    let stop = AtomicBool::new(false);
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                source.transaction(&["LMOVE idle:0 active LEFT LEFT", "LMOVE active idle:0 LEFT LEFT"]);
            }
        });
        let output = cluster.run(&["import", &url(&address)]);
        stop.store(true, Ordering::Relaxed);
        output
    });
    let stderr = output.assert_exit(4).stderr;
    assert!(stderr.contains("Redis executed"), "{stderr}");
}

/// Starts a server that answers each command with the entry for its name, or with an error. Returns its URL.
fn start_fake_redis(replies: Vec<(&'static str, &'static str)>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let socket = listener.accept().unwrap().0;
        socket.set_nodelay(true).unwrap();
        let mut client = Redis(BufReader::new(socket));
        while let Ok(Value::Array(command)) = client.read() {
            let reply = replies.iter().find(|(name, _)| command[0] == Value::Bulk((*name).into()));
            let reply = reply.map_or("-ERR \x1b[2J", |(_, reply)| reply).replace('|', "\r\n") + "\r\n";
            let _ = client.send(reply.as_bytes());
        }
    });
    url
}

#[test]
fn hostile_source_cannot_harm_existing_keys_or_run_forever() {
    let cluster = Cluster::start();
    ["admin", "jobs:1"].iter().for_each(|key| drop(cluster.server.put(key, "good")));
    let common = [("PING", "+PONG"), ("PTTL", ":-1"), ("SCARD", ":1"), ("SCAN", "*2|$1|0|*1|$6|jobs:1")];
    let cases: [(&[_], i32, &str); 7] = [
        (
            &[("SCAN", "*2|$1|0|*1|$5|admin"), ("TYPE", "+string"), ("GETRANGE", "$4|evil")],
            4,
            "does not match",
        ),
        (&[("SCAN", "*2|$1|7|*0")], 4, "does not end"),
        (&[("SCAN", "*4000000000")], 3, "endless"),
        (&[("TYPE", "+string"), ("GET", "$90000000000")], 3, "512 MiB"),
        (&[("TYPE", "+set"), ("SSCAN", "*2|$1|0|*0")], 4, "kept changing"),
        (&[("TYPE", "+zset"), ("ZSCAN", "*2|$1|0|*2|$1|a|$3|nan")], 4, "not a valid float"),
        (&[], 4, "\\x1B[2J"),
    ];
    for (replies, code, text) in cases {
        let url = start_fake_redis([replies, &common].concat());
        let stderr = cluster.run(&["import", &url, "--match", "jobs:*"]).assert_exit(code).stderr;
        assert!(stderr.contains(text) && !stderr.contains('\x1b'), "{text}: {stderr}");
        ["admin", "jobs:1"].iter().for_each(|key| cluster.server.assert_value(key, "good"));
    }
}
