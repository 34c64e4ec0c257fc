//! Lua scripts on running nodes: routing, the script cache, limits, and `--no-scripts`. The unit tests of `kv`
//! cover the sandbox itself.

use crate::common::redis_client::{Redis, Value};
use crate::common::tenants::{BYSTANDER, PREFIX_WRITER, READER, TenantCluster, Token, WRITER};
use crate::common::{Cluster, Node, slot_counts, wait_until};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

fn connect(node: &Node) -> Redis {
    Redis::connect(node.port).unwrap()
}

fn bulk(text: &str) -> Value {
    Value::Bulk(text.into())
}

#[test]
fn scripts_are_routed_by_their_keys_or_their_database() {
    let cluster = Cluster::start();
    let second = cluster.env.worker(&cluster.master);
    cluster.run(&["rebalance"]).assert_exit(0);
    let spread =
        "for i = 1, 100 do pcall(redis.call, 'incr', 'spread' .. i) end return #redis.call('keys', '*')";
    for node in [&cluster.master, &cluster.worker, &second] {
        wait_until("the node knows both groups", || (slot_counts(node.port).0.len() == 2).then_some(()));
        let mut redis = connect(node);
        for tag in 0..20 {
            let (script, key) =
                ("return redis.call('set', KEYS[1] .. ':undeclared', 1)", format!("{{{tag}}}"));
            assert_eq!(redis.call(&["EVAL", script, "2", &key, ""]), Value::ok());
        }
        redis.call(&["EVAL", spread, "0"]).assert_error("CROSSSLOT");
        redis.call(&["EVAL", spread, "1", "spread1"]).assert_error("common {hash tag}");
        redis.call(&["EVAL", "return redis.call('keys', '*')", "0"]).assert_error("CROSSSLOT");
        assert_eq!(redis.query("DBSIZE").unwrap(), Value::Integer(20));
        for database in 1..16 {
            redis.query(&format!("SELECT {database}")).unwrap();
            assert_eq!(redis.call(&["EVAL", spread, "0"]), Value::Integer(100));
        }
    }
}

#[test]
fn malicious_scripts_write_nothing_and_leave_the_group_available() {
    let cluster = Cluster::start();
    let mut redis = connect(&cluster.master);
    let comparisons = format!("local a = ('0'):rep(2e7) local b, x = a .. 1 {}", "x = a < b ".repeat(9000));
    for attack in [
        "while true do pcall(function() while true do end end) end",
        "local t = {} while true do pcall(function() t[#t + 1] = ('x'):rep(1e6) .. #t end) end",
        "string.find(('a'):rep(1e7), '[' .. ('b'):rep(1e6) .. 'a]*c')",
        &comparisons,
    ] {
        let script = format!("redis.call('set', 'k', 1) {attack}");
        redis.call(&["EVAL", &script, "0"]).assert_error("nothing was written");
        assert_eq!(redis.query("EXISTS k").unwrap(), Value::Integer(0));
        assert_eq!(redis.query("SET other 1").unwrap(), Value::ok());
    }
    // The deepest recursion that a script can cause must not overflow the stack of the replica thread.
    let recursion = "local t = {} t[1] = t \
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
fn looping_scripts_cause_no_election_and_no_errors_for_others() {
    let cluster = TenantCluster::start(3);
    let log_in = |token: Token| {
        let mut redis = connect(&cluster.master);
        assert_eq!(redis.call(&["AUTH", token.secret]), Value::ok());
        redis
    };
    let (terms, stopped, until) =
        (cluster.terms(), AtomicUsize::new(0), Instant::now() + Duration::from_secs(6));
    std::thread::scope(|scope| {
        for (token, command) in [(WRITER, "EVAL"), (PREFIX_WRITER, "EVAL"), (READER, "EVAL_RO")].repeat(20) {
            let (mut redis, stopped) = (log_in(token), &stopped);
            scope.spawn(move || {
                while Instant::now() < until {
                    let Value::Error(error) = redis.call(&[command, "while true do end", "0"]) else {
                        panic!()
                    };
                    stopped.fetch_add(error.contains("must finish within").into(), Ordering::Relaxed);
                }
            });
        }
        // Commands are served even for a token whose scripts are looping.
        let (large, script) = ("x".repeat(100_000), "return redis.call('set', 'b/k', 1)");
        for (token, command) in [
            (WRITER, vec!["SET", "k", "1"]),
            (WRITER, vec!["SET", "k", &large]),
            (BYSTANDER, vec!["EVAL", script, "0"]),
            (BYSTANDER, vec!["EVAL_RO", "return {ok = 'OK'}", "0"]),
        ] {
            let (mut redis, command) =
                (log_in(token), command.into_iter().map(String::from).collect::<Vec<_>>());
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
fn the_cache_evicts_the_least_recently_used_script() {
    let cluster = Cluster::start();
    let mut redis = connect(&cluster.master);
    let mut load = |script: &str| match redis.call(&["SCRIPT", "LOAD", script]) {
        Value::Bulk(digest) => String::from_utf8(digest).unwrap(),
        reply => panic!("{reply:?}"),
    };
    let (unused, used) = (load("return 'unused'"), load("return 'used'"));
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
fn a_script_is_part_of_its_transaction() {
    let cluster = Cluster::start();
    let mut redis = connect(&cluster.worker);
    let replies = redis.transaction(&["SET k 1", "EVAL return(redis.call('incr','k')) 0", "GET k"]);
    assert_eq!(replies, Value::Array(vec![Value::ok(), Value::Integer(2), bulk("2")]));
    redis.transaction(&["SET k 3", "EVAL while(1)do\tend 0"]).assert_error("EXECABORT");
    assert_eq!(redis.query("GET k").unwrap(), bulk("2"));
}

#[test]
fn scripts_can_be_disabled() {
    let cluster = Cluster::start_with(&["--no-scripts"]);
    for node in [&cluster.master, &cluster.worker] {
        connect(node).call(&["EVAL", "return 1", "0"]).assert_error("--no-scripts");
    }
    connect(&cluster.worker).call(&["SCRIPT", "LOAD", "return 1"]).assert_error("--no-scripts");
}
