//! A closed data folder, read to its last byte and left exactly as it is: no start is counted, and nothing is opened for writing.
//!
//! LevelDB writes to the folder that it opens, but never to a table. So it opens another one, which goes afterwards, with copies of the
//! small files and links to the tables.

use super::disk::SystemDisk;
use super::generation::generation_path;
use super::identity::{self, Identity};
use super::leveldb::{LevelDbContext, LevelDbState};
use super::log::{SEGMENT_SIZE, SegmentLog};
use super::record::Record;
use super::state::{State, try_scan};
use super::value_log::{MAX_INLINE_SIZE, ValueLog};
use super::{data_dir, fs_util, keys};
use crate::cluster::slots::slot;
use crate::cluster::verification::VerificationStats;
use crate::error::{Error, ErrorCode, Result};
use parking_lot::Mutex;
use serde::Serialize;
use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What was found in a data folder.
#[derive(Debug, Default, Serialize)]
pub struct InspectionReport {
    /// The folder.
    pub data: PathBuf,
    /// `master` or `worker`.
    pub role: &'static str,
    /// The index of the node, once it has one.
    pub index: Option<u32>,
    /// The first damaged file, and what is wrong with it.
    pub corruption: Option<String>,
    /// What is no damage and should be known.
    pub note: Option<&'static str>,
    /// The values. None if the log or the state is damaged: then nobody knows which rows count.
    pub values: Option<VerificationStats>,
    /// Bytes of all its files.
    pub bytes: u64,
}

impl InspectionReport {
    /// True if nothing is damaged or missing.
    pub fn is_intact(&self) -> bool {
        self.corruption.is_none() && self.values.as_ref().is_some_and(VerificationStats::is_intact)
    }
}

/// Reads the folder `path`; `tell` hears how many bytes were read, of about how many.
///
/// Errors: `Foreign` if it is in use or no data folder, `Damaged` if its identity is, `System` if it cannot be read.
pub fn inspect(path: &Path, tell: &mut dyn FnMut(u64, u64)) -> Result<InspectionReport> {
    let path = path.canonicalize().map_err(|cause| fs_util::io_error("read", path, cause))?;
    // Held until everything is read.
    let _lock = fs_util::lock_dir_read_only(&path)?;
    let identity = identity::read(&path)?.ok_or_else(|| {
        Error::new(
            ErrorCode::IncompatibleDataDir,
            format!("{} is not a catstore data folder", path.display()),
        )
        .hint("name the folder of a worker with --data")
    })?;
    let mut found = InspectionReport {
        data: path.clone(),
        role: identity.role.as_str(),
        index: identity.index,
        bytes: size_below(&path),
        ..InspectionReport::default()
    };
    if !identity.bootstrapped {
        found.note = Some("it holds no stores yet");
        found.values = Some(VerificationStats::default());
        return Ok(found);
    }
    match read_values(&path, &identity, &mut |done| tell(done, found.bytes.max(done))) {
        Ok(findings) => found.values = Some(findings),
        Err(error) if error.code() == ErrorCode::Corrupt => {
            found.corruption = Some(error.detail().to_owned())
        }
        Err(error) => return Err(error),
    }
    Ok(found)
}

/// Reads the log and the state, and compares each value with its checksum. Errors: `Damaged`, naming the file, or LevelDB's folder.
fn read_values(path: &Path, identity: &Identity, tell: &mut dyn FnMut(u64)) -> Result<VerificationStats> {
    let disk = Arc::new(SystemDisk::new(&path.join(data_dir::LOG_DIR)));
    let generation = SegmentLog::read_generation(disk.clone(), identity.log_secret)?;
    let live = generation_path(&path.join(data_dir::STATE_DIR), generation);
    let scratch =
        tempfile::tempdir().map_err(|cause| fs_util::io_error("use", &std::env::temp_dir(), cause))?;
    link(&live, scratch.path())?;
    let unreadable = |cause| fs_util::io_error("read", path, cause);
    let opened = Arc::new(File::open(path).map_err(unreadable)?);
    let shared = LevelDbContext {
        cache_size: 0,
        value_log: Arc::new(ValueLog::new(disk, SEGMENT_SIZE, MAX_INLINE_SIZE)?),
        lock: opened,
    };
    let read = LevelDbState::open(scratch.path(), false, &shared).and_then(|state| {
        let (findings, mut done) = (Mutex::default(), 0);
        // What is wrong with a row is wrong with its value, where the whole index can be read.
        let mut read = |row: &[u8]| {
            state.record_at(row).map_err(|error| match error.code() {
                ErrorCode::Corrupt => Error::new(ErrorCode::ValueUnrecoverable, error.detail()),
                _ => error,
            })
        };
        let (from, to) = keys::ALL;
        let visit = |row: &[u8], value: &[u8]| {
            if let Some(key) = keys::record_key(row) {
                verify_value(key, &mut read, &findings)?;
            }
            done += (row.len() + value.len()) as u64;
            tell(done + findings.lock().bytes);
            Ok(ControlFlow::Continue(()))
        };
        try_scan(|scan| state.scan(from, to, scan), visit)?;
        Ok(findings.lock().clone())
    });
    // LevelDB knows the other folder only.
    let name = |folder: &Path| folder.display().to_string();
    read.map_err(|error| {
        Error::new(error.code(), error.detail().replace(&name(scratch.path()), &name(&live)))
    })
}

/// Fills `scratch` with what LevelDB needs of its folder `live`.
fn link(live: &Path, scratch: &Path) -> Result<()> {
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

/// Reads the value of `key` with all its parts by `read`, and notes what is found. Errors: those of `read` that are not about a value.
pub(crate) fn verify_value(
    key: &[u8],
    read: &mut dyn FnMut(&[u8]) -> Result<Option<Record>>,
    findings: &Mutex<VerificationStats>,
) -> Result<()> {
    let hurt = |error: Error| match error.code() {
        ErrorCode::Migrating | ErrorCode::ValueUnrecoverable => {
            findings.lock().record_unrecoverable(key, error.detail());
            Ok(())
        }
        _ => Err(error),
    };
    let row = keys::record(key);
    let meta = match read(&row) {
        Ok(Some(record)) => record.meta,
        // It was removed a moment ago.
        Ok(None) => return Ok(()),
        Err(error) => return hurt(error),
    };
    findings.lock().record_checked(key.len() as u64 + if meta.chunks.is_some() { 0 } else { meta.size });
    let Some(parts) = meta.chunks else { return Ok(()) };
    for number in 0..meta.size.div_ceil(parts.chunk_size.into()) {
        let error = match read(&keys::chunk(slot(key), parts.upload, number as u32)) {
            Ok(Some(part)) => {
                findings.lock().bytes += part.meta.size;
                continue;
            }
            Ok(None) => Error::new(ErrorCode::ValueUnrecoverable, "a part of it is missing"),
            Err(error) => error,
        };
        // The value may have been replaced meanwhile, and its parts removed.
        let stays = read(&row)?.is_some_and(|now| now.meta.chunks == Some(parts));
        return if stays { hurt(error) } else { Ok(()) };
    }
    Ok(())
}

/// Bytes of the files below `folder`; what cannot be read counts as nothing.
fn size_below(folder: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(folder) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(facts) if facts.is_dir() => size_below(&entry.path()),
            Ok(facts) => facts.len(),
            Err(_) => 0,
        })
        .sum()
}

#[cfg(test)]
#[path = "inspect_tests.rs"]
mod tests;
