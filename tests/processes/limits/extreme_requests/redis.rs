//! Random Redis commands with extreme sizes and counts.

use super::{extreme, pick};
use catstore_harness::Rng;
use catstore_harness::http_client::connect_with_timeout;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::tenants::Token;
use std::io::BufReader;
use std::net::TcpStream;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;
const MAX_KEY: usize = 16 << 10;
const MAX_KEYS: usize = 32 << 10;
const MAX_TRANSACTION: usize = 8 * MIB;
/// Requests are capped at this size to keep the test cheap. It exceeds every size limit except the one for a
/// plain `SET`.
const MAX_SENT: usize = 20 * MIB;
/// The timeout is short, so that the test also exercises client disconnects.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Argument patterns: `k` is a key, `v` a value, `n` a number, `p` a glob pattern, `s` a script; `...`
/// repeats the preceding arguments. Commands that are not listed get random arguments.
const PATTERNS: &[(&str, &str)] = &[
    ("append getset set setnx", "k v"),
    ("set", "k v GET"),
    ("set", "k v IFEQ v"),
    ("setex psetex setrange", "k n v"),
    ("get getdel getex incr decr persist strlen ttl type", "k"),
    ("expire pexpire expireat pexpireat incrby decrby incrbyfloat", "k n"),
    ("getrange substr", "k n n"),
    ("copy rename renamenx", "k k"),
    ("del exists mget touch unlink watch", "k ..."),
    ("mset msetnx", "k v ..."),
    ("keys", "p"),
    ("scan", "n MATCH p COUNT n"),
    ("config", "GET p ..."),
    ("command", "INFO get ..."),
    ("client", "SETNAME v"),
    ("script", "LOAD s"),
    ("eval", "s 1 k v"),
    ("echo ping", "v"),
    ("lcs pfcount pfmerge", "k k"),
    ("pfadd", "k v ..."),
    ("restore", "k 0 v REPLACE"),
];
/// The lock release script from the Redis `SET` documentation.
const SCRIPT: &str =
    "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";

/// Sends a random command, possibly many times in a pipeline or a transaction. Returns the connection if it
/// should stay open with its replies unread.
pub fn send_random_request(rng: &mut Rng, port: u16, token: Token) -> Option<TcpStream> {
    let mut client = Redis(BufReader::new(connect_with_timeout(port, TIMEOUT).ok()?));
    client.query(&format!("AUTH {}", token.secret)).ok()?;
    let (name, pattern) = match rng.below(3) {
        0 => (any_command(rng, &mut client)?, pick(rng, &["", "k", "v", "n n", "k v n", "p ...", "n ..."])),
        _ => {
            let (names, pattern) = pick(rng, PATTERNS);
            (pick(rng, &names.split(' ').collect::<Vec<_>>()).to_owned(), pattern)
        }
    };
    // Skip FLUSHDB and FLUSHALL, which would delete the bystander's keys.
    if name.starts_with("flush") {
        return None;
    }
    let mut bytes = Vec::new();
    let mut commands = 0;
    let wanted = pick(rng, &[1, 1, 20, 1000, MAX_KEYS]);
    while commands < wanted && bytes.len() < MAX_TRANSACTION / 2 {
        bytes.extend(command(rng, &name, pattern, wanted > 20));
        commands += 1;
    }
    if rng.below(3) == 0 {
        bytes = [
            encode_command(&["MULTI"]),
            bytes,
            encode_command(&["INCR", "t/count"]),
            encode_command(&["EXEC"]),
        ]
        .concat();
        commands += 3;
    }

    let truncate = rng.below(10) == 0;
    let length = if truncate { rng.below(bytes.len() as u64) as usize } else { bytes.len() };
    // The node may reply and close before it has read everything.
    let _ = client.send(&bytes[..length]);
    if truncate || rng.below(8) == 0 {
        return Some(client.0.into_inner());
    }
    // The node serves a pipeline for as long as the client reads, which can take many minutes.
    let deadline = Instant::now() + 2 * TIMEOUT;
    for _ in (0..commands).take_while(|_| Instant::now() < deadline) {
        client.read().ok()?;
    }
    None
}

/// Returns the name of a random command from the node's command table.
fn any_command(rng: &mut Rng, client: &mut Redis) -> Option<String> {
    let Value::Array(names) = client.query("COMMAND LIST").ok()? else { return None };
    let Value::Bulk(name) = &names[rng.below(names.len() as u64) as usize] else { return None };
    String::from_utf8(name.clone()).ok()
}

/// Encodes one command. If `is_small` is true, the encoding is short, though the command may still be
/// expensive to execute.
fn command(rng: &mut Rng, name: &str, pattern: &str, is_small: bool) -> Vec<u8> {
    let kinds: Vec<&str> = pattern.split_whitespace().filter(|kind| *kind != "...").collect();
    let repeats = if pattern.ends_with("...") && !is_small { extreme(rng, MAX_KEYS) } else { 1 };
    let is_small = is_small || repeats > 100 && rng.below(4) > 0;
    let mut args = vec![name.as_bytes().to_vec()];
    let mut size = 0;
    for _ in 0..repeats {
        for kind in &kinds {
            let arg = argument(rng, kind, is_small);
            size += arg.len();
            args.push(arg);
        }
        if size > MAX_SENT {
            break;
        }
    }
    encode_command(&args)
}

fn argument(rng: &mut Rng, kind: &str, is_small: bool) -> Vec<u8> {
    let mut length = |limit| if is_small { 1 } else { extreme(rng, limit).min(MAX_SENT) };
    match kind {
        "k" => {
            let length = length(MAX_KEY);
            // Usually reuse the keys of the random HTTP requests, so that reads find large values.
            let range = pick(rng, &[8, 8, 8, 1000]);
            let length = if rng.below(4) == 0 { length } else { 0 };
            format!("{:k<length$}", format!("t/{{t}}{}", rng.below(range))).into_bytes()
        }
        "v" => {
            let lengths = [length(100), length(MIB), length(MAX_TRANSACTION)];
            vec![b'7'; pick(rng, &lengths)]
        }
        "n" => {
            let mib = MIB as i64;
            pick(rng, &[0, 1, -1, 1000, mib - 2, mib - 2, mib, i64::MAX, i64::MIN]).to_string().into_bytes()
        }
        "p" => {
            let limits = [length(100), length(MAX_KEY), length(MIB)];
            let part = pick(rng, &["*", "*k", "?", "[a-z]", "[^", "\\"]);
            format!("t/{}x", part.repeat(pick(rng, &limits) / part.len())).into_bytes()
        }
        "s" => format!("{SCRIPT}{}", " ".repeat(length(MIB))).into_bytes(),
        literal => literal.as_bytes().to_vec(),
    }
}
