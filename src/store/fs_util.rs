//! File system helpers for the data directory: locking, free space, and small checksummed files.
//!
//! A checksummed file is text followed by the line `crc32 XXXXXXXX`, the CRC-32 (IEEE) of all preceding
//! bytes. That line must match byte for byte, so a flipped bit anywhere in the file is detected.

use crate::error::{Error, ErrorCode, Result};
use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Returns an I/O error of the form "cannot `action` `path`".
pub(super) fn io_error(action: &str, path: &Path, cause: io::Error) -> Error {
    Error::new(ErrorCode::Io, format!("cannot {action} {}", path.display())).cause(cause)
}

/// The hint attached to errors about a corrupt data directory.
pub const CORRUPTION_HINT: &str =
    "do not modify the data directory; a node that stops for this reason prints the remedy for its role";

/// Returns an error that reports corruption in `path`.
pub(super) fn corruption_error(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Corrupt, format!("{} is corrupt: {reason}", path.display())).hint(CORRUPTION_HINT)
}

/// Fsyncs `dir`, so that its entries survive a power loss.
pub(super) fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|file| file.sync_all()).map_err(|cause| io_error("sync", dir, cause))
}

/// Below this number of free inodes, writes are rejected and a starting node releases its inode reserve.
/// LevelDB can write up to 40 tables in a compaction before it removes the tables they replace.
pub(super) const MIN_FREE_INODES: u64 = 48;
/// Subdirectory that holds the inode reserve: [`MIN_FREE_INODES`] empty files. They are removed when the file
/// system runs out of inodes, so that the node can still flush and restart.
const RESERVE_DIR: &str = "spare";

/// The space available on a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    /// Bytes available to unprivileged users.
    pub bytes: u64,
    /// Number of files that can still be created, or `u64::MAX` if there is no fixed limit.
    pub inodes: u64,
}

impl FreeSpace {
    /// Checks that enough inodes are free to accept a write. Deletes have a lower threshold because they free
    /// space.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::DiskFull`] if too few inodes are free.
    pub fn check_inodes(self, is_delete: bool) -> Result<()> {
        if self.inodes >= if is_delete { MIN_FREE_INODES / 4 } else { MIN_FREE_INODES } {
            return Ok(());
        }
        let detail = format!("the file system of this node has only {} free inodes", self.inodes);
        Err(Error::new(ErrorCode::DiskFull, detail)
            .hint("remove files from that file system; `df -i` shows inode usage"))
    }
}

/// Returns the space available on the file system that contains `dir`.
pub(super) fn free_space(dir: &Path) -> Result<FreeSpace> {
    let stats =
        rustix::fs::statvfs(dir).map_err(|cause| io_error("query the free space of", dir, cause.into()))?;
    // File systems that allocate inodes dynamically report a total of zero.
    let inodes = if stats.f_files == 0 { u64::MAX } else { stats.f_favail };
    Ok(FreeSpace { bytes: stats.f_bavail.saturating_mul(stats.f_frsize), inodes })
}

/// Returns the size in bytes of the file system that contains `path`, which need not exist. An unknown size
/// is `u64::MAX`.
pub fn volume_size(path: &Path) -> u64 {
    let volume = path.ancestors().chain([Path::new(".")]).find_map(|path| rustix::fs::statvfs(path).ok());
    volume.map_or(u64::MAX, |volume| volume.f_blocks.saturating_mul(volume.f_frsize))
}

/// Like [`free_space`], but counts the inode reserve of the data directory `dir` as free when inodes are
/// scarce. Releases the reserve if fewer than `min_inodes` other inodes are free.
pub(super) fn free_space_with_reserve(dir: &Path, min_inodes: u64) -> Result<FreeSpace> {
    let free = free_space(dir)?;
    let reserve = dir.join(RESERVE_DIR);
    if free.inodes < min_inodes && fs::remove_dir_all(&reserve).is_ok() {
        return free_space(dir);
    }
    let reserved = if free.inodes < MIN_FREE_INODES && reserve.exists() { MIN_FREE_INODES } else { 0 };
    Ok(FreeSpace { inodes: free.inodes + reserved, ..free })
}

/// Creates the inode reserve of the data directory `dir`, if the file system has enough free inodes.
pub(super) fn reserve_inodes(dir: &Path) {
    let reserve = dir.join(RESERVE_DIR);
    if free_space(dir).is_ok_and(|free| free.inodes > 2 * MIN_FREE_INODES) && fs::create_dir(&reserve).is_ok()
    {
        // Best effort: a partial reserve is still useful.
        let _ = (0..MIN_FREE_INODES)
            .try_for_each(|number| File::create(reserve.join(number.to_string())).map(drop));
    }
}

/// The file that is locked with `flock` while the directory is in use. It contains the ID of the process that
/// holds the lock.
pub(super) const LOCK_FILE: &str = "LOCK";

/// The two `flock` locks that a node holds on its data directory.
pub(super) struct DirLocks {
    /// The lock on [`LOCK_FILE`]. It excludes other nodes, even while this node is closed.
    _owner: File,
    /// The lock on the directory itself. It excludes inspections, and is `None` while the node is closed.
    /// It stays in effect until all clones of the file are closed.
    pub(super) stores: Option<File>,
}

/// Takes both locks on `dir` and records this process as the holder in the lock file.
///
/// # Errors
///
/// - [`ErrorCode::DataDirInUse`] if the directory is already locked. The message names the holder.
/// - [`ErrorCode::Io`] if the lock file cannot be locked or written.
pub(super) fn lock_dir(dir: &Path) -> Result<DirLocks> {
    let path = dir.join(LOCK_FILE);
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
    let file = file.map_err(|cause| io_error("write", &path, cause))?;
    file.try_lock().map_err(|error| lock_error(error, dir))?;
    let stores = Some(lock_stores(dir)?);
    let holder = format!("process {}\n", std::process::id());
    let written = file.set_len(0).and_then(|()| file.write_all_at(holder.as_bytes(), 0));
    written.map_err(|cause| io_error("write", &path, cause))?;
    Ok(DirLocks { _owner: file, stores })
}

/// Takes the stores lock of `dir` exclusively. See [`DirLocks`].
///
/// # Errors
///
/// See [`lock_dir`].
pub(super) fn lock_stores(dir: &Path) -> Result<File> {
    let file = File::open(dir).map_err(|cause| io_error("read", dir, cause))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        // Only inspections take the lock in shared mode.
        Err(TryLockError::WouldBlock) if file.try_lock_shared().is_ok() => {
            let detail =
                format!("the data directory {} is in use by `catstore verify --data`", dir.display());
            Err(Error::new(ErrorCode::DataDirInUse, detail).hint("wait for the verification to finish"))
        }
        Err(error) => Err(lock_error(error, dir)),
    }
}

/// Takes the stores lock of `dir` in shared mode, without modifying the directory. This succeeds if the node that
/// owns the directory is stopped or closed, and keeps any node from opening the stores until the returned file is
/// closed.
///
/// # Errors
///
/// See [`lock_dir`].
pub(super) fn lock_dir_read_only(dir: &Path) -> Result<File> {
    let file = File::open(dir).map_err(|cause| io_error("read", dir, cause))?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(error @ TryLockError::WouldBlock) => {
            Err(lock_error(error, dir).hint("stop the node, or close it with catstore close"))
        }
        Err(error) => Err(lock_error(error, dir)),
    }
}

fn lock_error(error: TryLockError, dir: &Path) -> Error {
    match error {
        TryLockError::WouldBlock => {
            let holder = fs::read_to_string(dir.join(LOCK_FILE)).unwrap_or_default();
            let holder = if holder.is_empty() { "another process" } else { holder.trim() };
            let detail = format!("the data directory {} is in use by {holder}", dir.display());
            Error::new(ErrorCode::DataDirInUse, detail)
                .hint("stop that process, or choose another --data directory")
        }
        TryLockError::Error(cause) => io_error("lock", dir, cause),
    }
}

/// Atomically and durably replaces `dir/name` with `content` followed by a checksum line.
///
/// # Errors
///
/// [`ErrorCode::Io`] if the file cannot be written, renamed or synced.
pub fn write_checksummed(dir: &Path, name: &str, content: &str) -> Result<()> {
    let path = dir.join(name);
    let temporary = dir.join(temporary_name(name));
    let write = || -> io::Result<()> {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(append_checksum(content).as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    };
    write().map_err(|cause| io_error("write", &path, cause))?;
    sync_dir(dir)
}

/// Reads a checksummed file and returns its content, or `None` if the file does not exist.
///
/// # Errors
///
/// - [`ErrorCode::Corrupt`] if the checksum does not match.
/// - [`ErrorCode::Io`] if the file cannot be read.
pub fn read_checksummed(path: &Path) -> Result<Option<String>> {
    match fs::read(path) {
        Ok(bytes) => match verify_checksummed(&bytes) {
            Some(content) => Ok(Some(content.to_owned())),
            None => Err(corruption_error(path, "checksum mismatch")),
        },
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(io_error("read", path, cause)),
    }
}

/// Returns the name of the temporary file that [`write_checksummed`] renames to `name`.
pub(super) fn temporary_name(name: &str) -> String {
    format!("{name}.tmp")
}

fn append_checksum(content: &str) -> String {
    format!("{content}{}", checksum_line(content.as_bytes()))
}

fn checksum_line(content: &[u8]) -> String {
    format!("crc32 {:08x}\n", crc32fast::hash(content))
}

/// Returns the content of a checksummed file without its checksum line, or `None` if the checksum does not
/// match or the content is not UTF-8.
pub fn verify_checksummed(bytes: &[u8]) -> Option<&str> {
    const CHECKSUM_LINE_LEN: usize = "crc32 00000000\n".len();
    let (content, line) = bytes.split_at_checked(bytes.len().checked_sub(CHECKSUM_LINE_LEN)?)?;
    if line != checksum_line(content).as_bytes() {
        return None;
    }
    std::str::from_utf8(content).ok()
}

/// Keeps other users out of `dir`. A mount point may belong to root, so its entries are closed too.
pub fn make_private(dir: &Path) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in entries.chain([dir.to_owned()]) {
        if let Ok(mode) = fs::metadata(&path).map(|metadata| metadata.permissions().mode())
            && mode & 0o077 != 0
            && (path == dir || !path.is_symlink())
        {
            // This fails only for what another user owns, which holds nothing of ours.
            let _ = fs::set_permissions(&path, Permissions::from_mode(mode & !0o077));
        }
    }
}

/// Creates a temporary directory in `parent` that no other user can enter.
pub fn private_temp_dir(parent: &Path) -> Result<tempfile::TempDir> {
    let created = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(parent);
    created.map_err(|cause| io_error("use", parent, cause))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn checksummed_file_round_trips_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_checksummed(&dir.path().join("a")).unwrap(), None);
        write_checksummed(dir.path(), "a", "one\n").unwrap();
        write_checksummed(dir.path(), "a", "two\n").unwrap();
        assert_eq!(read_checksummed(&dir.path().join("a")).unwrap().as_deref(), Some("two\n"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let bytes = append_checksum("{\"a\": 1}\n").into_bytes();
        assert_eq!(bytes, b"{\"a\": 1}\ncrc32 5c47a1fa\n".as_slice());
        for position in 0..bytes.len() {
            assert_eq!(verify_checksummed(&bytes[..position]), None);
            for bit in 0..8 {
                let mut flipped = bytes.clone();
                flipped[position] ^= 1 << bit;
                assert_eq!(verify_checksummed(&flipped), None, "byte {position} bit {bit}");
            }
        }
        assert_eq!(verify_checksummed(&[&bytes[..], b"\n"].concat()), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = verify_checksummed(&bytes);
        }
    }
}
