//! The command type, which dispatches to the data types in [`crate::kv::types`].

use super::bitmap::BitmapCommand;
use super::function::FunctionCommand;
use super::geo::GeoCommand;
use super::hash::HashCommand;
use super::hyperloglog::HyperLogLogCommand;
use super::internal::InternalCommand;
use super::key::KeyCommand;
use super::keyspace::KeyspaceCommand;
use super::list::ListCommand;
use super::lock::LockCommand;
use super::set::SetCommand;
use super::sorted_set::SortedSetCommand;
use super::stream::StreamCommand;
use super::string::{Set, StringCommand};
use super::undo::UndoCommand;
use super::upload::UploadCommand;
use crate::kv::model::{Failure, Key, Keys, Reply, first_slot};
use crate::kv::script::Script;
use crate::kv::txn::Txn;
use crate::kv::txn::clients::receipts::{self, ReceiptId};
use serde::{Deserialize, Serialize};

/// A command with typed, validated arguments.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    String(StringCommand),
    /// A command on hashes.
    Hash(HashCommand),
    Set(SetCommand),
    List(ListCommand),
    SortedSet(SortedSetCommand),
    Stream(StreamCommand),
    /// A command on the bits of a string.
    Bitmap(BitmapCommand),
    /// A command on keys of any type.
    Key(KeyCommand),
    /// A step of a chunked upload.
    Upload(UploadCommand),
    /// A call of a Lua script or function.
    Script(Box<crate::kv::script::ScriptCommand>),
    /// A command that is addressed to a group rather than to keys.
    Keyspace(KeyspaceCommand),
    /// A command that only nodes issue.
    Internal(InternalCommand),
    /// Publishes a message once the transaction has committed.
    Publish(crate::kv::model::Message),
    HyperLogLog(HyperLogLogCommand),
    Geo(GeoCommand),
    /// Asks what has become of a request that got no reply. See [`receipts`].
    Resolve(ReceiptId),
    Lock(Box<LockCommand>),
    /// A command on libraries of functions.
    Function(Box<FunctionCommand>),
    Undo(Box<UndoCommand>),
}

impl Command {
    /// Returns the keys that the command refers to, in order.
    pub fn keys(&self) -> Keys<'_> {
        match self {
            Command::String(command) => command.keys(),
            Command::Hash(command) => command.keys(),
            Command::Set(command) => command.keys(),
            Command::List(command) => command.keys(),
            Command::SortedSet(command) => command.keys(),
            Command::Stream(command) => command.keys(),
            Command::Bitmap(command) => command.keys(),
            Command::HyperLogLog(command) => command.keys(),
            Command::Geo(command) => command.keys(),
            Command::Key(command) => command.keys(),
            Command::Upload(command) => command.keys(),
            Command::Undo(command) => command.keys(),
            Command::Script(command) => command.keys(),
            Command::Keyspace(_)
            | Command::Internal(_)
            | Command::Publish(_)
            | Command::Resolve(_)
            | Command::Function(_)
            | Command::Lock(_) => Keys::new(),
        }
    }

    /// Returns the slots that determine which group runs the command: the slot of each key and, for a script, a
    /// library, a flush or a lock, the slot of its database.
    pub fn slots(&self) -> impl Iterator<Item = u16> {
        let database = match self {
            Command::Script(script) => script.database_slot(),
            Command::Lock(lock) => Some(lock.slot()),
            Command::Function(command) => command.slot(),
            Command::Keyspace(KeyspaceCommand::Restore(command)) => command.slot(),
            Command::Keyspace(KeyspaceCommand::FlushWhole(databases)) => Some(first_slot(databases.first())),
            _ => None,
        };
        self.keys().into_iter().map(Key::slot).chain(database)
    }

    /// Returns the script that the command carries, if any. A call of a function has none.
    pub fn script(&self) -> Option<&Script> {
        if let Command::Script(command) = self { command.script() } else { None }
    }

    /// Whether the command never writes.
    pub fn is_read(&self) -> bool {
        match self {
            Command::String(command) => command.is_read(),
            Command::Hash(command) => command.is_read(),
            Command::Set(command) => command.is_read(),
            Command::List(command) => command.is_read(),
            Command::SortedSet(command) => command.is_read(),
            Command::Stream(command) => command.is_read(),
            Command::Bitmap(command) => command.is_read(),
            Command::HyperLogLog(command) => command.is_read(),
            Command::Geo(command) => command.is_read(),
            Command::Key(command) => command.is_read(),
            Command::Upload(command) => command.is_read(),
            Command::Undo(command) => command.is_read(),
            Command::Keyspace(command) => command.is_read(),
            Command::Script(command) => command.is_read(),
            Command::Lock(command) => command.is_read(),
            Command::Function(command) => command.is_read(),
            Command::Internal(_) | Command::Publish(_) | Command::Resolve(_) => false,
        }
    }

    /// Whether the command needs a separate log entry.
    pub fn is_exclusive(&self) -> bool {
        match self {
            Command::Keyspace(command) => command.is_exclusive(),
            Command::Lock(command) => command.is_exclusive(),
            Command::Internal(command) => command.is_exclusive(),
            // Reverting an undo needs the states around each of its transactions, and pages are logged once per entry.
            Command::Undo(command) => !command.is_read(),
            Command::String(_)
            | Command::Hash(_)
            | Command::Set(_)
            | Command::List(_)
            | Command::SortedSet(_)
            | Command::Stream(_)
            | Command::Bitmap(_)
            | Command::Key(_)
            | Command::Upload(_)
            | Command::Script(_)
            | Command::Function(_)
            | Command::HyperLogLog(_)
            | Command::Geo(_)
            | Command::Publish(_)
            | Command::Resolve(_) => false,
        }
    }

    /// Whether the command must be the only one in its transaction.
    pub fn runs_alone(&self) -> bool {
        if let Command::Undo(_) = self { false } else { self.is_exclusive() }
    }

    /// Returns how long a blocking command may wait, where 0 means no limit. Returns `None` for other commands.
    pub fn block_timeout_ms(&self) -> Option<u64> {
        match self {
            Command::List(command) => command.block_timeout_ms(),
            Command::SortedSet(command) => command.block_timeout_ms(),
            Command::Stream(command) => command.block_timeout_ms(),
            _ => None,
        }
    }

    pub fn blocking_keys(&self) -> Keys<'_> {
        match self {
            Command::List(command) => command.blocking_keys(),
            Command::SortedSet(command) => command.blocking_keys(),
            Command::Stream(command) => command.blocking_keys(),
            _ => Keys::new(),
        }
    }

    /// Whether the command works on keys of several groups. No write does, because it would not be atomic.
    pub fn may_span_groups(&self) -> bool {
        matches!(
            self,
            Command::String(StringCommand::GetMany(_))
                | Command::Key(KeyCommand::Exists(_) | KeyCommand::Versions(_))
        )
    }

    /// Returns a lower bound on the size of the largest value that the command stores, in bytes.
    pub fn value_size(&self) -> u64 {
        match self {
            Command::String(command) => command.value_size(),
            Command::Upload(command) => command.value_size(),
            _ => 0,
        }
    }

    /// Executes the command. If it fails with [`Failure::Command`], it has written nothing.
    pub fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        if self.is_read() {
            // Versions are read for `WATCH` and for tracking, not for the client.
            txn.count_hits(!matches!(self, Command::Key(KeyCommand::Versions(_))));
            let result = txn.without_writes(|txn| self.dispatch(txn));
            txn.count_hits(false);
            return result;
        }
        match self {
            // A script can fail in that way only before it starts. Its calls have their own savepoints.
            Command::Script(command) => command.execute(txn),
            _ => txn.with_savepoint(|txn| self.dispatch(txn)),
        }
    }

    /// Returns a checksum that tells this command from most others in its pipeline, on any node.
    pub fn fingerprint(&self) -> u32 {
        let mut start = [0; 256];
        let mut hasher = crc32fast::Hasher::new();
        // The encoding of a long command ends where the buffer is full.
        let _ = postcard::to_slice(self, &mut start);
        hasher.update(&start);
        if let Some(script) = self.script() {
            hasher.update(script.digest().as_bytes());
        }
        if let Some(key) = self.keys().first() {
            hasher.update(key);
        }
        hasher.finalize()
    }

    fn dispatch(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Command::String(command) => command.execute(txn),
            Command::Hash(command) => command.execute(txn),
            Command::Set(command) => command.execute(txn),
            Command::List(command) => command.execute(txn),
            Command::SortedSet(command) => command.execute(txn),
            Command::Stream(command) => command.execute(txn),
            Command::Bitmap(command) => command.execute(txn),
            Command::HyperLogLog(command) => command.execute(txn),
            Command::Geo(command) => command.execute(txn),
            Command::Key(command) => command.execute(txn),
            Command::Upload(command) => command.execute(txn),
            Command::Undo(command) => command.execute(txn),
            Command::Script(command) => command.execute(txn),
            Command::Keyspace(command) => command.execute(txn),
            Command::Internal(command) => command.execute(txn),
            Command::Publish(message) => txn.publish(message).map(|()| Reply::Integer(0)),
            Command::Lock(command) => command.execute(txn),
            Command::Function(command) => command.execute(txn),
            Command::Resolve(id) => receipts::resolve(txn, *id),
        }
    }
}

macro_rules! impl_from {
    ($($variant:ident($type:ty)),*) => {$(
        impl From<$type> for Command {
            fn from(command: $type) -> Command {
                Command::$variant(command)
            }
        }
    )*};
}

impl_from!(
    List(ListCommand),
    SortedSet(SortedSetCommand),
    Hash(HashCommand),
    Set(SetCommand),
    String(StringCommand),
    Stream(StreamCommand),
    Bitmap(BitmapCommand),
    HyperLogLog(HyperLogLogCommand),
    Geo(GeoCommand),
    Key(KeyCommand),
    Upload(UploadCommand),
    Keyspace(KeyspaceCommand),
    Internal(InternalCommand)
);

impl From<FunctionCommand> for Command {
    fn from(command: FunctionCommand) -> Command {
        Command::Function(Box::new(command))
    }
}

impl From<UndoCommand> for Command {
    fn from(command: UndoCommand) -> Command {
        Command::Undo(Box::new(command))
    }
}

impl From<Set> for Command {
    fn from(set: Set) -> Command {
        Command::String(StringCommand::Set(set))
    }
}
