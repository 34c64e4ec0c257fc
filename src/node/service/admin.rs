//! Operations on a node or on the cluster, as opposed to data requests.

use super::databases;
use crate::access::{Caller, DatabaseId, Role};
use crate::api::{BackupView, ClusterView, MasterStatus, WorkerReport};
use crate::backoff::Backoff;
use crate::clock::{self, Instant};
use crate::cluster::messages::RecoveryReport;
use crate::cluster::topology::SettingsChange;
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::kv::NotifyFlags;
use crate::kv::dump::export;
use crate::limits::{blocking, pools};
use crate::node::master::requests;
use crate::node::monitoring::{health, metrics};
use crate::node::peers::endpoints::{
    Admin, AdminRequest, AdminResponse, DatabaseRequest, RelayedAdminRequest,
};
use crate::node::shared::{SOFTWARE_VERSION, not_leader_error, starting_error};
use crate::node::storage::bootstrap::read_topology;
use crate::node::storage::{CloseReason, Lifecycle};
use crate::node::supervisor::recover_masters;
use crate::node::worker::{Worker, verify};
use crate::node::{DirectoryInfo, Node, lifecycle};
use crate::replica::Leader;
use crate::router::{DEFAULT_TIMEOUT, no_leader};
use crate::rpc::{CallError, Channel, Endpoint, Json, Method};
use crate::system::random_u64;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;
use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a node that is being closed may take to transfer leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one member may take to start a backup before the next is tried.
const BACKUP_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the masters may take to change a setting for a Redis client, which retries after about two seconds.
const SETTINGS_TIMEOUT: Duration = Duration::from_millis(1200);
const BACKUP_RETRY_DELAY: Duration = Duration::from_millis(100);

/// [`Admin`] for the contents of a backup, which can be large, and must not delay heartbeats.
pub(super) struct BulkAdmin;

impl Endpoint for BulkAdmin {
    const METHOD: Method = Method::Admin;
    const CHANNEL: Channel = Channel::Bulk;
    type Request = Json<RelayedAdminRequest>;
    type Response = AdminResponse;
}

impl AdminRequest {
    fn required_role(&self) -> Role {
        match self {
            AdminRequest::WorkerStatus { .. }
            | AdminRequest::MasterStatus { .. }
            | AdminRequest::Cluster
            | AdminRequest::Health
            | AdminRequest::Metrics
            | AdminRequest::ListDatabases
            | AdminRequest::History { .. } => Role::Monitor,
            AdminRequest::VerificationStatus { .. } => Role::Read,
            _ => Role::Admin,
        }
    }
}

impl Node {
    /// Executes an administrative request on the node at `target`, or on this node if `target` is `None`.
    /// `who` describes the client for the audit trail.
    ///
    /// A backup request waits at most `client_timeout` for a leader, so that the client receives a descriptive
    /// error instead of timing out.
    ///
    /// # Errors
    ///
    /// In addition to the errors of the operation:
    ///
    /// - [`ErrorCode::Forbidden`] if the caller lacks the required role.
    /// - [`ErrorCode::NotFound`] if the cluster has no node at `target`.
    /// - [`ErrorCode::Unreachable`] if that node does not respond, or [`ErrorCode::UnknownOutcome`] if it may
    ///   have made a change.
    pub async fn admin(
        self: &Arc<Self>,
        caller: &Caller,
        who: String,
        target: Option<&str>,
        request: AdminRequest,
        client_timeout: Duration,
    ) -> Result<AdminResponse> {
        caller.check_role(request.required_role())?;
        // The other replies count the keys and the requests of all databases.
        if !matches!(request, AdminRequest::Cluster | AdminRequest::Health) {
            caller.check_database(None)?;
        }
        let administrator = (caller.role == Role::Admin).then_some(who);
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        match (target.filter(|target| *target != self.address()), request) {
            (_, AdminRequest::BeginBackup { group, is_for_client }) => {
                begin_backup_on_leader(self, group, is_for_client, Instant::now() + client_timeout).await
            }
            // Another node would not know what to leave out.
            (_, AdminRequest::Cluster) if !caller.has_all_databases() => {
                let mut document = describe_cluster(self)?;
                document.view.databases.retain(|number, _| caller.databases().contains(*number));
                document.view.migrations.clear();
                document.view.token_database = caller.own_database();
                json(&document)
            }
            (_, AdminRequest::Database(request)) => {
                databases::send_to_leader(self, *request, Instant::now() + client_timeout).await
            }
            (Some(target), request) => relay(self, target, administrator, request, deadline).await,
            (None, request) => execute(self, administrator, request, deadline).await,
        }
    }

    /// Returns the `notify-keyspace-events` of `caller`. The tokens of each database have their own, and all
    /// others share one.
    pub fn notify_flags(&self, caller: &Caller) -> NotifyFlags {
        let view = self.view();
        NotifyFlags(
            caller.own_database().map_or(view.notify_flags, |database| view.policy(database).notify_flags),
        )
    }

    /// Sets the [`Node::notify_flags`] of `caller`. Libraries do this as they start, so the write role suffices.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Forbidden`] if the caller may not write, or [`ErrorCode::NoQuorum`].
    pub async fn set_notifications(self: &Arc<Self>, caller: &Caller, flags: NotifyFlags) -> Result<()> {
        caller.check_role(Role::Write)?;
        self.check_routes()?;
        if let Some(database) = caller.database_id() {
            return self.set_own_notifications(caller, database, flags).await;
        }
        let view = self.view();
        let request = AdminRequest::SetNotifications(flags.0);
        let deadline = Instant::now() + SETTINGS_TIMEOUT;
        let attempts = view.masters.iter().map(|master| relay(self, master, None, request.clone(), deadline));
        let mut replies = attempts.collect::<FuturesUnordered<_>>().filter_map(|reply| ready(reply.ok()));
        let version = match replies.next().await {
            Some(AdminResponse::Json(version)) => serde_json::from_str(&version).unwrap_or_default(),
            _ => {
                // Applications must be able to start while the masters are down.
                if view.notify_flags == flags.0 {
                    return Ok(());
                }
                let error = Error::new(ErrorCode::NoQuorum, "the masters did not confirm the setting");
                return Err(error.hint("retry, or check them with `catstore status`"));
            }
        };
        self.push.spread_settings(version).await;
        Ok(())
    }

    async fn set_own_notifications(
        self: &Arc<Self>,
        caller: &Caller,
        database: DatabaseId,
        flags: NotifyFlags,
    ) -> Result<()> {
        /// Every change goes to the log of the masters and of each group, so a client cannot make them at any rate.
        const MIN_DURATION: Duration = Duration::from_millis(100);
        // Applications repeat the setting whenever they connect, also while the masters are down.
        if self.notify_flags(caller) == flags {
            return Ok(());
        }
        let permit = clock::timeout(DEFAULT_TIMEOUT, pools::SETTINGS.acquire(caller.tenant(), 1)).await;
        let _permit =
            permit.map_err(|_| Error::new(ErrorCode::Overloaded, "too many settings are being changed"))?;
        let request = DatabaseRequest::SetNotifications(database, flags.0);
        let change = databases::send_to_leader(self, request, Instant::now() + DEFAULT_TIMEOUT);
        let (changed, ()) = tokio::join!(change, tokio::time::sleep(MIN_DURATION));
        changed?;
        self.push.spread_settings(self.view().version()).await;
        Ok(())
    }
}

/// Executes a request that another node has authorized and relayed.
pub async fn serve_relayed(
    node: &Arc<Node>,
    relayed: RelayedAdminRequest,
    deadline: Instant,
) -> Result<AdminResponse> {
    execute(node, relayed.administrator, relayed.request, deadline).await
}

pub(super) async fn relay(
    node: &Node,
    target: &str,
    administrator: Option<String>,
    request: AdminRequest,
    deadline: Instant,
) -> Result<AdminResponse> {
    // The call has this node's authority, so it must never go to an address chosen by the client.
    let view = describe_cluster(node)?.view;
    let workers = view.groups.iter().flat_map(|group| &group.members).map(|member| &member.address);
    if !view.masters.iter().chain(workers).any(|address| address == target) {
        let detail = "the cluster has no node at the address in Catstore-Node";
        return Err(Error::new(ErrorCode::NotFound, detail));
    }
    let reads_backup = matches!(request, AdminRequest::ReadBackup { .. } | AdminRequest::Archive(_));
    let is_change = request.required_role() == Role::Admin && !reads_backup;
    let request = Json(RelayedAdminRequest { administrator, request });
    let client = node.shared.peers.client();
    let reply = if reads_backup {
        client.call::<BulkAdmin>(target, &request, deadline).await
    } else {
        client.call::<Admin>(target, &request, deadline).await
    };
    reply.map_err(|error| match error {
        CallError::NoReply(cause) if is_change => {
            let detail = format!("{target} did not reply; the request may have been executed");
            Error::new(ErrorCode::UnknownOutcome, detail).cause(cause)
        }
        error => error.into_error(),
    })
}

async fn execute(
    node: &Arc<Node>,
    administrator: Option<String>,
    request: AdminRequest,
    deadline: Instant,
) -> Result<AdminResponse> {
    match request {
        AdminRequest::WorkerStatus { index } => worker_status(node, administrator, index).await,
        AdminRequest::MasterStatus { reopen } => {
            let is_admin = administrator.is_some();
            let reopener = if reopen { administrator } else { None };
            let mut status = master_status(node, reopener).await?;
            if !is_admin {
                hide_key_names(&mut status);
            }
            pretty_json(&status)
        }
        AdminRequest::Close { index } => close(node, index).await,
        AdminRequest::Cluster => json(&describe_cluster(node)?),
        AdminRequest::Health => {
            health::check(node)?;
            json(&serde_json::json!({
                "ok": true,
                "role": node.options().mode().as_str(),
                "state": node.store_state(),
                "address": node.address(),
                "software_version": SOFTWARE_VERSION,
            }))
        }
        AdminRequest::Metrics => {
            let node = Arc::clone(node);
            blocking(move || metrics::encode(&node).map(AdminResponse::Metrics)).await
        }
        AdminRequest::History { since } => {
            let points = node.activity.history.lock().since(since);
            json(&BTreeMap::from([("points", points)]))
        }
        AdminRequest::StartVerification { index } => {
            json(&verify::start(expect_worker(node, Some(index))?, index)?)
        }
        AdminRequest::VerificationStatus { index } => {
            json(&verify::status(expect_worker(node, Some(index))?, index)?)
        }
        AdminRequest::Promote(request) => {
            json(&requests::promote(&*node.master()?, request, deadline).await?)
        }
        AdminRequest::Recover(request) => {
            let node = Arc::clone(node);
            json(&blocking(move || recover_masters(&node, request.dry_run)).await?)
        }
        AdminRequest::Settings(change) => {
            json(&requests::configure(&*node.master()?, change, deadline).await?)
        }
        AdminRequest::Rebalance(request) => {
            json(&requests::rebalance(&*node.master()?, request, deadline).await?)
        }
        AdminRequest::Drain(request) => json(&requests::drain(&*node.master()?, request, deadline).await?),
        AdminRequest::SetNotifications(flags) => json(
            &requests::change_settings(&*node.master()?, SettingsChange::NotifyFlags(flags), deadline)
                .await?,
        ),
        AdminRequest::FinishRestore => {
            let version =
                requests::change_settings(&*node.master()?, SettingsChange::FinishRestore, deadline).await?;
            node.push.spread_settings(version).await;
            Ok(AdminResponse::NoContent)
        }
        AdminRequest::Database(request) => databases::serve(node, *request, deadline).await,
        AdminRequest::ListDatabases => json(&databases::list_of_master(node)?),
        AdminRequest::SaveDatabases => json(&databases::save(node).await?),
        AdminRequest::AwaitTopology(version) => {
            databases::await_topology(node, version, deadline).await?;
            Ok(AdminResponse::NoContent)
        }
        AdminRequest::Archive(request) => {
            super::archive::serve(node, request).await.map(AdminResponse::Bytes)
        }
        AdminRequest::BeginBackup { group, is_for_client } => {
            begin_backup(node, group, is_for_client, deadline).await
        }
        AdminRequest::ReadBackup { id, position } => {
            let replica = node.replica()?;
            Ok(AdminResponse::Bytes(blocking(move || export::read(&replica, id, &position)).await?.into()))
        }
        AdminRequest::EndBackup { id } => {
            let replica = node.replica()?;
            // Releasing the snapshot can delete files.
            blocking(move || {
                export::end(&replica, id);
                Ok(AdminResponse::NoContent)
            })
            .await
        }
    }
}

#[derive(Serialize)]
struct ClusterDocument {
    #[serde(flatten)]
    view: ClusterView,
    #[serde(flatten)]
    info: Option<DirectoryInfo>,
}

fn describe_cluster(node: &Node) -> Result<ClusterDocument> {
    let Err(error) = node.check_routes() else {
        return Ok(ClusterDocument { view: node.current_view(), info: node.info().cloned() });
    };
    // The worker of a server may be waiting for a command that its master has to serve.
    let master = node.roles.master().ok_or(error)?;
    master.check_started().map_err(|error| node.shared.explain(error))?;
    Ok(ClusterDocument { view: master.view(), info: master.store.info().cloned() })
}

#[derive(Serialize)]
struct WorkerDocument {
    #[serde(flatten)]
    report: WorkerReport,
    error: Option<String>,
    masters: Vec<String>,
    heartbeat: serde_json::Value,
}

async fn worker_status(
    node: &Arc<Node>,
    administrator: Option<String>,
    index: Option<u32>,
) -> Result<AdminResponse> {
    let worker = expect_worker(node, index)?;
    worker.assignment().ok_or_else(|| node.starting_error())?;
    let is_admin = administrator.is_some();
    if let Some(who) = administrator {
        let worker = Arc::clone(worker);
        reopen(worker.store.clone(), who, move || worker.heartbeat.wake()).await?;
    }
    let mut report = worker.report(&node.router);
    if !is_admin {
        hide_examples(&mut report.whole_uses);
    }
    pretty_json(&WorkerDocument {
        report,
        error: health::check(node).err().map(|error| error.to_string()),
        masters: worker.configured_masters(),
        heartbeat: worker.heartbeat.describe(),
    })
}

/// Removes the examples of how database 0 is used, because a monitor token may read the status.
fn hide_key_names(status: &mut MasterStatus) {
    for report in status.workers.iter_mut().filter_map(|worker| worker.report.as_mut()) {
        hide_examples(&mut report.whole_uses);
    }
    for database in &mut status.databases {
        hide_examples(&mut database.whole_uses);
    }
}

pub(super) fn hide_examples(examples: &mut Vec<String>) {
    examples.truncate(1);
    examples.fill("commands on several keys".to_owned());
}

async fn master_status(node: &Arc<Node>, administrator: Option<String>) -> Result<MasterStatus> {
    let master = node.master()?;
    master.check_started().map_err(|error| node.shared.explain(error))?;
    if let Some(who) = administrator {
        let master = Arc::clone(&master);
        reopen(master.store.clone(), who, move || {
            master.restart_warm_up();
            master.refresh();
        })
        .await?;
    }
    Ok(node.cluster_status(&master))
}

/// Reopens a closed store for the administrator `who`, and then calls `resume`. A store that is starting or
/// has failed is not an error, so that the node can still describe itself.
async fn reopen(
    store: Arc<dyn Lifecycle>,
    who: String,
    resume: impl FnOnce() + Send + 'static,
) -> Result<()> {
    blocking(move || {
        match store.open() {
            Ok(true) => {
                crate::telemetry::audit::record(who, format_args!("reopened this {}", store.kind().as_str()));
                resume();
            }
            Ok(false) => {}
            Err(error) if matches!(error.code(), ErrorCode::Closed | ErrorCode::DataDirInUse) => {
                return Err(error);
            }
            Err(error) => log::debug!("cannot reopen the store: {error}"),
        }
        Ok(())
    })
    .await
}

async fn close(node: &Arc<Node>, index: Option<u32>) -> Result<AdminResponse> {
    let store: Arc<dyn Lifecycle> = match (index, node.roles.master()) {
        (Some(_), _) => expect_worker(node, index)?.store.clone(),
        (None, Some(master)) => master.store.clone(),
        (None, None) => {
            let detail = "/close without an index closes a master, but this node is a worker";
            return Err(Error::new(ErrorCode::BadRequest, detail).hint("close a worker with /close/IDX"));
        }
    };
    let message = match index {
        Some(index) => format!("worker {index} is closed; request /worker/{index} to reopen it"),
        None => "the master is closed; request /master to reopen it".to_owned(),
    };
    let node = Arc::clone(node);
    blocking(move || {
        lifecycle::transfer_leadership(&node, &*store, TRANSFER_TIMEOUT);
        store.close(CloseReason::Request)?;
        log::info!("{message}");
        if let Some(worker) = node.as_worker() {
            worker.heartbeat.wake();
        }
        Ok(AdminResponse::Text(message))
    })
    .await
}

/// Starts a backup on the leader of `group`, trying its members until `deadline`.
async fn begin_backup_on_leader(
    node: &Arc<Node>,
    group: u32,
    is_for_client: bool,
    deadline: Instant,
) -> Result<AdminResponse> {
    node.check_routes()?;
    if node.view().group(group).is_none_or(|group| group.members.is_empty()) {
        return Err(Error::new(ErrorCode::Moved, format!("group {group} has no known members"))
            .hint("refresh your routes from /cluster"));
    }
    let request = Json(RelayedAdminRequest {
        administrator: None,
        request: AdminRequest::BeginBackup { group, is_for_client },
    });
    let is_final = |error: &Error| {
        matches!(error.code(), ErrorCode::Overloaded | ErrorCode::Migrating)
            || error.code().retry_advice() == RetryAdvice::Never
    };
    for delay in Backoff::up_to(BACKUP_RETRY_DELAY).within(deadline.remaining()) {
        match begin_backup(node, group, is_for_client, deadline).await {
            Err(error) if !is_final(&error) => {}
            result => return result,
        }
        for peer in node.router.members_by_preference(group) {
            let attempt_deadline = deadline.min(Instant::now() + BACKUP_ATTEMPT_TIMEOUT);
            match node.shared.peers.client().call::<Admin>(&peer.address, &request, attempt_deadline).await {
                Ok(response) => return Ok(response),
                Err(CallError::Remote(error)) if is_final(&error) => return Err(error),
                Err(_) => {}
            }
        }
        tokio::time::sleep(delay).await;
    }
    Err(no_leader(group))
}

/// Starts a backup on this node. Fails with `NotLeader` unless it is the leader of `group`.
async fn begin_backup(
    node: &Node,
    group: u32,
    is_for_client: bool,
    deadline: Instant,
) -> Result<AdminResponse> {
    let replica = node.replica().map_err(|_| not_leader_error())?;
    if node.group() != Some(group) || replica.leader() != Leader::Local {
        return Err(not_leader_error());
    }
    let snapshot = replica.confirmed_snapshot(deadline).await?;
    let id = random_u64()?;
    let view = blocking(move || export::begin(&replica, &snapshot, id, is_for_client)).await?;
    json(&BackupView { node: node.address().to_owned(), ..view })
}

/// Returns the report that this worker contributes to master recovery. Does not reopen a closed store.
pub fn recovery_report(node: &Node) -> Result<RecoveryReport> {
    let worker = expect_worker(node, None)?;
    worker.assignment().ok_or_else(starting_error)?;
    let topology = node.info().and_then(|info| read_topology(&info.data)).ok_or_else(starting_error)?;
    let run_id = worker.store.run_id.load(Ordering::Relaxed);
    Ok(RecoveryReport { report: worker.report(&node.router), run_id, topology })
}

/// Returns this node as a worker. Fails if it is a master, or if `index` names a different worker.
fn expect_worker(node: &Node, index: Option<u32>) -> Result<&Arc<Worker>> {
    let (actual, index) = match (node.as_worker(), index) {
        (Some(worker), None) => return Ok(worker),
        (Some(worker), Some(index)) => match worker.index().ok_or_else(|| node.starting_error())? {
            actual if actual == index => return Ok(worker),
            actual => (format!("worker {actual}"), index),
        },
        (None, Some(index)) => ("a master".to_owned(), index),
        (None, None) => {
            let detail = "this node is a master, but /worker is served only by workers";
            return Err(Error::new(ErrorCode::NotFound, detail).hint("/master lists the workers"));
        }
    };
    let error = Error::new(ErrorCode::Conflict, format!("this is {actual}, not worker {index}"));
    Err(match node.view().worker(index) {
        Some((_, member)) => error.hint(format!("worker {index} is at {}", node.shared.url(&member.address))),
        None => error.hint(format!("worker {index} is unknown; /cluster lists the workers")),
    })
}

pub(super) fn json(document: &impl Serialize) -> Result<AdminResponse> {
    serde_json::to_string(document).map(AdminResponse::Json).map_err(encoding_error)
}

fn pretty_json(document: &impl Serialize) -> Result<AdminResponse> {
    serde_json::to_string_pretty(document).map(AdminResponse::PrettyJson).map_err(encoding_error)
}

fn encoding_error(error: serde_json::Error) -> Error {
    Error::new(ErrorCode::Internal, "cannot encode the response as JSON").cause(error)
}
