//! Calls to other nodes.

pub(super) mod endpoints;
pub(super) mod transport;

use super::config::NodeOptions;
use crate::api::NodeKind;
use crate::clock::Instant;
use crate::cluster::founding::Announcement;
use crate::cluster::messages::{
    HeartbeatReply, HeartbeatRequest, RecoveryReport, RegisterReply, RegisterRequest,
};
use crate::error::{Error, Result};
use crate::rpc::{self, Endpoint, Json};
use endpoints::{Announce, Identification, Identify, Ready, Recovery, Register, RegisterMaster};
use std::sync::OnceLock;
use std::time::Duration;

/// A registration is committed, which takes several syncs of the masters' disks.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(9);

/// A node's connections to other nodes.
pub struct Peers {
    client: rpc::Client,
    /// A client that sends no cluster ID in its handshake. Used to find out which cluster another node belongs to,
    /// and for calls where the master returns its own, more detailed error on a cluster mismatch.
    discovery_client: rpc::Client,
    cluster: OnceLock<String>,
}

impl Peers {
    pub fn new(options: &NodeOptions) -> Result<Peers> {
        let tokens = options.tokens.clone();
        let token = move || tokens.as_ref().map(|tokens| tokens.get().own.clone());
        let client = rpc::Client::new(options.tls.as_ref().map(|tls| &tls.authorities), token)?;
        Ok(Peers { discovery_client: client.without_cluster(), client, cluster: OnceLock::new() })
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
    pub fn set_identity(&self, cluster: &str, address: &str) {
        self.client.set_cluster(cluster);
        self.client.set_address(address);
        let _ = self.cluster.set(cluster.to_owned());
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
    /// role of a server. Blocks.
    pub fn identify(&self, kind: NodeKind, address: &str, timeout: Duration) -> Result<Identification> {
        Ok(call::<Identify>(&self.discovery_client, address, &kind, timeout)?.0)
    }

    /// Returns the announcement of the node at `address`, which may belong to any cluster. Blocks.
    pub fn announcement(&self, address: &str, timeout: Duration) -> Result<Announcement> {
        call::<Announce>(&self.discovery_client, address, &(), timeout)
    }

    /// Succeeds if the node at `address`, which may belong to any cluster, is healthy. Blocks.
    pub fn check_health(&self, address: &str, timeout: Duration) -> Result<()> {
        self.discovery_client
            .call_blocking::<Ready>(address, &(), Instant::now() + timeout, Duration::MAX)
            .map_err(rpc::CallError::into_error)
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
