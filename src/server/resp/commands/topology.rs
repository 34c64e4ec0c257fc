//! The topology that a client sees in `INFO`, `HELLO` and `ROLE`.
//!
//! Every node serves every command, but clients expect one of the topologies that Redis has. The [`Port`]
//! decides which. The one exception is a client that takes turns between several masters: one of the nodes
//! that it connects to is its master, and the others are read-only replicas (`node/affinity.rs`).

use super::{Behavior, CommandResult, Spec, bulk, session, wait};
use crate::api::RaftRole;
use crate::error::ErrorCode;
use crate::kv::Reply;
use crate::kv::types::args::Args;
use crate::server::resp::Port;
use crate::server::resp::session::{Replication, Session};

pub(super) const COMMANDS: &[Spec] = &[
    session("role", 1, "noscript loading stale fast", role),
    session("wait", 3, "noscript", wait::reply_at_once).with(&[Behavior::AwaitsReplicas]),
    session("waitaof", 4, "noscript", wait::reply_at_once).with(&[Behavior::AwaitsReplicas]),
];

/// Returns whether the client must not write to this node. It would send the writes that it had queued while
/// the node was down, after later ones have gone to its new master.
pub(super) fn is_read_only(session: &Session) -> bool {
    matches!(session.replication, Replication::ReplicaOf(_))
}

/// The place of a node in the topology.
pub(super) enum Standing {
    /// With the addresses of its replicas.
    Master(Vec<String>),
    /// An unhealthy node is a replica that is not connected, so that clients avoid it.
    Replica { master: Option<String>, is_connected: bool },
}

impl Standing {
    pub(super) fn of(session: &Session) -> Standing {
        match &session.replication {
            Replication::Initial | Replication::ByPort => match session.port {
                Port::Main => Standing::standalone(session),
                Port::SentinelData | Port::Cluster => Standing::by_leader(session),
            },
            Replication::Master => Standing::Master(Vec::new()),
            Replication::ReplicaOf(address) => {
                let view = session.node.view();
                let mut members = view.groups.iter().flat_map(|group| &group.members);
                let master = match members.find(|member| member.address == *address) {
                    Some(member) => session.port.master_address(member),
                    None => address.clone(),
                };
                Standing::Replica { master: Some(master), is_connected: true }
            }
        }
    }

    fn standalone(session: &Session) -> Standing {
        match session.node.check_serving() {
            Ok(()) => Standing::Master(Vec::new()),
            // The clients of a failed leader arrive during the election. Their commands can wait for it.
            Err(error) if error.code() == ErrorCode::NoQuorum => Standing::Master(Vec::new()),
            Err(_) => Standing::Replica { master: None, is_connected: false },
        }
    }

    fn by_leader(session: &Session) -> Standing {
        let node = &session.node;
        let view = node.current_view();
        let mut master = None;
        let mut replicas = Vec::new();
        if let Some(group) = node.group().and_then(|group| view.group(group)) {
            let leader = match session.port {
                Port::Cluster => node.current_shards().own_shard().map(|shard| shard.primary.index),
                Port::Main | Port::SentinelData => group.leader,
            };
            for member in group.members.iter().filter(|member| Some(member.index) != node.index()) {
                if Some(member.index) == leader {
                    master = Some(session.port.master_address(member));
                } else if member.voter && member.alive != Some(false) {
                    replicas.extend(session.port.address_of(member));
                }
            }
        }
        let is_connected = node.check_health().is_ok();
        if master.is_none() && is_connected {
            Standing::Master(replicas)
        } else {
            Standing::Replica { master, is_connected }
        }
    }
}

pub(super) fn host_and_port(address: &str) -> (&str, i64) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0))
}

/// Returns the number of the port through which the client has connected.
pub(super) fn own_port(session: &Session) -> i64 {
    match session.port {
        Port::Main => host_and_port(session.node.address()).1,
        Port::SentinelData | Port::Cluster => {
            session.port.number(session.node.options()).map_or(0, i64::from)
        }
    }
}

/// Returns the index of the last applied entry. Reads are linearizable on every node, so all of them have this offset.
pub(super) fn offset(session: &Session) -> i64 {
    session.node.stats().raft.applied as i64
}

fn role(session: &mut Session, _: &Args<'_>) -> CommandResult {
    let offset = offset(session);
    // A client uses `ROLE` only to confirm what Sentinel has said, and would start again if a follower had
    // answered first.
    let standing = if is_read_only(session) && session.port == Port::SentinelData {
        Standing::by_leader(session)
    } else {
        Standing::of(session)
    };
    Ok(Reply::Array(match standing {
        Standing::Master(replicas) => {
            let describe = |address: &String| {
                let (host, port) = host_and_port(address);
                Reply::Array(vec![bulk(host), bulk(port.to_string()), bulk(offset.to_string())])
            };
            vec![
                bulk("master"),
                Reply::Integer(offset),
                Reply::Array(replicas.iter().map(describe).collect()),
            ]
        }
        Standing::Replica { master, is_connected } => {
            let (host, port) = host_and_port(master.as_deref().unwrap_or("?:0"));
            let state = if is_connected { "connected" } else { "connect" };
            vec![bulk("slave"), bulk(host), Reply::Integer(port), bulk(state), Reply::Integer(offset)]
        }
    }))
}

/// Returns the fields of `INFO replication`, separated by spaces.
pub(super) fn replication_info(session: &Session) -> String {
    let offset = offset(session);
    let fields = match Standing::of(session) {
        Standing::Master(replicas) => {
            let describe = |(number, address): (usize, &String)| {
                let (host, port) = host_and_port(address);
                format!(" slave{number}:ip={host},port={port},state=online,offset={offset},lag=0")
            };
            let lines: String = replicas.iter().enumerate().map(describe).collect();
            format!("role:master connected_slaves:{}{lines}", replicas.len())
        }
        Standing::Replica { master, is_connected } => {
            let (host, port) = host_and_port(master.as_deref().unwrap_or("?:0"));
            format!(
                "role:slave master_host:{host} master_port:{port} master_link_status:{} master_sync_in_progress:0 \
                 slave_repl_offset:{offset} slave_priority:100 slave_read_only:{} connected_slaves:0",
                if is_connected { "up" } else { "down" },
                u8::from(is_read_only(session))
            )
        }
    };
    let raft_role = session.node.stats().raft.role.map_or("none", RaftRole::as_str);
    format!("{fields} master_repl_offset:{offset} raft_role:{raft_role}")
}
