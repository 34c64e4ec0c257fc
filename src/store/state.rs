//! The state of a machine as ordered rows, behind a trait: LevelDB in production, memory in the simulator.

use super::keys;
use super::log::{LogWrite, RaftLog};
use super::record::Record;
use super::value_log::ValueLog;
use crate::error::Result;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Changes to rows that happen together or not at all. A later change of a row replaces an earlier one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    /// Row key, and the new value or `None` to remove the row, in order.
    pub changes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl Batch {
    /// Sets a row.
    pub fn put(&mut self, row: Vec<u8>, value: Vec<u8>) {
        self.changes.push((row, Some(value)));
    }

    /// Removes a row.
    pub fn delete(&mut self, row: Vec<u8>) {
        self.changes.push((row, None));
    }
}

/// The key of a row in a table in memory. A short one stands in the table itself, which spares each lookup a cache miss.
pub(super) type InlineKey = smallvec::SmallVec<[u8; 32]>;

/// The values of several rows, in the order they were requested; `None` for a row that does not exist.
pub type RowValues = Vec<Option<Vec<u8>>>;

/// What a scan calls for each row; `Break` ends the scan.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Has `scan` visit rows until `visit` ends that, or fails. Errors: those of both.
pub fn try_scan(
    scan: impl FnOnce(&mut Visitor<'_>) -> Result<()>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let mut visited = Ok(());
    scan(&mut |row, value| {
        visit(row, value).unwrap_or_else(|error| {
            visited = Err(error);
            ControlFlow::Break(())
        })
    })?;
    visited
}

/// Looks up each of `rows` with `get`. Returns `None` as soon as the values exceed `max_bytes` in total.
pub(super) fn get_each(
    rows: &[Vec<u8>],
    max_bytes: usize,
    mut get: impl FnMut(usize, &[u8]) -> Result<Option<Vec<u8>>>,
) -> Result<Option<RowValues>> {
    let (mut values, mut bytes) = (Vec::with_capacity(rows.len()), 0);
    for (index, row) in rows.iter().enumerate() {
        let value = get(index, row)?;
        bytes += value.as_ref().map_or(0, Vec::len);
        if bytes > max_bytes {
            return Ok(None);
        }
        values.push(value);
    }
    Ok(Some(values))
}

/// The disk usage of an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes in its files, including deleted and overwritten rows.
    pub bytes: u64,
    /// Free bytes on its file system.
    pub free: u64,
    /// An estimate of the free bytes that compacting any range needs, in addition to the live rows of that range.
    pub compaction_overhead: u64,
    /// An estimate of the deleted or overwritten bytes that compaction cannot drop while a [`View`] is open.
    pub pinned: u64,
}

/// One generation of rows. All methods may be called from any thread.
///
/// Errors: [`crate::error::Kind::Damaged`] when stored bytes fail their check (the detail names the file where it
/// can), [`crate::error::Kind::Failed`] when the disk returns an error, or after any earlier error of a write.
pub trait State: Send + Sync {
    /// The row, if it exists.
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Reads `rows` atomically: no batch is partly visible. Returns `None` if their values exceed `max_bytes` in total.
    fn get_many(&self, rows: &[Vec<u8>], max_bytes: usize) -> Result<Option<RowValues>> {
        self.view()?.get_many(rows, max_bytes)
    }

    /// Visits rows with `from <= row < to` in byte order, all as of one moment; meanwhile no value goes that they name. After an error every row that was
    /// visited is right, but rows are missing.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()>;

    /// At most `limit` rows from `from` up to `to`, without their values.
    fn scan_keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Vec<u8>>> {
        let mut rows = Vec::new();
        self.scan(from, to, &mut |row, _| {
            rows.push(row.to_vec());
            if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(rows)
    }

    /// Applies a batch atomically, without a sync.
    fn write(&self, batch: &Batch) -> Result<()>;

    /// As [`State::write`], of a batch that nobody needs any more.
    fn write_owned(&self, batch: Batch) -> Result<()> {
        self.write(&batch)
    }

    /// Returns once everything written before this call survives a power loss *in tables* (not only in a
    /// write-ahead log). Writers go on meanwhile. May take seconds: never call it on the replica's thread.
    fn flush(&self) -> Result<()>;

    /// Gives back the space of rows from `from` up to `to` that are gone. Blocks, for as long as it takes to write what is
    /// left of them anew; others read and write meanwhile. Changes no row.
    fn compact(&self, from: &[u8], to: &[u8]) {
        let _ = (from, to);
    }

    /// The current disk usage, or `None` if it cannot be determined. Lists a directory, so it blocks.
    fn disk_usage(&self) -> Option<DiskUsage> {
        None
    }

    /// All rows as of now.
    fn view(&self) -> Result<Arc<dyn View>>;

    /// Why this store no longer writes, if it latched.
    fn failure(&self) -> Option<crate::error::Error>;

    /// The values that do not stand in their rows.
    fn value_log(&self) -> &Arc<ValueLog>;

    /// The record of `key`, with its value unless that is in parts. Errors: as [`State::get`] and [`Values::whole`].
    fn record(&self, key: &[u8]) -> Result<Option<Record>> {
        self.record_at(&keys::record(key))
    }

    /// The record, or the part of a value, in this row, with its value. Errors: as [`State::record`].
    fn record_at(&self, row: &[u8]) -> Result<Option<Record>> {
        let Some(found) = self.get(row)? else { return Ok(None) };
        let record = Record::decode(found)?;
        if !record.meta.indirect {
            return Ok(Some(record));
        }
        // Read again: from here on no file goes that it names.
        let _pin = self.value_log().pin();
        let Some(found) = self.get(row)? else { return Ok(None) };
        Record::decode_unverified(self.value_log().resolve(row, &found)?.into_owned()).map(Some)
    }
}

/// All rows of a generation as of one moment, for as long as it is held: later writes do not show, nor does another
/// generation that takes its place. All methods may be called from any thread.
///
/// A view keeps its generation open, also one that was given up, and keeps the space of the rows that only it sees. A
/// close waits for it. Errors are as for [`State`].
pub trait View: Send + Sync {
    /// Visits rows as [`State::scan`] does.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()>;

    /// Reads `rows` like [`State::get_many`].
    fn get_many(&self, rows: &[Vec<u8>], max_bytes: usize) -> Result<Option<RowValues>> {
        get_each(rows, max_bytes, |_, row| {
            let mut found = None;
            self.scan(row, &[row, &[0]].concat(), &mut |_, value| {
                found = Some(value.to_vec());
                ControlFlow::Break(())
            })?;
            Ok(found)
        })
    }

    /// The values that do not stand in their rows. None goes that this view names.
    fn value_log(&self) -> &Arc<ValueLog>;
}

/// A generation that is filled, in any one thread, while another one is live. It goes if it is dropped, and its folder with it, unless
/// it was kept.
pub trait GenerationBuilder: Send {
    /// Adds rows, without a sync; none is removed. Needs memory for a few batches, however many there are. Errors: as for [`State`].
    fn write(&mut self, batch: &Batch) -> Result<()>;

    /// Returns once everything written, and the generation's name, survives a power loss in tables. May take
    /// seconds: never call it on the replica's thread. Nothing is written afterwards.
    fn finish(&mut self) -> Result<()>;

    /// The number by which the log names it, which makes it the live one. From here on it stays: nobody may know whether the log has
    /// its name before the next start.
    fn persist(&mut self) -> u32;
}

/// The generations of a state. The log says which one is live ([`super::generation`]).
pub trait Generations: Send {
    /// A generation that is not live yet.
    type Builder: GenerationBuilder + 'static;

    /// The live generation.
    fn live(&self) -> Arc<dyn State>;

    /// Begins an empty generation beside the live one. Several may be under way.
    fn begin(&mut self) -> Result<Self::Builder>;

    /// Goes on with a finished generation that the log names by now. The old one goes in the background once its last reader is gone.
    /// Returns the new live generation.
    fn activate(&mut self, built: Self::Builder) -> Arc<dyn State>;

    /// Replaces everything by `rows`. Returns the new live generation. After an error the next start finds the old one or the new one,
    /// and nothing may be written before.
    fn replace(&mut self, rows: &Batch, log: &mut dyn RaftLog) -> Result<Arc<dyn State>> {
        let mut built = self.begin()?;
        built.write(rows)?;
        built.finish()?;
        log.write(LogWrite { generation: Some(built.persist()), ..LogWrite::default() })?;
        Ok(self.activate(built))
    }
}
