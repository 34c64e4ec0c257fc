//! Room on the disk: what may still be accepted. No I/O: the free bytes come from outside.

use crate::error::{Error, ErrorCode, Result};
use crate::store::data_dir::FreeSpace;

/// Free bytes below which every command is refused, at most: a quarter of the reserve if that is less. What LevelDB's two
/// memtables hold (`store/leveldb.rs`: 16 MiB each) is written to tables when a node that was killed starts again, and needs room.
const LAST_RESERVE: u64 = 48 << 20;

/// The least and the most bytes of the log that are kept for members that lack them. Who starts again reads all of it first.
const KEPT_LOG: (u64, u64) = (512 << 20, 16 << 30);

/// How many bytes of the log are kept for members that lack them, where `free` bytes are left on the disk: a quarter of those. A copy of all
/// rows takes its time, and who has made one needs what was written meanwhile; if that is gone, it begins again. A small reserve tells of a
/// small disk: there it is at least half of that.
pub fn log_to_keep(free: Option<u64>, reserve: u64) -> u64 {
    let least = KEPT_LOG.0.min(reserve / 2);
    free.map_or(least, |free| (free / 4).clamp(least, KEPT_LOG.1))
}

/// True if so few bytes are `free` that commands are refused, while the log has `bytes` that could be among them; but enough to flush
/// what is in memory, without which the log cannot be cut.
pub fn is_log_in_the_way(free: Option<u64>, reserve: u64, bytes: u64) -> bool {
    let refuses = free.is_some_and(|free| (LAST_RESERVE..reserve).contains(&free));
    refuses && bytes > log_to_keep(free, reserve)
}

/// The free space of the disk as it was at the last tick. What was accepted since counts against it as often as it will
/// be written: to the log, to LevelDB's own log, and to a table.
pub struct Space {
    free: Option<FreeSpace>,
    reserve: u64,
    accepted: u64,
}

impl Space {
    /// What is `free`, or none if nobody can tell; below `reserve` free bytes, commands that need space are refused.
    pub fn new(free: Option<FreeSpace>, reserve: u64) -> Space {
        Space { free, reserve, accepted: 0 }
    }

    /// Accounts for `bytes` that were written since the free space was measured, in addition to the admitted commands.
    pub fn consume(&mut self, bytes: u64) {
        if let Some(free) = &mut self.free {
            free.bytes = free.bytes.saturating_sub(bytes);
        }
    }

    /// Accepts a command of `size` bytes. Errors with `DiskFull`.
    pub fn admit(&mut self, size: u64, needs_space: bool) -> Result<()> {
        const WRITTEN_TIMES: u64 = 3;
        let Some(free) = self.free else { return Ok(()) };
        free.check_inodes(!needs_space)?;
        let free = free.bytes.saturating_sub(WRITTEN_TIMES * self.accepted);
        let last_reserve = LAST_RESERVE.min(self.reserve / 4);
        if free >= if needs_space { self.reserve } else { last_reserve } {
            self.accepted += size;
            return Ok(());
        }
        let reserves = format!(
            "free some disk space or lower --reserve; writes need more than {} MiB and deletes more than \
             {} MiB",
            self.reserve >> 20,
            last_reserve >> 20
        );
        let detail = format!("only {} MiB of disk space is free on this node", free >> 20);
        Err(Error::new(ErrorCode::DiskFull, detail).hint(reserves))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_of_the_free_disk_is_for_the_log() {
        let kept = |free| log_to_keep(free, 1 << 30);
        assert_eq!((kept(None), kept(Some(0)), kept(Some(8 << 30))), (512 << 20, 512 << 20, 2 << 30));
        assert_eq!(kept(Some(1 << 50)), 16 << 30);
        assert_eq!(log_to_keep(Some(50 << 20), 64 << 20), 32 << 20, "the disk is small");
    }

    #[test]
    fn a_long_log_goes_before_commands_are_refused_for_long() {
        assert!(is_log_in_the_way(Some(1 << 29), 1 << 30, 600 << 20));
        assert!(!is_log_in_the_way(Some(1 << 29), 1 << 30, 500 << 20), "hardly anything would come free");
        assert!(!is_log_in_the_way(Some(2 << 30), 1 << 30, 3 << 30), "nothing is refused");
        assert!(!is_log_in_the_way(Some(1 << 20), 1 << 30, 3 << 30), "a flush would fail");
        assert!(!is_log_in_the_way(None, 1 << 30, 3 << 30));
    }

    #[test]
    fn what_was_accepted_counts_against_the_free_space() {
        const RESERVE: u64 = 64 << 20;
        let free = FreeSpace { bytes: RESERVE + (20 << 20), inodes: 100 };
        let mut space = Space::new(Some(free), RESERVE);
        assert!(space.admit(8 << 20, true).is_ok());
        assert_eq!(space.admit(1, true).unwrap_err().code(), ErrorCode::DiskFull);
        assert!(space.admit(1, false).is_ok(), "a delete may use the last of it");
        let mut space = Space::new(Some(FreeSpace { inodes: 20, ..free }), RESERVE);
        assert_eq!(space.admit(1, true).unwrap_err().code(), ErrorCode::DiskFull);
        assert!(space.admit(1, false).is_ok(), "and the last files");
        assert!(
            Space::new(None, RESERVE).admit(u64::MAX, true).is_ok(),
            "a disk that does not tell is not full"
        );
    }
}
