//! Administrative operations: status, opening and closing nodes, verification, topology changes and backups.

use crate::api::{
    BackupView, ClusterSettings, ClusterView, DrainReply, DrainRequest, MasterStatus, NodeState, Plan,
    PromoteReply, PromoteRequest, RebalanceRequest, RecoverRequest, SlowLog, Top, Verification, WorkerReport,
};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result};
use crate::http::{NodeRequest, NodeResponse, encode_json};
use crate::parallel::parallel_map;
use crate::retry::MAX_ATTEMPT_TIMEOUT;
use crate::routes::{METADATA_TIMEOUT, Target};
use crate::{Client, MAX_TIMEOUT, parse_address};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};
use ureq::http::Method;

/// Delay before retrying a failed read of a backup.
const BACKUP_RETRY_DELAY: Duration = Duration::from_millis(200);

fn archive_request(body: &[u8]) -> NodeRequest<'_> {
    NodeRequest::idempotent(Method::POST, "/admin/archive".to_owned()).body("application/octet-stream", body)
}

#[doc(hidden)]
impl Client {
    /// Refreshes and returns the cluster topology, querying the masters first.
    ///
    /// If no node responds, this returns the [cached topology](Client::cached_view) instead of an error.
    pub fn cluster(&self) -> Result<ClusterView> {
        let _ = self.refresh_routes(Instant::now() + self.timeout / 3);
        Ok((*self.cached_view()).clone())
    }

    /// Queries the masters at `addresses` concurrently and returns their status in the same order.
    ///
    /// # Errors
    ///
    /// An entry is [`ErrorCode::Closed`] if that master is closed, or [`ErrorCode::Unreachable`] if it does
    /// not respond.
    pub fn master_statuses(&self, addresses: &[String]) -> Vec<Result<MasterStatus>> {
        parallel_map(addresses, |address| {
            let status: MasterStatus =
                parse_json(self.query_node(address, Method::GET, "/master?reopen=false")?)?;
            match status.state {
                NodeState::Closed => {
                    Err(Error::new(ErrorCode::Closed, format!("the master at {address} is closed"))
                        .hint(format!("reopen it with `catstore open --master {address}`")))
                }
                NodeState::Failed => {
                    Err(Error::new(ErrorCode::StorageFailure, format!("the master at {address} has failed"))
                        .hint("check its log"))
                }
                _ => Ok(status),
            }
        })
    }

    /// Returns the status that worker `index` reports for itself.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::NotFound`] if the worker does not exist.
    /// - [`ErrorCode::Closed`] if the worker is closed.
    pub fn worker_report(&self, index: u32) -> Result<WorkerReport> {
        let address = self.worker_address(index)?;
        // `GET /worker` would reopen a closed worker, so `/health` is checked first.
        match self.query_node(&address, Method::GET, "/health") {
            // A worker at its connection limit still reports its status.
            Err(error) if error.code() != ErrorCode::Overloaded => Err(error),
            _ => parse_json(self.query_node(&address, Method::GET, "/worker")?),
        }
    }

    /// Returns up to `limit` of the slowest recent requests of all nodes.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::BadRequest`] unless `limit` is between 1 and 1,000, or [`ErrorCode::Unreachable`].
    pub fn slow_log(&self, limit: usize) -> Result<SlowLog> {
        let request = NodeRequest::idempotent(Method::GET, format!("/slowlog?limit={limit}"));
        self.execute(Target::Any, &request, NodeResponse::json)
    }

    /// Returns the busiest commands, keys and clients of the cluster.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Unreachable`] if no node responds.
    pub fn top(&self) -> Result<Top> {
        self.execute(Target::Any, &NodeRequest::idempotent(Method::GET, "/top"), NodeResponse::json)
    }

    /// Closes the store of worker `index`. The process keeps running.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::NotFound`] if the worker does not exist.
    /// - [`ErrorCode::UnknownOutcome`] if the response was lost. The request is not retried.
    pub fn close_worker(&self, index: u32) -> Result<()> {
        self.send_control(&self.worker_address(index)?, &format!("/close/{index}"))
    }

    /// Reopens the store of worker `index`.
    ///
    /// # Errors
    ///
    /// See [`Client::close_worker`].
    pub fn open_worker(&self, index: u32) -> Result<()> {
        self.send_control(&self.worker_address(index)?, &format!("/worker/{index}"))
    }

    /// Closes the master at `address`. Reads and writes are not affected, and topology changes continue if
    /// the remaining masters have a quorum.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::Usage`] if `address` is invalid.
    /// - [`ErrorCode::UnknownOutcome`] if the response was lost. The request is not retried.
    pub fn close_master(&self, address: &str) -> Result<()> {
        self.send_control(address, "/close")
    }

    /// Reopens the master at `address`.
    ///
    /// # Errors
    ///
    /// See [`Client::close_master`].
    pub fn open_master(&self, address: &str) -> Result<()> {
        self.send_control(address, "/master")
    }

    /// Starts verifying all data on worker `index` and returns the progress.
    ///
    /// If a verification is already running, or has finished but its result has not been fetched yet, its status
    /// is returned and no new verification is started. The request is sent once, with a short timeout, and is
    /// safe to repeat.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::NotFound`] if the worker does not exist.
    /// - [`ErrorCode::Closed`] if the worker is closed.
    pub fn start_verification(&self, index: u32) -> Result<Verification> {
        parse_json(self.query_node(
            &self.worker_address(index)?,
            Method::POST,
            &format!("/verify/{index}"),
        )?)
    }

    /// Returns the progress or result of the latest verification on worker `index`. The request is sent once,
    /// with a short timeout.
    ///
    /// # Errors
    ///
    /// As for [`Client::start_verification`]. Also returns [`ErrorCode::NotFound`] if no verification has run
    /// since the worker was opened.
    pub fn verification_status(&self, index: u32) -> Result<Verification> {
        parse_json(self.query_node(&self.worker_address(index)?, Method::GET, &format!("/verify/{index}"))?)
    }

    /// Deletes every key in `group` and returns the number of keys deleted.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::UnknownOutcome`] if the group may or may not have been cleared.
    pub fn clear_group(&self, group: u32) -> Result<u64> {
        let request = NodeRequest::write(Method::POST, format!("/clear/{group}"), &[]);
        let cleared: serde_json::Value =
            self.execute_write(Target::Group(group), request, NodeResponse::json)?;
        Ok(cleared["cleared"].as_u64().unwrap_or_default())
    }

    /// Deletes every key of the [database](Client::database) that this client uses.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::UnknownOutcome`] if the keys may or may not have been deleted.
    pub fn clear_database(&self) -> Result<()> {
        let request = NodeRequest::write(Method::POST, format!("/flush?db={}", self.database_number()), &[]);
        self.execute(Target::Any, &request, NodeResponse::bytes).map(drop)
    }

    /// Recovers a group that has permanently lost its quorum, using the replica on worker `index`.
    ///
    /// Unless `accept_data_loss` is set, this is a dry run that reports what could be lost, or why the
    /// promotion would be rejected. The request is idempotent.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::NotFound`] if the worker does not exist.
    /// - [`ErrorCode::Conflict`] if the group can recover without data loss, or another replica is more up to
    ///   date.
    /// - [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn promote(&self, index: u32, accept_data_loss: bool) -> Result<PromoteReply> {
        let request = PromoteRequest { index, accept_data_loss };
        self.change_topology("/admin/promote", &request, !accept_data_loss)
    }

    /// Rebuilds the topology on the server of worker `index`, and fences all other masters. Returns the findings, one
    /// line each.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if the masters have a quorum, or the reports of the workers are inconsistent.
    pub fn recover_masters(&self, index: u32, request: RecoverRequest) -> Result<Vec<String>> {
        let json = encode_json(&request)?;
        let request = NodeRequest::write(Method::POST, "/admin/recover", &[]).body("application/json", &json);
        let sent = self.send_to_node(&self.worker_address(index)?, &request, MAX_ATTEMPT_TIMEOUT);
        parse_json(sent.map_err(|failure| failure.error)?)
    }

    /// Starts migrating slots so that every group owns its share, and returns the plan. A dry run only
    /// returns the plan. The request is idempotent.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn rebalance(&self, request: RebalanceRequest) -> Result<Plan> {
        self.change_topology("/admin/rebalance", &request, request.dry_run)
    }

    /// Changes the settings that `change` names, and returns all of them. The request is idempotent.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn change_settings(&self, change: ClusterSettings) -> Result<ClusterSettings> {
        self.change_topology("/admin/settings", &change, change == ClusterSettings::default())
    }

    /// Removes a worker from its group, or migrates all slots away from a group and then removes the group.
    /// Repeating the request reports its progress.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::NotFound`] if the worker does not exist.
    /// - [`ErrorCode::Conflict`] if the worker or group cannot be removed safely.
    /// - [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn drain(&self, request: DrainRequest) -> Result<DrainReply> {
        self.change_topology("/admin/drain", &request, request.dry_run)
    }

    /// Sends a topology change to the leader of the masters. A dry run does not count as a write.
    fn change_topology<T: DeserializeOwned>(
        &self,
        path: &str,
        change: &impl Serialize,
        dry_run: bool,
    ) -> Result<T> {
        let json = encode_json(change)?;
        let definitive_errors = &[ErrorCode::NotFound, ErrorCode::Conflict];
        let request =
            NodeRequest::write(Method::POST, path, definitive_errors).body("application/json", &json);
        let request = NodeRequest { is_write: !dry_run, is_idempotent: true, ..request };
        self.ask_masters(&request)
    }

    pub(crate) fn ask_masters<T: DeserializeOwned>(&self, request: &NodeRequest<'_>) -> Result<T> {
        self.execute(Target::Masters, request, NodeResponse::json).map_err(|error| match error.code() {
            // A master that is starting says what it waits for.
            ErrorCode::Starting => error,
            code if code.is_misdirected() || code.is_unavailable() || code == ErrorCode::Unreachable => {
                Error::new(ErrorCode::NoQuorum, error.detail())
                    .outcome(error.stated_outcome())
                    .hint("a majority of the masters must be running; check `catstore status`")
            }
            _ => error,
        })
    }

    /// Takes a snapshot of `group` on its leader. Read it with [`Client::read_backup`] and release it with
    /// [`Client::end_backup`].
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Migrating`] if a slot migration is still blocking the snapshot when the timeout
    /// expires.
    pub fn begin_backup(&self, group: u32) -> Result<BackupView> {
        let request = NodeRequest::idempotent(Method::POST, format!("/admin/backups?group={group}"));
        self.execute(Target::Group(group), &request, NodeResponse::json)
    }

    /// Returns the part of a backup that follows `position`. Both use the binary encoding of messages between nodes,
    /// which is not a stable interface.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::NotFound`] if the node has released the snapshot.
    /// - [`ErrorCode::ValueUnrecoverable`] if a value is corrupt and no replica has an intact copy.
    pub fn read_backup(&self, backup: &BackupView, position: &[u8]) -> Result<Vec<u8>> {
        let request = NodeRequest::idempotent(Method::POST, format!("/admin/backups/{}", backup.id));
        let request = request.body("application/octet-stream", position);
        Backoff::up_to(BACKUP_RETRY_DELAY).retry_outages(
            self.timeout.max(2 * MAX_ATTEMPT_TIMEOUT),
            Error::is_transient,
            || {
                let response = self.send_to_node(&backup.node, &request, MAX_ATTEMPT_TIMEOUT);
                response.and_then(|response| response.unlimited().bytes()).map_err(|failure| failure.error)
            },
        )
    }

    /// Executes a load, which writes keys of any type atomically, and returns the reply. `key` is one of its keys, in
    /// its stored form. A `purpose` is written to the node's audit log. The encodings of `load` and of the reply are
    /// not a stable interface.
    ///
    /// # Errors
    ///
    /// As for [`Client::batch`], and [`ErrorCode::NotFound`] if the load continues a key that does not exist.
    pub fn load(&self, key: Option<&[u8]>, load: &[u8], purpose: Option<&str>) -> Result<Vec<u8>> {
        let query = purpose.map(|text| format!("?purpose={}", crate::kv::percent_encode(text.as_bytes())));
        let path = format!("/admin/load{}", query.unwrap_or_default());
        let request =
            NodeRequest::write(Method::POST, path, &[ErrorCode::ConditionFailed, ErrorCode::NotFound]);
        let request = request.body("application/octet-stream", load);
        self.execute_write(key.map_or(Target::Any, Target::Key), request, NodeResponse::bytes)
    }

    /// Like [`Client::load`], but waits up to five minutes for a server that restarts. It is for a job that
    /// has taken hours.
    ///
    /// # Errors
    ///
    /// As for [`Client::load`].
    pub fn load_patiently(&self, key: &[u8], load: &[u8]) -> Result<Vec<u8>> {
        let patient = Client { timeout: MAX_TIMEOUT, ..self.database(0)? };
        // A closed store has not executed the request.
        let is_closed = |error: &Error| error.code() == ErrorCode::Closed;
        Backoff::up_to(BACKUP_RETRY_DELAY)
            .retry_outages(MAX_TIMEOUT, is_closed, || patient.load(Some(key), load, None))
    }

    /// Sends a request of an archiver to the leader of `group`, and returns the reply. The encodings of both
    /// are not a stable interface.
    ///
    /// # Errors
    ///
    /// Fails if the group stays unavailable, or the token is not an administrator's.
    pub fn archive_group(&self, group: u32, request: &[u8]) -> Result<Vec<u8>> {
        self.execute(Target::Group(group), &archive_request(request), NodeResponse::bytes)
    }

    /// Like [`Client::archive_group`], but makes one attempt, on the node at `address`.
    ///
    /// # Errors
    ///
    /// Fails if the node does not reply within `timeout`.
    pub fn archive_node(&self, address: &str, request: &[u8], timeout: Duration) -> Result<Vec<u8>> {
        let response = self.send_to_node(address, &archive_request(request), timeout);
        response.and_then(|response| response.unlimited().bytes()).map_err(|failure| failure.error)
    }

    /// Opens a cluster that [is closed](ClusterView::awaits_restore) to applications.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn finish_restore(&self) -> Result<()> {
        let request = NodeRequest::idempotent(Method::POST, "/admin/restored".to_owned());
        self.execute(Target::Masters, &request, NodeResponse::bytes).map(drop)
    }

    /// Releases the snapshot of a backup. Errors are ignored, because the node releases an unused snapshot
    /// after a minute.
    pub fn end_backup(&self, backup: &BackupView) {
        let _ = self.query_node(&backup.node, Method::DELETE, &format!("/admin/backups/{}", backup.id));
    }

    /// Looks up the address of worker `index` in the cached topology.
    fn worker_address(&self, index: u32) -> Result<String> {
        let view = self.cached_view();
        view.worker(index).map(|(_, member)| member.address.clone()).ok_or_else(|| {
            let problem = if view.is_removed(index) { "was removed" } else { "does not exist" };
            Error::new(ErrorCode::NotFound, format!("worker {index} {problem}"))
                .hint("run `catstore status` to list the workers")
        })
    }

    fn send_control(&self, address: &str, path: &str) -> Result<()> {
        let request = NodeRequest::write(Method::POST, path, &[]);
        let sent = self.send_to_node(&parse_address(address)?, &request, MAX_ATTEMPT_TIMEOUT);
        sent.map(drop).map_err(|failure| failure.error)
    }

    /// Sends a request to one specific node with a short timeout and no retries.
    fn query_node(&self, address: &str, method: Method, path: &str) -> Result<NodeResponse> {
        self.send_to_node(address, &NodeRequest::idempotent(method, path), METADATA_TIMEOUT)
            .map_err(|failure| failure.error)
    }
}

fn parse_json<T: DeserializeOwned>(response: NodeResponse) -> Result<T> {
    response.json().map_err(|failure| failure.error)
}
