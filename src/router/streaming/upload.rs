//! Stores values of any size.
//!
//! The node that receives a large value splits it into chunks and writes a few at a time. Each chunk is an ordinary
//! write, so it follows leader changes and migrations, and a final command assembles the chunks into the value. An
//! upload needs a few MiB of memory, and the body is read no faster than it is stored.
//!
//! Nobody can resume such an upload, so its chunks must go when the request ends in any other way. That
//! includes a reset connection, after which the request's future is dropped without running again. A task of
//! its own therefore does that.

use crate::access::{Caller, Tenant};
use crate::api::Condition;
use crate::backoff::Backoff;
use crate::clock;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{
    FinishUpload, Key, MAX_VALUE_SIZE, Outcome, Reply, Set, Transaction, Ttl, UploadCommand, UploadId,
    check_value_size,
};
use crate::limits::{Pool, Reservation, UNCHARGED_BYTES, pools};
use crate::router::{DEFAULT_TIMEOUT, Options, Router};
use crate::store::record::CHUNK_SIZE;
use crate::system::random_u64;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum number of in-flight chunks per value. The leader accepts twice as many out of order.
const CHUNKS_IN_FLIGHT: usize = 8;
/// How long a chunk is retried while its group is overloaded.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(10);
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(50);

/// The arguments of [`Router::upload`], apart from the value.
#[derive(Debug, Clone)]
pub struct Put {
    pub key: Key,
    /// The content type, as in [`Set`].
    pub content_type: String,
    pub ttl: Ttl,
    /// The required state of the key.
    pub condition: Condition,
    /// The client's request ID.
    pub id: Option<String>,
}

/// Splits a body into chunks.
struct ChunkReader<'a, S> {
    body: Pin<&'a mut S>,
    /// Bytes that were received but are not in a chunk yet.
    unread: Bytes,
    has_ended: bool,
    /// The length of the body, if it is known in advance.
    length: Option<u64>,
    tenant: Tenant,
}

impl<S: Stream<Item = Result<Bytes>>> ChunkReader<'_, S> {
    /// Waits until more bytes arrive or the body ends. Returns `true` if no bytes are left.
    async fn is_at_end(&mut self) -> Result<bool> {
        while self.unread.is_empty() && !self.has_ended {
            match self.body.next().await {
                Some(bytes) => self.unread = bytes?,
                None => self.has_ended = true,
            }
        }
        Ok(self.unread.is_empty())
    }

    /// Appends to `chunk` until it has `length` bytes or the body ends.
    async fn fill(&mut self, chunk: &mut Vec<u8>, length: usize) -> Result<()> {
        while chunk.len() < length && !self.is_at_end().await? {
            chunk.extend_from_slice(&self.unread.split_to(self.unread.len().min(length - chunk.len())));
        }
        Ok(())
    }

    /// Reads the first chunk. A small value does not wait for memory behind large ones.
    async fn first_chunk(&mut self) -> Result<(Vec<u8>, Reservation)> {
        let expected =
            self.length.map_or(UNCHARGED_BYTES, |length| length.min(UNCHARGED_BYTES as u64) as usize);
        let mut chunk = Vec::new();
        // A value that is in memory already has been charged to the same pool, and would wait for itself.
        if self.is_at_end().await? || self.unread.len() <= UNCHARGED_BYTES {
            let reservation = reserve(&pools::REQUESTS, self.tenant, expected).await?;
            chunk.reserve_exact(expected);
            self.fill(&mut chunk, UNCHARGED_BYTES).await?;
            if self.is_at_end().await? {
                return Ok((chunk, reservation));
            }
        }
        let reservation = reserve(&pools::UPLOADS, self.tenant, CHUNK_SIZE).await?;
        let expected = self.length.map_or(0, |length| length.min(CHUNK_SIZE as u64) as usize);
        chunk.reserve_exact(expected.saturating_sub(chunk.len()));
        self.fill(&mut chunk, CHUNK_SIZE).await?;
        Ok((chunk, reservation))
    }

    async fn next_chunk(&mut self) -> Result<Option<(Vec<u8>, Reservation)>> {
        if self.is_at_end().await? {
            return Ok(None);
        }
        let reservation = reserve(&pools::UPLOADS, self.tenant, CHUNK_SIZE).await?;
        let mut chunk = Vec::with_capacity(CHUNK_SIZE);
        self.fill(&mut chunk, CHUNK_SIZE).await?;
        Ok(Some((chunk, reservation)))
    }
}

impl Router {
    /// Stores `body` as the value of a key. `length` is its size, if known in advance. The stream must enforce its
    /// own timeouts. Returns [`Reply::Stored`] or [`Reply::ConditionFailed`], and the size of the value.
    ///
    /// # Errors
    ///
    /// Returns any error from `body`, [`Router::execute`] or [`Router::upload_step`].
    pub async fn upload(
        self: &Arc<Self>,
        caller: &Caller,
        put: Put,
        length: Option<u64>,
        body: impl Stream<Item = Result<Bytes>>,
        options: Options,
    ) -> Result<(Reply, u64)> {
        put.key.check_length()?;
        check_value_size(length.unwrap_or(0), self.max_value.min(MAX_VALUE_SIZE))?;
        let tenant = caller.tenant();
        let mut reader =
            ChunkReader { body: pin!(body), unread: Bytes::new(), has_ended: false, length, tenant };
        let (chunk, reservation) = reader.first_chunk().await?;
        if !reader.is_at_end().await? {
            // Boxed because it would make the future of every small write much larger.
            return Box::pin(self.upload_chunks(caller, put, (chunk, reservation), reader, options)).await;
        }
        let Put { key, content_type, ttl, condition, id } = put;
        let size = chunk.len() as u64;
        let set = Set { ttl, condition, content_type, ..Set::new(key, chunk.into()) };
        let outcome = self.execute(caller, Transaction::single(set).with_id(id), options).await?;
        Ok((outcome.into_reply(), size))
    }

    /// Executes a step of an upload other than the last.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`], except that an unknown outcome becomes `Interrupted`:
    /// whatever happened to the step, the value was not stored.
    pub async fn upload_step(
        &self,
        caller: &Caller,
        command: UploadCommand,
        options: Options,
    ) -> Result<Reply> {
        match self.execute(caller, Transaction::single(command), options).await {
            Err(error) if error.code() == ErrorCode::UnknownOutcome => {
                let detail = format!("{}; the value was not stored", error.summary());
                Err(Error::new(ErrorCode::Interrupted, detail)
                    .hint("retry; put-file resumes where it stopped"))
            }
            result => result.map(Outcome::into_reply),
        }
    }

    async fn upload_chunks<S: Stream<Item = Result<Bytes>>>(
        self: &Arc<Self>,
        caller: &Caller,
        put: Put,
        first: (Vec<u8>, Reservation),
        reader: ChunkReader<'_, S>,
        options: Options,
    ) -> Result<(Reply, u64)> {
        let upload = UploadId::new(Tenant::STREAMED, &put.key, &format!("{:016x}", random_u64()?));
        let abort = UploadCommand::Abort { key: put.key.clone(), upload };
        let (consumed, end_of_request) = oneshot::channel();
        tokio::task::spawn_local(Arc::clone(self).discard_unless(
            end_of_request,
            caller.clone(),
            abort.clone(),
        ));

        // A repeated request gets the reply of the first, and leaves its own chunks unused.
        let may_be_repeated = put.id.is_some();
        let result = self.store_chunks(caller, put, upload, first, reader, options).await;
        match &result {
            Ok(_) if may_be_repeated => {}
            Ok(_) => drop(consumed.send(())),
            // The client must not wait for a second timeout.
            Err(error) if error.code().is_unavailable() || error.code() == ErrorCode::UnknownOutcome => {}
            // The client may retry at once, and need the room.
            Err(_) => self.discard(caller, abort).await,
        }
        result
    }

    /// Sends `abort` if the sender of `consumed` is dropped without having sent anything.
    async fn discard_unless(
        self: Arc<Self>,
        consumed: oneshot::Receiver<()>,
        caller: Caller,
        abort: UploadCommand,
    ) {
        if consumed.await.is_ok() {
            return;
        }
        self.discard(&caller, abort.clone()).await;
        // A chunk that was still on its way has started the upload again.
        tokio::time::sleep(DEFAULT_TIMEOUT).await;
        self.discard(&caller, abort).await;
    }

    async fn discard(&self, caller: &Caller, abort: UploadCommand) {
        if let Err(error) = self.upload_step(caller, abort, Options::new(DEFAULT_TIMEOUT)).await {
            log::debug!("no upload was discarded: {error}");
        }
    }

    async fn store_chunks<S: Stream<Item = Result<Bytes>>>(
        &self,
        caller: &Caller,
        Put { key, content_type, ttl, condition, id }: Put,
        upload: UploadId,
        first: (Vec<u8>, Reservation),
        reader: ChunkReader<'_, S>,
        options: Options,
    ) -> Result<(Reply, u64)> {
        let length = reader.length;

        // Write the chunks as they arrive, several at a time. Each holds its memory until it is written.
        let rest = stream::try_unfold(reader, |mut reader| async move {
            Ok::<_, Error>(reader.next_chunk().await?.map(|chunk| (chunk, reader)))
        });
        let mut size = 0;
        let mut checksum = crc32fast::Hasher::new();
        let writes = stream::iter([Ok(first)]).chain(rest).enumerate().map(|(number, chunk)| {
            let (chunk, reservation) = chunk?;
            checksum.update(&chunk);
            size += chunk.len() as u64;
            check_value_size(size, self.max_value.min(MAX_VALUE_SIZE))?;
            let command =
                UploadCommand::put_chunk(key.clone(), upload, number as u32, chunk.into()).announcing(length);
            Ok(async move {
                let _reservation = reservation;
                self.write_chunk(caller, command, options).await
            })
        });
        writes.try_buffered(CHUNKS_IN_FLIGHT).try_collect::<()>().await?;

        // One last transaction checks the condition and makes the value visible.
        let checksum = Some(checksum.finalize());
        let finish = FinishUpload { key, upload, size, checksum, content_type, ttl, condition };
        let transaction = Transaction::single(UploadCommand::Finish(finish)).with_id(id);
        Ok((self.execute(caller, transaction, options).await?.into_reply(), size))
    }

    /// Writes one chunk. Retries while the group is overloaded, because the client cannot send a single chunk
    /// again.
    async fn write_chunk(&self, caller: &Caller, command: UploadCommand, options: Options) -> Result<()> {
        let mut backoff = Backoff::up_to(OVERLOAD_BACKOFF).within(OVERLOAD_TIMEOUT);
        loop {
            let result = self.upload_step(caller, command.clone(), options).await;
            // A chunk misses its deadline when it waits too long in the leader's queue.
            let result = result.map_err(|error| match error.code() {
                ErrorCode::DeadlineExceeded => Error::new(ErrorCode::Overloaded, error.detail())
                    .outcome(error.stated_outcome())
                    .hint("send fewer or smaller requests concurrently"),
                _ => error,
            });
            match result {
                Err(error) if error.code() == ErrorCode::Overloaded => {
                    tokio::time::sleep(backoff.next().ok_or(error)?).await;
                }
                result => return result.map(drop),
            }
        }
    }
}

/// Waits for `bytes` of memory.
async fn reserve(pool: &'static Pool, tenant: Tenant, bytes: usize) -> Result<Reservation> {
    const TIMEOUT: Duration = Duration::from_secs(10);
    let reserved = clock::timeout(TIMEOUT, pool.acquire(tenant, bytes)).await;
    reserved.map_err(|_| pool.exhausted(bytes))
}
