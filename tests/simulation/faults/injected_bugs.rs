//! Mutation tests for the simulator: each deliberately injected bug must make some seed fail.

use crate::faults::profiles::profile;
use crate::runner;

/// A bug that can be injected into a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    None,
    /// `Merge` delivers changes from a migration's target before the remaining changes from its source.
    WatchIgnoresBarrier,
    /// `Merge` is not told which group has received the migrated slots.
    WatchMissesNewGroup,
    /// Imported records are reported as changes.
    WatchImportedRows,
    /// The feed includes entries that are not committed.
    WatchUncommitted,
    /// The feed silently skips truncated entries and continues at the oldest one in the log.
    WatchSkipsTruncated,
    /// A watcher resumes from the cursor before its last event.
    WatchResumeRepeats,
    /// Resuming from a cursor in the middle of an entry skips the rest of that entry.
    WatchResumeSkips,
    /// The initial listing includes keys that the feed will also report.
    WatchListsNewerKeys,
    /// Writes are acknowledged before the log is synced.
    NoSync,
    /// Members ignore what others have, and have seen of them.
    RollbackUnnoticed,
    /// A member whose host knows of its rollback votes although its witnesses are away.
    SuspicionIgnored,
    /// A member that believes it is the leader serves reads without a lease.
    ReadWithoutLease,
    /// A leader trusts its lease although its clocks may stop.
    LeaseTrusted,
    /// A new leader has a mandate before it has applied an entry of its term.
    MandateBeforeOwnEntry,
    /// The answer of a follower that is in a later term confirms a read.
    LaterTermConfirms,
    /// A forwarded request carries the answer that its sender took for the message before it.
    AnswerReused,
    /// A member votes immediately after a restart.
    VoteAfterRestart,
    /// A leader keeps serving lease reads after it has sent `MsgTimeoutNow`.
    LeaseAfterTransfer,
    /// Rows and the applied index are written in separate batches.
    AppliedIndexNotAtomic,
    /// The log is truncated to the applied index without flushing the state.
    TruncateWithoutFlush,
    /// The state's write-ahead logs are replayed on startup.
    ReplayStateWal,
    /// The membership is not synced.
    UnsyncedMembership,
    /// Messages are sent before the term and vote are synced.
    SendBeforeTerm,
    /// A learner counts toward the quorum.
    LearnerCounts,
    /// Only the incoming half of a joint configuration must acknowledge entries.
    HalfJoint,
    /// Snapshots omit request IDs.
    RequestIdsLost,
    /// A migration's slots are imported by two groups.
    ActivateTwice,
    /// The last change in each outbox batch is not sent.
    OutboxTailDropped,
    /// The source aborts a migration that the target has committed.
    AbortAfterCommit,
    /// The target's version counter is not raised to the source's.
    VersionRestarts,
    /// The source serves reads for slots that it has migrated away.
    ReadMigratedSlot,
    /// Rows from the copy phase are resent as if they were new changes.
    LateChunk,
    /// Migration cleanup runs again after the slots have returned.
    ReleaseOwned,
    /// The target assigns new versions to migrated records.
    VersionsReassigned,
    /// The target expires keys, and collects their chunks, in slots that it is still importing.
    ExpireImported,
    /// A reader does not pin the chunks that it reads.
    UnpinnedRead,
    /// The chunks of an upload are removed just before it completes.
    UploadAbortedEarly,
    /// The leader evaluates a batch without the rows of the entries in flight.
    PendingRowsIgnored,
    /// Readers see the rows of the entries in flight.
    UncommittedRead,
    /// A request that is evaluated while entries are in flight is answered at once.
    ReplyWhileInFlight,
    /// A leader counts its own entries before their sync in the background.
    AcknowledgedBeforeSync,
    /// A write that changes nothing is answered without a commit or a lease.
    ReplyBeforeCommit,
    /// `MGET` reads its keys from two different snapshots.
    TornRead,
    /// A read of several groups does not check that its keys are unchanged.
    SpreadReadUnchecked,
    /// A node does not settle a write whose outcome it has reported as unknown.
    DoubtForgotten,
    /// The first two transactions of a pipeline are swapped.
    ReorderedPipeline,
    /// Writes are evaluated even if their slot is frozen.
    WriteToFrozenSlot,
    /// A blocking pop leaves no receipt, so an element is lost with its reply.
    PopWithoutReceipt,
    /// Any other write leaves no receipt, so it is applied twice if its reply is lost.
    WriteWithoutReceipt,
    /// Changes to the members of collections are not sent after the copy phase of a migration.
    MemberChangesNotMigrated,
    /// Background cleanup does not delete the members of a dropped collection.
    MembersLeaked,
    /// Only some of the writes of a script take effect.
    ScriptWriteLost,
    /// A new leader ignores how far the group clock is behind the wall clock.
    WallOffsetForgotten,
    /// A part of a long transaction is applied as soon as it is committed.
    PartAppliedEarly,
    /// The feed includes the parts of a transaction that was never completed.
    WatchDiscardedParts,
    /// The counts in a branch page are not updated.
    StaleCount,
    /// The pages that a tree no longer refers to are not deleted.
    PageLeaked,
    /// A leader takes the policies of its view even if its group has newer ones.
    StalePolicyWins,
    /// A database migrates without its policy.
    PolicyNotMigrated,
    /// A router trusts the last migration of a group more than a view that is newer.
    DepartureOutlivesView,
    /// Readers see a floor that is too low, which revives the last keys before a flush.
    FloorTooLow,
    /// Readers see a floor that is too high, which hides the first keys after a flush.
    FloorTooHigh,
    /// Subscribers stay connected after a gap.
    GapIgnored,
    /// A message is acknowledged although no other node has it.
    NoWitness,
    /// A leader commits messages without having told the others that it does.
    OpenEndUnannounced,
}

/// Each bug and the profile whose seeds are searched for it. An empty name searches all seeds.
const BUGS: [(Bug, &str); 65] = [
    (Bug::WatchIgnoresBarrier, "migrations"),
    (Bug::WatchMissesNewGroup, "migrations"),
    (Bug::WatchImportedRows, "migrations"),
    (Bug::WatchUncommitted, ""),
    (Bug::WatchSkipsTruncated, ""),
    (Bug::WatchResumeRepeats, ""),
    (Bug::WatchResumeSkips, ""),
    (Bug::WatchListsNewerKeys, ""),
    (Bug::NoSync, ""),
    (Bug::RollbackUnnoticed, "rollbacks"),
    (Bug::SuspicionIgnored, "rollbacks"),
    (Bug::ReadWithoutLease, ""),
    (Bug::LeaseTrusted, "reads"),
    (Bug::MandateBeforeOwnEntry, "reads"),
    (Bug::LaterTermConfirms, "reads"),
    (Bug::AnswerReused, "reads"),
    (Bug::VoteAfterRestart, "reads"),
    (Bug::LeaseAfterTransfer, ""),
    (Bug::AppliedIndexNotAtomic, ""),
    (Bug::TruncateWithoutFlush, ""),
    (Bug::ReplayStateWal, ""),
    (Bug::UnsyncedMembership, ""),
    (Bug::SendBeforeTerm, ""),
    (Bug::LearnerCounts, ""),
    (Bug::HalfJoint, ""),
    (Bug::RequestIdsLost, ""),
    (Bug::ActivateTwice, "migrations"),
    (Bug::OutboxTailDropped, "migrations"),
    (Bug::AbortAfterCommit, "migrations"),
    (Bug::VersionRestarts, "migrations"),
    (Bug::ReadMigratedSlot, "migrations"),
    (Bug::LateChunk, "migrations"),
    (Bug::ReleaseOwned, "migrations"),
    (Bug::VersionsReassigned, "migrations"),
    (Bug::ExpireImported, "migrations"),
    (Bug::UnpinnedRead, ""),
    (Bug::UploadAbortedEarly, ""),
    (Bug::PendingRowsIgnored, ""),
    (Bug::UncommittedRead, ""),
    (Bug::ReplyWhileInFlight, ""),
    (Bug::AcknowledgedBeforeSync, ""),
    (Bug::ReplyBeforeCommit, "reads"),
    (Bug::TornRead, ""),
    (Bug::SpreadReadUnchecked, "migrations"),
    (Bug::DoubtForgotten, ""),
    (Bug::ReorderedPipeline, ""),
    (Bug::WriteToFrozenSlot, "migrations"),
    (Bug::PopWithoutReceipt, ""),
    (Bug::WriteWithoutReceipt, "migrations"),
    (Bug::MemberChangesNotMigrated, "migrations"),
    (Bug::MembersLeaked, ""),
    (Bug::ScriptWriteLost, ""),
    (Bug::WallOffsetForgotten, ""),
    (Bug::PartAppliedEarly, ""),
    (Bug::WatchDiscardedParts, ""),
    (Bug::StaleCount, ""),
    (Bug::PageLeaked, ""),
    (Bug::StalePolicyWins, ""),
    (Bug::PolicyNotMigrated, "migrations"),
    (Bug::DepartureOutlivesView, "migrations"),
    (Bug::FloorTooLow, ""),
    (Bug::FloorTooHigh, ""),
    (Bug::GapIgnored, ""),
    (Bug::NoWitness, ""),
    (Bug::OpenEndUnannounced, ""),
];

/// Maximum number of seeds to try per bug.
const MAX_SEEDS: usize = 1000;

#[test]
#[ignore = "make qualify SUITES=injected-bugs"]
fn every_injected_bug_is_detected() {
    let only = std::env::var("BUG").ok();
    let is_selected = |bug: Bug| only.as_ref().is_none_or(|name| *name == format!("{bug:?}"));
    assert!(BUGS.iter().any(|(bug, _)| is_selected(*bug)), "BUG names no injected bug");
    runner::on_all_cores(0..BUGS.len() as u64, |number| {
        let (bug, profile_name) = BUGS[number as usize];
        if !is_selected(bug) {
            return;
        }
        // For the rarest bugs, start at a seed that detected them before.
        let first = match bug {
            Bug::SendBeforeTerm => 54,
            Bug::HalfJoint => 520,
            _ => 0,
        };
        let seeds = (first..)
            .filter(|seed| profile_name.is_empty() || profile(*seed).name == profile_name)
            .take(MAX_SEEDS);
        let mut failures = seeds.filter_map(|seed| Some((seed, runner::run_seed(seed, bug).failure?)));
        let found = failures.find(|(_, reason)| !reason.contains("inconclusive"));
        let (seed, reason) = found.unwrap_or_else(|| panic!("{bug:?} was not detected in {MAX_SEEDS} seeds"));
        println!("{bug:?} detected by seed {seed}: {}", reason.lines().next().unwrap_or_default());
        assert_eq!(runner::run_seed(seed, Bug::None).failure, None, "seed {seed} also fails without {bug:?}");
    });
}
