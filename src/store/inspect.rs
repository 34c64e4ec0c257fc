//! Offline verification of a data directory, as used by `catstore verify --data`.
//!
//! Inspection never modifies the directory: it does not increment the start count or open any file for writing.
//! LevelDB writes to any directory that it opens, but never changes an existing table. It is therefore opened on
//! a temporary directory that holds symlinks to the tables and copies of the small metadata files.

use super::disk::SystemDisk;
use super::generation::generation_path;
use super::identity::{self, Identity};
use super::leveldb::{LevelDbContext, LevelDbState};
use super::log::{SEGMENT_SIZE, SegmentLog};
use super::record::{self, Record};
use super::state::{State, View, try_scan};
use super::value_log::{MAX_INLINE_SIZE, ValueLog};
use super::{data_dir, fs_util, keys};
use crate::api::VerificationStats;
use crate::api::slots::{SlotTable, slot};
use crate::error::{Error, ErrorCode, Result};
use parking_lot::Mutex;
use serde::Serialize;
use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The result of inspecting a data directory.
#[derive(Debug, Default, Serialize)]
pub struct InspectionReport {
    /// The canonical path of the directory.
    pub data: PathBuf,
    /// `master` or `worker`.
    pub role: &'static str,
    /// The index of the node, if one has been assigned.
    pub index: Option<u32>,
    /// The first corrupt file that was found, and what is wrong with it.
    pub corruption: Option<String>,
    /// A remark for the operator that does not indicate corruption.
    pub note: Option<&'static str>,
    /// The results of verifying the values. `None` if the log or the state is corrupt, because the set of
    /// live rows is then unknown.
    pub values: Option<VerificationStats>,
    /// The total size of the files in the directory, in bytes.
    pub bytes: u64,
}

impl InspectionReport {
    /// Returns true if nothing is corrupt or missing.
    #[cfg(test)]
    pub fn is_intact(&self) -> bool {
        self.corruption.is_none() && self.values.as_ref().is_some_and(VerificationStats::is_intact)
    }
}

/// Verifies the data directory at `path`. Corruption of the log, the state or a value is returned in the
/// report.
///
/// `on_progress` is called with the number of bytes read so far and the estimated total.
///
/// # Errors
///
/// - [`ErrorCode::DataDirInUse`] if another process has locked the directory.
/// - [`ErrorCode::IncompatibleDataDir`] if it is not a data directory, or has a different format version.
/// - [`ErrorCode::Corrupt`] if the identity file is corrupt.
/// - [`ErrorCode::Io`] if the directory cannot be read.
pub fn inspect(path: &Path, on_progress: &mut dyn FnMut(u64, u64)) -> Result<InspectionReport> {
    let path = path.canonicalize().map_err(|cause| fs_util::io_error("read", path, cause))?;
    // Prevents a node from starting or reopening during the inspection.
    let _lock = fs_util::lock_dir_read_only(&path)?;
    let identity = identity::read(&path)?.ok_or_else(|| {
        Error::new(
            ErrorCode::IncompatibleDataDir,
            format!("{} is not a catstore data directory", path.display()),
        )
        .hint("pass the data directory of a worker to --data")
    })?;
    let mut report = InspectionReport {
        data: path.clone(),
        role: identity.role.as_str(),
        index: identity.index,
        bytes: dir_size(&path),
        ..InspectionReport::default()
    };
    if !identity.bootstrapped {
        report.note = Some("the directory contains no data yet");
        report.values = Some(VerificationStats::default());
        return Ok(report);
    }
    if let Err(error) = data_dir::check_not_damaged(&path) {
        report.corruption = Some(error.detail().to_owned());
        return Ok(report);
    }
    match verify_stores(&path, &identity, &mut |bytes_read| {
        on_progress(bytes_read, report.bytes.max(bytes_read))
    }) {
        Ok(stats) => report.values = Some(stats),
        Err(error) if error.code() == ErrorCode::Corrupt => {
            report.corruption = Some(error.detail().to_owned())
        }
        Err(error) => return Err(error),
    }
    Ok(report)
}

/// Reads the log and the state, and verifies the checksum of every value.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] if the log or the state is corrupt. The message names the log file or the LevelDB
/// directory.
fn verify_stores(
    path: &Path,
    identity: &Identity,
    on_progress: &mut dyn FnMut(u64),
) -> Result<VerificationStats> {
    let disk = Arc::new(SystemDisk::new(&path.join(data_dir::LOG_DIR)));
    let generation = SegmentLog::read_generation(disk.clone(), identity.log_secret)?;
    let live = generation_path(&path.join(data_dir::STATE_DIR), generation);
    let scratch =
        tempfile::tempdir().map_err(|cause| fs_util::io_error("use", &std::env::temp_dir(), cause))?;
    link_or_copy_files(&live, scratch.path())?;
    let read_error = |cause| fs_util::io_error("read", path, cause);
    let dir_handle = Arc::new(File::open(path).map_err(read_error)?);
    let context = LevelDbContext {
        cache_size: 0,
        value_log: Arc::new(ValueLog::new(disk, SEGMENT_SIZE, MAX_INLINE_SIZE)?),
        lock: dir_handle,
    };
    let result = LevelDbState::open(scratch.path(), false, &context).and_then(|state| {
        let (stats, mut bytes_read) = (Mutex::default(), 0);
        let (view, slots) = (state.view()?, state.get(&keys::SLOTS_ROW)?);
        let slots = slots.map(|row| serde_json::from_slice::<SlotTable>(&row)).transpose();
        let slots = slots.map_err(|cause| fs_util::corruption_error(&live, cause))?;
        let (from, to) = keys::ALL;
        let visit = |row: &[u8], value: &[u8]| {
            if let Some(key) = keys::record_key(row)
                && slots.as_ref().is_none_or(|slots| slots.owner(slot(key)).is_some())
            {
                let result = check_parts(&*view, key, &|| Ok(())).and_then(|()| {
                    let list = |from: &[u8], to: &[u8], limit| state.scan_keys(from, to, limit);
                    read_value(key, &mut |row| state.record_at(row), &list, &stats)
                });
                record_result(key, result, &*state, &stats)?;
            }
            bytes_read += (row.len() + value.len()) as u64;
            on_progress(bytes_read + stats.lock().bytes);
            Ok(ControlFlow::Continue(()))
        };
        try_scan(|scan| state.scan(from, to, scan), visit)?;
        Ok(stats.lock().clone())
    });
    // LevelDB's errors name the temporary directory. Report the real one instead.
    let name = |dir: &Path| dir.display().to_string();
    result.map_err(|error| {
        Error::new(error.code(), error.detail().replace(&name(scratch.path()), &name(&live)))
    })
}

/// Populates `scratch` with symlinks to the tables in `live` and copies of its metadata files. Write-ahead
/// logs are skipped, as they are on a normal start.
fn link_or_copy_files(live: &Path, scratch: &Path) -> Result<()> {
    for entry in fs::read_dir(live).map_err(|cause| fs_util::corruption_error(live, cause))?.flatten() {
        let (from, to) = (entry.path(), scratch.join(entry.file_name()));
        let linked = match from.extension().and_then(|extension| extension.to_str()) {
            Some("ldb") => symlink(&from, to),
            None => fs::copy(&from, to).map(drop),
            _ => Ok(()),
        };
        linked.map_err(|cause| fs_util::io_error("copy", &from, cause))?;
    }
    Ok(())
}

/// Lists rows like [`State::scan_keys`].
pub(crate) type ListFn<'a> = dyn Fn(&[u8], &[u8], usize) -> Result<Vec<Vec<u8>>> + 'a;

/// Counts a verified key. An error that concerns only this key is recorded in `stats`, and any other is returned.
pub(crate) fn record_result(
    key: &[u8],
    result: Result<()>,
    state: &dyn State,
    stats: &Mutex<VerificationStats>,
) -> Result<()> {
    stats.lock().record_checked(key.len() as u64);
    let Err(error) = result else { return Ok(()) };
    match error.code() {
        ErrorCode::Repairing | ErrorCode::ValueUnrecoverable => {}
        // Corruption of the index itself is latched.
        ErrorCode::Corrupt if state.failure().is_none() => {}
        _ => return Err(error),
    }
    stats.lock().record_unrecoverable(key, error.detail());
    Ok(())
}

/// Checks that `view` holds exactly the chunks or members that the record of `key` describes. The group must own the
/// key's slot in that view, because the rows of a migrating slot arrive and leave in any order. `proceed` is called
/// regularly, and can end the check with an error.
///
/// # Errors
///
/// [`ErrorCode::ValueUnrecoverable`] if they differ, and any error of `view`.
pub fn check_parts(view: &dyn View, key: &[u8], proceed: &dyn Fn() -> Result<()>) -> Result<()> {
    let Some(stored) = view.get(&keys::record(key))? else { return Ok(()) };
    let (meta, slot) = (record::decode_meta(&stored)?.0, slot(key));
    // Returns the number of rows in a range, and the size of their values and of their keys beyond `prefix`.
    let measure = |from: &[u8], to: &[u8], prefix: usize| {
        let (mut rows, mut bytes) = (0, 0);
        let visit = |row: &[u8], value: &[u8]| {
            let size =
                if keys::holds_value(row) { record::decode_meta(value)?.0.size } else { value.len() as u64 };
            (rows, bytes) = (rows + 1, bytes + (row.len() - prefix) as u64 + size);
            proceed().map(ControlFlow::Continue)
        };
        try_scan(|scan| view.scan(from, to, scan), visit).map(|()| (rows, bytes))
    };
    let (expected, found) = match (meta.collection, meta.chunks) {
        (Some(collection), _) if collection.id != 0 => {
            let mut found = (0, 0);
            for space in keys::Space::ALL {
                // The range starts after the guard row.
                let from = keys::member(space, slot, collection.id, &[0]);
                let to = keys::member(space, slot, collection.id + 1, &[]);
                let (rows, bytes) = measure(&from, &to, keys::MEMBER_PREFIX_LEN)?;
                found = (found.0 + rows, found.1 + bytes);
            }
            ((collection.rows.iter().sum(), collection.bytes), found)
        }
        (_, Some(layout)) => {
            let [from, to] = [layout.upload, layout.upload + 1].map(|upload| keys::chunk(slot, upload, 0));
            ((meta.size.div_ceil(layout.chunk_size.into()), meta.size), measure(&from, &to, from.len())?)
        }
        _ => return Ok(()),
    };
    if found == expected {
        return Ok(());
    }
    let detail = format!(
        "the value should consist of {} rows with {} bytes, but this replica has {} rows with {} bytes",
        expected.0, expected.1, found.0, found.1
    );
    Err(Error::new(ErrorCode::ValueUnrecoverable, detail))
}

/// Reads the value of `key`, including all of its chunks or members, through `read`, and adds its size to `stats`. Rows
/// that are missing are skipped, because the key may be deleted concurrently; see [`check_parts`].
///
/// # Errors
///
/// Returns errors from `read` and `list`.
pub(crate) fn read_value(
    key: &[u8],
    read: &mut dyn FnMut(&[u8]) -> Result<Option<Record>>,
    list: &ListFn<'_>,
    stats: &Mutex<VerificationStats>,
) -> Result<()> {
    const PAGE_ROWS: usize = 64;
    let Some(meta) = read(&keys::record(key))?.map(|record| record.meta) else { return Ok(()) };
    let slot = slot(key);
    if meta.chunks.is_none() {
        stats.lock().bytes += meta.size;
    }
    // Rows in the index space have no checksum other than that of the LevelDB block that holds them.
    let [mut from, to] = match (meta.collection, meta.chunks) {
        (Some(collection), _) if collection.rows[keys::Space::Values as usize] > 0 => {
            [collection.id, collection.id + 1].map(|id| keys::member(keys::Space::Values, slot, id, &[]))
        }
        (_, Some(layout)) => [layout.upload, layout.upload + 1].map(|upload| keys::chunk(slot, upload, 0)),
        _ => return Ok(()),
    };
    loop {
        let rows = list(&from, &to, PAGE_ROWS)?;
        for row in &rows {
            let chunk = read(row)?.filter(|_| meta.chunks.is_some());
            stats.lock().bytes += chunk.map_or(0, |chunk| chunk.meta.size);
        }
        let Some(last) = rows.get(PAGE_ROWS - 1) else { return Ok(()) };
        from = [&last[..], &[0]].concat();
    }
}

/// Returns the total size in bytes of the files under `dir`, ignoring any that cannot be read.
fn dir_size(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => dir_size(&entry.path()),
            Ok(metadata) => metadata.len(),
            Err(_) => 0,
        })
        .sum()
}

#[cfg(test)]
mod tests;
