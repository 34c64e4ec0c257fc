//! Commands that describe the node.

use super::statistics::{self, SlowLogSetting};
use super::topology::{is_read_only, own_port, replication_info};
use super::{Behavior, CommandResult, Handler, Spec, bulk, row, session};
use crate::access::Role;
use crate::activity::blocked;
use crate::api::DatabasePolicy;
use crate::clock::wall_clock_us;
use crate::kv::types::args::{Args, excerpt, wrong_arity};
use crate::kv::types::info::{
    REDIS_VERSION, format_section, keyspace_info, limit_info, memory_info, selects_section,
};
use crate::kv::types::spec::NO_KEYS;
use crate::kv::{CommandError, DatabaseCounts, NotifyFlags, Reply, glob};
use crate::router::{Options, script_cache};
use crate::server::resp::Port;
use crate::server::resp::errors::from_error;
use crate::server::resp::pause;
use crate::server::resp::session::Session;
use crate::system::memory_limit;
use crate::system::{cpu_seconds, peak_resident_bytes, resident_bytes};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::OnceCell;

pub(super) const COMMANDS: &[Spec] = &[
    session("command", -1, "loading stale", super::introspection::command),
    row(
        "config",
        -2,
        "admin noscript loading stale",
        NO_KEYS,
        Handler::Offloaded(|session, args| Box::pin(config(session, args))),
    )
    .with(&[Behavior::MayChooseRole])
    .with_secrets_after(|_| 3),
    Spec {
        role: Role::Monitor,
        ..row(
            "info",
            -1,
            "loading stale",
            NO_KEYS,
            Handler::Keyspace(|session, args| Box::pin(info(session, args))),
        )
    },
    session("latency", -2, "admin noscript loading stale", latency),
    session("lolwut", -1, "readonly fast", |_, _| {
        Ok(bulk(format!(" /\\_/\\\n( o.o )\ncatstore, as Redis ver. {REDIS_VERSION}\n")))
    }),
    row("monitor", 1, "admin noscript loading stale", NO_KEYS, Handler::Monitor)
        .with(&[Behavior::NeedsOwnConnection]),
    session("slowlog", -2, "admin loading stale", statistics::slow_log),
    session("time", 1, "loading stale fast", time),
];

/// Stands in for the row of `MEMORY` if there is no key.
pub(super) static MEMORY: Spec = session("memory", 2, "loading stale", memory);

/// Maximum length of a `CONFIG GET` pattern, and maximum number of pattern matching steps per command.
const MAX_CONFIG_PATTERN_BYTES: usize = 256;
const MAX_CONFIG_MATCH_STEPS: u64 = 1 << 18;
const INFO_SECTIONS: &str = "Server Clients Memory Persistence Stats Replication CPU Commandstats \
    Errorstats Latencystats Cluster Keyspace";
/// How long `INFO` waits for key counts. Clients use `INFO` to check a new connection, so it must reply quickly.
const INFO_TIMEOUT: Duration = Duration::from_secs(1);

/// The read-only parameters that clients and monitoring tools query with `CONFIG GET`.
const SETTINGS: &str = "appendfsync=always appendonly=yes locale-collate=C proto-max-bulk-len=67108864 \
    replica-read-only=no save= slave-read-only=no timeout=0";
/// The parameters that tune the in-memory encodings of Redis, with their defaults. Changing them has no effect.
const ENCODING_SETTINGS: &str = "hash-max-listpack-entries=512 hash-max-listpack-value=64 hash-max-ziplist-entries=512 \
    hash-max-ziplist-value=64 hll-sparse-max-bytes=3000 list-compress-depth=0 list-max-listpack-size=-2 \
    list-max-ziplist-size=-2 set-max-intset-entries=512 set-max-listpack-entries=128 set-max-listpack-value=64 \
    stream-node-max-bytes=4096 stream-node-max-entries=100 zset-max-listpack-entries=128 zset-max-listpack-value=64 \
    zset-max-ziplist-entries=128 zset-max-ziplist-value=64";
const NOTIFICATIONS_SETTING: &str = "notify-keyspace-events";

fn settings(list: &'static str) -> impl Iterator<Item = (&'static str, &'static str)> {
    list.split(' ').filter_map(|setting| setting.split_once('='))
}

fn selected_policy(session: &Session) -> DatabasePolicy {
    session.node.view().policy(session.database)
}

/// Returns the read-only parameters that concern databases.
fn database_settings(session: &Session) -> [(&'static str, String); 3] {
    let policy = selected_policy(session);
    [
        ("databases", session.numbering.count().to_string()),
        ("maxmemory", policy.max_size.unwrap_or(0).to_string()),
        ("maxmemory-policy", policy.evict.as_str().to_owned()),
    ]
}

/// The subcommands of `MEMORY` that concern the process. The keys are on disk, so they do not appear here.
fn memory(_: &mut Session, args: &Args<'_>) -> CommandResult {
    match &args.option(1)[..] {
        "STATS" => {
            let sizes = [("peak.allocated", peak_resident_bytes()), ("total.allocated", resident_bytes())];
            let known = sizes
                .into_iter()
                .filter_map(|(name, bytes)| Some((bulk(name), Reply::Integer(bytes? as i64))));
            Ok(Reply::Map(known.collect()))
        }
        "DOCTOR" => {
            Ok(bulk("catstore keeps its data on disk. Its memory depends on --cache and on the load.\n"))
        }
        "MALLOC-STATS" => Ok(bulk("Stats not supported for the current allocator")),
        "PURGE" => Ok(Reply::Ok),
        "USAGE" => Err(wrong_arity("memory|usage")),
        _ => Err(args.unknown_subcommand()),
    }
}

/// `LATENCY`. The latency monitor is always off.
fn latency(session: &mut Session, args: &Args<'_>) -> CommandResult {
    match (&args.option(1)[..], args.len()) {
        ("LATEST", 2) | ("HISTORY", 3) => Ok(Reply::Array(Vec::new())),
        ("HISTOGRAM", _) => statistics::latency_histogram(session, args),
        ("RESET", _) => Ok(Reply::Integer(0)),
        ("DOCTOR", 2) => {
            Ok(bulk("catstore has no latency monitor. Run `catstore top` or `catstore slowlog`.\n"))
        }
        ("GRAPH", 3) => Err(format!("ERR No samples available for event '{}'", excerpt(args.get(2))).into()),
        (name @ ("LATEST" | "HISTORY" | "DOCTOR" | "GRAPH"), _) => {
            Err(wrong_arity(&format!("latency|{}", name.to_lowercase())))
        }
        _ => Err(args.unknown_subcommand()),
    }
}

fn time(_: &mut Session, _: &Args<'_>) -> CommandResult {
    let now = wall_clock_us();
    Ok(Reply::Array(vec![bulk((now / 1_000_000).to_string()), bulk((now % 1_000_000).to_string())]))
}

/// Changes the `notify-keyspace-events` of the client, or the slow log of this node. Another setting is accepted only
/// if that would change nothing that a client can observe.
async fn config_set(session: &Session, args: &Args<'_>) -> CommandResult {
    let mut notifications = None;
    let mut slow_log = Vec::new();
    for [name, value] in args.rest(2).as_chunks().0 {
        let name = excerpt(name).to_ascii_lowercase();
        if name == NOTIFICATIONS_SETTING {
            if value.contains(&b'm') {
                return Err(format!(
                    "ERR CONFIG SET cannot change '{name}'; there are no keymiss events, so leave out 'm'"
                )
                .into());
            }
            notifications = Some(NotifyFlags::parse(value).ok_or_else(|| {
                format!(
                    "ERR CONFIG SET failed (possibly related to argument '{name}') - Invalid event class character. \
                     Use 'Ag$lshzxeKEtdn'."
                )
            })?);
        } else if let Some(setting) = SlowLogSetting::parse(&name, value)? {
            session.check_admin()?;
            slow_log.push((setting, format!("CONFIG SET {name} {}", excerpt(value))));
        } else if !settings(ENCODING_SETTINGS).any(|(known, _)| known == name)
            && !settings(SETTINGS).any(|(known, current)| known == name && current.as_bytes() == value)
            && !database_settings(session)
                .iter()
                .any(|(known, current)| *known == name && current.as_bytes() == value)
        {
            return Err(format!("ERR CONFIG SET cannot change '{name}'; {}", counterpart_of(&name)).into());
        }
    }
    if let Some(flags) = notifications {
        let before = session.node.notify_flags(session.caller()?);
        session.node.set_notifications(session.caller()?, flags).await.map_err(|error| from_error(&error))?;
        // Applications repeat the setting whenever they connect.
        if flags != before {
            session.audit(format_args!("CONFIG SET {NOTIFICATIONS_SETTING} \"{flags}\""));
        }
    }
    for (setting, command) in slow_log {
        session.audit(command);
        setting.apply(&session.node.activity.slow_log);
    }
    Ok(Reply::Ok)
}

/// Says what takes the place of a setting of Redis.
fn counterpart_of(setting: &str) -> &'static str {
    match setting {
        "maxmemory" => "run `catstore database set` with --max-size",
        "maxmemory-policy" => "run `catstore database set` with --evict or --no-evict",
        "busy-reply-threshold" | "lua-time-limit" => {
            "run `catstore database set` with --max-transaction-time"
        }
        "requirepass" => "start the server with --token-file",
        "bind" => "start the server with --host",
        "dir" => "start the server with --data",
        "proto-max-bulk-len" => "start the server with --max-transaction-size",
        "appendfsync" | "appendonly" | "save" => "every write is synced to disk before it is acknowledged",
        _ => "catstore has no such setting",
    }
}

async fn config(session: &Session, args: &Args<'_>) -> CommandResult {
    match args.option(1).as_str() {
        "GET" if args.len() > 2 => {}
        "SET" if args.len() > 2 && args.len().is_multiple_of(2) => return config_set(session, args).await,
        "RESETSTAT" if args.len() == 2 => {
            session.check_admin()?;
            session.audit("CONFIG RESETSTAT");
            session.node.activity.statistics.lock().reset();
            return Ok(Reply::Ok);
        }
        "REWRITE" => return Err(CommandError::new("ERR The server is running without a config file")),
        "GET" => return Err(wrong_arity("config|get")),
        "SET" => return Err(wrong_arity("config|set")),
        _ => return Err(args.unknown_subcommand()),
    }
    args.check_count()?;
    if args.rest(2).iter().any(|pattern| pattern.len() > MAX_CONFIG_PATTERN_BYTES) {
        return Err(CommandError::limit(format_args!(
            "a CONFIG GET pattern exceeds {MAX_CONFIG_PATTERN_BYTES} bytes"
        )));
    }
    let patterns: Vec<Vec<u8>> = args.rest(2).iter().map(|pattern| pattern.to_ascii_lowercase()).collect();
    let mut matcher = glob::limited_to(MAX_CONFIG_MATCH_STEPS);
    let mut found = Vec::new();
    let notifications = session.node.notify_flags(session.caller()?).to_string();
    let mut variable = vec![
        (NOTIFICATIONS_SETTING, notifications),
        ("maxclients", session.connection.client_permits().to_string()),
    ];
    variable.extend(database_settings(session));
    variable.extend(SlowLogSetting::all(&session.node.activity.slow_log));
    let fixed: Vec<(&str, &str)> = settings(SETTINGS).chain(settings(ENCODING_SETTINGS)).collect();
    for (name, value) in fixed.into_iter().chain(variable.iter().map(|(name, value)| (*name, &**value))) {
        let value = if name.ends_with("-read-only") && is_read_only(session) { "yes" } else { value };
        for pattern in &patterns {
            if matcher.matches(pattern, name.as_bytes()).map_err(|error| from_error(&error))? {
                found.push((bulk(name), bulk(value)));
                break;
            }
        }
    }
    Ok(Reply::Map(found))
}

/// `INFO [SECTION ...]`. Fields that catstore does not track, or cannot currently determine, are omitted.
async fn info(session: &Session, args: &Args<'_>) -> CommandResult {
    args.check_count()?;
    let counts = OnceCell::new();
    let mut sections = Vec::new();
    for title in INFO_SECTIONS.split(' ') {
        if selects_section(args, title)
            && let Some(fields) = info_section(session, title, &counts).await
        {
            sections.push(format_section(title, &fields));
        }
    }
    Ok(bulk(sections.join("\r\n")))
}

/// The counts that several sections of `INFO` need. Each is `None` if a group does not reply.
#[derive(Default)]
struct InfoCounts {
    /// Those of all databases of the token.
    all: Option<DatabaseCounts>,
    /// Those of the selected database, which need no other group.
    selected: Option<DatabaseCounts>,
}

async fn fetch_counts(session: &Session) -> InfoCounts {
    let Some(caller) = &session.caller else { return InfoCounts::default() };
    let scope = session.scope();
    let count = |database| session.node.router.count(caller, database, &scope, Options::new(INFO_TIMEOUT));
    let (all, selected) = tokio::join!(count(session.port_database()), count(Some(session.database)));
    InfoCounts { all: all.ok(), selected: selected.ok() }
}

/// The fields of an `INFO` section, separated by spaces; `None` if the section is unavailable.
async fn info_section(session: &Session, title: &str, counts: &OnceCell<InfoCounts>) -> Option<String> {
    let counts = || counts.get_or_init(|| fetch_counts(session));
    let caller = session.caller().ok()?;
    let has_own_database = caller.own_database().is_some();
    let node = &session.node;
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    Some(match title {
        "Server" => format!(
            "redis_version:{REDIS_VERSION} server_name:catstore redis_mode:{} os:Linux arch_bits:{} \
             process_id:{} run_id:{:040x} tcp_port:{} server_time_usec:{} uptime_in_seconds:{} uptime_in_days:{}",
            session.port.mode(),
            usize::BITS,
            std::process::id(),
            node.info().map_or(0, |info| info.instance_id),
            own_port(session),
            wall_clock_us(),
            node.started_at.elapsed().as_secs(),
            node.started_at.elapsed().as_secs() / 86_400,
        ),
        "Clients" if has_own_database => format!(
            "connected_clients:{} maxclients:{} blocked_clients:{} pubsub_clients:{}",
            session.connection.connections_of(session.tenant()),
            session.connection.client_permits(),
            blocked::count_of(session.tenant()),
            node.push.count_subscribed_clients(caller)
        ),
        "Clients" => format!(
            "connected_clients:{} maxclients:{} blocked_clients:{} pubsub_clients:{}",
            load(&node.metrics.redis_connections),
            session.connection.client_permits(),
            blocked::count() as u64 + load(&pause::WAITING),
            node.push.count_subscribed_clients(caller)
        ),
        "Memory" => {
            // Tools compare `used_memory` with `maxmemory`, so both must describe the same thing.
            let policy = selected_policy(session);
            let sizes = if has_own_database || policy.max_size.is_some() {
                let counts = counts().await.selected.as_ref();
                [counts.map(|counts| counts.get(session.database).bytes.unsigned_abs()); 3]
            } else {
                let resident = resident_bytes();
                [resident, resident, peak_resident_bytes()]
            };
            let sizes = ["used_memory", "used_memory_rss", "used_memory_peak"].into_iter().zip(sizes);
            let used: String = sizes.filter_map(|(name, bytes)| Some(memory_info(name, bytes?))).collect();
            let total = memory_info("total_system_memory", memory_limit() as u64);
            let scripts = script_cache::count(session.tenant());
            format!("{used} {total} number_of_cached_scripts:{scripts} {}", limit_info(&policy))
        }
        "Persistence" => super::persistence::info(node),
        "Stats" => {
            let mut fields = vec![
                format!("total_connections_received:{}", load(&node.metrics.redis_connections_total)),
                format!("rejected_connections:{}", load(&node.metrics.redis_connections_rejected)),
            ];
            fields.extend(statistics::totals(session));
            if let Some(total) = counts().await.all.as_ref().map(DatabaseCounts::total) {
                fields.push(format!("expired_keys:{} evicted_keys:{}", total.expired, total.evicted));
            }
            let [channels, patterns, sharded] = node.push.count_local_topics(caller);
            fields.push(format!(
                "pubsub_channels:{channels} pubsub_patterns:{patterns} pubsubshard_channels:{sharded}"
            ));
            fields.join(" ")
        }
        "Replication" => replication_info(session),
        "CPU" => {
            cpu_seconds().map(|[user, system]| format!("used_cpu_sys:{system:.6} used_cpu_user:{user:.6}"))?
        }
        "Commandstats" => statistics::command_stats(session)?,
        "Errorstats" => statistics::error_stats(session)?,
        "Latencystats" => statistics::latency_stats(session)?,
        "Cluster" => format!("cluster_enabled:{}", u8::from(session.port == Port::Cluster)),
        "Keyspace" => {
            let InfoCounts { all, selected } = counts().await;
            let counts = all.as_ref().or(selected.as_ref())?;
            keyspace_info(counts.iter(), session.numbering)
        }
        _ => return None,
    })
}
