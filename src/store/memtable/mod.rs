//! A write buffer in front of a [`State`], with cheap point-in-time views.
//!
//! Applied writes are already durable in the Raft log, so they need not wait for the index. They go to the
//! *active* table. When that is full it is *rotated*: it becomes immutable, and a background thread *drains* it
//! into the state as one sorted batch. After a crash the state is at a batch boundary, and the remaining
//! writes are replayed from the log.
//!
//! Tables keep the versions of a row that a view can see, so a view is just the two tables, a sequence number in the
//! active one, and a view of the underlying state as of the last drain. Neither views nor scans cause a
//! drain. Rows that are overwritten again and again do not fill a table, and those of a queue are gone before
//! they reach the state.
//!
//! A large value stays in the Raft log, and a table holds only a pointer to it. A drain copies such values
//! into key order, as [`own_values`] explains.

mod index;
mod own_values;
mod table;
#[cfg(test)]
mod tests;

use super::record::{Record, ValuePointer, is_same_record};
use super::state::{
    DiskUsage, MAX_SKIPPED_TOMBSTONES, MAX_WRITE_BACKLOG, State, View, Visitor, WriteBatch, not_brief,
};
use super::value_log::{ValueLog, ValueLogPin, ValueLogWriter};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result};
use bytes::Bytes;
use own_values::OwnValues;
pub use own_values::RunLimits;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;
use table::{Change, Sequence, Table, TableCursor};

/// How long a compaction waits for views that predate the last drain. Replicas renew their views
/// every 100 ms.
const OLD_VIEW_TIMEOUT: Duration = Duration::from_millis(500);
const OLD_VIEW_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A brief scan gives up if the rows that no scan has sorted yet take more memory than this, in bytes.
const MAX_BRIEFLY_SORTED: usize = 256 << 10;
/// The active table, and the one that is being drained.
const TABLES_IN_USE: usize = 2;
/// A table may take one part in this many of the free disk space. Its rows are written twice, and compacted
/// together with those of several other tables.
const FREE_SPACE_SHARE: u64 = 16;
/// The size of a table on a disk that is nearly full. It fits the space that is reserved for recovery.
const MIN_LIMIT: usize = 4 << 20;

/// Runs a task in the background.
pub type SpawnFn = fn(Box<dyn FnOnce() + Send>);

/// A [`State`] that buffers recent writes in memory. It must be the only writer of the state that it wraps.
pub struct Memtable {
    state: Arc<dyn State>,
    /// Writers hold the read lock, which prevents a concurrent rotation.
    layers: RwLock<Arc<Layers>>,
    /// The current [`Layers::rotations`], readable without a lock.
    rotations: AtomicU64,
    /// Held during a drain, so that batches reach the state in order. The value is a weak reference to the
    /// [`Layers::base`] that the last drain replaced.
    draining: Mutex<Option<Weak<dyn View>>>,
    /// Counts up when a background drain is requested, and when any drain then starts. It is odd in between.
    drain_request: AtomicU64,
    /// Whether the writer is waiting for a drain, which must then copy no values.
    is_writer_stalled: AtomicBool,
    /// The own values of the active table. Must be locked after `layers`.
    own_values: Mutex<OwnValues>,
    /// The largest [`Layers::limit`].
    limit: usize,
    runs: RunLimits,
    spawn: SpawnFn,
    this: Weak<Memtable>,
}

/// The sources of rows, newest first.
#[derive(Clone)]
struct Layers {
    active: Arc<Table>,
    /// The table that is being drained.
    immutable: Option<Arc<Table>>,
    /// The state after the last drain. It does not pin the value log, because an idle memtable keeps it
    /// indefinitely.
    base: Result<Arc<dyn View>>,
    /// The number of tables that were active before `active`.
    rotations: u64,
    /// The size of `active` that the disk had room for when the table was created, in bytes.
    limit: usize,
}

fn limit_to_disk(limit: usize, state: &dyn State) -> usize {
    let room = state.disk_usage().and_then(|usage| usize::try_from(usage.free / FREE_SPACE_SHARE).ok());
    room.map_or(limit, |room| limit.min(room.max(MIN_LIMIT)))
}

impl Layers {
    /// Returns the size at which the active table is drained. Old views keep their tables in memory. The more
    /// they keep, the smaller the next table is, so that the sum grows only with the logarithm of their
    /// number.
    fn drain_size(&self) -> usize {
        (self.limit / self.active.live_tables().saturating_sub(TABLES_IN_USE).max(1)).max(1)
    }

    fn get(&self, row: &[u8], sequence: Sequence) -> Option<Option<Bytes>> {
        self.active.get(row, sequence).or_else(|| self.immutable.as_ref()?.get(row, Sequence::MAX))
    }

    fn base(&self) -> Result<&dyn View> {
        self.base.as_deref().map_err(Error::clone)
    }
}

impl Memtable {
    /// Wraps `state` with a buffer of about `limit` bytes. Memory usage is a few times that during a drain. No value
    /// is ever copied.
    pub fn new(state: Arc<dyn State>, limit: usize, spawn: SpawnFn) -> Arc<Memtable> {
        let floor = ValuePointer { file: u32::MAX, offset: 0 };
        Memtable::with_runs(state, limit, spawn, RunLimits::default(), floor)
    }

    /// Like [`Memtable::new`], but drains write sorted runs. `floor` is where the first entry that `state`
    /// lacks begins in the Raft log.
    ///
    /// The log must keep an entry until the writer has learned of a flush that includes the entry. The writer
    /// must not learn of one between reading a pointer and writing it.
    pub fn with_runs(
        state: Arc<dyn State>,
        limit: usize,
        spawn: SpawnFn,
        runs: RunLimits,
        floor: ValuePointer,
    ) -> Arc<Memtable> {
        let base = state.unpinned_view();
        let layers = Layers {
            active: Arc::new(Table::new(spawn)),
            immutable: None,
            base,
            rotations: 0,
            limit: limit_to_disk(limit, &*state),
        };
        Arc::new_cyclic(|this| Memtable {
            state,
            layers: RwLock::new(Arc::new(layers)),
            rotations: AtomicU64::new(0),
            draining: Mutex::default(),
            drain_request: AtomicU64::new(0),
            is_writer_stalled: AtomicBool::new(false),
            own_values: Mutex::new(OwnValues::from(floor)),
            limit,
            runs,
            spawn,
            this: this.clone(),
        })
    }

    /// Writes all buffered rows to the state. After an error, the state accepts no more writes.
    fn drain(&self) -> Result<()> {
        self.drain_locked(&mut self.draining.lock())
    }

    fn drain_locked(&self, replaced_base: &mut Option<Weak<dyn View>>) -> Result<()> {
        if self.is_drain_requested() {
            self.drain_request.fetch_add(1, SeqCst);
        }
        // Only a drain replaces the layers, so this copy stays current.
        let mut layers = Layers::clone(&self.layers.read());
        let mut own_values = None;
        if layers.immutable.is_none() && layers.active.sequence() > 0 {
            own_values = Some(self.rotate(&mut layers));
        }
        let Some(immutable) = layers.immutable.take() else { return Ok(()) };

        // The run is durable before any row points to it, so a crash leaves at most a file without rows.
        let mut batch = immutable.to_batch();
        let run = own_values.and_then(|own_values| self.write_run(own_values, &mut batch));
        self.value_log().mark_referenced(&batch.changes);
        // On error the table stays in the published layers, where readers still find its rows.
        let written = self.state.write_owned(batch).and_then(|()| self.publish_base(layers, replaced_base));
        // Garbage collection reads the published layers. Before they point to the run, it would take the run
        // for garbage. After an error, the rows may be on the disk all the same.
        if let Some(mut run) = run {
            run.commit();
        }
        written
    }

    /// Makes the active table of `layers` immutable, publishes the result, and returns the own values of that table.
    fn rotate(&self, layers: &mut Layers) -> OwnValues {
        let successor = Arc::new(layers.active.successor());
        layers.immutable = Some(std::mem::replace(&mut layers.active, successor));
        layers.limit = limit_to_disk(self.limit, &*self.state);
        layers.rotations += 1;
        self.rotations.store(layers.rotations, SeqCst);

        // The floor changes under the same lock as the table, so that no write falls between the two.
        let mut published = self.layers.write();
        let own_values = self.own_values.lock().rotate();
        let replaced = std::mem::replace(&mut *published, Arc::new(layers.clone()));
        drop(published);
        drop(replaced);
        own_values
    }

    /// Copies values as [`OwnValues::copy`] does. A failure only leaves them where they are.
    fn write_run(&self, own_values: OwnValues, batch: &mut WriteBatch) -> Option<ValueLogWriter> {
        let is_urgent = || self.is_writer_stalled.load(SeqCst);
        own_values.copy(batch, self.value_log(), self.runs, &is_urgent).unwrap_or_else(|error| {
            log::warn!(
                "cannot sort the latest values, which makes copies and backups of them slower: {error}"
            );
            None
        })
    }

    /// Publishes `layers` on top of the present rows of the state.
    fn publish_base(&self, mut layers: Layers, replaced_base: &mut Option<Weak<dyn View>>) -> Result<()> {
        *replaced_base = layers.base.as_ref().ok().map(Arc::downgrade);
        layers.base = Ok(self.state.unpinned_view()?);
        self.publish(layers);
        Ok(())
    }

    /// Returns how full the active table is, in the units of [`MAX_WRITE_BACKLOG`], which stands for full.
    /// `size` is the memory of the table.
    fn fullness(&self, layers: &Layers, size: usize) -> usize {
        let of_rows = size * MAX_WRITE_BACKLOG / layers.drain_size();
        let of_values = self.own_values.lock().bytes * MAX_WRITE_BACKLOG / self.runs.max_bytes.max(1);
        of_rows.max(of_values)
    }

    fn publish(&self, layers: Layers) {
        let replaced = std::mem::replace(&mut *self.layers.write(), Arc::new(layers));
        // Release the old snapshot outside the lock.
        drop(replaced);
    }

    fn current_view(&self) -> Result<MemtableView> {
        let closing = || Error::new(ErrorCode::StorageFailure, "this generation is being closed");
        let memtable = self.this.upgrade().ok_or_else(closing)?;
        let pin = self.value_log().pin();
        let layers = self.layers.read();
        let sequence = layers.active.begin_read();
        pin.limit_to_existing_files();
        Ok(MemtableView {
            memtable,
            sequence,
            layers: layers.clone(),
            is_spoiled: AtomicBool::new(false),
            _pin: pin,
        })
    }

    /// Starts a drain in the background, unless one has been requested already.
    fn request_drain(&self) {
        let previous = self.drain_request.fetch_or(1, SeqCst);
        if previous.is_multiple_of(2)
            && let Some(this) = self.this.upgrade()
        {
            (self.spawn)(Box::new(move || this.drain_on_request(previous + 1)));
        }
    }

    /// Drains, unless a flush has served `request` meanwhile. Otherwise each flush would leave one more
    /// thread waiting for its turn, and the next flush would wait behind all of them.
    fn drain_on_request(&self, request: u64) {
        let mut replaced_base = self.draining.lock();
        if self.drain_request.load(SeqCst) == request {
            // The state latches any error, and the next write reports it.
            let _ = self.drain_locked(&mut replaced_base);
        }
    }

    fn is_drain_requested(&self) -> bool {
        !self.drain_request.load(SeqCst).is_multiple_of(2)
    }
}

impl State for Memtable {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        let buffered = self.layers.read().get(row, Sequence::MAX);
        buffered.map_or_else(|| self.state.get(row), |value| Ok(value.map(Vec::from)))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.current_view()?.scan(from, to, visit)
    }

    fn write(&self, batch: &WriteBatch) -> Result<()> {
        self.write_owned(batch.clone())
    }

    fn write_owned(&self, batch: WriteBatch) -> Result<()> {
        if let Some(error) = self.state.failure() {
            return Err(error);
        }
        let layers = self.layers.read();
        let is_draining = |row: &[u8]| {
            layers.immutable.as_ref().is_some_and(|table| table.get(row, Sequence::MAX).is_some())
        };
        self.own_values.lock().add(&batch, self.value_log());
        let size =
            layers.active.write(batch, |row| !is_draining(row) && self.state.is_definitely_absent(row));
        let fullness = self.fullness(&layers, size);
        drop(layers);
        if fullness >= 2 * MAX_WRITE_BACKLOG {
            // Draining has fallen behind, so stall the writer.
            self.is_writer_stalled.store(true, SeqCst);
            let drained = self.drain();
            self.is_writer_stalled.store(false, SeqCst);
            return drained;
        }
        if fullness >= MAX_WRITE_BACKLOG {
            self.request_drain();
        }
        Ok(())
    }

    /// Bypasses the tables, whose lock would keep readers waiting.
    fn write_large(&self, mut batch: WriteBatch) -> Result<()> {
        // The sort is stable, so the later of two changes still wins.
        batch.changes.sort_by(|left, right| left.0.cmp(&right.0));
        let mut replaced_base = self.draining.lock();
        self.drain_locked(&mut replaced_base)?;
        // Until the new layers are published, no view is recent, so all of them read their own base.
        let mut layers = Layers::clone(&self.layers.read());
        layers.rotations += 1;
        self.rotations.store(layers.rotations, SeqCst);
        // No table owns the values of this batch. A row that takes one of their pointers inherits it.
        let mut own_values = self.own_values.lock();
        own_values.add(&batch, self.value_log());
        own_values.rotate();
        drop(own_values);
        self.value_log().mark_referenced(&batch.changes);
        self.state.write_large(batch)?;
        self.publish_base(layers, &mut replaced_base)
    }

    fn write_backlog(&self) -> usize {
        if !self.is_drain_requested() {
            return 0;
        }
        let layers = self.layers.read();
        self.fullness(&layers, layers.active.size()).saturating_sub(MAX_WRITE_BACKLOG)
    }

    fn flush(&self) -> Result<()> {
        self.drain()?;
        self.state.flush()
    }

    fn compact(&self, from: &[u8], to: &[u8]) {
        if self.drain().is_err() {
            return;
        }
        // A view from before the drain would prevent compaction from dropping the rows that the drain deleted.
        let replaced_base = self.draining.lock().clone();
        Backoff::up_to(OLD_VIEW_POLL_INTERVAL)
            .within(OLD_VIEW_TIMEOUT)
            .wait_for(|| replaced_base.as_ref().is_none_or(|base| base.strong_count() == 0));
        self.state.compact(from, to);
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        self.state.disk_usage()
    }

    fn view(&self) -> Result<Arc<dyn View>> {
        Ok(Arc::new(self.current_view()?))
    }

    fn failure(&self) -> Option<Error> {
        self.state.failure()
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        self.state.value_log()
    }
}

struct MemtableView {
    memtable: Arc<Memtable>,
    layers: Arc<Layers>,
    /// The sequence number of the last batch in the active table that is visible to this view.
    sequence: Arc<Sequence>,
    is_spoiled: AtomicBool,
    _pin: ValueLogPin,
}

impl MemtableView {
    /// Whether the view's active table is still the current one. Until it is rotated, the underlying state
    /// differs from the view's base only in rows of the view's immutable table.
    fn is_recent(&self) -> bool {
        self.memtable.rotations.load(SeqCst) == self.layers.rotations
    }

    /// Merges the tables into `scan_base`.
    fn merge(
        &self,
        from: &[u8],
        to: &[u8],
        max_tombstones: usize,
        scan_base: impl FnOnce(&mut Visitor<'_>) -> Result<()>,
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        if from >= to {
            return Ok(());
        }
        let immutable = self.layers.immutable.as_deref().map(|table| (table, Sequence::MAX));
        let tables = std::iter::once((&*self.layers.active, *self.sequence)).chain(immutable);
        let cursors = tables.map(|(table, sequence)| TableCursor::new(table, sequence, (from, to)));
        let mut buffered = BufferedRows { cursors: cursors.collect(), tombstones: 0, max_tombstones };
        let mut flow = ControlFlow::Continue(());
        let is_unchanged = buffered.current().is_none();
        if is_unchanged {
            return scan_base(visit);
        }
        scan_base(&mut |row, value| {
            flow = buffered.visit_through(row, value, visit);
            flow
        })?;
        while flow.is_continue() && buffered.current().is_some() {
            flow = buffered.visit_current(visit);
        }
        // Without further writes, the tombstones would stay in memory and every scan would have to skip them.
        if buffered.tombstones > MAX_SKIPPED_TOMBSTONES && self.is_recent() {
            self.memtable.request_drain();
        }
        if buffered.tombstones > max_tombstones { Err(not_brief()) } else { Ok(()) }
    }
}

impl View for MemtableView {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.get_shared(row)?.map(Vec::from))
    }

    fn get_shared(&self, row: &[u8]) -> Result<Option<Bytes>> {
        if let Some(value) = self.layers.get(row, *self.sequence) {
            return Ok(value);
        }
        // Prefer the state, which has a row cache. Its result is valid if no newer table has begun to drain by
        // the time the read completes.
        if self.is_recent() {
            let value = self.memtable.state.get_shared(row)?;
            if self.is_recent() {
                return Ok(value);
            }
        }
        self.layers.base()?.get_shared(row)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.merge(from, to, usize::MAX, |visit| self.layers.base()?.scan(from, to, visit), visit)
    }

    fn scan_briefly(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let tables = std::iter::once(&self.layers.active).chain(&self.layers.immutable);
        if tables.map(|table| table.unsorted_bytes(from, to)).sum::<usize>() > MAX_BRIEFLY_SORTED {
            return Err(not_brief());
        }
        let scan_base = |visit: &mut Visitor<'_>| self.layers.base()?.scan_briefly(from, to, visit);
        self.merge(from, to, MAX_SKIPPED_TOMBSTONES, scan_base, visit)
    }

    /// A repair changes the row in the state, while this view keeps pointing to the corrupt copy.
    fn resolve<'a>(&self, row: &[u8], stored: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        self.value_log().resolve(row, stored).or_else(|error| {
            let Ok(current) = self.memtable.record_at(row) else { return Err(error) };
            let same = current.map(Record::into_row).filter(|current| is_same_record(stored, current));
            self.is_spoiled.fetch_or(same.is_none(), SeqCst);
            same.map(Cow::Owned).ok_or(error)
        })
    }

    fn is_spoiled(&self) -> bool {
        self.is_spoiled.load(SeqCst)
    }

    fn scan_guarded(&self, from: &[u8], guard: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let state = &self.memtable.state;
        let scan_base = |visit: &mut Visitor<'_>| {
            // If the base lacks the guard, it has no row of the range, and a seek would be wasted.
            if state.is_definitely_absent(guard) && self.is_recent() {
                return Ok(());
            }
            // As for a single row, the state's result is valid if no newer table has begun to drain.
            if self.is_recent()
                && let Some(table) = state.small_table(from)?
                && self.is_recent()
            {
                table.scan(from, visit);
                return Ok(());
            }
            self.layers.base()?.scan(from, guard, visit)
        };
        self.merge(from, guard, usize::MAX, scan_base, visit)
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        self.memtable.value_log()
    }
}

/// The changes in a view's tables, in scan order. If a row is in both tables, the newer table wins.
struct BufferedRows<'a> {
    /// One cursor per table, newest table first.
    cursors: SmallVec<TableCursor<'a>, 2>,
    /// The number of deleted rows that the scan has skipped.
    tombstones: usize,
    /// The scan ends once it has skipped more.
    max_tombstones: usize,
}

impl BufferedRows<'_> {
    fn current(&self) -> Option<Change<'_>> {
        // `min_by_key` returns the first of several equal elements.
        self.cursors.iter().filter_map(TableCursor::current).min_by_key(|(row, _)| *row)
    }

    fn advance(&mut self) {
        let current = self.current().map(|(row, _)| row);
        let is_current = |cursor: &TableCursor<'_>| cursor.current().map(|(row, _)| row) == current;
        let at_current: SmallVec<bool, 2> = self.cursors.iter().map(is_current).collect();
        for (cursor, _) in self.cursors.iter_mut().zip(at_current).filter(|(_, at_current)| *at_current) {
            cursor.advance();
        }
    }

    /// Visits the current row unless it is deleted, and moves past it.
    fn visit_current(&mut self, visit: &mut Visitor<'_>) -> ControlFlow<()> {
        match self.current() {
            Some((row, Some(value))) => visit(row, value)?,
            _ => self.tombstones += 1,
        }
        self.advance();
        if self.tombstones > self.max_tombstones { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Visits the buffered rows that precede a row of the base, and then that row or its buffered replacement.
    fn visit_through(&mut self, row: &[u8], value: &[u8], visit: &mut Visitor<'_>) -> ControlFlow<()> {
        loop {
            match self.current().map(|(buffered, _)| buffered.cmp(row)) {
                Some(std::cmp::Ordering::Less) => self.visit_current(visit)?,
                Some(std::cmp::Ordering::Equal) => return self.visit_current(visit),
                Some(std::cmp::Ordering::Greater) | None => return visit(row, value),
            }
        }
    }
}
