//! Calls to other nodes, and the addresses of the other members of this node's Raft group.

pub(super) mod endpoints;

use super::config::NodeOptions;
use crate::clock::Instant;
use crate::cluster::founding::Announcement;
use crate::cluster::membership::index_of;
use crate::cluster::messages::{
    HeartbeatReply, HeartbeatRequest, RecoveryReport, RegisterReply, RegisterRequest,
};
use crate::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::PeerTransport;
use crate::rpc::{self, Endpoint, Json, Observer};
use crate::store::identity::NodeKind;
use bytes::Bytes;
use endpoints::{
    Announce, Identification, Identify, RaftAppend, RaftControl, RaftEnvelope, Recovery, Register,
    RegisterMaster, Row, SnapshotChunk, SnapshotChunkRequest,
};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Timeout for fetching a snapshot chunk or a row.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// A registration is committed, which takes several syncs of the masters' disks.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(9);

/// Receives the Raft ID of a member to which messages may have been lost.
type LossHandler = Arc<dyn Fn(u64) + Send + Sync>;

/// A node's connections to other nodes. Members are identified by Raft ID.
pub struct Peers {
    kind: NodeKind,
    client: rpc::Client,
    /// A client that sends no cluster ID in its handshake. Used to find out which cluster another node belongs to,
    /// and for calls where the master returns its own, more detailed error on a cluster mismatch.
    discovery_client: rpc::Client,
    cluster: OnceLock<String>,
    local_member: OnceLock<u64>,
    on_loss: OnceLock<LossHandler>,
    members: Mutex<Members>,
    /// One observer per member and kind of message.
    observers: Mutex<HashMap<(u64, bool), Observer>>,
}

#[derive(Default)]
struct Members {
    /// Addresses according to the topology.
    registered: HashMap<u64, Arc<str>>,
    /// Addresses at which members were seen. They take precedence until the registered address changes.
    observed: HashMap<u64, Arc<str>>,
    /// Permanently removed members that can no longer be reached.
    removed: HashSet<u64>,
}

impl Peers {
    pub fn new(kind: NodeKind, options: &NodeOptions) -> Result<Peers> {
        let tokens = options.tokens.clone();
        let token = move || tokens.as_ref().map(|tokens| tokens.get().own.clone());
        let client = rpc::Client::new(options.tls.as_ref().map(|tls| &tls.authorities), token)?;
        Ok(Peers {
            kind,
            discovery_client: client.without_cluster(),
            client,
            cluster: OnceLock::new(),
            local_member: OnceLock::new(),
            on_loss: OnceLock::new(),
            members: Mutex::default(),
            observers: Mutex::default(),
        })
    }

    /// Returns the client for calls within the cluster.
    pub fn client(&self) -> &rpc::Client {
        &self.client
    }

    /// Returns the cluster ID, once [`Peers::set_identity`] has been called.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.get().map(String::as_str)
    }

    /// Sets how this node identifies itself to others. The identity of a process never changes.
    pub fn set_identity(&self, cluster: &str, member: u64, address: &str) {
        self.client.set_cluster(cluster);
        self.client.set_address(address);
        let _ = self.local_member.set(member);
        let _ = self.cluster.set(cluster.to_owned());
    }

    /// Sets the function to call when Raft messages may have been lost. It must not block.
    pub fn on_message_loss(&self, handler: impl Fn(u64) + Send + Sync + 'static) {
        let _ = self.on_loss.set(Arc::new(handler));
    }

    /// Calls a node of this cluster. Blocks. Fails with `Unreachable` if there is no reply in time.
    pub fn call<E: Endpoint>(
        &self,
        address: &str,
        request: &E::Request,
        timeout: Duration,
    ) -> Result<E::Response> {
        call::<E>(&self.client, address, request, timeout)
    }

    /// Like [`Peers::call`], but also fails once the node has shown no life for `max_silence`.
    pub fn call_while_alive<E: Endpoint>(
        &self,
        address: &str,
        request: &E::Request,
        timeout: Duration,
        max_silence: Duration,
    ) -> Result<E::Response> {
        let reply = self.client.call_blocking::<E>(address, request, Instant::now() + timeout, max_silence);
        reply.map_err(|error| describe_failure(error, address))
    }

    /// Returns the routes and identity of the node at `address`, which may belong to any cluster. `kind` selects a
    /// half of a server. Blocks.
    pub fn identify(&self, kind: NodeKind, address: &str, timeout: Duration) -> Result<Identification> {
        Ok(call::<Identify>(&self.discovery_client, address, &kind, timeout)?.0)
    }

    /// Returns the announcement of the node at `address`, which may belong to any cluster. Blocks.
    pub fn announcement(&self, address: &str, timeout: Duration) -> Result<Announcement> {
        call::<Announce>(&self.discovery_client, address, &(), timeout)
    }

    /// Returns the status and topology of the worker at `address`, which may belong to any cluster. Blocks.
    pub fn recovery_report(&self, address: &str, timeout: Duration) -> Result<RecoveryReport> {
        Ok(call::<Recovery>(&self.discovery_client, address, &(), timeout)?.0)
    }

    /// Registers this node with the master at `address`, unless that is silent for `max_silence`. Blocks.
    pub fn register(
        &self,
        role: NodeKind,
        address: &str,
        request: &RegisterRequest,
        max_silence: Duration,
    ) -> Result<RegisterReply> {
        let client = &self.discovery_client;
        let request = &Json(request.clone());
        let deadline = Instant::now() + REGISTRATION_TIMEOUT;
        let reply = match role {
            NodeKind::Worker => {
                rpc::block_on(client.call_while_alive::<Register>(address, request, deadline, max_silence))
            }
            NodeKind::Master => rpc::block_on(client.call_while_alive::<RegisterMaster>(
                address,
                request,
                deadline,
                max_silence,
            )),
        };
        Ok(reply.map_err(|error| describe_failure(error, address))?.0)
    }

    /// Sends a heartbeat to the master at `address`. Blocks.
    pub fn heartbeat(
        &self,
        address: &str,
        request: &Json<HeartbeatRequest>,
        timeout: Duration,
    ) -> Result<HeartbeatReply> {
        Ok(call::<endpoints::Heartbeat>(&self.discovery_client, address, request, timeout)?.0)
    }

    /// Opens the connection for heartbeats to `address` if it has broken. Never blocks.
    pub fn keep_in_contact(&self, address: &str) {
        self.discovery_client.keep_connected(address, endpoints::Heartbeat::CHANNEL);
    }

    /// Updates the members from the topology.
    pub fn set_members(&self, addresses: HashMap<u64, String>, removed: HashSet<u64>) {
        let addresses: HashMap<u64, Arc<str>> = addresses
            .into_iter()
            .filter(|(_, address)| !address.is_empty())
            .map(|(member, address)| (member, address.into()))
            .collect();
        let members = &mut *self.members.lock();
        members.observed.retain(|member, _| members.registered.get(member) == addresses.get(member));
        (members.registered, members.removed) = (addresses, removed);
    }

    /// Records that `member` was seen at `address`.
    pub fn record_address(&self, member: u64, address: &str) {
        if self.address(member).ok().as_deref() != Some(address) {
            self.members.lock().observed.insert(member, address.into());
        }
    }

    /// Fails with `Conflict` if `member` is known to be at a different address. The sender then either runs
    /// on a copy of the member's data directory, or has moved and the topology will show this shortly.
    pub fn check_address(&self, member: u64, address: &str) -> Result<()> {
        match self.address(member) {
            Ok(known) if *known != *address => {
                let index = index_of(member).unwrap_or_default();
                let detail = format!("member {index} is at {known}, not at {address}");
                Err(Error::new(ErrorCode::Conflict, detail))
            }
            _ => Ok(()),
        }
    }

    /// Returns the address of `member`, or `Unreachable` if it is unknown.
    pub fn address(&self, member: u64) -> Result<Arc<str>> {
        let members = self.members.lock();
        members.observed.get(&member).or_else(|| members.registered.get(&member)).cloned().ok_or_else(|| {
            let index = index_of(member).unwrap_or_default();
            Error::new(ErrorCode::Unreachable, format!("the address of member {index} is unknown"))
        })
    }

    fn local_member(&self) -> u64 {
        self.local_member.get().copied().unwrap_or_default()
    }

    /// Returns the observer that reports lost messages to the replica, and logs whenever the error code changes.
    fn observer(&self, member: u64, is_append: bool) -> Observer {
        let create = || -> Observer {
            let (on_loss, last_code) = (self.on_loss.get().cloned(), Mutex::new(None));
            let (kind, index) = (self.kind.as_str(), index_of(member).unwrap_or_default());
            Arc::new(move |result: Result<(), &Error>| {
                let previous = std::mem::replace(&mut *last_code.lock(), result.err().map(Error::code));
                match result {
                    Ok(()) if previous.is_some() => log::info!("{kind} {index} is reachable again"),
                    Ok(()) => {}
                    Err(error) => {
                        if previous != Some(error.code()) {
                            log::warn!("{kind} {index}: {error}");
                        }
                        on_loss.iter().for_each(|on_loss| on_loss(member));
                    }
                }
            })
        };
        Arc::clone(self.observers.lock().entry((member, is_append)).or_insert_with(create))
    }
}

fn call<E: Endpoint>(
    client: &rpc::Client,
    address: &str,
    request: &E::Request,
    timeout: Duration,
) -> Result<E::Response> {
    client
        .call_blocking::<E>(address, request, Instant::now() + timeout, Duration::MAX)
        .map_err(|error| describe_failure(error, address))
}

fn describe_failure(error: rpc::CallError, address: &str) -> Error {
    match error {
        rpc::CallError::Remote(error) => error.context(&format!("error from {address}")),
        error => error.into_error(),
    }
}

impl PeerTransport for Peers {
    fn send(&self, to: u64, is_append: bool, envelope: Bytes) {
        let observer = self.observer(to, is_append);
        let envelope = RaftEnvelope { kind: self.kind, from: self.local_member(), bytes: Blob(envelope) };
        match self.address(to) {
            Ok(address) if is_append => {
                self.client.notify::<RaftAppend>(&address, &envelope, Some(&observer))
            }
            Ok(address) => self.client.notify::<RaftControl>(&address, &envelope, Some(&observer)),
            // The topology has not been loaded yet, or lags behind the log.
            Err(_) => self.on_loss.get().iter().for_each(|on_loss| on_loss(to)),
        }
    }

    fn fetch_snapshot_chunk(&self, from: u64, snapshot_id: u64, after: Option<&[u8]>) -> Result<Bytes> {
        let after = after.map(|row| Blob(Bytes::copy_from_slice(row)));
        let request =
            SnapshotChunkRequest { kind: self.kind, snapshot_id, member: self.local_member(), after };
        Ok(self.call::<SnapshotChunk>(&self.address(from)?, &request, FETCH_TIMEOUT)?.0)
    }

    fn fetch_row(&self, from: u64, envelope: Bytes) -> Result<Bytes> {
        Ok(self.call::<Row>(&self.address(from)?, &Blob(envelope), FETCH_TIMEOUT)?.0)
    }

    fn is_removed(&self, member: u64) -> bool {
        self.members.lock().removed.contains(&member)
    }
}
