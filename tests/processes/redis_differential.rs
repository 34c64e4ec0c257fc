//! Sends the same random commands, transactions and pipelines to catstore and to a real Redis, and compares
//! the replies and the resulting data. `CATSTORE_DIFFERENTIAL_STEPS` sets the length of a run.

use crate::common::redis_client::{Redis, Value, encode_command};
use crate::common::test_env::{ChildGuard, free_port};
use crate::common::{Cluster, Rng, wait_until};
use std::collections::VecDeque;
use std::process::Stdio;

/// Command templates. `a|b` is a choice, and a leading `?` makes an item optional. `+` joins arguments within
/// an item. See [`argument`] for the `$` placeholders.
const COMMANDS: &[&str] = &[
    "APPEND $key $value",
    "COPY $key $key ?DB+$db ?REPLACE",
    "DECR|INCR $key",
    "DECRBY|INCRBY $key $integer",
    "DEL|UNLINK|EXISTS|TOUCH|MGET $key ?$key ?$key",
    "EXPIRE|PEXPIRE $key $ttl",
    "EXPIREAT $key $time ?NX|XX ?GT|LT",
    "EXPIRETIME|TTL|TYPE|STRLEN|PERSIST $key",
    "GET $key",
    "GET|GETDEL $key",
    // Redis validates the time only if the key exists, whereas catstore always does.
    "GETEX $key ?EX+10000000|EXAT+4000000000|PERSIST",
    "GETRANGE $key $index $index",
    "GETSET|SETNX $key $value",
    // Redis rounds large sums to a `long double`, so this key never holds a large number.
    "INCRBYFLOAT float $float",
    "SET float 0|7|1.5|1e2|007|cat ?EX+$ttl",
    "MSET|MSETNX $key $value ?$key+$value ?$key+$value",
    "RENAME|RENAMENX $key $key",
    "SET $key $value",
    "SET $key $value ?NX|XX ?GET ?EX+$ttl|PX+$ttl|EXAT+$time|KEEPTTL ?NX|KEEPTTL",
    "SETEX|PSETEX $key $ttl $value",
    "SETRANGE $key $index $value",
];
/// Commands that are rejected before they are queued.
const INVALID_COMMANDS: &[&str] = &["GET", "NOSUCHCOMMAND $key", "SET $key"];
/// Commands that are only sent outside a transaction.
const KEYSPACE_COMMANDS: &[&str] = &["DBSIZE", "KEYS *|k[0-3]|?1", "SELECT $db"];
const KEYS: [&str; 6] = ["k0", "k1", "k2", "k3", "{t}4", "{t}5"];
const DATABASES: [&str; 2] = ["0", "1"];

type Command = Vec<String>;

fn pick<'a>(rng: &mut Rng, choices: &[&'a str]) -> &'a str {
    choices[rng.below(choices.len() as u64) as usize]
}

fn argument(rng: &mut Rng, template: &str) -> String {
    match template {
        "$key" => pick(rng, &KEYS),
        "$db" => pick(rng, &DATABASES),
        // Long enough for the value log.
        "$value" if rng.below(10) == 0 => return "v".repeat(200 + rng.below(2000) as usize),
        "$value" => {
            pick(rng, &["", "0", "7", "-12", "1.5", " 1", "007", "9223372036854775807", "cat", "a b"])
        }
        "$integer" => {
            pick(rng, &["0", "1", "-3", "1000", "9223372036854775807", "-9223372036854775808", "x"])
        }
        "$float" => pick(rng, &["0.5", "-1.25", "3", "1e3", "inf", "nan", "x"]),
        "$index" => pick(rng, &["0", "1", "2", "5", "300", "-1", "-2", "-400", "x"]),
        // No key may expire during the run, and no two relative times may be close to an absolute one.
        "$ttl" => pick(rng, &["10000000", "20000000", "30000000", "0", "-5", "9223372036854775807", "x"]),
        "$time" => pick(rng, &["4000000000", "4100000000", "4200000000", "x"]),
        literal => literal,
    }
    .to_owned()
}

fn generate(rng: &mut Rng, templates: &[&str]) -> Command {
    let mut command = Command::new();
    for item in pick(rng, templates).split(' ') {
        if item.starts_with('?') && rng.below(3) > 0 {
            continue;
        }
        let choices: Vec<&str> = item.strip_prefix('?').unwrap_or(item).split('|').collect();
        for template in pick(rng, &choices).split('+') {
            command.push(argument(rng, template));
        }
    }
    command
}

/// The commands that one client sends in one write.
fn generate_pipeline(rng: &mut Rng) -> Vec<Command> {
    let mut pipeline = Vec::new();
    for _ in 0..[1, 1, 2, 20][rng.below(4) as usize] {
        match rng.below(200) {
            0 => pipeline.push(generate(rng, &["UNWATCH", "EXEC", "DISCARD"])),
            1..=6 => pipeline.push(generate(rng, KEYSPACE_COMMANDS)),
            7..=22 => pipeline.push(generate(rng, &["WATCH $key ?$key"])),
            23..=50 => {
                pipeline.push(generate(rng, &["MULTI"]));
                for _ in 0..rng.below(5) {
                    let templates = match rng.below(40) {
                        0 => INVALID_COMMANDS,
                        1 => &["SELECT $db", "PING", "UNWATCH", "MULTI"],
                        _ => COMMANDS,
                    };
                    pipeline.push(generate(rng, templates));
                }
                pipeline.push(generate(rng, &["EXEC|EXEC|EXEC|EXEC|DISCARD"]));
            }
            _ => pipeline.push(generate(rng, COMMANDS)),
        }
    }
    pipeline
}

fn send(connection: &mut Redis, pipeline: &[Command]) -> Vec<Value> {
    let bytes: Vec<u8> = pipeline.iter().flat_map(|command| encode_command(command)).collect();
    connection.send(&bytes).unwrap();
    pipeline.iter().map(|_| connection.read().unwrap()).collect()
}

/// Whether two replies to `command` agree, apart from timing and unspecified order.
fn agree(command: &[String], ours: &Value, theirs: &Value) -> bool {
    let sorted = |items: &[Value]| {
        let mut items: Vec<String> = items.iter().map(|item| format!("{item:?}")).collect();
        items.sort();
        items
    };
    match (&command[0][..], ours, theirs) {
        ("TTL" | "EXPIRETIME", Value::Integer(ours @ 0..), Value::Integer(theirs @ 0..)) => {
            (ours - theirs).abs() <= 60
        }
        ("KEYS", Value::Array(ours), Value::Array(theirs)) => sorted(ours) == sorted(theirs),
        _ => ours == theirs,
    }
}

/// Returns a description of the first pair of replies that disagree.
fn first_difference(pipeline: &[Command], ours: &[Value], theirs: &[Value]) -> Option<String> {
    let mut queued = Vec::new();
    for ((command, ours), theirs) in pipeline.iter().zip(ours).zip(theirs) {
        match (&command[0][..], ours, theirs) {
            ("EXEC", Value::Array(ours), Value::Array(theirs)) if ours.len() == theirs.len() => {
                if let Some(difference) = first_difference(&queued, ours, theirs) {
                    return Some(difference);
                }
            }
            _ if agree(command, ours, theirs) => {}
            _ => return Some(format!("{command:?}: catstore replied {ours:?}, Redis replied {theirs:?}")),
        }
        match &command[0][..] {
            "EXEC" | "DISCARD" => queued.clear(),
            _ if *theirs == Value::Simple("QUEUED".into()) => queued.push(command.clone()),
            _ => {}
        }
    }
    None
}

/// Commands that read all data.
fn dump() -> Vec<Command> {
    let mut commands = Vec::new();
    for database in DATABASES {
        commands.extend([vec!["SELECT", database], vec!["KEYS", "*"]]);
        commands.extend(KEYS.iter().flat_map(|key| [vec!["GET", key], vec!["EXPIRETIME", key]]));
    }
    commands.into_iter().map(|command| command.into_iter().map(str::to_owned).collect()).collect()
}

#[test]
fn random_commands_get_the_same_replies_as_from_redis() {
    let (cluster, redis_port) = (Cluster::start(), free_port());
    let mut server = cluster.env.command("redis-server");
    server
        .args(["--port", &redis_port.to_string(), "--bind", "127.0.0.1", "--save", ""])
        .stdout(Stdio::null());
    let _server = ChildGuard(server.spawn().expect("redis-server is installed; run scripts/setup test"));
    wait_until("Redis accepts connections", || Redis::connect(redis_port).ok());

    // Two clients interleave, so that one changes the keys that the other watches. One is forwarded.
    let mut clients = [cluster.worker.port, cluster.master.port]
        .map(|port| (Redis::connect(port).unwrap(), Redis::connect(redis_port).unwrap()));
    let steps = std::env::var("CATSTORE_DIFFERENTIAL_STEPS").map_or(2000, |steps| steps.parse().unwrap());
    let (mut rng, mut history) = (Rng::from_env(), VecDeque::new());
    for step in 1..=steps {
        let client = rng.below(2) as usize;
        let pipeline = match step % 100 {
            _ if step == steps => dump(),
            0 => dump(),
            1 => {
                // Unlike in Redis, a flush can abort a transaction that watches a missing key.
                for (ours, theirs) in &mut clients {
                    assert_eq!(ours.query("UNWATCH").unwrap(), theirs.query("UNWATCH").unwrap());
                }
                vec![generate(&mut rng, &["FLUSHDB|FLUSHALL"])]
            }
            _ => generate_pipeline(&mut rng),
        };
        let (ours, theirs) =
            (send(&mut clients[client].0, &pipeline), send(&mut clients[client].1, &pipeline));
        for (command, reply) in pipeline.iter().zip(&theirs) {
            history.push_back(format!(
                "client {client}: {:.100} -> {:.60}",
                command.join(" "),
                format!("{reply:?}")
            ));
        }
        history.drain(..history.len().saturating_sub(60));
        if let Some(difference) = first_difference(&pipeline, &ours, &theirs) {
            panic!("step {step}: {difference}\n{}", Vec::from(history).join("\n"));
        }
    }
}
