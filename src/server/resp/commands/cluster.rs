//! The Redis Cluster commands. Every node serves all keys, so cluster clients see a single shard.

use super::{Args, CommandResult, Spec, bulk, fields, session};
use crate::cluster::slots::{SLOT_COUNT, slot};
use crate::cluster::view::{ClusterView, GroupView, MemberView};
use crate::kv::Reply;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;
use std::collections::BTreeSet;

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

/// Whether a majority of the group's voters is up.
fn has_quorum(group: &GroupView, down: &BTreeSet<u32>) -> bool {
    // If the voters are not known yet, treat every member as a voter.
    let knows_voters = group.members.iter().any(|member| member.voter);
    let voters = group.members.iter().filter(|member| member.voter || !knows_voters);
    2 * voters.clone().filter(|member| !down.contains(&member.index)).count() > voters.count()
}

/// Returns the workers of the single shard that cluster clients see, starting with the primary.
///
/// Every node serves the whole keyspace. If one primary were reported per group, a client that combines the results
/// of `DBSIZE`, `KEYS` or `SCAN` from all primaries would see every key several times. The primary is the first
/// live leader of a group that owns slots, regardless of which node is queried.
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

fn cluster(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let node = &session.node;
    if args.option(1) != "KEYSLOT" {
        node.check_routes().map_err(|error| from_error(&error))?;
    }
    let (view, down) = (&node.current_view(), &node.workers_down());
    let members = shard_members(view, down);
    let last_slot = i64::from(SLOT_COUNT - 1);
    Ok(match (&args.option(1).to_ascii_lowercase()[..], args.len()) {
        ("keyslot", 3) => Reply::Integer(slot(args.get(2)).into()),
        ("myid", 2) => bulk(node_id(view, node.index().unwrap_or(u32::MAX))),
        ("info", 2) => bulk(cluster_info(view, down)),
        ("slots" | "shards", 2) if members.is_empty() => Reply::Array(Vec::new()),
        ("slots", 2) => {
            let mut range = vec![Reply::Integer(0), Reply::Integer(last_slot)];
            // As in Redis, failed replicas are left out.
            for (index, member) in members.iter().enumerate() {
                if index == 0 || !down.contains(&member.index) {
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
                fields([
                    ("id", bulk(node_id(view, member.index))),
                    ("port", Reply::Integer(port)),
                    ("ip", bulk(host)),
                    ("endpoint", bulk(host)),
                    ("role", bulk(if index == 0 { "master" } else { "replica" })),
                    ("health", bulk(if down.contains(&member.index) { "fail" } else { "online" })),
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
                let (fail, link) =
                    if down.contains(&member.index) { (",fail", "disconnected") } else { ("", "connected") };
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
