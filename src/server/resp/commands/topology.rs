//! The topology that a client sees in `INFO`, `HELLO`, `ROLE` and `CLUSTER`.
//!
//! Every node serves every command, but clients expect one of the topologies that Redis has. By default, each group is a
//! master with writable replicas, as Sentinel describes it. A connection gets another view by what it asks:
//!
//! | Question | View |
//! |---|---|
//! | `CLUSTER` | A Redis Cluster with one shard |
//! | `INFO server` or `INFO cluster`, before `CLUSTER` | The default, in which `CLUSTER` then fails |
//! | `CONFIG GET replica-read-only` | One of the nodes that the client connects to is its master (`node/affinity.rs`). The others are read-only replicas. |

use super::{CommandResult, Spec, bulk, session};
use crate::api::slots::database_slots;
use crate::kv::types::args::Args;
use crate::kv::{CommandError, Reply};
use crate::server::resp::Port;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::{Replication, Session};

pub(super) const COMMANDS: &[Spec] = &[
    session("role", 1, "noscript loading stale fast", role),
    session("wait", 3, "noscript", |session, args| {
        args.integer(1).and(args.integer(2))?;
        durable_copies(session)
    }),
    session("waitaof", 4, "noscript", wait_for_disks),
];

/// Returns whether the client must not write to this node. It would send the writes that it had queued while the node was
/// down, after later ones have gone to its new master.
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
        if session.port == Port::Cluster {
            return Standing::by_leader(session);
        }
        match &session.replication {
            Replication::ByLeader => Standing::by_leader(session),
            Replication::Master | Replication::ReplicaOf(_) if session.node.is_cut_off() => {
                // The client would remember this role for a minute, even if the node recovered at once.
                session.connection.close_input();
                Standing::Replica { master: None, is_connected: false }
            }
            Replication::Master => Standing::Master(Vec::new()),
            Replication::ReplicaOf(master) => {
                Standing::Replica { master: Some(master.clone()), is_connected: true }
            }
        }
    }

    fn by_leader(session: &Session) -> Standing {
        let node = &session.node;
        let view = node.current_view();
        let group = node.group().and_then(|group| view.group(group));
        let mut other = None;
        let mut replicas = Vec::new();
        if let Some(group) = group {
            for member in group.members.iter().filter(|member| Some(member.index) != node.index()) {
                let address = session.port.address_of(member);
                if Some(member.index) == group.leader {
                    other = Some(address.unwrap_or_else(|| member.address.clone()));
                } else if member.voter && member.alive != Some(false) {
                    replicas.extend(address);
                }
            }
        }
        match other {
            master if node.check_health().is_err() => Standing::Replica { master, is_connected: false },
            Some(master) => Standing::Replica { master: Some(master), is_connected: true },
            None => Standing::Master(replicas),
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
    // A client uses `ROLE` only to confirm what Sentinel has said, and would start again if a follower had answered first.
    let standing = match session.replication {
        Replication::ReplicaOf(_) => Standing::by_leader(session),
        _ => Standing::of(session),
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
    let raft_role = Some(session.node.stats().raft.role).filter(|role| !role.is_empty()).unwrap_or("none");
    format!("{fields} master_repl_offset:{offset} raft_role:{raft_role}")
}

/// Returns the number of followers that are guaranteed to have each acknowledged write on disk, which is the quorum size of
/// the database's smallest group minus one for the leader.
fn durable_copies(session: &Session) -> CommandResult {
    session.node.check_routes().map_err(|error| from_error(&error))?;
    let view = session.node.current_view();
    let owners = view
        .slots
        .groups_owning(&database_slots(session.database))
        .into_iter()
        .filter_map(|group| view.group(group));
    let followers = owners.map(|group| group.members.iter().filter(|member| member.voter).count() / 2);
    Ok(Reply::Integer(followers.min().unwrap_or(0) as i64))
}

/// `WAITAOF local replicas timeout`
fn wait_for_disks(session: &mut Session, args: &Args<'_>) -> CommandResult {
    match [args.integer(1)?, args.integer(2)?, args.integer(3)?] {
        [..0 | 2.., _, _] => Err(CommandError::new("ERR value is out of range, value must between 0 and 1")),
        [_, ..0, _] => Err(CommandError::new("ERR value is out of range, must be positive")),
        [_, _, ..0] => Err(CommandError::new("ERR timeout is negative")),
        _ => Ok(Reply::Array(vec![Reply::Integer(1), durable_copies(session)?])),
    }
}
