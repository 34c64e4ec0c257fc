//! `catstore history` finds a bad deploy, and `catstore undo` reverts it while the application keeps writing.

use super::{Repository, format, moment, now};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::watcher::EventStream;
use catstore_harness::{Cluster, StopOnDrop, list_files, sleep_ms};
use rustix::process::Signal;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

const SESSIONS: Range<u64> = 0..3000;
const DELETED_SESSIONS: Range<u64> = 0..2000;
const LOGGED_OUT: Range<u64> = 2000..2300;
const USERS: Range<u64> = 0..2000;
const SPOILED: Range<u64> = 0..500;
const DEBITED: Range<u64> = 250..1250;
const DELETED_USERS: Range<u64> = 1900..2000;

/// Runs `template` with each of `numbers` in the place of `#`.
fn for_each(redis: &mut Redis, numbers: impl Iterator<Item = u64>, template: &str) -> Vec<Value> {
    let commands: Vec<String> = numbers.map(|number| template.replace('#', &number.to_string())).collect();
    let replies: Vec<Value> = commands.chunks(500).flat_map(|commands| redis.pipeline(commands)).collect();
    assert_eq!(replies.iter().find(|reply| matches!(reply, Value::Error(_))), None, "{template}");
    replies
}

/// Zooms into the chart until it shows the first burst of deletions alone. Returns its start and its end.
fn find_window(cluster: &Cluster) -> [String; 2] {
    const BURST: u64 = 2100;
    let history = |options: &[&str]| {
        cluster.run(&[&["history", "--db", "shop", "--json"], options].concat()).assert_exit(0).json()
    };
    let mut chart = history(&[]);
    assert_eq!(chart["total"]["deleted"], BURST + 300, "{chart}");
    for _ in 0..5 {
        let mut deleted = 0;
        let mut burst = Vec::new();
        for bucket in chart["buckets"].as_array().unwrap() {
            if bucket["deleted"] != 0 && deleted < BURST {
                deleted += bucket["deleted"].as_u64().unwrap();
                burst.push(bucket);
            }
        }
        let window =
            [&burst[0]["from"], &burst[burst.len() - 1]["to"]].map(|time| time.as_str().unwrap().to_owned());
        chart = history(&["--from", &window[0], "--to", &window[1]]);
        if chart["total"]["deleted"] == BURST && chart["total"]["created"] == 0 {
            let prefixes = chart["prefixes"].as_array().unwrap();
            assert!(
                prefixes.iter().any(|row| row["prefix"] == "session:" && row["deleted"] == 2000),
                "{chart}"
            );
            return window;
        }
    }
    panic!("the chart does not isolate the deploy: {chart}");
}

#[test]
#[ignore = "make test-all"]
fn bad_deploy_is_found_and_undone_and_later_writes_are_kept() {
    let cluster = Cluster::start_with(&["--command-timeout", "60s"]);
    cluster.run(&["database", "set", "1", "--name", "shop"]).assert_exit(0);
    let [mut redis, mut visitor] = [(); 2].map(|()| {
        let mut redis = Redis::connect(cluster.server.port).unwrap();
        redis.query("SELECT 1").unwrap();
        redis
    });
    for_each(&mut redis, USERS, "HSET user:# email #@example.com balance 100 visits 0");
    for_each(&mut redis, SESSIONS, "SET session:# token-# EX 9000");
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();

    let stop = AtomicBool::new(false);
    let visits = std::thread::scope(|scope| {
        // Normal traffic includes one of the spoiled users.
        let stopper = StopOnDrop(&stop);
        let traffic = scope.spawn(|| {
            let mut visits = 0;
            while !stop.load(Ordering::Relaxed) {
                visits += 1;
                let replies = visitor.pipeline(&["HINCRBY user:0 visits 1", "EXPIRE session:2999 9000"]);
                assert_eq!(replies, [Value::Integer(visits), Value::Integer(1)]);
                sleep_ms(10);
            }
            visits
        });

        // The deploy, with half of the debits. The pause after it shows in the chart.
        let begun = now();
        for_each(&mut redis, DELETED_SESSIONS, "DEL session:#");
        for_each(&mut redis, SPOILED, "HSET user:# email undefined");
        for_each(&mut redis, DEBITED.step_by(2), "HINCRBY user:# balance -10");
        for_each(&mut redis, DELETED_USERS, "DEL user:#");
        sleep_ms(2000 + (now() - begun) as u64);
        for_each(&mut redis, DEBITED.skip(1).step_by(2), "HINCRBY user:# balance -10");
        for_each(&mut redis, LOGGED_OUT, "DEL session:#");
        repository.catch_up();

        // The operator looks, and nothing is written without consent.
        let [from, to] = find_window(&cluster);
        let changes = cluster.run(&["history", "--db", "shop", "--key", "user:7"]).assert_exit(0).text();
        assert!(
            ["email", "7@example.com", "undefined"].iter().all(|word| changes.contains(word)),
            "{changes}"
        );
        let undo = |options: &[&str]| {
            cluster.run(&[&["undo", "--db", "shop", "--from", &from, "--to", &to], options].concat())
        };
        assert_eq!(
            undo(&["--only", "deleted", "--dry-run", "--json"]).assert_exit(0).json()["restored"],
            2100
        );
        let unasked = undo(&["--only", "deleted"]);
        assert!(unasked.code > 1 && unasked.stderr.contains("--yes"), "{unasked:?}");
        assert_eq!(redis.query("DBSIZE").unwrap(), Value::Integer(2600));

        assert!(undo(&["--only", "deleted", "--yes"]).assert_exit(0).text().contains("--run"));
        let report =
            undo(&["--prefix", "user:", "--field", "email", "--yes", "--json"]).assert_exit(0).json();
        assert_eq!(report["reverted"], 500, "{report}");
        drop(stopper);
        traffic.join().unwrap()
    });

    for (number, user) in USERS.zip(for_each(&mut redis, USERS, "HMGET user:# email balance visits")) {
        let balance = if DEBITED.contains(&number) { 90 } else { 100 };
        let visits = if number == 0 { visits } else { 0 };
        assert_eq!(user.text(), format!("{number}@example.com {balance} {visits}"));
    }
    for (number, session) in SESSIONS.zip(for_each(&mut redis, SESSIONS, "GET session:#")) {
        let expected = if LOGGED_OUT.contains(&number) { String::new() } else { format!("token-{number}") };
        assert_eq!(session.text(), expected);
    }
    let ttls = for_each(&mut redis, DELETED_SESSIONS, "TTL session:#");
    assert!(ttls.iter().all(|ttl| matches!(ttl, Value::Integer(1..9000))));
}

#[test]
fn wrong_ttls_are_undone_and_clients_notice_the_writes() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    let [mut redis, mut waiter] = [(); 2].map(|()| Redis::connect(cluster.server.port).unwrap());
    redis.pipeline(&["SET soon 1", "SET later 2", "HSET hash a 3 b 4", "HSET lone a 5", "RPUSH jobs job"]);
    redis.pipeline(&["SET doomed 1 PX 1000", "HSETEX hash PX 1000 FIELDS 1 doomed 1", "SET logout 1"]);
    let from = moment();
    redis.pipeline(&["PEXPIRE soon 1", "PEXPIRE later 1000", "DEL jobs", "DEL doomed", "HDEL hash doomed"]);
    redis.pipeline(&["HPEXPIRE hash 1000 FIELDS 1 a", "HPEXPIRE lone 1000 FIELDS 1 a", "DEL logout"]);
    let to = moment();
    sleep_ms(1000);
    repository.catch_up();

    waiter.send(b"BLPOP jobs 0\r\n").unwrap();
    let mut watch = EventStream::open(cluster.server.port, "prefix=soon");
    redis.pipeline(&["SET logout 1", "DEL logout"]);
    let report = cluster.run(&["undo", "--db", "0", "--from", &from, "--to", &to, "--yes", "--json"]);
    let report = report.assert_exit(1).json();
    assert!(report["conflicts"] == 1 && report["conflict_examples"][0]["key"] == "logout", "{report}");
    assert_eq!(waiter.read().unwrap().text(), "jobs job");
    assert_eq!(watch.next_event().data["key"], "soon");
    assert_eq!(cluster.server.get("/worker").json()["whole_uses"], serde_json::json!([]));
    let values = redis.pipeline(&["MGET soon later", "HMGET hash a b", "HGET lone a", "HLEN hash", "DBSIZE"]);
    assert_eq!(Value::Array(values).text(), "1 2 3 4 5 2 4");
    let ttls = redis.pipeline(&["TTL soon", "TTL later", "HTTL hash FIELDS 1 a", "HTTL lone FIELDS 1 a"]);
    assert_eq!(Value::Array(ttls).text(), "-1 -1 -1 -1");
}

#[test]
#[ignore = "make test-all"]
fn deletion_of_missing_data_holds_however_and_whenever_it_is_sent() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    for_each(&mut redis, SESSIONS, "SET session:# 1");
    for_each(&mut redis, 0..20_000, "HSET sessions # 1");
    redis.pipeline(&["MSET a 1 b 1", "HSET hash a 1 b 1 kept 1", "SADD set a kept"]);
    redis.pipeline(&[
        "ZADD scores 1 a 2 kept 3 z",
        "RPUSH list a",
        "XADD stream 1 a 1",
        "MSET user:a 1 users 1",
    ]);
    let from = moment();
    redis.query("FLUSHDB").unwrap();
    let to = moment();
    redis.pipeline(&["GETEX a PXAT 1", "DELEX b IFEQ 1", "SMOVE set other a"]);
    redis.pipeline(&["HEXPIRE hash 0 FIELDS 1 a", "HGETEX hash PXAT 1 FIELDS 1 b"]);
    redis.pipeline(&["ZREMRANGEBYSCORE scores -inf (2", "ZREMRANGEBYLEX scores (kept +"]);
    redis.pipeline(&["LREM list 0 a", "XDEL stream 1"]);
    cluster.run(&["delete", "--prefix", "user:", "--yes"]).assert_exit(0);
    repository.catch_up();

    // Users log out all through the undo.
    let is_done = AtomicBool::new(false);
    let logged_out = std::thread::scope(|scope| {
        let logouts = scope.spawn(|| {
            let sessions = SESSIONS.take_while(|_| !is_done.load(Ordering::Relaxed));
            let log_out = |number: &u64| {
                let log_in = format!("SET session:{number} 2");
                let commands = [log_in, format!("DEL session:{number}"), format!("HDEL sessions {number}")];
                // Every other user has logged in again first.
                redis.pipeline(&commands[(number % 2) as usize..]);
                sleep_ms(5);
            };
            sessions.inspect(log_out).count() as u64
        });
        let _stop = StopOnDrop(&is_done);
        cluster.run(&["undo", "--db", "0", "--from", &from, "--to", &to, "--yes"]).assert_exit(1);
        is_done.store(true, Ordering::Relaxed);
        logouts.join().unwrap()
    });
    let existing = for_each(&mut redis, SESSIONS, "EXISTS session:#");
    assert!(
        existing
            .iter()
            .zip(SESSIONS)
            .all(|(exists, number)| { *exists == Value::Integer((number >= logged_out).into()) })
    );
    assert_eq!(redis.query("HLEN sessions").unwrap(), Value::Integer(20_000 - logged_out as i64));
    let rest = redis.pipeline(&[
        "EXISTS a b list stream",
        "KEYS user*",
        "HKEYS hash",
        "SMEMBERS set",
        "ZRANGE scores 0 -1",
    ]);
    assert_eq!(Value::Array(rest).text(), "0 users kept kept kept");
}

#[test]
#[ignore = "make test-all"]
fn window_that_the_repository_does_not_cover_is_refused() {
    let cluster = Cluster::start();
    let server = &cluster.server;
    let other = cluster.env.server(&[]);
    other.put("key", "bad");
    server.put("key", "good");
    let too_early = format(now() - 3_600_000);
    let repository = Repository::directory(&cluster.env);
    let archiver = repository.follow(&server.address(), &[]);
    repository.catch_up();
    let mut redis = Redis::connect(server.port).unwrap();
    redis.query("HSET cart user alice card 4111").unwrap();
    let from = moment();
    server.put("key", "bad");
    redis.query("HDEL cart card").unwrap();
    let to = moment();

    // Losing the segments of a later write leaves a gap.
    let [earlier, later, _] = ["kept", "unarchived", "last"].map(|key| {
        server.put(key, "1");
        if key == "unarchived" {
            redis.pipeline(&["DEL cart", "HSET cart user bob"]);
        }
        repository.catch_up();
        list_files(Path::new(&repository.location))
    });
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);
    for path in later {
        if !earlier.contains(&path) && path.parent().unwrap().ends_with("log") && path.exists() {
            std::fs::remove_file(path).unwrap();
        }
    }
    let _archiver = repository.follow(&server.address(), &[]);
    repository.catch_up();
    let after_gap = moment();
    repository.catch_up();
    assert_eq!(repository.periods().len(), 2);

    let future = format(now() + 3_600_000);
    let undo = |node, from: &str, to: &str| {
        cluster
            .env
            .run_at(node, &["undo", &repository.location, "--db", "0", "--from", from, "--to", to, "--yes"])
    };
    for (node, from, to, problem) in [
        (server, &too_early, &to, "chain"),
        (server, &from, &future, "chain"),
        (server, &from, &after_gap, "gap"),
        (server, &to, &from, "--from"),
        (&other, &from, &to, "cluster"),
    ] {
        let output = undo(node, from, to);
        assert!(matches!(output.code, 2 | 4) && output.stderr.contains(problem), "{problem}: {output:?}");
        node.assert_value("key", "bad");
    }
    // The log does not show that the cart was replaced, but Bob must not get Alice's card.
    assert!(undo(server, &from, &to).assert_exit(1).stderr.contains("conflict: cart"));
    assert_eq!(redis.query("HGETALL cart").unwrap().text(), "user bob");
    server.assert_value("key", "good");
    server.assert_value("unarchived", "1");
}

#[test]
#[ignore = "make test-all"]
fn earlier_undo_neither_costs_a_later_write_nor_hides_other_damage() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.pipeline(&["SET stock 10", "HSET user email good", "HSET tokens revoked 1 other 1"]);
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    let from = moment();
    redis.pipeline(&["DECR stock", "HSET user email bad", "HPEXPIRE tokens 1000 FIELDS 1 revoked"]);
    redis.query("DEL user").unwrap();
    let to = moment();
    redis.query("HDEL tokens revoked").unwrap();
    let undo =
        |options: &[&str]| cluster.run(&[&["undo", "--from", &from, "--to", &to, "--yes"], options].concat());

    // A real sale leaves the same value as the mistake did.
    undo(&["--key", "stock"]).assert_exit(0);
    redis.query("DECR stock").unwrap();
    undo(&["--key", "stock"]).assert_exit(0);
    assert_eq!(redis.query("GET stock").unwrap().text(), "9");

    // The user is back, but still has the wrong address.
    undo(&["--key", "user", "--only", "deleted"]).assert_exit(0);
    redis.query("HSET user visits 1").unwrap();
    undo(&["--key", "user"]).assert_exit(1);

    sleep_ms(1000);
    undo(&["--key", "tokens"]);
    assert_eq!(redis.query("HKEYS tokens").unwrap().text(), "other");
}
