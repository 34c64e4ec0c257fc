//! Fetches a Raft snapshot into a new generation, in constant memory. The transfer resumes after a connection
//! failure for as long as its source holds the snapshot, whether or not that is still the leader.

use super::transport::PeerTransport;
use crate::api::SnapshotProgress;
use crate::backoff::Backoff;
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::raft::snapshot::{self, Chunk, Fetch, OFFER_IDLE_MS, SnapshotName};
use crate::store::state::GenerationBuilder;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::Builder;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
// Otherwise the source would release the snapshot between two attempts.
const _: () = assert!(OFFER_IDLE_MS as u128 > RETRY_INTERVAL.as_millis());
const READ_AHEAD_CHUNKS: usize = 2;

/// Fetches a snapshot and returns the finished generation.
///
/// # Errors
///
/// Returns `NotFound` if the source has released the snapshot. May also fail with `Unreachable`, `Corrupt`, or a
/// storage error.
pub fn pull<B: GenerationBuilder>(
    fetch: Fetch<B>,
    transport: &dyn PeerTransport,
    progress: &Mutex<Option<SnapshotProgress>>,
    cancelled: &AtomicBool,
) -> Result<B> {
    let Fetch { from, name, mut builder } = fetch;
    let finished = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (sender, receiver) = sync_channel(READ_AHEAD_CHUNKS);
        let stop = || cancelled.load(Ordering::Relaxed) || finished.load(Ordering::Relaxed);
        // After a failure, the leader offers another snapshot.
        Builder::new()
            .spawn_scoped(scope, move || read_chunks(from, name, transport, &sender, &stop))
            .map_err(|cause| {
                Error::new(ErrorCode::Io, "cannot start the snapshot reader thread").cause(cause)
            })?;
        let written = write_chunks(&receiver, &mut builder, name, progress);
        finished.store(true, Ordering::Relaxed);
        // Unblocks a reader that is waiting to send.
        drop(receiver);
        written
    })?;
    builder.finish()?;
    if let Some(copied) = &mut *progress.lock() {
        copied.done = true;
    }
    Ok(builder)
}

/// Fetches all chunks, or those until `stop` returns true.
fn read_chunks(
    from: u64,
    name: SnapshotName,
    transport: &dyn PeerTransport,
    sender: &SyncSender<Result<Chunk>>,
    stop: &dyn Fn() -> bool,
) {
    let mut after = Vec::new();
    let mut is_last = false;
    while !is_last {
        let chunk = read_chunk(from, name, &after, transport, stop);
        let Ok(Chunk { end, last, .. }) = &chunk else { return drop(sender.send(chunk)) };
        after = end.clone().unwrap_or_default();
        is_last = *last;
        if sender.send(chunk).is_err() {
            return;
        }
    }
}

fn read_chunk(
    from: u64,
    name: SnapshotName,
    after: &[u8],
    transport: &dyn PeerTransport,
    stop: &dyn Fn() -> bool,
) -> Result<Chunk> {
    // The patience counts from the first failure, however long that request has taken.
    let mut backoff = None;
    while !stop() {
        let error = match transport.fetch_snapshot_chunk(from, name.id, after) {
            Ok(chunk) => match snapshot::decode(&chunk) {
                Ok(chunk) => return Ok(chunk),
                Err(error) => error,
            },
            Err(error) => error,
        };
        if error.code() == ErrorCode::NotFound || transport.is_removed(from) {
            return Err(error);
        }
        let backoff = backoff.get_or_insert_with(|| {
            log::warn!("cannot fetch a snapshot chunk, retrying: {error}");
            Backoff::up_to(RETRY_INTERVAL).within(Duration::from_millis(OFFER_IDLE_MS))
        });
        if !backoff.sleep() {
            return Err(error);
        }
    }
    Err(Error::new(
        ErrorCode::Unreachable,
        "snapshot transfer canceled: the disk is full, or the node is stopping",
    ))
}

fn write_chunks<B: GenerationBuilder>(
    receiver: &Receiver<Result<Chunk>>,
    builder: &mut B,
    name: SnapshotName,
    progress: &Mutex<Option<SnapshotProgress>>,
) -> Result<()> {
    let started = Instant::now();
    let mut copied = SnapshotProgress { total_bytes: name.bytes, ..SnapshotProgress::default() };
    loop {
        *progress.lock() = Some(copied);
        let lost = |_| Error::new(ErrorCode::Unreachable, "the snapshot is truncated");
        let chunk = receiver.recv().map_err(lost)??;
        builder.write(&chunk.rows)?;
        let size = |(row, value): &(Vec<u8>, Option<Vec<u8>>)| row.len() + value.as_ref().map_or(0, Vec::len);
        copied.rows += chunk.rows.changes.len() as u64;
        copied.bytes += chunk.rows.changes.iter().map(size).sum::<usize>() as u64;
        copied.total_bytes = name.bytes.max(copied.bytes);
        copied.bytes_per_second = copied.bytes * 1000 / (started.elapsed().as_millis() as u64).max(1);
        if chunk.last {
            *progress.lock() = Some(copied);
            return Ok(());
        }
    }
}
