//! Finds a Redis command in the tables of the types, for the server, for scripts and for import.

use super::args::{Args, excerpt, wrong_arity};
use super::command::Command;
use super::spec::{CommandSpec, arity_allows};
use super::{bitmap, geo, hash, hyperloglog, key, list, publish, set, sorted_set, stream, string};
use crate::kv::model::CommandError;
use bytes::Bytes;
use foldhash::HashMap;
use std::sync::LazyLock;

/// The table of each type, with its title in `docs/redis.md` and its ACL category in Redis.
pub(crate) const DATA_TOPICS: &[(&str, Option<&str>, &[CommandSpec])] = &[
    ("Strings", Some("string"), string::COMMANDS),
    ("Hashes", Some("hash"), hash::COMMANDS),
    ("Lists", Some("list"), list::COMMANDS),
    ("Sets", Some("set"), set::COMMANDS),
    ("Sorted sets", Some("sortedset"), sorted_set::COMMANDS),
    ("Streams", Some("stream"), stream::COMMANDS),
    ("Bitmaps", Some("bitmap"), bitmap::COMMANDS),
    ("HyperLogLog", Some("hyperloglog"), hyperloglog::COMMANDS),
    ("Geospatial", Some("geo"), geo::COMMANDS),
    ("Keys and expiry", Some("keyspace"), key::COMMANDS),
    ("Pub/sub", Some("pubsub"), publish::COMMANDS),
];

/// The server's own commands that Redis forbids in scripts. Scripts and import need only their names and arities, to
/// answer as Redis does. A test in the server compares this list and the next with its table.
pub(crate) const NOSCRIPT_COMMANDS: &[(&str, i64)] = &[
    ("acl", -2),
    ("auth", -2),
    ("bgsave", -1),
    ("client", -2),
    ("config", -2),
    ("discard", 1),
    ("eval", -3),
    ("eval_ro", -3),
    ("evalsha", -3),
    ("evalsha_ro", -3),
    ("exec", 1),
    ("fcall", -3),
    ("fcall_ro", -3),
    ("function", -2),
    ("hello", -1),
    ("latency", -2),
    ("monitor", 1),
    ("multi", 1),
    ("psubscribe", -2),
    ("psync", -3),
    ("punsubscribe", -1),
    ("quit", -1),
    ("replconf", -1),
    ("reset", 1),
    ("role", 1),
    ("save", 1),
    ("script", -2),
    ("ssubscribe", -2),
    ("subscribe", -2),
    ("sunsubscribe", -1),
    ("sync", 1),
    ("unsubscribe", -1),
    ("unwatch", 1),
    ("wait", 3),
    ("waitaof", 4),
    ("watch", -2),
];
/// The rest of the server's own commands.
pub(crate) const OTHER_SERVER_COMMANDS: &[(&str, i64)] = &[
    ("asking", 1),
    ("cluster", -2),
    ("command", -1),
    ("dbsize", 1),
    ("echo", 2),
    ("flushall", -1),
    ("flushdb", -1),
    ("info", -1),
    ("keys", 2),
    ("lastsave", 1),
    ("lolwut", -1),
    ("ping", -1),
    ("pubsub", -2),
    ("randomkey", 1),
    ("readonly", 1),
    ("readwrite", 1),
    ("scan", -2),
    ("select", 2),
    ("slowlog", -2),
    ("time", 1),
];

/// Finds a data command by name, ignoring case.
pub(crate) fn find(name: &[u8]) -> Option<&'static CommandSpec> {
    static BY_NAME: LazyLock<HashMap<&[u8], &CommandSpec>> = LazyLock::new(|| {
        let specs = DATA_TOPICS.iter().flat_map(|(.., specs)| *specs);
        specs.map(|spec| (spec.name.as_bytes(), spec)).collect()
    });
    get_ignoring_case(&BY_NAME, name)
}

/// Looks up `name` among command names in lower case, without allocating.
pub(crate) fn get_ignoring_case<T: Copy>(by_name: &HashMap<&[u8], T>, name: &[u8]) -> Option<T> {
    let mut buffer = [0; 24];
    let lower_case = buffer.get_mut(..name.len())?;
    lower_case.copy_from_slice(name);
    lower_case.make_ascii_lowercase();
    by_name.get(&*lower_case).copied()
}

/// Returns the arity of the command `name`, if it is among `commands`.
pub(super) fn arity_in(commands: &[(&str, i64)], name: &str) -> Option<i64> {
    let (_, arity) = commands.iter().find(|(listed, _)| listed.eq_ignore_ascii_case(name))?;
    Some(*arity)
}

/// Returns whether catstore has the command `name`.
pub fn has_command(name: &str) -> bool {
    find(name.as_bytes()).is_some()
        || arity_in(NOSCRIPT_COMMANDS, name).is_some()
        || arity_in(OTHER_SERVER_COMMANDS, name).is_some()
}

/// Parses a command on the keys of `database` that Redis has sent to a replica, or written to its append-only file.
/// Returns `None` if it changes nothing here.
///
/// # Errors
///
/// Fails if the command is unknown or invalid, or cannot be applied.
pub fn parse_replicated(database: u8, arguments: &[Bytes]) -> Result<Option<Command>, CommandError> {
    let args = Args::replicated(arguments, database);
    let Some(spec) = find(args.get(0)) else { return Err(cannot_replay(&args)) };
    if !arity_allows(spec.arity, args.len()) {
        return Err(wrong_arity(spec.name));
    }
    let command = (spec.parse)(&args)?;
    // `Command::is_read` also holds for a write that will only report its invalid option.
    if spec.flags.contains("readonly") || matches!(command, Command::Publish(_)) {
        return Ok(None);
    }
    Ok(Some(command))
}

/// Returns the error for a replicated command that is not a data command.
fn cannot_replay(args: &Args<'_>) -> CommandError {
    let name = args.name();
    if !has_command(&name) {
        format!("ERR unknown command '{}'", excerpt(args.get(0))).into()
    } else if name.starts_with("eval") {
        CommandError::new("ERR a script cannot be replayed; set lua-replicate-commands to yes at the source")
    } else {
        format!("ERR '{name}' cannot be replayed").into()
    }
}
