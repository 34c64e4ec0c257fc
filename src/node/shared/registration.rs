//! Registration with the master leader, and detection of copied data directories. All functions block.

use crate::api::{Location, Quarantine};
use crate::clock::Instant;
use crate::cluster::messages::{RegisterReply, RegisterRequest};
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::address;
use crate::node::peers::endpoints::Identification;
use crate::node::{Node, NodeInfo};
use crate::parallel::parallel_map;
use crate::stderr;
use crate::store::identity::{Identity, NodeKind};
use crate::system::random_u64;
use std::sync::LazyLock;
use std::time::Duration;

/// How long a new node waits for a master.
const FIRST_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between attempts, during the first seconds of a wait and afterwards.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(40), Duration::from_millis(200)];
/// A wait is first logged after this long, and then whenever the reason changes, but no more often than this.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(3);
/// The interval at which an unchanged reason is logged.
const MAX_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a starting node waits for a reply from its previous address.
const COPY_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a random ID of this process, which the halves of a server share.
pub fn instance_id() -> u64 {
    // A node that has no source of randomness fails when it opens its directory.
    static ID: LazyLock<u64> = LazyLock::new(|| random_u64().unwrap_or_default());
    *ID
}

/// Paces the attempts of a starting node, and logs what it is waiting for.
pub struct Waiter<'a> {
    node: &'a Node,
    since: Instant,
    logged: (Instant, String),
}

impl Waiter<'_> {
    pub fn new(node: &Node) -> Waiter<'_> {
        Waiter { node, since: Instant::now(), logged: (Instant::now(), String::new()) }
    }

    pub fn elapsed(&self) -> Duration {
        self.since.elapsed()
    }

    /// Sleeps until the next attempt. Fails with `Closed` if the node is stopping.
    pub fn wait(&mut self, reason: &str) -> Result<()> {
        if self.node.is_stopping() {
            return Err(Error::new(ErrorCode::Closed, "this node is stopping"));
        }
        if self.logged.0.elapsed() > if self.logged.1 == reason { MAX_LOG_INTERVAL } else { MIN_LOG_INTERVAL }
        {
            log::warn!("waiting: {reason}");
            self.logged = (Instant::now(), reason.to_owned());
        }
        std::thread::sleep(RETRY_DELAYS[usize::from(self.elapsed() > MIN_LOG_INTERVAL)]);
        Ok(())
    }
}

/// Builds a registration request. The current start count must already have been persisted.
pub fn register_request(node: &Node, run_id: u64, identity: &Identity) -> RegisterRequest {
    RegisterRequest {
        uuid: identity.uuid.clone(),
        run_id,
        instance_id: instance_id(),
        start_count: identity.start_count,
        address: node.address().to_owned(),
        data: node.data_dir(),
        index: identity.index,
        cluster: identity.cluster.clone(),
        location: Location { zone: node.zone.clone(), host: address::host_of(node.address()).to_owned() },
        server_group: node.server_group.clone(),
        newest_version: crate::version::NEWEST_VERSION,
        format: identity.format,
        ..RegisterRequest::default()
    }
}

/// Registers a node that cannot serve without the masters' reply, retrying until a leader responds.
///
/// Fails with `Conflict` if the node is rejected, or with an `Unreachable` error that includes `hint` on timeout. A
/// server never gives up, because it has no data to lose and the operator can remove the obstacle elsewhere.
pub fn register_new(
    node: &Node,
    role: NodeKind,
    configured: &[String],
    request: &RegisterRequest,
    hint: &str,
) -> Result<RegisterReply> {
    use ErrorCode::{BadRequest, Forbidden, MethodNotAllowed, NotFound, Unauthorized};
    let (mut waiter, may_give_up) = (Waiter::new(node), node.server_group.is_none());
    loop {
        let last_error =
            match register(node, role, configured, &node.view().masters, request, ATTEMPT_TIMEOUT) {
                Ok(reply) => {
                    reply.note.iter().for_each(|note| stderr::write(format!("{note}\n")));
                    return Ok(reply);
                }
                Err(error) => error,
            };
        let is_permanent =
            [NotFound, BadRequest, Unauthorized, Forbidden, MethodNotAllowed].contains(&last_error.code());
        if Quarantine::of(&last_error).is_some() {
            return Err(last_error);
        }
        if may_give_up && (is_rejection(&last_error) || is_permanent) {
            // All rejections result in the same exit code.
            return Err(Error::new(ErrorCode::Conflict, last_error.to_string()));
        }
        if may_give_up && waiter.elapsed() > FIRST_REGISTRATION_TIMEOUT {
            let (seconds, masters) = (FIRST_REGISTRATION_TIMEOUT.as_secs(), configured.join(", "));
            let detail =
                format!("cannot register with a master within {seconds} s; tried {masters} ({last_error})");
            return Err(Error::new(ErrorCode::Unreachable, detail).hint(hint));
        }
        waiter.wait(&format!("cannot register with a master: {last_error}"))?;
    }
}

/// Tries the `configured` and then the `cached` masters once each, with `timeout` per attempt.
///
/// Fails with `Conflict` if the node is rejected, and otherwise with the last error. A cached address may
/// belong to another cluster by now, so a cluster mismatch from such an address is not treated as a rejection.
/// Neither is one from a configured address, if another of those belongs to this node's cluster.
pub fn register(
    node: &Node,
    role: NodeKind,
    configured: &[String],
    cached: &[String],
    request: &RegisterRequest,
    timeout: Duration,
) -> Result<RegisterReply> {
    let mut masters = union(configured, cached);
    let mut last_error = Error::new(ErrorCode::Unreachable, "no master address is known");
    let is_own_cluster_up = || {
        let replies =
            parallel_map(configured, |address| node.peers.identify(NodeKind::Master, address, timeout));
        let mut others = replies
            .into_iter()
            .flatten()
            .filter(|reply| reply.info.as_ref().is_none_or(|info| info.uuid != request.uuid));
        others.any(|reply| Some(reply.view.cluster) == request.cluster)
    };
    let mut next = 0;
    while let Some(master) = masters.get(next).cloned() {
        next += 1;
        if master == request.address && (role == NodeKind::Master || node.server_group.is_none()) {
            continue;
        }
        let error = match node.peers.register(role, &master, request, timeout) {
            Ok(reply) if reply.topology.version().0 < request.topology_version.0 => excluded_master_error(),
            Ok(reply) => return Ok(reply),
            Err(error)
                if error.code().is_data_dir_rejected()
                    && (next > configured.len() || is_own_cluster_up()) =>
            {
                Error::new(ErrorCode::Unreachable, error.to_string())
            }
            Err(error) if Quarantine::of(&error).is_some() => return Err(error),
            Err(error) if is_rejection(&error) => {
                return Err(Error::new(ErrorCode::Conflict, error.to_string()));
            }
            Err(error) => error,
        };
        if (error.code().is_misdirected() || matches!(error.code(), ErrorCode::NotFound | ErrorCode::Closed))
            && let Ok(Identification { view, .. }) = node.peers.identify(NodeKind::Master, &master, timeout)
        {
            // The node is a follower, a closed master or a worker, and may know a leader that this node does not.
            masters = union(&masters, &view.masters);
        }
        // Only the leader gives these answers, which say more than those of the other masters.
        if !matches!(last_error.code(), ErrorCode::NotReady | ErrorCode::DiskFull) {
            last_error = error;
        }
    }
    Err(last_error)
}

/// Returns the error for a reply from a master that has been fenced by a recovery.
pub fn excluded_master_error() -> Error {
    Error::new(ErrorCode::StaleMaster, "this master was excluded by master recovery")
}

/// Returns `masters` followed by the addresses in `more` that are not already in `masters`.
pub fn union(masters: &[String], more: &[String]) -> Vec<String> {
    let new = more.iter().filter(|master| !masters.contains(master));
    masters.iter().chain(new).cloned().collect()
}

/// Returns whether `error` is a permanent rejection by the masters.
pub fn is_rejection(error: &Error) -> bool {
    error.code() == ErrorCode::Conflict
        || error.code().is_data_dir_rejected()
        || Quarantine::of(error).is_some()
}

/// Returns whether another process serves the data directory `uuid`, or a copy of it, at `address`.
pub fn is_served_elsewhere(
    node: &Node,
    kind: NodeKind,
    uuid: &str,
    address: &str,
    timeout: Duration,
) -> bool {
    let local = node.info().map(|info| info.instance_id);
    let is_other = |info: NodeInfo| info.uuid == uuid && local != Some(info.instance_id);
    (address != node.address() || kind != node.kind())
        && node.peers.identify(kind, address, timeout).is_ok_and(|reply| reply.info.is_some_and(is_other))
}

/// Fails with `Conflict` if the original of this node's data directory is being served at `address`.
pub fn check_not_a_copy(node: &Node, address: &str) -> Result<()> {
    if !node
        .info()
        .is_some_and(|info| is_served_elsewhere(node, node.kind(), &info.uuid, address, COPY_CHECK_TIMEOUT))
    {
        return Ok(());
    }
    let detail =
        format!("{} is a copy of the data directory of the running node at {address}", node.data_dir());
    Err(Error::new(ErrorCode::Conflict, detail).hint(
        "stop that node if this one should replace it; to test a backup, start servers with --from-cluster, \
         and other nodes in an isolated network",
    ))
}
