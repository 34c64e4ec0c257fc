//! Runs groups whose members have different builds, and raises the cluster version once the old ones are gone.
//!
//! The first few processes of a run have the *old build*, and every later start has the next one. A group may
//! write new kinds of entries as soon as its state has the next version, so a member with the old build must
//! never get that far.

use catstore::internals::kv::Published;
use catstore::internals::version::NEWEST_VERSION;
use std::sync::Arc;

const NEXT_VERSION: u32 = NEWEST_VERSION + 1;
/// With three members in the first group, two of them are old, and either build can lead.
const OLD_PROCESSES: u32 = 2;

/// Held by a state machine for as long as its process runs the old build.
#[derive(Clone, Default)]
pub struct OldBuild(Arc<()>);

#[derive(Default)]
pub struct Upgrade {
    old_starts: u32,
    old_build: OldBuild,
}

impl Upgrade {
    /// Chooses the build of a process that is starting. `None` is the next build.
    pub fn choose_build(&mut self) -> Option<OldBuild> {
        if self.old_starts == OLD_PROCESSES {
            return None;
        }
        self.old_starts += 1;
        Some(self.old_build.clone())
    }

    /// Returns whether a process runs the old build, or is yet to.
    pub fn has_old_build(&self) -> bool {
        self.old_starts < OLD_PROCESSES || Arc::strong_count(&self.old_build.0) > 1
    }

    /// Returns the version that the masters announce.
    pub fn cluster_version(&self) -> u32 {
        if self.has_old_build() { NEWEST_VERSION } else { NEXT_VERSION }
    }
}

/// Checks an entry that a member has applied. Returns an event for the coverage.
pub fn check_entry(
    old_build: Option<&OldBuild>,
    before: &Published,
    after: &Published,
) -> Result<Option<&'static str>, String> {
    let was_upgraded = before.control.supports(NEXT_VERSION);
    let is_upgraded = after.control.supports(NEXT_VERSION);
    if is_upgraded && old_build.is_some() {
        return Err("a member with the old build has applied an entry of the next version".into());
    }
    if was_upgraded && !is_upgraded {
        return Err("a group has returned to an earlier cluster version".into());
    }
    Ok((is_upgraded && !was_upgraded).then_some("cluster version raised"))
}
