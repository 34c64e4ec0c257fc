//! The `HELP` subcommand of every command that has subcommands. The replies use the layout of Redis, but list
//! only what catstore supports.

use super::{CommandResult, Spec, session};
use crate::kv::types::args::{Args, wrong_arity};
use crate::kv::types::table;
use crate::kv::{CommandError, Reply};
use crate::server::resp::session::Session;

/// Stands in for the table entry of a command that is called with `HELP`. It accesses no keys, even if the
/// command's other subcommands do.
pub(super) static HELP: Spec = session("help", 2, "loading stale", reply);

/// The help text of each command that the server answers at least in part, by lower-case name.
const TEXTS: &[(&str, &str)] = &[
    (
        "acl",
        "ACL <subcommand>. Manage access with `catstore database token`. Subcommands are:
WHOAMI
    Return the name of this connection's token.",
    ),
    (
        "client",
        "CLIENT <subcommand> [<arg> ...]. Subcommands are:
CACHING (YES|NO)
    Track the keys of the next command in OPTIN mode, or do not track them in OPTOUT mode.
GETNAME
    Return the name of this connection.
GETREDIR
    Return the ID of the connection that receives this one's invalidations.
ID
    Return the ID of this connection.
INFO
    Return information about this connection.
KILL <ip:port> | [ID <id>] [ADDR <ip:port>] [LADDR <ip:port>] [TYPE <type>] [USER <name>] [MAXAGE \
<seconds>] [SKIPME (YES|NO)]
    Close connections, on any node.
LIST [TYPE (NORMAL|PUBSUB) | ID <id> ...]
    Return information about the connections to all nodes.
NO-EVICT (ON|OFF)
    Accepted for compatibility. Has no effect.
NO-TOUCH (ON|OFF)
    Accepted for compatibility. Has no effect.
PAUSE <milliseconds> [WRITE|ALL]
    Hold back the commands of the Redis clients of this node.
REPLY (ON|OFF|SKIP)
    Control whether commands on this connection get replies.
SETINFO (LIB-NAME|LIB-VER) <value>
    Describe the library of this connection.
SETNAME <name>
    Set the name of this connection.
TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> ...] [OPTIN] [OPTOUT] [NOLOOP]
    Control the invalidation messages for client-side caching.
TRACKINGINFO
    Return the tracking settings of this connection.
UNBLOCK <clientid> [TIMEOUT|ERROR]
    Unblock a blocked client.
UNPAUSE
    End a pause.",
    ),
    (
        "cluster",
        "CLUSTER <subcommand> [<arg> ...]. Subcommands are:
COUNTKEYSINSLOT <slot>
    Return the number of keys in <slot>. This reads all keys of the shard.
GETKEYSINSLOT <slot> <count>
    Return up to <count> keys in <slot>. This may read all keys of the shard.
INFO
    Return the state of the cluster.
KEYSLOT <key>
    Return the hash slot of <key>.
MYID
    Return the ID of this node.
MYSHARDID
    Return the ID of this node's shard.
NODES
    Return one line per node that has a cluster port.
REPLICAS <node-id>
    Return the lines of the replicas.
SHARDS
    Return the slots and the nodes of each group.
SLOTS
    Return the slot ranges, each with its master and replicas.",
    ),
    (
        "command",
        "COMMAND <subcommand> [<arg> ...]. Subcommands are:
(no subcommand)
    Return details about all commands.
COUNT
    Return the number of commands.
DOCS [<command-name> ...]
    Accepted for compatibility. Returns an empty reply.
GETKEYS <command> [<arg> ...]
    Return the keys of a command.
GETKEYSANDFLAGS <command> [<arg> ...]
    Return the keys of a command, and how it uses them.
INFO [<command-name> ...]
    Return details about the given commands, or about all commands.
LIST [FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]
    Return the names of the commands.",
    ),
    (
        "config",
        "CONFIG <subcommand> [<arg> ...]. Subcommands are:
GET <pattern> [<pattern> ...]
    Return the parameters that match a glob pattern.
RESETSTAT
    Reset the statistics of commands, errors, hits and misses on this node.
SET <parameter> <value> [<parameter> <value> ...]
    Set notify-keyspace-events on all nodes, or a parameter of the slow log on this node.",
    ),
    (
        "function",
        "FUNCTION <subcommand> [<arg> ...]. Subcommands are:
DELETE <library>
    Remove a library.
DUMP
    Return all libraries as a payload for RESTORE.
FLUSH [ASYNC|SYNC]
    Remove all libraries.
KILL
    Accepted for compatibility. Functions are stopped when they reach their time limit.
LIST [LIBRARYNAME <pattern>] [WITHCODE]
    Return the libraries and their functions.
LOAD [REPLACE] <code>
    Store a library and return its name.
RESTORE <payload> [APPEND|REPLACE|FLUSH]
    Store the libraries of a payload from DUMP.
STATS
    Return the numbers of libraries and functions.",
    ),
    (
        "latency",
        "LATENCY <subcommand> [<arg> ...]. The monitor is always off. Subcommands are:
DOCTOR
    Say how to find out what is slow.
HISTOGRAM [<command> ...]
    Return the latencies of commands on this node.
HISTORY <event>
    Return an empty reply.
LATEST
    Return an empty reply.
RESET [<event> ...]
    Return 0.",
    ),
    (
        "memory",
        "MEMORY <subcommand> [<arg> ...]. Subcommands are:
DOCTOR
    Say what the memory depends on.
MALLOC-STATS
    Accepted for compatibility. Returns no statistics.
PURGE
    Accepted for compatibility. Has no effect.
STATS
    Return the current and the peak resident memory of the node.
USAGE <key> [SAMPLES <count>]
    Return the approximate number of bytes that <key> and its value occupy.",
    ),
    (
        "pubsub",
        "PUBSUB <subcommand> [<arg> ...]. Subcommands are:
CHANNELS [<pattern>]
    Return the channels that have subscribers on any node and match <pattern>.
NUMPAT
    Return the number of distinct patterns that have subscribers on any node.
NUMSUB [<channel> ...]
    Return the number of subscribers of each channel on all nodes, not counting patterns.
SHARDCHANNELS [<pattern>]
    Like CHANNELS, for shard channels.
SHARDNUMSUB [<channel> ...]
    Like NUMSUB, for shard channels.",
    ),
    (
        "script",
        "SCRIPT <subcommand> [<arg> ...]. Subcommands are:
EXISTS <sha1> [<sha1> ...]
    Return whether each of the scripts is available.
FLUSH [ASYNC|SYNC]
    Remove the loaded scripts from the script cache.
KILL
    Accepted for compatibility. Scripts are stopped when they reach their time limit.
LOAD <script>
    Load a script and return its SHA-1 digest.",
    ),
    (
        "slowlog",
        "SLOWLOG <subcommand> [<arg> ...]. `catstore slowlog` shows more, for all nodes. Subcommands are:
GET [<count>]
    Return the latest slow requests to this node: 10 by default, or all for -1.
LEN
    Return their number.
RESET
    Remove them.",
    ),
];

/// The last lines of every help text.
const FOOTER: [&str; 2] = ["HELP", "    Print this help."];

/// Returns the help text of a command that has subcommands.
fn text(command: &[u8]) -> Option<&'static str> {
    server_text(command).or_else(|| table::find(command)?.help)
}

/// Looks up a command in [`TEXTS`].
pub(super) const fn server_text(command: &[u8]) -> Option<&'static str> {
    let mut texts = TEXTS;
    while let [(name, text), rest @ ..] = texts {
        if command.eq_ignore_ascii_case(name.as_bytes()) {
            return Some(text);
        }
        texts = rest;
    }
    None
}

/// Returns the subcommands that the help text of `command` lists, in upper case, each with the syntax of its arguments.
fn usages(command: &[u8]) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
    let lines = text(command).unwrap_or_default().lines().skip(1);
    lines
        .filter(|line| line.starts_with(char::is_uppercase))
        .map(|line| line.split_once(' ').unwrap_or((line, "")))
}

/// Returns the subcommands that the help text of `command` lists, in upper case.
pub(super) fn subcommands(command: &str) -> impl Iterator<Item = &'static str> {
    usages(command.as_bytes()).map(|(name, _)| name)
}

/// Checks that the help text has the subcommand in `args`, and allows its number of arguments.
pub(in crate::server::resp) fn check_subcommand(args: &Args<'_>) -> Result<(), CommandError> {
    let Some(count) = args.len().checked_sub(2) else { return Ok(()) };
    let wanted = args.option(1);
    let mut usages = usages(args.get(0)).chain([("HELP", "")]);
    let (name, syntax) =
        usages.find(|(name, _)| *name == &wanted[..]).ok_or_else(|| args.unknown_subcommand())?;
    let words = syntax.split(' ').skip_while(|word| word.starts_with('[') && word.ends_with(']'));
    let required = words.take_while(|word| word.starts_with(['<', '('])).count();
    if count == required || count > required && syntax.contains('[') {
        return Ok(());
    }
    Err(wrong_arity(&format!("{}|{}", args.name(), name.to_ascii_lowercase())))
}

/// Returns `true` if `arguments` is `<command> HELP` for a command that has subcommands.
pub(super) fn is_requested(arguments: &[impl AsRef<[u8]>]) -> bool {
    matches!(arguments, [command, subcommand]
        if subcommand.as_ref().eq_ignore_ascii_case(b"help") && text(command.as_ref()).is_some())
}

fn reply(_: &mut Session, args: &Args<'_>) -> CommandResult {
    let lines = text(args.get(0)).unwrap_or_default().lines().chain(FOOTER);
    Ok(Reply::Array(lines.map(|line| Reply::Status(line.into())).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::resp::commands;

    #[test]
    fn every_help_text_belongs_to_a_command() {
        for (name, text) in TEXTS {
            assert!(commands::find(name.as_bytes()).is_some(), "{name}");
            assert!(text.starts_with(&name.to_ascii_uppercase()), "{name}");
        }
    }

    #[test]
    fn help_is_a_subcommand_only_for_commands_with_subcommands() {
        assert!(is_requested(&["CLIENT", "HELP"]));
        assert!(is_requested(&["memory", "help"]));
        assert!(!is_requested(&["GET", "help"]));
        assert!(!is_requested(&["MEMORY", "USAGE", "help"]));
    }
}
