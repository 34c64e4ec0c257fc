//! Carries the messages of one replica to the other members of its Raft group.

use super::endpoints::{RaftAppend, RaftControl, RaftEnvelope, Row, SnapshotChunk, SnapshotChunkRequest};
use super::{Peers, call, describe_failure};
use crate::api::NodeKind;
use crate::clock::Instant;
use crate::cluster::membership::index_of;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::PeerTransport;
use crate::rpc::{self, Observer};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Timeout for fetching a row.
const ROW_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for fetching a snapshot chunk from a member that shows signs of life. A chunk takes a second, but
/// the source may have to step over any number of deleted rows first.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_SILENCE: Duration = Duration::from_secs(10);
// Otherwise a source that is slow but alive would be given up as soon as a silent one.
const _: () = assert!(CHUNK_TIMEOUT.as_millis() > MAX_SILENCE.as_millis());

/// Receives the Raft ID of a member to which messages may have been lost.
type LossHandler = Arc<dyn Fn(u64) + Send + Sync>;

/// The addresses of a group's members, by Raft ID, and the connections to them.
pub struct Transport {
    pub kind: NodeKind,
    /// It has connections of its own, so that the other group of a server neither delays its messages nor
    /// sees its losses.
    client: rpc::Client,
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

impl Transport {
    pub fn new(kind: NodeKind, peers: &Peers) -> Transport {
        Transport {
            kind,
            client: peers.client().with_own_connections(),
            local_member: OnceLock::new(),
            on_loss: OnceLock::new(),
            members: Mutex::default(),
            observers: Mutex::default(),
        }
    }

    /// Sets the Raft ID of the local replica, which never changes.
    pub fn set_local_member(&self, member: u64) {
        let _ = self.local_member.set(member);
    }

    /// Sets the function to call when Raft messages may have been lost. It must not block.
    pub fn on_message_loss(&self, handler: impl Fn(u64) + Send + Sync + 'static) {
        let _ = self.on_loss.set(Arc::new(handler));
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
        members.registered = addresses;
        members.removed = removed;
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
            let on_loss = self.on_loss.get().cloned();
            let last_code = Mutex::new(None);
            let kind = self.kind.as_str();
            let index = index_of(member).unwrap_or_default();
            Arc::new(move |result: Result<(), &Error>| {
                let previous = std::mem::replace(&mut *last_code.lock(), result.err().map(Error::code));
                match result {
                    Ok(()) if previous.is_some() => log::info!("{kind} {index} is reachable again"),
                    Ok(()) => {}
                    Err(error) => {
                        if previous != Some(error.code()) {
                            log::warn!("{kind} {index}: {error}");
                        }
                        if let Some(on_loss) = &on_loss {
                            on_loss(member);
                        }
                    }
                }
            })
        };
        Arc::clone(self.observers.lock().entry((member, is_append)).or_insert_with(create))
    }
}

impl PeerTransport for Transport {
    fn send(&self, to: u64, is_append: bool, envelope: Bytes) {
        let observer = self.observer(to, is_append);
        let envelope = RaftEnvelope { kind: self.kind, from: self.local_member(), bytes: Blob(envelope) };
        match self.address(to) {
            Ok(address) if is_append => {
                self.client.notify::<RaftAppend>(&address, &envelope, Some(&observer))
            }
            Ok(address) => self.client.notify::<RaftControl>(&address, &envelope, Some(&observer)),
            // The topology has not been loaded yet, or lags behind the log.
            Err(_) => {
                if let Some(on_loss) = self.on_loss.get() {
                    on_loss(to);
                }
            }
        }
    }

    fn fetch_snapshot_chunk(&self, from: u64, snapshot_id: u64, after: &[u8]) -> Result<Bytes> {
        let address = self.address(from)?;
        let request =
            SnapshotChunkRequest { kind: self.kind, snapshot_id, after: Blob(Bytes::copy_from_slice(after)) };
        let deadline = Instant::now() + CHUNK_TIMEOUT;
        let reply = self.client.call_blocking::<SnapshotChunk>(&address, &request, deadline, MAX_SILENCE);
        Ok(reply.map_err(|error| describe_failure(error, &address))?.0)
    }

    fn fetch_row(&self, from: u64, envelope: Bytes) -> Result<Bytes> {
        Ok(call::<Row>(&self.client, &self.address(from)?, &Blob(envelope), ROW_TIMEOUT)?.0)
    }

    fn is_removed(&self, member: u64) -> bool {
        self.members.lock().removed.contains(&member)
    }
}
