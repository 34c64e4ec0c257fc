//! Fetches a Raft snapshot into a new generation, in constant memory. The transfer resumes after a connection
//! failure for as long as the leader holds the snapshot.

use super::transport::PeerTransport;
use crate::api::SnapshotProgress;
use crate::backoff::Backoff;
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::raft::snapshot::{self, Chunk, Fetch, SnapshotName};
use crate::store::state::GenerationBuilder;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{Builder, sleep};
use std::time::Duration;

/// How long a failing request for a chunk is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between keep-alives while the new generation is being synced to disk.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);
const READ_AHEAD_CHUNKS: usize = 2;

/// Fetches a snapshot and returns the finished generation.
///
/// # Errors
///
/// Returns `NotFound` if the leader has released the snapshot. May also fail with `Unreachable`, `Corrupt`, or a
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
        let built = write_chunks(&receiver, &mut builder, progress).and_then(|()| builder.finish());
        finished.store(true, Ordering::Relaxed);
        // Unblocks a reader that is waiting to send.
        drop(receiver);
        built
    })?;
    if let Some(copied) = &mut *progress.lock() {
        copied.done = true;
    }
    Ok(builder)
}

/// Fetches all chunks, and then sends keep-alives until `stop` returns true.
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
    let mut last_keep_alive = Instant::now();
    while !stop() {
        if last_keep_alive.elapsed() > KEEP_ALIVE_INTERVAL {
            // If the keep-alive is lost, the leader offers another snapshot, but this one can still be installed.
            let _ = transport.fetch_snapshot_chunk(from, name.id, None);
            last_keep_alive = Instant::now();
        }
        sleep(Duration::from_millis(20));
    }
}

fn read_chunk(
    from: u64,
    name: SnapshotName,
    after: &[u8],
    transport: &dyn PeerTransport,
    stop: &dyn Fn() -> bool,
) -> Result<Chunk> {
    let mut backoff = Backoff::up_to(RETRY_INTERVAL).within(RETRY_TIMEOUT);
    while !stop() {
        match transport
            .fetch_snapshot_chunk(from, name.id, Some(after))
            .and_then(|chunk| snapshot::decode(&chunk))
        {
            Ok(chunk) => return Ok(chunk),
            Err(error) if error.code() == ErrorCode::NotFound || !backoff.sleep() => return Err(error),
            Err(error) => log::warn!("cannot fetch a snapshot chunk, retrying: {error}"),
        }
    }
    Err(Error::new(
        ErrorCode::Unreachable,
        "snapshot transfer canceled: the disk is full, the node is stopping, or the snapshot was superseded",
    ))
}

fn write_chunks<B: GenerationBuilder>(
    receiver: &Receiver<Result<Chunk>>,
    builder: &mut B,
    progress: &Mutex<Option<SnapshotProgress>>,
) -> Result<()> {
    let mut copied = SnapshotProgress { bytes: 0, total_bytes: 0, rows: 0, done: false };
    loop {
        *progress.lock() = Some(copied);
        let lost = |_| Error::new(ErrorCode::Unreachable, "the snapshot is truncated");
        let chunk = receiver.recv().map_err(lost)??;
        builder.write(&chunk.rows)?;
        let size = |(row, value): &(Vec<u8>, Option<Vec<u8>>)| row.len() + value.as_ref().map_or(0, Vec::len);
        copied.rows += chunk.rows.changes.len() as u64;
        copied.bytes += chunk.rows.changes.iter().map(size).sum::<usize>() as u64;
        copied.total_bytes = chunk.bytes.max(copied.bytes);
        if chunk.last {
            *progress.lock() = Some(copied);
            return Ok(());
        }
    }
}
