//! The settings of a keyspace replica. They affect evaluation only, so replicas need not agree on them.

use super::Txn;
use super::clients::scan_cursors::ScanCursors;
use crate::api::DatabaseSettings;
use crate::kv::model::{Failure, MAX_CHANNEL_BYTES, Message, Reply, RequestLimits, TransactionLimits};
use crate::kv::tree::Sizes;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU16};
use std::sync::{Arc, OnceLock};

/// The budget of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Rows that may be looked up or scanned.
    pub rows: u64,
    /// Bytes of values that may be read or written, including values that are later overwritten. Pattern matching may
    /// take the same number of steps.
    pub work_bytes: u64,
    /// Bytes that may be added to the log entry.
    pub written_bytes: u64,
    /// Each written row counts as at least this many bytes, for the memory that applying it takes.
    pub min_row_bytes: u64,
    /// Bytes of memory for the reply and for intermediate results.
    pub reply_bytes: u64,
    /// Bytes of memory that a script may allocate, including garbage that has not been collected yet.
    pub script_bytes: u64,
    /// The total [cost](crate::kv::model::Message::channel_cost) of the messages that may be published.
    pub channel_bytes: u64,
    /// Microseconds that evaluation may take.
    pub time_us: u64,
}

impl Limits {
    /// A budget that bounds every kind of work. The budgets of the first attempts are derived from it.
    pub const BOUNDED: Limits = Limits {
        rows: 256 << 10,
        work_bytes: 32 << 20,
        written_bytes: 10 << 20,
        min_row_bytes: 0,
        reply_bytes: 64 << 20,
        script_bytes: 64 << 20,
        channel_bytes: MAX_CHANNEL_BYTES,
        time_us: 500_000,
    };

    /// Returns a budget that is bounded only by the size and the time that the operator has chosen.
    pub fn long(TransactionLimits { bytes, time }: TransactionLimits) -> Limits {
        Limits {
            rows: u64::MAX,
            work_bytes: u64::MAX,
            written_bytes: bytes,
            min_row_bytes: 128,
            reply_bytes: bytes,
            script_bytes: bytes,
            channel_bytes: u64::MAX,
            time_us: time.as_micros().try_into().unwrap_or(u64::MAX),
        }
    }
}

/// The settings of a keyspace replica.
#[derive(Debug, Clone)]
pub struct Config {
    /// Maximum size of a value in bytes (`--max-value`).
    pub max_value: u64,
    /// The incarnation that this replica was promoted to, or 0. The group does not serve clients until it has
    /// adopted the slot assignment for that incarnation.
    pub promoted_incarnation: u64,
    /// The budget for a whole request on its first attempt. It keeps cheap writes from waiting for expensive
    /// ones.
    pub light: Limits,
    /// The budget for each transaction on its second attempt, which is the last one on the replica's thread.
    pub heavy: Limits,
    /// The budget for a whole read-only request that runs on a network thread.
    pub small_read: Limits,
    /// The final budget for each transaction.
    pub long: Limits,
    /// Larger effects of a long transaction are divided into log entries of about this many bytes.
    pub part_bytes: usize,
    /// A larger reply is streamed if possible, in pieces of `piece_bytes`.
    pub max_unstreamed_bytes: u64,
    pub piece_bytes: u64,
    /// A batch is closed once its log entry has this many bytes.
    pub batch_bytes: usize,
    /// A batch is closed once it has read or written this many bytes of values.
    pub batch_work_bytes: u64,
    /// A batch is closed after this many microseconds.
    pub batch_time_us: u64,
    /// The number of rows of one kind that a cleanup or migration step visits.
    pub step_rows: usize,
    /// Maximum size of a hash, set or sorted set without a row for each member. Every write logs the entire header.
    pub max_packed_bytes: usize,
    /// Replaces `max_packed_bytes` for the command that creates the collection.
    pub max_compact_bytes: usize,
    /// The rows of more elements than this are deleted in the background.
    pub max_inline_delete_rows: u64,
    /// The members of a collection are moved to a new table after this many deletions, plus the second number for each
    /// member that remains.
    pub max_ignored_tombstones: u64,
    pub max_tombstones_per_row: u64,
    pub tree: Sizes,
    /// Maximum encoded size of a reply that is remembered for a request ID.
    pub max_remembered_bytes: usize,
    /// How scripts are run.
    pub scripts: ScriptConfig,
    /// The [`NotifyFlags`](crate::kv::model::NotifyFlags) of the cluster, which can change at any time.
    pub notify_flags: Arc<AtomicU16>,
    /// Set while databases have tokens, but this node has no token file. Whoever could flush all databases then has no
    /// token, and is more likely an application that lacks its own than an operator.
    pub refuses_flush_of_all: Arc<AtomicBool>,
    /// The `SCAN` cursors of this node, which scripts share with its clients.
    pub scan_cursors: Arc<ScanCursors>,
    /// Set once the node can have subscribers.
    pub audience: SharedAudience,
    pub database_names: Arc<DatabaseNames>,
    /// When this node last rejected a write at the limit of each database, in Unix milliseconds. Only reports read it.
    pub rejected_at: Arc<Mutex<BTreeMap<u8, u64>>>,
    /// The number of keys whose last read is remembered for eviction. Each takes 8 bytes.
    pub remembered_reads: usize,
    /// Keeps replicas from drawing the same random numbers.
    pub random_seed: u64,
}

/// The names of the databases, as this node knows them. Only error messages use them.
#[derive(Debug, Default)]
pub struct DatabaseNames(Mutex<BTreeMap<u8, String>>);

impl DatabaseNames {
    pub fn update(&self, databases: &BTreeMap<u8, DatabaseSettings>) {
        let names =
            databases.iter().filter_map(|(database, settings)| Some((*database, settings.name.clone()?)));
        *self.0.lock() = names.collect();
    }

    /// Returns the name of `database`, or its number.
    pub fn label(&self, database: u8) -> String {
        self.0.lock().get(&database).cloned().unwrap_or_else(|| database.to_string())
    }
}

pub type SharedAudience = Arc<OnceLock<Box<dyn Audience>>>;

/// The subscribers of a cluster, as one node knows them.
pub trait Audience: std::fmt::Debug + Send + Sync {
    /// Returns about how many clients would receive `message`. It is 0 only if none would.
    fn estimate(&self, message: &Message) -> u64;

    /// Sends `messages` in the background.
    fn publish(&self, messages: Vec<Message>);

    /// Returns whether a transaction may publish. Before the first one, the other nodes must learn that this process
    /// could end between a commit and its messages, and the first call tells them.
    fn is_ready(&self) -> bool;

    /// Disconnects the subscribers, because the messages of a transaction that may have committed were not sent.
    fn report_loss(&self);
}

impl Default for Config {
    fn default() -> Config {
        let light = Limits {
            rows: 4096,
            work_bytes: 256 << 10,
            written_bytes: 512 << 10,
            reply_bytes: 256 << 10,
            // This bounds the time that a single instruction can take.
            script_bytes: 4 << 20,
            time_us: 10_000,
            ..Limits::BOUNDED
        };
        Config {
            max_value: crate::kv::model::MAX_VALUE_SIZE,
            promoted_incarnation: 0,
            light,
            heavy: Limits {
                rows: 64 << 10,
                reply_bytes: 16 << 20,
                script_bytes: 16 << 20,
                time_us: 100_000,
                ..Limits::BOUNDED
            },
            small_read: Limits { rows: 1024, work_bytes: 1 << 20, reply_bytes: 1 << 20, ..light },
            long: Limits::long(TransactionLimits::default()),
            part_bytes: 2 << 20,
            max_unstreamed_bytes: 1 << 20,
            piece_bytes: 512 << 10,
            batch_bytes: 4 << 20,
            batch_work_bytes: 8 << 20,
            batch_time_us: 20_000,
            step_rows: 4000,
            max_packed_bytes: 1024,
            max_compact_bytes: 8 << 10,
            max_inline_delete_rows: 128,
            max_ignored_tombstones: 512,
            max_tombstones_per_row: 4,
            tree: Sizes::default(),
            max_remembered_bytes: 256,
            scripts: ScriptConfig::default(),
            notify_flags: Arc::default(),
            refuses_flush_of_all: Arc::default(),
            scan_cursors: Arc::default(),
            audience: Arc::default(),
            database_names: Arc::default(),
            rejected_at: Arc::default(),
            remembered_reads: 1 << 20,
            random_seed: 0,
        }
    }
}

impl Config {
    pub fn request_limits(&self) -> RequestLimits {
        RequestLimits::new(self.max_value, self.long.written_bytes)
    }
}

/// A replica's settings for running scripts.
#[derive(Debug, Clone, Copy, Default)]
pub struct ScriptConfig {
    /// If `None`, scripts are disabled.
    pub handler: Option<ScriptHandler>,
    /// Whether the time limit is measured with the system's clock. Otherwise it is derived from the number of
    /// executed steps, which is deterministic.
    pub real_time: bool,
    /// Whether scripts are compiled in a child process. Otherwise they are compiled in
    /// this process and without limits, which is deterministic, but safe only for trusted scripts.
    pub isolates_compiler: bool,
}

/// Executes a `redis.call`, whose argument list is never empty. This hook lets `script` call `types`, the layer
/// above it. Only tests use a function other than [`execute_script_call`](crate::kv::execute_script_call).
pub type ScriptHandler = fn(&mut Txn<'_>, &mut ScriptScope, &[Bytes]) -> Result<Reply, Failure>;

/// The state that the calls of one script share.
#[derive(Debug, Clone, Copy)]
pub struct ScriptScope {
    /// The selected database.
    pub database: u8,
    /// Whether commands that write are rejected.
    pub read_only: bool,
    /// Whether it has called a command that writes.
    pub has_written: bool,
    /// The result of the first `TIME`, in Unix microseconds. As in Redis, the time stands still during a script.
    pub time_us: Option<u64>,
}
