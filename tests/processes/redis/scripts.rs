//! Lua scripts on running nodes: routing, the script cache, limits, and `--no-scripts`. The unit tests of `kv`
//! cover the sandbox itself.

use super::functions::{library, load};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tenants::{
    BYSTANDER, DATABASE_WRITER, READER, TENANT_READER, TenantCluster, Token, WRITER,
};
use catstore_harness::{Cluster, Node, TestEnv, free_port, slot_counts, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

fn connect(node: &Node) -> Redis {
    Redis::connect(node.port).unwrap()
}

fn bulk(text: &str) -> Value {
    Value::Bulk(text.into())
}

/// Overflows the compiler's stack.
const RECURSIVE_TYPE: &str = "type A = A | A @native local function f(x: A) end";

/// Returns a script for which the compiler would allocate several GiB.
fn expanding_script() -> String {
    let uses: Vec<String> = (0..300).map(|number| format!("c..'{number}'")).collect();
    let calls: String = (0..20_000).map(|number| format!("f('{number}') ")).collect();
    let long = "x".repeat(4080);
    let uses = uses.join(" and ");
    format!(
        "@native local function n() end local a = '{long}' \
         local function f(b) local c = a .. b local _ = {uses} end {calls}"
    )
}

/// Returns the state and the parent of a process.
fn process_status(pid: i32) -> Option<(String, u32)> {
    let status = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = status.rsplit_once(") ")?.1.split(' ');
    Some((fields.next()?.to_owned(), fields.next()?.parse().ok()?))
}

fn children_of(node: &Node) -> Vec<i32> {
    let pids =
        fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter(|pid| process_status(*pid).is_some_and(|(_, parent)| parent == node.pid())).collect()
}

fn wait_for_exit(pid: i32) {
    wait_until("the compiler has exited", || {
        let is_zombie = process_status(pid).is_some_and(|(state, _)| state == "Z");
        let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
        (threads == usize::from(is_zombie)).then_some(())
    });
}

#[test]
#[ignore = "make test-all"]
fn scripts_are_routed_by_their_keys_or_their_database() {
    let cluster = Cluster::start();
    let second = cluster.add_group();
    cluster.run(&["rebalance"]).assert_exit(0);
    let spread =
        "for i = 1, 100 do pcall(redis.call, 'incr', 'spread' .. i) end return #redis.call('keys', '*')";
    for node in [cluster.gateway(), &cluster.server, &second] {
        wait_until("the node knows both groups", || (slot_counts(node.port).0.len() == 2).then_some(()));
        let mut redis = connect(node);
        for tag in 0..20 {
            let script = "return redis.call('set', KEYS[1] .. ':undeclared', 1)";
            let key = format!("{{{tag}}}");
            assert_eq!(redis.call(&["EVAL", script, "2", &key, ""]), Value::ok());
        }
        redis.call(&["EVAL", spread, "0"]).assert_error("CROSSSLOT");
        redis.call(&["EVAL", spread, "1", "spread1"]).assert_error("common {hash tag}");
        redis.call(&["EVAL", "return redis.call('keys', '*')", "0"]).assert_error("CROSSSLOT");
        assert_eq!(redis.query("DBSIZE").unwrap(), Value::Integer(20));
        // The last one is in the second group.
        for database in [1, 15, 254] {
            redis.query(&format!("SELECT {database}")).unwrap();
            assert_eq!(redis.call(&["EVAL", spread, "0"]), Value::Integer(100));
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn malicious_scripts_write_nothing_and_leave_the_group_available() {
    let cluster = Cluster::start();
    let mut redis = connect(cluster.gateway());
    // A script without a loop or a call. It compares 900 GB, which no machine does within the time limit.
    let comparisons = format!("local a = ('0'):rep(6e7) local b, x = a .. 1 {}", "x=a<b ".repeat(15_000));
    for attack in [
        "while true do pcall(function() while true do end end) end",
        "local t = {} while true do pcall(function() t[#t + 1] = ('x'):rep(1e6) .. #t end) end",
        "string.find(('a'):rep(1e7), '[' .. ('b'):rep(1e6) .. 'a]*c')",
        &comparisons,
    ] {
        let script = format!("redis.call('set', 'k', 1) {attack}");
        redis.call(&["EVAL", &script, "0"]).assert_error("nothing was written");
        load(&mut redis, "attack", &script);
        redis.query("FCALL attack 0").unwrap().assert_error("nothing was written");
        assert_eq!(redis.query("EXISTS k").unwrap(), Value::Integer(0));
        assert_eq!(redis.query("SET other 1").unwrap(), Value::ok());
    }
    // The deepest recursion that a script can cause must not overflow the stack of the replica thread.
    let recursion = "local t = {} for i = 1, 127 do t = {t} end \
        local function f() pcall(cjson.encode, t) return (('x'):gsub('.', f)) end return f()";
    redis.call(&["EVAL", recursion, "0"]).assert_error("ERR");
    // On a busy machine, the script can run out of time before it runs out of stack.
    wait_until("the recursion reaches the depth limit", || match redis.call(&["EVAL_RO", recursion, "0"]) {
        Value::Error(error) if error.contains("must finish within") => None,
        reply => Some(reply),
    })
    .assert_error("stack overflow");
    assert_eq!(redis.query("SET other 1").unwrap(), Value::ok());
}

#[test]
#[ignore = "make test-all"]
fn a_script_that_breaks_the_compiler_fails_alone() {
    let cluster = Cluster::start();
    for node in [cluster.gateway(), &cluster.server] {
        let mut redis = connect(node);
        for source in [RECURSIVE_TYPE, &expanding_script()] {
            // On a busy machine, the compiler may not get enough CPU time to reach its limit.
            let refusal = |redis: &mut Redis, command: &[&str]| {
                let is_final =
                    |reply: &Value| !matches!(reply, Value::Error(text) if text.starts_with("TRYAGAIN"));
                wait_until("the compiler gives up", || Some(redis.call(command)).filter(is_final))
            };
            refusal(&mut redis, &["SCRIPT", "LOAD", source]).assert_error("too complex");
            refusal(&mut redis, &["FUNCTION", "LOAD", &format!("#!lua name=x\n{source}")])
                .assert_error("nothing was written");
            for command in ["EVAL", "EVAL_RO"] {
                refusal(&mut redis, &[command, source, "0"]).assert_error("too complex");
                redis
                    .call(&[command, "pcall(loadstring, ARGV[1])", "0", source])
                    .assert_error("nothing was written");
            }
        }
        let hostile = format!("EVAL {} 0", RECURSIVE_TYPE.replace(' ', "\t"));
        redis.transaction(&["SET k 1", &hostile]).assert_error("EXECABORT");
        let replies = redis.pipeline(&["EXISTS k", &hostile, "EVAL return(loadstring'return(7)'()) 0"]);
        replies[1].assert_error("too complex");
        assert_eq!([&replies[0], &replies[2]], [&Value::Integer(0), &Value::Integer(7)]);
    }
}

#[test]
#[ignore = "make test-all"]
fn hostile_scripts_need_at_most_half_of_the_native_stack() {
    let env = TestEnv::new();
    let spec = env.node_spec("server", free_port(), &[]);
    let server = spec.env("RUST_MIN_STACK", "1048576").spawn();
    let mut redis = connect(&server);
    for source in include_str!("../../hostile-scripts.txt").lines() {
        let as_body = format!("#!lua name=body\n{source}");
        let as_function = library("hostile", source);
        let commands: [&[&str]; 5] = [
            &["EVAL", source, "0"],
            &["EVAL_RO", source, "0"],
            &["FUNCTION", "LOAD", &as_body],
            &["FUNCTION", "LOAD", "REPLACE", &as_function],
            &["FCALL", "hostile", "0"],
        ];
        for command in commands {
            let reply = format!("{:?}", redis.call(command));
            println!("{source:.70} => {reply:.130}");
            assert!(
                !reply.contains("engine failed") && !reply.contains("Error compiling"),
                "{source}: {reply}"
            );
        }
    }
    assert_eq!(redis.query("SET k 1").unwrap(), Value::ok());
}

#[test]
#[ignore = "make test-all"]
fn a_compiler_holds_nothing_of_its_node_and_is_replaced_after_an_upgrade() {
    let env = TestEnv::new();
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = dir.path().join("catstore");
    let mut spec = env.node_spec("server", free_port(), &[]).env("SECRET", "1");
    fs::hard_link(&spec.program, &program).unwrap();
    spec.program = program.display().to_string();
    let mut server = spec.spawn();
    fs::remove_file(program).unwrap();

    // Returns the one child that compiles a pipeline of new scripts.
    let compile = |numbers: std::ops::Range<i64>| {
        let commands: Vec<String> =
            numbers.clone().map(|number| format!("EVAL return({number}) 0")).collect();
        assert_eq!(connect(&server).pipeline(&commands), numbers.map(Value::Integer).collect::<Vec<_>>());
        children_of(&server)
    };
    let [first] = compile(0..1)[..] else { panic!("the worker must have one child") };
    // The standard streams, and a copy of standard output.
    assert_eq!(fs::read_dir(format!("/proc/{first}/fd")).unwrap().count(), 4);
    assert!(!fs::read_to_string(format!("/proc/{first}/environ")).unwrap().contains("SECRET"));
    assert_eq!(compile(1..2), [first]);

    kill_process(Pid::from_raw(first).unwrap(), Signal::KILL).unwrap();
    wait_for_exit(first);
    let replacements = compile(2..500);
    assert!((1..=4).contains(&replacements.len()) && !replacements.contains(&first));
    server.kill();
    replacements.into_iter().for_each(wait_for_exit);
}

#[test]
#[ignore = "make test-all"]
fn looping_scripts_cause_no_election_and_no_errors_for_others() {
    let _turn = catstore_harness::heavy_test();
    let cluster = TenantCluster::start_with(3, |spec| spec.env("CATSTORE_MAX_TRANSACTION_TIME", "1s"));
    let log_in = |token: Token| {
        let mut redis = connect(cluster.gateway());
        assert_eq!(redis.call(&["AUTH", token.secret]), Value::ok());
        redis
    };
    let terms = cluster.terms();
    let stopped = AtomicUsize::new(0);
    let until = Instant::now() + Duration::from_secs(6);
    std::thread::scope(|scope| {
        let looping = [(DATABASE_WRITER, "EVAL"), (READER, "EVAL_RO")].repeat(5);
        for (token, command) in looping.into_iter().chain([(WRITER, "EVAL"); 2]) {
            let mut redis = log_in(token);
            let stopped = &stopped;
            scope.spawn(move || {
                while Instant::now() < until {
                    let Value::Error(error) = redis.call(&[command, "while true do end", "0"]) else {
                        panic!()
                    };
                    stopped.fetch_add(error.contains("must finish within").into(), Ordering::Relaxed);
                }
            });
        }
        for _ in 0..8 {
            let mut redis = log_in(TENANT_READER);
            let source = expanding_script();
            scope.spawn(move || {
                while Instant::now() < until {
                    assert!(matches!(redis.call(&["EVAL_RO", &source, "0"]), Value::Error(_)));
                }
            });
        }
        let mut redis = log_in(BYSTANDER);
        scope.spawn(move || {
            for number in (0..).take_while(|_| Instant::now() < until) {
                assert_eq!(redis.call(&["EVAL", &format!("return {number}"), "0"]), Value::Integer(number));
            }
        });
        // Commands are served even for a token whose scripts are looping.
        let large = "x".repeat(100_000);
        let script = "return redis.call('set', 'b/k', 1)";
        for (token, command) in [
            (WRITER, vec!["SET", "k", "1"]),
            (WRITER, vec!["SET", "k", &large]),
            (BYSTANDER, vec!["EVAL", script, "0"]),
            (BYSTANDER, vec!["EVAL_RO", "return {ok = 'OK'}", "0"]),
        ] {
            let mut redis = log_in(token);
            let command = command.into_iter().map(String::from).collect::<Vec<_>>();
            scope.spawn(move || {
                let mut latencies = Vec::new();
                while Instant::now() < until {
                    let started = Instant::now();
                    assert_eq!(redis.call(&command), Value::ok(), "{}", command[0]);
                    latencies.push(started.elapsed());
                }
                println!("{}: {} calls, at most {:?}", command[0], latencies.len(), latencies.iter().max());
            });
        }
    });
    assert!(stopped.into_inner() >= 4);
    cluster.assert_no_election(&terms);
}

#[test]
#[ignore = "make test-all"]
fn the_cache_evicts_the_least_recently_used_script() {
    let cluster = Cluster::start();
    let mut redis = connect(cluster.gateway());
    let mut load = |script: &str| match redis.call(&["SCRIPT", "LOAD", script]) {
        Value::Bulk(digest) => String::from_utf8(digest).unwrap(),
        reply => panic!("{reply:?}"),
    };
    let unused = load("return 'unused'");
    let used = load("return 'used'");
    for number in 0..50 {
        load(&format!("return {number} --{}", "-".repeat(200_000)));
        load("return 'used'");
    }
    assert_eq!(redis.call(&["EVALSHA_RO", &used, "0"]), bulk("used"));
    redis.call(&["EVALSHA", &unused, "0"]).assert_error("NOSCRIPT");
    let load_and_call = ["SCRIPT LOAD return(7)", "EVAL_RO return(7) 0"];
    assert!(
        matches!(redis.transaction(&load_and_call), Value::Array(replies) if replies[1] == Value::Integer(7))
    );
    redis.call(&["SCRIPT", "LOAD", "return ("]).assert_error("Error compiling script");
}

#[test]
#[ignore = "make test-all"]
fn a_script_is_part_of_its_transaction() {
    let cluster = Cluster::start();
    let mut redis = connect(&cluster.server);
    let replies = redis.transaction(&["SET k 1", "EVAL return(redis.call('incr','k')) 0", "GET k"]);
    assert_eq!(replies, Value::Array(vec![Value::ok(), Value::Integer(2), bulk("2")]));
    redis.transaction(&["SET k 3", "EVAL while(1)do\tend 0"]).assert_error("EXECABORT");
    assert_eq!(redis.query("GET k").unwrap(), bulk("2"));
}

#[test]
#[ignore = "make test-all"]
fn scripts_can_be_disabled() {
    let cluster = Cluster::start_with(&["--no-scripts"]);
    for node in [cluster.gateway(), &cluster.server] {
        connect(node).call(&["EVAL", "return 1", "0"]).assert_error("--no-scripts");
        connect(node).call(&["FUNCTION", "LOAD", &library("f", "")]).assert_error("--no-scripts");
        connect(node).call(&["FCALL", "f", "0"]).assert_error("--no-scripts");
    }
    connect(&cluster.server).call(&["SCRIPT", "LOAD", "return 1"]).assert_error("--no-scripts");
}

#[test]
fn scripts_and_functions_of_valkey_find_its_name_for_redis() {
    let cluster = catstore_harness::Cluster::start();
    let mut redis = connect(&cluster.server);
    assert_eq!(redis.call(&["EVAL", "return server.call('SET', KEYS[1], 'v')", "1", "k"]), Value::ok());
    let library = "#!lua name=l\nlocal new = server.VALKEY_VERSION_NUM > 0\n\
        server.register_function('f', function(keys) return server.pcall('GET', keys[1]) end)";
    assert_eq!(redis.call(&["FUNCTION", "LOAD", library]), bulk("l"));
    assert_eq!(redis.call(&["FCALL", "f", "1", "k"]), bulk("v"));
}
