//! Every command: its name, how many words it has, what it is like, where its keys stand, and who answers it. A new command
//! is one row here and one function.

use super::information::RespResult;
use super::reply::{OK, RespValue};
use super::strings::{self, KeyPlan, RespRequest};
use super::{RespSession, information, keyspace};
use crate::server::tokens::TokenRole;
use std::collections::HashMap;
use std::sync::LazyLock;

/// A command.
pub(super) struct RespCommand {
    /// Its name, in small letters.
    pub(super) name: &'static str,
    /// How many words it has, its name included; if negative, at least so many.
    pub(super) arity: i64,
    /// What it is like, in Redis' words.
    pub(super) flags: &'static str,
    /// The places of its first and last key (negative: from the end), and the step between two.
    pub(super) keys: KeyPositions,
    /// Who answers it.
    pub(super) run: Run,
}

/// Who answers a command.
#[derive(Clone, Copy)]
pub(super) enum Run {
    /// The groups that own its keys.
    Keys(fn(&RespRequest<'_>) -> KeyPlan),
    /// The session, at once.
    Session(fn(&mut RespSession, &RespRequest<'_>) -> RespResult),
    /// All groups.
    Keyspace(keyspace::Task),
    /// The session, as a part of `MULTI`.
    Transaction(Transaction),
}

/// The commands of transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transaction {
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
}

type KeyPositions = (i64, i64, i64);

const fn row(
    name: &'static str,
    arity: i64,
    flags: &'static str,
    keys: KeyPositions,
    run: Run,
) -> RespCommand {
    RespCommand { name, arity, flags, keys, run }
}

const ALL_KEYS: KeyPositions = (1, -1, 1);
const NONE: KeyPositions = (0, 0, 0);
const ONE: KeyPositions = (1, 1, 1);
const TWO: KeyPositions = (1, 2, 1);
const PAIRS: KeyPositions = (1, -1, 2);

use crate::replica::operation::Action::{Append, Delete, Get, GetDelete, Persist, Stat};
use crate::replica::operation::Ttl::Never;
use Run::{Keys, Keyspace, Session as Here, Transaction as Part};
use keyspace::Task;
use strings::Wording::{All, Count, First, Length, Type};

/// All commands.
pub(super) const COMMANDS: &[RespCommand] = &[
    row("append", 3, "write denyoom fast", ONE, Keys(|it| it.on(Append(it.word(2).to_vec()), First))),
    row("asking", 1, "fast", NONE, Here(|_, _| Ok(OK))),
    row("auth", -2, "noscript loading stale fast no_auth", NONE, Here(information::auth)),
    row("client", -2, "noscript loading stale", NONE, Here(information::client)),
    row("cluster", -2, "stale", NONE, Here(information::cluster)),
    row("command", -1, "loading stale", NONE, Here(information::command)),
    row("config", -2, "admin noscript loading stale", NONE, Here(information::config)),
    row("copy", -3, "write denyoom", TWO, Keys(strings::copy)),
    row("dbsize", 1, "readonly fast", NONE, Keyspace(Task::Size)),
    row("decr", 2, "write denyoom fast", ONE, Keys(strings::increment)),
    row("decrby", 3, "write denyoom fast", ONE, Keys(strings::increment)),
    row("del", -2, "write", ALL_KEYS, Keys(|it| it.each(Delete, Count))),
    row("delex", -2, "write fast", ONE, Keys(strings::delete_if)),
    row("discard", 1, "noscript loading stale fast", NONE, Part(Transaction::Discard)),
    row("echo", 2, "fast", NONE, Here(|_, it| Ok(RespValue::Bulk(it.word(1).to_vec())))),
    row("eval", -3, "noscript", NONE, Keys(strings::eval)),
    row("evalsha", -3, "noscript", NONE, Keys(strings::eval)),
    row("exec", 1, "noscript loading stale", NONE, Part(Transaction::Exec)),
    row("exists", -2, "readonly fast", ALL_KEYS, Keys(|it| it.each(Stat, Count))),
    row("expire", -3, "write fast", ONE, Keys(strings::expire)),
    row("expireat", -3, "write fast", ONE, Keys(strings::expire)),
    row("expiretime", 2, "readonly fast", ONE, Keys(strings::ttl)),
    row("flushall", -1, "write", NONE, Keyspace(Task::FlushAll)),
    row("flushdb", -1, "write", NONE, Keyspace(Task::Flush)),
    row("function", -2, "noscript", NONE, Here(information::script)),
    row("get", 2, "readonly fast", ONE, Keys(|it| it.on(Get, First))),
    row("getdel", 2, "write fast", ONE, Keys(|it| it.on(GetDelete, First))),
    row("getex", -2, "write fast", ONE, Keys(strings::get_ex)),
    row("getrange", 4, "readonly", ONE, Keys(strings::get_range)),
    row("getset", 3, "write denyoom fast", ONE, Keys(|it| it.on(it.put(2, Never, None, true), First))),
    row("hello", -1, "noscript loading stale fast no_auth", NONE, Here(information::hello)),
    row("incr", 2, "write denyoom fast", ONE, Keys(strings::increment)),
    row("incrby", 3, "write denyoom fast", ONE, Keys(strings::increment)),
    row("incrbyfloat", 3, "write denyoom fast", ONE, Keys(strings::increment_float)),
    row("info", -1, "loading stale", NONE, Keyspace(Task::Info)),
    row("keys", 2, "readonly", NONE, Keyspace(Task::Keys)),
    row("latency", -2, "admin noscript loading stale", NONE, Here(|_, _| Ok(RespValue::Array(Vec::new())))),
    row("memory", -2, "readonly", (2, 2, 1), Keys(strings::memory)),
    row("mget", -2, "readonly fast", ALL_KEYS, Keys(|it| it.each(Get, All))),
    row("mset", -3, "write denyoom", PAIRS, Keys(strings::mset)),
    row("msetnx", -3, "write denyoom", PAIRS, Keys(strings::mset)),
    row("multi", 1, "noscript loading stale fast", NONE, Part(Transaction::Multi)),
    row("persist", 2, "write fast", ONE, Keys(|it| it.on(Persist, Count))),
    row("pexpire", -3, "write fast", ONE, Keys(strings::expire)),
    row("pexpireat", -3, "write fast", ONE, Keys(strings::expire)),
    row("pexpiretime", 2, "readonly fast", ONE, Keys(strings::ttl)),
    row("ping", -1, "fast", NONE, Here(information::ping)),
    row("psetex", 4, "write denyoom", ONE, Keys(|it| it.on(it.put(3, it.ttl(2, "PX")?, None, false), First))),
    row("pttl", 2, "readonly fast", ONE, Keys(strings::ttl)),
    row("quit", -1, "noscript loading stale fast no_auth", NONE, Here(|it, _| it.quit())),
    row("randomkey", 1, "readonly", NONE, Keyspace(Task::Random)),
    row("readonly", 1, "loading stale fast", NONE, Here(|_, _| Ok(OK))),
    row("readwrite", 1, "loading stale fast", NONE, Here(|_, _| Ok(OK))),
    row("rename", 3, "write", TWO, Keys(strings::rename)),
    row("renamenx", 3, "write fast", TWO, Keys(strings::rename)),
    row("reset", 1, "noscript loading stale fast no_auth", NONE, Here(information::reset)),
    row("role", 1, "noscript loading stale fast", NONE, Here(information::role)),
    row("scan", -2, "readonly", NONE, Keyspace(Task::Scan)),
    row("script", -2, "noscript", NONE, Here(information::script)),
    row("select", 2, "loading stale fast", NONE, Here(|it, words| it.select(words.word(1)))),
    row("set", -3, "write denyoom", ONE, Keys(strings::set)),
    row("setex", 4, "write denyoom", ONE, Keys(|it| it.on(it.put(3, it.ttl(2, "EX")?, None, false), First))),
    row("setnx", 3, "write denyoom fast", ONE, Keys(|it| it.on(it.put(2, Never, Some(false), false), Count))),
    row("setrange", 4, "write denyoom", ONE, Keys(strings::set_range)),
    row("strlen", 2, "readonly fast", ONE, Keys(|it| it.on(Stat, Length))),
    row("substr", 4, "readonly", ONE, Keys(strings::get_range)),
    row("time", 1, "loading stale fast", NONE, Here(information::time)),
    row("touch", -2, "readonly fast", ALL_KEYS, Keys(|it| it.each(Stat, Count))),
    row("ttl", 2, "readonly fast", ONE, Keys(strings::ttl)),
    row("type", 2, "readonly fast", ONE, Keys(|it| it.on(Stat, Type))),
    row("unlink", -2, "write fast", ALL_KEYS, Keys(|it| it.each(Delete, Count))),
    row("unwatch", 1, "noscript loading stale fast", NONE, Part(Transaction::Unwatch)),
    row("wait", 3, "noscript", NONE, Here(information::wait)),
    row("watch", -2, "noscript loading stale fast", ALL_KEYS, Part(Transaction::Watch)),
];

static BY_NAME: LazyLock<HashMap<&'static [u8], &'static RespCommand>> =
    LazyLock::new(|| COMMANDS.iter().map(|command| (command.name.as_bytes(), command)).collect());

/// The command with this name, in letters of any size.
pub(super) fn find(name: &[u8]) -> Option<&'static RespCommand> {
    let mut small = [0; 16];
    let small = small.get_mut(..name.len())?;
    small.copy_from_slice(name);
    small.make_ascii_lowercase();
    BY_NAME.get(&*small).copied()
}

impl RespCommand {
    /// The role that it needs. A command on keys is taken to change them, unless its flags say that it does not.
    pub(super) fn role(&self) -> TokenRole {
        match self.run {
            Keyspace(Task::Info) => TokenRole::Read,
            Keys(_) | Keyspace(_) if !self.flags.starts_with("readonly") => TokenRole::Write,
            Keys(_) | Keyspace(_) | Here(_) | Part(_) => TokenRole::Read,
        }
    }

    /// True if a request of so many words has too few or too many.
    pub(super) fn misfits(&self, words: usize) -> bool {
        let (words, least) = (words as i64, self.arity.abs());
        if self.arity < 0 { words < least } else { words != least }
    }
}
