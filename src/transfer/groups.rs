//! Prepares the groups of a cluster for a restore: raises their versions, and empties them.
//!
//! # Why versions are raised
//!
//! A client may hold the `ETag` 500 of a key from before the disaster. If the restored cluster counted from 1
//! again, another value could get the version 500, and the client's `If-Match` would pass. So a restore
//! continues at least [`SKIPPED_VERSIONS`] above every version in its backup.
//!
//! # How versions fence a restore that has hung
//!
//! Suppose that restore A hangs, the operator starts restore B, and A wakes up. A must not write into the result of B.
//! Each [`Attempt`] therefore has a *fence*, which is `SKIPPED_VERSIONS` above the version at which it began,
//! and a group refuses its writes once the group's version has reached that fence. B has raised every group
//! by at least as much, so A fails.

use super::lock::persist;
use super::requests::{describe_group, write_step};
use crate::api::SlotSet;
use crate::client::Client;
use crate::encoding::text::format_bytes;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::load::LoadStep;
use crate::kv::migration::SKIPPED_VERSIONS;
use crate::kv::types::restore::{GroupSummary, MAX_RAISED_VERSION, RestoreCommand, check_fence};
use crate::system::random_u64;
use std::time::{Duration, Instant};

const SWEEP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A sweep takes several steps a second, and an election holds it up for a few seconds.
const MAX_SWEEP_STALL: Duration = Duration::from_secs(5 * 60);

/// Describes the groups that own `slots`, and fails if one is unavailable.
pub fn describe(client: &Client, slots: &SlotSet) -> Result<Vec<GroupSummary>> {
    let mut groups = Vec::new();
    let mut missing = slots.clone();
    while let Some(slot) = first_slot(&missing) {
        let group = describe_group(client, slot)?;
        missing = missing.difference(&group.slots);
        groups.push(group);
    }
    Ok(groups)
}

/// Returns the version of the last write in any of the groups that own `slots`.
pub fn highest_version(client: &Client, slots: &SlotSet) -> Result<u64> {
    let groups = describe(client, slots)?;
    Ok(groups.iter().map(|group| group.version).max().unwrap_or(0))
}

/// Makes the owners of `slots` continue far above the `highest` version in a backup, because clients may also
/// have seen the versions of writes that it lacks.
pub fn continue_above(client: &Client, slots: &SlotSet, highest: u64) -> Result<()> {
    let version = far_above(plausible(highest))?;
    raise(client, slots, version)
}

/// Returns the version at which a restore continues. It is random, so that two restores of one backup do not
/// give the same `ETag` to different values.
fn far_above(version: u64) -> Result<u64> {
    Ok(version + SKIPPED_VERSIONS + random_u64()? % SKIPPED_VERSIONS)
}

/// Keeps a forged archive from using up the versions.
fn plausible(version: u64) -> u64 {
    version.min(MAX_RAISED_VERSION / 2)
}

/// Raises the version of every owner of `slots` to at least `version`.
fn raise(client: &Client, slots: &SlotSet, version: u64) -> Result<()> {
    settle(
        client,
        slots,
        |group| group.version >= version,
        |slot| RestoreCommand::RaiseVersion { slot, version },
    )
}

/// A restore into a cluster that awaits one. Its methods fail with [`ErrorCode::Locked`] once another has begun.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    /// The version at which a group stops accepting the writes of this attempt.
    fence: u64,
}

impl Attempt {
    /// Returns whether a restore has begun in a closed cluster whose [`highest_version`] is `version`.
    pub fn has_begun(version: u64) -> bool {
        version >= SKIPPED_VERSIONS
    }

    /// Ends all earlier attempts, and continues above the `highest` version in the backup.
    pub fn begin(client: &Client, highest: u64) -> Result<Attempt> {
        let in_cluster = highest_version(client, &SlotSet::all())?;
        let version = far_above(plausible(highest).max(in_cluster))?;
        raise(client, &SlotSet::all(), version)?;
        Ok(Attempt { fence: version + SKIPPED_VERSIONS })
    }

    /// Deletes all keys, and waits until their rows are gone, so that their space can be reclaimed while the
    /// next ones are loaded. This also waits for a migration that is under way.
    pub fn clear(self, client: &Client) -> Result<()> {
        let command = |slot| RestoreCommand::Clear { slot, fence: self.fence };
        persist(|| settle(client, &SlotSet::all(), |group| group.keys == 0, command))?;
        self.wait_for_sweep(client)
    }

    /// Waits until cleanup has removed all deleted values, for as long as it makes progress.
    fn wait_for_sweep(self, client: &Client) -> Result<()> {
        let mut lowest_bytes = u64::MAX;
        let mut progressed_at = Instant::now();
        loop {
            let mut remaining_bytes = 0;
            for group in persist(|| describe(client, &SlotSet::all()))? {
                check_fence(group.version, self.fence)?;
                remaining_bytes += group.garbage_bytes;
            }
            if remaining_bytes == 0 {
                return Ok(());
            }
            if remaining_bytes < lowest_bytes {
                lowest_bytes = remaining_bytes;
                progressed_at = Instant::now();
            } else if progressed_at.elapsed() > MAX_SWEEP_STALL {
                let size = format_bytes(remaining_bytes);
                let detail =
                    format!("the cluster has stopped deleting the last {size} of an earlier restore");
                return Err(Error::new(ErrorCode::DeadlineExceeded, detail).hint(
                    "`catstore status` shows whether a disk is full; correct that, and restore again",
                ));
            }
            std::thread::sleep(SWEEP_POLL_INTERVAL);
        }
    }

    /// Fails if this is no longer the last attempt.
    pub fn check(self, client: &Client) -> Result<()> {
        check_fence(highest_version(client, &SlotSet::all())?, self.fence)
    }

    /// Returns the step that makes a load part of this attempt.
    pub fn step(self) -> LoadStep {
        LoadStep::Restore(RestoreCommand::Fence(self.fence))
    }
}

/// Sends `command` to the owners of `slots` until each `is_settled`. One round is not enough, because slots
/// may migrate from a group that has not had the command to one that has. `command` gets a slot of the group,
/// by which it is routed.
fn settle(
    client: &Client,
    slots: &SlotSet,
    is_settled: impl Fn(&GroupSummary) -> bool,
    command: impl Fn(u16) -> RestoreCommand,
) -> Result<()> {
    loop {
        let mut groups = describe(client, slots)?;
        groups.retain(|group| !is_settled(group));
        if groups.is_empty() {
            return Ok(());
        }
        for slot in groups.iter().filter_map(|group| first_slot(&group.slots)) {
            write_step(client, LoadStep::Restore(command(slot)))?;
        }
    }
}

fn first_slot(slots: &SlotSet) -> Option<u16> {
    slots.spans().first().map(|span| span.first)
}
