//! Requests and transactions.

use crate::access::Caller;
use crate::api::slots::database_slot;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::{ControlState, Key, Reply, RequestLimits, check_value_size};
use crate::kv::script::{Script, ScriptDigest};
use crate::kv::txn::clients::receipts::ReceiptId;
use crate::kv::types::command::Command;
use crate::kv::types::internal::InternalCommand;
use crate::kv::types::string::StringCommand;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

/// A list of transactions that one group executes in order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// The client's permissions.
    pub caller: Caller,
    /// The transactions. The group may execute only a prefix; see [`super::response::Response`].
    #[serde(serialize_with = "serialize_transactions", deserialize_with = "deserialize_transactions")]
    pub transactions: Vec<Transaction>,
    /// A soft limit on the total size of the replies, in bytes. Execution stops after the transaction that exceeds
    /// it.
    pub reply_target_bytes: usize,
    /// Whether the sender is out of memory for replies. A write whose reply would exceed
    /// [`crate::limits::UNCHARGED_BYTES`] is then rolled back, because its reply cannot be dropped after the commit.
    pub small_replies_only: bool,
    /// Whether a replica may answer reads from its local state, no matter how stale that state is.
    pub stale: bool,
    /// If set, the group stores a receipt with the effects of the request.
    pub receipt: Option<ReceiptId>,
}

impl Request {
    /// Creates a linearizable request with a single transaction.
    pub fn single(caller: Caller, transaction: Transaction) -> Request {
        Request::new(caller, vec![transaction])
    }

    /// Creates a linearizable request with no limit on the total size of the replies.
    pub fn new(caller: Caller, transactions: Vec<Transaction>) -> Request {
        Request {
            caller,
            transactions,
            reply_target_bytes: usize::MAX,
            small_replies_only: false,
            stale: false,
            receipt: None,
        }
    }

    /// Creates a request that a node issues itself, such as a migration step.
    pub fn internal(command: impl Into<Command>) -> Request {
        Request::single(Caller::admin(), Transaction::single(command))
    }

    /// Returns the database whose application pays for the request, unless the request must never wait for a share.
    pub fn payer(&self) -> Option<u8> {
        let first = self.transactions.first()?;
        match first.commands[..] {
            [Command::Internal(InternalCommand::CleanDatabase { payer, .. })] => Some(payer),
            [Command::Internal(_) | Command::Resolve(_)] => None,
            _ => Some(self.caller.own_database().unwrap_or_else(|| first.database_of_keys())),
        }
    }

    /// Returns the time limit that the operator has set for the database that pays, in microseconds.
    pub fn time_limit_us(&self, control: &ControlState) -> u64 {
        let limit_ms = self.payer().and_then(|database| control.policy(database).max_transaction_ms);
        limit_ms.map_or(u64::MAX, |limit_ms| limit_ms.saturating_mul(1000))
    }

    /// Returns whether all transactions are read-only.
    pub fn is_read_only(&self) -> bool {
        self.transactions.iter().all(Transaction::is_read_only)
    }

    /// Returns the encoded size of the transactions in bytes.
    pub fn size(&self) -> usize {
        let mut sources = SharedSources::default();
        self.transactions.iter().map(|transaction| sources.size_of(transaction)).sum()
    }
}

/// The scripts that a sequence of transactions has called so far.
///
/// `EVALSHA` names a source of up to 256 KiB in a few bytes, and a pipeline may repeat it a thousand times.
/// The calls share the source in memory and between nodes, so only the first one counts it.
#[derive(Debug, Default)]
pub struct SharedSources(BTreeSet<ScriptDigest>);

impl SharedSources {
    /// Adds the scripts of `transaction`, and returns the size of the sources that are new.
    #[inline]
    pub fn add(&mut self, transaction: &Transaction) -> usize {
        transaction.scripts().filter(|script| self.insert(script)).map(Script::size).sum()
    }

    /// Adds the scripts of `transaction`, and returns its size without the sources that were known.
    #[inline]
    pub fn size_of(&mut self, transaction: &Transaction) -> usize {
        if !transaction.has_script() {
            return transaction.size();
        }
        transaction.size() - transaction.script_bytes() + self.add(transaction)
    }

    /// Returns whether `script` is new.
    fn insert(&mut self, script: &Script) -> bool {
        !self.0.contains(script.digest()) && self.0.insert(script.digest().clone())
    }
}

/// Tells the leader to park a blocking command if no data is available. The command must be the only one in its
/// request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// How long the command stays parked before the leader responds with
    /// [`Stop::Blocked`](super::response::Stop::Blocked). If this is 0, the command is not parked and returns
    /// nil.
    pub timeout_ms: u32,
    /// The command's position in the wait queue, from the response to its previous attempt. 0 if there was none.
    pub rank: u64,
}

/// Commands that execute atomically, provided that all preconditions hold.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Transaction {
    /// The client's request ID. A retry within ten minutes receives the original reply; see
    /// [`crate::kv::txn::clients::sessions`].
    pub id: Option<String>,
    /// The conditions that are checked before the first command runs.
    pub preconditions: Vec<Precondition>,
    /// The commands, in order. Only a [`Request`] restores the repeated sources that their encoding leaves out.
    #[serde(serialize_with = "serialize_commands")]
    pub commands: SmallVec<Command, 1>,
    /// What happens if the keys belong to several groups, or if a command fails.
    pub atomicity: Atomicity,
    /// Set by the router for a blocking command outside of `MULTI`.
    pub wait: Option<Wait>,
    /// Marks the changes in the change feed, so that the client can recognize its own.
    pub origin: Option<NonZeroU64>,
    /// The database whose group runs the transaction if it has no [slots](Transaction::slots).
    pub database: u8,
    /// Whether no application relies on its keys being in one group, so that it does not mark database 0.
    pub leaves_no_mark: bool,
}

/// Serializes commands with the source of each script only once. A `MULTI` can call a script thousands of times.
pub(super) fn serialize_commands<S: Serializer>(
    commands: &[Command],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut sent = BTreeSet::new();
    serializer.collect_seq(commands.iter().map(|command| {
        let mut command = Cow::Borrowed(command);
        if commands.len() > 1 && command.script().is_some_and(|script| !sent.insert(script.digest().clone()))
        {
            remove_source(command.to_mut());
        }
        command
    }))
}

/// Serializes transactions without the sources that earlier ones have.
fn serialize_transactions<S: Serializer>(
    transactions: &[Transaction],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut sent = SharedSources::default();
    serializer.collect_seq(transactions.iter().map(|transaction| {
        let mut encoded = Cow::Borrowed(transaction);
        for (index, command) in transaction.commands.iter().enumerate() {
            if command.script().is_some_and(|script| !sent.insert(script)) {
                remove_source(&mut encoded.to_mut().commands[index]);
            }
        }
        encoded
    }))
}

fn remove_source(command: &mut Command) {
    if let Command::Script(call) = command {
        call.remove_source();
    }
}

/// Deserializes transactions, and gives each call of a script the source of its first call.
fn deserialize_transactions<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Transaction>, D::Error> {
    let mut transactions = Vec::<Transaction>::deserialize(deserializer)?;
    let mut received = BTreeMap::new();
    for command in transactions.iter_mut().flat_map(|transaction| &mut transaction.commands) {
        let Command::Script(call) = command else { continue };
        let Some(own) = call.script() else { continue };
        match received.get(own.digest()) {
            Some(script) => call.restore_source(script),
            None => drop(received.insert(own.digest().clone(), own.clone())),
        }
    }
    Ok(transactions)
}

/// Whether a transaction may take effect in part.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Atomicity {
    /// All keys must belong to one group. As in Redis, a command that fails does not affect the others.
    #[default]
    Atomic,
    /// The transaction is one read that [may span groups](Command::may_span_groups).
    PerGroup,
    /// All keys must belong to one group, and a command that fails rolls back the whole transaction. The outcome has
    /// no replies, so it is always small enough to be remembered for a request ID.
    AllOrNothing,
    /// One group's share of a command, as a node of cluster version 21 sends it. A group that has all of
    /// database 0 does not execute it.
    Share,
}

impl Atomicity {
    /// Returns whether the transaction may be split across groups.
    pub fn allows_split(self) -> bool {
        match self {
            Atomicity::PerGroup | Atomicity::Share => true,
            Atomicity::Atomic | Atomicity::AllOrNothing => false,
        }
    }
}

/// A condition on the state of a key before a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precondition {
    pub key: Key,
    /// The state that the key must be in.
    pub expected: Expected,
}

/// The state that a [`Precondition`] requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    /// The key exists and has this version.
    Version(u64),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
    /// The key has not existed since the group's version counter had this value. The check may fail spuriously, for
    /// example after a failover.
    AbsentSince(u64),
}

impl Expected {
    /// Converts an element of the reply to [`crate::kv::types::key::KeyCommand::Versions`] into the condition
    /// that the key is unchanged.
    pub fn from_versions_reply(reply: &Reply) -> Option<Expected> {
        match *reply {
            Reply::Integer(version @ 1..) => Some(Expected::Version(version.unsigned_abs())),
            Reply::Integer(version) => Some(Expected::AbsentSince(version.unsigned_abs())),
            _ => None,
        }
    }
}

impl Transaction {
    /// Creates a transaction with one command. The transaction may be split across groups if the command allows it.
    pub fn single(command: impl Into<Command>) -> Transaction {
        let command = command.into();
        let atomicity = if command.may_span_groups() { Atomicity::PerGroup } else { Atomicity::Atomic };
        Transaction { commands: [command].into(), atomicity, ..Transaction::default() }
    }

    /// Creates an atomic transaction without preconditions.
    #[cfg(feature = "internals")]
    pub fn atomic(commands: impl IntoIterator<Item = Command>) -> Transaction {
        Transaction { commands: commands.into_iter().collect(), ..Transaction::default() }
    }

    /// Sets [`Transaction::leaves_no_mark`], for a flush or a tool.
    pub fn without_mark(self) -> Transaction {
        Transaction { leaves_no_mark: true, ..self }
    }

    /// Sets the request ID.
    pub fn with_id(self, id: Option<String>) -> Transaction {
        Transaction { id, ..self }
    }

    /// Returns the keys of the preconditions, followed by the keys of the commands. Duplicates are not removed.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let guarded = self.preconditions.iter().map(|precondition| &precondition.key);
        guarded.chain(self.commands.iter().flat_map(Command::keys))
    }

    /// Returns the slots that determine which group executes the transaction. Duplicates are not removed.
    pub fn slots(&self) -> impl Iterator<Item = u16> {
        let guarded = self.preconditions.iter().map(|precondition| precondition.key.slot());
        guarded.chain(self.commands.iter().flat_map(Command::slots))
    }

    /// Returns a slot of the group that executes the transaction.
    pub fn home_slot(&self) -> u16 {
        self.slots().next().or_else(|| database_slot(self.database)).unwrap_or(0)
    }

    /// Returns the database of the first key, or else [`Transaction::database`].
    pub fn database_of_keys(&self) -> u8 {
        self.keys().next().map_or(self.database, Key::database)
    }

    /// Returns whether all commands are read-only.
    pub fn is_read_only(&self) -> bool {
        self.commands.iter().all(Command::is_read)
    }

    /// Returns the [`Command::fingerprint`] of the first command.
    pub fn fingerprint(&self) -> u32 {
        self.commands.first().map_or(0, Command::fingerprint)
    }

    /// Returns whether any command runs a script or a function.
    pub fn has_script(&self) -> bool {
        self.commands.iter().any(|command| matches!(command, Command::Script(_)))
    }

    /// Returns whether the transaction may publish messages.
    pub fn may_publish(&self) -> bool {
        self.commands.iter().any(|command| matches!(command, Command::Script(_) | Command::Publish(_)))
    }

    /// Returns the size of the distinct sources of its scripts.
    fn script_bytes(&self) -> usize {
        let mut counted = BTreeSet::new();
        self.scripts()
            .filter(|script| self.commands.len() == 1 || counted.insert(script.digest()))
            .map(Script::size)
            .sum()
    }

    /// Returns the scripts that the commands run.
    pub fn scripts(&self) -> impl Iterator<Item = &Script> {
        self.commands.iter().filter_map(Command::script)
    }

    /// Returns the encoded size in bytes. For a plain `GET` or `SET`, it is an upper bound that is cheaper to compute.
    pub fn size(&self) -> usize {
        const MAX_FRAMING_BYTES: usize = 64;
        match (&self.commands[..], &self.preconditions[..], &self.id) {
            ([Command::String(StringCommand::Get(key))], [], None) => MAX_FRAMING_BYTES + key.len(),
            ([Command::String(StringCommand::Set(set))], [], None) if set.if_value.is_none() => {
                MAX_FRAMING_BYTES + set.key.len() + set.value.len() + set.content_type.len()
            }
            _ => postcard::serialized_size(self).unwrap_or_default(),
        }
    }

    /// Checks the limits that do not depend on stored data. The leader checks them again, with its own
    /// settings.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::ValueTooLarge`] or [`ErrorCode::RequestTooLarge`] if a limit is exceeded, and
    /// [`ErrorCode::BadRequest`] if a command that must run alone is combined with others.
    pub fn check_limits(&self, limits: &RequestLimits) -> Result<()> {
        if self.commands.len() > 1 && self.commands.iter().any(Command::runs_alone) {
            let detail = "a command on the whole group cannot be combined with other commands";
            return Err(Error::new(ErrorCode::BadRequest, detail));
        }
        if let [Command::Internal(_)] = self.commands[..] {
            return Ok(());
        }
        let mut keys = self.preconditions.len();
        for command in &self.commands {
            check_value_size(command.value_size(), limits.value_bytes)?;
            keys += command.keys().len();
        }
        if self.commands.len().max(keys) > limits.keys {
            return Err(limits.too_many_keys());
        }
        if self.size() > limits.bytes {
            return Err(limits.too_many_bytes());
        }
        Ok(())
    }
}
