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
use super::state::State;
use super::value_log::{MAX_INLINE_SIZE, ValueLog};
use super::{data_dir, fs_util};
use crate::api::{NodeKind, VerificationStats};
use crate::error::{Error, ErrorCode, Result};
use serde::Serialize;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Verifies the rows of a state, and reports the number of bytes read so far.
pub type VerifyFn = fn(&dyn State, &mut dyn FnMut(u64)) -> Result<VerificationStats>;

/// The result of inspecting a data directory.
#[derive(Debug, Serialize)]
pub struct InspectionReport {
    /// The canonical path of the directory.
    pub data: PathBuf,
    pub role: NodeKind,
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
pub fn inspect(
    path: &Path,
    verify_state: VerifyFn,
    on_progress: &mut dyn FnMut(u64, u64),
) -> Result<InspectionReport> {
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
        role: identity.role,
        index: identity.index,
        bytes: dir_size(&path),
        corruption: None,
        note: None,
        values: None,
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
    match verify_stores(&path, &identity, verify_state, &mut |bytes_read| {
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
    verify_state: VerifyFn,
    on_progress: &mut dyn FnMut(u64),
) -> Result<VerificationStats> {
    let disk = Arc::new(SystemDisk::new(&path.join(data_dir::LOG_DIR)));
    let generation = SegmentLog::read_generation(disk.clone(), identity.log_secret)?;
    let live = generation_path(&path.join(data_dir::STATE_DIR), generation);
    let scratch = fs_util::private_temp_dir(&std::env::temp_dir())?;
    link_or_copy_files(&live, scratch.path())?;
    let read_error = |cause| fs_util::io_error("read", path, cause);
    let dir_handle = Arc::new(File::open(path).map_err(read_error)?);
    let context = LevelDbContext {
        cache_size: 0,
        value_log: Arc::new(ValueLog::new(disk, SEGMENT_SIZE, MAX_INLINE_SIZE)?),
        lock: dir_handle,
    };
    let result = LevelDbState::open(scratch.path(), false, &context)
        .and_then(|state| verify_state(&*state, on_progress));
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
        let from = entry.path();
        let to = scratch.join(entry.file_name());
        let linked = match from.extension().and_then(|extension| extension.to_str()) {
            Some("ldb") => symlink(&from, to),
            None => fs::copy(&from, to).map(drop),
            _ => Ok(()),
        };
        linked.map_err(|cause| fs_util::io_error("copy", &from, cause))?;
    }
    Ok(())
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
