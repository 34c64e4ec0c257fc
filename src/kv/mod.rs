//! The data model: keys, commands, replies and transactions, and the state machine that stores them.
//!
//! Every protocol translates its requests into [`Transaction`]s, so each command and each limit is
//! implemented once.
//!
//! # Writes
//!
//! The leader *evaluates* a transaction: it runs the commands against a [`Txn`], which collects row changes
//! in an overlay on the applied state. The log entry carries those changes rather than the commands, so
//! *applying* it only writes rows. An exceeded budget, a panic or a corrupt value therefore fails one transaction
//! on the leader and never stops a replica. This is CockroachDB's proposer-evaluated KV.
//!
//! # Reads
//!
//! [`read()`] runs the same command code on a snapshot, without a log entry.
//!
//! # Terms
//!
//! - **Record**: the header row of a key, which holds its metadata and a value of up to [`CHUNK_SIZE`] bytes.
//! - **Chunk**: a row that holds a piece of a larger value.
//! - **Batch**: the transactions that are evaluated into one log entry.
//! - **Group clock**: the time in milliseconds that TTLs are measured in. It is stored in each entry.
//! - **Session**: the last request, and its reply, of a client that sends request IDs.
//!
//! # Adding a command
//!
//! Add a variant and a function to the file of its data type in [`types`].

pub mod backup;
mod batch;
mod blocking;
mod budget;
pub mod changes;
pub mod chunks;
mod cleanup;
pub mod collection;
mod command;
mod config;
mod counters;
mod entry;
mod execute;
pub mod export;
mod failure;
pub mod glob;
pub mod hashed;
mod key;
mod limits;
mod machine;
pub mod migration;
mod overlay;
mod publish;
mod published;
mod quotas;
mod read;
mod records;
mod reply;
mod request;
mod request_ids;
mod response;
pub mod rows;
mod script;
pub mod sessions;
mod summary;
#[cfg(test)]
mod tests;
mod txn;
pub mod types;
pub mod verify;
mod waiters;
mod watch;

pub use crate::cluster::view::Condition;
pub use crate::store::clock::wall_clock_ms;
pub use crate::store::prefetch::Prefetch;
pub use crate::store::record::{CHUNK_SIZE, ChunkLayout, CollectionMeta, Meta, ValueType, checksum};
pub use batch::Batch;
pub use blocking::Wait;
pub use chunks::UploadId;
pub use command::{Command, Gather};
pub use config::{Config, Limits, ScriptConfig, ScriptHandler, ScriptScope};
pub use counters::{Counters, DatabaseCounts, KeyCount};
pub use failure::Failure;
pub use hashed::ScanOptions;
pub use key::{Key, Keys, MAX_KEY_LEN};
pub use limits::{
    MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS, MAX_VALUE_SIZE, SMALL_REPLY_BYTES, check_value_size,
    too_many_bytes, too_many_keys,
};
pub use machine::{Keyspace, initial_rows};
pub use publish::{MAX_CHANNEL_LEN, MAX_PAYLOAD_LEN, Message, check_channel};
pub use published::{Published, head};
pub use read::{ReadBudget, ReadProgress, read};
pub use reply::{ChunkLease, ChunkPin, ChunkedValue, CommandError, Outcome, Reply, Value, ValueData};
pub use request::{Atomicity, Expected, Precondition, Request, Transaction};
pub use response::{Publications, Response, Stop};
pub use script::{COMPILER_SUBCOMMAND, SCRIPTS_DISABLED, Script, ScriptCommand, ScriptDigest, run_compiler};
pub use summary::{GroupCounts, Head, ListEntry, Page};
pub use txn::Txn;
pub use types::bitmap::BitmapCommand;
pub use types::hash::HashCommand;
pub use types::internal::InternalCommand;
pub use types::key::{ExpireFlags, KeyCommand};
pub use types::keyspace::{KeyspaceCommand, ListQuery, MAX_PAGE_BYTES};
pub use types::list::ListCommand;
pub use types::number::{format_double, parse_double, parse_double_leniently, parse_integer};
pub use types::script_call::ScriptCall;
pub use types::set::SetCommand;
pub use types::sorted_set::SortedSetCommand;
pub use types::stream::StreamCommand;
pub use types::string::{Set, StringCommand};
pub use types::ttl::{Expiry, Ttl};
pub use types::upload::{FinishUpload, UploadCommand};

/// A consistent view of a group's keyspace at one applied index.
pub type Snapshot = crate::replica::Snapshot<Keyspace>;
