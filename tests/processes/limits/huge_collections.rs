//! Commands on huge collections, and huge transactions, are sent to a follower in a group of three. They cause no
//! election, and no error for another client (the bystander). A command may fail only at the limit on the size or the
//! duration of a transaction. A collection can be deleted with a single command, and its disk space is reclaimed.
//!
//! Run these tests with `make qualify SUITES=huge-collections`. `CATSTORE_TEST_MEMBERS` sets the number of members.

use catstore_harness::cgroup::Cgroup;
use catstore_harness::fleet::worker_status;
use catstore_harness::http_client::read_line;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{
    Fleet, Node, StopOnDrop, binary, counter, list_files, peak_rss_bytes, sleep_ms, wait_up_to,
};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const DEFAULT_MEMBERS: usize = 10_000_000;
/// The number of members loaded per pipeline and per command.
const PIPELINE_MEMBERS: usize = 10_000;
const COMMAND_MEMBERS: usize = 2000;
/// The number of arguments in `$members` and `$ids`.
const MAX_ARGUMENTS: usize = 65_000;
/// The maximum disk usage of an empty worker. It allows for the current log segment, which holds the watch history,
/// and a small index.
const MAX_EMPTY_BYTES: u64 = (64 + 16) << 20;
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(900);

/// A command that is marked `#` may visit this many rows, and one that is marked `!` must succeed.
const MAX_ROWS: f64 = 50.0;

/// Commands that apply to every collection type. See [`expand`] for the placeholders.
const GENERIC_COMMANDS: &str = "TYPE $key; EXISTS $key; MEMORY USAGE $key; OBJECT ENCODING $key; EXPIRE $key 9999; \
    PERSIST $key; KEYS *; SCAN 0; RANDOMKEY; COPY $key $other; DEL $other; !RENAME $key {k}renamed; \
    !RENAME {k}renamed $key";

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn hash() {
    check(
        |numbers| load_many("HSET", numbers, |number| format!("m{number} {number}")),
        "HLEN $key; !HGETALL $key; !HKEYS $key; !HVALS $key; #HGET $key m$half; HEXISTS $key m$half; \
         HSTRLEN $key m$half; !HMGET $key $members; !HSCAN $key 0 MATCH *x* COUNT $all; !HRANDFIELD $key; \
         HRANDFIELD $key $half WITHVALUES; HRANDFIELD $key -$all; !HRANDFIELD $key 250000 WITHVALUES; \
         HSETNX $key m$half 1; HINCRBY $key m$half 1; HINCRBYFLOAT $key m$half 0.5; !HSET $key $members; \
         !HDEL $key $members",
    );
}

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn list() {
    check(
        |numbers| load_many("RPUSH", numbers, |number| format!("m{number}")),
        "LLEN $key; !LRANGE $key 0 -1; #LINDEX $key $half; #LRANGE $key $half $half; !LSET $key $half pivot; \
         !LPOS $key absent; !LPOS $key absent RANK -1 COUNT 0; !LINSERT $key BEFORE pivot x; !LREM $key 0 absent; \
         !LREM $key -1 pivot; !LTRIM $key 0 $half; !LTRIM $key 50000 -1; !LPUSH $key $members; \
         !RPUSH $key $members; !LPOP $key $tenth; !RPOP $key 40000; !BLMPOP 1 1 $key RIGHT COUNT $tenth; \
         BLPOP $key 1; LMOVE $key $key LEFT RIGHT; BLMOVE $key $other RIGHT LEFT 1",
    );
}

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn set() {
    check(
        |numbers| load_many("SADD", numbers, |number| format!("m{number}")),
        "SCARD $key; !SMEMBERS $key; #SISMEMBER $key m$half; !SMISMEMBER $key $members; \
         !SSCAN $key 0 MATCH *x* COUNT $all; SRANDMEMBER $key $half; SRANDMEMBER $key -$all; \
         !SRANDMEMBER $key 250000; SUNION $key $key; SINTER $key $key; SDIFF $key $key; SINTERCARD 2 $key $key; \
         SUNIONSTORE $other $key $key; SINTERSTORE $other $key $key; SDIFFSTORE $other $key $other; ZUNION 1 $key; \
         DEL $other; !SMOVE $key $other m$half; !SINTER $key $other; !SPOP $key $tenth; SPOP $key; \
         !SREM $key $members; !SADD $key $members",
    );
}

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn sorted_set() {
    check(
        |numbers| load_many("ZADD", numbers, |number| format!("{number} m{number}")),
        "ZCARD $key; #ZSCORE $key m$half; !ZMSCORE $key $members; #ZRANK $key m$half; #ZREVRANK $key m$half; \
         #ZCOUNT $key $tenth $half; #ZRANGE $key $half $half; #ZREVRANGEBYSCORE $key +inf -inf LIMIT $half 1; \
         !ZRANGE $key 0 -1 WITHSCORES; !ZREVRANGE $key 0 250000; ZRANGESTORE $other $key 0 -1; \
         !ZRANGESTORE $other $key 0 250000; !ZSCAN $key 0 MATCH *x* COUNT $all; ZRANDMEMBER $key $half WITHSCORES; \
         ZRANDMEMBER $key -$all; ZUNION 2 $key $key; ZINTER 2 $key $key; ZDIFF 2 $key $key; ZINTERCARD 2 $key $key; \
         ZUNIONSTORE $other 1 $key; ZDIFFSTORE $other 2 $key $other; !ZREMRANGEBYSCORE $key 0 $tenth; \
         ZINCRBY $key 1 m$half; !ZADD $key $ids; !ZREM $key $members; ZREMRANGEBYRANK $key 0 $half; \
         !ZPOPMIN $key 40000; !ZPOPMAX $key 40000; BZMPOP 1 1 $key MAX COUNT $tenth; BZPOPMIN $key 1",
    );
}

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn stream() {
    // `XADD` adds only one entry at a time, so each entry needs its own command.
    check(
        |numbers| numbers.iter().map(|number| format!("XADD {KEY} {number} f {number}")).collect(),
        "XLEN $key; !XRANGE $key - +; !XREVRANGE $key + -; #XRANGE $key $half + COUNT 1; !XREAD STREAMS $key 0; \
         !XREAD BLOCK 1 STREAMS $key 0; XGROUP CREATE $key g 0; !XREADGROUP GROUP g a STREAMS $key >; \
         !XREADGROUP GROUP g a NOACK STREAMS $key >; !XREADGROUP GROUP g a COUNT 100000 STREAMS $key >; \
         !XREADGROUP GROUP g a STREAMS $key 0; !XPENDING $key g; !XPENDING $key g IDLE 9999999 - + $all a; \
         !XINFO STREAM $key; XINFO STREAM $key FULL COUNT 0; XINFO GROUPS $key; XINFO CONSUMERS $key g; \
         !XCLAIM $key g b 0 $ids FORCE; !XAUTOCLAIM $key g b 0 0 COUNT $all; !XGROUP DELCONSUMER $key g a; \
         !XACK $key g $ids; !XGROUP DESTROY $key g; !XDEL $key $ids; !XTRIM $key MINID $half; \
         !XADD $key MAXLEN 1 * f v; XSETID $key 99999999999999",
    );
}

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn long_transactions() {
    let target = Target::start(None);
    let mut redis = target.connect();
    target.phase("500,000 commands", || {
        let commands: Vec<_> = (0..500_000).map(|number| format!("SET key{number} {number}")).collect();
        assert!(redis.transaction(&commands) == Value::Array(vec![Value::ok(); commands.len()]));
    });
    target.phase("a slow script that writes 100 MiB", || {
        let script = "for i = 1, 102400 do redis.call('set', 'large' .. i, ('x'):rep(1024)) end \
            local sum = 0 for i = 1, ARGV[1] + 0 do sum = sum + i % 7 end return 1";
        // Scripts have no clock, so the loop is lengthened until it is slow enough. The steps are small, so that the
        // last one stays clear of the limit of 10 s.
        let mut rounds = 2e7;
        loop {
            let started = Instant::now();
            assert_eq!(redis.call(&["EVAL", script, "0", &rounds.to_string()]), Value::Integer(1));
            if started.elapsed() > Duration::from_secs(7) { break } else { rounds *= 1.2 }
        }
    });
}

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn replies_larger_than_memory() {
    const ELEMENTS: usize = 2 << 20;
    let Some(cgroups) = (0..3).map(|_| Cgroup::new("memory")).collect::<Option<Vec<_>>>() else { return };
    cgroups.iter().for_each(|cgroup| cgroup.set_limit(&(512 << 20).to_string()));
    let target = Target::start(Some(&cgroups));
    let mut redis = target.connect();
    let value = "v".repeat(1024);
    for (write, read, scalars) in
        [("HSET", "HGETALL $key", 2 * ELEMENTS), ("RPUSH", "LRANGE $key 0 -1", ELEMENTS)]
    {
        target.phase(write, || {
            let element =
                |number| if write == "HSET" { format!(" {number} {value}") } else { format!(" {value}") };
            for start in (0..ELEMENTS).step_by(1024) {
                let elements: String = (start..start + 1024).map(element).collect();
                assert!(matches!(
                    redis.query(&format!("{write} {KEY}{elements}")).unwrap(),
                    Value::Integer(_)
                ));
            }
        });
        target.phase(read, || assert_eq!(count_scalars(&mut redis, &expand(read, ELEMENTS)), Ok(scalars)));
        redis.call(&["DEL", KEY]);
    }
}

#[test]
#[ignore = "make qualify SUITES=huge-collections"]
fn rdb_round_trip_in_bounded_memory() {
    let Some(cgroups) = (0..4).map(|_| Cgroup::new("memory")).collect::<Option<Vec<_>>>() else { return };
    cgroups.iter().for_each(|cgroup| cgroup.set_limit(&(512 << 20).to_string()));
    let count = std::env::var("CATSTORE_TEST_MEMBERS").map_or(DEFAULT_MEMBERS, |text| text.parse().unwrap());
    let target = Target::start(Some(&cgroups));
    let dir = tempfile::tempdir().unwrap();
    let mut redis = target.connect();
    redis.call(&["FLUSHALL"]);
    for start in (1..=count).step_by(PIPELINE_MEMBERS) {
        let numbers: Vec<_> = (start..=count).take(PIPELINE_MEMBERS).collect();
        redis.pipeline(&load_many("RPUSH", &numbers, |number| format!("{number:060}")));
    }
    let run = |subcommand: &str, file: &str| {
        let mut command = target.group.env.command("sh");
        let started = Instant::now();
        command.args(["-c", r#"echo $$ >"$0" && exec "$@""#]).arg(cgroups[3].procs_file()).arg(binary());
        command.args([subcommand, "--master", &target.group.master_list()]).arg(dir.path().join(file));
        assert!(command.status().unwrap().success(), "{subcommand}");
        println!("{subcommand}: {:.1?}", started.elapsed());
    };
    run("export", "first.rdb");
    redis.call(&["FLUSHALL"]);
    run("import", "first.rdb");
    run("export", "second.rdb");
    let [first, second] =
        ["first.rdb", "second.rdb"].map(|file| std::fs::read(dir.path().join(file)).unwrap());
    assert!(first.len() > 60 * count && first == second);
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
    let command = command.replace("$tenth", &(count / 10).to_string());
    command.replace("$members", &spread("m")).replace("$ids", &spread(""))
}

fn disk_usage(node: &Node) -> u64 {
    list_files(&node.data).iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// Reads and writes until `stop` is set, and returns the duration of the slowest round. The set and the hash
/// directly precede the huge collection in the index, so a scan that continues past the end of either one reaches
/// the rows of the huge collection.
fn run_bystander(port: u16, stop: &AtomicBool) -> Duration {
    let mut redis = Redis::connect(port).unwrap();
    let mut slowest = Duration::ZERO;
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

/// Runs a command without keeping its reply. Returns the number of scalars in the reply, or the error.
fn count_scalars(redis: &mut Redis, command: &str) -> Result<usize, String> {
    redis.send(&encode_command(&command.split(' ').collect::<Vec<_>>())).unwrap();
    let mut remaining = 1;
    let mut scalars = 0;
    while remaining > 0 {
        let line = read_line(&mut redis.0).unwrap();
        match (line.split_at(1), line[1..].parse::<usize>()) {
            (("-", error), _) => return Err(error.to_owned()),
            (("*", _), Ok(length)) => remaining += length,
            (("$", _), Ok(length)) => {
                scalars += usize::from(read_line(&mut redis.0).unwrap().len() == length)
            }
            _ => scalars += 1,
        }
        remaining -= 1;
    }
    Ok(scalars)
}

struct Target {
    group: Fleet,
    leader: usize,
}

impl Target {
    fn start(cgroups: Option<&[Cgroup]>) -> Target {
        let mut group = Fleet::start(3, &["--watch-history", "2s"]);
        for (worker, cgroup) in group.members.iter_mut().zip(cgroups.unwrap_or_default()) {
            worker.stop();
            worker.spec.cgroup_procs = Some(cgroup.procs_file());
            worker.restart();
        }
        let target = Target { leader: group.wait_stable(), group };
        target.connect().pipeline(&[fill_set(), format!("HSET {{k}}hash {}", neighbor_members())]);
        target
    }

    fn leader(&self) -> &Node {
        &self.group.members[self.leader]
    }

    fn follower(&self) -> &Node {
        &self.group.members[(self.leader + 1) % 3]
    }

    fn connect(&self) -> Redis {
        Redis::connect(self.follower().port).unwrap()
    }

    fn rows_read(&self) -> f64 {
        counter(&self.leader().get("/metrics").text(), "catstore_rows_read_total")
    }

    /// Runs one phase of a test concurrently with the bystander, and prints its duration.
    fn phase(&self, name: &str, action: impl FnOnce()) {
        let stop = AtomicBool::new(false);
        let started = Instant::now();
        let port = self.follower().port;
        let term = worker_status(self.leader())["term"].clone();
        let slowest = std::thread::scope(|scope| {
            let bystander = scope.spawn(|| run_bystander(port, &stop));
            let guard = StopOnDrop(&stop);
            action();
            drop(guard);
            bystander.join().unwrap()
        });
        let elapsed = started.elapsed();
        let disk = disk_usage(self.leader()) >> 20;
        let memory =
            self.group.members.iter().map(|worker| peak_rss_bytes(worker.pid()) >> 20).max().unwrap();
        println!(
            "{name}: {elapsed:.1?}; bystander {slowest:.1?}; {disk} MiB on disk; peak memory {memory} MiB"
        );
        assert_eq!(worker_status(self.leader())["term"], term, "there was an election");
    }
}

/// Tests one collection type. `load` returns the commands that add the given members. `commands` is a
/// semicolon-separated list of the commands to test.
fn check(load: fn(&[usize]) -> Vec<String>, commands: &str) {
    let count = std::env::var("CATSTORE_TEST_MEMBERS").map_or(DEFAULT_MEMBERS, |text| text.parse().unwrap());
    assert!(count >= 1_000_000, "the collection must be large enough that the commands do not empty it");
    let target = Target::start(None);
    let worker = target.leader();
    let mut redis = target.connect();
    target.phase("load", || {
        for start in (1..=count).step_by(PIPELINE_MEMBERS) {
            let numbers: Vec<_> = (start..=count).take(PIPELINE_MEMBERS).collect();
            let replies = redis.pipeline(&load(&numbers));
            assert_eq!(replies.iter().find(|reply| matches!(reply, Value::Error(_))), None);
        }
    });
    let page = worker.get("/kv/%7Bk%7Dhuge?limit=10000").assert_status(200).json();
    assert!(page["length"] == count && page["cursor"].is_string());
    // The bystander would add to the number of rows.
    for command in commands.split("; ").filter_map(|command| command.strip_prefix('#')) {
        let before = target.rows_read();
        count_scalars(&mut redis, &expand(command, count)).unwrap();
        let rows = target.rows_read() - before;
        println!("{command}: {rows} rows");
        assert!((1.0..=MAX_ROWS).contains(&rows));
    }
    for command in GENERIC_COMMANDS.split("; ").chain(commands.split("; ")) {
        let expanded = expand(command.trim_start_matches(['!', '#']), count);
        target.phase(command, || {
            if let Err(error) = count_scalars(&mut redis, &expanded) {
                println!("{error}");
                assert!(!command.starts_with(['!', '#']) && error.contains("--max-transaction-"));
            }
        });
    }
    target.phase("delete", || {
        assert_eq!(redis.call(&["DEL", KEY]), Value::Integer(1));
        redis.call(&["DEL", "{k}other"]);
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
    target.group.env.run_at(worker, &["verify"]).assert_exit(0);
}
