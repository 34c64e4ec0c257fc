//! The messages that routers exchange.

use crate::access::Tenant;
use crate::encoding::codec::Blob;
use crate::kv::{ChunkedValue, Key, Reply, Request, Response, Selection};
use crate::replica::TermAnswer;
use crate::rpc::{Channel, Endpoint, Method};
use serde::{Deserialize, Deserializer, Serialize};
use std::ops::Range;

/// Executes transactions on a member of a group.
pub(super) struct Execute;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExecuteRequest {
    /// The group that the receiver must belong to.
    pub group: u32,
    /// Whether a member that is not the leader should relay the request to the leader.
    pub relay: bool,
    pub request: Request,
    /// The term of the sender when it sent this message, if it is a member of the group.
    #[serde(deserialize_with = "absent_before_version_22")]
    pub answer: Option<TermAnswer>,
}

/// A message of cluster version 21 ends before the field, and a node of that version ignores it.
fn absent_before_version_22<'de, D: Deserializer<'de>>(field: D) -> Result<Option<TermAnswer>, D::Error> {
    Ok(Option::deserialize(field).unwrap_or_default())
}

#[derive(Debug, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "almost every response is the large variant")]
pub(super) enum ExecuteResponse {
    Executed {
        response: Response,
        /// The member that executed the request, if it was relayed.
        leader: Option<u32>,
        /// The lease that holds the pins of the response, if it has any.
        lease: Option<u64>,
    },
    NotLeader {
        leader: Option<u32>,
    },
}

impl Endpoint for Execute {
    const METHOD: Method = Method::Execute;
    const CHANNEL: Channel = Channel::Forward;
    type Request = ExecuteRequest;
    type Response = ExecuteResponse;
}

/// Like [`Execute`], but for blocking commands. Uses a separate connection so that other requests are not delayed.
pub(super) struct ExecuteBlocking;

impl Endpoint for ExecuteBlocking {
    const METHOD: Method = Method::Execute;
    const CHANNEL: Channel = Channel::Wait;
    type Request = ExecuteRequest;
    type Response = ExecuteResponse;
}

/// Like [`Execute`], but for a request that takes long to send.
pub(super) struct ExecuteLarge;

impl Endpoint for ExecuteLarge {
    const METHOD: Method = Method::Execute;
    const CHANNEL: Channel = Channel::ForwardLarge;
    type Request = ExecuteRequest;
    type Response = ExecuteResponse;
}

/// Asks a worker for its term. A leader forwards next to nothing to its followers, so the question waits
/// behind nothing.
pub(super) struct AskTerm;

impl Endpoint for AskTerm {
    const METHOD: Method = Method::AskTerm;
    const CHANNEL: Channel = Channel::Forward;
    type Request = ();
    type Response = Option<TermAnswer>;
}

/// A read under the lease of an earlier [`ExecuteResponse`], which it renews.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Leased<R> {
    pub lease: u64,
    pub tenant: Tenant,
    pub read: R,
}

/// Reads the next piece of a streamed reply. Also returns what remains of the selection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ReadPiece {
    pub key: Key,
    pub selection: Selection,
    /// The read fails if a large element makes the piece exceed this.
    pub max_bytes: u64,
}

impl Endpoint for ReadPiece {
    const METHOD: Method = Method::ReadPiece;
    const CHANNEL: Channel = Channel::Bulk;
    type Request = Leased<ReadPiece>;
    type Response = (Reply, Selection);
}

/// Reads part of one chunk of a value.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ReadChunk {
    pub value: ChunkedValue,
    pub number: u32,
    /// The byte range to read within the chunk.
    pub range: Range<usize>,
}

impl Endpoint for ReadChunk {
    const METHOD: Method = Method::ReadChunk;
    const CHANNEL: Channel = Channel::Bulk;
    type Request = Leased<ReadChunk>;
    type Response = Blob;
}

/// Ends a lease. It is sent as a notification; if it is lost, the lease expires.
pub(super) struct ReleasePins;

impl Endpoint for ReleasePins {
    const METHOD: Method = Method::ReleasePins;
    const CHANNEL: Channel = Channel::Control;
    type Request = u64;
    type Response = ();
}

/// Fetches the key of a scan cursor from the node that issued it.
pub(super) struct LookUpCursor;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CursorRequest {
    pub tenant: Tenant,
    pub cursor: u64,
}

impl Endpoint for LookUpCursor {
    const METHOD: Method = Method::Cursor;
    const CHANNEL: Channel = Channel::Forward;
    type Request = CursorRequest;
    type Response = Blob;
}
