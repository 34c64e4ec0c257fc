//! Reads the rows that a [`Pin`] protects, wherever that pin is held.

use super::leases::Leases;
use crate::access::Tenant;
use crate::backoff::Backoff;
use crate::clock::{self, Instant};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{self, Keyspace, Pin, PinLease, Reply, Response, Selection, Snapshot, StreamedReply};
use crate::limits::{Pool, Reservation, blocking, pools};
use crate::replica::{HeldSnapshot, Replica};
use crate::router::Host;
use crate::router::endpoints::{Leased, ReadChunk, ReadPiece};
use crate::router::errors::moved;
use crate::rpc::{self, CallError, Endpoint, RpcReply};
use crate::store::record::CHUNK_SIZE;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// How much of a chunk is read at a time while memory is short.
pub(super) const SLICE_BYTES: usize = 32 << 10;
/// How long a read waits for a corrupt value to be fetched from another member.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A client need not wait this long. One that gives up sooner resumes its download with a range request.
const REMOTE_READ_TIMEOUT: Duration = Duration::from_secs(20);
// Otherwise a remote read would time out while its source waits for a repair.
const _: () = assert!(REMOTE_READ_TIMEOUT.as_millis() > REPAIR_TIMEOUT.as_millis());
const MAX_READ_AHEAD_BYTES: u64 = 2 << 20;
/// How long a larger piece waits for memory.
const ROOM_TIMEOUT: Duration = Duration::from_secs(10);

/// The guard of a streamed reply on the node that evaluated it.
struct ReplyGuard {
    snapshot: HeldSnapshot<Keyspace>,
    _share: Reservation,
}

/// Keeps `snapshot` for as long as the streamed replies in `response` exist, if there are any. They use up `share`, or
/// else a new share of [`pools::STREAMED_REPLIES`]. Returns `false` if none is free, and `response` must then be
/// dropped.
///
/// # Errors
///
/// Fails if the replica has stopped.
pub(in crate::router) fn pin_snapshot(
    replica: &Replica<Keyspace>,
    snapshot: &Arc<Snapshot>,
    (tenant, share): (Tenant, Option<Reservation>),
    response: &mut Response,
) -> Result<bool> {
    let mut is_streamed = false;
    response.for_each_pin(|_, needs_snapshot| is_streamed |= needs_snapshot);
    if !is_streamed {
        return Ok(true);
    }
    let Some(share) = share.or_else(|| pools::STREAMED_REPLIES.reserve(tenant, 1).ok()) else {
        return Ok(false);
    };
    let source = Arc::new(ReplyGuard { snapshot: replica.hold(snapshot)?, _share: share });
    response.for_each_pin(|pin, needs_snapshot| {
        if needs_snapshot {
            pin.guard = Some(source.clone());
        }
    });
    Ok(true)
}

/// A read of pinned rows.
trait PinnedRead: Endpoint<Request = Leased<Self>, Response: Send> + Clone + Send + 'static {
    /// Returns the snapshot that has the rows of `pin`.
    fn snapshot(replica: &Replica<Keyspace>, pin: &Pin) -> Result<Arc<Snapshot>>;
    /// Performs the read. Blocks.
    fn run(self, snapshot: &Snapshot) -> Result<Self::Response>;
}

impl PinnedRead for ReadChunk {
    /// Chunks never change, so any snapshot will do.
    fn snapshot(replica: &Replica<Keyspace>, _: &Pin) -> Result<Arc<Snapshot>> {
        replica.snapshot()
    }

    fn run(self, snapshot: &Snapshot) -> Result<Blob> {
        let ReadChunk { value, number, range } = self;
        let chunk_size = u64::from(value.layout.chunk_size);
        let chunk_length = value.size.saturating_sub(u64::from(number) * chunk_size).min(chunk_size);
        let range = Some(range).filter(|range| *range != (0..chunk_length as usize));
        kv::chunks::read_chunk(&*snapshot.view, &value, number, range).map(Blob)
    }
}

impl PinnedRead for ReadPiece {
    fn snapshot(_: &Replica<Keyspace>, pin: &Pin) -> Result<Arc<Snapshot>> {
        source_of(pin).and_then(|source| source.snapshot.get()).ok_or_else(|| {
            Error::new(
                ErrorCode::Interrupted,
                "the node has stopped, or needed the disk space that this slow reply was holding",
            )
        })
    }

    fn run(mut self, snapshot: &Snapshot) -> Result<(Reply, Selection)> {
        let piece = kv::read_piece(snapshot, &self.key, &mut self.selection, self.max_bytes)?;
        Ok((piece, self.selection))
    }
}

fn source_of(pin: &Pin) -> Option<&ReplyGuard> {
    pin.guard.as_ref()?.downcast_ref()
}

/// Reads the chunks and pieces that replies refer to.
pub struct Reader {
    host: Arc<dyn Host>,
    client: rpc::Client,
    pub(in crate::router) leases: Leases,
}

impl Reader {
    pub(in crate::router) fn new(host: Arc<dyn Host>, client: rpc::Client) -> Reader {
        Reader { host, leases: Leases::new(client.clone()), client }
    }

    /// Reads the next piece of `reply`, and removes it from [`StreamedReply::rest`].
    ///
    /// # Errors
    ///
    /// Fails if the node that holds the snapshot has stopped or does not reply, or if a value is corrupt.
    pub async fn next_piece(&self, tenant: Tenant, reply: &mut StreamedReply) -> Result<Reply> {
        if let Some(piece) = self.read_ahead(tenant, reply).await? {
            return Ok(piece);
        }
        // Like any large read, it starts only if there is room. Clients that are stalled soon make some.
        drop(clock::timeout(ROOM_TIMEOUT, pools::REPLIES.acquire(tenant, 1)).await);
        self.read_piece(tenant, reply, u64::MAX).await
    }

    /// Like [`Reader::next_piece`], but returns `None` if the piece is too large to be held while the client has yet to
    /// accept the previous one.
    pub async fn read_ahead(&self, tenant: Tenant, reply: &mut StreamedReply) -> Result<Option<Reply>> {
        match self.read_piece(tenant, reply, MAX_READ_AHEAD_BYTES).await {
            Err(error) if error.code() == ErrorCode::RequestTooLarge => Ok(None),
            result => result.map(Some),
        }
    }

    async fn read_piece(&self, tenant: Tenant, reply: &mut StreamedReply, max_bytes: u64) -> Result<Reply> {
        let read = ReadPiece { key: reply.key.clone(), selection: reply.rest.clone(), max_bytes };
        let (piece, rest) = self.read(tenant, &reply.pin, read, Some(&pools::PIECE_READS)).await?;
        reply.rest = rest;
        Ok(piece)
    }

    /// Reads a range of a chunk. If memory is short, returns only a prefix, which is never empty.
    pub(super) async fn read_chunk(
        &self,
        tenant: Tenant,
        pin: &Pin,
        mut read: ReadChunk,
    ) -> Result<(Bytes, Reservation)> {
        let mut memory = pools::REPLIES.empty(tenant);
        let mut permits = None;
        // A download may pause for minutes. It can do without the memory, so it leaves half to the replies that cannot.
        if !pools::REPLIES.is_half_free() || memory.grow(read.range.len()).is_err() {
            read.range.end = read.range.end.min(read.range.start + SLICE_BYTES);
            permits = Some(&pools::UNBUFFERED_READS);
        }
        let length = read.range.len();
        let Blob(bytes) = self.read(tenant, pin, read, permits).await?;
        if bytes.is_empty() || bytes.len() > length {
            return Err(Error::new(ErrorCode::Corrupt, "a chunk does not match the value's metadata"));
        }
        memory.set_unchecked(bytes.len().min(memory.amount()));
        Ok((bytes, memory))
    }

    pub(in crate::router) async fn serve_piece(&self, request: Leased<ReadPiece>) -> Result<RpcReply> {
        let Leased { lease, tenant, read } = request;
        let response = self.read(tenant, &self.renew(lease), read, Some(&pools::PIECE_READS)).await?;
        let mut memory = pools::REPLIES.empty(tenant);
        memory.set_unchecked(response.0.size());
        Ok(RpcReply::new::<ReadPiece>(&response).holding(memory))
    }

    pub(in crate::router) async fn serve_chunk(&self, request: Leased<ReadChunk>) -> Result<RpcReply> {
        let Leased { lease, tenant, read } = request;
        if read.range.is_empty() || read.range.end > CHUNK_SIZE {
            return Err(Error::new(ErrorCode::BadRequest, "the range is outside the chunk"));
        }
        let (bytes, memory) = self.read_chunk(tenant, &self.renew(lease), read).await?;
        Ok(RpcReply::new::<ReadChunk>(&Blob(bytes)).holding(memory))
    }

    /// Renews a lease, and returns the pin that leads to its snapshot, or to the leader if the request was relayed.
    fn renew(&self, lease: u64) -> Pin {
        let pins = self.leases.renew(lease);
        pins.iter().find(|pin| pin.lease.is_some() || source_of(pin).is_some()).cloned().unwrap_or_default()
    }

    /// Performs `read` on the node that holds `pin`. If that is this node, it first waits for one of `permits`.
    async fn read<R: PinnedRead>(
        &self,
        tenant: Tenant,
        pin: &Pin,
        read: R,
        permits: Option<&'static Pool>,
    ) -> Result<R::Response> {
        // A pin with a lease is held by another node.
        if let Some(PinLease { address, id }) = &pin.lease {
            let request = Leased { lease: *id, tenant, read };
            return match self.client.call::<R>(address, &request, Instant::now() + REMOTE_READ_TIMEOUT).await
            {
                Ok(response) => Ok(response),
                Err(CallError::Remote(error)) => Err(error),
                Err(error) => Err(Error::new(ErrorCode::Unreachable, error.error().to_string())),
            };
        }

        // Read on a blocking thread, and retry while the data is in transit.
        let mut backoff = Backoff::up_to(REPAIR_POLL_INTERVAL).within(REPAIR_TIMEOUT);
        loop {
            let permit = match permits {
                Some(pool) => Some(pool.acquire(tenant, 1).await),
                None => None,
            };
            let replica = self.host.replica().ok_or_else(moved)??;
            let pin = pin.clone();
            let read = read.clone();
            let attempt = blocking(move || {
                let _permit = permit;
                let snapshot = R::snapshot(&replica, &pin)?;
                read.run(&snapshot).map_err(|error| replica.report_failure(&snapshot, &error))
            });
            match attempt.await {
                Err(error) if error.code().is_data_in_transit() => {
                    tokio::time::sleep(backoff.next().ok_or(error)?).await;
                }
                result => return result,
            }
        }
    }
}
