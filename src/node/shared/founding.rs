//! How a node with an empty data directory finds its cluster. [`crate::cluster::founding`] decides, and
//! this module asks and answers.
//!
//! Members that are not among the peers make themselves known too: a worker keeps reconnecting to the addresses that it
//! was given, and the handshake says who it is.

use super::Shared;
use super::registration::{Waiter, union};
use crate::clock::Instant;
use crate::cluster::founding::{
    Announcement, Answer, Decision, DirectoryState, decide, errors_in, members, pin_accepts, successor_id,
    wait_for_pinned,
};
use crate::cluster::waiting::{Cause, Wait};
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::address::{host_of, is_loopback};
use crate::parallel::parallel_map;
use crate::rpc::Peer;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// After listening for this long, a node has heard from every worker that wants to reach it. It covers an attempt to
/// connect that was lost while the machine was down.
const LISTENING_TIME: Duration = Duration::from_secs(2);
const LOOPBACK_LISTENING_TIME: Duration = Duration::from_millis(600);
/// The number of times that a worker tries to connect within the listening time.
const ATTEMPTS_WHILE_LISTENING: u32 = 8;
/// For this long, a contact keeps the node from creating a cluster.
const CONTACT_LIFETIME: Duration = Duration::from_secs(5);
/// The number of contacts that are asked for their cluster.
const MAX_ASKED_CONTACTS: usize = 3;
/// How long a node with the wrong list of peers keeps answering, so that the others can report the problem too.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);

/// What a node announces.
pub struct Founding {
    /// Sorted.
    pub peers: Vec<String>,
    pub listening_time: Duration,
    /// `masters` and `is_quiet` are filled in when the state is announced.
    state: Mutex<(DirectoryState, Instant)>,
    /// The addresses of the members that have contacted this node, and when each last did.
    contacts: Mutex<BTreeMap<String, Instant>>,
}

impl Founding {
    /// `host` is the address that the node listens on.
    pub fn new(host: &str, peers: &[String]) -> Founding {
        Founding {
            peers: peers.to_vec(),
            listening_time: if is_loopback(host) { LOOPBACK_LISTENING_TIME } else { LISTENING_TIME },
            state: Mutex::new((DirectoryState::Unknown, Instant::now())),
            contacts: Mutex::default(),
        }
    }

    /// Returns how often a worker tries to reach the addresses that it was given.
    pub fn contact_interval(&self) -> Duration {
        self.listening_time / ATTEMPTS_WHILE_LISTENING
    }

    pub fn set_state(&self, state: DirectoryState) {
        *self.state.lock() = (state, Instant::now());
    }

    /// Announces an empty directory with this `uuid`.
    pub fn set_empty(&self, uuid: String, copy_of: Option<(String, (u64, u64))>) {
        self.set_state(DirectoryState::Empty { uuid, promise: None, is_quiet: false, copy_of });
    }

    pub fn set_cluster(&self, cluster: String, origin: Option<String>) {
        self.set_state(DirectoryState::Member { cluster, masters: Vec::new(), origin });
    }

    pub fn cluster(&self) -> Option<String> {
        match &self.state.lock().0 {
            DirectoryState::Member { cluster, .. } => Some(cluster.clone()),
            DirectoryState::Unknown | DirectoryState::Joining | DirectoryState::Empty { .. } => None,
        }
    }

    /// Records a connection or a heartbeat from `peer`, unless that is no member, or means a name whose IP address has
    /// passed to this node.
    pub fn record_contact(&self, own_address: &str, peer: &Peer) {
        let host = host_of(&peer.recipient);
        let is_meant = peer.recipient == own_address
            || self.peers.contains(&peer.recipient)
            || is_loopback(host)
            || host.parse::<IpAddr>().is_ok();
        if is_meant && let Some(address) = peer.address.clone() {
            self.contacts.lock().insert(address, Instant::now());
        }
    }

    /// Returns a few of the recent contacts.
    pub fn some_contacts(&self) -> Vec<String> {
        self.recent_contacts().into_iter().take(MAX_ASKED_CONTACTS).collect()
    }

    pub fn recent_contacts(&self) -> Vec<String> {
        let mut contacts = self.contacts.lock();
        contacts.retain(|_, at| at.elapsed() < CONTACT_LIFETIME);
        contacts.keys().cloned().collect()
    }
}

/// Returns what this node tells a node that is starting.
pub fn announce(shared: &Shared) -> Announcement {
    let founding = &shared.founding;
    let (mut state, since) = founding.state.lock().clone();
    match &mut state {
        DirectoryState::Unknown | DirectoryState::Joining => {}
        DirectoryState::Empty { is_quiet, .. } => {
            *is_quiet = since.elapsed() > founding.listening_time && founding.recent_contacts().is_empty();
        }
        DirectoryState::Member { masters, origin, .. } => {
            masters.clone_from(&shared.view().masters);
            *origin = origin.take().or_else(|| Some(shared.routes.local_topology().origin.clone()?.cluster));
        }
    }
    Announcement { instance_id: shared.instance_id, peers: founding.peers.clone(), state }
}

/// Asks `addresses` for their announcements. Blocks.
pub fn ask(shared: &Shared, addresses: &[String]) -> Vec<Answer> {
    let answers = parallel_map(addresses, |address| {
        if address == shared.address() {
            Ok(announce(shared))
        } else {
            shared.peers.announcement(address, ANSWER_TIMEOUT)
        }
    });
    addresses.iter().cloned().zip(answers).collect()
}

/// Returns whether `answer` is from this process.
pub fn is_own(shared: &Shared, (_, answer): &Answer) -> bool {
    answer.as_ref().is_ok_and(|announcement| announcement.instance_id == shared.instance_id)
}

/// The clusters that a node may join.
#[derive(Debug, Clone)]
pub enum Wanted {
    Any,
    /// The cluster with this ID, or its [successor](successor_id).
    Cluster(String),
    /// Like `Cluster`, but a successor is created if neither exists.
    SuccessorOf(String),
    /// A copy of the cluster with this ID.
    CopyOf(String),
}

impl Wanted {
    /// Turns the answer of a member of any other cluster into an error.
    fn check(&self, address: &str, announcement: Announcement, peers_option: &str) -> Result<Announcement> {
        let DirectoryState::Member { cluster, origin, .. } = &announcement.state else {
            return Ok(announcement);
        };
        let problem = match self {
            Wanted::Cluster(id) | Wanted::SuccessorOf(id) if !pin_accepts(id, cluster) => {
                format!("belongs to cluster {cluster}")
            }
            Wanted::CopyOf(id) if id == cluster => {
                format!(
                    "belongs to the original; {peers_option} must name the nodes of the copy, and each of \
                     those needs --from-cluster"
                )
            }
            Wanted::CopyOf(id) if origin.as_ref() != Some(id) => format!("belongs to cluster {cluster}"),
            Wanted::Any | Wanted::Cluster(_) | Wanted::SuccessorOf(_) | Wanted::CopyOf(_) => {
                return Ok(announcement);
            }
        };
        Err(Error::new(ErrorCode::WrongCluster, format!("{address} {problem}")))
    }
}

/// The result of [`search`].
pub enum Found {
    /// This node must create the cluster with this ID.
    Nothing(String),
    /// A cluster, the addresses through which to join it, and the answers that revealed it.
    Cluster { cluster: String, masters: Vec<String>, answers: Vec<Answer> },
}

/// Asks until there is a cluster to join or to create. `founders` must agree on a new one, and this node is
/// `own_address` among them. Blocks.
///
/// # Errors
///
/// [`ErrorCode::Usage`] if waiting cannot help, or [`ErrorCode::Closed`] if `waiter` stops.
pub fn search(
    shared: &Shared,
    own_address: &str,
    founders: &[String],
    wanted: &Wanted,
    waiter: &mut Waiter<'_>,
) -> Result<Found> {
    let founding = &shared.founding;
    let mut refused_at = None;
    loop {
        let mut addresses = union(founders, &founding.peers);
        addresses = union(&addresses, &shared.view().masters);
        addresses = union(&addresses, &founding.some_contacts());
        addresses = union(&addresses, &[own_address.to_owned()]);
        let received = ask(shared, &addresses);
        let mut answers = received.clone();
        for (address, answer) in &mut answers {
            *answer = answer.clone().and_then(|announcement| {
                wanted.check(address, announcement, shared.options.mode().peers_option())
            });
        }
        let decision = decide(own_address, founders, &answers);
        if !matches!(decision, Decision::Refuse(_)) {
            refused_at = None;
        }
        let mut wait = match (decision, wanted) {
            (Decision::Join { cluster, masters }, _) => {
                return Ok(Found::Cluster { cluster, masters, answers });
            }
            (_, Wanted::Cluster(id)) if shared.options.cluster_id.as_ref() == Some(id) => {
                wait_for_pinned(id, &received)
            }
            (_, Wanted::Cluster(id)) => Wait::for_peers(
                &format!("this node is waiting for a member of cluster {id}"),
                &errors_in(&answers),
            ),
            (Decision::Wait(_), Wanted::SuccessorOf(id))
                if members(&received).count() > members(&answers).count() =>
            {
                wait_for_pinned(id, &received)
            }
            (Decision::Create(cluster), Wanted::SuccessorOf(lost)) => {
                let cluster = successor_id(lost, &cluster);
                log::info!("creating cluster {cluster} in place of {lost}");
                return Ok(Found::Nothing(cluster));
            }
            (Decision::Create(cluster), _) => {
                log::info!("creating cluster {cluster}");
                return Ok(Found::Nothing(cluster));
            }
            (Decision::Promise(cluster), _) => {
                if let DirectoryState::Empty { promise, .. } = &mut founding.state.lock().0 {
                    *promise = Some(cluster);
                }
                continue;
            }
            (Decision::Refuse(reason), _)
                if refused_at.get_or_insert_with(Instant::now).elapsed() > REFUSAL_DELAY =>
            {
                return Err(Error::new(ErrorCode::Usage, reason));
            }
            (Decision::Refuse(reason), _) => Wait::new(Cause::Options, reason),
            (Decision::Wait(wait), _) => wait,
        };
        if let Wanted::CopyOf(_) = wanted
            && let Some(contact) = founding.some_contacts().first()
        {
            wait = Wait::new(Cause::Options, wait.detail).remedy(format!(
                "{contact} keeps contacting this node: stop it, or restart it with --from-cluster"
            ));
        }
        waiter.wait(wait)?;
    }
}
