//! Commands that describe the node.

use super::cluster::host_and_port;
use super::connection::VERSION;
use super::{Args, CommandResult, Handler, NO_KEYS, Spec, bulk, row, session};
use crate::access::Role;
use crate::clock::wall_clock_ms;
use crate::error::ErrorCode;
use crate::kv::{Reply, glob};
use crate::node::Node;
use crate::node::metrics::{peak_resident_bytes, resident_bytes};
use crate::router::Options;
use crate::server::resp::blocked;
use crate::server::resp::errors::{from_error, wrong_arity};
use crate::server::resp::session::Session;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(super) const COMMANDS: &[Spec] = &[
    session("command", -1, "loading stale", command),
    session("config", -2, "admin noscript loading stale", config),
    Spec {
        role: Role::Read,
        ..row(
            "info",
            -1,
            "loading stale",
            NO_KEYS,
            Handler::Keyspace(|session, args| Box::pin(info(session, args))),
        )
    },
    session("latency", -2, "admin noscript loading stale", |_, _| Ok(Reply::Array(Vec::new()))),
    session("role", 1, "noscript loading stale fast", role),
    session("time", 1, "loading stale fast", time),
    session("wait", 3, "noscript", wait),
];

/// Maximum length of a `CONFIG GET` pattern, and maximum number of pattern matching steps per command.
const MAX_CONFIG_PATTERN_BYTES: usize = 256;
const MAX_CONFIG_MATCH_STEPS: u64 = 1 << 18;
/// How long `INFO` waits for key counts. Clients use `INFO` to check a new connection, so it must reply quickly.
const INFO_TIMEOUT: Duration = Duration::from_secs(1);

/// The read-only parameters that clients and monitoring tools query with `CONFIG GET`.
const SETTINGS: &str = "appendfsync=always appendonly=yes databases=16 maxmemory=0 maxmemory-policy=noeviction \
    notify-keyspace-events= proto-max-bulk-len=67108864 save= timeout=0";

fn time(_: &mut Session, _: &Args<'_>) -> CommandResult {
    let now = wall_clock_ms();
    Ok(Reply::Array(vec![bulk((now / 1000).to_string()), bulk((now % 1000 * 1000).to_string())]))
}

/// `ROLE`: `master` on a healthy node, because it accepts writes, and `slave` on any other. The offset is the index of
/// the last applied entry.
fn role(session: &mut Session, _: &Args<'_>) -> CommandResult {
    let node = &session.node;
    let (stats, healthy) = (node.stats().raft, node.check_health().is_ok());
    let offset = Reply::Integer(stats.applied as i64);
    if healthy {
        return Ok(Reply::Array(vec![bulk("master"), offset, Reply::Array(Vec::new())]));
    }
    let leader = stats.leader.filter(|_| stats.role != "leader");
    let address = leader.and_then(|leader| node.member_address(leader));
    let (host, port) = host_and_port(address.as_deref().unwrap_or("?:0"));
    Ok(Reply::Array(vec![bulk("slave"), bulk(host), Reply::Integer(port), bulk("connect"), offset]))
}

/// The fields of `INFO replication`, separated by spaces. Client libraries refuse to write to a node that
/// reports `role:slave`, so `role` indicates whether the node accepts writes, and `raft_role` whether it is the
/// leader.
fn replication_info(node: &Node) -> String {
    let role = if node.check_health().is_ok() { "master" } else { "slave" };
    let raft_role = Some(node.stats().raft.role).filter(|role| !role.is_empty()).unwrap_or("none");
    format!("role:{role} raft_role:{raft_role} connected_slaves:0")
}

/// `WAIT REPLICAS TIMEOUT`. Returns the number of followers that are guaranteed to have each acknowledged write,
/// which is the quorum size of the smallest group minus one for the leader.
fn wait(session: &mut Session, args: &Args<'_>) -> CommandResult {
    args.integer(1).and(args.integer(2))?;
    session.node.check_routes().map_err(|error| from_error(&error))?;
    let view = session.node.current_view();
    let owners = view.groups.iter().filter(|group| view.slots.count(group.group) > 0);
    let followers = owners.map(|group| group.members.iter().filter(|member| member.voter).count() / 2);
    Ok(Reply::Integer(followers.min().unwrap_or(0) as i64))
}

/// Whether `CONFIG SET name value` would change nothing that a client can observe: the setting already has this
/// value, or it tunes the in-memory encodings of Redis.
fn is_harmless_setting(name: &[u8], value: &[u8]) -> bool {
    const ENCODING_PREFIXES: [&str; 6] =
        ["hash-max-", "list-max-", "list-compress-", "set-max-", "zset-max-", "stream-node-max-"];
    let name = super::excerpt(name).to_ascii_lowercase();
    let mut settings = SETTINGS.split(' ').filter_map(|setting| setting.split_once('='));
    ENCODING_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || settings.any(|(known, current)| known == name && current.as_bytes() == value)
}

fn config_set(args: &Args<'_>) -> CommandResult {
    let Some(pair) = args.rest(2).chunks_exact(2).find(|pair| !is_harmless_setting(&pair[0], &pair[1]))
    else {
        return Ok(Reply::Ok);
    };
    let name = super::excerpt(&pair[0]);
    Err(format!("ERR CONFIG SET cannot change '{name}'; catstore is configured on the command line").into())
}

fn config(_: &mut Session, args: &Args<'_>) -> CommandResult {
    match args.option(1).as_str() {
        "GET" if args.len() > 2 => {}
        "SET" if args.len() > 2 && args.len().is_multiple_of(2) => return config_set(args),
        "GET" => return Err(wrong_arity("config|get")),
        "SET" => return Err(wrong_arity("config|set")),
        _ => return Err(args.unknown_subcommand()),
    }
    args.check_count()?;
    if args.rest(2).iter().any(|pattern| pattern.len() > MAX_CONFIG_PATTERN_BYTES) {
        return Err(format!("ERR a CONFIG GET pattern is limited to {MAX_CONFIG_PATTERN_BYTES} bytes").into());
    }
    let patterns: Vec<Vec<u8>> = args.rest(2).iter().map(|pattern| pattern.to_ascii_lowercase()).collect();
    let (mut matcher, mut found) = (glob::limited_to(MAX_CONFIG_MATCH_STEPS), Vec::new());
    for (name, value) in SETTINGS.split(' ').filter_map(|setting| setting.split_once('=')) {
        for pattern in &patterns {
            if matcher.matches(pattern, name.as_bytes()).map_err(|error| from_error(&error))? {
                found.push((bulk(name), bulk(value)));
                break;
            }
        }
    }
    Ok(Reply::Map(found))
}

fn command(_: &mut Session, args: &Args<'_>) -> CommandResult {
    args.check_count()?;
    let describe = |command: Option<&Spec>| match command {
        None => Reply::NilArray,
        Some(Spec { name, arity, flags, keys, .. }) => Reply::Array(vec![
            bulk(*name),
            Reply::Integer(*arity),
            Reply::Array(flags.split(' ').map(|flag| Reply::Status(flag.into())).collect()),
            Reply::Integer(keys.0),
            Reply::Integer(keys.1),
            Reply::Integer(keys.2),
        ]),
    };
    Ok(match (&args.option(1).to_ascii_lowercase()[..], args.len()) {
        ("", _) | ("info", 2) => Reply::Array(super::all().map(|spec| describe(Some(spec))).collect()),
        ("info", _) => Reply::Array(args.rest(2).iter().map(|name| describe(super::find(name))).collect()),
        ("count", _) => Reply::Integer(super::all().count() as i64),
        ("docs", _) => Reply::Map(Vec::new()),
        ("list", _) => Reply::Array(super::all().map(|spec| bulk(spec.name)).collect()),
        _ => return Err(args.unknown_subcommand()),
    })
}

/// `INFO [SECTION ...]`. Fields that catstore does not track, or cannot currently determine, are omitted.
async fn info(session: &Session, args: &Args<'_>) -> CommandResult {
    args.check_count()?;
    let names: Vec<String> = (1..args.len()).map(|index| args.option(index)).collect();
    let all =
        names.is_empty() || names.iter().any(|name| ["ALL", "DEFAULT", "EVERYTHING"].contains(&&name[..]));
    let mut sections = Vec::new();
    for title in ["Server", "Clients", "Memory", "Persistence", "Stats", "Replication", "Cluster", "Keyspace"]
    {
        if (all || names.iter().any(|name| name.eq_ignore_ascii_case(title)))
            && let Some(fields) = info_section(session, title).await
        {
            let lines: String = fields.split_whitespace().map(|field| format!("{field}\r\n")).collect();
            sections.push(format!("# {title}\r\n{lines}"));
        }
    }
    Ok(bulk(sections.join("\r\n")))
}

/// Formats a size both in bytes and in the human-readable form shown by dashboards such as Sidekiq's.
fn memory_info(name: &str, bytes: u64) -> String {
    format!("{name}:{bytes} {name}_human:{:.2}M ", bytes as f64 / f64::from(1 << 20))
}

/// The fields of an `INFO` section, separated by spaces; `None` if the section is unavailable.
async fn info_section(session: &Session, title: &str) -> Option<String> {
    let (node, load) = (&session.node, |counter: &AtomicU64| counter.load(Ordering::Relaxed));
    Some(match title {
        "Server" => format!(
            "redis_version:{VERSION} server_name:catstore redis_mode:standalone os:Linux arch_bits:{} \
             process_id:{} tcp_port:{} uptime_in_seconds:{} uptime_in_days:{}",
            usize::BITS,
            std::process::id(),
            host_and_port(node.address()).1,
            node.started_at.elapsed().as_secs(),
            node.started_at.elapsed().as_secs() / 86_400,
        ),
        "Clients" => format!(
            "connected_clients:{} blocked_clients:{}",
            load(&node.metrics.redis_connections),
            blocked::count()
        ),
        "Memory" => {
            let used = resident_bytes()
                .map(|bytes| memory_info("used_memory", bytes) + &memory_info("used_memory_rss", bytes));
            let peak = peak_resident_bytes().map(|bytes| memory_info("used_memory_peak", bytes));
            let (used, peak) = (used.unwrap_or_default(), peak.unwrap_or_default());
            let scripts = super::script::cached_count(session);
            format!(
                "{used} {peak} number_of_cached_scripts:{scripts} maxmemory:0 maxmemory_policy:noeviction"
            )
        }
        "Persistence" => {
            let is_loading = node.check_health().is_err_and(|error| error.code() == ErrorCode::Starting);
            format!("loading:{} aof_enabled:1 aof_rewrite_in_progress:0", u8::from(is_loading))
        }
        "Stats" => format!(
            "total_connections_received:{} total_commands_processed:{} evicted_keys:0",
            load(&node.metrics.redis_connections_total),
            load(&node.metrics.redis_commands),
        ),
        "Replication" => replication_info(node),
        "Cluster" => "cluster_enabled:0".into(),
        "Keyspace" => {
            // Like `DBSIZE`, this is not available to tokens that are limited to a prefix.
            let caller = session.caller.as_ref().filter(|caller| caller.check_key(b"").is_ok())?;
            let counts = node.router.count(caller, Options::new(INFO_TIMEOUT)).await.ok()?;
            let used = counts.iter().enumerate().filter(|(_, count)| count.keys > 0);
            used.map(|(index, count)| format!("db{index}:keys={},expires={} ", count.keys, count.expiring))
                .collect()
        }
        _ => return None,
    })
}
