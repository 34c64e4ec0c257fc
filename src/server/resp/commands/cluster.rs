//! The Redis Cluster commands. Every node serves all keys, so cluster clients see a single shard.

use super::topology::{host_and_port, offset};
use super::{CommandResult, Spec, bulk, fields, session};
use crate::api::slots::{HASH_SLOT_COUNT, hash_slot};
use crate::api::{ClusterView, GroupView, MemberView};
use crate::kv::types::args::{Args, excerpt};
use crate::kv::{CommandError, CommandErrorKind, Reply};
use crate::server::resp::Port;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;

pub(super) const COMMANDS: &[Spec] = &[
    session("asking", 1, "fast", |_, _| Ok(Reply::Ok)),
    session("cluster", -2, "stale", cluster),
    session("readonly", 1, "loading stale fast", |_, _| Ok(Reply::Ok)),
    session("readwrite", 1, "loading stale fast", |_, _| Ok(Reply::Ok)),
];

/// Returns the Redis Cluster ID of a node, which consists of 40 hexadecimal digits.
fn node_id(view: &ClusterView, index: u32) -> String {
    format!("{:0<32.32}{index:08x}", view.cluster)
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

fn cluster_info(view: &ClusterView) -> String {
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
         cluster_known_nodes:{}\r\ncluster_size:{}\r\ncluster_current_epoch:{}\r\n",
        view.groups.iter().map(|group| group.members.len()).sum::<usize>(),
        u8::from(assigned > 0),
        view.epoch,
    )
}

fn cluster(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let node = &session.node;
    if session.port != Port::Cluster {
        return Err(CommandError::new("ERR This instance has cluster support disabled"));
    }
    if args.option(1) != "KEYSLOT" {
        node.check_routes().map_err(|error| from_error(&error))?;
    }
    let view = &node.current_view();
    let members = shard_members(view);
    let last_slot = i64::from(HASH_SLOT_COUNT - 1);
    let describe = |index: usize| {
        let member: &MemberView = members[index];
        let address = &member.address;
        let id = node_id(view, member.index);
        let port = host_and_port(address).1;
        let epoch = view.epoch;
        let myself = if Some(member.index) == node.index() { "myself," } else { "" };
        let (fail, link) = match member.alive {
            Some(true) => ("", "connected"),
            Some(false) => (",fail", "disconnected"),
            None => (",fail?", "disconnected"),
        };
        let (role, primary, slots) = match index {
            0 => ("master", "-".to_owned(), format!(" 0-{last_slot}")),
            _ => ("slave", node_id(view, members[0].index), String::new()),
        };
        format!("{id} {address}@{port} {myself}{role}{fail} {primary} 0 0 {epoch} {link}{slots}")
    };
    Ok(match (&args.option(1).to_ascii_lowercase()[..], args.len()) {
        ("keyslot", 3) => Reply::Integer(hash_slot(args.get(2)).into()),
        ("myid", 2) => bulk(node_id(view, node.index().unwrap_or(u32::MAX))),
        ("info", 2) => bulk(cluster_info(view)),
        // A cluster client then asks another node.
        ("slots" | "shards" | "nodes" | "replicas" | "slaves", _) if node.is_cut_off() => {
            return Err(CommandError::new("CLUSTERDOWN this node cannot serve requests; use another node")
                .with_kind(CommandErrorKind::Unavailable));
        }
        ("slots" | "shards", 2) if members.is_empty() => Reply::Array(Vec::new()),
        ("slots", 2) => {
            let mut range = vec![Reply::Integer(0), Reply::Integer(last_slot)];
            // As in Redis, failed replicas are left out.
            for (index, member) in members.iter().enumerate() {
                if index == 0 || member.alive != Some(false) {
                    let (host, port) = host_and_port(&member.address);
                    range.push(Reply::Array(vec![
                        bulk(host),
                        Reply::Integer(port),
                        bulk(node_id(view, member.index)),
                    ]));
                }
            }
            Reply::Array(vec![Reply::Array(range)])
        }
        ("shards", 2) => {
            let nodes = members.iter().enumerate().map(|(index, member)| {
                let (host, port) = host_and_port(&member.address);
                let health = member.alive.map_or("unknown", |alive| if alive { "online" } else { "fail" });
                fields([
                    ("id", bulk(node_id(view, member.index))),
                    ("port", Reply::Integer(port)),
                    ("ip", bulk(host)),
                    ("endpoint", bulk(host)),
                    ("role", bulk(if index == 0 { "master" } else { "replica" })),
                    ("replication-offset", Reply::Integer(offset(session))),
                    ("health", bulk(health)),
                ])
            });
            let slots = Reply::Array(vec![Reply::Integer(0), Reply::Integer(last_slot)]);
            Reply::Array(vec![fields([("slots", slots), ("nodes", Reply::Array(nodes.collect()))])])
        }
        ("nodes", 2) => bulk((0..members.len()).map(|index| describe(index) + "\n").collect::<String>()),
        ("replicas" | "slaves", 3) => {
            match members.iter().position(|member| node_id(view, member.index).as_bytes() == args.get(2)) {
                Some(0) => Reply::Array((1..members.len()).map(|index| bulk(describe(index))).collect()),
                Some(_) => return Err(CommandError::new("ERR The specified node is not a master")),
                None => return Err(format!("ERR Unknown node {}", excerpt(args.get(2))).into()),
            }
        }
        _ => return Err(args.unknown_subcommand()),
    })
}

/// Returns the workers of the single shard that cluster clients see, starting with the primary.
///
/// Every node serves the whole keyspace. If one primary were reported per group, a client that combines the results
/// of `DBSIZE`, `KEYS` or `SCAN` from all primaries would see every key several times. The primary is the first
/// live leader of a group that owns hash slots, so nodes that hear from a master agree on it.
fn shard_members(view: &ClusterView) -> Vec<&MemberView> {
    let workers =
        view.groups.iter().flat_map(|group| group.members.iter().map(move |member| (group, member)));
    let mut workers: Vec<_> = workers.collect();
    workers.sort_by_cached_key(|(group, member)| {
        let is_idle = view.slots.slots_of(group.group).hash_count() == 0;
        let is_follower = group.leader != Some(member.index);
        (member.alive != Some(true), member.alive.is_some(), is_idle, group.group, is_follower, member.index)
    });
    workers.into_iter().map(|(_, member)| member).collect()
}
