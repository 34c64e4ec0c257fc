//! The commands that a script can call.

use super::args::{Args, wrong_arity};
use super::command::Command;
use super::export::key_type;
use super::info::{REDIS_VERSION, format_section, keyspace_info, limit_info, selects_section};
use super::keyspace::{KeyspaceCommand, ListQuery, check_whole_database, parse_flush, visible_counts};
use super::scan::{KeyScan, parse_scan};
use super::spec::arity_allows;
use super::table;
use crate::access::Numbering;
use crate::api::slots::{split_database, stored_key};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::glob::fixed_prefix;
use crate::kv::model::{
    CommandError, CommandErrorKind, Failure, MAX_KEY_LEN, Reply, check_value_size, malformed,
};
use crate::kv::txn::{ScriptScope, Txn};
use bytes::Bytes;
use std::sync::Arc;

const WRONG_ARITY: CommandError =
    CommandError::new("ERR Wrong number of args calling Redis command from script");

/// A parsed `redis.call`.
#[derive(Debug, Clone, PartialEq)]
pub enum ScriptCall {
    /// Execute a command in the script's transaction.
    Command {
        command: Command,
        /// Its flags in the table of commands.
        flags: &'static str,
    },
    /// Return this reply, which does not depend on any state.
    Reply(Reply),
    /// `SELECT`: use this database for the rest of the script.
    Select(u8),
    /// `TIME`.
    Time,
    /// `KEYS` with this pattern.
    Keys(Blob),
    Scan(KeyScan),
    /// `DBSIZE`.
    Size,
    RandomKey,
    /// `INFO` with the titles of its sections.
    Info(Vec<&'static str>),
}

/// The [`ScriptHandler`](crate::kv::txn::ScriptHandler) of a worker.
pub fn execute_script_call(
    txn: &mut Txn<'_>,
    scope: &mut ScriptScope,
    arguments: &[Bytes],
) -> Result<Reply, Failure> {
    match parse_script_call(scope.database, txn.caller().numbering(), arguments) {
        // A script that carried on after a failed `SELECT` would write to the wrong database.
        Err(error) if error.kind() == CommandErrorKind::Forbidden => {
            Err(Error::new(ErrorCode::Forbidden, error.text().trim_start_matches("NOPERM ")).into())
        }
        call => call?.execute(txn, scope),
    }
}

/// Parses the arguments of `redis.call`. Fails if the command is unknown or not available to scripts, or if its
/// arguments are invalid.
pub fn parse_script_call(
    database: u8,
    numbering: Numbering,
    arguments: &[Bytes],
) -> Result<ScriptCall, CommandError> {
    let args = Args::in_script(arguments, database).with_numbering(numbering);
    let Some(spec) = table::find(args.get(0)) else { return parse_server_command(&args) };
    if !arity_allows(spec.arity, args.len()) {
        return Err(WRONG_ARITY);
    }
    Ok(ScriptCall::Command { command: (spec.parse)(&args)?, flags: spec.flags })
}

/// Parses a command that the server would answer itself if a client sent it.
fn parse_server_command(args: &Args<'_>) -> Result<ScriptCall, CommandError> {
    match (&args.name()[..], args.len()) {
        ("ping", 1) => Ok(ScriptCall::Reply(Reply::Status("PONG".into()))),
        ("ping" | "echo", 2) => Ok(ScriptCall::Reply(Reply::Bytes(args.blob(1)))),
        ("ping", _) => Err(wrong_arity("ping")),
        ("select", 2) => args.database_at(1).map(ScriptCall::Select),
        ("time", 1) => Ok(ScriptCall::Time),
        ("keys", 2) => Ok(ScriptCall::Keys(args.blob(1))),
        ("scan", 2..) => parse_scan(args).map(ScriptCall::Scan),
        ("dbsize", 1) => Ok(ScriptCall::Size),
        ("randomkey", 1) => Ok(ScriptCall::RandomKey),
        ("info", _) => parse_info(args),
        ("flushdb" | "flushall", _) => {
            let command = KeyspaceCommand::FlushWhole(parse_flush(args)?).into();
            Ok(ScriptCall::Command { command, flags: "write" })
        }
        (name, count) => Err(unavailable(name, count)),
    }
}

/// Returns the error for a command that scripts cannot call, or not with `count` arguments.
fn unavailable(name: &str, count: usize) -> CommandError {
    let forbidden = table::arity_in(table::NOSCRIPT_COMMANDS, name);
    let Some(arity) = forbidden.or_else(|| table::arity_in(table::OTHER_SERVER_COMMANDS, name)) else {
        return CommandError::new("ERR Unknown Redis command called from script");
    };
    if !arity_allows(arity, count) {
        WRONG_ARITY
    } else if forbidden.is_some() {
        CommandError::new("ERR This Redis command is not allowed from script")
    } else {
        // Redis would run it, so this is a limit of ours.
        CommandError::limit(format_args!("the {name} command is not allowed from script"))
    }
}

/// `INFO` in a script, which has only the fields that do not depend on the node.
fn parse_info(args: &Args<'_>) -> Result<ScriptCall, CommandError> {
    args.check_count()?;
    let titles = ["Server", "Memory", "Replication", "Cluster", "Keyspace"];
    Ok(ScriptCall::Info(titles.into_iter().filter(|title| selects_section(args, title)).collect()))
}

impl ScriptCall {
    /// Executes the call in the script's transaction.
    pub fn execute(self, txn: &mut Txn<'_>, scope: &mut ScriptScope) -> Result<Reply, Failure> {
        match self {
            ScriptCall::Command { command, flags } => {
                let is_first_write = !scope.has_written && flags.starts_with("write");
                scope.has_written |= is_first_write;
                let is_refused = is_first_write && flags.contains("denyoom");
                txn.with_refusal_when_full(is_refused, |txn| execute_command(txn, &command, scope.read_only))
            }
            ScriptCall::Reply(reply) => Ok(reply),
            ScriptCall::Select(database) => {
                scope.database = database;
                Ok(Reply::Ok)
            }
            ScriptCall::Time => {
                let now = *scope.time_us.get_or_insert_with(|| txn.unique_time_us());
                let parts = [now / 1_000_000, now % 1_000_000];
                Ok(Reply::Array(parts.map(|part| Reply::Bytes(part.to_string().into())).into()))
            }
            ScriptCall::Keys(pattern) => keys(txn, scope.database, pattern),
            ScriptCall::Scan(arguments) => scan(txn, scope.database, &arguments),
            ScriptCall::Size => size(txn, scope.database),
            ScriptCall::RandomKey => random_key(txn, scope.database),
            ScriptCall::Info(titles) => {
                let section = |title| format_section(title, &info_fields(txn, scope.database, title));
                let sections: Vec<String> = titles.into_iter().map(section).collect();
                Ok(Reply::Bytes(sections.join("\r\n").into()))
            }
        }
    }
}

fn execute_command(txn: &mut Txn<'_>, command: &Command, read_only: bool) -> Result<Reply, Failure> {
    if command.is_exclusive() || matches!(command, Command::Script(_) | Command::Internal(_)) {
        return Err(CommandError::limit("this command is not allowed from script").into());
    }
    if read_only && !command.is_read() {
        return Err(CommandError::new("ERR Write commands are not allowed from read-only scripts.").into());
    }
    check_value_size(command.value_size(), txn.config().max_value)?;
    let reply = command.execute(txn)?;
    if matches!(command, Command::Keyspace(KeyspaceCommand::FlushWhole(_))) {
        txn.budget.count_script_flush();
    }
    // A message is sent only after the commit, so its receivers cannot be counted.
    let Command::Publish(message) = command else { return Ok(reply) };
    let message = message.clone().among(txn.caller());
    Ok(Reply::Integer(txn.config().audience.get().map_or(0, |audience| audience.estimate(&message)) as i64))
}

/// Lists one page of the keys after `after`. Returns the names that `scan` selects, and the stored key at which to
/// continue.
fn list(
    txn: &mut Txn<'_>,
    database: u8,
    scan: &KeyScan,
    after: Option<Blob>,
) -> Result<(Vec<Reply>, Option<Blob>), Failure> {
    let prefix = fixed_prefix(&scan.pattern);
    if prefix.len() > MAX_KEY_LEN {
        return Ok((Vec::new(), None));
    }
    let prefix = txn.caller().stored_prefix(database, prefix)?;
    let query = ListQuery { prefix: prefix.into(), after, limit: scan.count, values: false };
    let Reply::Page(page) = KeyspaceCommand::List(query).execute(txn)? else { return Err(malformed()) };
    let mut matcher = txn.budget.matcher();
    let mut found = Vec::new();
    for entry in page.entries {
        let name = split_database(&entry.key).1;
        let actual = key_type(entry.value_type).as_str().as_bytes();
        if scan.type_name.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(actual))
            && matcher.matches(&scan.pattern, name)?
        {
            found.push(Reply::Bytes(entry.key.0.slice_ref(name).into()));
        }
    }
    Ok((found, page.after))
}

fn keys(txn: &mut Txn<'_>, database: u8, pattern: Blob) -> Result<Reply, Failure> {
    check_whole_database(txn, database, "KEYS")?;
    let scan = KeyScan { cursor: 0, pattern, count: usize::MAX, type_name: None };
    let (mut found, mut after) = list(txn, database, &scan, None)?;
    while after.is_some() {
        txn.budget.check_time()?;
        let (names, next) = list(txn, database, &scan, after)?;
        found.extend(names);
        after = next;
    }
    Ok(Reply::Array(found))
}

/// A cursor that this node does not know starts the scan again, which `SCAN` is allowed to do. Scripts keep cursors in
/// keys from one run to the next, so an error would stop them for good after a failover.
fn scan(txn: &mut Txn<'_>, database: u8, scan: &KeyScan) -> Result<Reply, Failure> {
    check_whole_database(txn, database, "SCAN")?;
    let tenant = txn.caller().tenant();
    let cursors = Arc::clone(&txn.config().scan_cursors);
    let after = cursors.get(tenant, scan.cursor).map(|name| stored_key(database, &name).into());
    let (found, after) = list(txn, database, scan, after)?;
    let cursor = after.map_or(0, |after| cursors.issue_to_script(tenant, split_database(&after).1));
    Ok(Reply::Array(vec![Reply::Bytes(cursor.to_string().into()), Reply::Array(found)]))
}

fn random_key(txn: &mut Txn<'_>, database: u8) -> Result<Reply, Failure> {
    check_whole_database(txn, database, "RANDOMKEY")?;
    let mut scan = KeyScan { cursor: 0, pattern: "*".into(), count: ListQuery::RANDOM, type_name: None };
    let mut after = None;
    loop {
        let (mut found, next) = list(txn, database, &scan, after)?;
        if !found.is_empty() || next.is_none() {
            return Ok(found.pop().unwrap_or(Reply::Nil));
        }
        txn.budget.check_time()?;
        scan.count = 1;
        after = next;
    }
}

fn size(txn: &mut Txn<'_>, database: u8) -> Result<Reply, Failure> {
    check_whole_database(txn, database, "DBSIZE")?;
    txn.caller().check_database(Some(database))?;
    Ok(Reply::Integer(txn.database_counts().get(database).keys))
}

/// Returns the fields of a section of `INFO`. `Keyspace` has the databases that are wholly in this group.
fn info_fields(txn: &Txn<'_>, database: u8, title: &str) -> String {
    match title {
        "Server" => format!("redis_version:{REDIS_VERSION} server_name:catstore redis_mode:standalone"),
        "Memory" if txn.caller().databases().contains(database) => {
            limit_info(&txn.control().policy(database))
        }
        "Replication" => "role:master".to_owned(),
        "Cluster" => "cluster_enabled:0".to_owned(),
        "Keyspace" => {
            let counts = visible_counts(txn);
            let whole = counts.iter().filter(|(database, _)| txn.slots().is_whole(*database));
            keyspace_info(whole, txn.caller().numbering())
        }
        _ => String::new(),
    }
}
