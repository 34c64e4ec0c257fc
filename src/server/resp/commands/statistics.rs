//! `SLOWLOG`, and the parts of `INFO`, `LATENCY` and `CONFIG` that concern the activity of this node's clients.

use super::{CommandResult, bulk, fields};
use crate::activity::slow_log::{Log, Logged, MAX_ENTRIES};
use crate::activity::{RequestStats, Statistics};
use crate::api::Lookups;
use crate::kv::types::args::{Args, wrong_arity};
use crate::kv::{CommandError, Reply, parse_integer};
use crate::server::resp::session::Session;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const THRESHOLD_SETTING: &str = "slowlog-log-slower-than";
const MAX_LEN_SETTING: &str = "slowlog-max-len";

pub(super) fn slow_log(session: &mut Session, args: &Args<'_>) -> CommandResult {
    const BAD_COUNT: CommandError = CommandError::new("ERR count should be greater than or equal to -1");
    let log = &session.node.activity.slow_log;
    let caller = session.caller()?;
    let entries = || log.entries(caller).into_iter().take(log.max_len.load(Relaxed));
    let count = match (&args.option(1)[..], args.len()) {
        ("GET", 2) => 10,
        ("GET", 3) => args.integer(2).ok().filter(|count| *count >= -1).ok_or(BAD_COUNT)?,
        ("LEN", 2) => return Ok(Reply::Integer(entries().len() as i64)),
        ("RESET", 2) => {
            log.reset(caller.tenant());
            return Ok(Reply::Ok);
        }
        (name @ ("GET" | "LEN" | "RESET"), _) => {
            return Err(wrong_arity(&format!("slowlog|{}", name.to_lowercase())));
        }
        _ => return Err(args.unknown_subcommand()),
    };
    let describe = |entry: Arc<Logged>| {
        let [id, time, duration] = [entry.id, entry.time / 1000, entry.duration_us].map(integer);
        let client = &entry.summary.client;
        let arguments = entry.summary.arguments.iter().cloned().map(bulk);
        Reply::Array(vec![
            id,
            time,
            duration,
            Reply::Array(arguments.collect()),
            bulk(&*client.address),
            bulk(&*client.name),
        ])
    };
    Ok(Reply::Array(entries().take(count.try_into().unwrap_or(usize::MAX)).map(describe).collect()))
}

fn integer(number: u64) -> Reply {
    Reply::Integer(number as i64)
}

/// A new value for a parameter of the slow log.
pub(super) enum SlowLogSetting {
    Threshold(u64),
    MaxLen(usize),
}

impl SlowLogSetting {
    /// Returns `None` if `name` is another parameter.
    pub(super) fn parse(name: &str, value: &[u8]) -> Result<Option<SlowLogSetting>, CommandError> {
        match (name, parse_integer(value)) {
            (THRESHOLD_SETTING, Some(time_us @ -1..)) => Ok(Some(SlowLogSetting::Threshold(time_us as u64))),
            (MAX_LEN_SETTING, Some(length @ 0..)) => {
                Ok(Some(SlowLogSetting::MaxLen(MAX_ENTRIES.min(length as usize))))
            }
            (THRESHOLD_SETTING | MAX_LEN_SETTING, _) => Err(format!(
                "ERR CONFIG SET failed (possibly related to argument '{name}') - argument couldn't be \
                 parsed into an integer"
            )
            .into()),
            _ => Ok(None),
        }
    }

    pub(super) fn apply(self, log: &Log) {
        match self {
            SlowLogSetting::Threshold(time_us) => log.threshold_us.store(time_us, Relaxed),
            SlowLogSetting::MaxLen(length) => log.max_len.store(length, Relaxed),
        }
    }

    /// Returns the names and the current values.
    pub(super) fn all(log: &Log) -> [(&'static str, String); 2] {
        let threshold = log.threshold_us.load(Relaxed) as i64;
        let max_len = log.max_len.load(Relaxed);
        [(THRESHOLD_SETTING, threshold.to_string()), (MAX_LEN_SETTING, max_len.to_string())]
    }
}

/// Calls `read`, unless the token may not know about the requests for some keys.
fn with_statistics<T>(session: &Session, read: impl FnOnce(&Statistics) -> T) -> Option<T> {
    session.caller.as_ref()?.has_all_databases().then(|| read(&session.node.activity.statistics.lock()))
}

/// `LATENCY HISTOGRAM [command ...]`. The buckets are cumulative, and their bounds are powers of two microseconds.
pub(super) fn latency_histogram(session: &Session, args: &Args<'_>) -> CommandResult {
    args.check_count()?;
    let wanted: Vec<String> = (2..args.len()).map(|index| args.option(index).to_ascii_lowercase()).collect();
    let is_wanted = |name: &str| {
        wanted.is_empty()
            || wanted.iter().any(|wanted| name == wanted || name.split('|').next() == Some(wanted))
    };
    let describe = |(name, RequestStats { latencies, .. }): (&str, &RequestStats)| {
        let mut buckets: Vec<_> =
            (0..=u32::BITS).map(|power| (1 << power, latencies.count_up_to(1 << power))).collect();
        buckets.dedup_by_key(|(_, count)| *count);
        let buckets = buckets
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(bound, count)| (integer(bound), integer(count)));
        (
            bulk(name),
            fields([
                ("calls", integer(latencies.count())),
                ("histogram_usec", Reply::Map(buckets.collect())),
            ]),
        )
    };
    // The copy keeps other threads from waiting.
    let statistics = with_statistics(session, Statistics::clone).unwrap_or_default();
    let commands = statistics
        .commands()
        .into_iter()
        .filter(|(name, stats)| stats.latencies.count() > 0 && is_wanted(name));
    Ok(Reply::Map(commands.map(describe).collect()))
}

/// The fields of `INFO stats` that count requests. Like the following functions, it separates them by spaces.
pub(super) fn totals(session: &Session) -> Option<String> {
    if !session.caller.as_ref()?.has_all_databases() {
        return Some(totals_of_own_databases(session));
    }
    let metrics = &session.node.metrics;
    let rate = session.node.activity.history.lock().rate;
    with_statistics(
        session,
        |statistics @ Statistics { lookups: Lookups { hits, misses }, errors, .. }| {
            format!(
                "total_commands_processed:{} instantaneous_ops_per_sec:{rate:.0} total_net_input_bytes:{} \
             total_net_output_bytes:{} keyspace_hits:{hits} keyspace_misses:{misses} total_error_replies:{errors}",
                statistics.commands().values().map(|stats| stats.latencies.count()).sum::<u64>(),
                metrics.redis_input_bytes.load(Relaxed),
                metrics.redis_output_bytes.load(Relaxed),
            )
        },
    )
}

fn totals_of_own_databases(session: &Session) -> String {
    let own = session.numbering.databases();
    let activity = &session.node.activity;
    let mut commands = 0;
    let mut lookups = Lookups::default();
    for (database, stats) in activity.statistics.lock().databases(&session.node.view()) {
        if own.contains(database) {
            commands += stats.commands;
            lookups += stats.lookups;
        }
    }
    let rates = activity.samples.request_rates();
    let rate: u64 = own.iter().filter_map(|database| rates.get(&database)).sum();
    let Lookups { hits, misses } = lookups;
    format!(
        "total_commands_processed:{commands} instantaneous_ops_per_sec:{rate} keyspace_hits:{hits} \
         keyspace_misses:{misses}"
    )
}

pub(super) fn command_stats(session: &Session) -> Option<String> {
    let describe = |(name, stats): (&str, &RequestStats)| {
        let calls = stats.latencies.count();
        let usec = stats.latencies.total_us;
        format!(
            "cmdstat_{name}:calls={calls},usec={usec},usec_per_call={:.2},rejected_calls={},failed_calls={} ",
            usec as f64 / calls.max(1) as f64,
            stats.rejected,
            stats.count_from(400)
        )
    };
    with_statistics(session, |statistics| statistics.commands().into_iter().map(describe).collect())
}

pub(super) fn latency_stats(session: &Session) -> Option<String> {
    let describe = |(name, stats): (&str, &RequestStats)| {
        let [p50, p99, p999] = [50.0, 99.0, 99.9].map(|percentile| stats.latencies.percentile_us(percentile));
        Some(format!(
            "latency_percentiles_usec_{name}:p50={}.000,p99={}.000,p99.9={}.000 ",
            p50?, p99?, p999?
        ))
    };
    with_statistics(session, |statistics| statistics.commands().into_iter().filter_map(describe).collect())
}

pub(super) fn error_stats(session: &Session) -> Option<String> {
    let describe = |(class, count): (&String, &u64)| format!("errorstat_{class}:count={count} ");
    with_statistics(session, |statistics| statistics.error_classes.iter().map(describe).collect())
}
