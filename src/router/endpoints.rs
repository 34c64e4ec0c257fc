//! The messages that routers exchange.

use crate::access::Tenant;
use crate::encoding::codec::Blob;
use crate::kv::{ChunkedValue, Key, Reply, Request, Response, Selection};
use crate::rpc::{Channel, Endpoint, Method};
use serde::{Deserialize, Serialize};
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
