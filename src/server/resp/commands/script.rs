//! `EVAL` for the lock scripts of common clients. There is no interpreter: a script is recognized by the digest
//! of its normalized text, and executed as the equivalent command.

use super::{Args, CommandResult, NO_KEYS, ParseResult, Spec, bulk, data, session};
use crate::kv::{CommandError, Condition, Expiry, LockCommand, Reply, Set, Ttl};
use crate::server::resp::session::Session;
use parking_lot::Mutex;
use sha1::{Digest, Sha1};
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::LazyLock;

pub(super) const COMMANDS: &[Spec] = &[
    data("eval", -3, "noscript", NO_KEYS, |args| {
        eval(args, load(args.token_id, args.get(1)).map(|(script, _)| script))
    }),
    data("evalsha", -3, "noscript", NO_KEYS, |args| eval(args, by_digest(args.get(1)))),
    session("function", -2, "noscript", function),
    session("script", -2, "noscript", script),
];

/// A recognized script. `ARGV[1]` is the owner of the lock, or the value, and `ARGV[2]` is a TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Script {
    Release,
    Renew,
    RenewSeconds,
    /// Adds to the remaining TTL if `ARGV[3]` is 0.
    Extend,
    Acquire,
    Reacquire,
    /// `SET NX` with a TTL in seconds.
    Add,
}

/// The digests of the scripts of redis-py 3 to 8, Redlock for Node 4 and 5, Laravel, and the documentation of
/// `SET`.
const KNOWN: [(&str, Script); 13] = [
    ("436c6eb9061c0fd6bb5eb9f0ccd80873a070bd03", Script::Release),
    ("32d6fd580cdceb6f529d9a7af0fea145cea58101", Script::Release),
    ("1f37489385113287b5c4277ce97ce91eee27e161", Script::Release),
    ("fc85e1c73468e80dd838916e38400e59d4687047", Script::Release),
    ("176c4cdf6099774baa754c4892167064ec752ab7", Script::Renew),
    ("505b4fd89e892e83b7df5eab3edc6b6e7050197c", Script::Renew),
    ("add55a5216bb8b2ac89d381b43cab17e01074ac9", Script::Renew),
    ("8d5c9bebd5f6232ded2ce04f4dc330203dcbadc8", Script::RenewSeconds),
    ("549c5774470b9ecc1a0f48a2fea86a36eb945186", Script::Extend),
    ("4ef8b6a426f51c2967f283605724f93d3c63631e", Script::Extend),
    ("f14c4d39c6b54ea9c8eaf1a2b46e290282b7ba79", Script::Acquire),
    ("436aef7398e1893f2610b38d7ecb472d92f1fdd8", Script::Reacquire),
    ("c3d81cfd3d4fa75bf7abe249df4ffc10374f0fde", Script::Add),
];

/// Maximum length of a script. The known ones have less than 2 KiB.
const MAX_SCRIPT_BYTES: usize = 64 << 10;
/// The number of scripts that are cached for one token. Beyond it, that token's oldest script is evicted.
const MAX_CACHED_SCRIPTS: usize = 256;

/// The scripts that clients can name by their SHA-1 digest.
///
/// Any client can use any cached script, but it can only evict or flush what was loaded with its own token.
#[derive(Default)]
struct ScriptCache {
    /// Each script, and the number of tokens that loaded it.
    scripts: HashMap<String, (Script, usize)>,
    /// The digests that each token loaded, oldest first.
    loaded: HashMap<Option<u64>, VecDeque<String>>,
}

static CACHE: LazyLock<Mutex<ScriptCache>> = LazyLock::new(Mutex::default);

impl ScriptCache {
    fn insert(&mut self, token_id: Option<u64>, digest: &String, script: Script) {
        let loaded = self.loaded.entry(token_id).or_default();
        if loaded.contains(digest) {
            return;
        }
        loaded.push_back(digest.clone());
        self.scripts.entry(digest.clone()).or_insert((script, 0)).1 += 1;
        if loaded.len() > MAX_CACHED_SCRIPTS
            && let Some(oldest) = loaded.pop_front()
        {
            self.release(oldest);
        }
    }

    fn release(&mut self, digest: String) {
        if let Entry::Occupied(mut entry) = self.scripts.entry(digest) {
            entry.get_mut().1 -= 1;
            if entry.get().1 == 0 {
                entry.remove();
            }
        }
    }
}

fn digest(text: &[u8]) -> String {
    Sha1::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Removes comments and whitespace, and normalizes case and quotes.
fn normalize(text: &[u8]) -> Vec<u8> {
    let lines = text.split(|byte| *byte == b'\n');
    let code =
        lines.map(|line| &line[..line.windows(2).position(|pair| pair == b"--").unwrap_or(line.len())]);
    let bytes = code.flatten().filter(|byte| !byte.is_ascii_whitespace());
    bytes.map(|byte| if *byte == b'\'' { b'"' } else { byte.to_ascii_lowercase() }).collect()
}

/// Recognizes and caches a script. Returns it with its SHA-1 digest.
fn load(token_id: Option<u64>, text: &[u8]) -> Result<(Script, String), CommandError> {
    if text.len() > MAX_SCRIPT_BYTES {
        return Err(format!("ERR the script exceeds {MAX_SCRIPT_BYTES} bytes; see docs/redis.md").into());
    }
    let normalized = digest(&normalize(text));
    let known = KNOWN.iter().find(|(known, _)| *known == normalized).map(|(_, script)| *script);
    let script = known.ok_or(CommandError::new(
        "ERR unsupported script: catstore has no Lua interpreter and recognizes only the lock scripts of \
         common clients; see docs/redis.md",
    ))?;
    let digest = digest(text);
    CACHE.lock().insert(token_id, &digest, script);
    Ok((script, digest))
}

/// The script whose text has this SHA-1 digest.
fn by_digest(digest: &[u8]) -> Result<Script, CommandError> {
    let digest = (digest.len() == 40).then(|| String::from_utf8_lossy(digest).to_ascii_lowercase());
    let script = digest.and_then(|digest| CACHE.lock().scripts.get(&digest).map(|(script, _)| *script));
    script.ok_or(CommandError::new("NOSCRIPT No matching script. Please use EVAL."))
}

/// `SCRIPT FLUSH`: drops the scripts that only this token loaded.
fn flush(token_id: Option<u64>) {
    let mut cache = CACHE.lock();
    for digest in cache.loaded.remove(&token_id).unwrap_or_default() {
        cache.release(digest);
    }
}

/// `EVAL script numkeys key... argument...` and `EVALSHA`.
fn eval(args: &Args<'_>, script: Result<Script, CommandError>) -> ParseResult {
    let count = usize::try_from(args.integer(2)?)
        .map_err(|_| CommandError::new("ERR Number of keys can't be negative"))?;
    if count > args.len() - 3 {
        return Err(CommandError::new("ERR Number of keys can't be greater than number of args"));
    }
    let (script, owner) = (script?, args.blob(3 + count));
    let ttl = |factor: i64| args.integer(4 + count).map(|ttl| ttl.saturating_mul(factor));
    let key = || match count {
        1 => args.key(3),
        _ => Err(CommandError::new("ERR this script is supported with only one key")),
    };
    Ok(match script {
        Script::Release => LockCommand::Release { keys: args.keys(3..3 + count)?, owner }.into(),
        Script::Renew => LockCommand::Renew { key: key()?, owner, ttl_ms: ttl(1)? }.into(),
        Script::RenewSeconds => LockCommand::Renew { key: key()?, owner, ttl_ms: ttl(1000)? }.into(),
        Script::Extend => {
            LockCommand::Extend { key: key()?, owner, ttl_ms: ttl(1)?, add: args.get(5 + count) == b"0" }
                .into()
        }
        Script::Acquire => LockCommand::Acquire { key: key()?, owner, ttl_ms: ttl(1)? }.into(),
        Script::Reacquire => LockCommand::Reacquire { key: key()?, owner, ttl_ms: ttl(1)? }.into(),
        Script::Add => {
            let set = Set::new(key()?, owner);
            Set { condition: Condition::Absent, ttl: Ttl::Until(Expiry::In(ttl(1000)?)), ..set }.into()
        }
    })
}

fn script(_: &mut Session, args: &Args<'_>) -> CommandResult {
    match &args.option(1)[..] {
        "FLUSH" => {
            flush(args.token_id);
            Ok(Reply::Ok)
        }
        "LOAD" if args.len() == 3 => Ok(bulk(load(args.token_id, args.get(2))?.1)),
        "EXISTS" => {
            let exists = args.rest(2).iter().map(|digest| Reply::from_bool(by_digest(digest).is_ok()));
            Ok(Reply::Array(exists.collect()))
        }
        _ => Err(args.unknown_subcommand()),
    }
}

/// There are no functions, so flushing them succeeds.
fn function(_: &mut Session, args: &Args<'_>) -> CommandResult {
    if args.option(1) == "FLUSH" { Ok(Reply::Ok) } else { Err(args.unknown_subcommand()) }
}
