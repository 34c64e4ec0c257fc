//! What a group knows about the archiver of a continuous backup.

use serde::{Deserialize, Serialize};

/// Makes every replica retain the entries that have not been archived yet, up to a limit. Times are in Unix
/// milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveHold {
    /// The random ID of the archiver that has the lease, or 0.
    pub archiver: u64,
    /// When it last renewed the lease, on the group clock.
    pub renewed: u64,
    /// The last entry that the archiver no longer needs.
    pub released: u64,
    /// When the hold was created.
    pub since: u64,
    /// Whether the group had no keys of its own then, and nothing has been released since. It then needs no base.
    pub is_from_empty: bool,
    /// The time up to which all changes can be restored.
    pub restorable: Option<u64>,
    /// How often some moments became impossible to restore.
    pub gaps: u64,
    /// How often a reader has asked the archiver to write what it has.
    pub flushes: u64,
    /// The absolute path or the URL of the repository, once the archiver has reported it.
    pub repository: Option<String>,
    /// The last session of an archiver there, which the next one continues.
    pub session: Option<u32>,
    /// Whether the cluster was restored from that session, and has not been archived since. Nothing is
    /// retained meanwhile.
    pub is_restored: bool,
    /// What the archiver fails to do.
    pub problem: Option<String>,
    /// Whether the bucket of this session keeps deleted objects. It is [stored apart](super::ControlState::encode).
    #[serde(skip)]
    pub keeps_versions: bool,
}

impl ArchiveHold {
    /// Returns for how many milliseconds before `now` the changes cannot be restored.
    pub fn age(&self, now: u64) -> u64 {
        now.saturating_sub(self.restorable.unwrap_or(self.since))
    }
}
