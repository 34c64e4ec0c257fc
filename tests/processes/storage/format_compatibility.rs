//! Checks that the current build restores the backups and opens the data directories of every format that it supports.
//!
//! Each `tests/golden/format-N.tar.gz` holds an archive, a repository, and the directories of a master and a
//! worker with the same keys. The keys under `flushed:` are in LevelDB tables, and in the repository's base.
//! Those under `logged:` are only in the repository's segments and in the Raft log, because the worker was
//! killed.
//!
//! `UPDATE_GOLDEN=1` creates the archive for the current format if it does not exist. If `CATSTORE_PREVIOUS_BIN` is
//! set, that binary is used to write the data. Never replace the archive of a format that has been released.

use catstore::internals::node::bootstrap::read_topology;
use catstore::internals::version::{NEWEST_VERSION, OLDEST_VERSION};
use catstore_harness::background::Background;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Node, NodeSpec, Reply, Rng, TestEnv, binary, free_port, list_files, run_command};
use rustix::process::Signal;
use std::path::Path;
use std::process::Command;

const ADMIN_TOKEN: &str = "golden0admin0token0000000000000000";
/// Request IDs are stored under a hash of the token that sent them.
const WRITE_TOKEN: &str = "golden0write0token";
const PREFIXES: [&str; 2] = ["flushed:", "logged:"];

/// `@` stands for the key prefix. The TTLs are 95 years.
const WRITES: &[&str] = &[
    "SET @string happy",
    "SET @expiring soon EX 3000000000",
    "SET @deleted x",
    "DEL @deleted",
    "SETRANGE @blocks 70000 middle",
    "APPEND @blocks -end",
    "SETBIT @bitmap 72000000 1",
    "HSET @hash name Tom age 3",
    "EXPIRE @hash 3000000000",
    "SADD @set only",
    "RPUSH @list b c",
    "LPUSH @list a",
    "ZADD @zset -inf low 0.5 half 7 high",
    "XADD @stream 1-1 f v",
    "XADD @stream 2-0 g w",
    "XADD @stream 3-0 h x",
    "XGROUP CREATE @stream workers 0",
    "XREADGROUP GROUP workers ann COUNT 2 STREAMS @stream >",
    "XACK @stream workers 1-1",
    "HSET @fields short 1 long 2",
    "HEXPIRE @fields 3000000000 FIELDS 1 short",
    "SELECT 5",
    "SET @string fifth",
    "SELECT 6",
    "RPUSH @gone a",
    "FLUSHDB",
    "SELECT 0",
];

/// Creates a hash, a set, a sorted set and a list that are too large to be packed into their headers.
const SCRIPT: &str = "for n = 1, 130 do
    redis.call('HSET', KEYS[1], n, n * n)
    redis.call('SADD', KEYS[2], n)
    redis.call('ZADD', KEYS[3], n, string.rep('m', 100) .. n)
    redis.call('RPUSH', KEYS[4], string.rep('e', 100) .. n)
end";

const LIBRARY: &str = "#!lua name=golden\nredis.register_function('greet', function() return 'meow' end)";

/// Commands and their expected replies. The last few modify the keys that [`WRITES`] created.
const CHECKS: &[(&str, &str)] = &[
    ("GET @string", "happy"),
    ("TTL @string", "-1"),
    ("GET @expiring", "soon"),
    ("PERSIST @expiring", "1"),
    ("EXISTS @deleted", "0"),
    ("GETRANGE @blocks 69999 -1", "\0middle-end"),
    ("BITPOS @bitmap 1", "72000000"),
    ("BITCOUNT @bitmap", "1"),
    ("HGETALL @hash", "[name Tom age 3]"),
    ("PERSIST @hash", "1"),
    ("SMEMBERS @set", "[only]"),
    ("LRANGE @list 0 -1", "[a b c]"),
    ("ZRANGE @zset 0 -1 WITHSCORES", "[low -inf half 0.5 high 7]"),
    ("ZSCORE @zset half", "0.5"),
    ("XRANGE @stream - +", "[[1-1 [f v]] [2-0 [g w]] [3-0 [h x]]]"),
    ("XPENDING @stream workers", "[1 2-0 2-0 [[ann 1]]]"),
    ("HLEN @{large}hash", "130"),
    ("HMGET @{large}hash 1 130", "[1 16900]"),
    ("SCARD @{large}set", "130"),
    ("SMISMEMBER @{large}set 130 131", "[1 0]"),
    ("SELECT 5", "OK"),
    ("GET @string", "fifth"),
    ("DBSIZE", "2"),
    ("SELECT 0", "OK"),
    ("XREADGROUP GROUP workers bob STREAMS @stream >", "[[@stream [[3-0 [h x]]]]]"),
    ("RPUSH @list d", "4"),
    ("APPEND @blocks !", "70011"),
];

/// The checks of what the archive of format 19 lacks.
const LATER_CHECKS: &[(&str, &str)] = &[
    ("ZCOUNT @{large}zset 2 129", "128"),
    ("LLEN @{large}list", "130"),
    ("HPERSIST @fields FIELDS 2 short long", "[1 -1]"),
    ("FCALL greet 0", "meow"),
    ("DBSIZE", "36"),
    ("SELECT 6", "OK"),
    ("DBSIZE", "0"),
];

/// Returns a value that is large enough to be stored in the value log.
fn large_value() -> Vec<u8> {
    Rng::new(1).bytes(1000)
}

/// Starts a master and a worker that use the `master` and `worker` data directories in `env`. If those exist, the
/// nodes have had other ports.
fn start(env: &TestEnv, program: &str) -> [Node; 2] {
    let tokens = env.path("tokens").display().to_string();
    let master_port = free_port();
    std::fs::write(&tokens, format!("admin {ADMIN_TOKEN}\nwrite {WRITE_TOKEN}\n")).unwrap();
    let previous = read_topology(&env.path("worker"));
    let spawn = |role: &str, port, args: &[&str]| {
        let mut spec =
            env.node_spec(role, port, args).data(&env.path(role)).env("CATSTORE_TOKEN_FILE", &tokens);
        if let Some(previous) = &previous {
            let nodes = if role == "master" { &previous.master_nodes } else { &previous.workers };
            spec = spec.with_option("--renamed-from", &nodes[&0].address);
        }
        NodeSpec { program: program.into(), ..spec }.spawn()
    };
    [spawn("master", master_port, &[]), spawn("worker", free_port(), &["--master", &master_port.to_string()])]
}

/// Prepares a program in the root directory of `env`, with environment variables that point `catstore` at `node`.
fn command(env: &TestEnv, node: Option<&Node>, program: &str, args: &[&str]) -> Command {
    let mut command = env.command(program);
    command.args(args).current_dir(env.path("")).env("CATSTORE_TOKEN_FILE", env.path("tokens"));
    command.envs(node.map(|node| ("CATSTORE_MASTER", node.address())));
    command
}

/// Runs such a [`command`], and returns its output.
#[track_caller]
fn run(env: &TestEnv, node: Option<&Node>, program: &str, args: &[&str]) -> String {
    run_command(command(env, node, program, args), &[]).assert_exit(0).text()
}

fn http(node: &Node, method: &str, path: &str, headers: &[(&str, &str)], body: Option<&[u8]>) -> Reply {
    let authorization = format!("Bearer {WRITE_TOKEN}");
    node.request(method, path, &[headers, &[("Authorization", &authorization)]].concat(), body)
}

fn connect(node: &Node) -> Redis {
    let mut redis = Redis::connect(node.port).unwrap();
    assert_eq!(redis.call(&["AUTH", ADMIN_TOKEN]), Value::ok());
    redis
}

#[track_caller]
fn show(reply: &Value) -> String {
    match reply {
        Value::Nil => "nil".into(),
        Value::Simple(text) => text.clone(),
        Value::Error(error) => panic!("{error}"),
        Value::Integer(integer) => integer.to_string(),
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Array(elements) => format!("[{}]", elements.iter().map(show).collect::<Vec<_>>().join(" ")),
    }
}

/// Creates a key. Repeating the call succeeds only if the group remembers the request ID.
fn create_once(node: &Node, prefix: &str) {
    let headers = [("Catstore-Request-Id", prefix), ("If-None-Match", "*")];
    http(node, "PUT", &format!("/kv/{prefix}once"), &headers, Some(b"paid")).assert_status(201);
}

fn write_keys(node: &Node, prefix: &str) {
    let mut redis = connect(node);
    for command in WRITES {
        show(&redis.query(&command.replace('@', prefix)).unwrap());
    }
    let [hash, set, zset, list] =
        ["hash", "set", "zset", "list"].map(|name| format!("{prefix}{{large}}{name}"));
    show(&redis.call(&["EVAL", SCRIPT, "4", &hash, &set, &zset, &list]));
    show(&redis.call(&["FUNCTION", "LOAD", "REPLACE", LIBRARY]));
    let value = large_value();
    let headers = [("Content-Type", "image/png")];
    http(node, "PUT", &format!("/kv/{prefix}%7Blarge%7Dold"), &headers, Some(&value)).assert_status(201);
    // The new key shares the value of the old one.
    show(&redis.query(&format!("RENAME {prefix}{{large}}old {prefix}{{large}}value")).unwrap());
    let upload = format!("/kv/{prefix}chunked?upload=1");
    for (number, chunk) in value.chunks(400).enumerate() {
        http(node, "PUT", &format!("{upload}&part={number}"), &[], Some(chunk)).assert_status(204);
    }
    http(node, "POST", &format!("{upload}&size={}", value.len()), &headers, Some(b"")).assert_status(201);
    http(node, "PUT", &format!("/kv/{prefix}%FF%00"), &[], Some(b"\xfe\0")).assert_status(201);
    create_once(node, prefix);
}

fn check_keys(node: &Node, prefix: &str, further_checks: &[(&str, &str)]) {
    let mut redis = connect(node);
    for (command, expected) in CHECKS.iter().chain(further_checks) {
        let command = command.replace('@', prefix);
        assert_eq!(show(&redis.query(&command).unwrap()), expected.replace('@', prefix), "{command}");
    }
    let get = |name: &str| http(node, "GET", &format!("/kv/{prefix}{name}"), &[], None).assert_status(200);
    for reply in ["%7Blarge%7Dvalue", "chunked"].map(get) {
        assert_eq!((reply.header("content-type"), &reply.body), (Some("image/png"), &large_value()));
    }
    assert_eq!(get("%FF%00").body, b"\xfe\0");
    assert_eq!(get("once").body, b"paid");
}

/// Checks the database `shop`, whose `url` was printed when it was created.
fn check_database(worker: &Node, url: &str) {
    let token = url.split([':', '@']).nth(2).unwrap();
    let mut redis = Redis::connect(worker.port).unwrap();
    assert_eq!(redis.call(&["AUTH", token]), Value::ok());
    assert_eq!(show(&redis.query("CONFIG GET maxmemory").unwrap()), "[maxmemory 1073741824]");
    assert_eq!(show(&redis.query("CONFIG GET maxmemory-policy").unwrap()), "[maxmemory-policy allkeys-lru]");
}

fn create_archive(archive: &str) {
    let env = TestEnv::new();
    let program = std::env::var("CATSTORE_PREVIOUS_BIN").unwrap_or(binary().into());
    let mut nodes = start(&env, &program);
    write_keys(&nodes[1], PREFIXES[0]);
    let url = run(
        &env,
        Some(&nodes[0]),
        &program,
        &["database", "create", "shop", "--max-size", "1GiB", "--evict"],
    );
    std::fs::write(env.path("url"), url).unwrap();
    // A clean shutdown flushes the state.
    nodes.iter_mut().rev().for_each(Node::stop);
    nodes.iter_mut().for_each(Node::restart);

    let follow = command(&env, Some(&nodes[0]), &program, &["backup", "--follow", "repository"]);
    let mut archiver = Background::start(follow);
    archiver.wait_for(&["a chain starts"]);
    write_keys(&nodes[1], PREFIXES[1]);
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);
    run(&env, Some(&nodes[0]), &program, &["backup", "backup.tar"]);
    nodes.iter_mut().for_each(Node::kill);
    let contents = ["master", "worker", "backup.tar", "repository", "url"];
    run(&env, None, "tar", &[&["-czf", archive, "--owner=0", "--group=0"], &contents[..]].concat());
}

fn check_archive(archive: &str) {
    println!("checking {archive}; if it fails, see \"Changing a format\" in CONTRIBUTING.md");
    let env = TestEnv::new();
    run(&env, None, "tar", &["-xzf", archive]);
    let url = std::fs::read_to_string(env.path("url")).unwrap();
    if env.path("worker").exists() {
        let [master, worker] = start(&env, binary());
        for prefix in PREFIXES {
            check_keys(&worker, prefix, LATER_CHECKS);
            create_once(&worker, prefix);
        }
        check_database(&worker, &url);
        run(&env, Some(&master), binary(), &["verify"]);
    }

    for backup in ["backup.tar", "repository"] {
        let empty = TestEnv::new();
        let [master, worker] = start(&empty, binary());
        run(&empty, Some(&master), binary(), &["restore", env.path(backup).to_str().unwrap()]);
        PREFIXES.iter().for_each(|prefix| check_keys(&worker, prefix, LATER_CHECKS));
        check_database(&worker, &url);
    }
}

#[test]
fn files_of_earlier_builds_are_read() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let current = dir.join(format!("format-{NEWEST_VERSION}.tar.gz"));
    if !current.exists() && std::env::var("UPDATE_GOLDEN").is_ok_and(|value| value == "1") {
        create_archive(current.to_str().unwrap());
    }
    assert!(dir.join(format!("format-{OLDEST_VERSION}.tar.gz")).exists(), "a released format is missing");
    let files = list_files(&dir);
    files
        .iter()
        .filter_map(|path| path.to_str())
        .filter(|path| path.ends_with(".tar.gz"))
        .for_each(check_archive);
}

/// Directories and repositories of format 19 are refused, so an archive is the way from that format to a later one.
#[test]
fn archive_of_format_19_is_restored() {
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/archive-19.tgz");
    let env = TestEnv::new();
    let [master, worker] = start(&env, binary());
    run(&env, Some(&master), binary(), &["restore", archive]);
    PREFIXES.iter().for_each(|prefix| check_keys(&worker, prefix, &[("DBSIZE", "30")]));
}
