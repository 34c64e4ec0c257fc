//! The basic types of the transport: endpoints, channels, and the ways in which a call can fail.

use crate::error::Error;
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

/// A remote procedure.
pub trait Endpoint {
    /// Identifies the procedure on the wire.
    const METHOD: Method;
    /// The channel that carries calls to this procedure.
    const CHANNEL: Channel;
    type Request: Serialize + DeserializeOwned;
    /// The response type, or `()` for a notification.
    type Response: Serialize + DeserializeOwned;
}

/// A class of traffic. Each class has its own connection to a peer and its own size limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Channel {
    /// Raft heartbeats, votes and acknowledgements.
    RaftControl,
    /// Raft log entries.
    RaftAppend,
    /// Client requests that are forwarded to a leader.
    Forward,
    /// Snapshots, migrations and the chunks of large values.
    Bulk,
    /// Registration, heartbeats to the masters, and administration.
    Control,
    /// Blocking commands and reads of the change feed. These calls are long-lived and safe to retry.
    Wait,
    /// Pub/sub messages, and questions to all nodes.
    PubSub,
    /// Forwarded requests that are so large that they would delay others.
    ForwardLarge,
}

/// Leaves room for the encoding of the largest request or reply that an operator can allow.
const MAX_TRANSACTION_BYTES: usize = 2 << 30;

impl Channel {
    /// Returns the maximum size of an encoded request.
    pub const fn max_request_bytes(self) -> usize {
        match self {
            Channel::RaftControl | Channel::Control => 4 << 20,
            Channel::RaftAppend => 64 << 20,
            Channel::Forward | Channel::Wait => 12 << 20,
            Channel::Bulk => 32 << 20,
            Channel::ForwardLarge | Channel::PubSub => MAX_TRANSACTION_BYTES,
        }
    }

    /// Returns the maximum size of an encoded reply.
    pub const fn max_reply_bytes(self) -> usize {
        match self {
            Channel::RaftControl | Channel::RaftAppend => 1 << 20,
            Channel::Forward | Channel::ForwardLarge | Channel::Wait | Channel::Bulk => MAX_TRANSACTION_BYTES,
            Channel::Control | Channel::PubSub => 32 << 20,
        }
    }

    pub const fn is_raft(self) -> bool {
        matches!(self, Channel::RaftControl | Channel::RaftAppend)
    }

    /// Returns whether the channel carries the requests of clients.
    pub const fn is_forwarding(self) -> bool {
        matches!(self, Channel::Forward | Channel::ForwardLarge | Channel::Wait)
    }

    /// Returns the maximum number of calls that are queued or in flight on one connection.
    pub const fn max_calls(self) -> usize {
        match self {
            // Every client of a node may be waiting at once, and each call is charged for its memory.
            Channel::Forward | Channel::Wait => 128 << 10,
            _ => 8192,
        }
    }
}

/// The wire identifier of an [`Endpoint`]. Variants are numbered by position, so add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Method {
    /// Delivers Raft messages other than appends.
    RaftControl,
    /// Delivers Raft appends.
    RaftAppend,
    /// Reads the next rows of a snapshot.
    SnapshotChunk,
    /// Reads one row, to repair a corrupt copy.
    Row,
    /// Requests or reads a consistency digest.
    Digest,
    /// Executes a step on the target of a slot migration.
    Migrate,
    /// Executes transactions.
    Execute,
    /// Reads part of a large value.
    ReadChunk,
    /// Releases the rows that were pinned for a reply.
    ReleasePins,
    /// Resolves a scan cursor.
    Cursor,
    /// Runs an administrative operation.
    Admin,
    /// Registers a worker with the masters.
    Register,
    /// Registers an additional master.
    RegisterMaster,
    /// Reports a worker's status to the masters.
    Heartbeat,
    /// Recovers the topology from the workers.
    Recovery,
    /// Returns a node's identity.
    Identify,
    /// Checks whether a node can serve requests.
    Ready,
    /// Publishes messages to a node's subscribers.
    Deliver,
    /// Reads committed changes for watchers.
    Changes,
    /// Reads the next piece of a streamed reply.
    ReadPiece,
    /// Tells a starting server whether a node belongs to a cluster.
    Announce,
    /// Reports on the activity of a node's clients.
    Report,
    /// Asks which Redis clients take a node for their master.
    Claims,
    /// Queries the subscriptions or the scripts of a node.
    Ask,
    /// Asks a leader how much of its log the followers have.
    Copies,
    /// Asks a worker for a newer topology.
    NewerTopology,
    /// Asks a worker for its term, to confirm a read. Since cluster version 22.
    AskTerm,
    /// Asks a node which published messages it has sent and received. Since cluster version 22.
    Survey,
    /// Lists, closes or unblocks a node's Redis clients. Since cluster version 22.
    OrderClients,
}

impl Method {
    /// All methods, in declaration order.
    pub const ALL: &[Method] = &[
        Method::RaftControl,
        Method::RaftAppend,
        Method::SnapshotChunk,
        Method::Row,
        Method::Digest,
        Method::Migrate,
        Method::Execute,
        Method::ReadChunk,
        Method::ReleasePins,
        Method::Cursor,
        Method::Admin,
        Method::Register,
        Method::RegisterMaster,
        Method::Heartbeat,
        Method::Recovery,
        Method::Identify,
        Method::Ready,
        Method::Deliver,
        Method::Changes,
        Method::ReadPiece,
        Method::Announce,
        Method::Report,
        Method::Claims,
        Method::Ask,
        Method::Copies,
        Method::NewerTopology,
        Method::AskTerm,
        Method::Survey,
        Method::OrderClients,
    ];
}

/// Why a call returned no response.
#[derive(Debug, Clone)]
pub enum CallError {
    /// The peer has not executed the request and never will, so it is safe to retry.
    NotSent(Error),
    /// The peer may have executed the request, or may still do so.
    NoReply(Error),
    /// The peer's handler returned this error.
    Remote(Error),
}

impl CallError {
    /// Returns the underlying error.
    pub fn error(&self) -> &Error {
        let (CallError::NotSent(error) | CallError::NoReply(error) | CallError::Remote(error)) = self;
        error
    }

    /// Converts into the underlying error, which does not indicate whether the request was sent.
    pub fn into_error(self) -> Error {
        let (CallError::NotSent(error) | CallError::NoReply(error) | CallError::Remote(error)) = self;
        error
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Error {
        error.into_error()
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error().fmt(f)
    }
}

impl std::error::Error for CallError {}

/// Carries a value as JSON text, for types that need a self-describing format: those with optional, flattened or
/// untagged fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Json<T>(pub T);

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&serde_json::to_vec(&self.0).map_err(S::Error::custom)?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Json<T>, D::Error> {
        let text = <&[u8]>::deserialize(deserializer)?;
        serde_json::from_slice(text).map(Json).map_err(D::Error::custom)
    }
}
