//! The Redis Cluster commands, which describe the [shards](crate::cluster::shards). They work only on the cluster port.

use super::topology::{host_and_port, offset};
use super::{Behavior, CommandResult, Handler, Spec, bulk, fields, keyspace, row, session};
use crate::api::slots::{HASH_SLOT_COUNT, hash_slot};
use crate::api::{ClusterView, GroupView, MemberView, SlotSpan};
use crate::cluster::shards::{Shard, ShardMap};
use crate::kv::types::args::{Args, excerpt};
use crate::kv::types::spec::{KeySpec, NO_KEYS};
use crate::kv::{CommandError, CommandErrorKind, Reply};
use crate::node::address::host_of;
use crate::server::resp::Port;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;
use bytes::Bytes;

pub(super) const COMMANDS: &[Spec] = &[
    session("asking", 1, "fast", |session, _| check_port(session).map(|()| Reply::Ok)),
    session("cluster", -2, "stale", cluster),
    session("readonly", 1, "loading stale fast", |session, _| allow_replica_reads(session, true)),
    session("readwrite", 1, "loading stale fast", |session, _| allow_replica_reads(session, false)),
];

/// Stands in for the row of `CLUSTER` if the subcommand [reads keys](reads_keys).
pub(super) static KEYS_IN_SLOT: Spec = row(
    "cluster",
    -2,
    "readonly",
    NO_KEYS,
    Handler::Keyspace(|session, args| Box::pin(keys_in_slot(session, args))),
);

/// Its kind is not `CrossSlot`, which makes `catstore status` advise a placement. None would help.
pub(in crate::server::resp) const CROSS_SLOT: CommandError =
    CommandError::new("CROSSSLOT Keys in request don't hash to the same slot");

/// Returns the error that sends a client to the primary of `shard`.
pub(in crate::server::resp) fn moved(slot: u16, shard: &Shard) -> CommandError {
    let (host, port) = endpoint(&shard.primary);
    format!("MOVED {slot} {host}:{port}").into()
}

/// Returns the hash slot of a request with a valid arity, or `None` if it has no keys or they cannot be found.
pub(in crate::server::resp) fn slot_of(
    session: &Session,
    spec: &Spec,
    arguments: &[Bytes],
) -> Result<Option<u16>, CommandError> {
    if spec.has(Behavior::RunsScript) {
        let count = session.args(arguments).integer(2).ok().and_then(|count| usize::try_from(count).ok());
        let keys = count.and_then(|count| arguments.get(3..)?.get(..count)).unwrap_or_default();
        // As for the router, an empty name stands for a key that the script does not need.
        return common_slot(keys.iter().filter(|key| !key.is_empty()));
    }
    if spec.has_movable_keys
        && let Handler::Data(parse) = spec.handler
    {
        let Ok(command) = parse(&session.args(arguments)) else { return Ok(None) };
        return common_slot(command.keys().iter().map(|key| key.name()));
    }
    let KeySpec { first: first @ 1.., last, step, .. } = spec.keys else { return Ok(None) };
    let last = if last < 0 { arguments.len() as i64 + last } else { last };
    common_slot(
        arguments.get(first as usize..=last as usize).unwrap_or_default().iter().step_by(step as usize),
    )
}

fn common_slot(keys: impl Iterator<Item = impl AsRef<[u8]>>) -> Result<Option<u16>, CommandError> {
    let mut slots = keys.map(|key| hash_slot(key.as_ref()));
    let first = slots.next();
    if slots.all(|slot| Some(slot) == first) { Ok(first) } else { Err(CROSS_SLOT) }
}

fn check_port(session: &Session) -> Result<(), CommandError> {
    match session.port {
        Port::Cluster => Ok(()),
        Port::Main | Port::SentinelData => {
            Err(CommandError::new("ERR This instance has cluster support disabled"))
        }
    }
}

fn allow_replica_reads(session: &mut Session, is_allowed: bool) -> CommandResult {
    check_port(session)?;
    session.reads_from_replica = is_allowed;
    Ok(Reply::Ok)
}

pub(super) fn reads_keys(subcommand: &[u8]) -> bool {
    subcommand.eq_ignore_ascii_case(b"countkeysinslot") || subcommand.eq_ignore_ascii_case(b"getkeysinslot")
}

/// `CLUSTER COUNTKEYSINSLOT slot` and `CLUSTER GETKEYSINSLOT slot count`.
async fn keys_in_slot(session: &Session, args: &Args<'_>) -> CommandResult {
    check_port(session)?;
    let valid_slot = |number: i64| u16::try_from(number).ok().filter(|slot| *slot < HASH_SLOT_COUNT);
    match (&args.option(1)[..], args.len()) {
        ("COUNTKEYSINSLOT", 3) => {
            let slot = valid_slot(args.integer(2)?).ok_or(CommandError::new("ERR Invalid slot"))?;
            keyspace::count_in_slot(session, slot).await
        }
        ("GETKEYSINSLOT", 4) => {
            let (Some(slot), Ok(limit)) = (valid_slot(args.integer(2)?), usize::try_from(args.integer(3)?))
            else {
                return Err(CommandError::new("ERR Invalid slot or number of keys"));
            };
            keyspace::keys_in_slot(session, slot, limit).await
        }
        _ => Err(args.unknown_subcommand()),
    }
}

/// Returns whether the group can serve requests, or `None` if this node cannot tell.
fn is_available(group: &GroupView) -> Option<bool> {
    // If the voters are not known yet, treat every member as a voter.
    let knows_voters = group.members.iter().any(|member| member.voter);
    let voters = group.members.iter().filter(|member| member.voter || !knows_voters);
    let count = |alive| voters.clone().filter(|member| member.alive == alive).count();
    let has_lost_quorum = 2 * count(Some(false)) >= voters.clone().count();
    if has_lost_quorum {
        return Some(false);
    }
    match group.leader {
        Some(_) => Some(true),
        None => (count(None) == 0).then_some(false),
    }
}

fn cluster_info(view: &ClusterView, map: &ShardMap) -> String {
    let slots = |available| -> u16 {
        let groups = view.groups.iter().filter(|group| is_available(group) == available);
        groups.map(|group| view.slots.slots_of(group.group).hash_count()).sum()
    };
    let ok = slots(Some(true));
    let unknown = slots(None);
    let failed = slots(Some(false));
    let assigned = ok + unknown + failed;
    // Clients refuse to connect in the state `fail`, and the loss of the masters must not keep them out.
    let state = if ok == HASH_SLOT_COUNT {
        "ok"
    } else if ok + unknown == HASH_SLOT_COUNT {
        "unknown"
    } else {
        "fail"
    };
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{assigned}\r\n\
         cluster_slots_ok:{ok}\r\ncluster_slots_pfail:{unknown}\r\ncluster_slots_fail:{failed}\r\n\
         cluster_known_nodes:{}\r\ncluster_size:{}\r\ncluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n",
        map.shards.iter().flat_map(Shard::members).count(),
        map.shards.iter().filter(|shard| !shard.slots.is_empty()).count(),
        epoch = map.epoch,
    )
}

fn cluster(session: &mut Session, args: &Args<'_>) -> CommandResult {
    check_port(session)?;
    let subcommand = args.option(1);
    if subcommand == "KEYSLOT" && args.len() == 3 {
        return Ok(Reply::Integer(hash_slot(args.get(2)).into()));
    }
    let node = &session.node;
    node.check_routes().map_err(|error| from_error(&error))?;
    node.request_primary_probes();
    let view = node.view();
    let map = node.current_shards();
    let describe = Description { cluster: &view.cluster, map: &map };
    let has_slots = map.shards.iter().any(|shard| !shard.slots.is_empty());
    Ok(match (&subcommand[..], args.len()) {
        ("MYID", 2) => bulk(describe.id(node.index().unwrap_or(u32::MAX))),
        ("MYSHARDID", 2) => bulk(describe.id(node.group().unwrap_or(u32::MAX))),
        ("INFO", 2) => bulk(cluster_info(&node.current_view(), &map)),
        // A cluster client then asks another node.
        ("SLOTS" | "SHARDS" | "NODES" | "REPLICAS" | "SLAVES", _) if !has_slots => {
            return Err(CommandError::new("CLUSTERDOWN this node cannot serve requests; use another node")
                .with_kind(CommandErrorKind::Unavailable));
        }
        ("SLOTS", 2) => describe.slots(),
        ("SHARDS", 2) => describe.shards(offset(session)),
        ("NODES", 2) => describe.nodes(),
        ("REPLICAS" | "SLAVES", 3) => describe.replicas(args.get(2))?,
        _ => return Err(args.unknown_subcommand()),
    })
}

/// Returns the host and the cluster port of a shard's member. As in Redis, an IPv6 address has no brackets.
fn endpoint(member: &MemberView) -> (&str, i64) {
    (host_of(&member.address), member.cluster_port.map_or(0, i64::from))
}

/// Clients avoid a node in any doubtful state, so one of which there is no news counts as up. Otherwise, they would
/// depend on the masters.
fn is_down(member: &MemberView) -> bool {
    member.alive == Some(false)
}

fn bounds(span: &SlotSpan) -> [Reply; 2] {
    [span.first, span.last].map(|slot| Reply::Integer(slot.into()))
}

/// Formats the shards for the subcommands of `CLUSTER`.
struct Description<'a> {
    cluster: &'a str,
    map: &'a ShardMap,
}

impl Description<'_> {
    /// Returns the ID of a worker or a group, which consists of 40 hexadecimal digits.
    fn id(&self, index: u32) -> String {
        format!("{:0<32.32}{index:08x}", self.cluster)
    }

    fn slots(&self) -> Reply {
        let node = |member: &MemberView| {
            let (host, port) = endpoint(member);
            Reply::Array(vec![bulk(host), Reply::Integer(port), bulk(self.id(member.index))])
        };
        let mut ranges = Vec::new();
        for shard in &self.map.shards {
            for span in shard.slots.spans() {
                let mut range = Vec::from(bounds(span));
                range.push(node(&shard.primary));
                // As in Redis, failed replicas are left out.
                range.extend(shard.replicas.iter().filter(|replica| !is_down(replica)).map(node));
                ranges.push((span.first, Reply::Array(range)));
            }
        }
        ranges.sort_by_key(|(first, _)| *first);
        Reply::Array(ranges.into_iter().map(|(_, range)| range).collect())
    }

    fn shards(&self, offset: i64) -> Reply {
        let mut shards = Vec::new();
        for shard in &self.map.shards {
            let nodes = shard.members().map(|member| {
                let (host, port) = endpoint(member);
                fields([
                    ("id", bulk(self.id(member.index))),
                    ("port", Reply::Integer(port)),
                    ("ip", bulk(host)),
                    ("endpoint", bulk(host)),
                    ("role", bulk(if member.index == shard.primary.index { "master" } else { "replica" })),
                    ("replication-offset", Reply::Integer(offset)),
                    ("health", bulk(if is_down(member) { "fail" } else { "online" })),
                ])
            });
            let slots = shard.slots.spans().iter().flat_map(bounds).collect();
            shards.push(fields([("slots", Reply::Array(slots)), ("nodes", Reply::Array(nodes.collect()))]));
        }
        Reply::Array(shards)
    }

    fn nodes(&self) -> Reply {
        let mut text = String::new();
        for shard in &self.map.shards {
            text.extend(shard.members().map(|member| self.line(shard, member) + "\n"));
        }
        bulk(text)
    }

    fn replicas(&self, id: &[u8]) -> CommandResult {
        let has_id = |member: &MemberView| self.id(member.index).as_bytes() == id;
        let Some(shard) = self.map.shards.iter().find(|shard| shard.members().any(has_id)) else {
            return Err(format!("ERR Unknown node {}", excerpt(id)).into());
        };
        if !has_id(&shard.primary) {
            return Err(CommandError::new("ERR The specified node is not a master"));
        }
        Ok(Reply::Array(shard.replicas.iter().map(|replica| bulk(self.line(shard, replica))).collect()))
    }

    /// Returns a line of `CLUSTER NODES`. The main port takes the place of the cluster bus.
    fn line(&self, shard: &Shard, member: &MemberView) -> String {
        let id = self.id(member.index);
        let (host, port) = endpoint(member);
        let bus = host_and_port(&member.address).1;
        let epoch = self.map.epoch;
        let myself = if Some(member.index) == self.map.own_index { "myself," } else { "" };
        let (fail, link) = if is_down(member) { (",fail", "disconnected") } else { ("", "connected") };
        let start = format!("{id} {host}:{port}@{bus} {myself}");
        if member.index != shard.primary.index {
            return format!("{start}slave{fail} {} 0 0 {epoch} {link}", self.id(shard.primary.index));
        }
        let mut line = format!("{start}master{fail} - 0 0 {epoch} {link}");
        for SlotSpan { first, last } in shard.slots.spans() {
            line += &if first == last { format!(" {first}") } else { format!(" {first}-{last}") };
        }
        line
    }
}
