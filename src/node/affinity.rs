//! Chooses one master for each Redis client that connects to several members of a group.
//!
//! StackExchange.Redis writes only to a node that calls itself a master, so any node must do that if it is
//! the only one that the client knows. But the client takes turns between several masters, which loses the
//! order of its commands. It sends the same random ID in the handshake of each connection, so the members can
//! tell these cases apart.
//!
//! One connection of a client *claims* the role, with Burns's one-bit algorithm for mutual exclusion. The
//! others are *spares*, which see a replica. A claim outlasts changes of leader. The client looks for a
//! master only when it connects, so its connections are closed whenever it does not have exactly one.

use super::peers::endpoints::{ClaimState, Claims, ClientId};
use super::{Node, spawn_thread};
use crate::activity::clients::Connected;
use crate::api::MemberView;
use crate::clock::{Instant, timeout};
use crate::error::Result;
use crate::rpc::block_on;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// How long a follower lets the leader go first, which saves the client a hop.
const HEAD_START: Duration = Duration::from_millis(50);
/// How long an unhealthy node waits to recover, and lets the others go first. Clients wait 5 s for a handshake.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// After this long, the client has given up.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Keeps a request within the limit of its channel.
const CLIENTS_PER_REQUEST: usize = 1 << 16;
/// A claim yields to a second connection after this many idle seconds. Behind a load balancer, the client may
/// have abandoned its first connection without the node's noticing.
const MAX_IDLE_SECONDS: u64 = 3;
/// The same for a client with several addresses. It sends a command at least once a minute.
const MAX_IDLE_SECONDS_WITH_SPARES: u64 = 180;
/// A client has several addresses if it has a second connection this soon after it has opened the first.
const SPARES_WITHIN: Duration = Duration::from_secs(3);

/// Limits concurrent claims, whose calls share a channel with the heartbeats.
static CANDIDATES: Semaphore = Semaphore::const_new(1024);

struct Claim {
    connection: Arc<Connected>,
    state: ClaimState,
    since: Instant,
    has_spares: bool,
}

/// The claims and spares of one node.
#[derive(Default)]
pub(super) struct Table {
    claims: HashMap<ClientId, Claim>,
    /// Every connection that has its role, by connection ID.
    settled: HashMap<i64, (ClientId, Arc<Connected>)>,
}

impl Table {
    /// Returns this node's claim to a client that has another connection.
    pub(super) fn contest(&mut self, client: &ClientId) -> Option<ClaimState> {
        let claim = self.claims.get_mut(client)?;
        let max_idle = if claim.has_spares { MAX_IDLE_SECONDS_WITH_SPARES } else { MAX_IDLE_SECONDS };
        if claim.state == ClaimState::Master && claim.connection.idle_seconds() >= max_idle {
            (claim.connection.abort)();
            self.claims.remove(client);
            return None;
        }
        claim.has_spares |= claim.since.elapsed() < SPARES_WITHIN;
        Some(claim.state)
    }

    fn is_claimed_by(&self, client: &ClientId, connection: i64) -> bool {
        self.claims.get(client).is_some_and(|claim| claim.connection.id == connection)
    }

    fn withdraw(&mut self, client: &ClientId, connection: i64) {
        if self.is_claimed_by(client, connection) {
            self.claims.remove(client);
        }
    }
}

/// The role of a connection, which it gives up when this is dropped.
pub struct Affinity {
    table: Arc<Mutex<Table>>,
    client: ClientId,
    connection: i64,
    /// For a spare, the address of the client's master.
    pub master: Option<String>,
}

impl Drop for Affinity {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        table.withdraw(&self.client, self.connection);
        table.settled.remove(&self.connection);
    }
}

impl Node {
    /// Decides whether `connection` is the one on which `client` sees a master. Returns `None` if this node
    /// is still starting, is cut off, or cannot decide in time.
    pub async fn choose_master(&self, client: ClientId, connection: &Arc<Connected>) -> Option<Affinity> {
        let deadline = Instant::now() + HEALTH_TIMEOUT;
        while self.check_serving().is_err() && Instant::now() < deadline {
            sleep(RETRY_INTERVAL).await;
        }
        if self.is_cut_off() || self.check_routes().is_err() || self.is_worker() && self.group().is_none() {
            return None;
        }
        if self.is_worker() && !self.stats().raft.is_leader() {
            sleep(HEAD_START).await;
        }
        let mut affinity =
            Affinity { table: Arc::clone(&self.affinities), client, connection: connection.id, master: None };
        affinity.master = timeout(CLAIM_TIMEOUT, claim(self, client, connection)).await.ok()?;
        let mut table = self.affinities.lock();
        match affinity.master {
            Some(_) => table.withdraw(&client, connection.id),
            None => drop(table.claims.entry(client).and_modify(|claim| claim.state = ClaimState::Master)),
        }
        table.settled.insert(connection.id, (client, Arc::clone(connection)));
        Some(affinity)
    }
}

/// Makes `connection` a candidate, and returns the address of the node that it loses to. A member that does
/// not answer is assumed to have no claim, because the client may know no other node.
async fn claim(node: &Node, client: ClientId, connection: &Arc<Connected>) -> Option<String> {
    let _permit = CANDIDATES.acquire().await;
    {
        let mut table = node.affinities.lock();
        if table.contest(&client).is_some() {
            return Some(node.address().to_owned());
        }
        let claim = Claim {
            connection: Arc::clone(connection),
            state: ClaimState::Candidate,
            since: Instant::now(),
            has_spares: false,
        };
        table.claims.insert(client, claim);
    }
    loop {
        let mut has_rival = false;
        for (member, claims) in ask_group(node, vec![client]).await {
            match claims.and_then(|claims| claims[0]) {
                None => {}
                // It yields, unless it had asked before this node became a candidate.
                Some(ClaimState::Candidate) if Some(member.index) > node.index() => has_rival = true,
                Some(_) => return Some(member.address),
            }
        }
        if !has_rival {
            return None;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Asks the other members that are not down for their claims. An answer has one element for each of `clients`.
async fn ask_group(
    node: &Node,
    clients: Vec<ClientId>,
) -> Vec<(MemberView, Option<Vec<Option<ClaimState>>>)> {
    let group = node.current_view().groups.into_iter().filter(|group| Some(group.group) == node.group());
    let members = group.flat_map(|group| group.members.into_iter().chain(group.drained));
    let others = members.filter(|member| Some(member.index) != node.index() && member.alive != Some(false));
    let deadline = Instant::now() + PEER_TIMEOUT;
    join_all(others.map(async |member| {
        let claims = node.shared.peers.client().call::<Claims>(&member.address, &clients, deadline).await;
        (member, claims.ok().filter(|claims| claims.len() == clients.len()))
    }))
    .await
}

/// Closes a spare whose client has no master, and a master whose client has another.
fn check(node: &Node, connections: &[(ClientId, Arc<Connected>)]) {
    let answers = block_on(ask_group(node, connections.iter().map(|(client, _)| *client).collect()));
    // A member that only this node cannot reach still has its claims.
    let knows_all = node.check_health().is_ok()
        && answers.iter().all(|(member, claims)| claims.is_some() || member.alive.is_none());
    for (position, (client, connection)) in connections.iter().enumerate() {
        let mut elsewhere = answers.iter().filter_map(|(_, claims)| claims.as_ref()?[position]);
        let mut table = node.affinities.lock();
        let is_wrong = if table.is_claimed_by(client, connection.id) {
            elsewhere.any(|state| state == ClaimState::Master)
        } else {
            knows_all && elsewhere.next().is_none() && table.contest(client).is_none()
        };
        if is_wrong {
            (connection.abort)();
        }
    }
}

/// Starts the thread that checks the roles until the node stops.
pub(super) fn start_checks(node: &Arc<Node>) -> Result<()> {
    let node = Arc::clone(node);
    let run = move || {
        while !node.is_stopping() {
            let settled: Vec<_> = node.affinities.lock().settled.values().cloned().collect();
            for connections in settled.chunks(CLIENTS_PER_REQUEST) {
                check(&node, connections);
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    };
    spawn_thread("affinity", run).map(drop)
}
