//! Reads request bodies within limits on size, time and memory.
//!
//! An oversized body is rejected by its `Content-Length` before it is read. A client that stalls or sends too
//! slowly is disconnected. A truncated body is treated as an error, so an incomplete request never modifies data.

use super::call::{Call, content_length};
use super::params::bad_request;
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::STREAMED_TTL_MS;
use crate::limits::{Reservation, pools};
use crate::node::Node;
use crate::server::socket::ReadAhead;
use crate::store::record::CHUNK_SIZE;
use actix_web::dev::Payload;
use actix_web::error::PayloadError;
use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tokio::time::sleep;

/// How long a body may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time, a body must have averaged at least [`MIN_BYTES_PER_SECOND`].
const RATE_GRACE: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 4096;
const _: () = assert!(CHUNK_SIZE as u64 / MIN_BYTES_PER_SECOND * 1000 < STREAMED_TTL_MS);
/// How long to wait for a body during shutdown. This is enough for data that is already in transit.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(400);

/// An incoming body.
pub struct BodyReader<'a> {
    node: &'a Node,
    payload: Payload,
    /// Set if the body is read from a connection.
    read_ahead: Option<&'a Arc<ReadAhead>>,
    /// The announced length in bytes, if any.
    pub length: Option<u64>,
    started: Instant,
    received: u64,
}

impl<'a> BodyReader<'a> {
    /// Takes the body of a request.
    pub fn take(call: &mut Call<'a>) -> BodyReader<'a> {
        let reader =
            BodyReader::new(call.node, Payload::take(&mut call.payload), content_length(call.request));
        BodyReader { read_ahead: call.request.conn_data(), ..reader }
    }

    /// Creates a reader that applies the same limits to a `payload` from another source, such as a local file.
    pub fn new(node: &'a Node, payload: Payload, length: Option<u64>) -> BodyReader<'a> {
        BodyReader { node, payload, read_ahead: None, length, started: Instant::now(), received: 0 }
    }

    /// Converts the reader into a stream of the body's slices.
    pub fn into_stream(self) -> impl Stream<Item = Result<Bytes>> + 'a {
        stream::try_unfold(self, async |mut reader| Ok(reader.next().await?.map(|slice| (slice, reader))))
    }

    /// Returns the next slice, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>> {
        let slice = match self.payload.next().now_or_never() {
            Some(slice) => slice,
            None => Box::pin(self.wait()).await?,
        };
        match slice {
            Some(Ok(bytes)) => {
                self.received += bytes.len() as u64;
                self.node.metrics.request_body_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                Ok(Some(bytes))
            }
            None if self.length.is_none_or(|length| length == self.received) => Ok(None),
            _ => Err(bad_request(format!("the request body was truncated after {} bytes", self.received))),
        }
    }

    async fn wait(&mut self) -> Result<Option<Result<Bytes, PayloadError>>> {
        let received = self.received;
        let elapsed = self.started.elapsed();
        let timed_out = || {
            let detail = format!("timed out reading the request body after {received} bytes");
            Error::new(ErrorCode::RequestTimeout, detail)
        };
        if elapsed > RATE_GRACE && received < MIN_BYTES_PER_SECOND * elapsed.as_secs() {
            return Err(timed_out());
        }
        let mut stopping = self.node.stopping();
        let shutdown = async {
            // The sender lives as long as the node, so this cannot fail.
            let _ = stopping.wait_for(|stopping| *stopping).await;
            sleep(SHUTDOWN_GRACE).await;
        };
        // A slice of a chunked body may hold nothing but framing, so it can take several.
        let slice = poll_fn(|context| {
            let slice = self.payload.poll_next_unpin(context);
            if let (Poll::Pending, Some(read_ahead), None) = (&slice, self.read_ahead, self.length) {
                read_ahead.allow_more_body();
            }
            slice
        });
        tokio::select! {
            slice = slice => Ok(slice),
            () = sleep(STALL_TIMEOUT) => Err(timed_out()),
            () = shutdown => {
                Err(Error::new(ErrorCode::Closed, "this node is stopping; the request body was not read"))
            }
        }
    }
}

/// Pays for a body, and for what it is parsed into.
pub struct BodyMemory {
    reservation: Reservation,
    /// Set if the request may exceed the pool.
    overdraft: Option<Reservation>,
}

impl BodyMemory {
    /// Reserves `more` bytes, or fails with [`ErrorCode::Overloaded`].
    pub fn grow(&mut self, more: usize) -> Result<()> {
        if self.overdraft.is_none() {
            return self.reservation.grow_or_overdraw(more);
        }
        self.reservation.set_unchecked(self.reservation.amount() + more);
        Ok(())
    }
}

/// Reads a complete body of at most `limit` bytes. Hold its memory while the bytes are in use.
///
/// # Errors
///
/// [`ErrorCode::RequestTooLarge`], [`ErrorCode::RequestTimeout`], [`ErrorCode::Overloaded`], [`ErrorCode::BadRequest`]
/// if the body is truncated, or [`ErrorCode::Closed`] if the node is stopping.
pub async fn read(call: &mut Call<'_>, limit: usize) -> Result<(Vec<u8>, BodyMemory)> {
    let check_length = |length: u64| {
        if length <= limit as u64 {
            return Ok(());
        }
        Err(Error::new(ErrorCode::RequestTooLarge, format!("the request body exceeds {limit} bytes"))
            .hint("split it into smaller requests"))
    };
    let mut reader = BodyReader::take(call);
    let tenant = call.caller.tenant();
    let length = reader.length.unwrap_or(0);
    check_length(length)?;
    let mut memory = BodyMemory { reservation: pools::REQUESTS.empty(tenant), overdraft: None };
    let mut bytes = Vec::new();
    // A body that may be larger than any share waits for its turn, like such a request of the Redis protocol.
    if length > pools::REQUESTS.limit() as u64 / 4 {
        let turn = clock::timeout(call.timeout()?, pools::OVERDRAFTS.acquire(tenant, 1)).await;
        memory.overdraft = Some(turn.map_err(|_| pools::OVERDRAFTS.exhausted(1))?);
        bytes.reserve_exact(length as usize);
    }
    while let Some(slice) = reader.next().await? {
        check_length(reader.received)?;
        memory.grow(slice.len())?;
        // Growing copies the body, but a client must not get memory by merely announcing a length.
        if length <= 16 * reader.received {
            bytes.reserve_exact((length as usize).saturating_sub(bytes.len()));
        }
        bytes.extend_from_slice(&slice);
    }
    Ok((bytes, memory))
}
