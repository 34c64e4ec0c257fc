//! What the random commands cannot compare: the fate of a transaction, and the distribution of random replies.

use catstore_harness::redis_client::{Redis, Value, current_redis, start_redis_server};
use catstore_harness::{Cluster, Rng};
use std::collections::{BTreeMap, BTreeSet};

/// Asserts that the pipelines that `generate` makes up end alike on catstore and on Redis.
fn compare(generate: impl FnOnce(&mut Redis) -> Vec<Vec<String>>, ending: fn(Vec<Value>) -> bool) {
    let Some(program) = current_redis() else { return };
    let cluster = Cluster::start();
    let (_redis, port) = start_redis_server(&cluster.env, &program, &[]);
    let mut servers = [cluster.server.port, port].map(|port| Redis::connect(port).unwrap());
    let mut endings = BTreeSet::new();
    for pipeline in generate(&mut servers[0]) {
        let [ours, theirs] = servers.each_mut().map(|server| ending(server.pipeline(&pipeline)));
        assert_eq!(ours, theirs, "{pipeline:?}");
        endings.insert(ours);
    }
    assert_eq!(endings.len(), 2);
}

#[test]
fn equal_weights_are_sorted_as_on_redis() {
    let generate = |_: &mut Redis| {
        let sorts = ["BY w:* ALPHA", "BY w:* ALPHA DESC", "BY none:* ALPHA", "BY w:*", "ALPHA"];
        let fill = ["DEL ids", "RPUSH ids 9 3 7", "MSET w:9 1 w:3 1 w:7 1"].map(String::from);
        sorts.map(|options| [&fill[..], &[format!("SORT ids {options}")]].concat()).into()
    };
    compare(generate, |replies| replies[3].text() == "9 3 7");
}

#[test]
#[ignore = "make test-all"]
fn a_transaction_queues_the_same_subcommands_as_on_redis() {
    let generate = |redis: &mut Redis| {
        let mut pipelines = Vec::new();
        for command in
            "ACL CLIENT COMMAND CONFIG FUNCTION LATENCY MEMORY OBJECT PUBSUB SCRIPT SLOWLOG XGROUP XINFO"
                .split(' ')
        {
            let Value::Array(help) = redis.call(&[command, "HELP"]) else { panic!("{command}") };
            let usages =
                help[1..].iter().map(Value::text).filter(|line| line.starts_with(char::is_uppercase));
            for usage in usages.chain(["MISSPELLED".into()]) {
                let name = usage.split(' ').next().unwrap();
                for count in 0..6 {
                    let request = format!("{command} {name}{}", " x".repeat(count));
                    pipelines.push(vec!["MULTI".into(), request, "DISCARD".into()]);
                }
            }
        }
        pipelines
    };
    compare(generate, |replies| replies[1].text() == "QUEUED");
}

#[test]
#[ignore = "make test-all"]
fn the_same_commands_on_a_watched_stream_abort_a_transaction_as_on_redis() {
    let commands: Vec<&str> = "XADD s * a b;XREADGROUP GROUP g c STREAMS s >;XACK s g 1-0;XGROUP CREATE s h $ MKSTREAM\
        ;XGROUP SETID s g 0;XGROUP DESTROY s g;XGROUP CREATECONSUMER s g d;XAUTOCLAIM s g d 0 0;XCLAIM s g d 0 1-0\
        ;XDEL s 1-0;XDEL s 7-0;XTRIM s MAXLEN 0;XSETID s 9-0;EXPIRE s 100;PERSIST s;DEL s;RENAME t s;XLEN s"
        .split(';')
        .collect();
    let mut rng = Rng::from_env();
    let mut pipeline = || {
        let [first, second] = [(); 2].map(|()| commands[rng.below(commands.len() as u64) as usize]);
        let write = if rng.below(2) == 0 { "SET a 1" } else { "GET a" };
        let start = "DEL s t;XADD s 1-0 a b;XADD t 1-0 a b;XGROUP CREATE s g 0;WATCH s".split(';');
        start.chain([first, second, "MULTI", write, "EXEC"]).map(String::from).collect()
    };
    compare(
        |_| (0..300).map(|_| pipeline()).collect(),
        |replies| matches!(replies.last(), Some(Value::Array(_))),
    );
}

#[test]
#[ignore = "make test-all"]
fn every_key_and_every_pair_of_members_has_about_the_same_chance() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let name = |index: usize| match index {
        0 => "user:".to_owned(),
        1 => "a".to_owned(),
        2..100 => format!("user:7{}:{index}", "x".repeat(index % 3 * 50)),
        _ => format!("user:{index}"),
    };
    for (database, command) in [(0, "RANDOMKEY"), (3, "EVAL return(redis.call('RANDOMKEY')) 0")] {
        redis.query(&format!("SELECT {database}")).unwrap();
        redis.pipeline(&Vec::from_iter((0..400).map(|index| format!("SET {} 1", name(index)))));
        let mut draws = BTreeMap::<String, u32>::new();
        redis.pipeline(&[command; 4000]).iter().for_each(|key| *draws.entry(key.text()).or_default() += 1);
        assert!(draws.len() > 380 && draws.values().all(|count| *count < 60), "{draws:?}");
    }

    redis.query(&format!("SADD s {}", Vec::from_iter((0..5000).map(name)).join(" "))).unwrap();
    let mut pairs = BTreeSet::new();
    for sample in redis.pipeline(&["SRANDMEMBER s 10"; 500]) {
        let members = BTreeSet::from_iter(sample.text().split_whitespace().map(String::from));
        assert_eq!(members.len(), 10);
        pairs.extend(
            members.iter().flat_map(|left| members.iter().map(|right| [left.clone(), right.clone()])),
        );
    }
    // Independent draws repeat about 40 of the 45,000 ordered pairs.
    assert!(pairs.iter().filter(|[left, right]| left != right).count() > 44_700);

    // The order of a scan is that of the rows.
    let scanned = redis.query("SSCAN s 0 COUNT 4700").unwrap().text();
    redis.query(&format!("SREM s {}", scanned.split_once(' ').unwrap().1)).unwrap();
    let mut draws = BTreeMap::<String, u32>::new();
    redis
        .pipeline(&["SRANDMEMBER s"; 3000])
        .iter()
        .for_each(|key| *draws.entry(key.text()).or_default() += 1);
    assert!(draws.len() > 290 && draws.values().all(|count| *count < 40), "{draws:?}");
}

#[test]
fn what_needs_a_record_of_reads_is_refused() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let replies = redis.pipeline(&["SET a 1", "OBJECT IDLETIME a", "CONFIG SET notify-keyspace-events Em$"]);
    replies[1].assert_error("not tracked");
    replies[2].assert_error("keymiss");
}
