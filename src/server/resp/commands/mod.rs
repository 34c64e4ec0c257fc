//! The command table. It joins the data commands of [`crate::kv::types`] with the server's own commands, for which each
//! submodule has the rows and the code of one topic.

mod client_list;
mod cluster;
mod connection;
mod help;
mod introspection;
mod keyspace;
mod persistence;
mod pubsub;
mod script;
mod server;
mod statistics;
mod topology;
mod tracking;
mod wait;

pub(super) use cluster::{CROSS_SLOT, moved, slot_of};
pub(super) use keyspace::flushed_databases;
pub(super) use persistence::NO_REPLICAS;
pub(super) use script::{fetch_script, lacks_script, parse_function};
pub(super) use wait::await_replicas;

use super::session::Session;
use crate::access::Role;
use crate::kv::types::args::{Args, excerpt};
use crate::kv::types::spec::{ALL_KEYS, CommandSpec, KeySpec, NO_KEYS, ParseResult, arity_allows};
use crate::kv::types::table::{DATA_TOPICS, get_ignoring_case};
use crate::kv::{Command, CommandError, Reply};
use crate::push;
use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use futures_util::future::LocalBoxFuture;
use std::sync::LazyLock;

/// The reply to a command.
pub(super) type CommandResult = Result<Reply, CommandError>;

/// A row of the command table.
#[derive(Clone)]
pub(super) struct Spec {
    /// The name in lower case.
    pub name: &'static str,
    /// The number of arguments including the name. A negative number is a minimum.
    arity: i64,
    /// The flags that `COMMAND INFO` reports, separated by spaces.
    flags: &'static str,
    keys: KeySpec,
    /// Whether only the parser finds all keys.
    has_movable_keys: bool,
    /// The role that the client's token needs.
    pub role: Role,
    /// Whether the command is accepted before authentication. Such commands are not queued by `MULTI`.
    pub allows_anonymous: bool,
    pub has_subcommands: bool,
    /// See [`CommandSpec::may_upload`].
    pub may_upload: bool,
    pub handler: Handler,
    behaviors: &'static [Behavior],
    /// Returns how many leading arguments of a request may be logged. The others may be secret.
    pub public_arguments: fn(&[Bytes]) -> usize,
}

/// What a connection must do for a command, besides calling its handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behavior {
    /// It does not depend on earlier commands, so it need not wait for their commit.
    JoinsPipeline,
    /// RESP2's subscribed mode allows it.
    AllowedWhileSubscribed,
    /// In subscribed mode, its reply is a `pong` message.
    PongsWhileSubscribed,
    /// Pending invalidations are delivered before its reply.
    AwaitsInvalidations,
    /// Outside of a transaction, [`await_replicas`] answers it.
    AwaitsReplicas,
    /// It changes which keys are tracked.
    ChangesTracking,
    /// It does not use up a preceding `CLIENT CACHING`.
    KeepsCachingOverride,
    /// `CLIENT PAUSE` does not hold it back.
    IgnoresPause,
    /// It may be the question after which a client chooses a master.
    MayChooseRole,
    /// It ends the transaction and the subscriptions.
    ResetsConnection,
    /// The commands that are queued after it run in the database of its first argument.
    SelectsDatabase,
    /// It only affects later commands, so the console rejects it.
    NeedsOwnConnection,
    /// Its arguments are a script or a function, the number of keys, and the keys.
    RunsScript,
    /// It names a script that this node may have to fetch from another.
    NamesScriptByDigest,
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
    /// `FUNCTION`. It is evaluated like `Data`, but later commands wait until every group has its changes.
    Libraries,
    /// Controls a transaction.
    Control(Control),
    /// Changes the connection's subscriptions.
    Subscription(SubscriptionChange),
    /// Turns the connection into a monitor.
    Monitor,
    /// Sends an RDB file, and closes the connection.
    Sync,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct SubscriptionChange {
    pub topic: push::Topic,
    /// Whether the subscriptions are added rather than removed.
    pub subscribes: bool,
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

const fn row(name: &'static str, arity: i64, flags: &'static str, keys: KeySpec, handler: Handler) -> Spec {
    let accesses_keys = matches!(handler, Handler::Data(_) | Handler::Keyspace(_));
    let role = if accesses_keys && !has_flag(flags, "readonly") {
        Role::Write
    } else if has_flag(flags, "no_auth") {
        Role::Monitor
    } else {
        Role::Read
    };
    Spec {
        name,
        arity,
        flags,
        keys,
        has_movable_keys: has_flag(flags, "movablekeys"),
        role,
        allows_anonymous: has_flag(flags, "no_auth"),
        has_subcommands: help::server_text(name.as_bytes()).is_some(),
        may_upload: false,
        handler,
        behaviors: &[],
        public_arguments: <[Bytes]>::len,
    }
}

/// Creates a row for a command on keys. The command requires the write role unless it has the `readonly` flag.
const fn data(
    name: &'static str,
    arity: i64,
    flags: &'static str,
    keys: KeySpec,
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
    row("watch", -2, "noscript loading stale fast", ALL_KEYS.with("RO"), Handler::Control(Control::Watch)),
];

/// The tables of the server's own commands, with their titles in `docs/redis.md` and their ACL categories in Redis.
const SERVER_TOPICS: &[(&str, Option<&str>, &[Spec])] = &[
    ("Keyspace", Some("keyspace"), keyspace::COMMANDS),
    ("Pub/sub", Some("pubsub"), pubsub::COMMANDS),
    ("Scripts", Some("scripting"), script::COMMANDS),
    ("Transactions", Some("transaction"), TRANSACTION_COMMANDS),
    ("Connection", Some("connection"), connection::COMMANDS),
    ("Server", None, server::COMMANDS),
    ("Persistence", None, persistence::COMMANDS),
    ("Replication", None, topology::COMMANDS),
    ("Cluster", None, cluster::COMMANDS),
];

struct Topic {
    title: &'static str,
    category: Option<&'static str>,
    specs: Vec<Spec>,
}

/// All commands by topic. Pub/sub has both data commands and commands of the server.
static TOPICS: LazyLock<Vec<Topic>> = LazyLock::new(|| {
    let mut topics = Vec::new();
    for &(title, category, specs) in DATA_TOPICS {
        topics.push(Topic { title, category, specs: specs.iter().map(Spec::of_data_command).collect() });
    }
    for &(title, category, specs) in SERVER_TOPICS {
        match topics.iter_mut().find(|topic| topic.title == title) {
            Some(topic) => topic.specs.extend_from_slice(specs),
            None => topics.push(Topic { title, category, specs: specs.to_vec() }),
        }
    }
    topics
});

/// All commands.
fn all() -> impl Iterator<Item = &'static Spec> {
    TOPICS.iter().flat_map(|topic| &topic.specs)
}

/// Finds a command by name, ignoring case.
pub(super) fn find(name: &[u8]) -> Option<&'static Spec> {
    static BY_NAME: LazyLock<HashMap<&[u8], &Spec>> =
        LazyLock::new(|| all().map(|spec| (spec.name.as_bytes(), spec)).collect());
    get_ignoring_case(&BY_NAME, name)
}

pub(super) use help::check_subcommand;

/// Returns the command's own row, unless its subcommand is executed in another way.
pub(super) fn for_subcommand(spec: &'static Spec, arguments: &[Bytes]) -> &'static Spec {
    if !spec.has_subcommands {
        return spec;
    }
    if help::is_requested(arguments) {
        return &help::HELP;
    }
    match (spec.name, arguments) {
        ("cluster", [_, subcommand, ..]) if cluster::reads_keys(subcommand) => &cluster::KEYS_IN_SLOT,
        ("memory", [_, _]) => &server::MEMORY,
        ("client", [_, subcommand, ..]) => connection::client_row(subcommand).unwrap_or(spec),
        ("function", [_, subcommand, ..]) => script::function_row(subcommand).unwrap_or(spec),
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
    if !spec.has_subcommands {
        return spec.name;
    }
    let Some(subcommand) = arguments.get(1) else { return spec.name };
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
    let args = session.args(arguments);
    match spec.handler {
        Handler::Session(run) => run(session, &args),
        Handler::Keyspace(run) => run(session, &args).await,
        Handler::Offloaded(run) => {
            let reply = run(session, &args).await;
            // It may have been a `CLIENT KILL` of this connection.
            session.closing |= std::ptr::eq(spec, &client_list::ORDER)
                && session.node.activity.clients.get(session.id).is_none();
            reply
        }
        Handler::Libraries => Box::pin(script::function(session, &args)).await,
        // This is only reached by `UNWATCH` inside a transaction. `EXEC` clears the watched keys anyway.
        Handler::Control(_) => Ok(Reply::Ok),
        // Outside of a transaction, the connection executes these. They send several replies, which the reply to `EXEC`
        // cannot represent.
        Handler::Subscription(_) | Handler::Monitor | Handler::Sync => {
            Err(CommandError::new("ERR Command not allowed inside a transaction"))
        }
        Handler::Data(_) => Err(format!("ERR '{}' cannot be executed here", spec.name).into()),
    }
}

impl Spec {
    fn of_data_command(command: &CommandSpec) -> Spec {
        let mut spec = data(command.name, command.arity, command.flags, command.keys, command.parse);
        spec.has_subcommands |= command.help.is_some();
        spec.may_upload = command.may_upload;
        spec
    }

    const fn with(self, behaviors: &'static [Behavior]) -> Spec {
        Spec { behaviors, ..self }
    }

    const fn with_secrets_after(self, public_arguments: fn(&[Bytes]) -> usize) -> Spec {
        Spec { public_arguments, ..self }
    }

    pub(super) fn has(&self, behavior: Behavior) -> bool {
        self.behaviors.contains(&behavior)
    }

    /// Returns whether the command works on the keys of the selected database.
    pub(super) fn needs_database(&self) -> bool {
        match self.handler {
            Handler::Data(_) => !has_flag(self.flags, "pubsub"),
            Handler::Keyspace(_) | Handler::Control(Control::Watch) => true,
            Handler::Session(_)
            | Handler::Offloaded(_)
            | Handler::Libraries
            | Handler::Control(_)
            | Handler::Subscription(_)
            | Handler::Monitor
            | Handler::Sync => false,
        }
    }

    /// Returns whether the command is `FLUSHDB` or `FLUSHALL`.
    pub(super) fn is_flush(&self) -> bool {
        matches!(self.handler, Handler::Keyspace(_)) && self.role == Role::Write
    }

    pub(super) fn is_exec(&self) -> bool {
        matches!(self.handler, Handler::Control(Control::Exec))
    }

    /// Returns the position of the first key among the arguments, if it is fixed.
    pub(super) fn first_key(&self) -> Option<usize> {
        (self.keys.first > 0).then_some(self.keys.first as usize)
    }

    pub(super) fn is_administrative(&self) -> bool {
        has_flag(self.flags, "admin")
    }

    /// Whether the command's reply may be cached, so that its keys are tracked.
    pub(super) fn is_cacheable(&self, command: &Command) -> bool {
        has_flag(self.flags, "readonly") || matches!(command, Command::Script(_))
    }

    /// Whether the command takes `count` arguments, including its name.
    pub(super) fn accepts(&self, count: usize) -> bool {
        arity_allows(self.arity, count)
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
    use crate::kv::types::table::{NOSCRIPT_COMMANDS, OTHER_SERVER_COMMANDS};

    const TABLE_START: &str =
        "<!-- Generated: UPDATE_GOLDEN=1 cargo test --lib documented_command_table -->\n";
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
    fn scripts_and_import_know_the_names_of_the_server_commands() {
        for (listed, noscript) in [(NOSCRIPT_COMMANDS, true), (OTHER_SERVER_COMMANDS, false)] {
            let specs = SERVER_TOPICS.iter().flat_map(|(.., specs)| *specs);
            let mut names: Vec<_> = specs
                .filter(|spec| has_flag(spec.flags, "noscript") == noscript)
                .map(|spec| (spec.name, spec.arity))
                .collect();
            names.sort_unstable();
            assert_eq!(listed, names);
        }
    }

    #[test]
    fn every_command_is_found_by_its_name() {
        for spec in all() {
            let found = find(spec.name.to_ascii_uppercase().as_bytes());
            assert!(found.is_some_and(|found| std::ptr::eq(found, spec)), "{}", spec.name);
        }
    }

    #[test]
    fn documented_command_table_is_current() {
        let mut table = "| Category | Commands |\n|---|---|\n".to_owned();
        for Topic { title, specs, .. } in TOPICS.iter() {
            let mut commands: Vec<_> = specs.iter().collect();
            commands.sort_by_key(|spec| spec.name);
            let commands: Vec<_> = commands.into_iter().map(describe).collect();
            table += &format!("| {title} | {} |\n", commands.join(", "));
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/redis.md");
        let document = std::fs::read_to_string(path).unwrap();
        let (before, rest) = document.split_once(TABLE_START).unwrap();
        let (documented, after) = rest.split_once(TABLE_END).unwrap();
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(path, [before, TABLE_START, &table, TABLE_END, after].concat()).unwrap();
        } else {
            assert!(
                documented == table,
                "docs/redis.md is out of date; rerun this test with UPDATE_GOLDEN=1"
            );
        }
    }
}
