//! Pulling a snapshot: chunk by chunk into a new generation, in constant memory. A connection that breaks is taken up where it was, as
//! long as the leader holds the snapshot.

use super::snapshot::{self, Chunk, Fetch, SnapshotName};
use super::transport::Wire;
use crate::cluster::view::SnapshotProgress;
use crate::error::{Error, ErrorCode, Result};
use crate::store::state::GenerationBuilder;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant};

/// A leader that does not answer is asked again for so long.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);
/// While the generation is made durable the leader hears so often that its snapshot is still needed.
const ALIVE: Duration = Duration::from_secs(3);
/// So many chunks wait to be written.
const AHEAD: usize = 2;

/// Pulls `fetch` and returns the finished generation. `cancelled` ends it early.
///
/// Errors: `NotFound` if the leader no longer holds the snapshot, `Unreachable`, `Corrupt`, and those of the disk.
pub fn pull<B: GenerationBuilder>(
    fetch: Fetch<B>,
    wire: &dyn Wire,
    progress: &Mutex<Option<SnapshotProgress>>,
    cancelled: &AtomicBool,
) -> Result<B> {
    let Fetch { from, name, mut building } = fetch;
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (sender, receiver) = sync_channel(AHEAD);
        let stop = || cancelled.load(Ordering::Relaxed) || over.load(Ordering::Relaxed);
        // Without it the leader names a snapshot again a little later.
        Builder::new().spawn_scoped(scope, move || read_chunks(from, name, wire, &sender, &stop)).map_err(
            |cause| Error::new(ErrorCode::Io, "cannot start the snapshot reader thread").cause(cause),
        )?;
        let built = write_chunks(&receiver, &mut building, progress).and_then(|()| building.finish());
        over.store(true, Ordering::Relaxed);
        // A reader that waits for room must find nobody there.
        drop(receiver);
        built
    })?;
    if let Some(copied) = &mut *progress.lock() {
        copied.done = true;
    }
    Ok(building)
}

/// Reads all chunks, and then says that the snapshot is still needed, until it is to `stop`.
fn read_chunks(
    from: u64,
    name: SnapshotName,
    wire: &dyn Wire,
    sender: &SyncSender<Result<Chunk>>,
    stop: &dyn Fn() -> bool,
) {
    let (mut after, mut is_last) = (Vec::new(), false);
    while !is_last {
        let chunk = read_chunk(from, name, &after, wire, stop);
        let Ok(Chunk { end, last, .. }) = &chunk else { return drop(sender.send(chunk)) };
        (after, is_last) = (end.clone().unwrap_or_default(), *last);
        if sender.send(chunk).is_err() {
            return;
        }
    }
    let mut told = Instant::now();
    while !stop() {
        if told.elapsed() > ALIVE {
            // If the leader does not hear it, it offers another snapshot, and this one may still be taken.
            let _ = wire.pull(from, name, None);
            told = Instant::now();
        }
        sleep(Duration::from_millis(20));
    }
}

fn read_chunk(
    from: u64,
    name: SnapshotName,
    after: &[u8],
    wire: &dyn Wire,
    stop: &dyn Fn() -> bool,
) -> Result<Chunk> {
    let began = Instant::now();
    while !stop() {
        match wire.pull(from, name, Some(after)).and_then(|chunk| snapshot::decode(&chunk)) {
            Ok(chunk) => return Ok(chunk),
            Err(error) if error.code() == ErrorCode::NotFound || began.elapsed() > PATIENCE => {
                return Err(error);
            }
            Err(error) => log::warn!("cannot fetch a snapshot chunk, retrying: {error}"),
        }
        sleep(PAUSE);
    }
    Err(Error::new(
        ErrorCode::Unreachable,
        "snapshot transfer canceled: the disk is full, the node is stopping, or the snapshot was superseded",
    ))
}

fn write_chunks<B: GenerationBuilder>(
    receiver: &Receiver<Result<Chunk>>,
    building: &mut B,
    progress: &Mutex<Option<SnapshotProgress>>,
) -> Result<()> {
    let mut copied = SnapshotProgress { bytes: 0, total_bytes: 0, rows: 0, done: false };
    loop {
        *progress.lock() = Some(copied);
        let lost = |_| Error::new(ErrorCode::Unreachable, "the snapshot is truncated");
        let chunk = receiver.recv().map_err(lost)??;
        building.write(&chunk.rows)?;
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
