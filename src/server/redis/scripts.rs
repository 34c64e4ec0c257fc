//! The scripts by which clients hold locks and add to caches. There is no interpreter: a script is known by the digest of
//! its text without comments, blanks and kinds of quotes, and stands for an operation.

use super::strings::{KeyPlan, NOT_AN_INTEGER, RespError, Wording};
use crate::replica::operation::{Action, ExpireWhen, Expiry, Operation, Ttl, integer};
use crate::server::tokens::Grant;
use bytes::Bytes;
use parking_lot::Mutex;
use sha1::{Digest, Sha1};
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::LazyLock;

/// What a known script does to its keys. ARGV\[1\] is the owner of the lock, or the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Script {
    /// Deletes the keys that have this value: how many.
    Release,
    /// Lets a key with this value expire in ARGV\[2\] milliseconds: 1 or 0.
    Renew,
    /// As `Renew`, in seconds.
    RenewSeconds,
    /// As `Renew`; if ARGV\[3\] is 0, the time is added to what is left.
    Extend,
    /// Stores the value if the key does not exist, for ARGV\[2\] milliseconds: 1 or 0.
    Acquire,
    /// Stores the value anew if the key has it, for ARGV\[2\] milliseconds: 1 or 0.
    Reacquire,
    /// Stores the value if the key does not exist, for ARGV\[2\] seconds: OK or nil.
    Add,
}

/// Digests of the scripts that clients send, by their own words: redis-py 3 to 8, Redlock for Node 4 and 5, Laravel, and the
/// way to release a lock that the documentation of `SET` shows.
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
/// The number of scripts that are cached for one grant. Beyond it, that grant's oldest script is evicted.
const MAX_CACHED_SCRIPTS: usize = 256;
/// Maximum of the length of ARGV\[1\] times the number of keys: every key gets a copy.
const MAX_COPIED_BYTES: usize = 1 << 20;

/// The scripts that clients can name by their SHA-1 digest.
///
/// Any client can use any cached script, but it can only evict or flush what was loaded with its own grant.
#[derive(Default)]
struct ScriptCache {
    /// Each script, and the number of grants that loaded it.
    scripts: HashMap<String, (Script, usize)>,
    /// The digests that each grant loaded, oldest first.
    loaded: HashMap<Grant, VecDeque<String>>,
}

static CACHE: LazyLock<Mutex<ScriptCache>> = LazyLock::new(Mutex::default);

impl ScriptCache {
    fn insert(&mut self, grant: &Grant, digest: &String, script: Script) {
        let loaded = self.loaded.entry(grant.clone()).or_default();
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

fn essence(text: &[u8]) -> Vec<u8> {
    let lines = text.split(|byte| *byte == b'\n');
    let code = lines.map(|line| &line[..line.windows(2).position(|two| two == b"--").unwrap_or(line.len())]);
    let bytes = code.flatten().filter(|byte| !byte.is_ascii_whitespace());
    bytes.map(|byte| if *byte == b'\'' { b'"' } else { byte.to_ascii_lowercase() }).collect()
}

/// Recognizes and caches a script. Returns it with its SHA-1 digest.
pub(super) fn load(grant: &Grant, text: &[u8]) -> Result<(Script, String), RespError> {
    if text.len() > MAX_SCRIPT_BYTES {
        return Err(format!("ERR the script exceeds {MAX_SCRIPT_BYTES} bytes; see docs/redis.md").into());
    }
    let essence = digest(&essence(text));
    let known = KNOWN.iter().find(|(known, _)| *known == essence).map(|(_, script)| *script);
    let script = known.ok_or(
        "ERR unsupported script: catstore has no Lua interpreter and recognizes only the lock scripts of \
         common clients; see docs/redis.md",
    )?;
    let digest = digest(text);
    CACHE.lock().insert(grant, &digest, script);
    Ok((script, digest))
}

/// The script whose text has this SHA-1 digest.
pub(super) fn by_digest(digest: &[u8]) -> Result<Script, RespError> {
    let digest = (digest.len() == 40).then(|| String::from_utf8_lossy(digest).to_ascii_lowercase());
    let script = digest.and_then(|digest| CACHE.lock().scripts.get(&digest).map(|(script, _)| *script));
    script.ok_or("NOSCRIPT No matching script. Please use EVAL.".into())
}

/// `SCRIPT FLUSH`: drops the scripts that only `grant` loaded.
pub(super) fn flush(grant: &Grant) {
    let mut cache = CACHE.lock();
    for digest in cache.loaded.remove(grant).unwrap_or_default() {
        cache.release(digest);
    }
}

impl Script {
    /// What it does to `keys` with `arguments`.
    pub(super) fn plan(self, keys: Vec<Vec<u8>>, arguments: &[Bytes]) -> KeyPlan {
        let argument = |place: usize| arguments.get(place).map_or(&b""[..], |argument| argument);
        if keys.len() > 1 && argument(0).len().saturating_mul(keys.len()) > MAX_COPIED_BYTES {
            return Err(format!(
                "ERR the length of ARGV[1] times the number of keys exceeds {MAX_COPIED_BYTES}; pass fewer keys"
            )
            .into());
        }
        let time =
            |factor: i64| integer(argument(1)).map(|time| time.saturating_mul(factor)).ok_or(NOT_AN_INTEGER);
        let (owner, always) = (Some(argument(0).to_vec().into()), ExpireWhen::default());
        let put = |factor: i64, if_exists: Option<bool>| {
            let ttl = Ttl::Until(Expiry::In(time(factor)?));
            Ok::<_, RespError>(Action::set(argument(0).to_vec().into(), ttl, if_exists, false))
        };
        if keys.len() != 1 && self != Script::Release {
            return Err("ERR this script is supported with only one key".into());
        }
        let renew = |factor: i64| match time(factor)? {
            // The lock is kept as it is.
            ..=0 => Ok::<_, RespError>(Action::Stat),
            after => Ok(Action::Expire(Expiry::In(after), always)),
        };
        let (if_value, action) = match self {
            Script::Release => (owner, Action::Delete),
            Script::Renew => (owner, renew(1)?),
            Script::RenewSeconds => (owner, renew(1000)?),
            Script::Extend => {
                let expiry = match (time(1)?, argument(2)) {
                    (more, b"0") => Expiry::Later(more),
                    (..=0, _) => Expiry::Later(0),
                    (after, _) => Expiry::In(after),
                };
                (owner, Action::Expire(expiry, ExpireWhen { expires: Some(true), later: None }))
            }
            Script::Acquire => (None, put(1, Some(false))?),
            Script::Reacquire => (owner, put(1, None)?),
            Script::Add => (None, put(1000, Some(false))?),
        };
        let operation = |key| Operation { key, if_value: if_value.clone(), action: action.clone() };
        let wording = if self == Script::Add { Wording::First } else { Wording::Count };
        Ok((keys.into_iter().map(operation).collect(), wording))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_known_however_it_is_laid_out() {
        let text = b"-- release\nif redis.call('GET', KEYS[1]) == ARGV[1] then\n  return redis.call('DEL', KEYS[1])\nelse return 0 end";
        let (_, name) = load(&Grant::all(), text).unwrap();
        assert_eq!(by_digest(name.to_ascii_uppercase().as_bytes()).unwrap(), Script::Release);
        assert!(load(&Grant::all(), b"return 1").unwrap_err().starts_with("ERR unsupported script"));
        assert!(by_digest(b"cat").unwrap_err().starts_with("NOSCRIPT"));
    }
}
