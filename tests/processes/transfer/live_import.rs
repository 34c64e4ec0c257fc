//! `catstore import --follow` stays in step with a real server through failures, and its cut-over loses no write.
//!
//! `make qualify SUITES=import` adds Redis 8, Valkey, a million keys and BullMQ.

use catstore_harness::background::{Background, PATIENCE};
use catstore_harness::collections::{Likeness, assert_alike};
use catstore_harness::random_commands::{DATABASES, generate_pipeline};
use catstore_harness::redis_client::{
    Redis, Value, current_redis, encode_command, servers_to_test, start_redis_server,
};
use catstore_harness::{
    ChildGuard, Cluster, CmdOutput, Fleet, Rng, StopOnDrop, TestEnv, binary, wait_until, wait_up_to,
};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn follow(env: &TestEnv, url: &str, master: &str, options: &[&str]) -> Background {
    let mut command = env.command(binary());
    command.args(["import", url, "--follow", "--master", master]).args(options);
    Background::start(command)
}

/// Runs a cut-over again for as long as it declines to begin, which it does while a busy machine keeps the
/// import behind.
fn once_in_step(cut_over: impl Fn() -> CmdOutput) -> CmdOutput {
    wait_until("the import is in step", || {
        Some(cut_over()).filter(|output| !output.stderr.contains("nothing was changed: the import is"))
    })
}

fn start_source(env: &TestEnv, program: &str) -> (ChildGuard, u16) {
    let options = ["--repl-diskless-sync-delay", "0", "--repl-backlog-size", "1mb", "--hz", "100"];
    start_redis_server(env, program, &options)
}

fn info(redis: &mut Redis, field: &str) -> u64 {
    let text = redis.query("INFO").unwrap().text();
    text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap().parse().unwrap()
}

fn may_block(command: &str) -> bool {
    ["BL", "BR", "BZ", "XREAD"].iter().any(|prefix| command.starts_with(prefix))
}

/// Sends random commands until `stop` is set. Returns how many increments of the key `count` were acknowledged.
fn write_randomly(port: u16, stop: &AtomicBool) -> i64 {
    let mut rng = Rng::from_env();
    let [mut random, mut counter] = [(); 2].map(|()| Redis::connect(port).unwrap());
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        let mut pipeline = generate_pipeline(&mut rng);
        // A `BITFIELD` whose operations all fail pads its string, but the source does not tell its replicas.
        pipeline.retain(|command| !command.iter().any(|argument| argument == "FAIL"));
        // Valkey 9.1.0 can leave the rest of a long pipeline unanswered after a command has blocked.
        for part in pipeline.split_inclusive(|command| may_block(&command[0])) {
            random
                .send(&part.iter().flat_map(|command| encode_command(command)).collect::<Vec<_>>())
                .unwrap();
            part.iter().for_each(|_| drop(random.read().unwrap()));
        }
        count += i64::from(matches!(counter.query("INCR count").unwrap(), Value::Integer(_)));
        std::thread::sleep(Duration::from_millis(1));
    }
    count
}

fn assert_same_databases(source: &mut Redis, target: &mut Redis, filler: u64) {
    for database in DATABASES {
        let names = [&mut *source, &mut *target].map(|server| {
            server.query(&format!("SELECT {database}")).unwrap();
            let Value::Array(keys) = server.query("KEYS *").unwrap() else { panic!() };
            // BullMQ's locks expire during the comparison.
            let is_stable = |name: &String| !name.ends_with(":lock") && !name.ends_with(":stalled-check");
            let mut names: Vec<String> = keys.iter().map(Value::text).filter(is_stable).collect();
            names.sort();
            names
        });
        assert!(names[0] == names[1], "{:?}", names[0].iter().zip(&names[1]).find(|(a, b)| a != b));
        let (strings, others): (Vec<&str>, Vec<&str>) =
            names[0].iter().map(String::as_str).partition(|name| name.starts_with("filler:"));
        assert!(database != "0" || strings.len() as u64 == filler);
        for names in strings.chunks(1000) {
            let read = [&["MGET"], names].concat();
            assert!(source.call(&read) == target.call(&read), "{names:?}");
        }
        assert_alike(source, target, &others, Likeness::Replica);
    }
}

#[test]
#[ignore = "make test-all"]
fn no_write_is_lost_through_kills_and_a_full_resynchronization() {
    let filler = std::env::var("CATSTORE_TEST_KEYS").map_or(20_000, |keys| keys.parse().unwrap());
    for program in servers_to_test() {
        let mut group = Fleet::start(3, &[]);
        let (_server, port) = start_source(&group.env, &program);
        let mut source = Redis::connect(port).unwrap();
        source.call(&[
            "EVAL",
            "for n = 1, ARGV[1] do redis.call('set', 'filler:' .. n, n) end",
            "0",
            &filler.to_string(),
        ]);
        source.query("ACL SETUSER importer on >secret ~* &* +@all").unwrap();
        let url = format!("redis://importer:secret@127.0.0.1:{port}");
        let mut jobs = std::env::var("CATSTORE_TEST_JOBS").ok().map(|script| {
            let mut command = group.env.command("node");
            command.args([script, port.to_string(), group.gateway().port.to_string()]);
            Background::start(command)
        });
        let stop = AtomicBool::new(false);
        let count = std::thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            let writer = scope.spawn(|| write_randomly(port, &stop));
            let follow = |group: &Fleet| self::follow(&group.env, &url, &group.master_list(), &[]);
            let mut target = Redis::connect(group.gateway().port).unwrap();
            let mut import = follow(&group);
            wait_up_to(PATIENCE, "the copy has begun", || {
                (target.query("DBSIZE").ok()?.text() != "0").then_some(())
            });
            drop(import);
            import = follow(&group);
            import.wait_for(&["in step"]);
            target.query("SET intruder 1").unwrap().assert_error("READONLY");

            let leader = group.wait_stable_under_load();
            group.members[leader].kill_and_restart();
            let partial = info(&mut source, "sync_partial_ok");
            drop(import);
            import = follow(&group);
            import.wait_for(&["in step"]);
            println!(
                "{program}: {} of 1 restarts continued the copy",
                info(&mut source, "sync_partial_ok") - partial
            );

            source.pipeline(&["ACL SETUSER importer off", "CLIENT KILL USER importer"]);
            source.call(&["SET", "overflow", &"x".repeat(3 << 20)]);
            source.pipeline(&["DEL overflow", "ACL SETUSER importer on"]);
            import.wait_for(&["copying it again"]);
            let leader = group.wait_stable_under_load();
            group.members[leader].kill_and_restart();
            import.wait_for(&["copying it again", "copied", "in step"]);

            let output = once_in_step(|| group.run(&["import", "cut-over", &url]));
            print!("{program}: {}", output.assert_exit(0).text());
            import.assert_exit(0);
            source.query("SET late 1").unwrap().assert_error("NOREPLICAS");
            stop.store(true, Ordering::Relaxed);
            writer.join().unwrap()
        });
        let mut target = Redis::connect(group.gateway().port).unwrap();
        assert_eq!(target.query("GET count").unwrap().text(), count.to_string());
        assert_same_databases(&mut source, &mut target, filler);
        assert_eq!(target.query("SET late 1").unwrap(), Value::ok());
        if let Some(mut jobs) = jobs.take() {
            writeln!(jobs.process.0.stdin.take().unwrap()).unwrap();
            print!("{program}: {}", jobs.assert_exit(0));
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn source_that_restarts_empty_does_not_erase_the_copy() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let (server, port) = start_source(&cluster.env, "redis-server");
    Redis::connect(port).unwrap().pipeline(&["SET other 1", "SELECT 2", "SET kept 1"]);
    let url = format!("redis://127.0.0.1:{port}/2");
    let follow = |options: &[&str]| {
        self::follow(&cluster.env, &url, &cluster.server.address(), &[&["--into-db", "5"], options].concat())
    };
    let mut target = Redis::connect(cluster.server.port).unwrap();
    target.pipeline(&["SELECT 5", "SET old 1"]);
    assert!(follow(&[]).assert_exit(4).contains("not empty"));
    target.query("DEL old").unwrap();

    let mut import = follow(&[]);
    import.wait_for(&["in step"]);
    assert_eq!(target.pipeline(&["SELECT 0", "SET free 1", "SELECT 5"])[1], Value::ok());
    target.query("FLUSHALL").unwrap().assert_error("READONLY");
    wait_until("the status shows the lock", || {
        cluster.run(&["status"]).text().contains("locked by an import from 127.0.0.1").then_some(())
    });
    drop(server);
    let mut command = cluster.env.command("redis-server");
    command.args(["--port", &port.to_string(), "--save", "", "--repl-diskless-sync-delay", "0"]);
    let _empty = Background::start(command);
    assert!(import.assert_exit(4).contains("--start-over"));
    follow(&[]).assert_exit(4);
    cluster.run(&["import", "cut-over", &url]).assert_exit(4);
    assert_eq!(target.query("GET kept").unwrap().text(), "1");

    import = follow(&["--start-over"]);
    import.wait_for(&["in step"]);
    assert_eq!(target.query("DBSIZE").unwrap(), Value::Integer(0));
    cluster.run(&["import", "unlock"]).assert_exit(0);
    import.assert_exit(4);
}

#[test]
#[ignore = "make test-all"]
fn locked_keys_expire_only_when_the_source_says_so() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let (_server, port) = start_source(&cluster.env, "redis-server");
    let url = format!("redis://127.0.0.1:{port}");
    let [mut source, mut target] = [port, cluster.server.port].map(|port| Redis::connect(port).unwrap());
    source.pipeline(&["SET renewed 1 PX 4000", "SET expiring 1 PX 4000"]);
    let mut import = self::follow(&cluster.env, &url, &cluster.server.address(), &[]);
    import.wait_for(&["in step"]);
    drop(import);
    let renewed = source.pipeline(&["PERSIST renewed", "INCR renewed", "GET renewed"]).pop().unwrap();
    wait_until("the TTLs have passed", || {
        (target.query("EXISTS renewed expiring").ok()? == Value::Integer(0)).then_some(())
    });
    import = self::follow(&cluster.env, &url, &cluster.server.address(), &[]);
    import.wait_for(&["in step"]);
    cluster.run(&["import", "cut-over", &url]).assert_exit(0);
    assert_eq!(target.pipeline(&["GET renewed", "GET expiring"]), [renewed, Value::Nil]);
}

#[test]
#[ignore = "make test-all"]
fn cut_over_refuses_whatever_could_lose_a_write() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let (_server, port) = start_source(&cluster.env, "redis-server");
    let (_replica, replica_port) = start_source(&cluster.env, "redis-server");
    let [mut source, mut replica, mut target] =
        [port, replica_port, cluster.server.port].map(|port| Redis::connect(port).unwrap());
    replica.query(&format!("REPLICAOF 127.0.0.1 {port}")).unwrap();
    wait_until("the replica is connected", || {
        (source.query("WAIT 1 100").unwrap() == Value::Integer(1)).then_some(())
    });
    source.pipeline(&["SELECT 3", "SET other 1", "SELECT 0"]);
    let url = format!("redis://127.0.0.1:{port}/0");
    let start = || follow(&cluster.env, &url, &cluster.server.address(), &[]);
    let cut_over = |option: &str| once_in_step(|| cluster.run(&["import", "cut-over", &url, option]));
    let mut import = start();
    import.wait_for(&["in step"]);
    assert!(cluster.run(&["import", "cut-over", &url]).assert_exit(4).stderr.contains("not imported: 3"));
    replica.query("REPLICAOF NO ONE").unwrap();
    assert!(cut_over("--ignore-other-databases").assert_exit(4).stderr.contains("lost a replica"));
    drop(import);
    import = start();
    import.wait_for(&["in step"]);

    let stop = AtomicBool::new(false);
    let count = std::thread::scope(|scope| {
        let stopper = StopOnDrop(&stop);
        let writer = scope.spawn(|| {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                count += usize::from(matches!(source.query("INCR count"), Ok(Value::Integer(_))));
                std::thread::sleep(Duration::from_millis(1));
            }
            count
        });
        wait_until("the import has a write", || {
            (target.query("EXISTS count").ok()? == Value::Integer(1)).then_some(())
        });
        assert!(cut_over("--writers-stopped").assert_exit(4).stderr.contains("still writes"));
        // None of those that fail may let the source accept writes again.
        let rivals = [(); 6].map(|()| scope.spawn(|| cut_over("--ignore-other-databases")));
        let outputs = rivals.map(|rival| rival.join().unwrap());
        assert!(outputs.iter().any(|output| output.code == 0), "{outputs:?}");
        drop(stopper);
        writer.join().unwrap()
    });
    import.assert_exit(0);
    source.query("INCR count").unwrap().assert_error("NOREPLICAS");
    assert_eq!(target.query("GET count").unwrap().text(), count.to_string());
    assert!(cut_over("--ignore-other-databases").assert_exit(4).stderr.contains("already"));
}

#[test]
#[ignore = "make test-all"]
fn slow_commands_are_divided_and_a_reserved_key_stops_the_import() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let _turn = catstore_harness::heavy_test();
    let cluster = Cluster::start();
    let (_server, port) = start_source(&cluster.env, "redis-server");
    let [mut source, mut target] = [port, cluster.server.port].map(|port| Redis::connect(port).unwrap());
    source.call(&["EVAL", "for n = 1, 20000 do redis.call('sadd', 'set', n) end", "0"]);
    let mut import =
        follow(&cluster.env, &format!("redis://127.0.0.1:{port}"), &cluster.server.address(), &[]);
    import.wait_for(&["in step"]);
    source.pipeline(&["SUNIONSTORE copy set", "INCR count"].repeat(30));
    source.call(&[&b"SET"[..], b"\xff\xdb\x01key", b"value"]);
    assert!(import.assert_exit(4).contains("reserved"));
    assert_eq!(
        target.pipeline(&["GET count", "SELECT 1", "EXISTS key"]),
        [Value::Bulk("30".into()), Value::ok(), Value::Integer(0)]
    );
}

#[test]
#[ignore = "make test-all"]
fn options_of_newer_servers_are_applied() {
    // A server rejects those that it lacks.
    const WRITES: &str = "MSET a abc b 1x c ~Q5z; ZADD y 1 a 2 b; ZADD z 5 b; HSET h a 1 b 2 c 3; \
        SET a new IFDNE 0000000000000000; SET b 2y IFNE 5; BITOP DIFF d1 a b c; BITOP DIFF1 d2 a b c; \
        BITOP ANDOR d3 a b c; BITOP ONE d4 a b c; ZUNIONSTORE u 2 y z AGGREGATE COUNT; \
        ZINTERSTORE i 2 y z WEIGHTS 2 3 AGGREGATE COUNT; HEXPIRE h 9000 FIELDS 1 a NX NX; \
        HEXPIRE h 9000 FIELDS 1 b; HEXPIRE h 5000 XX LT FIELDS 2 b c; HSETEX h FIELDS 1 d 1 EX 9000; \
        HSETEX h EX 5000 EX 9000 FIELDS 1 e 1; XADD x IDMP p i * a b; XADD x KEEPREF MAXLEN 5 * a b; \
        PFADD p a; PFCOUNT p; PFDEBUG TODENSE p";
    let programs: BTreeSet<String> = servers_to_test().into_iter().chain(current_redis()).collect();
    for program in programs {
        let cluster = Cluster::start();
        let (_server, port) = start_source(&cluster.env, &program);
        let url = format!("redis://127.0.0.1:{port}");
        let [mut source, mut target] = [port, cluster.server.port].map(|port| Redis::connect(port).unwrap());
        let mut import = follow(&cluster.env, &url, &cluster.server.address(), &[]);
        import.wait_for(&["in step"]);
        source.pipeline(&WRITES.split("; ").collect::<Vec<_>>());
        cluster.run(&["import", "cut-over", &url]).assert_exit(0);
        assert_same_databases(&mut source, &mut target, 0);
    }
}

/// Forwards the connections of `proxy` to `port`, and signals a cut-over when it tests that the writes have stopped.
fn signal_at_probe(proxy: TcpListener, port: u16, process: Pid, signal: Signal) {
    std::thread::spawn(move || {
        for mut client in proxy.incoming().flatten() {
            let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let mut replies = server.try_clone().unwrap();
            let mut requests = Redis(std::io::BufReader::new(client.try_clone().unwrap()));
            std::thread::spawn(move || std::io::copy(&mut replies, &mut client));
            std::thread::spawn(move || {
                while let Ok(Value::Array(command)) = requests.read() {
                    let command: Vec<String> = command.iter().map(Value::text).collect();
                    if command[0] == "DEL" {
                        kill_process(process, signal).unwrap();
                    }
                    server.write_all(&encode_command(&command)).unwrap();
                }
            });
        }
    });
}

#[test]
#[ignore = "make test-all"]
fn interrupted_cut_over_leaves_the_source_serving() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let (_server, port) = start_source(&cluster.env, "redis-server");
    let url = format!("redis://127.0.0.1:{port}");
    let [mut source, mut target] = [port, cluster.server.port].map(|port| Redis::connect(port).unwrap());
    let mut import = follow(&cluster.env, &url, &cluster.server.address(), &[]);
    import.wait_for(&["in step"]);
    source.call(&["SET", "", "the empty key is no difference"]);
    for signal in [Signal::INT, Signal::TERM, Signal::HUP, Signal::KILL] {
        let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut command = cluster.env.command(binary());
        command.args(["import", "cut-over", &format!("redis://{}", proxy.local_addr().unwrap())]);
        command.args(["--master", &cluster.server.address()]);
        let cut_over = Background::start(command);
        signal_at_probe(proxy, port, Pid::from_child(&cut_over.process.0), signal);
        if signal == Signal::KILL {
            import.wait_for(&["the source is as it was"]);
        } else {
            assert!(cut_over.assert_exit(4).contains("interrupted"));
        }
        assert_eq!(source.query("SET a 1").unwrap(), Value::ok());
        target.query("SET a 1").unwrap().assert_error("READONLY");
    }
    cluster.run(&["import", "cut-over", &url]).assert_exit(0);
    let again = cluster.run(&["import", "cut-over", &url]).assert_exit(4);
    assert!(again.stderr.contains("`CONFIG SET min-replicas-to-write 0`"), "{}", again.stderr);
}

#[test]
#[ignore = "make test-all"]
fn cut_over_fails_if_the_copy_differs() {
    for program in servers_to_test() {
        let cluster = Cluster::start();
        let (_server, port) = start_source(&cluster.env, &program);
        let url = format!("redis://127.0.0.1:{port}/2");
        let mut source = Redis::connect(port).unwrap();
        source.query("SELECT 2").unwrap();
        let mut import = follow(&cluster.env, &url, &cluster.server.address(), &["--into-db", "5"]);
        import.wait_for(&["in step"]);
        for (replicated, hidden, difference) in [
            ("SET k 1", "SET k 2", "value"),
            ("SET k 1", "EXPIRE k 9000", "TTL"),
            ("SET k 1", "DEL k", "existence"),
            ("PING", "HSET k a 1", "existence"),
            ("SADD k 1", "SET k 1", "type"),
            ("HSET k a 1 b 2", "HDEL k b", "length"),
            ("HSET k a 1", "HSET k a 2", "elements"),
            ("RPUSH k a b", "RPOPLPUSH k k", "elements"),
            ("ZADD k 1 a", "ZADD k 2 a", "elements"),
            ("XADD k 1 a b", "XADD k MAXLEN 1 2 a b", "elements"),
        ] {
            source.query(replicated).unwrap();
            let mut script = vec!["EVAL", "redis.set_repl(redis.REPL_NONE) redis.call(unpack(ARGV))", "0"];
            script.extend(hidden.split(' '));
            source.call(&script);
            let stderr = cluster.run(&["import", "cut-over", &url]).assert_exit(4).stderr;
            assert!(stderr.contains(&format!("\"k\" in database 2 differs in its {difference}")), "{stderr}");
            assert_eq!(source.pipeline(&["SET k 1", "DEL k"])[0], Value::ok());
        }

        // Neither large values nor expiry make a difference.
        source.query("SETBIT bits 20000000 1").unwrap();
        source.query(&format!("RPUSH long{}", " x".repeat(1500))).unwrap();
        source.call(&["RPUSH", "wide", &"x".repeat(2 << 20)]);
        for n in 1..50 {
            source.pipeline(&[
                format!("SET s{n} 1 PX {n}00"),
                format!("HSETEX h{} PX {n}00 FIELDS 1 {n} 1", n / 3),
            ]);
        }
        let text = once_in_step(|| cluster.run(&["import", "cut-over", &url])).assert_exit(0).text();
        assert!(text.starts_with("compared the types, values and TTLs of"), "{text}");
    }
}
