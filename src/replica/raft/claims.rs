//! Decides how much of the log is kept for other members. This module performs no I/O.
//!
//! A member that lacks entries which nobody has kept needs a copy of all data. That takes hours for a large
//! group, and room for a second copy. So each member says in every envelope after which entry it needs the
//! log, and the others remember the last such *claim*. A server that is away for ten minutes then reads ten
//! minutes of log. A member that is receiving a copy claims the log after that copy. Followers honor claims
//! too, because any of them may be the leader when the member asks.
//!
//! A claim must never cost a write, so it ends when the log that it keeps grows too large. Once the first of
//! its entries is gone, the claim is void. The claims of other members continue.
//!
//! Claims live in memory only. A restart reads the log from where it was compacted, as if there were none.

use crate::store::log::{MEMORY_PER_ENTRY, RaftLog, SEGMENT_SIZE};
use crate::system::{memory_limit, open_file_limit};

/// The locations of the claimed entries take at most one part in this many of the memory.
const MEMORY_SHARE: usize = 16;
/// Growing a longer list of locations would stall the replica thread.
const MAX_ENTRIES: usize = 32 << 20;
/// The claimed segments take at most one in this many of the file descriptors.
const DESCRIPTOR_SHARE: usize = 8;
/// An absent member is better served by a copy once the log is this many times as large as the data, and has
/// this many bytes.
const MAX_LOG_TO_DATA_RATIO: u64 = 4;
const MIN_BYTES_FOR_A_COPY: u64 = 1 << 30;

/// What another member needs of the log.
#[derive(Debug, Clone, Copy)]
pub struct Claim {
    /// The last entry that it does not need.
    pub after: u64,
    /// Whether it has been heard recently.
    pub is_present: bool,
}

/// The largest claim that the process can afford.
#[derive(Debug, Clone, Copy)]
pub struct ClaimLimits {
    pub entries: u64,
    pub bytes: u64,
}

impl Default for ClaimLimits {
    fn default() -> ClaimLimits {
        let entries = (memory_limit() / MEMORY_SHARE / MEMORY_PER_ENTRY).min(MAX_ENTRIES);
        let segments = (open_file_limit() / DESCRIPTOR_SHARE) as u64;
        ClaimLimits { entries: entries as u64, bytes: segments.saturating_mul(SEGMENT_SIZE.into()) }
    }
}

/// What decides whether a claim continues. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Room {
    pub limits: ClaimLimits,
    /// What the disk can take before its space is low.
    pub spare_bytes: u64,
    /// What a present member may claim even on a full disk.
    pub guaranteed_bytes: u64,
    /// The size of the keys and values.
    pub data_bytes: u64,
    /// The index of the oldest snapshot that this member offers, or `u64::MAX`. No later segment can be deleted.
    pub pinned_after: u64,
}

impl Room {
    /// Returns the index after which `log` has to be kept for `claims`, or `u64::MAX`.
    pub fn kept_after(&self, log: &dyn RaftLog, claims: &[Claim]) -> u64 {
        let honored = claims.iter().filter(|claim| self.allows(log, claim));
        honored.map(|claim| claim.after).min().unwrap_or(u64::MAX)
    }

    fn allows(&self, log: &dyn RaftLog, claim: &Claim) -> bool {
        if claim.after < log.truncated().index {
            return false;
        }
        let bytes = log.bytes_after(claim.after);
        if log.last_index().saturating_sub(claim.after) > self.limits.entries || bytes > self.limits.bytes {
            return false;
        }
        // The claim has then taken at most half of what would be spare without it.
        let fits = bytes <= self.spare_bytes;
        if claim.is_present {
            // Ending a claim after a snapshot frees nothing, until writes need the space and the snapshot
            // gives way too.
            let is_pinned = claim.after >= self.pinned_after && self.spare_bytes > 0;
            fits || bytes <= self.guaranteed_bytes || is_pinned
        } else {
            fits && bytes <= MIN_BYTES_FOR_A_COPY.max(self.data_bytes.saturating_mul(MAX_LOG_TO_DATA_RATIO))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::SimDisk;
    use crate::store::log::LogWrite;
    use crate::store::state::WriteBatch;
    use raft::eraftpb::{ConfState, Entry};

    #[test]
    fn claim_ends_alone_and_does_not_outlive_a_restart() {
        let disk = SimDisk::new(1, ConfState::default(), &WriteBatch::default());
        let mut log = disk.open().0;
        for index in 1..=100 {
            let entry = Entry { index, term: 1, data: vec![0; 900].into(), ..Entry::default() };
            log.write(LogWrite { entries: vec![entry], ..LogWrite::default() }).unwrap();
        }
        let claims = [Claim { after: 10, is_present: false }, Claim { after: 60, is_present: true }];
        let ample = Room {
            limits: ClaimLimits::default(),
            spare_bytes: 1 << 20,
            guaranteed_bytes: 0,
            data_bytes: 0,
            pinned_after: u64::MAX,
        };
        let full = Room { spare_bytes: 0, ..ample };
        for (room, expected) in [
            (ample, 10),
            (Room { spare_bytes: 70_000, ..ample }, 60),
            (Room { limits: ClaimLimits { entries: 89, ..ample.limits }, ..ample }, 60),
            (full, u64::MAX),
            (Room { guaranteed_bytes: 1 << 20, ..full }, 60),
            (Room { pinned_after: 5, spare_bytes: 1, ..ample }, 60),
            (Room { pinned_after: 5, ..full }, u64::MAX),
        ] {
            assert_eq!(room.kept_after(&log, &claims), expected, "{room:?}");
        }

        log.keep_after(10);
        log.compact_to(90).unwrap();
        assert_eq!(log.entries(11, 101, u64::MAX).unwrap().len(), 90);
        log.keep_after(60);
        assert_eq!((log.truncated().index, ample.kept_after(&log, &claims)), (60, 60));
        assert_eq!(disk.open().0.truncated().index, 90);
    }
}
