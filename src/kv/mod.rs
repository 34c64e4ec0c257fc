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
//! - **Record**: the header row of a key, which holds its metadata and a value of up to 1 MiB.
//! - **Chunk**: a row that holds part of a larger value.
//! - **Piece**: as much of a streamed reply as is read at a time.
//! - **Fragment**: as much of a value as a backup or an import carries at a time.
//! - **Page**: a row that holds a node of the tree of a list, sorted set or stream.
//! - **Catalog**: the libraries of functions of the cluster, or of one database.
//! - **Batch**: the transactions that are evaluated into one log entry.
//! - **Group clock**: the time in milliseconds that TTLs are measured in. It is stored in each entry.
//! - **Session**: the last request, and its reply, of a client that sends request IDs, or of a router.
//! - **Receipt**: the results of a forwarded request, which a router asks for if it gets no reply.
//!
//! # Adding a command
//!
//! Add its row, its variant and its code to the file of its data type in [`types`]. `CONTRIBUTING.md` has an example.

pub mod changes;
pub mod dump;
mod eval;
pub mod history;
pub mod migration;
mod model;
pub mod rdb;
mod script;
#[cfg(test)]
mod tests;
mod tree;
mod txn;
pub mod types;

pub use eval::{
    Atomicity, Batch, Expected, Keyspace, Precondition, Publications, ReadBudget, ReadProgress, Request,
    Response, SharedSources, Snapshot, Stop, Transaction, Wait, initial_rows, inspect, read, read_piece,
    read_until_cancelled, too_expensive_for_a_reader,
};
pub use model::entry::{Flush, FlushCause, ReadUpTo, UndoTag};
pub use model::migrations::{
    Departure, InPhase, Migrations, OutPhase, Outgoing, SourceEntry, TargetState, TransferPosition,
};
pub use model::number::{self, format_double, parse_double, parse_integer, parse_score_bound};
pub use model::{
    ArchiveHold, ChunkedValue, CommandError, CommandErrorKind, ControlState, Cost, Counters, DatabaseCounts,
    Failure, GroupCounts, GroupSettings, GroupUsage, Head, Key, KeyCount, Keys, ListEntry, Lock, LockClaim,
    MAX_CHANNEL_LEN, MAX_KEY_LEN, MAX_VALUE_SIZE, Message, NOTIFICATION_CHANNELS, Notification, NotifyFlags,
    Order, Outcome, Page, Pin, PinGuard, PinLease, Reply, RequestLimits, STAGING_INFIX, Selection,
    StreamedReply, TransactionLimits, Value, ValueData, check_channel, check_value_size, cross_slot, glob,
    is_staging_key, libraries,
};
pub use script::{
    COMPILER_SUBCOMMAND, Program, SCRIPTS_DISABLED, Script, ScriptCommand, ScriptDigest, library_name,
    run_compiler,
};
pub use tree::Sizes as TreeSizes;
pub use txn::clients::{receipts, sessions};
pub use txn::collection::hashed::{self, ScanOptions};
pub use txn::reclaim::uploads::STREAMED_TTL_MS;
pub use txn::strings::chunks::{self, UploadId};
pub use txn::{
    Audience, Config, DatabaseNames, Limits, Published, ScanCursors, ScriptConfig, ScriptHandler,
    ScriptScope, Txn, collection, head, verify,
};
pub use types::bitmap::BitmapCommand;
pub use types::command::Command;
pub use types::hash::HashCommand;
pub use types::hyperloglog::HyperLogLogCommand;
pub use types::internal::InternalCommand;
pub use types::key::{ExpireFlags, KeyCommand};
pub use types::keyspace::{FlushQuery, KeyspaceCommand, ListQuery, MAX_PAGE_BYTES};
pub use types::list::ListCommand;
pub use types::script_call::{ScriptCall, execute_script_call, parse_script_call};
pub use types::set::SetCommand;
pub use types::sorted_set::SortedSetCommand;
pub use types::stream::StreamCommand;
pub use types::string::{Set, StringCommand};
pub use types::table::{has_command, parse_replicated};
pub use types::ttl::{Expiry, Ttl};
pub use types::upload::{FinishUpload, UploadCommand};
pub use types::usage::UsageQuery;
