//! Streams a chunked value to a client.
//!
//! Clients may read as slowly as they like, so the chunks that downloads hold are charged to a memory budget.
//! A download that cannot reserve memory is not rejected: it keeps only the slice that it is sending, and reads the
//! chunk again for the next slice.

use super::reader::{Reader, SLICE_BYTES};
use crate::access::{Caller, Tenant};
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{ChunkedValue, Pin};
use crate::limits::{Reservation, pools};
use crate::router::endpoints::ReadChunk;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, ready};
use std::ops::Range;
use std::sync::Arc;

/// The size of the slices while memory is plentiful. A connection holds a copy of one or two, which still fit
/// in the CPU cache.
const IDLE_SLICE_BYTES: usize = 128 << 10;

/// Part of a value, together with its memory reservation.
type Buffer = (Bytes, Reservation);

/// A range of a chunked value that is being read.
pub struct Download {
    reader: Arc<Reader>,
    value: ChunkedValue,
    tenant: Tenant,
    /// The key, for error messages.
    name: String,
    /// The bytes that follow `buffer`.
    unread: Range<u64>,
    buffer: Option<Buffer>,
    /// The read of the first bytes of `unread`, if it has been started ahead of time.
    prefetch: Option<LocalBoxFuture<'static, Result<Buffer>>>,
}

impl Download {
    /// Streams `range` of a chunked value that a reply refers to. `name` is the value's key, for error messages.
    pub fn new(
        reader: &Arc<Reader>,
        caller: &Caller,
        value: ChunkedValue,
        range: Range<u64>,
        name: &[u8],
    ) -> Download {
        Download {
            reader: Arc::clone(reader),
            unread: range.start..range.end.min(value.size),
            value,
            tenant: caller.tenant(),
            name: printable(name),
            buffer: None,
            prefetch: None,
        }
    }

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
        let number = self.unread.start / chunk_size;
        let offset = self.unread.start % chunk_size;
        let end = chunk_size.min(offset + (self.unread.end - self.unread.start));
        let value = ChunkedValue { pin: Pin::default(), ..self.value };
        let read = ReadChunk { value, number: number as u32, range: offset as usize..end as usize };
        let reader = Arc::clone(&self.reader);
        let pin = self.value.pin.clone();
        let tenant = self.tenant;
        async move { reader.read_chunk(tenant, &pin, read).await }.boxed_local()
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
        Error::new(code, format!("cannot read the value of {}: {}", self.name, error.summary()))
            .hint(error.hint_text().unwrap_or("retry later"))
    }
}
