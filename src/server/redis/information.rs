//! Commands that a session answers at once: who it talks to, what this node is, what its cluster looks like.

use super::keyspace::matches;
use super::reply::RespValue::{self, Integer};
use super::reply::{OK, array};
use super::strings::{RespError, RespRequest, SYNTAX, wrong_number};
use super::table::{self, COMMANDS, RespCommand};
use super::{RespSession, Silent, scripts};
use crate::cluster::membership::raft_id;
use crate::cluster::slots::{SLOTS, slot};
use crate::cluster::view::{ClusterView, GroupView, MemberView};
use crate::replica::wall_clock;
use crate::server::admission::Caller;
use crate::server::health;
use crate::server::metrics::resident;
use crate::server::node::Node;
use std::sync::atomic::Ordering;

/// The version of Redis whose commands and answers these are. Clients choose by it what they send.
pub(super) const VERSION: &str = "7.4.0";

pub(super) type RespResult = Result<RespValue, RespError>;

fn unknown_subcommand(request: &RespRequest<'_>) -> RespResult {
    let shown: String = String::from_utf8_lossy(request.word(1)).chars().take(128).collect();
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
        ..RespSession::new(session.handler.clone(), session.connection.clone())
    };
    Ok(RespValue::Simple("RESET"))
}

pub(super) fn time(_: &mut RespSession, _: &RespRequest<'_>) -> RespResult {
    let now = wall_clock();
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

/// `WAIT REPLICAS TIMEOUT`: what was answered is synced by a majority already; says how many others have a copy.
pub(super) fn wait(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    request.integer(1).and(request.integer(2))?;
    let view = session.handler.node.view();
    let others = view.groups.iter().map(|group| group.members.len().saturating_sub(1)).min();
    Ok(Integer(others.unwrap_or(0) as i64))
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
    if let Err(full) = session.connection.admit(Caller::Client(grant.quota_id)) {
        session.closing = true;
        return Err(format!("ERR {full}").into());
    }
    session.grant = Some(grant);
    session.token = password.to_vec();
    Ok(OK)
}

/// `HELLO [VERSION [AUTH USER PASSWORD] [SETNAME NAME]]`.
pub(super) fn hello(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    let resp3 = match request.word(1) {
        b"" => session.resp3,
        b"2" | b"3" => request.word(1) == b"3",
        _ => return Err("NOPROTO unsupported protocol version".into()),
    };
    let (mut rest, mut name) = (request.words.get(2..).unwrap_or_default(), session.name.clone());
    while let [option, more @ ..] = rest {
        rest = match (&option.to_ascii_uppercase()[..], more) {
            (b"AUTH", [_, password, rest @ ..]) => log_in(session, password).map(|_| rest)?,
            (b"SETNAME", [new, rest @ ..]) => {
                name = new.clone();
                rest
            }
            _ => return Err(format!("ERR Syntax error in HELLO option '{}'", option.escape_ascii()).into()),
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
        ("info" | "list", _) => {
            let (name, resp) = (String::from_utf8_lossy(&session.name), if session.resp3 { 3 } else { 2 });
            format!("id={} name={name} db={} resp={resp} cmd=client\n", session.id, session.database).into()
        }
        ("setinfo", 4) | ("no-evict" | "no-touch", 3) => OK,
        ("setname", 3) if request.word(2).iter().any(|byte| !byte.is_ascii_graphic()) => {
            return Err("ERR Client names cannot contain spaces, newlines or special characters.".into());
        }
        ("setname", 3) => {
            session.name = request.words[2].clone();
            OK
        }
        ("reply", 3) => {
            session.silent = match &request.word(2).to_ascii_uppercase()[..] {
                b"ON" => Silent::No,
                b"OFF" => Silent::Yes,
                b"SKIP" => Silent::Once,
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
        ("flush", _) => Ok(OK),
        ("load", "script") if request.words.len() == 3 => Ok(scripts::load(request.word(2))?.into()),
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
        return Err("ERR this node is configured by its command line; CONFIG GET is all there is".into());
    }
    let patterns: Vec<Vec<u8>> = request.words[2..].iter().map(|word| word.to_ascii_lowercase()).collect();
    let wanted = |name: &str| patterns.iter().any(|pattern| matches(pattern, name.as_bytes()));
    let settings = SETTINGS.split(' ').filter_map(|setting| setting.split_once('='));
    let found = settings.filter(|(name, _)| wanted(name));
    Ok(RespValue::Map(found.map(|(name, value)| (name, value.into())).collect()))
}

pub(super) fn command(_: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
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

/// `INFO`: all sections, whichever are asked for.
pub(super) fn info(session: &mut RespSession, _: &RespRequest<'_>) -> RespResult {
    let node = &session.handler.node;
    let keys = node.as_worker().and_then(|worker| Some(worker.store.replica().ok()?.numbers().keys));
    let (keys, memory, pid) = (keys.unwrap_or(0), resident().unwrap_or(0), std::process::id());
    let (up, port) = (node.since.elapsed().as_secs(), host_and_port(node.address()).1);
    let [sessions, commands, clients] =
        [&node.metrics.sessions, &node.metrics.commands, &node.metrics.connections]
            .map(|it| it.load(Ordering::Relaxed));
    let replication = replication_info(node);
    let text = format!(
        "# Server redis_version:{VERSION} server_name:catstore redis_mode:standalone os:Linux arch_bits:64 process_id:{pid} tcp_port:{port} uptime_in_seconds:{up}|\
        # Clients connected_clients:{clients} blocked_clients:0|\
        # Memory used_memory:{memory} used_memory_rss:{memory} used_memory_peak:{memory} maxmemory:0 maxmemory_policy:noeviction|\
        # Persistence loading:0 aof_enabled:1 aof_rewrite_in_progress:0|\
        # Stats total_connections_received:{sessions} total_commands_processed:{commands} instantaneous_ops_per_sec:0 expired_keys:0 evicted_keys:0 keyspace_hits:0 keyspace_misses:0|\
        # Replication {replication} connected_slaves:0|\
        # Cluster cluster_enabled:0|\
        # Keyspace db0:keys={keys},expires=0,avg_ttl=0"
    );
    let lines =
        text.split('|').map(|section| format!("# {}\r\n", section.trim_start()[2..].replace(' ', "\r\n")));
    Ok(lines.collect::<Vec<_>>().join("\r\n").into())
}

/// A node's name in a Redis cluster: 40 hexadecimal digits.
fn node_id(view: &ClusterView, index: u32) -> String {
    format!("{:0<32.32}{index:08x}", view.cluster)
}

fn host_and_port(address: &str) -> (&str, i64) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0))
}

/// The members of a group, its leader first, and the ranges of slots that it owns.
fn shard<'a>(view: &'a ClusterView, group: &'a GroupView) -> (Vec<&'a MemberView>, Vec<(i64, i64)>) {
    let mut members: Vec<&MemberView> = group.members.iter().collect();
    members.sort_by_key(|member| Some(member.index) != group.leader);
    let ranges = view.slots.ranges().iter().filter(|range| range.group == group.group);
    (members, ranges.map(|range| (range.first.into(), range.last.into())).collect())
}

pub(super) fn cluster(session: &mut RespSession, request: &RespRequest<'_>) -> RespResult {
    let node = &session.handler.node;
    let view = &node.view_for_others();
    let own = node.index();
    let groups = view.groups.iter().filter(|group| !group.members.is_empty());
    let shards = groups.map(|group| shard(view, group));
    Ok(match (&request.option(1).to_ascii_lowercase()[..], request.words.len()) {
        ("keyslot", 3) => Integer(slot(request.word(2)).into()),
        ("myid", 2) => node_id(view, own.unwrap_or(u32::MAX)).into(),
        ("info", 2) => {
            let (nodes, size) =
                (view.groups.iter().map(|it| it.members.len()).sum::<usize>(), view.groups.len());
            let slots: i64 =
                shards.flat_map(|(_, ranges)| ranges).map(|(first, last)| last - first + 1).sum();
            let state = if slots == i64::from(SLOTS) { "ok" } else { "fail" };
            format!("cluster_enabled:0\r\ncluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{size}\r\ncluster_current_epoch:{}\r\n", view.epoch).into()
        }
        ("slots", 2) => {
            let node = |member: &&MemberView| {
                let (host, port) = host_and_port(&member.address);
                RespValue::Array(vec![host.into(), Integer(port), node_id(view, member.index).into()])
            };
            let mut slots = Vec::new();
            for (members, ranges) in shards {
                let nodes: Vec<RespValue> = members.iter().map(node).collect();
                let range = |(first, last)| [&[Integer(first), Integer(last)], &nodes[..]].concat();
                slots.extend(ranges.into_iter().map(|it| RespValue::Array(range(it))));
            }
            RespValue::Array(slots)
        }
        ("shards", 2) => {
            let node = |(place, member): (usize, &MemberView)| {
                let (host, port) = host_and_port(&member.address);
                let role = if place == 0 { "master" } else { "replica" };
                let id = node_id(view, member.index);
                let words =
                    [("id", &id[..]), ("ip", host), ("endpoint", host), ("role", role), ("health", "online")];
                let words = words.into_iter().map(|(name, word)| (name, word.into()));
                RespValue::Map(words.chain([("port", Integer(port))]).collect())
            };
            let shard = |(members, ranges): (Vec<&MemberView>, Vec<(i64, i64)>)| {
                let slots = ranges.into_iter().flat_map(|(first, last)| [Integer(first), Integer(last)]);
                let nodes = members.into_iter().enumerate().map(node).collect();
                RespValue::Map(vec![("slots", array(slots)), ("nodes", RespValue::Array(nodes))])
            };
            RespValue::Array(shards.map(shard).collect())
        }
        ("nodes", 2) => {
            let mut text = String::new();
            for (members, ranges) in shards {
                let leader = node_id(view, members[0].index);
                let ranges: String = ranges.iter().map(|(first, last)| format!(" {first}-{last}")).collect();
                for (place, member) in members.iter().enumerate() {
                    let (address, id) = (&member.address, node_id(view, member.index));
                    let (port, me) =
                        (host_and_port(address).1, if Some(member.index) == own { "myself," } else { "" });
                    let role = if place == 0 { "master -".into() } else { format!("slave {leader}") };
                    let slots = if place == 0 { &ranges } else { "" };
                    text +=
                        &format!("{id} {address}@{port} {me}{role} 0 0 {} connected{slots}\n", view.epoch);
                }
            }
            text.into()
        }
        _ => return unknown_subcommand(request),
    })
}
