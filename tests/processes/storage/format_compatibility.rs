//! Checks that the current build restores the backups and opens the data directories of every format that it supports.
//!
//! Each `tests/golden/format-N.tar.gz` holds a backup, and the directories of a master and a worker with the
//! same keys. The keys under `flushed:` are in LevelDB tables. Those under `logged:` are only in the Raft log, because
//! the worker was killed.
//!
//! `UPDATE_GOLDEN=1` creates the archive for the current format if it does not exist. If `CATSTORE_PREVIOUS_BIN` is
//! set, that binary is used to write the data. Never replace the archive of a format that has been released.

use catstore::internals::node::bootstrap::read_topology;
use catstore::internals::version::NEWEST_VERSION;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Node, NodeSpec, Reply, Rng, TestEnv, binary, free_port, list_files, run_command};
use std::path::Path;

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
    "SELECT 5",
    "SET @string fifth",
    "SELECT 0",
];

/// Creates a hash and a set that are too large to be packed into their headers.
const SCRIPT: &str =
    "for n = 1, 130 do redis.call('HSET', KEYS[1], n, n * n) redis.call('SADD', KEYS[2], n) end";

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
    ("DBSIZE", "30"),
    ("XREADGROUP GROUP workers bob STREAMS @stream >", "[[@stream [[3-0 [h x]]]]]"),
    ("RPUSH @list d", "4"),
    ("APPEND @blocks !", "70011"),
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

/// Runs a program in the root directory of `env`, with environment variables that point `catstore` at `node`.
#[track_caller]
fn run(env: &TestEnv, node: Option<&Node>, program: &str, args: &[&str]) {
    let mut command = env.command(program);
    command.args(args).current_dir(env.path("")).env("CATSTORE_TOKEN_FILE", env.path("tokens"));
    command.envs(node.map(|node| ("CATSTORE_MASTER", node.address())));
    run_command(command, &[]).assert_exit(0);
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
    let [hash, set] = ["hash", "set"].map(|name| format!("{prefix}{{large}}{name}"));
    show(&redis.call(&["EVAL", SCRIPT, "2", &hash, &set]));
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

fn check_keys(node: &Node, prefix: &str) {
    let mut redis = connect(node);
    for (command, expected) in CHECKS {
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

fn create_archive(archive: &str) {
    let env = TestEnv::new();
    let program = std::env::var("CATSTORE_PREVIOUS_BIN").unwrap_or(binary().into());
    let mut nodes = start(&env, &program);
    write_keys(&nodes[1], PREFIXES[0]);
    // A clean shutdown flushes the state.
    nodes.iter_mut().rev().for_each(Node::stop);
    nodes.iter_mut().for_each(Node::restart);
    write_keys(&nodes[1], PREFIXES[1]);
    run(&env, Some(&nodes[0]), &program, &["backup", "backup.tar"]);
    nodes.iter_mut().for_each(Node::kill);
    run(&env, None, "tar", &["-czf", archive, "--owner=0", "--group=0", "master", "worker", "backup.tar"]);
}

fn check_archive(archive: &str) {
    println!("checking {archive}; if it fails, see \"Changing a format\" in CONTRIBUTING.md");
    let env = TestEnv::new();
    run(&env, None, "tar", &["-xzf", archive]);
    if env.path("worker").exists() {
        let [master, worker] = start(&env, binary());
        for prefix in PREFIXES {
            check_keys(&worker, prefix);
            create_once(&worker, prefix);
        }
        run(&env, Some(&master), binary(), &["verify"]);
    }

    let empty = TestEnv::new();
    let [master, worker] = start(&empty, binary());
    run(&empty, Some(&master), binary(), &["restore", env.path("backup.tar").to_str().unwrap()]);
    PREFIXES.iter().for_each(|prefix| check_keys(&worker, prefix));
}

#[test]
fn files_of_earlier_builds_are_read() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let current = dir.join(format!("format-{NEWEST_VERSION}.tar.gz"));
    if !current.exists() && std::env::var("UPDATE_GOLDEN").is_ok_and(|value| value == "1") {
        create_archive(current.to_str().unwrap());
    }
    assert!(current.exists(), "{} is missing; create it with UPDATE_GOLDEN=1", current.display());
    let files = list_files(&dir);
    files
        .iter()
        .filter_map(|path| path.to_str())
        .filter(|path| path.ends_with(".tar.gz"))
        .for_each(check_archive);
}
