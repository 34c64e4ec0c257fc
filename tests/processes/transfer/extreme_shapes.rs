//! Whatever ordinary commands have stored survives a backup, an export and `DUMP`, on nodes with little memory.

use catstore_harness::cgroup::Cgroup;
use catstore_harness::collections::assert_same_keys;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{
    Node, NodeSpec, PATIENT, Rng, TestEnv, free_port, peak_rss_bytes, slot_counts, wait_until,
};

const MIB: usize = 1 << 20;

/// A server in a cgroup, if those are available.
struct LimitedServer {
    // Field order matters: the process must be dropped before its cgroup.
    node: Node,
    _cgroup: Option<Cgroup>,
}

impl LimitedServer {
    fn start(env: &TestEnv, memory: usize, args: &[&str]) -> LimitedServer {
        let cgroup = Cgroup::new("memory").inspect(|cgroup| cgroup.set_limit(&memory.to_string()));
        // Tests are slower than a release build, and share their CPUs.
        let size = (memory / 16).to_string();
        let args =
            [args, &PATIENT, &["--max-transaction-time", "60s", "--max-transaction-size", &size]].concat();
        let spec = env.node_spec("server", free_port(), &args);
        let spec = NodeSpec { cgroup_procs: cgroup.as_ref().map(Cgroup::procs_file), ..spec };
        // Return freed memory to the system, as the allocator of a release build does.
        LimitedServer { node: spec.env("MALLOC_MMAP_THRESHOLD_", "131072").spawn(), _cgroup: cgroup }
    }

    fn connect(&self) -> Redis {
        Redis::connect(self.node.port).unwrap()
    }
}

#[track_caller]
fn run(redis: &mut Redis, words: &str, strings: &[&[u8]]) -> Value {
    let reply =
        redis.call(&words.split(' ').map(str::as_bytes).chain(strings.iter().copied()).collect::<Vec<_>>());
    assert!(!matches!(reply, Value::Error(_)), "{words}: {reply:?}");
    reply
}

/// Returns `length` bytes that are random, or that JSON escapes, or that it takes as they are.
fn string(rng: &mut Rng, length: usize) -> Vec<u8> {
    match rng.below(3) {
        0 => rng.bytes(length),
        1 => vec![0; length],
        _ => vec![b'a' + rng.below(26) as u8; length],
    }
}

/// Returns a length that is often next to one at which the storage changes.
fn length(rng: &mut Rng) -> usize {
    [0, 1, 255, 1017, 5000, MIB - 1, 3 * MIB][rng.below(7) as usize] + rng.below(3) as usize
}

/// Adds to `key` an item with a name and a value of these lengths. `command` selects the data type.
fn add_item(redis: &mut Redis, rng: &mut Rng, (command, key): (&str, &str), (name, value): (usize, usize)) {
    let name = string(rng, name);
    let value = string(rng, value);
    match command {
        "HSET" => run(redis, &format!("HSET {key}"), &[&name, &value]),
        "XADD" => run(redis, &format!("XADD {key} *"), &[&name, &value]),
        // A member is stored twice.
        "ZADD" => run(redis, &format!("ZADD {key} {}", rng.below(2)), &[&value[..value.len().div_ceil(2)]]),
        _ => run(redis, &format!("{command} {key}"), &[&value]),
    };
}

/// Builds keys that are empty, wide, huge and sparse. Returns those that fit into a transaction, and the others.
fn build(redis: &mut Redis, rng: &mut Rng) -> (Vec<&'static str>, Vec<&'static str>) {
    const COMMANDS: [&str; 5] = ["HSET", "XADD", "ZADD", "SADD", "RPUSH"];
    for command in COMMANDS {
        for _ in 0..1 + rng.below(5) {
            let lengths = (length(rng), length(rng));
            add_item(redis, rng, (command, command), lengths);
        }
    }
    let command = COMMANDS[rng.below(5) as usize];
    let name = length(rng);
    // It is close to the limit of 64 MiB.
    add_item(redis, rng, (command, "huge"), (name, 63 * MIB - name));
    add_item(redis, rng, (command, "huge"), (1, 1));

    run(redis, "XADD wide *", &vec![&b""[..]; 2 * (33_000 + rng.below(100_000) as usize)]);
    for _ in 0..100 {
        run(redis, "XADD many-wide *", &vec![&b""[..]; 8000]);
    }
    run(redis, "RPUSH blanks", &vec![&b""[..]; 30_000]);
    run(redis, "SET blank", &[b""]);
    run(redis, "XGROUP CREATE no-entries g $ MKSTREAM", &[]);
    run(redis, "XGROUP CREATE XADD g 0", &[]);
    run(redis, "XREADGROUP GROUP g", &[&string(rng, 2 * MIB), b"STREAMS", b"XADD", b">"]);
    run(redis, &format!("SETBIT sparse {} 1", (80 * MIB as u64 + rng.below(1 << 20)) * 8), &[]);
    run(redis, &format!("SETRANGE sparse {}", rng.below(50 << 20)), &[b"island"]);
    let small = [&COMMANDS[..], &["wide", "many-wide", "blanks", "blank", "no-entries"]].concat();
    (small, vec!["huge", "sparse"])
}

/// Copies all keys from `source` to `target` with a backup, and then with an export.
fn assert_transfers(env: &TestEnv, source: &LimitedServer, target: &LimitedServer, keys: &[&str]) {
    for (write, read, file) in [("backup", "restore", "keys.tar"), ("export", "import", "keys.rdb")] {
        run(&mut target.connect(), "FLUSHALL", &[]);
        env.run_at(&source.node, &[write, file]).assert_exit(0);
        env.run_at(&target.node, &[read, file]).assert_exit(0);
        assert_same_keys(&mut source.connect(), &mut target.connect(), keys);
    }
    for server in [source, target] {
        env.run_at(&server.node, &["verify"]).assert_exit(0);
        println!("peak memory: {} MiB", peak_rss_bytes(server.node.pid()) >> 20);
    }
}

#[test]
#[ignore = "make test-all"]
fn keys_of_extreme_shapes_survive_every_transfer() {
    let _turn = catstore_harness::heavy_test();
    let env = TestEnv::new();
    let mut rng = Rng::from_env();
    let [source, target] = [(); 2].map(|()| LimitedServer::start(&env, 1024 * MIB, &[]));
    let (small, large) = build(&mut source.connect(), &mut rng);
    let mut from = source.connect();
    let mut to = target.connect();
    for key in &small {
        let Value::Bulk(payload) = run(&mut from, &format!("DUMP {key}"), &[]) else { panic!("{key}") };
        run(&mut to, &format!("RESTORE {key} 0"), &[&payload]);
    }
    assert_same_keys(&mut from, &mut to, &small);
    assert_transfers(&env, &source, &target, &[small, large].concat());
}

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn hash_value_of_100_mib_survives_a_migration_and_every_transfer() {
    let env = TestEnv::new();
    let value = Rng::from_env().bytes(100 * MIB);
    let [first, target] = [(); 2].map(|()| LimitedServer::start(&env, 4096 * MIB, &[]));
    run(&mut first.connect(), "HSET hash field", &[&value]);
    let source =
        LimitedServer::start(&env, 4096 * MIB, &["--group", "next", "--peers", &first.node.address()]);
    env.run_at(&source.node, &["drain", "--group", "0", "--no-wait"]).assert_exit(0);
    wait_until("all slots have moved", || {
        (slot_counts(source.node.port) == (vec![(1, 16384)], 0)).then_some(())
    });
    assert!(run(&mut source.connect(), "HGET hash field", &[]) == Value::Bulk(value));
    assert_transfers(&env, &source, &target, &["hash"]);
}
