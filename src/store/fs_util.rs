//! The small files of a data folder. Those that must be right or noticed are written atomically, and sealed with a checksum over every
//! byte; the file `LOCK`, held with flock while the folder is in use, says by which process.
//!
//! A sealed file is a text that ends with a line `crc32 XXXXXXXX` (CRC-32, IEEE, of everything before that line).
//! Every other form of the last line is refused, so that a flipped bit anywhere shows.

use crate::error::{Error, ErrorCode, Result};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// An error of the operating system while doing `what` (a verb) to `path`.
pub(super) fn io_error(what: &str, path: &Path, cause: io::Error) -> Error {
    Error::new(ErrorCode::Io, format!("cannot {what} {}", path.display())).cause(cause)
}

/// What to do with a damaged folder.
pub const CORRUPTION_HINT: &str = "keep the folder as it is; catstore worker PORT --replace IDX puts another worker in its place, and \
                        docs/operations.md, Backup, says how to restore a copy or read its keys";

/// Damage that was found in `path`.
pub(super) fn corruption_error(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Corrupt, format!("{} is damaged: {reason}", path.display())).hint(CORRUPTION_HINT)
}

/// Makes the names inside `folder` survive a power loss.
pub(super) fn sync_dir(folder: &Path) -> Result<()> {
    File::open(folder).and_then(|file| file.sync_all()).map_err(|cause| io_error("sync", folder, cause))
}

/// Below so many new files nothing is stored, and a start takes the spare ones: LevelDB writes up to forty tables before it removes what they replace.
pub(super) const MIN_FREE_INODES: u64 = 48;
/// The folder of as many empty files. They go when the disk has no others: what is in memory needs files, and a start does.
const SPARE: &str = "spare";

/// What a file system has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    /// Bytes.
    pub bytes: u64,
    /// Files that can still be made.
    pub inodes: u64,
}

impl FreeSpace {
    /// Errors: `DiskFull` if hardly any file can be made. Deletes, which make room, may take most of the last ones.
    pub fn check_inodes(self, deletes: bool) -> Result<()> {
        if self.inodes >= if deletes { MIN_FREE_INODES / 4 } else { MIN_FREE_INODES } {
            return Ok(());
        }
        let detail =
            format!("only {} more files fit on the disk of this node, whatever their size", self.inodes);
        Err(Error::new(ErrorCode::DiskFull, detail).hint("remove files there; df -i says how many it has"))
    }
}

/// What the file system of `folder` has left.
pub(super) fn free_space(folder: &Path) -> Result<FreeSpace> {
    let numbers = rustix::fs::statvfs(folder)
        .map_err(|cause| io_error("ask for the free space of", folder, cause.into()))?;
    // Some file systems make inodes as they need them, and count none.
    let files = if numbers.f_files == 0 { u64::MAX } else { numbers.f_favail };
    Ok(FreeSpace { bytes: numbers.f_bavail.saturating_mul(numbers.f_frsize), inodes: files })
}

/// As [`free`], of the data folder `folder`, whose spare files count. They go if there are not `enough` others.
pub(super) fn free_space_with_reserve(folder: &Path, enough: u64) -> Result<FreeSpace> {
    let (left, spare) = (free_space(folder)?, folder.join(SPARE));
    if left.inodes < enough && fs::remove_dir_all(&spare).is_ok() {
        return free_space(folder);
    }
    let spared = if left.inodes < MIN_FREE_INODES && spare.exists() { MIN_FREE_INODES } else { 0 };
    Ok(FreeSpace { inodes: left.inodes + spared, ..left })
}

/// Makes the spare files of the data folder `folder`, if there is room for them and more.
pub(super) fn reserve_inodes(folder: &Path) {
    let spare = folder.join(SPARE);
    if free_space(folder).is_ok_and(|left| left.inodes > 2 * MIN_FREE_INODES)
        && fs::create_dir(&spare).is_ok()
    {
        // Fewer are better than none.
        let _ = (0..MIN_FREE_INODES)
            .try_for_each(|number| File::create(spare.join(number.to_string())).map(drop));
    }
}

/// The file whose lock is that of its folder.
pub(super) const LOCK_FILE: &str = "LOCK";

/// Locks `folder`, until the file and all its clones are closed, and says in it who holds it.
///
/// Errors: [`Kind::Foreign`] if it is in use, saying by whom, [`Kind::System`].
pub(super) fn lock_dir(folder: &Path) -> Result<File> {
    let path = folder.join(LOCK_FILE);
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
    let file = file.map_err(|cause| io_error("write", &path, cause))?;
    hold(&file, folder)?;
    let holder = format!("process {}\n", std::process::id());
    let signed = file.set_len(0).and_then(|()| file.write_all_at(holder.as_bytes(), 0));
    signed.map_err(|cause| io_error("write", &path, cause))?;
    Ok(file)
}

/// Locks `folder` and leaves it exactly as it is: none if it has no lock file, as a copy may have none. Errors: as [`lock`].
pub(super) fn lock_dir_read_only(folder: &Path) -> Result<Option<File>> {
    match File::open(folder.join(LOCK_FILE)) {
        Ok(file) => hold(&file, folder).map(|()| Some(file)),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(io_error("read", &folder.join(LOCK_FILE), cause)),
    }
}

fn hold(file: &File, folder: &Path) -> Result<()> {
    match file.try_lock() {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => {
            let holder = fs::read_to_string(folder.join(LOCK_FILE)).unwrap_or_default();
            let holder = if holder.is_empty() { "another process" } else { holder.trim() };
            let detail = format!("the data folder {} is in use by {holder}", folder.display());
            Err(Error::new(ErrorCode::IncompatibleDataDir, detail).hint("stop it, or choose another --data"))
        }
        Err(TryLockError::Error(cause)) => Err(io_error("lock", folder, cause)),
    }
}

/// Replaces `folder/name` atomically and durably with `content`, sealed.
pub fn write_checksummed(folder: &Path, name: &str, content: &str) -> Result<()> {
    let path = folder.join(name);
    let temporary = folder.join(temporary_name(name));
    let write = || -> io::Result<()> {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(seal(content).as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    };
    write().map_err(|cause| io_error("write", &path, cause))?;
    sync_dir(folder)
}

/// The content of the sealed file `path`; `None` if it does not exist.
///
/// Errors: [`Kind::Damaged`] naming the file, [`Kind::System`] if it cannot be read.
pub(super) fn read_checksummed(path: &Path) -> Result<Option<String>> {
    match fs::read(path) {
        Ok(bytes) => match verify_checksummed(&bytes) {
            Some(content) => Ok(Some(content.to_owned())),
            None => Err(corruption_error(path, "its checksum does not match")),
        },
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(io_error("read", path, cause)),
    }
}

/// The name under which `name` is written before it is renamed.
pub(super) fn temporary_name(name: &str) -> String {
    format!("{name}.tmp")
}

fn seal(content: &str) -> String {
    format!("{content}{}", last_line(content.as_bytes()))
}

fn last_line(content: &[u8]) -> String {
    format!("crc32 {:08x}\n", crc32fast::hash(content))
}

/// The content of a sealed file of these `bytes`; none if they are anything else.
pub fn verify_checksummed(bytes: &[u8]) -> Option<&str> {
    const LAST_LINE: usize = "crc32 00000000\n".len();
    let (content, line) = bytes.split_at_checked(bytes.len().checked_sub(LAST_LINE)?)?;
    if line != last_line(content).as_bytes() {
        return None;
    }
    std::str::from_utf8(content).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_sealed_file_comes_back_and_leaves_no_temporary() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read_checksummed(&folder.path().join("a")).unwrap(), None);
        write_checksummed(folder.path(), "a", "one\n").unwrap();
        write_checksummed(folder.path(), "a", "two\n").unwrap();
        assert_eq!(read_checksummed(&folder.path().join("a")).unwrap().as_deref(), Some("two\n"));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn every_flip_and_every_cut_is_noticed() {
        let sealed = seal("{\"a\": 1}\n").into_bytes();
        assert_eq!(sealed, b"{\"a\": 1}\ncrc32 5c47a1fa\n".as_slice());
        for cut in 0..sealed.len() {
            assert_eq!(verify_checksummed(&sealed[..cut]), None);
            for bit in 0..8 {
                let mut flipped = sealed.clone();
                flipped[cut] ^= 1 << bit;
                assert_eq!(verify_checksummed(&flipped), None, "byte {cut} bit {bit}");
            }
        }
        assert_eq!(verify_checksummed(&[&sealed[..], b"\n"].concat()), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = verify_checksummed(&bytes);
        }
    }
}
