//! Streams chunked values, from this node's replica or from the node that returned them.
//!
//! Clients may read as slowly as they like, so the chunks that downloads hold are charged to a memory budget.
//! A download that cannot reserve memory is not rejected: it keeps only the slice that it is sending, and reads the
//! chunk again for the next slice.

use crate::access::{Caller, Tenant, printable};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::chunks::read_chunk;
use crate::kv::{ChunkedValue, Pin};
use crate::limits::{Reservation, blocking, pools};
use crate::router::Router;
use crate::router::endpoints::{ReadChunk, ReadChunkRequest};
use crate::rpc::CallError;
use crate::store::record::CHUNK_SIZE;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, ready};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The size of the slices that a stream returns. A connection holds a copy of one or two.
const SLICE_BYTES: usize = 32 << 10;
/// The size of the slices while memory is plentiful. A slice of this size still fits in the CPU cache.
const IDLE_SLICE_BYTES: usize = 128 << 10;
/// How long a read waits for a corrupt chunk to be fetched from another member.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);
const REMOTE_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Part of a value, together with its memory reservation.
type Buffer = (Bytes, Reservation);

/// A range of a chunked value that is being read. Created by [`Router::open_chunks`].
pub struct ChunkStream {
    router: Arc<Router>,
    value: Arc<ChunkedValue>,
    tenant: Tenant,
    /// The key, for error messages.
    name: String,
    /// The bytes that follow `buffer`.
    unread: Range<u64>,
    buffer: Option<Buffer>,
    /// The read of the first bytes of `unread`, if it has been started ahead of time.
    prefetch: Option<LocalBoxFuture<'static, Result<Buffer>>>,
}

impl ChunkStream {
    /// Returns the next 128 KiB or less, or `None` at the end. Only verified bytes are returned.
    ///
    /// # Errors
    ///
    /// `ValueUnrecoverable` if no member has an intact chunk; `Interrupted` if the value was replaced and is
    /// no longer pinned, or its node does not reply; `Closed`; `StorageFailure`.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.buffer.as_ref().is_none_or(|(bytes, _)| bytes.is_empty()) {
            self.buffer = None;
            if self.unread.is_empty() {
                return Ok(None);
            }
            self.refill().await.map_err(|error| self.describe(&error))?;
        }
        let size = if pools::REPLIES.is_idle() { IDLE_SLICE_BYTES } else { SLICE_BYTES };
        Ok(self.buffer.as_mut().map(|(bytes, _)| bytes.split_to(size.min(bytes.len()))))
    }

    async fn refill(&mut self) -> Result<()> {
        let prefetched = match self.prefetch.take() {
            // A failed prefetch is retried, because it may have timed out only because the client was slow.
            Some(prefetch) => prefetch.await.ok(),
            None => None,
        };
        let buffer = match prefetched {
            Some(buffer) => buffer,
            None => self.read_next().await?,
        };
        self.unread.start += buffer.0.len() as u64;
        self.buffer = Some(buffer);
        if !self.unread.is_empty() && pools::REPLIES.is_idle() {
            let mut read = self.read_next();
            // The first poll starts the read, which then proceeds on another thread.
            self.prefetch =
                Some(read.as_mut().now_or_never().map_or(read, |result| ready(result).boxed_local()));
        }
        Ok(())
    }

    /// Reads from the start of `unread` to the end of its chunk, or less.
    fn read_next(&self) -> LocalBoxFuture<'static, Result<Buffer>> {
        let chunk_size = u64::from(self.value.layout.chunk_size.max(1));
        let (number, offset) = (self.unread.start / chunk_size, self.unread.start % chunk_size);
        let end = chunk_size.min(offset + (self.unread.end - self.unread.start));
        let (router, value) = (Arc::clone(&self.router), Arc::clone(&self.value));
        let (tenant, range) = (self.tenant, offset as usize..end as usize);
        async move { router.read_range(value, number as u32, range, tenant).await }.boxed_local()
    }

    fn describe(&self, error: &Error) -> Error {
        let code = match error.code() {
            code @ (ErrorCode::Closed | ErrorCode::Overloaded) => code,
            code if code.is_node_failure() => code,
            // A new request would succeed: it finds the new value, or the new leader.
            ErrorCode::Conflict | ErrorCode::Unreachable | ErrorCode::Moved => ErrorCode::Interrupted,
            code if code.is_unavailable() => ErrorCode::Interrupted,
            _ => ErrorCode::ValueUnrecoverable,
        };
        Error::new(code, format!("cannot read the value of {}: {}", self.name, error.detail()))
            .hint(error.hint_text().unwrap_or("retry later"))
    }
}

impl Router {
    /// Streams `range` of a chunked value that a reply refers to. `name` is the value's key, for error messages.
    pub fn open_chunks(
        self: &Arc<Router>,
        caller: &Caller,
        value: ChunkedValue,
        range: Range<u64>,
        name: &[u8],
    ) -> ChunkStream {
        ChunkStream {
            router: Arc::clone(self),
            unread: range.start..range.end.min(value.size),
            value: Arc::new(value),
            tenant: caller.tenant(),
            name: printable(name),
            buffer: None,
            prefetch: None,
        }
    }

    pub(in crate::router) async fn serve_chunk(&self, request: ReadChunkRequest) -> Result<Buffer> {
        let ReadChunkRequest { lease, tenant, mut value, number, range } = request;
        if range.is_empty() || range.end > CHUNK_SIZE {
            return Err(Error::new(ErrorCode::BadRequest, "the range is outside the chunk"));
        }
        // If the request was relayed, the chunks are on the leader.
        value.pin.lease =
            self.leases.lock().renew(lease, self.now()).first().and_then(|pin| pin.lease.clone());
        self.read_range(Arc::new(value), number, range, tenant).await
    }

    /// Reads `range` of a chunk. If memory is short, returns only a prefix, which is never empty.
    async fn read_range(
        &self,
        value: Arc<ChunkedValue>,
        number: u32,
        mut range: Range<usize>,
        tenant: Tenant,
    ) -> Result<Buffer> {
        let mut reservation = pools::REPLIES.empty(tenant);
        let is_buffered = reservation.grow(range.len()).is_ok();
        if !is_buffered {
            range.end = range.end.min(range.start + SLICE_BYTES);
        }
        let length = range.len();
        let bytes = if let Some(lease) = &value.pin.lease {
            let value = ChunkedValue { pin: Pin::default(), ..*value };
            let request = ReadChunkRequest { lease: lease.id, tenant, value, number, range };
            let deadline = Instant::now() + REMOTE_READ_TIMEOUT;
            match self.client.call::<ReadChunk>(&lease.address, &request, deadline).await {
                Ok(bytes) => bytes.0,
                Err(CallError::Remote(error)) => return Err(error),
                Err(error) => return Err(Error::new(ErrorCode::Unreachable, error.error().detail())),
            }
        } else {
            self.read_local_range(value, number, range, (!is_buffered).then_some(tenant)).await?
        };
        if bytes.is_empty() || bytes.len() > length {
            return Err(Error::new(ErrorCode::Corrupt, "a chunk does not match the value's metadata"));
        }
        reservation.set_unchecked(bytes.len().min(reservation.amount()));
        Ok((bytes, reservation))
    }

    /// Reads `range` of a chunk from the local replica. `unbuffered_for` is set to the tenant if no memory budget
    /// covers the read. Such a read must wait for a permit.
    async fn read_local_range(
        &self,
        value: Arc<ChunkedValue>,
        number: u32,
        range: Range<usize>,
        unbuffered_for: Option<Tenant>,
    ) -> Result<Bytes> {
        let chunk_size = u64::from(value.layout.chunk_size);
        let chunk_length = value.size.saturating_sub(u64::from(number) * chunk_size).min(chunk_size);
        let range = Some(range).filter(|range| *range != (0..chunk_length as usize));
        let mut backoff = Backoff::up_to(REPAIR_POLL_INTERVAL).within(REPAIR_TIMEOUT);
        loop {
            let permit = match unbuffered_for {
                Some(tenant) => Some(pools::UNBUFFERED_READS.acquire(tenant, 1).await),
                None => None,
            };
            let (replica, value, range) = (self.replica()?, Arc::clone(&value), range.clone());
            let read = blocking(move || {
                let (_permit, snapshot) = (permit, replica.snapshot()?);
                read_chunk(&*snapshot.view, &value, number, range)
                    .map_err(|error| replica.report_failure(&snapshot, &error))
            });
            match read.await {
                Err(error) if error.code().is_data_in_transit() => {
                    tokio::time::sleep(backoff.next().ok_or(error)?).await;
                }
                result => return result,
            }
        }
    }
}
