//! Reads that fail instead of waiting for the disk.
//!
//! Inside [`probe`], reads of LevelDB tables and of the value log use `RWF_NOWAIT` (see `preadv2(2)`). If the data
//! is not in the page cache, such a read fails, and Linux 5.9 and later start loading it in the background. The mode
//! is a property of the thread, because LevelDB cannot pass an option through to its reads.

use rustix::io::Errno;
use std::cell::Cell;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Cleared once the kernel, the file system or a sandbox has rejected `RWF_NOWAIT`.
static IS_SUPPORTED: AtomicBool = AtomicBool::new(true);

thread_local! {
    /// `None` outside of [`probe`]. Otherwise, whether all reads so far were served from memory.
    static ALL_CACHED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Runs `read` without waiting for the disk, and returns whether it found all of its data in memory. `read` must
/// only read rows and values, and must not report its errors.
pub fn probe(read: impl FnOnce()) -> bool {
    /// Ends the probe even if `read` panics.
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            ALL_CACHED.set(None);
        }
    }

    let _reset = Reset;
    ALL_CACHED.set(Some(true));
    read();
    ALL_CACHED.get() == Some(true)
}

/// Returns `false` if probes are known not to work in this process. They then miss whenever they read a file.
pub fn is_supported() -> bool {
    IS_SUPPORTED.load(Relaxed)
}

/// Returns whether this thread is inside [`probe`].
pub fn is_probing() -> bool {
    ALL_CACHED.get().is_some()
}

/// Records that the current probe would have to wait, and returns the error for the read that failed.
pub fn miss() -> Errno {
    ALL_CACHED.set(ALL_CACHED.get().map(|_| false));
    Errno::AGAIN
}

/// Fills `bytes` from `offset` on behalf of a [`probe`].
///
/// # Errors
///
/// `EAGAIN` if not all of the range could be read, for any reason. An ordinary read reports the actual error or
/// the end of the file.
pub fn read_cached(file: impl AsFd, bytes: &mut [u8], offset: u64) -> Result<(), Errno> {
    let read = crate::system::read_without_waiting(file, bytes, offset);
    if matches!(read, Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM)) && IS_SUPPORTED.swap(false, Relaxed)
    {
        log::info!("prefetching is disabled, because this system does not support reads with RWF_NOWAIT");
    }
    if read == Ok(bytes.len()) { Ok(()) } else { Err(miss()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::disk::DiskFile;

    #[test]
    fn short_read_during_a_probe_is_not_mistaken_for_a_truncated_file() {
        let file = tempfile::tempfile().unwrap();
        file.write_at(b"abc", 0).unwrap();
        let read = |length| {
            let mut bytes = b">".to_vec();
            file.read_append_at(&mut bytes, length, 1).map(|()| bytes).map_err(|error| error.kind())
        };
        let mut cached = None;
        assert_eq!(probe(|| cached = read(2).ok()), is_supported());
        assert_eq!(cached, is_supported().then(|| b">bc".to_vec()));
        assert!(!probe(|| assert_eq!(read(3), Err(std::io::ErrorKind::WouldBlock))));
        assert_eq!(read(3).unwrap(), b">bc");
    }

    #[test]
    fn panic_ends_the_probe() {
        assert!(std::panic::catch_unwind(|| probe(|| panic!("expected"))).is_err());
        assert!(!is_probing());
    }
}
