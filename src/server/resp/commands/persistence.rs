//! The commands with which backup jobs and monitors ask Redis about its snapshots.
//!
//! Every acknowledged write is on disk, so the data counts as saved at every moment.

use super::{Behavior, CommandResult, Handler, Spec, row, session};
use crate::clock::wall_clock_ms;
use crate::error::ErrorCode;
use crate::kv::types::args::{Args, SYNTAX, excerpt};
use crate::kv::types::spec::NO_KEYS;
use crate::kv::{CommandError, Reply};
use crate::limits::pools;
use crate::node::Node;
use crate::server::resp::session::Session;

pub(in crate::server::resp) const NO_REPLICAS: CommandError = CommandError::new(
    "ERR catstore cannot be the master of a Redis replica; for an RDB file, \
     run `redis-cli --rdb FILE -u URL` (6.2 or later) or `catstore export FILE`",
);
/// `OK` would let a backup job go on to copy a file that is stale or missing.
const NO_DUMP_FILE: CommandError = CommandError::new(
    "ERR catstore writes no dump.rdb, because every write is already on disk; for a copy, \
     run `redis-cli --rdb FILE -u URL` or `catstore backup FILE`",
);

pub(super) const COMMANDS: &[Spec] = &[
    session("bgsave", -1, "admin noscript", |_, _| Err(NO_DUMP_FILE)),
    session("lastsave", 1, "loading stale fast", |_, _| Ok(Reply::Integer(last_save() as i64))),
    session("psync", -3, "admin noscript", |_, _| Err(NO_REPLICAS)),
    session("replconf", -1, "admin noscript loading stale", configure_sync)
        .with(&[Behavior::NeedsOwnConnection]),
    session("save", 1, "admin noscript", |_, _| Err(NO_DUMP_FILE)),
    row("sync", 1, "admin noscript", NO_KEYS, Handler::Sync).with(&[Behavior::NeedsOwnConnection]),
];

/// Returns the time up to which all writes are on disk, in Unix seconds.
fn last_save() -> u64 {
    wall_clock_ms() / 1000
}

/// `REPLCONF option value [option value ...]`
fn configure_sync(session: &mut Session, args: &Args<'_>) -> CommandResult {
    args.check_count()?;
    if args.len().is_multiple_of(2) {
        return Err(SYNTAX);
    }
    let mut options = session.sync;
    for index in (1..args.len()).step_by(2) {
        match (&args.option(index)[..], &args.option(index + 1)[..]) {
            ("CAPA", capability) => options.accepts_mark |= capability == "EOF",
            ("RDB-ONLY", flag @ ("0" | "1")) => options.only_file = flag == "1",
            ("RDB-FILTER-ONLY", "FUNCTIONS") => options.only_functions = true,
            ("RDB-ONLY" | "RDB-FILTER-ONLY", _) => return Err(SYNTAX),
            ("LISTENING-PORT" | "IP-ADDRESS" | "ACK" | "GETACK", _) => return Err(NO_REPLICAS),
            _ => return Err(format!("ERR Unrecognized REPLCONF option: {}", excerpt(args.get(index))).into()),
        }
    }
    session.sync = options;
    Ok(Reply::Ok)
}

/// The fields of `INFO persistence`, separated by spaces.
pub(super) fn info(node: &Node) -> String {
    let is_loading = node.check_serving().is_err_and(|error| error.code() == ErrorCode::Starting);
    let status = if is_loading || node.check_open().is_ok() { "ok" } else { "err" };
    format!(
        "loading:{} rdb_changes_since_last_save:0 rdb_bgsave_in_progress:{} rdb_last_save_time:{} \
         rdb_last_bgsave_status:{status} aof_enabled:1 aof_rewrite_in_progress:0",
        u8::from(is_loading),
        u8::from(pools::RDB_DOWNLOADS.held() > 0),
        last_save(),
    )
}
