//! Registration with the master leader, and detection of copied data directories. All functions block.

use super::Shared;
use crate::api::{Location, NodeKind, Quarantine};
use crate::clock::Instant;
use crate::cluster::messages::{RegisterReply, RegisterRequest};
use crate::cluster::waiting::{Cause, Wait, is_refusal};
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::address;
use crate::node::peers::endpoints::Identification;
use crate::parallel::parallel_map;
use crate::store::data_dir::DataDir;
use crate::telemetry::stderr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a new node waits for a master.
const FIRST_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
// Otherwise a new node would give up after one attempt at a silent master.
const _: () = assert!(FIRST_REGISTRATION_TIMEOUT.as_millis() > ATTEMPT_TIMEOUT.as_millis());
/// The delay between attempts, during the first seconds of a wait and afterwards.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(40), Duration::from_millis(200)];
/// A wait is first logged after this long, and then whenever the reason changes, but no more often than this.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(3);
/// The interval at which an unchanged reason is logged.
const MAX_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a starting node waits for a reply from its previous address.
const COPY_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Paces the attempts of a starting node, and tells the log and the clients what it is waiting for.
pub struct Waiter<'a> {
    shared: &'a Shared,
    is_canceled: Option<&'a AtomicBool>,
    since: Instant,
    logged: (Instant, String),
}

impl<'a> Waiter<'a> {
    pub fn new(shared: &'a Shared) -> Waiter<'a> {
        Waiter { shared, is_canceled: None, since: Instant::now(), logged: (Instant::now(), String::new()) }
    }

    /// Makes the waiter stop when `flag` is set, as it does when the node stops.
    pub fn canceled_by(mut self, flag: &'a AtomicBool) -> Waiter<'a> {
        self.is_canceled = Some(flag);
        self
    }

    pub fn elapsed(&self) -> Duration {
        self.since.elapsed()
    }

    /// Makes `wait` the reason that clients are given, until there is another or the waiter is dropped.
    pub fn announce(&self, wait: Wait) {
        self.shared.waits.lock().insert(std::thread::current().id(), wait);
    }

    /// Sleeps until the next attempt. Fails with `Closed` if the node is stopping.
    pub fn wait(&mut self, wait: Wait) -> Result<()> {
        if self.shared.is_stopping() || self.is_canceled.is_some_and(|flag| flag.load(Ordering::Relaxed)) {
            return Err(Error::new(ErrorCode::Closed, "this node is stopping"));
        }
        let reason = wait.error().to_string();
        self.announce(wait);
        if self.logged.0.elapsed() > if self.logged.1 == reason { MAX_LOG_INTERVAL } else { MIN_LOG_INTERVAL }
        {
            log::warn!("waiting: {reason}");
            self.logged = (Instant::now(), reason);
        }
        std::thread::sleep(RETRY_DELAYS[usize::from(self.elapsed() > MIN_LOG_INTERVAL)]);
        Ok(())
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.shared.waits.lock().remove(&std::thread::current().id());
    }
}

/// Builds a registration request. The current start count must already have been persisted.
pub fn register_request(shared: &Shared, run_id: u64, dir: &DataDir) -> RegisterRequest {
    let identity = dir.identity();
    RegisterRequest {
        uuid: identity.uuid.clone(),
        run_id,
        instance_id: shared.instance_id,
        start_count: identity.start_count,
        address: shared.address().to_owned(),
        data: dir.path().display().to_string(),
        index: identity.index,
        cluster: identity.cluster.clone(),
        location: Location {
            zone: shared.options.zone.clone(),
            host: address::host_of(shared.address()).to_owned(),
        },
        server_group: shared.options.server_group.clone(),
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
    shared: &Shared,
    role: NodeKind,
    configured: &[String],
    request: &RegisterRequest,
    hint: &str,
) -> Result<RegisterReply> {
    use ErrorCode::{BadRequest, Forbidden, MethodNotAllowed, NotFound, Unauthorized};
    let mut waiter = Waiter::new(shared);
    let may_give_up = !shared.is_server();
    loop {
        let last_error =
            match register(shared, role, configured, &shared.view().masters, request, ATTEMPT_TIMEOUT) {
                Ok(reply) => {
                    if let Some(note) = &reply.note {
                        stderr::write(format!("{note}\n"));
                    }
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
            let seconds = FIRST_REGISTRATION_TIMEOUT.as_secs();
            let masters = configured.join(", ");
            let detail =
                format!("cannot register with a master within {seconds} s; tried {masters} ({last_error})");
            return Err(Error::new(ErrorCode::Unreachable, detail).hint(hint));
        }
        let wait = if is_refusal(&last_error) || last_error.code() == ErrorCode::Unreachable {
            Wait::for_peers("this node must register with a master", &[&last_error])
        } else {
            Wait::new(Cause::Admission, format!("this node is waiting to join its cluster: {last_error}"))
        };
        waiter.wait(wait)?;
    }
}

/// Tries the `configured` and then the `cached` masters once each, with `timeout` per attempt.
///
/// Fails with `Conflict` if the node is rejected, and otherwise with the last error. A cached address may
/// belong to another cluster by now, so a cluster mismatch from such an address is not treated as a rejection.
/// Neither is one from a configured address, if another of those belongs to this node's cluster.
pub fn register(
    shared: &Shared,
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
            parallel_map(configured, |address| shared.peers.identify(NodeKind::Master, address, timeout));
        let mut others = replies
            .into_iter()
            .flatten()
            .filter(|reply| reply.info.as_ref().is_none_or(|info| info.uuid != request.uuid));
        others.any(|reply| Some(reply.view.cluster) == request.cluster)
    };
    let mut next = 0;
    while let Some(master) = masters.get(next).cloned() {
        next += 1;
        if master == request.address && (role == NodeKind::Master || !shared.is_server()) {
            continue;
        }
        let error = match shared.peers.register(role, &master, request, timeout) {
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
            && let Ok(Identification { view, .. }) = shared.peers.identify(NodeKind::Master, &master, timeout)
        {
            // The node is a follower, a closed master or a worker, and may know a leader that this node does not.
            masters = union(&masters, &view.masters);
        }
        // That a worker is no master says nothing about the masters that it has named.
        if error.code() == ErrorCode::NotFound && masters.len() > 1 {
            continue;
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

/// Returns whether a process other than `instance_id` serves the data directory `uuid`, or a copy of it, at `address`.
pub fn is_served_elsewhere(
    shared: &Shared,
    kind: NodeKind,
    uuid: &str,
    instance_id: u64,
    address: &str,
    timeout: Duration,
) -> bool {
    let Ok(Identification { info: Some(info), .. }) = shared.peers.identify(kind, address, timeout) else {
        return false;
    };
    info.uuid == uuid && info.instance_id != instance_id
}

/// Fails with `Conflict` if the original of this node's data directory `uuid` is being served at `address`.
pub fn check_not_a_copy(shared: &Shared, kind: NodeKind, uuid: &str, address: &str) -> Result<()> {
    if address == shared.address()
        || !is_served_elsewhere(shared, kind, uuid, shared.instance_id, address, COPY_CHECK_TIMEOUT)
    {
        return Ok(());
    }
    let detail = format!(
        "{} is a copy of the data directory of the running node at {address}",
        shared.options.data_of(kind).display()
    );
    Err(Error::new(ErrorCode::Conflict, detail).hint(
        "stop that node if this one should replace it; to test a backup, start every node with --from-cluster",
    ))
}
