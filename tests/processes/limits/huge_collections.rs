//! Every command on a huge collection completes or fails with a clear error, while another client (the bystander)
//! continues to be served. The collection can be deleted with a single command, and its disk space is reclaimed.
//!
//! Run these tests with `make test-huge-collections`. `CATSTORE_TEST_MEMBERS` sets the number of members.

use catstore_harness::group::worker_status;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, Node, list_files, peak_rss_bytes, sleep_ms, wait_up_to};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const DEFAULT_MEMBERS: usize = 10_000_000;
/// The number of members loaded per pipeline and per command.
const PIPELINE_MEMBERS: usize = 10_000;
const COMMAND_MEMBERS: usize = 2000;
/// The number of arguments in `$members` and `$ids`, which is just below the per-command limit.
const MAX_ARGUMENTS: usize = 65_000;
/// The maximum disk usage of an empty worker. It allows for the current log segment, which holds the watch history,
/// and a small index.
const MAX_EMPTY_BYTES: u64 = (64 + 16) << 20;
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(900);

/// When a command exceeds a limit, its error message contains one of these strings.
const LIMIT_ERRORS: [&str; 4] = ["at most", "the limit is", "did not finish within", "too large"];

/// Commands that apply to every collection type. See [`expand`] for the placeholders.
const GENERIC_COMMANDS: &str = "TYPE $key; EXISTS $key; MEMORY USAGE $key; OBJECT ENCODING $key; EXPIRE $key 9999; \
    PERSIST $key; KEYS *; SCAN 0; RANDOMKEY; COPY $key $other; MOVE $key 1; RENAME $key elsewhere; \
    RENAME $key {k}renamed; RENAME {k}renamed $key";

#[test]
#[ignore = "takes minutes"]
fn hash() {
    check(
        |numbers| load_many("HSET", numbers, |number| format!("m{number} {number}")),
        "HLEN $key; HGETALL $key; HKEYS $key; HVALS $key; HGET $key m$half; HEXISTS $key m$half; \
         HSTRLEN $key m$half; HMGET $key $members; HSCAN $key 0 MATCH *x* COUNT $all; HRANDFIELD $key; \
         HRANDFIELD $key $half WITHVALUES; HRANDFIELD $key -$all; HRANDFIELD $key 250000 WITHVALUES; \
         HSETNX $key m$half 1; HINCRBY $key m$half 1; HINCRBYFLOAT $key m$half 0.5; HSET $key $members; \
         HMSET $key $members; HDEL $key $members",
    );
}

#[test]
#[ignore = "takes minutes"]
fn list() {
    check(
        |numbers| load_many("RPUSH", numbers, |number| format!("m{number}")),
        "LLEN $key; LRANGE $key 0 -1; LRANGE $key -250000 -1; LINDEX $key $half; LSET $key $half pivot; \
         LPOS $key absent; LPOS $key absent RANK -1 COUNT 0; LINSERT $key BEFORE pivot x; \
         LINSERT $key AFTER m100000 x; LREM $key 0 absent; LREM $key -1 pivot; LREM $key 1 m100000; \
         LTRIM $key 0 $half; LTRIM $key 50000 -1; LPUSH $key $members; RPUSH $key $members; \
         LPUSHX $key $members; RPUSHX $key $members; LPOP $key $all; RPOP $key $all; LPOP $key 40000; \
         RPOP $key 40000; LMPOP 1 $key LEFT COUNT $all; BLMPOP 1 1 $key RIGHT COUNT $all; BLPOP $key 1; \
         BRPOP $key 1; LMOVE $key $key LEFT RIGHT; BLMOVE $key $other RIGHT LEFT 1; RPOPLPUSH $key $key; \
         BRPOPLPUSH $key $other 1",
    );
}

#[test]
#[ignore = "takes minutes"]
fn set() {
    check(
        |numbers| load_many("SADD", numbers, |number| format!("m{number}")),
        "SCARD $key; SMEMBERS $key; SISMEMBER $key m$half; SMISMEMBER $key $members; \
         SSCAN $key 0 MATCH *x* COUNT $all; SRANDMEMBER $key $half; SRANDMEMBER $key -$all; \
         SRANDMEMBER $key 250000; SUNION $key $key; SINTER $key $key; SDIFF $key $key; SINTERCARD 2 $key $key; \
         SUNIONSTORE $other $key $key; SINTERSTORE $other $key $key; SDIFFSTORE $other $key $other; \
         ZUNION 1 $key; ZINTERSTORE $other 2 $key $key; SMOVE $key $other m$half; SINTER $key $other; \
         SPOP $key $all; SPOP $key 80000; SPOP $key; SREM $key $members; SADD $key $members",
    );
}

#[test]
#[ignore = "takes minutes"]
fn sorted_set() {
    check(
        |numbers| load_many("ZADD", numbers, |number| format!("{number} m{number}")),
        "ZCARD $key; ZSCORE $key m$half; ZMSCORE $key $members; ZRANK $key m$half; ZREVRANK $key m$half; \
         ZCOUNT $key 0 $half; ZLEXCOUNT $key [m5 +; ZRANGE $key 0 -1 WITHSCORES; ZRANGE $key $half $half; \
         ZREVRANGE $key 0 250000; ZRANGEBYSCORE $key -inf +inf; ZREVRANGEBYSCORE $key +inf -inf LIMIT $half 1; \
         ZRANGEBYLEX $key [x +; ZREVRANGEBYLEX $key + [x; ZRANGESTORE $other $key 0 -1; \
         ZRANGESTORE $other $key 0 70000; ZSCAN $key 0 MATCH *x* COUNT $all; ZRANDMEMBER $key $half WITHSCORES; \
         ZRANDMEMBER $key -$all; ZUNION 2 $key $key; ZINTER 2 $key $key; ZDIFF 2 $key $key; \
         ZINTERCARD 2 $key $key; ZUNIONSTORE $other 1 $key; ZINTERSTORE $other 2 $key $key; \
         ZDIFFSTORE $other 2 $key $other; ZINCRBY $key 1 m$half; ZADD $key $ids; ZREM $key $members; \
         ZREMRANGEBYRANK $key 0 $half; ZREMRANGEBYSCORE $key 0 $half; ZREMRANGEBYSCORE $key 1000 $half; \
         ZREMRANGEBYLEX $key [m5 +; ZREMRANGEBYRANK $key 0 40000; ZPOPMIN $key $all; ZPOPMAX $key $all; \
         ZPOPMAX $key 40000; ZMPOP 1 $key MIN COUNT $all; BZMPOP 1 1 $key MAX COUNT $all; BZPOPMIN $key 1; \
         BZPOPMAX $key 1",
    );
}

#[test]
#[ignore = "takes minutes"]
fn stream() {
    // `XADD` adds only one entry at a time, so each entry needs its own command.
    check(
        |numbers| numbers.iter().map(|number| format!("XADD {KEY} {number} f {number}")).collect(),
        "XLEN $key; XRANGE $key - +; XREVRANGE $key + -; XRANGE $key $half + COUNT 250000; XREAD STREAMS $key 0; \
         XREAD BLOCK 1 STREAMS $key 0; XGROUP CREATE $key g 0; XREADGROUP GROUP g a STREAMS $key >; \
         XREADGROUP GROUP g a NOACK STREAMS $key >; XREADGROUP GROUP g a COUNT 30000 STREAMS $key >; \
         XREADGROUP GROUP g a COUNT 30000 STREAMS $key >; XREADGROUP GROUP g a STREAMS $key 0; XPENDING $key g; \
         XPENDING $key g IDLE 9999999 - + $all a; XINFO STREAM $key; XINFO STREAM $key FULL COUNT 0; \
         XINFO GROUPS $key; XINFO CONSUMERS $key g; XCLAIM $key g b 0 $ids FORCE; \
         XAUTOCLAIM $key g b 0 0 COUNT $all; XGROUP DELCONSUMER $key g a; XACK $key g $ids; \
         XGROUP SETID $key g 0; XGROUP DESTROY $key g; XDEL $key $ids; XTRIM $key MAXLEN 1; \
         XTRIM $key MINID $all; XTRIM $key MAXLEN ~ 1 LIMIT 0; XADD $key MAXLEN 1 * f v; \
         XADD $key MINID ~ $all * f v; XSETID $key 99999999999999",
    );
}

const KEY: &str = "{k}huge";

fn load_many(command: &str, numbers: &[usize], member: fn(usize) -> String) -> Vec<String> {
    let members = |numbers: &[usize]| numbers.iter().copied().map(member).collect::<Vec<_>>().join(" ");
    numbers.chunks(COMMAND_MEMBERS).map(|numbers| format!("{command} {KEY} {}", members(numbers))).collect()
}

/// Fills in the placeholders of a command. `$members` and `$ids` are spread over the whole collection.
fn expand(command: &str, count: usize) -> String {
    let spread = |prefix: &str| {
        let numbers = (1..=count).step_by((count / MAX_ARGUMENTS).max(1)).take(MAX_ARGUMENTS);
        numbers.map(|number| format!("{prefix}{number}")).collect::<Vec<_>>().join(" ")
    };
    let command = command.replace("$key", KEY).replace("$other", "{k}other");
    let command = command.replace("$half", &(count / 2).to_string()).replace("$all", &count.to_string());
    command.replace("$members", &spread("m")).replace("$ids", &spread(""))
}

fn disk_usage(node: &Node) -> u64 {
    list_files(&node.data).iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// Reads and writes until `stop` is set, and returns the duration of the slowest round. The set and the hash
/// directly precede the huge collection in the index, so a scan that continues past the end of either one reaches
/// the rows of the huge collection.
fn run_bystander(port: u16, stop: &AtomicBool) -> Duration {
    let (mut redis, mut slowest) = (Redis::connect(port).unwrap(), Duration::ZERO);
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        for command in ["INCR visits", "GET visits", "HRANDFIELD {k}hash 30", "SPOP {k}set 30", &fill_set()] {
            let reply = redis.query(command).unwrap();
            assert!(!matches!(reply, Value::Error(_) | Value::Nil), "the bystander failed: {reply:?}");
        }
        slowest = slowest.max(started.elapsed());
        sleep_ms(20);
    }
    slowest
}

/// Returns enough members to make a collection too large to be packed into its header.
fn neighbor_members() -> String {
    (0..400).map(|number| number.to_string()).collect::<Vec<_>>().join(" ")
}

fn fill_set() -> String {
    format!("SADD {{k}}set {}", neighbor_members())
}

/// Runs one phase of a test concurrently with the bystander, and prints its duration.
fn phase(name: &str, worker: &Node, action: impl FnOnce()) {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (stop, started, port) = (AtomicBool::new(false), Instant::now(), worker.port);
    let slowest = std::thread::scope(|scope| {
        let (bystander, guard) = (scope.spawn(|| run_bystander(port, &stop)), StopOnDrop(&stop));
        action();
        drop(guard);
        bystander.join().unwrap()
    });
    let (elapsed, disk, memory) =
        (started.elapsed(), disk_usage(worker) >> 20, peak_rss_bytes(worker.pid()) >> 20);
    println!(
        "{name}: {elapsed:.1?}; slowest bystander round {slowest:.1?}; {disk} MiB on disk; peak memory {memory} MiB"
    );
}

/// Tests one collection type. `load` returns the commands that add the given members. `commands` is a
/// semicolon-separated list of the commands to test.
fn check(load: fn(&[usize]) -> Vec<String>, commands: &str) {
    let count = std::env::var("CATSTORE_TEST_MEMBERS").map_or(DEFAULT_MEMBERS, |text| text.parse().unwrap());
    assert!(count >= 400_000, "the collection must be large enough that the commands do not empty it");
    let cluster = Cluster::start_with(&["--watch-history", "2s"]);
    let (worker, mut redis) = (&cluster.worker, Redis::connect(cluster.worker.port).unwrap());
    redis.pipeline(&[fill_set(), format!("HSET {{k}}hash {}", neighbor_members())]);

    phase("load", worker, || {
        for start in (1..=count).step_by(PIPELINE_MEMBERS) {
            let numbers: Vec<_> = (start..=count).take(PIPELINE_MEMBERS).collect();
            let replies = redis.pipeline(&load(&numbers));
            assert_eq!(replies.iter().find(|reply| matches!(reply, Value::Error(_))), None);
        }
    });
    phase("commands", worker, || {
        let page = worker.get("/kv/%7Bk%7Dhuge?limit=10000").assert_status(200).json();
        assert!(page["length"] == count && page["cursor"].is_string());
        assert_eq!(cluster.run(&["stat", KEY, "--json"]).assert_exit(0).json()["length"], count);
        for command in GENERIC_COMMANDS.split("; ").chain(commands.split("; ")) {
            let (expanded, started) = (expand(command, count), Instant::now());
            let error = match redis.query(&expanded).unwrap() {
                Value::Error(error) => error,
                _ => String::new(),
            };
            println!("{:>8} ms  {command}  {error}", started.elapsed().as_millis());
            assert!(
                error.is_empty() || LIMIT_ERRORS.iter().any(|text| error.contains(text)),
                "unclear error"
            );
        }
    });
    phase("delete", worker, || {
        assert_eq!(redis.call(&["DEL", KEY]), Value::Integer(1));
        assert_eq!(redis.call(&["EXISTS", KEY]), Value::Integer(0));
        redis.call(&["DEL", "{k}other"]);
    });
    phase("cleanup", worker, || {
        wait_up_to(RECLAIM_TIMEOUT, "the rows are deleted", || {
            sleep_ms(200);
            (worker_status(worker)["unreferenced_bytes"] == 0).then_some(())
        });
    });
    // The log is trimmed early only if there are no writes.
    let started = Instant::now();
    wait_up_to(RECLAIM_TIMEOUT, "the space is freed", || {
        (disk_usage(worker) < MAX_EMPTY_BYTES).then_some(())
    });
    println!("reclaim: {:.1?}; {} MiB on disk", started.elapsed(), disk_usage(worker) >> 20);
}
