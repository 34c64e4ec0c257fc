//! `catstore import` copies every type from a real Redis server, replaces existing keys, and reports the keys that
//! it cannot copy.

use catstore_harness::collections::{Likeness, assert_alike, assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value, encode_command, servers_to_test, start_redis_server};
use catstore_harness::{ChildGuard, Cluster, Fleet, TestEnv, binary, run_command, slot_counts, wait_until};
use std::io::{self, BufReader, Read as _};
use std::net::TcpListener;
use std::sync::Arc;

const PASSWORD: &str = "top/secret";

/// Starts Redis with a password. Returns its process, its address and a connection.
fn start_redis(env: &TestEnv) -> (ChildGuard, String, Redis) {
    let (server, port) = start_redis_server(
        env,
        "redis-server",
        &["--requirepass", PASSWORD, "--repl-diskless-sync-delay", "0"],
    );
    let mut redis = Redis::connect(port).unwrap();
    assert_eq!(redis.call(&["AUTH", PASSWORD]), Value::ok());
    (server, format!("127.0.0.1:{port}"), redis)
}

fn url(address: &str) -> String {
    format!("redis://:{}@{address}", PASSWORD.replace('/', "%2F"))
}

#[test]
#[ignore = "make test-all"]
fn imports_every_type_into_two_groups() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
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

    let imported = cluster.run(&["import", &url(&address), "--yes"]).assert_exit(0).text();
    assert!(imported.starts_with(&format!("imported {total} keys")), "{imported}");
    assert_same_keys(&mut source, &mut target, &[&keys[..], &["small0", "small2999"]].concat());
    assert_eq!(target.query("DBSIZE").unwrap(), Value::Integer(total as i64), "no staging key remains");
    assert_eq!(
        target.query("SETBIT bitmap 0 0").unwrap(),
        Value::Integer(0),
        "a large string can be modified"
    );

    cluster
        .run(&["import", &url(&address), "--match", "*list", "--db", "0", "--into-db", "3"])
        .assert_exit(0);
    assert_eq!(target.pipeline(&["SELECT 3", "DBSIZE"])[1], Value::Integer(2));
    assert_same_keys(&mut source, &mut target, &["list", "large-list"]);
}

#[test]
#[ignore = "make test-all"]
fn reports_keys_that_cannot_be_imported() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start_with(&["--max-transaction-size", "16MiB"]);
    let (_server, address, mut source) = start_redis(&cluster.env);
    let too_long: String = "x".repeat(17 << 20);
    let small: Vec<String> = (0..2000).map(|n| n.to_string()).collect();
    source.pipeline(&["SELECT 2", "SET good 1", "HSET fine a b"]);
    source.call(&["SET", &too_long[..20_000], "long name"]);
    source.call(&["SADD", "bad-set", "a", &too_long]);
    source.call(&[&["RPUSH".to_owned(), "bad-list".to_owned()], &small[..], &[too_long]].concat());
    let mut target = Redis::connect(cluster.server.port).unwrap();
    target.pipeline(&["SELECT 2", "SET bad-list old", "SET bad-set old"]);

    let mut import = cluster.env.command(binary());
    import.args(["import", &format!("redis://{address}/2"), "--yes", "--master", &cluster.server.address()]);
    import.env("REDISCLI_AUTH", PASSWORD);
    let output = run_command(import, b"").assert_exit(4);
    assert!(output.text().starts_with("imported 2 keys"), "{}", output.text());
    for text in ["import \"xxx", "import \"bad-set\"", "import \"bad-list\"", "3 items could not be imported"]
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
#[ignore = "make test-all"]
fn large_list_survives_a_leader_failure() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let mut group = Fleet::start(3, &[]);
    let (_server, address, mut source) = start_redis(&group.env);
    let push =
        |start: usize| (start..start + 1000).fold("RPUSH queue".to_owned(), |text, n| format!("{text} {n}"));
    source.pipeline(&(0..40_000).step_by(1000).map(push).collect::<Vec<_>>());
    let leader = group.wait_stable();
    let mut target = Redis::connect(group.gateway().port).unwrap();
    let mut import = group.env.command(binary());
    import.args(["import", &url(&address), "--master", &group.master_list()]);
    std::thread::scope(|scope| {
        let import = scope.spawn(|| run_command(import, b""));
        wait_until("the import has begun", || {
            (target.query("DBSIZE").ok()? == Value::Integer(1)).then_some(())
        });
        group.members[leader].kill();
        import.join().unwrap().assert_exit(0);
    });
    wait_until("the group has a leader", || {
        (target.query("DBSIZE").ok()? == Value::Integer(1)).then_some(())
    });
    assert_same_keys(&mut source, &mut target, &["queue"]);
}

#[test]
#[ignore = "make test-all"]
fn appendonlydir_is_imported_whole_or_not_at_all() {
    let cluster = Cluster::start();
    let mut target = Redis::connect(cluster.server.port).unwrap();
    for program in servers_to_test() {
        let dir = tempfile::tempdir().unwrap();
        let options =
            ["--dir", dir.path().to_str().unwrap(), "--appendonly", "yes", "--appendfsync", "always"];
        let (_server, port) = start_redis_server(&cluster.env, &program, &options);
        let mut source = Redis::connect(port).unwrap();
        source.pipeline(&["SET early 1", "SET deleted 1", "BGREWRITEAOF"]);
        wait_until("the base file is written", || {
            let info = source.query("INFO persistence").unwrap().text();
            (info.contains("aof_rewrite_in_progress:0") && info.contains("aof_rewrite_scheduled:0"))
                .then_some(())
        });
        let keys = [create_samples(&mut source), vec!["early"]].concat();
        source.transaction(&["INCR early", "DEL deleted"]);

        let files = dir.path().join("appendonlydir");
        let find = |part: &str| {
            let mut paths = files.read_dir().unwrap().map(|entry| entry.unwrap().path());
            paths.find(|path| path.to_str().unwrap().contains(part)).unwrap()
        };
        let increments = std::fs::read(find(".incr.")).unwrap();
        target.query("FLUSHALL").unwrap();
        cluster.run(&["import", find(".base.").to_str().unwrap()]).assert_exit(2);
        for damaged in [
            increments[..increments.len() - 1].to_vec(),
            increments[..increments.len() - encode_command(&["EXEC"]).len()].to_vec(),
            [increments.clone(), encode_command(&["JSON.SET", "a", "$", "1"])].concat(),
            [increments.clone(), encode_command(&["ZUNIONSTORE", "a", "1", "b", "AGGREGATE", "MEAN"])]
                .concat(),
            [increments.clone(), encode_command(&["LPUSH", "early", "x"])].concat(),
        ] {
            std::fs::write(find(".incr."), damaged).unwrap();
            let output = cluster.run(&["import", files.to_str().unwrap()]);
            assert!(output.code != 0 && output.stderr.contains("nothing was imported"), "{}", output.stderr);
            assert_eq!(target.query("DBSIZE").unwrap(), Value::Integer(0));
        }
        std::fs::write(find(".incr."), increments).unwrap();
        cluster.run(&["import", files.to_str().unwrap()]).assert_exit(0);
        assert_alike(&mut source, &mut target, &keys, Likeness::Replica);
        assert_eq!(target.pipeline(&["DBSIZE", "INCR early"]), [keys.len() as i64, 3].map(Value::Integer));
    }
}

#[test]
#[ignore = "make test-all"]
fn dry_run_names_what_catstore_lacks() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let env = TestEnv::new();
    let (_server, address, mut source) = start_redis(&env);
    source.pipeline(&["SWAPDB 0 1", "GET a", "CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru"]);
    let stderr = env.run(&["import", &url(&address), "--dry-run"]).assert_exit(4).stderr;
    assert!(stderr.contains("lacks: SWAPDB\n") && stderr.contains("allkeys-lru"), "{stderr}");
}

/// Starts a server that answers `PSYNC` with `stream`, followed by an endless number of ones if `is_endless`,
/// and every other command with an error. Returns its URL.
fn start_hostile_source(stream: Vec<u8>, is_endless: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let stream = Arc::new(stream);
    let serve = move |mut client: Redis| -> io::Result<()> {
        while !client.read()?.text().starts_with("PSYNC") {
            client.send(b"-ERR \x1b[2J\r\n")?;
        }
        client.send(&stream)?;
        io::copy(&mut io::repeat(b'1').take(if is_endless { 1 << 30 } else { 0 }), client.0.get_mut())
            .map(drop)
    };
    std::thread::spawn(move || {
        listener.incoming().for_each(|socket| drop(serve(Redis(BufReader::new(socket.unwrap())))))
    });
    url
}

#[test]
#[ignore = "make test-all"]
fn hostile_source_gets_a_clear_error() {
    let cluster = Cluster::start();
    let start = format!("+FULLRESYNC {} 0\r\n", "a".repeat(40)).into_bytes();
    // A checksum of zero is not verified.
    let snapshot = |keys: &[u8]| {
        let file = [b"REDIS0010", keys, b"\xff", &[0; 8]].concat();
        [&start[..], format!("${}\r\n", file.len()).as_bytes(), &file].concat()
    };
    let then = |commands: &[u8]| [&snapshot(b"\x00\x01a\x011")[..], commands].concat();
    let cases = [
        (b"+".to_vec(), true, "protocol"),
        (b"+FULLRESYNC \x1b[2J 0\r\n".to_vec(), false, "protocol"),
        (b"-NOPERM \x1b[2J\r\n".to_vec(), false, "import an RDB file"),
        (snapshot(b"\x00\x01a\x81\x00\x00\x10\x00\x00\x00\x00\x00"), false, "nothing was imported"),
        (snapshot(b"\x02\x01a\x81\x7f\xff\xff\xff\xff\xff\xff\xff\x01x"), false, "nothing was imported"),
        (then(b"*1\r\n$90000000000\r\n"), true, "too large"),
        (then(b"*1\r\n"), true, "malformed"),
        (then(&encode_command(&["JSON.SET\x1b[2J", "a"])), true, "unknown command"),
        (then(&encode_command(&["LPUSH", "a", "x"])), true, "WRONGTYPE"),
        (then(&encode_command(&["CONFIG", "SET", "a", "x"])), true, "cannot be replayed"),
    ];
    for (stream, is_endless, text) in cases {
        let output = cluster.run(&["import", &start_hostile_source(stream, is_endless), "--follow"]);
        let stderr = output.stderr;
        assert!(output.code > 2 && stderr.contains(text) && !stderr.contains('\x1b'), "{text}: {stderr}");
        cluster.run(&["import", "unlock"]).assert_exit(0);
        assert_eq!(Redis::connect(cluster.server.port).unwrap().query("FLUSHALL").unwrap(), Value::ok());
    }
}

#[test]
#[ignore = "make test-all"]
fn source_may_have_a_self_signed_certificate() {
    if !catstore_harness::has_program("redis-server") || !catstore_harness::has_program("openssl") {
        return;
    }
    let cluster = Cluster::start();
    for name in ["own", "other"] {
        let line =
            format!("req -x509 -newkey rsa:2048 -nodes -subj /CN=redis -keyout {name}.key -out {name}.pem");
        let mut openssl = cluster.env.command("openssl");
        openssl.args(line.split(' '));
        catstore_harness::run_command(openssl, b"").assert_exit(0);
    }
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let port = catstore_harness::free_port();
        let options = format!(
            "--tls-port {port} --tls-cert-file own.pem --tls-key-file own.key --tls-auth-clients no \
             --tls-protocols {protocol} --repl-diskless-sync-delay 0"
        );
        let _source =
            start_redis_server(&cluster.env, "redis-server", &options.split(' ').collect::<Vec<_>>());
        let url = format!("rediss://127.0.0.1:{port}");
        cluster.run(&["import", &url, "--source-ca", "own.pem"]).assert_exit(0);
        assert!(cluster.run(&["import", &url, "--source-ca", "other.pem"]).stderr.contains("certificate"));
    }
}
