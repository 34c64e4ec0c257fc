//! Commands that a session answers at once: who it talks to, what this node is, what its cluster looks like.

use super::glob::Matcher;
use super::reply::RespValue::{self, Integer};
use super::reply::{OK, array};
use super::strings::{RespError, RespRequest, SYNTAX, printable, wrong_number};
use super::table::{self, COMMANDS, RespCommand};
use super::{RespSession, Silent, failure_of, scripts};
use crate::cluster::membership::raft_id;
use crate::cluster::slots::{SLOT_COUNT, slot};
use crate::cluster::view::{ClusterView, GroupView, MemberView};
use crate::replica::wall_clock_ms;
use crate::server::admission::Caller;
use crate::server::health;
use crate::server::metrics::{peak_rss_bytes, resident};
use crate::server::node::Node;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The version of Redis whose commands and answers these are. Clients choose by it what they send.
pub(super) const VERSION: &str = "7.4.0";

/// Maximum length of a client name.
const MAX_NAME_BYTES: usize = 1024;
/// Maximum number of arguments of `HELLO`, `INFO`, `CONFIG GET` and `COMMAND`.
const MAX_ARGUMENTS: usize = 1024;
/// Maximum length of a `CONFIG GET` pattern, and the matching budget of one command.
const MAX_CONFIG_PATTERN_BYTES: usize = 256;
const MAX_CONFIG_MATCH_STEPS: usize = 1 << 18;
/// How long `INFO` waits for key counts. Clients use `INFO` to check a new connection, so it must be prompt.
const INFO_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type RespResult = Result<RespValue, RespError>;

fn check_argument_count(request: &RespRequest<'_>) -> Result<(), RespError> {
    if request.words.len() - 1 > MAX_ARGUMENTS {
        return Err(format!("ERR '{}' takes at most {MAX_ARGUMENTS} arguments", request.name()).into());
    }
    Ok(())
}

/// Validates a client name and copies it, so that the session does not keep the request buffer alive.
fn client_name(name: &[u8]) -> Result<Bytes, RespError> {
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("ERR Client names cannot be longer than {MAX_NAME_BYTES} bytes.").into());
    }
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err("ERR Client names cannot contain spaces, newlines or special characters.".into());
    }
    Ok(Bytes::copy_from_slice(name))
}

fn unknown_subcommand(request: &RespRequest<'_>) -> RespResult {
    let shown = printable(request.word(1));
    Err(format!("ERR unknown subcommand '{shown}'. Try {} HELP.", request.name().to_ascii_uppercase()).into())
}

/// `PING` is the health check of Redis clients and proxies, so it fails whenever `/health` does.
pub(super) fn ping(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    if request.words.len() <= 2 {
        // Clients treat `LOADING` as temporary, and keep retrying.
        health::check(&session.handler.node).map_err(|error| format!("LOADING {error}"))?;
    }
    match request.words.len() {
        1 => Ok(RespValue::Simple("PONG")),
        2 => Ok(RespValue::Bulk(request.word(1).to_vec())),
        _ => Err(wrong_number("ping")),
    }
}

pub(super) fn reset(session: &mut RespSession, _: &RespRequest<'_>) -> RespResult {
    let out = std::mem::take(&mut session.out);
    *session = RespSession {
        id: session.id,
        out,
        memory: std::mem::take(&mut session.memory),
        ..RespSession::new(session.handler.clone(), session.connection.clone())
    };
    Ok(RespValue::Simple("RESET"))
}

pub(super) fn time(_: &mut RespSession, _: &RespRequest<'_>) -> RespResult {
    let now = wall_clock_ms();
    Ok(array([(now / 1000).to_string(), (now % 1000 * 1000).to_string()]))
}

/// `ROLE`: `master` on the healthy leader of a Raft group, and `slave` on every other node. The offset is the
/// index of the last applied entry.
pub(super) fn role(session: &mut RespSession, _: &RespRequest<'_>) -> RespResult {
    let node = &session.handler.node;
    let (numbers, healthy) = (node.store().numbers(), health::check(node).is_ok());
    let offset = Integer(numbers.applied as i64);
    if healthy && numbers.role == "leader" {
        return Ok(RespValue::Array(vec!["master".into(), offset, RespValue::Array(Vec::new())]));
    }
    let leader = numbers.leader.filter(|_| numbers.role != "leader");
    let address = leader.and_then(|leader| node.wire.address(raft_id(leader)).ok());
    let (host, port) = host_and_port(address.as_deref().unwrap_or("?:0"));
    let link = if healthy { "connected" } else { "connect" };
    Ok(RespValue::Array(vec!["slave".into(), host.into(), Integer(port), link.into(), offset]))
}

/// The fields of `INFO replication`, separated by spaces. Client libraries refuse to write to a node that
/// reports `role:slave`, so `role` says whether the node accepts writes, and `raft_role` whether it leads.
fn replication_info(node: &Node) -> String {
    let role = if health::check(node).is_ok() { "master" } else { "slave" };
    let raft_role = Some(node.store().numbers().role).filter(|role| !role.is_empty()).unwrap_or("none");
    format!("role:{role} raft_role:{raft_role}")
}

/// `WAIT REPLICAS TIMEOUT`: the number of followers that are certain to have every acknowledged write. That is
/// a majority of the voters, less the leader, in the smallest group.
pub(super) fn wait(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    request.integer(1).and(request.integer(2))?;
    let view = session.handler.node.view_for_others();
    let owners = view.groups.iter().filter(|group| view.slots.count(group.group) > 0);
    let followers = owners.map(|group| group.members.iter().filter(|member| member.voter).count() / 2);
    Ok(Integer(followers.min().unwrap_or(0) as i64))
}

/// `AUTH [USER] PASSWORD`: the password is a token, the user is anybody.
pub(super) fn auth(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    match request.words.len() {
        2 if session.handler.node.guard.tokens.is_none() => Err("ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?".into()),
        2 | 3 => log_in(session, request.word(request.words.len() - 1)),
        _ => Err(SYNTAX),
    }
}

fn log_in(session: &mut RespSession, password: &[u8]) -> RespResult {
    let grant = session.handler.node.guard.grant(password);
    if grant.is_none() {
        session.handler.node.failed_logins.record("Redis", Some(session.connection.address));
    }
    let grant = grant.ok_or("WRONGPASS invalid username-password pair or user is disabled.")?;
    session.connection.set_token(password.to_vec());
    if let Err(full) = session.connection.admit(Caller::Client(grant.quota_id)) {
        session.closing = true;
        return Err(format!("ERR {full}").into());
    }
    session.grant = Some(grant);
    // Without a token file any password is accepted. It must not become an identity with its own quotas.
    if session.handler.node.guard.tokens.is_some() {
        session.token = password.to_vec();
    }
    Ok(OK)
}

/// `HELLO [VERSION [AUTH USER PASSWORD] [SETNAME NAME]]`.
pub(super) fn hello(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    check_argument_count(request)?;
    let resp3 = match request.word(1) {
        b"" => session.resp3,
        b"2" | b"3" => request.word(1) == b"3",
        _ => return Err("NOPROTO unsupported protocol version".into()),
    };
    let (mut rest, mut name) = (request.words.get(2..).unwrap_or_default(), session.name.clone());
    while let [option, more @ ..] = rest {
        let option = printable(option);
        rest = match (&option.to_ascii_uppercase()[..], more) {
            ("AUTH", [_, password, rest @ ..]) => log_in(session, password).map(|_| rest)?,
            ("SETNAME", [new, rest @ ..]) => {
                name = client_name(new)?;
                rest
            }
            _ => return Err(format!("ERR Syntax error in HELLO option '{option}'").into()),
        };
    }
    if session.grant.is_none() {
        return Err("NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time".into());
    }
    (session.name, session.resp3) = (name, resp3);
    Ok(RespValue::Map(vec![
        ("server", "redis".into()),
        ("version", VERSION.into()),
        ("proto", Integer(if resp3 { 3 } else { 2 })),
        ("id", Integer(session.id)),
        ("mode", "standalone".into()),
        ("role", "master".into()),
        ("modules", RespValue::Array(Vec::new())),
    ]))
}

pub(super) fn client(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    Ok(match (&request.option(1).to_ascii_lowercase()[..], request.words.len()) {
        ("id", 2) => Integer(session.id),
        ("getname", 2) if session.name.is_empty() => RespValue::Nil,
        ("getname", 2) => RespValue::Bulk(session.name.to_vec()),
        ("list", _) => return Err("ERR CLIENT LIST is not supported; use CLIENT INFO or INFO clients".into()),
        ("info", 2) => {
            let (name, resp) = (String::from_utf8_lossy(&session.name), if session.resp3 { 3 } else { 2 });
            format!("id={} name={name} db={} resp={resp} cmd=client\n", session.id, session.database).into()
        }
        ("setinfo", 4) | ("no-evict" | "no-touch", 3) => OK,
        ("setname", 3) => {
            session.name = client_name(request.word(2))?;
            OK
        }
        ("reply", 3) => {
            session.silent = match &request.option(2)[..] {
                "ON" => Silent::No,
                "OFF" => Silent::Yes,
                "SKIP" => Silent::Once,
                _ => return Err(SYNTAX),
            };
            if session.silent == Silent::No { OK } else { RespValue::Silence }
        }
        _ => return unknown_subcommand(request),
    })
}

/// `SCRIPT` and `FUNCTION`: known scripts are named by their digest; there are no functions.
pub(super) fn script(_: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    match (&request.option(1).to_ascii_lowercase()[..], &request.name()[..]) {
        ("flush", "script") => {
            scripts::flush(request.grant()?);
            Ok(OK)
        }
        ("flush", _) => Ok(OK),
        ("load", "script") if request.words.len() == 3 => {
            Ok(scripts::load(request.grant()?, request.word(2))?.1.into())
        }
        ("exists", "script") => {
            let known = |digest| Integer(scripts::by_digest(digest).is_ok().into());
            Ok(array(request.words[2..].iter().map(|digest| known(digest))))
        }
        _ => unknown_subcommand(request),
    }
}

/// What `CONFIG GET` tells: what clients and monitors ask for.
const SETTINGS: &str = "appendfsync=always appendonly=yes databases=16 maxmemory=0 maxmemory-policy=noeviction \
    notify-keyspace-events= proto-max-bulk-len=67108864 save= timeout=0";

pub(super) fn config(_: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    if request.option(1) != "GET" || request.words.len() < 3 {
        return Err("ERR only CONFIG GET is supported; catstore is configured on the command line".into());
    }
    check_argument_count(request)?;
    if request.words[2..].iter().any(|pattern| pattern.len() > MAX_CONFIG_PATTERN_BYTES) {
        return Err(format!("ERR a CONFIG GET pattern is limited to {MAX_CONFIG_PATTERN_BYTES} bytes").into());
    }
    let patterns: Vec<Vec<u8>> = request.words[2..].iter().map(|word| word.to_ascii_lowercase()).collect();
    let (mut matcher, mut found) = (Matcher::new(MAX_CONFIG_MATCH_STEPS), Vec::new());
    for (name, value) in SETTINGS.split(' ').filter_map(|setting| setting.split_once('=')) {
        for pattern in &patterns {
            if matcher.matches(pattern, name.as_bytes()).map_err(|error| failure_of(&error))? {
                found.push((name, value.into()));
                break;
            }
        }
    }
    Ok(RespValue::Map(found))
}

pub(super) fn command(_: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    check_argument_count(request)?;
    let describe = |command: Option<&RespCommand>| match command {
        None => RespValue::NilArray,
        Some(RespCommand { name, arity, flags, keys, .. }) => RespValue::Array(vec![
            (*name).into(),
            Integer(*arity),
            RespValue::Array(flags.split(' ').map(RespValue::Simple).collect()),
            Integer(keys.0),
            Integer(keys.1),
            Integer(keys.2),
        ]),
    };
    Ok(match (&request.option(1).to_ascii_lowercase()[..], request.words.len()) {
        ("", _) | ("info", 2) => RespValue::Array(COMMANDS.iter().map(|one| describe(Some(one))).collect()),
        ("info", _) => {
            RespValue::Array(request.words[2..].iter().map(|name| describe(table::find(name))).collect())
        }
        ("count", _) => Integer(COMMANDS.len() as i64),
        ("docs", _) => RespValue::Map(Vec::new()),
        ("list", _) => array(COMMANDS.iter().map(|command| command.name)),
        _ => return unknown_subcommand(request),
    })
}

/// `INFO [SECTION ...]`. A figure that catstore does not track, or cannot determine now, is omitted.
pub(super) async fn info(session: &RespSession, request: &RespRequest<'_>) -> RespResult {
    check_argument_count(request)?;
    let names: Vec<String> = (1..request.words.len()).map(|index| request.option(index)).collect();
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
    Ok(sections.join("\r\n").into())
}

/// The fields of an `INFO` section, separated by spaces; `None` if the section is unavailable.
async fn info_section(session: &RespSession, title: &str) -> Option<String> {
    let (node, load) = (&session.handler.node, |counter: &AtomicU64| counter.load(Ordering::Relaxed));
    Some(match title {
        "Server" => format!(
            "redis_version:{VERSION} server_name:catstore redis_mode:standalone os:Linux arch_bits:{} \
             process_id:{} tcp_port:{} uptime_in_seconds:{}",
            usize::BITS,
            std::process::id(),
            host_and_port(node.address()).1,
            node.since.elapsed().as_secs(),
        ),
        "Clients" => format!("connected_clients:{} blocked_clients:0", load(&node.metrics.redis_connections)),
        "Memory" => {
            let used = resident().map(|bytes| format!("used_memory:{bytes} used_memory_rss:{bytes}"));
            let peak = peak_rss_bytes().map(|bytes| format!("used_memory_peak:{bytes}"));
            let (used, peak) = (used.unwrap_or_default(), peak.unwrap_or_default());
            format!("{used} {peak} maxmemory:0 maxmemory_policy:noeviction")
        }
        "Persistence" => "loading:0 aof_enabled:1 aof_rewrite_in_progress:0".into(),
        "Stats" => format!(
            "total_connections_received:{} total_commands_processed:{} evicted_keys:0",
            load(&node.metrics.sessions),
            load(&node.metrics.commands),
        ),
        "Replication" => replication_info(node),
        "Cluster" => "cluster_enabled:0".into(),
        "Keyspace" => {
            // Like DBSIZE, this is not for tokens that are limited to a prefix.
            session.grant.as_ref()?.check_key(b"").ok()?;
            let counts = session.count_keys(INFO_TIMEOUT).await.ok()?;
            let used = counts.iter().enumerate().filter(|(_, count)| count.keys > 0);
            used.map(|(index, count)| format!("db{index}:keys={},expires={} ", count.keys, count.expiring))
                .collect()
        }
        _ => return None,
    })
}

/// A node's name in a Redis cluster: 40 hexadecimal digits.
fn node_id(view: &ClusterView, index: u32) -> String {
    format!("{:0<32.32}{index:08x}", view.cluster)
}

fn host_and_port(address: &str) -> (&str, i64) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0))
}

/// Whether a majority of the group's voters is up.
fn has_quorum(group: &GroupView, down: &BTreeSet<u32>) -> bool {
    // A node that has not learned who votes assumes that every member does.
    let knows_voters = group.members.iter().any(|member| member.voter);
    let voters = group.members.iter().filter(|member| member.voter || !knows_voters);
    2 * voters.clone().filter(|member| !down.contains(&member.index)).count() > voters.count()
}

/// The workers of the single shard that cluster clients see, its primary first.
///
/// Every node serves the whole keyspace, so with one primary per group, a client that adds up `DBSIZE`, `KEYS`
/// or `SCAN` over all primaries would see every key several times. The primary is the first live leader of a
/// group with slots. It does not depend on which node is asked.
fn shard_members<'a>(view: &'a ClusterView, down: &BTreeSet<u32>) -> Vec<&'a MemberView> {
    let workers =
        view.groups.iter().flat_map(|group| group.members.iter().map(move |member| (group, member)));
    let mut workers: Vec<_> = workers.collect();
    workers.sort_by_cached_key(|(group, member)| {
        let (is_idle, is_follower) = (view.slots.count(group.group) == 0, group.leader != Some(member.index));
        (down.contains(&member.index), is_idle, group.group, is_follower, member.index)
    });
    workers.into_iter().map(|(_, member)| member).collect()
}

fn cluster_info(view: &ClusterView, down: &BTreeSet<u32>) -> String {
    let slots = |group: &GroupView| view.slots.count(group.group);
    let assigned: u16 = view.groups.iter().map(slots).sum();
    let ok: u16 = view.groups.iter().filter(|group| has_quorum(group, down)).map(slots).sum();
    format!(
        "cluster_enabled:0\r\ncluster_state:{}\r\ncluster_slots_assigned:{assigned}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\ncluster_current_epoch:{}\r\n",
        if ok == SLOT_COUNT { "ok" } else { "fail" },
        assigned - ok,
        view.groups.iter().map(|group| group.members.len()).sum::<usize>(),
        u8::from(assigned > 0),
        view.epoch,
    )
}

pub(super) fn cluster(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    let node = &session.handler.node;
    let (view, down) = (&node.view_for_others(), &node.workers_down());
    let members = shard_members(view, down);
    let last_slot = i64::from(SLOT_COUNT - 1);
    Ok(match (&request.option(1).to_ascii_lowercase()[..], request.words.len()) {
        ("keyslot", 3) => Integer(slot(request.word(2)).into()),
        ("myid", 2) => node_id(view, node.index().unwrap_or(u32::MAX)).into(),
        ("info", 2) => cluster_info(view, down).into(),
        ("slots" | "shards", 2) if members.is_empty() => RespValue::Array(Vec::new()),
        ("slots", 2) => {
            let mut range = vec![Integer(0), Integer(last_slot)];
            // As in Redis, failed replicas are left out.
            for (index, member) in members.iter().enumerate() {
                if index == 0 || !down.contains(&member.index) {
                    let (host, port) = host_and_port(&member.address);
                    range.push(array([host.into(), Integer(port), node_id(view, member.index).into()]));
                }
            }
            array([RespValue::Array(range)])
        }
        ("shards", 2) => {
            let nodes = members.iter().enumerate().map(|(index, member)| {
                let (host, port) = host_and_port(&member.address);
                RespValue::Map(vec![
                    ("id", node_id(view, member.index).into()),
                    ("port", Integer(port)),
                    ("ip", host.into()),
                    ("endpoint", host.into()),
                    ("role", if index == 0 { "master" } else { "replica" }.into()),
                    ("health", if down.contains(&member.index) { "fail" } else { "online" }.into()),
                ])
            });
            let slots = array([Integer(0), Integer(last_slot)]);
            array([RespValue::Map(vec![("slots", slots), ("nodes", array(nodes))])])
        }
        ("nodes", 2) => {
            let lines = members.iter().enumerate().map(|(index, member)| {
                let (address, id) = (&member.address, node_id(view, member.index));
                let (port, epoch) = (host_and_port(address).1, view.epoch);
                let myself = if Some(member.index) == node.index() { "myself," } else { "" };
                let (fail, link) =
                    if down.contains(&member.index) { (",fail", "disconnected") } else { ("", "connected") };
                let (role, primary, slots) = match index {
                    0 => ("master", "-".to_owned(), format!(" 0-{last_slot}")),
                    _ => ("slave", node_id(view, members[0].index), String::new()),
                };
                format!("{id} {address}@{port} {myself}{role}{fail} {primary} 0 0 {epoch} {link}{slots}\n")
            });
            lines.collect::<String>().into()
        }
        _ => return unknown_subcommand(request),
    })
}
