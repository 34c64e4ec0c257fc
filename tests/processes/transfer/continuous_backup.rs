//! `catstore backup --follow` lets any moment be restored, and never harms the cluster.
//!
//! `make qualify SUITES=backup` adds a bucket that throttles and fails, more moments, and the ignored tests.

mod branches;
mod flushes;
mod history;
mod long_keys;
mod narrow_reads;
mod outages;
mod proxy;
mod undo;
mod undo_deletions;
mod undo_model;

use catstore_harness::background::{Background, PATIENCE};
use catstore_harness::cgroup::Cgroup;
use catstore_harness::collections::{Likeness, assert_alike, assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::{
    ChildGuard, Cluster, CmdOutput, Fleet, Rng, StopOnDrop, TestEnv, binary, copy_dir, counter, free_port,
    list_files, run_command, sleep_ms, slot_counts, wait_until,
};
use proxy::Proxy;
use rustix::process::Signal;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64
}

fn format(millis: i64) -> String {
    OffsetDateTime::from_unix_timestamp_nanos(i128::from(millis) * 1_000_000)
        .unwrap()
        .format(&Rfc3339)
        .unwrap()
}

/// Returns a time that separates the writes so far from the following ones.
fn moment() -> String {
    sleep_ms(50);
    let time = now();
    sleep_ms(50);
    format(time)
}

fn parse(text: &str) -> i64 {
    (OffsetDateTime::parse(text, &Rfc3339).unwrap().unix_timestamp_nanos() / 1_000_000) as i64
}

struct Repository<'a> {
    env: &'a TestEnv,
    location: String,
    /// The S3 server and the way to it.
    server: Option<(ChildGuard, Proxy)>,
    /// The cluster that is archived.
    master: OnceLock<String>,
}

impl Repository<'_> {
    fn directory(env: &TestEnv) -> Repository<'_> {
        Repository {
            env,
            location: env.path("repository").to_str().unwrap().to_owned(),
            server: None,
            master: OnceLock::new(),
        }
    }

    /// Uses the SeaweedFS that `CATSTORE_TEST_S3` names, or else a directory.
    fn any(env: &TestEnv) -> Repository<'_> {
        let Ok(program) = std::env::var("CATSTORE_TEST_S3") else { return Repository::directory(env) };
        let mut command = env.command(&program);
        fs::create_dir(env.path("s3")).unwrap();
        command.args([
            "server",
            "-s3",
            "-ip=127.0.0.1",
            "-master.volumeSizeLimitMB=1024",
            "-volume.max=32",
            "-s3.port.iceberg=0",
        ]);
        command.arg(format!("-dir={}", env.path("s3").display()));
        let port = free_port();
        command.arg(format!("-s3.port={port}"));
        for option in [
            "master.port",
            "master.port.grpc",
            "volume.port",
            "volume.port.grpc",
            "filer.port",
            "filer.port.grpc",
            "s3.port.grpc",
        ] {
            command.arg(format!("-{option}={}", free_port()));
        }
        command.envs(CREDENTIALS).current_dir(env.path("s3")).stdout(Stdio::null()).stderr(Stdio::null());
        let server = ChildGuard(command.spawn().unwrap());
        wait_until("the bucket exists", || {
            let mut create = env.command("curl");
            create.args([
                "--fail",
                "-X",
                "PUT",
                "--aws-sigv4",
                "aws:amz:us-east-1:s3",
                "--user",
                "tester:top-secret",
            ]);
            create.args([
                "-H",
                "x-amz-content-sha256: UNSIGNED-PAYLOAD",
                &format!("http://127.0.0.1:{port}/backups"),
            ]);
            (run_command(create, b"").code == 0).then_some(())
        });
        Repository {
            env,
            location: "s3://backups/catstore".to_owned(),
            server: Some((server, Proxy::start(port))),
            master: OnceLock::new(),
        }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.env.command(binary());
        command.args(args).envs(CREDENTIALS);
        command.envs(self.server.iter().map(|(_, proxy)| ("AWS_ENDPOINT_URL", &proxy.url)));
        command
    }

    fn follow(&self, master: &str, options: &[&str]) -> Background {
        self.master.get_or_init(|| master.to_owned());
        Background::start(
            self.command(&[&["backup", "--follow", &self.location, "--master", master], options].concat()),
        )
    }

    fn restore(&self, options: &[&str]) -> CmdOutput {
        run_command(self.command(&[&["restore", &self.location], options].concat()), b"")
    }

    fn list(&self) -> CmdOutput {
        run_command(self.command(&["restore", "list", &self.location]), b"")
    }

    fn periods(&self) -> Vec<[i64; 2]> {
        let list = self.list().text();
        let rows = list.lines().filter(|line| line.ends_with('Z'));
        let times: Vec<i64> =
            rows.flat_map(str::split_whitespace).filter(|word| word.ends_with('Z')).map(parse).collect();
        times.as_chunks().0.to_vec()
    }

    /// Waits until everything so far can be restored.
    fn catch_up(&self) {
        let time = now() + 2;
        catstore_harness::wait_up_to(PATIENCE, "the present is restorable", || {
            sleep_ms(200);
            // An idle group writes to a bucket when a reader asks for it.
            if let Some(master) = self.master.get()
                && self.server.is_some()
            {
                let window = ["--from", &format(time - 1), "--to", &format(time)];
                run_command(self.command(&[&["history", "--master", master][..], &window].concat()), b"");
            }
            self.periods().last().filter(|[_, until]| *until >= time).map(drop)
        });
    }
}

const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "top-secret")];
const LANES: usize = 4;
const LANE_KEYS: [&str; 11] =
    ["step", "list", "hash", "set", "zset", "stream", "bits", "sketch", "expiring", "moved", "large"];

/// Returns the transaction that a lane executes as step `n`. It changes a key of every type.
fn transaction(lane: usize, n: usize) -> Vec<String> {
    let key = |name: &str| format!("{{{lane}}}{name}");
    let mut commands = vec![
        format!("SET {} {n}", key("step")),
        format!("RPUSH {} {n}", key("list")),
        format!("HSETEX {} EX 9000 FIELDS 1 {} {n:0300}", key("hash"), n % 200),
        format!("{} {} {}", if n.is_multiple_of(3) { "SREM" } else { "SADD" }, key("set"), n % 170),
        format!("ZADD {} {n} {}", key("zset"), n % 300),
        format!("XADD {} MAXLEN 100 {n}-1 n {n}", key("stream")),
        format!("SETBIT {} {} 1", key("bits"), n * 97),
        format!("PFADD {} {n}", key("sketch")),
        format!("COPY {} {} REPLACE", key("expiring"), key("moved")),
        format!("SET {} {n:01000} EX 9000", key("expiring")),
    ];
    if lane == 0 && n % 100 == 10 {
        // It spans several entries.
        let fill = "for\ti=1,6000\tdo\tredis.call('hset',KEYS[1],i,ARGV[1])end";
        commands.insert(1, format!("EVAL {fill} 1 {} {n:01000}", key("large")));
    }
    commands
}

fn file(n: usize) -> Vec<u8> {
    [format!("{n:08}").into_bytes(), Rng::new(n as u64).bytes(2_500_000)].concat()
}

/// Executes steps 1, 2 and so on until `stop` is set. Returns when each was begun and acknowledged.
fn record(
    stop: &AtomicBool,
    pause: &RwLock<()>,
    interval_ms: u64,
    mut step: impl FnMut(usize),
) -> Vec<[i64; 2]> {
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let running = pause.read().unwrap();
        let begun = now();
        step(times.len() + 1);
        times.push([begun, now()]);
        drop(running);
        sleep_ms(interval_ms);
    }
    times
}

#[test]
#[ignore = "make test-all"]
fn any_moment_can_be_restored_through_kills_migrations_and_a_flush() {
    let _turn = catstore_harness::heavy_test();
    let patient = ["--command-timeout", "60s", "--watch-history", "1s"];
    let Fleet { members: mut servers, env, .. } = Fleet::start(3, &patient);
    let masters = servers.iter().map(|server| server.address()).collect::<Vec<_>>().join(",");
    let gateway = env.join_new_group(&servers[0], &patient);
    let repository = Repository::any(&env);
    let follow = || repository.follow(&masters, &[]);
    let mut archiver = follow();
    repository.catch_up();
    let stop = AtomicBool::new(false);
    let pause = RwLock::new(());
    let begun = now();
    let (lanes, files, flush, third) = std::thread::scope(|scope| {
        let stopper = StopOnDrop(&stop);
        let stop = &stop;
        let pause = &pause;
        let gateway = &gateway;
        let lanes: [_; LANES] = std::array::from_fn(|lane| {
            let mut client = Redis::connect(gateway.port).unwrap();
            let step = move |n| assert!(matches!(client.transaction(&transaction(lane, n)), Value::Array(_)));
            scope.spawn(move || record(stop, pause, 30, step))
        });
        let put = |n| {
            wait_until("the file is stored", || (gateway.put("file", file(n)).status < 300).then_some(()))
        };
        let files = scope.spawn(move || record(stop, pause, 1500, put));
        let mut kill_leader = || {
            sleep_ms(1000);
            let leads = |server: &catstore_harness::Node| catstore_harness::fleet::role(server) == "leader";
            let leader = wait_until("there is a leader", || servers.iter().position(leads));
            servers[leader].kill_and_restart();
        };
        kill_leader();
        // A group appears and gets slots while the archiver is down.
        archiver.signal(Signal::KILL);
        let third = env.join_new_group(gateway, &patient);
        env.run_at(gateway, &["rebalance", "--accept-fewer-copies"]).assert_exit(0);
        archiver = follow();
        kill_leader();
        let paused = pause.write().unwrap();
        let flush_begun = now();
        assert_eq!(Redis::connect(gateway.port).unwrap().query("FLUSHALL").unwrap(), Value::ok());
        let flush = flush_begun..=now();
        drop(paused);
        repository.catch_up();
        let group = third.get("/worker").json()["group"].to_string();
        env.run_at(gateway, &["drain", "--group", &group]).assert_exit(0);
        sleep_ms(1000);
        drop(stopper);
        (lanes.map(|lane| lane.join().unwrap()), files.join().unwrap(), flush, third)
    });
    let ended = now();
    repository.catch_up();
    assert_eq!(repository.periods().len(), 1, "{}", archiver.output.text());
    let log = gateway.log();
    let before_flush =
        parse(log.split("FLUSHALL; the state before it is --at ").nth(1).unwrap().lines().next().unwrap());
    drop((archiver, servers, gateway, third));

    let target = env.server(&[]);
    let [mut restored, mut expected] = [(); 2].map(|()| Redis::connect(target.port).unwrap());
    expected.query("SELECT 1").unwrap();
    let mut rng = Rng::from_env();
    let count = std::env::var("CATSTORE_TEST_MOMENTS").map_or(4, |count| count.parse().unwrap());
    let random = std::iter::repeat_with(|| begun + rng.below((ended - begun) as u64) as i64);
    let mut moments: Vec<i64> = random
        .filter(|moment| !flush.contains(moment))
        .take(count)
        .chain([before_flush, ended + 2])
        .collect();
    moments.sort_unstable();
    // The steps that database 1 reflects.
    let mut replayed = [0; LANES];
    let mut is_flushed = false;
    for moment in moments {
        restored.query("FLUSHDB").unwrap();
        repository.restore(&["--at", &format(moment), "--master", &target.address()]).assert_exit(0);
        let is_after_flush = moment > before_flush;
        let flushed =
            |times: &[[i64; 2]]| times.iter().filter(|[_, at]| is_after_flush && at <= flush.start()).count();
        let check_step = |times: &[[i64; 2]], step: Option<usize>| {
            let acknowledged = times
                .iter()
                .filter(|[_, at]| *at < moment - 1 || moment == before_flush && at <= flush.start())
                .count();
            let begun = times.iter().filter(|[at, _]| *at <= moment + 1).count();
            let step = step.unwrap_or(flushed(times));
            assert!(
                (acknowledged..=begun).contains(&step),
                "{}: {step} is not in {acknowledged}..={begun}",
                format(moment)
            );
            step
        };
        if is_after_flush && !std::mem::replace(&mut is_flushed, true) {
            expected.query("FLUSHDB").unwrap();
            replayed = lanes.each_ref().map(|times| flushed(times));
        }
        for (lane, times) in lanes.iter().enumerate() {
            let step = check_step(
                times,
                restored.query(&format!("GET {{{lane}}}step")).unwrap().text().parse().ok(),
            );
            (replayed[lane] + 1..=step).for_each(|n| drop(expected.transaction(&transaction(lane, n))));
            replayed[lane] = step;
            for key in LANE_KEYS.map(|name| format!("{{{lane}}}{name}")) {
                let exists = expected.call(&["EXISTS", &key]);
                assert_eq!(restored.call(&["EXISTS", &key]), exists, "{key}");
                if exists == Value::Integer(1) {
                    // The TTLs were set at different times.
                    assert_alike(&mut expected, &mut restored, &[&key], Likeness::Within(3_600_000));
                }
            }
        }
        let contents = target.value("file");
        let step = check_step(
            &files,
            contents.as_ref().map(|bytes| str::from_utf8(&bytes[..8]).unwrap().parse().unwrap()),
        );
        assert!(contents.is_none_or(|bytes| bytes == file(step)));
    }
}

#[test]
#[ignore = "make test-all"]
fn repository_alone_restores_a_larger_cluster_that_keeps_applications_out() {
    let cluster = Cluster::start();
    let env = TestEnv::new();
    let mut source = Redis::connect(cluster.server.port).unwrap();
    let keys = [create_samples(&mut source), vec!["file"]].concat();
    let repository = Repository::any(&env);
    let mut archiver = repository.follow(&cluster.server.address(), &[]);
    archiver.wait_for(&["a chain starts"]);
    cluster.server.put("file", file(1));
    source.pipeline(&["SELECT 2", "MSET session/1 a session/2 b other c", "SELECT 0"]);
    wait_until("the status has the age", || {
        cluster.run(&["status"]).text().contains("restorable up to").then_some(())
    });
    assert!(counter(&cluster.server.get("/metrics").text(), "catstore_backup_age_seconds") < 60.0);
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);

    let first = env.server(&["--await-restore"]);
    let second = env.join_new_group(&first, &[]);
    wait_until("the slots are balanced", || {
        (slot_counts(first.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let mut target = Redis::connect(second.port).unwrap();
    target.pipeline(&["SET a 1", "GET a", "DBSIZE"]).iter().for_each(|reply| reply.assert_error("LOADING"));
    assert_eq!(first.get("/kv/a").status, 503);
    let look = repository.restore(&["--db", "2", "--master", &first.address()]).assert_exit(0).text();
    assert!(look.contains("kept out") && first.get("/kv/a").status == 503, "{look}");
    repository.restore(&["--master", &first.address(), "--yes"]).assert_exit(0);
    wait_until("the cluster is open", || (second.get("/kv/a").status == 404).then_some(()));
    assert_same_keys(&mut source, &mut target, &keys);

    target.pipeline(&["SELECT 2", "SET session/1 newer", "DEL session/2 other"]);
    let options = ["--db", "2", "--prefix", "session/", "--if-absent", "--master", &first.address()];
    assert!(
        repository.restore(&options).assert_exit(0).text().contains("restored 1 key; skipped 1 existing")
    );
    assert_eq!(target.query("MGET session/1 session/2 other").unwrap().text(), "newer b ");

    cluster.run(&["backup", "end"]).assert_exit(0);
    assert!(!cluster.server.get("/metrics").text().contains("catstore_backup_age_seconds"));
}

#[test]
#[ignore = "make test-all"]
fn mistakes_and_damage_get_a_clear_error_and_change_nothing() {
    let env = TestEnv::new();
    let cluster = Cluster::of(env.server(&[]), env);
    let _second = cluster.add_group();
    wait_until("the slots are balanced", || {
        (slot_counts(cluster.server.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let address = cluster.server.address();
    let other = cluster.env.server(&[]);
    let repository = Repository::directory(&cluster.env);
    let mut archiver = repository.follow(&address, &[]);
    archiver.wait_for(&["a chain starts", "a chain starts"]);
    (0..20).for_each(|number| drop(cluster.server.put(format!("key{number}"), "value")));
    assert!(repository.follow(&address, &[]).assert_exit(4).contains("another archiver"));
    assert!(repository.follow(&other.address(), &[]).assert_exit(4).contains("is the repository of cluster"));
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);

    let restore = |options: &[&str]| repository.restore(&[&["--master", &other.address()], options].concat());
    for time in ["1h ago", "2100-01-01T00:00:00Z"] {
        assert!(restore(&["--at", time]).assert_exit(4).stderr.contains("no chain"));
    }
    let mut paths = list_files(Path::new(&repository.location));
    paths.sort();
    // No restore needs a segment that ends before the base.
    let number = |path: &Path| -> Option<u64> { path.file_name()?.to_str()?.split('-').nth(1)?.parse().ok() };
    let bases: Vec<_> = paths
        .iter()
        .filter_map(|path| Some((path.ancestors().nth(2)?.to_owned(), number(path.parent()?)?)))
        .collect();
    paths.retain(|path| {
        !bases.iter().any(|(timeline, base)| {
            path.starts_with(timeline) && number(path).is_some_and(|last| last <= *base)
        })
    });
    for path in &paths {
        let bytes = fs::read(path).unwrap();
        let mut altered = bytes.clone();
        altered[bytes.len() / 2] ^= 1;
        // The end of a log looks like the end of the archiver.
        let is_last = path.parent().unwrap().ends_with("log")
            && !paths.iter().any(|later| later > path && later.parent() == path.parent());
        for damaged in [Some(&bytes[..bytes.len() - 1]), Some(&altered), None]
            .into_iter()
            .filter(|damaged| damaged.is_some() || !is_last)
        {
            damaged.map_or_else(|| fs::remove_file(path), |bytes| fs::write(path, bytes)).unwrap();
            let output = restore(&[]);
            assert!(output.code >= 4 && output.text().is_empty(), "{}: {}", path.display(), output.stderr);
        }
        fs::write(path, bytes).unwrap();
    }
    assert_eq!(Redis::connect(other.port).unwrap().query("DBSIZE").unwrap(), Value::Integer(0));
    assert!(restore(&[]).assert_exit(0).text().contains("restored 20 keys"));
}

#[test]
#[ignore = "make test-all"]
fn archiver_replaces_whatever_goes_missing() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    cluster.server.put("key", "value");
    let _archiver = repository.follow(&cluster.server.address(), &["--keep", "20s"]);
    for (gaps, lost) in (1..).zip(["/000000", "/log/", "/repository/"]) {
        repository.catch_up();
        for path in list_files(Path::new(&repository.location)) {
            let name = path.to_str().unwrap();
            if name.ends_with(lost) || lost.ends_with('/') && name.contains(lost) {
                // It may have expired.
                let _ = fs::remove_file(path);
            }
        }
        catstore_harness::wait_up_to(PATIENCE, "the gap is counted", || {
            let count = counter(&cluster.server.get("/metrics").text(), "catstore_backup_gaps_total");
            (count >= f64::from(gaps)).then_some(())
        });
        repository.catch_up();
        assert!(repository.restore(&["--dry-run"]).assert_exit(0).text().contains("verified 1 key"));
    }
}

#[test]
#[ignore = "make test-all"]
fn absent_archiver_fills_no_disk_and_starts_a_new_chain() {
    let env = TestEnv::new();
    let Some(_disk) = Tmpfs::mount(env.path("disk"), "size=700m") else { return };
    let server = env.node_spec("server", free_port(), &[]).data(&env.path("disk/data")).spawn();
    let repository = Repository::directory(&env);
    let archiver = repository.follow(&server.address(), &[]);
    repository.catch_up();
    archiver.signal(Signal::STOP);
    let mut client = Redis::connect(server.port).unwrap();
    let value = Rng::new(1).bytes(900 << 10);
    (0..900).for_each(|_| assert_eq!(client.call(&[&b"SET"[..], b"key", &value]), Value::ok()));
    assert!(free_bytes(&env.path("disk")) > 140 << 20);
    archiver.signal(Signal::CONT);
    repository.catch_up();
    assert!(archiver.output.text().contains("there is a gap"));
    assert_eq!(
        (repository.periods().len(), counter(&server.get("/metrics").text(), "catstore_backup_gaps_total")),
        (2, 1.0)
    );
}

#[test]
#[ignore = "make test-all"]
fn archiver_holds_up_no_delete_on_a_full_disk_and_continues_afterwards() {
    let env = TestEnv::new();
    let Some(_disk) = Tmpfs::mount(env.path("disk"), "size=400m") else { return };
    let spec = env.node_spec("server", free_port(), &["--reserve", "200MiB"]);
    let server = spec.data(&env.path("disk/data")).spawn();
    let repository = Repository::directory(&env);
    let _archiver = repository.follow(&server.address(), &[]);
    repository.catch_up();
    let mut client = Redis::connect(server.port).unwrap();
    let value = Rng::new(1).bytes(100 << 10);
    let mut set = |number: usize| client.call(&[&b"SET"[..], number.to_string().as_bytes(), &value]);
    (0..100).for_each(|number| assert_eq!(set(number), Value::ok()));
    fs::write(env.path("disk/other"), vec![0; free_bytes(&env.path("disk")) - (210 << 20)]).unwrap();
    (100..).map(set).find(|reply| *reply != Value::ok()).unwrap().assert_error("OOM");
    for number in 0..100 {
        assert_eq!(client.query(&format!("DEL {number}")).unwrap(), Value::Integer(1));
        sleep_ms(20);
    }
    repository.catch_up();
}

#[test]
#[ignore = "make test-all"]
fn repository_leaves_the_volume_of_a_server_to_the_database() {
    let env = TestEnv::new();
    let Some(_disk) = Tmpfs::mount(env.path("disk"), "size=480m") else { return };
    let server = env.node_spec("server", free_port(), &[]).data(&env.path("disk/data")).spawn();
    let location = env.path("disk/backup").to_str().unwrap().to_owned();
    let repository = Repository { location, ..Repository::directory(&env) };
    let archiver = repository.follow(&server.address(), &[]);
    repository.catch_up();
    let mut client = Redis::connect(server.port).unwrap();
    let mut rng = Rng::new(1);
    wait_until("the archiver stops writing", || {
        assert_eq!(client.call(&[&b"SET"[..], b"key", &rng.bytes(200 << 10)]), Value::ok());
        archiver.output.text().contains("left to the database").then_some(())
    });
    assert!(free_bytes(&env.path("disk")) > 200 << 20);
    assert_eq!(repository.periods().len(), 1, "what was archived remains");

    drop(archiver);
    let mut archiver = repository.follow(&server.address(), &["--keep", "10s", "--yes"]);
    archiver.wait_for(&["expired chain"]);
    repository.catch_up();
}

#[test]
#[ignore = "make test-all"]
fn shorter_retention_is_a_way_out_of_a_full_volume() {
    let env = TestEnv::new();
    let Some(_disk) = Tmpfs::mount(env.path("disk"), "size=40m") else { return };
    let server = env.server(&[]);
    let location = env.path("disk/backup").to_str().unwrap().to_owned();
    let repository = Repository { location, ..Repository::directory(&env) };
    let archiver = repository.follow(&server.address(), &[]);
    repository.catch_up();
    let mut rng = Rng::new(1);
    // What the archiver lags behind does not fit either.
    for _ in 0..300 {
        server.put("key", rng.bytes(200 << 10));
    }
    wait_until("the status says what to do", || {
        env.run_at(&server, &["status"]).text().contains("a shorter --keep").then_some(())
    });
    assert_eq!(repository.periods().len(), 1, "what was archived remains");

    drop(archiver);
    server.put("key", "last");
    // A retention must be at least this long, and shortens nothing until the history is longer.
    sleep_ms(5000);
    let mut archiver = repository.follow(&server.address(), &["--keep", "5s", "--yes"]);
    archiver.wait_for(&["expired chain"]);
    repository.catch_up();

    // An archiver that had room skips nothing.
    drop(archiver);
    let archiver = repository.follow(&server.address(), &["--keep", "1h"]);
    repository.catch_up();
    drop(archiver);
    let archiver = repository.follow(&server.address(), &["--keep", "5s", "--yes"]);
    repository.catch_up();
    assert!(!archiver.output.text().contains("there is a gap"));
    repository.restore(&["--into", "restored/", "--master", &server.address()]).assert_exit(0);
    server.assert_value("restored/key", "last");
}

#[test]
#[ignore = "make test-all"]
fn archive_does_not_take_the_reserve_of_a_server_on_its_volume() {
    let env = TestEnv::new();
    let Some(_disk) = Tmpfs::mount(env.path("disk"), "size=400m") else { return };
    let spec = env.node_spec("server", free_port(), &["--reserve", "200MiB"]);
    let server = spec.data(&env.path("disk/data")).spawn();
    server.put("film", Rng::new(1).bytes(30 << 20));
    env.run_at(&server, &["status", "--check"]).assert_exit(0);
    fs::write(env.path("disk/other"), vec![0; free_bytes(&env.path("disk")) - (210 << 20)]).unwrap();
    let output = env.run_at(&server, &["backup", env.path("disk/keys.tar").to_str().unwrap()]);
    assert!(output.code != 0 && output.stderr.contains("left to the database"), "{output:?}");
    server.put("key", "value");
}

#[test]
#[ignore = "make test-all"]
fn rollback_starts_a_new_chain_and_old_chains_expire() {
    let env = TestEnv::new();
    let mut server = env.server(&[]);
    let repository = Repository::any(&env);
    let archiver = repository.follow(&server.address(), &[]);
    repository.catch_up();
    server.stop();
    copy_dir(&server.spec.data, &env.path("copy"));
    server.restart();
    server.put("lost", "1");
    repository.catch_up();
    drop(archiver);
    server.stop();
    fs::remove_dir_all(&server.spec.data).unwrap();
    fs::rename(env.path("copy"), &server.spec.data).unwrap();
    server.restart();
    (0..50).for_each(|_| drop(server.put("kept", "1")));
    let rolled_back = now();
    let mut archiver = repository.follow(&server.address(), &["--keep", "5s", "--yes"]);
    archiver.wait_for(&["rolled back", "a chain starts", "a chain starts"]);
    wait_until("the old chains have expired", || {
        matches!(repository.periods()[..], [[from, _]] if from > rolled_back + 5000).then_some(())
    });
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);
    let restored =
        repository.restore(&["--into", "restored/", "--master", &server.address()]).assert_exit(0).text();
    assert!(restored.contains("restored 1 key\n"), "{restored}");
    server.assert_value("restored/kept", "1");
}

#[test]
#[ignore = "make qualify SUITES=backup"]
fn five_gibibytes_pass_through_processes_of_half_a_gibibyte() {
    let Some(cgroup) = Cgroup::new("memory") else { return };
    cgroup.set_limit(&(512 << 20).to_string());
    let env = TestEnv::new();
    let repository = Repository::any(&env);
    let limited = |args: &[&str]| {
        let unlimited = repository.command(args);
        let mut command = env.command("sh");
        command
            .args(["-c", r#"echo $$ >"$0" && exec "$@""#])
            .arg(cgroup.procs_file())
            .arg(binary())
            .args(args);
        command.envs(unlimited.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Background::start(command)
    };
    // Small values, large ones, and a transaction of 200 MiB.
    let value =
        |n: u64| Rng::new(n).bytes([1000, 100_000, 3_000_000][(n % 2 + u64::from(n % 200 == 1)) as usize]);
    let source = env.server(&["--max-transaction-time", "60s", "--command-timeout", "60s"]);
    let mut client = Redis::connect(source.port).unwrap();
    let mut fill = |numbers: std::ops::Range<u64>| {
        numbers.for_each(|n| {
            assert_eq!(client.call(&[&b"SET"[..], n.to_string().as_bytes(), &value(n)]), Value::ok())
        });
    };
    let mebibytes: u64 = std::env::var("CATSTORE_TEST_MIB").map_or(5120, |size| size.parse().unwrap());
    let count = mebibytes * 84_000 / 5120;
    fill(0..count / 2);
    let archiver = limited(&["backup", "--follow", &repository.location, "--master", &source.address()]);
    repository.catch_up();
    fill(count / 2..count);
    let script = "local v = string.rep('x', 1000) for i = 1, 200000 do redis.call('hset', 'large', i, v) end";
    assert_eq!(client.call(&["EVAL", script, "0"]), Value::Nil);
    let from = moment();
    assert_eq!(client.call(&["FLUSHDB"]), Value::ok());
    let to = moment();
    repository.catch_up();
    archiver.signal(Signal::TERM);
    print!("{}", archiver.assert_exit(0));

    let run = |node: &catstore_harness::Node, subcommand: &str, options: &[&str]| {
        let started = now();
        limited(&[&[subcommand, &repository.location, "--master", &node.address()], options].concat())
            .assert_exit(0);
        println!("{subcommand} {options:?} took {} ms", now() - started);
    };
    let check = |node: &catstore_harness::Node| {
        let mut client = Redis::connect(node.port).unwrap();
        (0..count).for_each(|n| assert!(client.call(&["GET", &n.to_string()]) == Value::Bulk(value(n))));
        assert_eq!(client.query("HLEN large").unwrap(), Value::Integer(200_000));
    };
    run(&source, "history", &[]);
    run(&source, "history", &["--db", "0", "--key", "large"]);
    run(&source, "undo", &["--db", "0", "--from", &from, "--to", &to, "--yes"]);
    check(&source);
    drop(source);

    let target = env.server(&[]);
    run(&target, "restore", &["--at", &from]);
    check(&target);
}
