//! Reads the rest of a [streamed reply](StreamedReply), from this node's replica or from the node that returned it.

use crate::access::Tenant;
use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{self, Key, Keyspace, Pin, PinLease, Reply, Response, Selection, Snapshot, StreamedReply};
use crate::limits::{GaugeGuard, Reservation, blocking, pools};
use crate::replica::{HeldSnapshot, Replica};
use crate::router::Router;
use crate::router::endpoints::{ReadPiece, ReadPieceRequest};
use crate::rpc::CallError;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a read waits for a corrupt value to be fetched from another member.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);
const REMOTE_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The guard of a streamed reply on the node that evaluated it.
struct Source {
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
    let source = Arc::new(Source { snapshot: replica.hold(snapshot)?, _share: share });
    response.for_each_pin(|pin, needs_snapshot| {
        if needs_snapshot {
            pin.guard = Some(source.clone());
        }
    });
    Ok(true)
}

impl Router {
    /// Reads the next piece of `reply`, and removes it from [`StreamedReply::rest`].
    ///
    /// # Errors
    ///
    /// Fails if the node that holds the snapshot has stopped or does not reply, or if a value is corrupt.
    pub async fn next_piece(&self, tenant: Tenant, reply: &mut StreamedReply) -> Result<Reply> {
        let (piece, rest) =
            self.read_piece(tenant, &reply.pin, reply.key.clone(), reply.rest.clone()).await?;
        reply.rest = rest;
        Ok(piece)
    }

    pub(in crate::router) async fn serve_piece(
        &self,
        request: ReadPieceRequest,
    ) -> Result<(Reply, Selection)> {
        let ReadPieceRequest { lease, tenant, key, selection } = request;
        let pins = self.leases.lock().renew(lease, self.now());
        let is_source =
            |pin: &&Pin| pin.lease.is_some() || pin.guard.as_ref().is_some_and(|guard| guard.is::<Source>());
        self.read_piece(tenant, pins.iter().find(is_source).ok_or_else(released)?, key, selection).await
    }

    async fn read_piece(
        &self,
        tenant: Tenant,
        pin: &Pin,
        key: Key,
        selection: Selection,
    ) -> Result<(Reply, Selection)> {
        if let Some(PinLease { address, id }) = &pin.lease {
            let request = ReadPieceRequest { lease: *id, tenant, key, selection };
            let deadline = Instant::now() + REMOTE_READ_TIMEOUT;
            return self
                .client
                .call::<ReadPiece>(address, &request, deadline)
                .await
                .map_err(CallError::into_error);
        }
        let source =
            pin.guard.clone().and_then(|guard| guard.downcast::<Source>().ok()).ok_or_else(released)?;
        let mut backoff = Backoff::up_to(REPAIR_POLL_INTERVAL).within(REPAIR_TIMEOUT);
        loop {
            let _slow = GaugeGuard::new(&self.slow_operations);
            let permit = pools::PIECE_READS.acquire(tenant, 1).await;
            let (replica, source, key, mut rest) =
                (self.replica()?, source.clone(), key.clone(), selection.clone());
            let read = blocking(move || {
                let (_permit, snapshot) = (permit, source.snapshot.get().ok_or_else(released)?);
                let piece = kv::read_piece(&snapshot, &key, &mut rest);
                Ok((piece.map_err(|error| replica.report_failure(&snapshot, &error))?, rest))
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

fn released() -> Error {
    Error::new(ErrorCode::Interrupted, "the snapshot that the reply was being read from has been released")
}
