//! The settings of a keyspace replica. They affect evaluation only, so replicas need not agree on them.

use super::Txn;
use crate::kv::model::{Failure, Reply};
use bytes::Bytes;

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
    /// Bytes of values that may be returned.
    pub reply_bytes: u64,
    /// Microseconds that evaluation may take.
    pub time_us: u64,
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
    /// The budget for each transaction that goes through the log.
    pub full: Limits,
    /// The budget for a whole read-only request that runs on a network thread.
    pub small_read: Limits,
    /// The budget for each read-only transaction that runs on the blocking pool.
    pub large_read: Limits,
    /// A batch is closed once its log entry has this many bytes.
    pub batch_bytes: usize,
    /// A batch is closed once it has read or written this many bytes of values.
    pub batch_work_bytes: u64,
    /// A batch is closed after this many microseconds.
    pub batch_time_us: u64,
    /// The number of rows of one kind that a cleanup or migration step visits.
    pub step_rows: usize,
    /// Maximum size of the fields that a hash or set keeps in its header. Every write logs the entire header.
    pub max_packed_bytes: usize,
    /// A collection is deleted inline if it has never had more rows than this. That also bounds the number of
    /// tombstones that the deletion has to skip.
    pub max_inline_delete_rows: u64,
    /// Maximum encoded size of a reply that is remembered for a request ID.
    pub max_remembered_bytes: usize,
    /// Like `max_remembered_bytes`, but for a blocking command, whose reply is the only copy of a popped element.
    pub max_remembered_pop_bytes: usize,
    /// Like `max_remembered_bytes`, but for a script, whose reply often contains a job taken from a queue.
    pub max_remembered_script_bytes: usize,
    /// How scripts are run.
    pub scripts: ScriptConfig,
}

impl Default for Config {
    fn default() -> Config {
        let full = Limits {
            rows: 256 << 10,
            work_bytes: 32 << 20,
            written_bytes: 10 << 20,
            reply_bytes: 64 << 20,
            time_us: 500_000,
        };
        let light = Limits {
            rows: 4096,
            work_bytes: 256 << 10,
            written_bytes: 512 << 10,
            reply_bytes: 256 << 10,
            time_us: 10_000,
        };
        Config {
            max_value: crate::kv::model::MAX_VALUE_SIZE,
            promoted_incarnation: 0,
            light,
            full,
            small_read: Limits { rows: 1024, work_bytes: 1 << 20, reply_bytes: 1 << 20, ..light },
            large_read: Limits { work_bytes: 64 << 20, time_us: 1_500_000, ..full },
            batch_bytes: 4 << 20,
            batch_work_bytes: 8 << 20,
            batch_time_us: 20_000,
            step_rows: 4000,
            max_packed_bytes: 1024,
            max_inline_delete_rows: 128,
            max_remembered_bytes: 256,
            max_remembered_pop_bytes: 1 << 20,
            max_remembered_script_bytes: 16 << 10,
            scripts: ScriptConfig::default(),
        }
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

/// Executes a `redis.call`, whose argument list is never empty. The node supplies this function, because only the Redis
/// adapter knows the syntax of the commands.
pub type ScriptHandler = fn(&mut Txn<'_>, &mut ScriptScope, &[Bytes]) -> Result<Reply, Failure>;

/// The state that the calls of one script share.
#[derive(Debug, Clone, Copy)]
pub struct ScriptScope {
    /// The selected database.
    pub database: u8,
    /// Whether commands that write are rejected.
    pub read_only: bool,
}
