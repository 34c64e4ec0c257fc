//! Compares `catstore undo` with a model of its rules, on random histories. `CATSTORE_TEST_ROUNDS` sets their number.
//!
//! The model sees only what a Redis client reads before the window, after it, and before the undo.

use super::{Repository, moment, now};
use catstore_harness::background::Background;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, Rng, StopOnDrop, run_command, sleep_ms};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicBool, Ordering};

const DAY_MS: i64 = 86_400_000;
const TYPES: [&str; 6] = ["string", "list", "stream", "hash", "set", "zset"];
/// Each hash tag has a key for each type. The values with tag 0 are so large that they are staged.
const TAGS: u64 = 10;

/// A value with the day on which it expires.
#[derive(Debug, Clone, PartialEq)]
struct Expiring<T> {
    value: T,
    day: Option<i64>,
}

#[derive(Debug, Clone, PartialEq)]
struct Contents {
    key_type: String,
    /// A string, a list or a stream is one element with an empty name.
    elements: BTreeMap<String, Expiring<String>>,
}

type Key = Expiring<Contents>;
type Database = BTreeMap<String, Key>;

/// Returns what is compared of a key, which leaves out its deadlines.
fn value_of(key: Option<&Key>) -> Option<(&String, Vec<(&String, &String)>)> {
    let Contents { key_type, elements } = &key?.value;
    Some((key_type, elements.iter().map(|(name, element)| (name, &element.value)).collect()))
}

/// Undoes a whole key or one element, given as it was before, as it was after, and as it is now. Returns the
/// result, and whether it is a conflict.
fn undo_whole<T: Clone + PartialEq>(
    [before, after, now]: [Option<&Expiring<T>>; 3],
    is_as_before: bool,
    is_as_after: bool,
) -> (Option<Expiring<T>>, bool) {
    if before == after || !is_as_after {
        return (now.cloned(), before != after && !is_as_before);
    }
    let mut result = before.cloned();
    if let (Some(result), Some(after), Some(now)) = (&mut result, after, now)
        && now.day != after.day
    {
        result.day = now.day;
    }
    (result, false)
}

/// The keys that have existed or were deleted at any time since the window, and those among them that were
/// created or replaced.
#[derive(Default)]
struct Since {
    seen: BTreeSet<String>,
    recreated: BTreeSet<String>,
    /// The keys and the names of the elements that were to be removed.
    withdrawn: BTreeSet<(String, String)>,
}

fn undo_key(key: &str, keys: [Option<&Key>; 3], since: &Since) -> (Option<Key>, bool) {
    let is_withdrawn = |name: &String| since.withdrawn.contains(&(key.to_owned(), name.clone()));
    if let [before, after, Some(now)] = keys
        && since.recreated.contains(key)
    {
        return (
            Some(now.clone()),
            before.is_some() && before != after && value_of(before) != value_of(Some(now)),
        );
    }
    if let [Some(before), Some(after), Some(now)] = keys
        && ["hash", "set", "zset"].contains(&now.value.key_type.as_str())
        && [before, after].iter().all(|key| key.value.key_type == now.value.key_type)
    {
        let mut result = now.clone();
        let mut has_conflict = false;
        for name in before.value.elements.keys().chain(after.value.elements.keys()) {
            let elements = [before, after, now].map(|key| key.value.elements.get(name));
            let values = elements.map(|element| element.map(|element| &element.value));
            let (element, is_conflict) = undo_whole(
                elements,
                values[2] == values[0],
                values[2] == values[1] && (values[2].is_some() || !is_withdrawn(name)),
            );
            has_conflict |= is_conflict;
            result.value.elements.remove(name);
            result.value.elements.extend(element.map(|element| (name.clone(), element)));
        }
        if now.day == after.day {
            result.day = before.day;
        }
        return ((!result.value.elements.is_empty()).then_some(result), has_conflict);
    }
    let [before, after, now] = keys.map(value_of);
    let (mut result, is_conflict) =
        undo_whole(keys, now == before, now == after && (now.is_some() || !since.seen.contains(key)));
    if value_of(result.as_ref()) != now
        && let Some(Key { value: Contents { elements, .. }, .. }) = &mut result
        && elements.keys().any(is_withdrawn)
    {
        elements.retain(|name, _| !is_withdrawn(name));
        return (if elements.is_empty() { keys[2].cloned() } else { result }, true);
    }
    (result, is_conflict)
}

/// Asserts that an undo has turned the last of three `states` into `actual`. Returns the keys that have conflicts.
fn check(states: [&Database; 3], since: &Since, actual: &Database) -> BTreeSet<String> {
    let names: BTreeSet<&String> = states.into_iter().chain([actual]).flat_map(BTreeMap::keys).collect();
    let mut conflicts = BTreeSet::new();
    for name in names {
        let keys = states.map(|state| state.get(name));
        let (expected, is_conflict) = undo_key(name, keys, since);
        if expected.as_ref() != actual.get(name) {
            let [before, after, now, expected, actual] =
                [keys[0], keys[1], keys[2], expected.as_ref(), actual.get(name)]
                    .map(|key| format!("{key:?}"));
            panic!(
                "{name}\nbefore {before:.500}\nafter {after:.500}\nnow {now:.500}\nexpected \
                 {expected:.500}\nactual {actual:.500}"
            );
        }
        if is_conflict {
            conflicts.insert(name.clone());
        }
    }
    conflicts
}

fn check_report(report: &serde_json::Value, conflicts: &BTreeSet<String>) {
    let examples = report["conflict_examples"].as_array().unwrap();
    let names = examples.iter().map(|example| example["key"].as_str().unwrap().to_owned());
    let reported: BTreeSet<String> = names.filter(|name| name.starts_with('{')).collect();
    let is_cut_short = examples.len() >= 1000 && reported.is_subset(conflicts);
    assert!(reported == *conflicts || is_cut_short, "expected conflicts on {conflicts:?}: {report}");
}

/// A client of one database.
struct Application {
    redis: Redis,
    database: u64,
}

impl Application {
    fn connect(cluster: &Cluster, database: u64) -> Application {
        let mut application = Application { redis: Redis::connect(cluster.server.port).unwrap(), database };
        application.run(&format!("SELECT {database}"));
        application
    }

    /// Runs a command that must succeed, and returns the parts of its reply.
    fn run(&mut self, command: &str) -> Vec<String> {
        match self.redis.query(command).unwrap() {
            Value::Error(error) => panic!("{command:.80}: {error}"),
            Value::Array(parts) => parts.iter().map(Value::text).collect(),
            reply => vec![reply.text()],
        }
    }

    /// Reads the keys that the model covers.
    fn read(&mut self) -> Database {
        let mut names = self.run("KEYS {*");
        // A killed undo may leave one until it expires.
        names.retain(|name| !name.contains(".catstore-staging-"));
        names.into_iter().map(|name| (name.clone(), self.read_key(&name))).collect()
    }

    fn read_key(&mut self, key: &str) -> Key {
        let day = |time: &str| (time != "-1").then(|| time.parse::<i64>().unwrap() / DAY_MS);
        let whole = |parts: Vec<String>| vec![String::new(), parts.join(" ")];
        let key_type = self.run(&format!("TYPE {key}")).remove(0);
        let pairs = match key_type.as_str() {
            "string" => whole(self.run(&format!("GET {key}"))),
            "list" => whole(self.run(&format!("LRANGE {key} 0 -1"))),
            "stream" => {
                let mut parts = self.run(&format!("XINFO STREAM {key}"));
                parts.extend(self.run(&format!("XRANGE {key} - +")));
                parts.extend(self.run(&format!("XINFO GROUPS {key}")));
                whole(parts)
            }
            "hash" => self.run(&format!("HGETALL {key}")),
            "set" => self
                .run(&format!("SMEMBERS {key}"))
                .into_iter()
                .flat_map(|name| [name, String::new()])
                .collect(),
            _ => self.run(&format!("ZRANGE {key} 0 -1 WITHSCORES")),
        };
        let mut elements = BTreeMap::new();
        for [name, value] in pairs.as_chunks().0 {
            let mut value = value.clone();
            if value.len() > 40 {
                value = format!("{:x}", BuildHasherDefault::<DefaultHasher>::default().hash_one(&value));
            }
            elements.insert(name.clone(), Expiring { value, day: None });
        }
        if key_type == "hash" {
            let names: Vec<String> = elements.keys().cloned().collect();
            let times = self.run(&format!("HPEXPIRETIME {key} FIELDS {} {}", names.len(), names.join(" ")));
            for (element, time) in elements.values_mut().zip(times) {
                element.day = day(&time);
            }
        }
        Expiring {
            value: Contents { key_type, elements },
            day: day(&self.run(&format!("PEXPIRETIME {key}"))[0]),
        }
    }

    /// Gives the first two tags the large encodings. Keys that have another type by now are replaced.
    fn fill(&mut self) {
        for (tag, count) in [(0, 1200), (1, 150)] {
            for key_type in TYPES {
                let key = format!("{{{tag}}}{key_type}");
                self.run(&format!("DEL {key}"));
                self.run(&grow(&key, key_type, count));
            }
        }
    }

    /// Makes `count` random writes, which may fail.
    fn write(&mut self, rng: &mut Rng, count: usize) -> Since {
        let mut since = Since::default();
        for _ in 0..count {
            let tag = rng.below(TAGS);
            let types = [(); 2].map(|()| TYPES[rng.below(6) as usize]);
            let keys = types.map(|key_type| format!("{{{tag}}}{key_type}"));
            let [key, other] = &keys;
            let database = self.database;
            // Few names and values make it likely that a later write repeats an earlier state.
            let name = rng.below(3);
            let value = rng.below(3);
            let noon = (now() / DAY_MS + 2 + rng.below(3) as i64) * DAY_MS + DAY_MS / 2;
            let commands = match (rng.below(20), types[0]) {
                (0 | 1, _) => format!("DEL {key}"),
                (2 | 3, _) => format!("PEXPIREAT {key} {noon}"),
                (4, _) => format!("PERSIST {key}"),
                (5, _) => match rng.below(3) {
                    0 => format!("RENAME {key} {other}"),
                    1 => format!("COPY {key} {other} REPLACE"),
                    _ => format!(
                        "COPY {key} {key} DB 9 REPLACE;DEL {key};SELECT 9;MOVE {key} {database};SELECT {database}"
                    ),
                },
                (6, key_type) => grow(key, key_type, if tag == 0 { 1300 } else { 200 }),
                (7..=9, "string") => format!("SETRANGE {key} {} {value}", name * 40_000),
                (10..=12, "string") => format!("SET {key} {value:09000} KEEPTTL"),
                (_, "string") => format!("SET {key} {value}"),
                (7..=11, "list") => format!("RPOP {key}"),
                (_, "list") => format!("RPUSH {key} {value}"),
                (7..=9, "stream") => {
                    format!("XGROUP CREATE {key} g 0;XREADGROUP GROUP g c COUNT 1 STREAMS {key} >")
                }
                (10, "stream") => format!("XTRIM {key} MAXLEN {value}"),
                (_, "stream") => format!("XADD {key} * {name} {value}"),
                (7..=9, "hash") => format!("HDEL {key} {name}"),
                (10..=12, "hash") => format!("HPEXPIREAT {key} {noon} FIELDS 1 {name}"),
                (13, "hash") => format!("HSETEX {key} PXAT {noon} FIELDS 1 {name} {value:09000}"),
                (_, "hash") => format!("HSET {key} {name} {value}"),
                (7..=11, "set") => format!("SREM {key} {name}"),
                (_, "set") => format!("SADD {key} {name}"),
                (7..=9, _) => format!("ZREM {key} {name}"),
                _ => format!("ZADD {key} {value}.5 {name}"),
            };
            let existed = keys.each_ref().map(|key| self.run(&format!("EXISTS {key}")) == ["1"]);
            let replies = self.redis.pipeline(&commands.split(';').collect::<Vec<_>>());
            if matches!((&commands[..4], &replies[0]), ("HDEL" | "SREM" | "ZREM", Value::Integer(_))) {
                since.withdrawn.insert((key.clone(), name.to_string()));
            } else if commands.starts_with("DEL") || commands.contains(";DEL") {
                since.seen.insert(key.clone());
            }
            if existed[0] && commands.contains("MOVE") {
                since.recreated.insert(key.clone());
            } else if existed[0]
                && key != other
                && (commands.starts_with("RENAME") || commands.starts_with("COPY"))
            {
                since.recreated.insert(other.clone());
            }
            for (key, existed) in keys.into_iter().zip(existed) {
                if self.run(&format!("EXISTS {key}")) == ["1"] {
                    since.recreated.extend((!existed).then(|| key.clone()));
                    since.seen.insert(key);
                }
            }
        }
        since
    }

    /// Sets a raced string and a raced field, and returns their previous values.
    fn swap(&mut self, number: usize, value: &str) -> String {
        let string = self.run(&format!("SET raced:{number} {value} GET")).remove(0);
        let field = [format!("HGET raced {number}"), format!("HSET raced {number} {value}")];
        format!("{string} {}", self.redis.transaction(&field).text())
    }

    fn set_raced(&mut self, value: &str) {
        self.run(&format!("HSET raced calm {value}"));
        self.swap(0, value);
        self.swap(1, value);
    }

    /// Alternates between what the window left, which undo may overwrite, and another value, which it must not.
    fn race(&mut self, stop: &AtomicBool) {
        let mut held = 0;
        self.swap(held, "newer");
        while !stop.load(Ordering::Relaxed) {
            self.swap(1 - held, "newer");
            assert_eq!(self.swap(held, "bad"), "newer newer 0", "undo has overwritten a later write");
            held = 1 - held;
            sleep_ms(5);
        }
    }
}

/// Returns a command that writes `count` elements, or kilobytes of a string.
fn grow(key: &str, key_type: &str, count: usize) -> String {
    let arguments = match key_type {
        "string" => return format!("SET {key} {}", "x".repeat(count * 1000)),
        "list" => "'rpush',KEYS[1],i",
        "stream" => "'xadd',KEYS[1],'*',i,i",
        "hash" => "'hset',KEYS[1],i,ARGV[1]",
        "set" => "'sadd',KEYS[1],i",
        _ => "'zadd',KEYS[1],ARGV[1],i",
    };
    format!("EVAL for\ti=1,tonumber(ARGV[1])do\tredis.call({arguments})end 1 {key} {count}")
}

#[test]
#[ignore = "make test-all"]
fn undo_agrees_with_the_model_through_flushes_migrations_races_and_kills() {
    let _turn = catstore_harness::heavy_test();
    let patient = ["--command-timeout", "60s"];
    let cluster = Cluster::start_with(&patient);
    let _second = cluster.env.join_new_group(&cluster.server, &patient);
    let address = cluster.server.address();
    let repository = Repository::any(&cluster.env);
    let _archiver = repository.follow(&address, &[]);
    repository.catch_up();
    let mut rng = Rng::from_env();
    let rounds: u64 = std::env::var("CATSTORE_TEST_ROUNDS").map_or(3, |count| count.parse().unwrap());
    for round in 0..rounds {
        // The first three rounds have each kind of trouble, and later ones combine them.
        let database = round % 2;
        let flush = [None, Some("FLUSHDB"), Some("FLUSHALL"), None, None][round as usize % 5];
        let is_killed = round == 1 || round > 2 && rng.below(2) == 0;
        let migrating_phase = round % 3;
        println!(
            "round {round}: database {database}, {flush:?}, killed {is_killed}, migration {migrating_phase}"
        );
        let migration =
            ["0 --spread --unpin", "1 --group 1", "0 --whole --group 0", "1 --group 0"][round as usize % 4];
        let migrate_in = |phase| {
            let line = format!("database set {migration} --yes --master {address}");
            let command = repository.command(&line.split(' ').collect::<Vec<_>>());
            (phase == migrating_phase).then(|| Background::start(command))
        };
        let finish = |migration: Option<Background>| drop(migration.map(|process| process.assert_exit(0)));
        let undo = |options: &[&str]| {
            repository.command(&[&["undo", "--yes", "--json", "--master", &address], options].concat())
        };
        let run_undo = |options: &[&str]| {
            let output = run_command(undo(options), b"");
            let has_conflicts = output.json()["conflicts"].as_u64() > Some(0);
            output.assert_exit(has_conflicts.into()).json()
        };

        let mut application = Application::connect(&cluster, database);
        application.fill();
        application.write(&mut rng, 150);
        application.set_raced("good");
        let before = application.read();

        let from = moment();
        let migration = migrate_in(0);
        application.write(&mut rng, 50);
        if let Some(flush) = flush {
            application.run(flush);
        }
        application.set_raced("bad");
        finish(migration);
        application.write(&mut rng, 50);
        let to = moment();
        let after = application.read();

        let migration = migrate_in(1);
        let seen = application.write(&mut rng, 50);
        finish(migration);
        let current = application.read();
        repository.catch_up();

        let window = ["--db", &database.to_string(), "--from", &from, "--to", &to];
        let stop = AtomicBool::new(false);
        let mut racer = Application::connect(&cluster, database);
        let report = std::thread::scope(|scope| {
            let _stopper = StopOnDrop(&stop);
            scope.spawn(|| racer.race(&stop));
            let migration = migrate_in(2);
            if is_killed {
                // Dropping the process kills it, at about the time of its first writes.
                let mut process = Background::start(undo(&window));
                process.wait_for(&[": started"]);
                sleep_ms(rng.below(200));
            }
            let report = run_undo(&window);
            finish(migration);
            report
        });
        let undone = application.read();
        let conflicts = check([&before, &after, &current], &seen, &undone);
        assert_eq!(application.run("HGET raced calm"), ["good"]);
        if is_killed {
            run_undo(&window);
            assert!(application.read() == undone, "another run has changed something");
            continue;
        }
        check_report(&report, &conflicts);

        // The same rules revert the undo.
        let seen = application.write(&mut rng, 30);
        let latest = application.read();
        repository.catch_up();
        let report = run_undo(&["--run", report["run"].as_str().unwrap()]);
        check_report(&report, &check([&current, &undone, &latest], &seen, &application.read()));
    }
}
