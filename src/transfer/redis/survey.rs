//! Finds out from the statistics of a server what its applications use and catstore lacks.

use super::source::RedisClient;
use crate::access::Databases;
use crate::client::Client;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::has_command;
use crate::kv::types::lock::GroupLocks;
use crate::transfer::requests::describe_locks;
use std::collections::{BTreeMap, BTreeSet};

/// The commands with which operators and replicas manage Redis. Applications do not depend on them.
const MANAGEMENT_COMMANDS: &str = "acl bgrewriteaof bgsave commandlog debug failover hotkeys lastsave module pfdebug \
    pfselftest psync replconf replicaof save shutdown slaveof sync";
/// The modules that are part of every Redis 8 or Valkey 9.
const BUILT_IN_MODULES: [&str; 2] = ["vectorset", "lua"];
const STOP_WRITERS: &str = "so you will have to stop the applications for the cut-over";
pub(super) const MAX_SKEW_MS: u64 = 3000;

/// What a user should know before moving.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// What will not work on catstore.
    pub warnings: Vec<String>,
    pub notes: Vec<String>,
    /// Whether the server is a node of a Redis Cluster.
    pub is_shard: bool,
}

/// Asks a server for its statistics. The import `is_partial` if it takes only one database.
pub fn survey(session: &mut RedisClient, is_partial: bool) -> Result<Survey> {
    let mut survey = match session.info("everything") {
        Ok(info) => evaluate(&info, is_partial),
        Err(error) if error.code() == ErrorCode::Forbidden => Survey {
            notes: vec![format!("cannot check which features are in use: {error}")],
            ..Survey::default()
        },
        Err(error) => return Err(error),
    };
    match session.call(&["CONFIG", "GET", "notify-keyspace-events"])? {
        Ok(flags) if flags.is_empty() => {}
        Ok(flags) => survey.notes.push(format!(
            "settings are not copied; send `CONFIG SET notify-keyspace-events {}` to catstore",
            crate::encoding::text::excerpt(flags.as_bytes())
        )),
        Err(_) => survey.notes.push(format!("the source refuses CONFIG, {STOP_WRITERS}")),
    }
    Ok(survey)
}

/// Returns whether the server has run scripts, and lets them write whatever `min-replicas-to-write` is.
pub(super) fn has_unstoppable_scripts(info: &BTreeMap<String, String>) -> bool {
    info.get("redis_version").is_some_and(|version| version.starts_with("6."))
        && info.keys().any(|name| name.starts_with("cmdstat_eval"))
}

/// Says why no replica of the server can be trusted to be exact, if that is so. Valkey ignores a field that
/// has expired but is not yet deleted, for example in `COPY`. Its replicas cannot tell when that was the
/// case.
pub(super) fn replication_flaw(info: &BTreeMap<String, String>) -> Option<&'static str> {
    let has_expired_fields = info.get("expired_fields").is_some_and(|count| count != "0");
    let is_affected =
        is_valkey_9(info) && (has_expired_fields || info.values().any(|line| has_field_ttls(line)));
    is_affected.then_some(
        "Valkey replicates some commands wrongly if a field of their hash has just \
        expired, so such hashes may differ",
    )
}

/// Returns whether a line of `INFO keyspace` counts hashes with fields that expire.
pub(super) fn has_field_ttls(line: &str) -> bool {
    let mut counts = line.split(',').filter_map(|field| field.split_once('='));
    counts.any(|(name, count)| matches!(name, "subexpiry" | "keys_with_volatile_items") && count != "0")
}

/// Returns whether the server is Valkey 9 or later.
fn is_valkey_9(info: &BTreeMap<String, String>) -> bool {
    let major = info.get("valkey_version").and_then(|version| version.split('.').next()?.parse::<u32>().ok());
    major >= Some(9)
}

/// Fails if the server's clock disagrees with the cluster's, because expiry times are copied as they are.
/// Passes if either side does not tell its time.
pub fn compare_clocks(client: &Client, session: &mut RedisClient) -> Result<()> {
    let mut source_time = || {
        let info = session.info("server").ok()?;
        Some(info.get("server_time_usec")?.parse::<u64>().ok()? / 1000)
    };
    let times = (source_time(), describe_locks(client, Databases::only(1)), source_time());
    let (Some(before), Ok(GroupLocks { time, .. }), Some(after)) = times else { return Ok(()) };
    match before.saturating_sub(time).max(time.saturating_sub(after)) {
        ..=MAX_SKEW_MS => Ok(()),
        skew => {
            let detail = format!(
                "the clocks of the source and of catstore differ by {} s, so keys would expire early or late",
                skew / 1000
            );
            Err(Error::new(ErrorCode::Conflict, detail).hint("synchronize them"))
        }
    }
}

fn evaluate(info: &BTreeMap<String, String>, is_partial: bool) -> Survey {
    let field = |name| info.get(name).map_or("", String::as_str);
    let with_prefix =
        |prefix| info.iter().filter_map(move |(name, value)| Some((name.strip_prefix(prefix)?, value)));
    let list = |names: BTreeSet<&str>| Vec::from_iter(names).join(", ");
    let mut survey = Survey::default();

    let used = with_prefix("cmdstat_").filter(|(_, statistics)| !statistics.starts_with("calls=0,"));
    let used = used.map(|(name, _)| name.split('|').next().unwrap_or(name));
    let is_lacking =
        |name: &&str| !has_command(name) && !MANAGEMENT_COMMANDS.split(' ').any(|known| known == *name);
    let lacking = list(used.filter(is_lacking).collect()).to_uppercase();
    if !lacking.is_empty() {
        survey.warnings.push(format!("the source has executed commands that catstore lacks: {lacking}"));
    }
    // The statistics do not show arguments, so these commands may be harmless.
    let has_run = |name| !field(name).is_empty() && !field(name).starts_with("calls=0,");
    if has_run("cmdstat_object|idletime") {
        survey.warnings.push("the source has executed OBJECT IDLETIME, which catstore refuses".to_owned());
    }
    if is_valkey_9(info) && has_run("cmdstat_geosearchstore") {
        survey.warnings.push(
            "the source has executed GEOSEARCHSTORE, which stops a live import if it has BYPOLYGON"
                .to_owned(),
        );
    }
    if is_partial && (has_run("cmdstat_move") || has_run("cmdstat_copy")) {
        survey.warnings.push(
            "the source has executed MOVE or COPY, which stop a live import if they bring \
            in a key from another database"
                .to_owned(),
        );
    }
    let modules = list(
        with_prefix("name=").map(|(name, _)| name).filter(|name| !BUILT_IN_MODULES.contains(name)).collect(),
    );
    if !modules.is_empty() {
        survey.notes.push(format!("catstore has no modules, and the source has loaded these: {modules}"));
    }
    if !matches!(field("maxmemory_policy"), "" | "noeviction") && field("maxmemory") != "0" {
        survey.notes.push(format!(
            "the source evicts keys ({}); for a cache, run `catstore database set DATABASE --max-size {}B --evict{}`",
            field("maxmemory_policy"),
            field("maxmemory"),
            if field("maxmemory_policy").starts_with("volatile") { "=volatile-lru" } else { "" }
        ));
    }
    survey.notes.extend(replication_flaw(info).map(|flaw| format!("{flaw} after a live import")));
    if has_unstoppable_scripts(info) {
        survey.notes.push(format!("Redis 6 cannot keep scripts from writing, {STOP_WRITERS}"));
    }
    if field("cluster_enabled") == "1" {
        survey.is_shard = true;
        survey.warnings.push(
            "the source is one node of a Redis Cluster; only the keys of its shard are imported".to_owned(),
        );
    }
    survey
}
