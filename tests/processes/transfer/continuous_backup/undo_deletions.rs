//! Undoes deletions and flushes with loose periods, while the application creates its keys again.

use super::{Repository, moment};
use catstore_harness::background::Background;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, CmdOutput, Rng, sleep_ms};
use std::collections::{BTreeMap, BTreeSet};

const TYPES: [&str; 4] = ["string", "hash", "zset", "list"];
const KEYS_PER_TYPE: u64 = 25;

/// The values or the elements of each key. No two writes have the same.
type Contents = BTreeMap<String, BTreeSet<String>>;

struct Application {
    redis: Redis,
    rng: Rng,
    writes: u64,
    contents: Contents,
    /// The keys that have been created since the period began.
    created: BTreeSet<String>,
    deletions: BTreeMap<String, Deletion>,
}

/// The first deletion of a key in the period.
struct Deletion {
    elements: BTreeSet<String>,
    /// Whether undo has no excuse not to revert it.
    is_clear: bool,
}

fn read_command(key: &str) -> String {
    match key.split(':').next().unwrap() {
        "string" => format!("MGET {key}"),
        "hash" => format!("HKEYS {key}"),
        "zset" => format!("ZRANGE {key} 0 -1"),
        _ => format!("LRANGE {key} 0 -1"),
    }
}

impl Application {
    fn read(&mut self) -> Contents {
        let Value::Array(keys) = self.redis.query("KEYS *").unwrap() else { panic!() };
        let keys: Vec<String> = keys.iter().map(Value::text).collect();
        let replies = self.redis.pipeline(&keys.iter().map(|key| read_command(key)).collect::<Vec<_>>());
        keys.into_iter()
            .zip(replies.iter().map(|reply| reply.text().split(' ').map(str::to_owned).collect()))
            .collect()
    }

    /// Runs `command`, and records the deletions that it causes if `is_in_period`.
    fn run(&mut self, command: &str, is_in_period: bool) {
        assert!(!matches!(self.redis.query(command).unwrap(), Value::Error(_)), "{command}");
        if let (Some(key), false) = (command.strip_prefix("DEL "), is_in_period) {
            self.deletions.entry(key.to_owned()).and_modify(|deletion| deletion.is_clear = false);
        }
        let now = self.read();
        for key in now.keys().filter(|key| !self.contents.contains_key(*key)) {
            self.created.insert(key.clone());
            self.deletions.entry(key.clone()).and_modify(|deletion| deletion.is_clear = false);
        }
        for (key, elements) in std::mem::replace(&mut self.contents, now) {
            if is_in_period && !self.contents.contains_key(&key) {
                let is_clear =
                    !self.created.contains(&key) && (command.starts_with("DEL") || command == "FLUSHDB");
                self.deletions.entry(key).or_insert(Deletion { elements, is_clear });
            }
        }
    }

    fn write(&mut self, count: usize, is_in_period: bool) {
        for _ in 0..count {
            self.writes += 1;
            let new = self.writes;
            let key_type = TYPES[self.rng.below(4) as usize];
            let key = format!("{key_type}:{}", self.rng.below(KEYS_PER_TYPE));
            let command = match (self.rng.below(6), key_type) {
                (0, _) => format!("DEL {key}"),
                (1, "zset") => format!("ZPOPMIN {key}"),
                (1, "list") => format!("LPOP {key}"),
                (_, "string") => format!("SET {key} {new}"),
                (_, "hash") => format!("HSET {key} {new} v"),
                (_, "zset") => format!("ZADD {key} {new} {new}"),
                _ => format!("RPUSH {key} {new}"),
            };
            self.run(&command, is_in_period);
        }
    }

    /// Checks the state after an undo against the one before it.
    fn check(&mut self, output: CmdOutput, merges: bool) {
        let report = output.json();
        let examples = report["conflict_examples"].as_array().unwrap();
        let conflicts: BTreeSet<&str> =
            examples.iter().map(|conflict| conflict["key"].as_str().unwrap()).collect();
        output.assert_exit((!conflicts.is_empty()).into());
        let undone = self.read();
        let before = std::mem::replace(&mut self.contents, undone.clone());
        let none = BTreeSet::new();
        for key in before.keys().chain(undone.keys()).chain(self.deletions.keys()) {
            let [was, is] = [&before, &undone].map(|contents| contents.get(key).unwrap_or(&none));
            let Some(deletion) = self.deletions.get(key) else {
                assert_eq!(was, is, "{key} was not deleted in the period");
                continue;
            };
            let is_back = deletion.elements.is_subset(is);
            assert!(
                is_back || conflicts.contains(key.as_str()),
                "{key} is missing without a conflict: {report}"
            );
            assert!(is_back || !deletion.is_clear, "{key} was not restored: {report}");
            assert!(
                was == is || was.is_subset(is) && (was.is_empty() || merges),
                "a later write to {key} is lost"
            );
            assert!(
                is.difference(was).all(|added| deletion.elements.contains(added)),
                "{key} has other elements"
            );
            assert!(was == is || deletion.is_clear || merges, "the deletion of {key} may have been meant");
        }
    }
}

/// Returns the arguments that follow `catstore` in the last line of `text` that has `label`.
#[track_caller]
fn printed_command<'a>(text: &'a str, label: &str) -> Vec<&'a str> {
    let line =
        text.lines().rfind(|line| line.contains(label)).unwrap_or_else(|| panic!("no {label} in {text}"));
    line.split_once("catstore ").unwrap().1.split(' ').collect()
}

#[test]
#[ignore = "make test-all"]
fn every_deletion_is_reverted_or_reported_and_no_later_write_is_lost() {
    let cluster = Cluster::start();
    let _second = cluster.env.join_new_group(&cluster.server, &[]);
    let address = cluster.server.address();
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&address, &[]);
    repository.catch_up();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.query("SELECT 1").unwrap();
    let (contents, created, deletions) = Default::default();
    let mut application =
        Application { redis, rng: Rng::from_env(), writes: 0, contents, created, deletions };
    let rounds: u64 = std::env::var("CATSTORE_TEST_ROUNDS").map_or(4, |count| count.parse().unwrap());
    for round in 0..rounds {
        let by_id = round % 4 >= 2;
        let merges = round % 2 == 1;
        application.write(200, false);
        application.created.clear();
        application.deletions.clear();
        let from = moment();
        if !by_id {
            application.write(60, true);
        }
        cluster.run(&["database", "set", "1", "--group", &(1 - round % 2).to_string()]).assert_exit(0);
        if round % 4 > 0 {
            application.run("FLUSHDB", true);
        }
        application.write(60, !by_id);
        let to = moment();
        application.write(40, false);

        let history = cluster.run(&["history", "--db", "1", "--from", &from]).assert_exit(0).text();
        let mut undo = if by_id {
            printed_command(&history, "to revert it")
        } else {
            vec!["undo", "--only", "deleted", "--from", &from, "--to", &to]
        };
        undo.extend(["--yes", "--json"].into_iter().chain(merges.then_some("--merge")));
        application.check(cluster.run(&undo), merges);
    }
}

#[test]
#[ignore = "make test-all"]
fn repeating_a_killed_undo_revives_no_job_that_was_consumed() {
    const QUEUES: usize = 1000;
    let cluster = Cluster::start_with(&["--max-transaction-time", "60s"]);
    let repository = Repository::directory(&cluster.env);
    let address = cluster.server.address();
    let _archiver = repository.follow(&address, &[]);
    repository.catch_up();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let mut for_each = |commands: &str| {
        let script =
            format!("local n = 0 for i = 1, {QUEUES} do local r = redis.call {commands} end return n");
        let reply = redis.call(&["EVAL", &script, "0"]);
        reply.text().parse::<usize>().unwrap_or_else(|_| panic!("{reply:?}"))
    };
    for_each(
        "r('rpush', 'list' .. i, 1, 2) for _, k in {'trimmed', 'merged'} do r('zadd', k .. i, 1, 1, 2, 2) end",
    );
    let from = moment();
    for_each(
        "r('del', 'list' .. i, 'merged' .. i) r('zadd', 'trimmed' .. i, 9, 9) r('zrem', 'trimmed' .. i, 1, 2)",
    );
    let to = moment();
    for_each("r('zadd', 'merged' .. i, 9, 9) r('zadd', 'trimmed' .. i, 8, 8)");

    // A worker takes the first job of each queue that has it.
    let consume = "if r('lindex', 'list' .. i, 0) == '1' then r('lpop', 'list' .. i) n = n + 1 end \
                   for _, k in {'trimmed' .. i, 'merged' .. i} do \
                   if r('zscore', k, 1) then n = n + r('zrem', k, 1) end end";
    let undo = ["undo", "--db", "0", "--from", &from, "--to", &to, "--merge", "--yes"];
    let mut killed = Background::start(repository.command(&[&undo[..], &["--master", &address]].concat()));
    killed.wait_for(&[": started", &from[..19]]);
    let mut consumed =
        catstore_harness::wait_until("a job is back", || Some(for_each(consume)).filter(|count| *count > 0));
    sleep_ms(Rng::from_env().below(100));
    drop(killed);
    for _ in 0..2 {
        consumed += for_each(consume);
        cluster.run(&undo).assert_exit(0);
    }
    assert_eq!(consumed + for_each(consume), 3 * QUEUES);
}

#[test]
fn flush_is_reverted_by_the_line_that_history_prints() {
    let cluster = Cluster::start();
    assert!(cluster.run(&["status"]).text().contains("no continuous backup"));
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    cluster.run(&["database", "set", "1", "--name", "shop"]).assert_exit(0);
    repository.catch_up();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let from = moment();
    // The flush arrives together with the writes around it.
    redis.pipeline(&[
        "SET other 1",
        "SELECT 1",
        "SET session 1",
        "ZADD schedule 1 old",
        "RPUSH jobs old",
        "FLUSHALL",
        "ZADD schedule 2 new",
        "RPUSH jobs new",
    ]);
    let to = moment();

    let history = cluster.run(&["history", "--db", "shop"]).assert_exit(0).text();
    let undo =
        cluster.run(&[printed_command(&history, "to revert it"), vec!["--yes"]].concat()).assert_exit(1);
    assert!(
        undo.stderr.contains("conflict: jobs") && undo.stderr.contains("instead of this undo"),
        "{undo:?}"
    );
    cluster.run(&[printed_command(&undo.text(), "--merge"), vec!["--yes"]].concat()).assert_exit(1);
    let values = redis.pipeline(&["GET session", "ZRANGE schedule 0 -1", "LRANGE jobs 0 -1"]);
    assert_eq!(Value::Array(values).text(), "1 old new new");
    for label in ["database create", "--into-db"] {
        cluster.run(&printed_command(&undo.stderr, label)).assert_exit(0);
    }
    assert!(cluster.run(&["get", "jobs", "--db", "shop-before"]).text().contains("old"));

    let several = cluster.run(&["undo", "--from", &from, "--to", &to, "--yes"]).assert_exit(2).stderr;
    assert!(several.contains("--db shop") && several.contains("--db 0"), "{several}");
}

#[test]
#[ignore = "make test-all"]
fn history_lists_a_drop_and_shows_nothing_of_a_previous_owner() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    cluster.run(&["database", "set", "1", "--name", "shop"]).assert_exit(0);
    repository.catch_up();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.pipeline(&["SELECT 1", "SET secret:1 x", "FLUSHDB", "SET secret:2 x"]);
    repository.catch_up();
    cluster.run(&["database", "drop", "shop", "--yes"]).assert_exit(0);
    cluster.run(&["database", "set", "1", "--name", "blog"]).assert_exit(0);
    redis.query("SET post:1 x").unwrap();

    let history = |options: &[&str]| cluster.run(&[&["history"], options].concat()).assert_exit(0).text();
    let blog = history(&["--db", "blog"]);
    assert!(blog.contains("post:") && !blog.contains("secret") && !blog.contains("removed"), "{blog}");
    assert!(history(&["--db", "blog", "--key", "secret:2"]).contains("0 changes"));
    assert!(!history(&["--db", "shop"]).contains("post:"));
    cluster.run(&printed_command(&history(&[]), "to get them back")).assert_exit(0);
    cluster.run(&["get", "secret:2", "--db", "shop"]).assert_exit(0);
    // The number that `shop` had is still the blog's.
    assert_eq!(redis.query("KEYS *").unwrap().text(), "post:1");
}

#[test]
#[ignore = "make test-all"]
fn what_the_application_has_removed_since_stays_removed() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let fill = [
        "MSET a 1 b 1 c 1 d 1 kept 1",
        "SADD set root x y z kept",
        "HSET hash root 1 x 1 kept 1",
        "ZADD zset 9 root 1 x 2 y 3 z 8 kept",
        "SADD one x",
        "DEL list",
        "RPUSH list x y",
    ];
    let partial = [
        "DEL a b c d kept one list",
        "SREM set x y z kept",
        "HDEL hash x kept",
        "ZREM zset x y z kept",
        "DEL kept",
    ];
    for (mistake, options) in [
        (&partial[..], &[][..]),
        (&["FLUSHDB"], &["--merge"]),
        (&["FLUSHDB"], &["--only", "deleted", "--merge"]),
    ] {
        redis.pipeline(&fill);
        let from = moment();
        redis.pipeline(mistake);
        let to = moment();
        redis.pipeline(&[
            "SADD set y z root",
            "SREM set y",
            "SMOVE set other z",
            "SREM set x",
            "HDEL hash x",
            "SREM one x",
            "SREM list x",
        ]);
        redis.pipeline(&[
            "ZADD zset 2 y 3 z 9 root",
            "ZPOPMIN zset",
            "ZREMRANGEBYSCORE zset 3 3",
            "ZREM zset x",
        ]);
        // Only the timer logs these.
        redis.pipeline(&["DEL a", "GETDEL b", "EXPIRE c -1"]);
        cluster.server.request("DELETE", "/kv/d", &[], None).assert_status(404);
        repository.catch_up();

        let output =
            cluster.run(&[&["undo", "--from", &from, "--to", &to, "--yes"], options].concat()).assert_exit(1);
        let reads = [
            "EXISTS a b c d one",
            "GET kept",
            "SORT set ALPHA",
            "HMGET hash x root kept",
            "ZRANGE zset 0 -1",
            "LRANGE list 0 -1",
        ];
        let found = redis.pipeline(&reads).iter().map(Value::text).collect::<Vec<_>>();
        assert_eq!(found, ["0", "1", "kept root", " 1 1", "kept root", "x y"], "{}", output.text());
    }
}
