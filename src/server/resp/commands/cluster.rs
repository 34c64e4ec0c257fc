//! The Redis Cluster commands. Every node serves all keys, so cluster clients see a single shard.

use super::{Args, CommandResult, Spec, bulk, fields, session};
use crate::api::slots::{SLOT_COUNT, slot};
use crate::api::{ClusterView, GroupView, MemberView};
use crate::kv::{CommandError, Reply};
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

pub(super) fn host_and_port(address: &str) -> (&str, i64) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0))
}

/// Returns whether the group can serve requests, or `None` if this node cannot tell.
fn is_available(group: &GroupView) -> Option<bool> {
    // If the voters are not known yet, treat every member as a voter.
    let knows_voters = group.members.iter().any(|member| member.voter);
    let voters = group.members.iter().filter(|member| member.voter || !knows_voters);
    let count = |alive| voters.clone().filter(|member| member.alive == alive).count();
    let has_lost_quorum = 2 * count(Some(false)) >= voters.clone().count();
    match group.leader {
        _ if has_lost_quorum => Some(false),
        Some(_) => Some(true),
        None => (count(None) == 0).then_some(false),
    }
}

/// Returns the workers of the single shard that cluster clients see, starting with the primary.
///
/// Every node serves the whole keyspace. If one primary were reported per group, a client that combines the results
/// of `DBSIZE`, `KEYS` or `SCAN` from all primaries would see every key several times. The primary is the first
/// live leader of a group that owns slots, so nodes that hear from a master agree on it.
fn shard_members(view: &ClusterView) -> Vec<&MemberView> {
    let workers =
        view.groups.iter().flat_map(|group| group.members.iter().map(move |member| (group, member)));
    let mut workers: Vec<_> = workers.collect();
    workers.sort_by_cached_key(|(group, member)| {
        let (is_idle, is_follower) = (view.slots.count(group.group) == 0, group.leader != Some(member.index));
        (member.alive != Some(true), member.alive.is_some(), is_idle, group.group, is_follower, member.index)
    });
    workers.into_iter().map(|(_, member)| member).collect()
}

fn cluster_info(view: &ClusterView) -> String {
    let slots = |available| -> u16 {
        let groups = view.groups.iter().filter(|group| is_available(group) == available);
        groups.map(|group| view.slots.count(group.group)).sum()
    };
    let (ok, unknown, failed) = (slots(Some(true)), slots(None), slots(Some(false)));
    let assigned = ok + unknown + failed;
    // Clients refuse to connect in the state `fail`, and the loss of the masters must not keep them out.
    let state = match ok {
        SLOT_COUNT => "ok",
        _ if ok + unknown == SLOT_COUNT => "unknown",
        _ => "fail",
    };
    format!(
        "cluster_enabled:0\r\ncluster_state:{state}\r\ncluster_slots_assigned:{assigned}\r\n\
         cluster_slots_ok:{ok}\r\ncluster_slots_pfail:{unknown}\r\ncluster_slots_fail:{failed}\r\n\
         cluster_known_nodes:{}\r\ncluster_size:{}\r\ncluster_current_epoch:{}\r\n",
        view.groups.iter().map(|group| group.members.len()).sum::<usize>(),
        u8::from(assigned > 0),
        view.epoch,
    )
}

fn cluster(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let node = &session.node;
    if args.option(1) != "KEYSLOT" {
        node.check_routes().map_err(|error| from_error(&error))?;
    }
    let view = &node.current_view();
    let members = shard_members(view);
    let last_slot = i64::from(SLOT_COUNT - 1);
    Ok(match (&args.option(1).to_ascii_lowercase()[..], args.len()) {
        ("keyslot", 3) => Reply::Integer(slot(args.get(2)).into()),
        ("myid", 2) => bulk(node_id(view, node.index().unwrap_or(u32::MAX))),
        ("info", 2) => bulk(cluster_info(view)),
        // A cluster client then asks another node.
        ("slots" | "shards" | "nodes", 2) if node.is_cut_off() => {
            return Err(CommandError::new("CLUSTERDOWN this node cannot serve requests; use another node"));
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
                    ("health", bulk(health)),
                ])
            });
            let slots = Reply::Array(vec![Reply::Integer(0), Reply::Integer(last_slot)]);
            Reply::Array(vec![fields([("slots", slots), ("nodes", Reply::Array(nodes.collect()))])])
        }
        ("nodes", 2) => {
            let lines = members.iter().enumerate().map(|(index, member)| {
                let (address, id) = (&member.address, node_id(view, member.index));
                let (port, epoch) = (host_and_port(address).1, view.epoch);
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
                format!("{id} {address}@{port} {myself}{role}{fail} {primary} 0 0 {epoch} {link}{slots}\n")
            });
            bulk(lines.collect::<String>())
        }
        _ => return Err(args.unknown_subcommand()),
    })
}
