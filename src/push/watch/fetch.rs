//! Reads a group's records from whichever member has them.

use crate::access::{Caller, Generation, Tenant};
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::changes::{self, MAX_VALUE_BYTES, Query, ReadOutcome, RecordPage, ResetReason};
use crate::kv::{Head, KeyspaceCommand, Reply, Transaction};
use crate::limits::{UNCHARGED_BYTES, blocking, pools};
use crate::push::Push;
use crate::replica::Leader;
use crate::router::{Options, Peer, leadership};
use crate::router::{moved, no_leader};
use crate::rpc::{self, CallError, Channel, Endpoint, Method};
use crate::system::scale_to_memory;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a leader waits for a new log entry before it replies with an empty batch.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a member may take to reply, including [`POLL_TIMEOUT`].
pub(super) const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
// Otherwise every poll of an idle group would time out.
const _: () = assert!(MEMBER_TIMEOUT.as_millis() > POLL_TIMEOUT.as_millis());
/// The approximate size of the entries that one request reads.
const READ_BYTES: u64 = 1 << 20;
/// The same for a bulk request, on a node with plenty of memory. It exceeds the size of the largest entry.
const BULK_READ_BYTES: usize = 16 << 20;

/// Reads records from a member's log.
struct ReadChanges;

impl Endpoint for ReadChanges {
    const METHOD: Method = Method::Changes;
    const CHANNEL: Channel = Channel::Wait;
    type Request = ChangesRequest;
    type Response = ChangesResponse;
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ChangesRequest {
    pub group: u32,
    pub query: Query,
    /// Whether a leader waits for the next entry. Followers never do, because they learn of commits late.
    pub wait: bool,
    /// Whether to read much more of the log than usual, because it holds few records for its size.
    pub is_bulk: bool,
    pub tenant: Tenant,
}

#[derive(Debug, Serialize, Deserialize)]
struct ChangesResponse {
    outcome: ReadOutcome,
    /// The size of the log entries that were read, whether or not they hold records.
    log_bytes: usize,
    is_leader: bool,
    /// The owners of the databases after these records.
    generations: Vec<Generation>,
}

/// The result of fetching records from a group.
#[derive(Debug)]
pub(super) enum Fetched {
    /// The next records, and the size of the log entries that they were read from. The batch is empty if the leader
    /// has none.
    Batch { batch: RecordPage, log_bytes: usize },
    /// The records are gone.
    Lost(ResetReason),
    /// The group has been dissolved, and no former member has further records.
    Removed,
}

impl Push {
    /// Queries the members of a group in turn, until one returns records or the leader confirms that there are
    /// none.
    pub(super) async fn fetch_changes(&self, request: &ChangesRequest) -> Result<Fetched> {
        let view = self.host.view();
        let from = request.query.from;
        let members = self.change_sources(request);
        let mut truncated = 0;
        let mut is_lost = false;
        for member in &members {
            let response = match member {
                Some(peer) => self.read_changes_of(peer, request).await,
                None => self.read_changes(request.clone()).await.ok(),
            };
            let Some(ChangesResponse { outcome, log_bytes, is_leader, generations }) = response else {
                continue;
            };
            // The records may be those of the next owner of a number, whose tokens this node has not heard of.
            self.host.retire_tokens(&generations);
            if is_leader
                && let Some(group) = view.group(request.group)
                && let Some(peer) = &member
            {
                self.router.hints.record_leader(group, peer.index);
            }
            match outcome {
                ReadOutcome::Batch(batch)
                    if batch.next > from || is_leader && !self.is_dissolved(request.group) =>
                {
                    return Ok(Fetched::Batch { batch, log_bytes });
                }
                ReadOutcome::Batch(_) => {}
                ReadOutcome::Promoted => return Ok(Fetched::Lost(ResetReason::Promoted)),
                ReadOutcome::Truncated => {
                    truncated += 1;
                    is_lost |= is_leader || truncated == members.len();
                }
            }
        }
        if self.is_dissolved(request.group) {
            return Ok(Fetched::Removed);
        }
        if is_lost {
            return Ok(Fetched::Lost(ResetReason::TooOld));
        }
        self.host.request_route_refresh();
        Err(no_leader(request.group))
    }

    /// Reads the end of a group's log linearizably.
    pub(super) async fn fetch_head(&self, caller: &Caller, group: u32, timeout: Duration) -> Result<Head> {
        let transaction = Transaction::single(KeyspaceCommand::Head);
        match self.router.execute_on(caller, group, transaction, Options::new(timeout)).await?.0.into_reply()
        {
            Reply::Head(head) => Ok(*head),
            reply => Err(reply.unexpected()),
        }
    }

    pub(super) fn is_dissolved(&self, group: u32) -> bool {
        self.host.view().group(group).is_some_and(|group| group.members.is_empty())
    }

    pub async fn serve_changes(&self, request: rpc::RpcRequest) -> Result<rpc::RpcReply> {
        let request = request.decode::<ReadChanges>()?;
        Ok(rpc::RpcReply::new::<ReadChanges>(&self.read_changes(request).await?))
    }

    /// Returns the members to query, in order. `None` represents this node.
    fn change_sources(&self, request: &ChangesRequest) -> Vec<Option<Peer>> {
        let mut members: Vec<_> =
            self.router.members_by_preference(request.group).into_iter().map(Some).collect();
        if self.host.identity().is_some_and(|identity| identity.group == request.group) {
            // A local follower is the cheapest source of old entries, but the leader has new ones first.
            let is_leader =
                self.router.replica().is_ok_and(|replica| leadership(&replica).0 == Leader::Local);
            members.insert(if request.wait && !is_leader { members.len() } else { 0 }, None);
        }
        // The last member of a dissolved group may still be running.
        if let Some(group) = self.host.view().group(request.group).filter(|group| group.members.is_empty()) {
            let peers = group.drained.iter().map(|member| (member.index, member.address.clone()));
            members.extend(peers.map(|(index, address)| Some(Peer { index, address })));
        }
        members
    }

    async fn read_changes_of(&self, peer: &Peer, request: &ChangesRequest) -> Option<ChangesResponse> {
        match self.client.call::<ReadChanges>(&peer.address, request, Instant::now() + MEMBER_TIMEOUT).await {
            Ok(response) => {
                self.router.hints.record_reply(peer.index);
                return Some(response);
            }
            Err(CallError::NoReply(_)) => self.router.hints.record_silence(peer.index, self.router.now()),
            Err(error) => log::debug!("cannot read changes from worker {}: {error}", peer.index),
        }
        None
    }

    /// Answers a request from the local replica.
    async fn read_changes(&self, request: ChangesRequest) -> Result<ChangesResponse> {
        let ChangesRequest { group, mut query, wait, is_bulk, tenant } = request;
        query.max_value = query.max_value.min(MAX_VALUE_BYTES);
        let replica = self.router.replica()?;
        if self.host.identity().is_none_or(|identity| identity.group != group) {
            return Err(moved());
        }
        let is_leader = leadership(&replica).0 == Leader::Local;
        let wait = if wait && is_leader { POLL_TIMEOUT } else { Duration::ZERO };
        let max_bytes =
            if is_bulk { READ_BYTES.max(scale_to_memory(BULK_READ_BYTES) as u64) } else { READ_BYTES };
        let read = async {
            let (snapshot, entries) = replica.read_log(query.from.index, max_bytes, wait).await?;
            let is_small = query.max_value <= UNCHARGED_BYTES
                && entries.as_ref().is_none_or(|entries| entries.is_within(UNCHARGED_BYTES));
            let decode = move || {
                // Ignore read errors: another member may still have these entries.
                let entries = entries.and_then(|entries| entries.finish().ok());
                let log_bytes = entries.iter().flatten().map(|(_, payload)| payload.len()).sum();
                Ok((
                    changes::read(&snapshot, entries.as_deref(), &query)?,
                    log_bytes,
                    snapshot.published.control.generations(),
                ))
            };
            if is_small {
                return decode();
            }
            let permit = pools::LOG_READS.acquire(tenant, 1).await;
            blocking(move || {
                let _permit = permit;
                decode()
            })
            .await
        };
        let outcome = clock::timeout(MEMBER_TIMEOUT, read).await;
        let late = |_| Error::new(ErrorCode::Overloaded, "timed out reading the log");
        let (outcome, log_bytes, generations) = outcome.map_err(late)??;
        Ok(ChangesResponse { outcome, log_bytes, is_leader, generations })
    }
}
