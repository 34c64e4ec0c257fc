//! The command table. Each submodule has the rows and parsers for one data type or topic.
//!
//! To add a command on keys, add its row and parser here, and its [`Command`] variant and semantics to the
//! matching file of [`crate::kv::types`].

mod args;
mod bitmap;
mod client_list;
mod cluster;
mod connection;
mod geo;
mod hash;
mod help;
mod hyperloglog;
mod introspection;
mod key;
mod keyspace;
mod list;
mod pubsub;
mod replicated;
mod script;
mod server;
mod set;
mod sorted_set;
mod statistics;
mod stream;
mod string;
mod topology;
mod tracking;

pub(super) use args::{Args, excerpt};
pub(super) use connection::VERSION;
pub use replicated::{has_command, parse_replicated};
pub use script::{execute_script_call, parse_script_call};
pub(super) use script::{fetch_script, lacks_script};

use super::session::Session;
use crate::access::Role;
use crate::kv::{Command, CommandError, Reply};
use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use futures_util::future::LocalBoxFuture;
use std::sync::LazyLock;

/// The reply to a command.
pub(super) type CommandResult = Result<Reply, CommandError>;
/// A parsed command on keys.
type ParseResult = Result<Command, CommandError>;

/// A row of the command table.
pub(super) struct Spec {
    /// The name in lower case.
    pub name: &'static str,
    /// The number of arguments including the name. A negative number is a minimum.
    arity: i64,
    /// The flags that `COMMAND INFO` reports, separated by spaces.
    flags: &'static str,
    keys: KeyPositions,
    /// The role that the client's token needs.
    pub role: Role,
    /// Whether the command is accepted before authentication. Such commands are not queued by `MULTI`.
    pub allows_anonymous: bool,
    pub has_subcommands: bool,
    pub handler: Handler,
}

/// How a command is executed.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    /// Parsed here, and evaluated by the group that owns its keys.
    Data(fn(&Args<'_>) -> ParseResult),
    /// Answered from the state of the session or the node.
    Session(fn(&mut Session, &Args<'_>) -> CommandResult),
    /// Like `Session`, but may have to wait.
    Offloaded(for<'a> fn(&'a Session, &'a Args<'a>) -> LocalBoxFuture<'a, CommandResult>),
    /// Operates on the whole keyspace, and therefore involves every group.
    Keyspace(for<'a> fn(&'a Session, &'a Args<'a>) -> LocalBoxFuture<'a, CommandResult>),
    /// Controls a transaction.
    Control(Control),
}

/// The commands that control a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control {
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
}

/// The index of a command's first key, of its last key (negative counts from the end), and the step between
/// keys.
type KeyPositions = (i64, i64, i64);
const NO_KEYS: KeyPositions = (0, 0, 0);
const ONE_KEY: KeyPositions = (1, 1, 1);
const TWO_KEYS: KeyPositions = (1, 2, 1);
const ALL_KEYS: KeyPositions = (1, -1, 1);

const fn row(
    name: &'static str,
    arity: i64,
    flags: &'static str,
    keys: KeyPositions,
    handler: Handler,
) -> Spec {
    let accesses_keys = matches!(handler, Handler::Data(_) | Handler::Keyspace(_));
    let role = if accesses_keys && !has_flag(flags, "readonly") { Role::Write } else { Role::Read };
    Spec {
        name,
        arity,
        flags,
        keys,
        role,
        allows_anonymous: has_flag(flags, "no_auth"),
        has_subcommands: help::text(name.as_bytes()).is_some(),
        handler,
    }
}

/// Creates a row for a command on keys. The command requires the write role unless it has the `readonly` flag.
const fn data(
    name: &'static str,
    arity: i64,
    flags: &'static str,
    keys: KeyPositions,
    parse: fn(&Args<'_>) -> ParseResult,
) -> Spec {
    row(name, arity, flags, keys, Handler::Data(parse))
}

/// Creates a row for a command that is answered from the state of the session or the node.
const fn session(
    name: &'static str,
    arity: i64,
    flags: &'static str,
    run: fn(&mut Session, &Args<'_>) -> CommandResult,
) -> Spec {
    row(name, arity, flags, NO_KEYS, Handler::Session(run))
}

const fn has_flag(flags: &str, flag: &str) -> bool {
    let mut rest = flags.as_bytes();
    while let Some((candidate, _)) = rest.split_at_checked(flag.len()) {
        if candidate.eq_ignore_ascii_case(flag.as_bytes()) {
            return true;
        }
        rest = rest.split_at(1).1;
    }
    false
}

const TRANSACTION_COMMANDS: &[Spec] = &[
    row("discard", 1, "noscript loading stale fast", NO_KEYS, Handler::Control(Control::Discard)),
    row("exec", 1, "noscript loading stale", NO_KEYS, Handler::Control(Control::Exec)),
    row("multi", 1, "noscript loading stale fast", NO_KEYS, Handler::Control(Control::Multi)),
    row("unwatch", 1, "noscript loading stale fast", NO_KEYS, Handler::Control(Control::Unwatch)),
    row("watch", -2, "noscript loading stale fast", ALL_KEYS, Handler::Control(Control::Watch)),
];

/// The tables of all topics, with their titles in `docs/redis.md` and their ACL categories in Redis.
const TOPICS: &[(&str, Option<&str>, &[Spec])] = &[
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
    ("Keyspace", Some("keyspace"), keyspace::COMMANDS),
    ("Pub/sub", Some("pubsub"), pubsub::COMMANDS),
    ("Scripts", Some("scripting"), script::COMMANDS),
    ("Transactions", Some("transaction"), TRANSACTION_COMMANDS),
    ("Connection", Some("connection"), connection::COMMANDS),
    ("Server", None, server::COMMANDS),
    ("Replication", None, topology::COMMANDS),
    ("Cluster", None, cluster::COMMANDS),
];

/// All commands.
fn all() -> impl Iterator<Item = &'static Spec> {
    TOPICS.iter().flat_map(|(.., specs)| *specs)
}

/// Finds a command by name, ignoring case.
pub(super) fn find(name: &[u8]) -> Option<&'static Spec> {
    static BY_NAME: LazyLock<HashMap<&[u8], &Spec>> =
        LazyLock::new(|| all().map(|spec| (spec.name.as_bytes(), spec)).collect());
    let mut buffer = [0; 24];
    let lower_case = buffer.get_mut(..name.len())?;
    lower_case.copy_from_slice(name);
    lower_case.make_ascii_lowercase();
    BY_NAME.get(&*lower_case).copied()
}

/// Returns the command's own row, unless its subcommand is executed in another way.
pub(super) fn for_subcommand(spec: &'static Spec, arguments: &[Bytes]) -> &'static Spec {
    match arguments {
        _ if !spec.has_subcommands => spec,
        _ if help::is_requested(arguments) => &help::HELP,
        [_, _] if spec.name == "memory" => &server::MEMORY,
        [_, name, ..] if spec.name == "client" && name.eq_ignore_ascii_case(b"list") => &client_list::LIST,
        _ => spec,
    }
}

/// Returns the name that statistics use for a request, such as `get` or `client|list`.
#[inline]
pub(super) fn full_name(spec: &Spec, arguments: &[Bytes]) -> &'static str {
    static NAMES: LazyLock<HashSet<String>> = LazyLock::new(|| {
        let join =
            |spec: &'static Spec| help::subcommands(spec.name).map(|name| format!("{}|{name}", spec.name));
        all().flat_map(join).map(|name| name.to_ascii_lowercase()).collect()
    });
    let Some(subcommand) = arguments.get(1).filter(|_| spec.has_subcommands) else { return spec.name };
    NAMES
        .get(&format!("{}|{}", spec.name, excerpt(subcommand)).to_ascii_lowercase())
        .map_or(spec.name, |name| name)
}

/// Executes a command that this node handles itself, rather than the group that owns some key.
pub(super) async fn execute_locally(
    session: &mut Session,
    spec: &Spec,
    arguments: &[Bytes],
) -> CommandResult {
    let args = Args::new(arguments, session);
    match spec.handler {
        Handler::Session(run) => run(session, &args),
        Handler::Offloaded(run) | Handler::Keyspace(run) => run(session, &args).await,
        // This is only reached by `UNWATCH` inside a transaction. `EXEC` clears the watched keys anyway.
        Handler::Control(_) => Ok(Reply::Ok),
        Handler::Data(_) => Err(format!("ERR '{}' cannot be executed here", spec.name).into()),
    }
}

impl Spec {
    /// Returns the position of the first key among the arguments, if it is fixed.
    pub(super) fn first_key(&self) -> Option<usize> {
        (self.keys.0 > 0).then_some(self.keys.0 as usize)
    }

    pub(super) fn is_administrative(&self) -> bool {
        has_flag(self.flags, "admin")
    }

    /// Whether the command's reply may be cached, so that its keys are tracked.
    pub(super) fn is_cacheable(&self, command: &Command) -> bool {
        has_flag(self.flags, "readonly") || command.script().is_some()
    }

    /// Whether the command takes `count` arguments, including its name.
    pub(super) fn accepts(&self, count: usize) -> bool {
        if self.arity < 0 { count as i64 >= -self.arity } else { count as i64 == self.arity }
    }
}

/// Creates a bulk string reply.
fn bulk(bytes: impl Into<Vec<u8>>) -> Reply {
    Reply::Bytes(bytes.into().into())
}

/// Creates a map reply with constant field names.
fn fields<const N: usize>(fields: [(&str, Reply); N]) -> Reply {
    Reply::Map(fields.into_iter().map(|(name, value)| (bulk(name), value)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE_START: &str = "<!-- Generated: UPDATE_DOCS=1 cargo test --lib documented_command_table -->\n";
    const TABLE_END: &str = "<!-- End of the generated table -->\n";

    /// Returns the name of a command, followed by the subcommands that its help text lists.
    fn describe(spec: &Spec) -> String {
        let mut subcommands: Vec<_> = help::subcommands(spec.name).collect();
        subcommands.dedup();
        let name = spec.name.to_ascii_uppercase();
        if subcommands.is_empty() {
            format!("`{name}`")
        } else {
            format!("`{name}` (`{}`)", subcommands.join("`, `"))
        }
    }

    #[test]
    fn documented_command_table_is_current() {
        let mut table = "| Category | Commands |\n|---|---|\n".to_owned();
        for (title, _, specs) in TOPICS {
            let mut commands: Vec<_> = specs.iter().collect();
            commands.sort_by_key(|spec| spec.name);
            let commands: Vec<_> = commands.into_iter().map(describe).collect();
            table += &format!("| {title} | {} |\n", commands.join(", "));
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/redis.md");
        let document = std::fs::read_to_string(path).unwrap();
        let (before, rest) = document.split_once(TABLE_START).unwrap();
        let (documented, after) = rest.split_once(TABLE_END).unwrap();
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, [before, TABLE_START, &table, TABLE_END, after].concat()).unwrap();
        } else {
            assert!(documented == table, "docs/redis.md is out of date; rerun this test with UPDATE_DOCS=1");
        }
    }
}
