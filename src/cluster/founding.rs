//! Decides whether a server or master with an empty data directory joins a cluster, creates one, or waits.
//!
//! The server repeatedly asks its peers for their [`Announcement`]s, and passes each round of answers to [`decide`].
//!
//! 1. If any peer belongs to a cluster, the server joins it.
//! 2. If every listed peer has opened its directory and found it empty, the server *promises* itself to a new cluster,
//!    whose ID is derived from the UUIDs of all those directories. A server promises only between its attempts to join.
//! 3. The first peer in the list creates that cluster once every peer has made the same promise. If the
//!    cluster is to be a copy of another one, the peer with the newest topology of the original does.
//!
//! A peer that does not answer never counts as empty. Neither does one that a member of a cluster has contacted
//! recently, which covers the members that are not in the list. See `docs/decisions/bootstrap.md`.

use super::waiting::{Cause, Wait};
use crate::error::{Error, ErrorCode};
use serde::{Deserialize, Serialize};

/// What a node tells a starting server about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// A random ID of the process, by which a server finds itself among its peers.
    pub instance_id: u64,
    /// The node's `--peers`, sorted.
    pub peers: Vec<String>,
    pub state: DirectoryState,
}

/// What a node has found in its data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryState {
    /// The node has not read its directory yet, or is looking for a particular cluster.
    Unknown,
    /// The node has no cluster, and will join the one that the others create.
    Joining,
    Empty {
        uuid: String,
        /// The ID of the cluster that the server has agreed to create.
        promise: Option<String>,
        /// Whether the server has listened for long enough to have heard from any member of a cluster, and has not.
        is_quiet: bool,
        /// The cluster to make a copy of, and the version of its topology that the server has, or (0, 0).
        copy_of: Option<(String, (u64, u64))>,
    },
    Member {
        cluster: String,
        /// The addresses of the cluster's masters, as far as they are known.
        masters: Vec<String>,
        /// The cluster of which this one is a copy.
        origin: Option<String>,
    },
}

/// An address, and the answer from it or the reason why there was none.
pub type Answer = (String, Result<Announcement, Error>);

/// What a server does after a round of answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Try to join `cluster` through these addresses.
    Join { cluster: String, masters: Vec<String> },
    /// Announce a promise to the cluster with this ID.
    Promise(String),
    /// Create the cluster with this ID.
    Create(String),
    /// Ask again, for this reason.
    Wait(Wait),
    /// The command line is wrong, for this reason.
    Refuse(String),
}

/// Decides for the server at `own_address`. `answers` has an entry for each of the sorted `peers`, including the server
/// itself if it is one of them. Any further entries can only lead to a cluster.
pub fn decide(own_address: &str, peers: &[String], answers: &[Answer]) -> Decision {
    const NEED: &str = "a new cluster needs every peer";
    if let Some(decision) = find_cluster(answers) {
        return decision;
    }
    if !peers.iter().any(|peer| peer == own_address) {
        let need = "this node is not one of its peers, so one of those must already belong to a cluster";
        return Decision::Wait(Wait::for_peers(need, &errors_in(answers)));
    }
    let listed = || answers.iter().filter(|(address, _)| peers.contains(address));
    if peers.len() > 1
        && let Some(decision) = compare_lists(peers, listed())
    {
        return decision;
    }
    let errors = answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().err()?)));
    let mut locked =
        errors.filter(|(_, error)| matches!(error.code(), ErrorCode::Unauthorized | ErrorCode::Forbidden));
    if let Some((address, error)) = locked.find(|(address, _)| !peers.contains(address)) {
        return Decision::Refuse(format!(
            "not creating a cluster, because {address} may belong to one: {error}"
        ));
    }
    let mut id = blake3::Hasher::new();
    let mut promises = Vec::new();
    let mut copies = Vec::new();
    for (address, answer) in listed() {
        let wait = match answer.as_ref().map(|announcement| &announcement.state) {
            Ok(DirectoryState::Empty { uuid, promise, is_quiet: true, copy_of }) => {
                copies.push((address, copy_of.as_ref()));
                id.update(uuid.as_bytes());
                promises.push((address, promise));
                continue;
            }
            Ok(DirectoryState::Empty { .. }) => Wait::new(
                Cause::Startup,
                format!("{NEED}, and {address} is listening for members of an existing cluster"),
            ),
            Ok(DirectoryState::Joining) => continue,
            Ok(DirectoryState::Unknown | DirectoryState::Member { .. }) => {
                Wait::new(Cause::Peers, format!("{NEED}, and {address} is starting, or has a --cluster-id"))
                    .remedy(format!("if this lasts, ask it why: catstore status --master {address}"))
            }
            Err(error) => Wait::for_peers(NEED, &[error]),
        };
        // The peers that do not answer are the likely reason why the others are not ready.
        let errors = errors_in(listed());
        return Decision::Wait(if errors.is_empty() { wait } else { Wait::for_peers(NEED, &errors) });
    }
    let Some(&(creator, newest)) = copies.iter().rev().max_by_key(|(_, copy_of)| *copy_of) else {
        return Decision::Wait(Wait::new(Cause::Options, "no peer may create a cluster"));
    };
    if let Some((original, version)) = newest {
        if let Some((address, _)) =
            copies.iter().find(|(_, copy_of)| copy_of.is_none_or(|(cluster, _)| cluster != original))
        {
            let detail =
                format!("{creator} has --from-cluster {original}, and {address} needs the same option");
            return Decision::Wait(Wait::new(Cause::Options, detail));
        }
        if *version == (0, 0) {
            let detail = format!("none of the peers has a data directory of cluster {original}");
            return Decision::Wait(
                Wait::new(Cause::Options, detail).remedy("correct --from-cluster or --data"),
            );
        }
    }
    let id = id.finalize().to_hex()[..32].to_owned();
    let pending: Vec<_> = promises.iter().filter(|(_, promise)| promise.as_ref() != Some(&id)).collect();
    if pending.iter().any(|(address, _)| *address == own_address) {
        return Decision::Promise(id);
    }
    match pending.first() {
        Some((address, _)) => Decision::Wait(
            Wait::new(Cause::Peers, format!("{address} has not reached all of its peers yet"))
                .remedy(format!("if this lasts, ask it why: catstore status --master {address}")),
        ),
        None if creator == own_address => Decision::Create(id),
        None => Decision::Wait(Wait::new(Cause::Startup, format!("{creator} is creating the cluster"))),
    }
}

/// Turns the ID of a `new` cluster into that of a *successor*, which takes the place of the `lost` one. Its
/// first half is derived from `lost`, so `--cluster-id` stays valid. The IDs differ, so a lost server that
/// returns is still a stranger.
pub fn successor_id(lost: &str, new: &str) -> String {
    let half = new.len() / 2;
    blake3::hash(lost.as_bytes()).to_hex().chars().take(half).chain(new.chars().skip(half)).collect()
}

/// Returns whether a node whose `--cluster-id` is `pinned` may belong to `cluster`.
pub fn pin_accepts(pinned: &str, cluster: &str) -> bool {
    pinned.len() == cluster.len() && (cluster == pinned || cluster == successor_id(pinned, cluster))
}

/// Returns the address, the cluster and the masters of each member among `answers`.
pub fn members(answers: &[Answer]) -> impl Iterator<Item = (&String, &String, &Vec<String>)> + Clone {
    answers.iter().filter_map(|(address, answer)| match &answer.as_ref().ok()?.state {
        DirectoryState::Member { cluster, masters, .. } => Some((address, cluster, masters)),
        DirectoryState::Unknown | DirectoryState::Joining | DirectoryState::Empty { .. } => None,
    })
}

/// Returns the failures among `answers`.
pub fn errors_in<'a>(answers: impl IntoIterator<Item = &'a Answer>) -> Vec<&'a Error> {
    answers.into_iter().filter_map(|(_, answer)| answer.as_ref().err()).collect()
}

/// Describes the wait of a node whose `--cluster-id` is `pinned`, if none of `answers` is from a member of
/// that cluster.
pub fn wait_for_pinned(pinned: &str, answers: &[Answer]) -> Wait {
    if let Some((address, cluster, _)) = members(answers).next() {
        let detail =
            format!("this node's cluster ID is {pinned}, but {address} belongs to cluster {cluster}");
        return Wait::new(Cause::ClusterId, detail).remedy(format!(
            "to join that one, set --cluster-id (CATSTORE_CLUSTER_ID) to {cluster}, and restart this node"
        ));
    }
    let need = format!("this node has no data, and is waiting for a member of cluster {pinned}");
    let wait = Wait::for_peers(&need, &errors_in(answers));
    if wait.cause == Cause::Credentials {
        return wait;
    }
    Wait::new(Cause::ClusterId, wait.detail).remedy(
        "start the members with their data, or correct --cluster-id (CATSTORE_CLUSTER_ID); if all data is lost, \
         add --await-restore (CATSTORE_AWAIT_RESTORE=true) and restore a backup",
    )
}

fn find_cluster(answers: &[Answer]) -> Option<Decision> {
    let (first, cluster, _) = members(answers).next()?;
    if let Some((other, ..)) = members(answers).find(|(_, other, _)| *other != cluster) {
        let detail = format!(
            "{first} and {other} belong to different clusters, as servers do that were first started without --peers"
        );
        return Some(Decision::Wait(Wait::new(Cause::SeveralClusters, detail).remedy(
            "keep the one that has your data; stop the other, move its data directory away, and start it with \
             --peers (CATSTORE_PEERS)",
        )));
    }
    let known = members(answers).flat_map(|(address, _, masters)| masters.iter().chain([address]));
    let mut masters: Vec<String> = known.cloned().collect();
    masters.sort_unstable();
    masters.dedup();
    Some(Decision::Join { cluster: cluster.clone(), masters })
}

/// Returns a decision if a server among `answers` has other peers than `peers`.
fn compare_lists<'a>(peers: &[String], answers: impl Iterator<Item = &'a Answer>) -> Option<Decision> {
    let announcements = answers.filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?)));
    let servers = announcements.filter(|(_, other)| matches!(other.state, DirectoryState::Empty { .. }));
    let (same, different): (Vec<_>, Vec<_>) = servers.partition(|(_, other)| other.peers == peers);
    let (address, other) = different.first()?;
    let theirs = if other.peers.is_empty() { "no --peers".to_owned() } else { other.peers.join(",") };
    let reason = format!(
        "the lists of peers differ: this node has {}, but {address} has {theirs}; give every node the same list",
        peers.join(",")
    );
    Some(if same.len() > different.len() {
        Decision::Wait(Wait::new(Cause::Options, reason))
    } else {
        Decision::Refuse(reason)
    })
}
