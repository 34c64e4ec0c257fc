//! What operators ask for: nodes are opened, closed and verified, groups cleared, drained and revived.

use super::http::{NodeRequest, NodeResponse};
use super::kv::percent_encode;
use super::retry::MAX_ATTEMPT_TIMEOUT;
use super::routes::{METADATA_TIMEOUT, Target};
use super::{Client, parse_address};
use crate::cluster::verification::Verification;
use crate::cluster::view::{
    BackupView, ClusterView, DrainReply, DrainRequest, MasterStatus, Plan, PromoteReply, PromoteRequest,
    RebalanceRequest, WorkerReport,
};
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::system::parallel_map;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};
use ureq::http::Method;

/// The pause before a node is asked again for rows of a backup.
const PAUSE: Duration = Duration::from_millis(200);

impl Client {
    /// The cluster as a node of it sees it now, masters asked first; as it was last known if nobody answers any more.
    pub fn cluster(&self) -> Result<ClusterView> {
        let _ = self.refresh_routes(Instant::now() + self.timeout / 3);
        Ok((*self.cached_view()).clone())
    }

    /// What the masters at `addresses` know of workers and groups, in the same order.
    ///
    /// Errors, each for one master: `Closed` if it is closed (to ask `/master` itself would open it), `Unreachable`.
    pub fn master_statuses(&self, addresses: &[String]) -> Vec<Result<MasterStatus>> {
        parallel_map(addresses, |address| match self.ask_node(address, Method::GET, "/health") {
            // One that knows no leader still tells what it has heard.
            Err(error) if !matches!(error.code(), ErrorCode::NoQuorum | ErrorCode::Overloaded) => Err(error),
            _ => json(self.ask_node(address, Method::GET, "/master")?),
        })
    }

    /// What worker `index` says of itself. Errors: `Closed` if it is closed (to ask `/worker` itself would open it).
    pub fn worker_report(&self, index: u32) -> Result<WorkerReport> {
        let address = self.worker(index)?;
        match self.ask_node(&address, Method::GET, "/health") {
            // A worker without a free client slot still reports its status.
            Err(error) if error.code() != ErrorCode::Overloaded => Err(error),
            _ => json(self.ask_node(&address, Method::GET, "/worker")?),
        }
    }

    /// Closes the store of worker `index`; its process stays.
    pub fn close_worker(&self, index: u32) -> Result<()> {
        self.control(&self.worker(index)?, &format!("/close/{index}"))
    }

    /// Opens the store of worker `index` again.
    pub fn open_worker(&self, index: u32) -> Result<()> {
        self.control(&self.worker(index)?, &format!("/worker/{index}"))
    }

    /// Closes the master at `address`: changes of the topology go on with the others, data traffic in any case.
    pub fn close_master(&self, address: &str) -> Result<()> {
        self.control(address, "/close")
    }

    /// Opens the master at `address` again.
    pub fn open_master(&self, address: &str) -> Result<()> {
        self.control(address, "/master")
    }

    /// Begins to verify everything that worker `index` holds, and says how far that is. One that is under way goes on; one
    /// whose end nobody has heard of is told instead. The worker is asked once, and not for long; to ask again is safe.
    ///
    /// Errors: `NotFound` for no such worker; `Closed`; `Unreachable`.
    pub fn start_verification(&self, index: u32) -> Result<Verification> {
        json(self.ask_node(&self.worker(index)?, Method::POST, &format!("/verify/{index}"))?)
    }

    /// How far the verification of worker `index` is, or how its last one ended. It is asked once, and not for long.
    ///
    /// Errors: as [`Client::verify`]; `NotFound` also if there was none since the worker was opened.
    pub fn verification_status(&self, index: u32) -> Result<Verification> {
        json(self.ask_node(&self.worker(index)?, Method::GET, &format!("/verify/{index}"))?)
    }

    /// Removes every key of group `group`; how many there were.
    pub fn clear_group(&self, group: u32) -> Result<u64> {
        let request = NodeRequest::write(Method::POST, format!("/clear/{group}"), &[]);
        let cleared: serde_json::Value =
            self.execute_write(Target::Group(group), request, NodeResponse::json)?;
        Ok(cleared["cleared"].as_u64().unwrap_or_default())
    }

    /// Revives the group of worker `index` from its copy, without the majority that is lost. Unless `accept_data_loss`
    /// is true it only says what may be missing, or why it would be refused. A repeat changes nothing.
    ///
    /// Errors: `NotFound` for no such worker; `Conflict` if nothing needs to be lost, or another copy holds more;
    /// `NoMajority` if no master leads.
    pub fn promote(&self, index: u32, accept_data_loss: bool) -> Result<PromoteReply> {
        let request = PromoteRequest { index, accept_data_loss };
        self.order("/internal/promote", &request, !accept_data_loss)
    }

    /// Moves slots until every group has its share, or only says what would move where. A repeat changes nothing.
    ///
    /// Errors: `NoMajority` if no master leads.
    pub fn rebalance(&self, request: RebalanceRequest) -> Result<Plan> {
        self.order("/internal/rebalance", &request, request.dry_run)
    }

    /// Lets a group give its slots away and dissolves it, or one worker leave its group. A repeat says how far it is.
    ///
    /// Errors: `NotFound` for no such worker; `Conflict` if it cannot be spared; `NoMajority` if no
    /// master leads.
    pub fn drain(&self, request: DrainRequest) -> Result<DrainReply> {
        self.order("/internal/drain", &request, request.dry_run)
    }

    /// Asks the master that leads for a change, or with `is_dry` only for what it would be.
    fn order<T: DeserializeOwned>(&self, path: &str, order: &impl Serialize, is_dry: bool) -> Result<T> {
        let json = encode_json(order)?;
        let settled_by = &[ErrorCode::NotFound, ErrorCode::Conflict];
        let request = NodeRequest::write(Method::POST, path, settled_by).body("application/json", &json);
        let request = NodeRequest { is_write: !is_dry, is_idempotent: true, ..request };
        self.execute(Target::Masters, &request, NodeResponse::json).map_err(|error| match error.code() {
            ErrorCode::Moved | ErrorCode::Unreachable | ErrorCode::NoQuorum => {
                Error::new(ErrorCode::NoQuorum, error.detail())
                    .hint("a majority of the masters must be up: catstore status shows them")
            }
            _ => error,
        })
    }

    /// Has the leader of `group` hold all rows of it as they are now. Errors: as [`Client::get`]; `Frozen` while slots change hands.
    pub fn begin_backup(&self, group: u32) -> Result<BackupView> {
        let request = NodeRequest::idempotent(Method::GET, format!("/internal/backup?group={group}"));
        self.execute(Target::Group(group), &request, NodeResponse::json)
    }

    /// The rows of a backup behind the row `after`, as nodes give each other their rows.
    ///
    /// Errors: `NotFound` if the node does not hold them any longer; `ValueHurt` if a value is damaged and no member has it whole;
    /// `Unreachable`.
    pub fn read_backup(&self, backup: &BackupView, after: &[u8]) -> Result<Vec<u8>> {
        let path = format!("/internal/snapshot/{}/0?after={}", backup.id, percent_encode(after));
        let end = Instant::now() + self.timeout / 3;
        loop {
            let read = self.send_to_node(
                &backup.node,
                &NodeRequest::idempotent(Method::GET, &path),
                MAX_ATTEMPT_TIMEOUT,
            );
            match read.and_then(NodeResponse::bytes).map_err(|failure| failure.error) {
                Err(error) if error.code().retry_advice() != RetryAdvice::Never && Instant::now() < end => {
                    std::thread::sleep(PAUSE);
                }
                read => return read,
            }
        }
    }

    /// Tells the node that a backup is read; one that does not hear it lets go of the rows after a minute.
    pub fn end_backup(&self, backup: &BackupView) {
        let _ = self.ask_node(&backup.node, Method::DELETE, &format!("/internal/backup/{}", backup.id));
    }

    /// The address of worker `index`.
    fn worker(&self, index: u32) -> Result<String> {
        let address = self.cached_view().worker(index).map(|(_, member)| member.address.clone());
        address.ok_or_else(|| {
            Error::new(ErrorCode::NotFound, format!("the cluster has no worker {index}"))
                .hint("`catstore status` lists the workers")
        })
    }

    fn control(&self, address: &str, path: &str) -> Result<()> {
        let request = NodeRequest::write(Method::POST, path, &[]);
        let sent = self.send_to_node(&parse_address(address)?, &request, MAX_ATTEMPT_TIMEOUT);
        sent.map(drop).map_err(|failure| failure.error)
    }

    /// One question to one node.
    fn ask_node(&self, address: &str, method: Method, path: &str) -> Result<NodeResponse> {
        self.send_to_node(address, &NodeRequest::idempotent(method, path), METADATA_TIMEOUT)
            .map_err(|failure| failure.error)
    }
}

fn json<T: DeserializeOwned>(answer: NodeResponse) -> Result<T> {
    answer.json().map_err(|failure| failure.error)
}

pub(super) fn encode_json(document: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(document).map_err(|error| {
        Error::new(ErrorCode::BadRequest, "the request cannot be written as JSON").cause(error)
    })
}
