//! Bugs that are put in on purpose, at the seams of what is tested. Each is found within some seeds.

use crate::run;
use crate::themes::theme;

/// A bug put in on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// None.
    None,
    /// Acknowledges before the log is synced.
    NoSync,
    /// Reads from whoever thinks that it leads.
    ReadWithoutLease,
    /// Votes right after a restart.
    VoteAfterRestart,
    /// Goes on reading by lease after MsgTimeoutNow was sent.
    LeaseAfterHandOver,
    /// Writes the rows and the applied index in two batches.
    AppliedApart,
    /// Cuts the log up to what is applied, without a flush.
    CutBeyondTables,
    /// Replays the state's write-ahead logs.
    TrustLogs,
    /// Keeps the membership where a power loss takes it.
    UnsyncedMembership,
    /// Sends before term and vote are synced.
    SendBeforeTerm,
    /// Counts a learner in the majority.
    LearnerCounts,
    /// Asks only the incoming half of a joint configuration.
    HalfJoint,
    /// Leaves request ids out of snapshots.
    RequestsLost,
    /// Two groups are asked to take the slots of a migration.
    ActivateTwice,
    /// The last change of an outbox does not travel.
    OutboxTail,
    /// The source takes back what the target has taken.
    WithdrawGiven,
    /// The target's version counter is not raised to the source's.
    VersionRestarts,
    /// The source reads slots for clients that it gave away.
    ReadGivenAway,
    /// Records that were sent before travel once more, as if they were the next changes.
    LateChunk,
    /// What a migration is done with is removed once more when its slots have come back.
    ReleaseOwned,
    /// What travels is decided anew at the target: it gets versions of its own.
    DecidedAnew,
    /// The target expires keys, and collects their chunks, in slots that it is still importing.
    ExpireImported,
    /// A reader does not say which parts it reads.
    ReaderNotNoted,
    /// Parts are removed of which a value is about to be made.
    UploadForgotten,
}

/// The bugs, and the theme in whose seeds each is looked for; none: in all.
const PLANTED: [(Bug, &str); 23] = [
    (Bug::NoSync, ""),
    (Bug::ReadWithoutLease, ""),
    (Bug::VoteAfterRestart, "reads"),
    (Bug::LeaseAfterHandOver, ""),
    (Bug::AppliedApart, ""),
    (Bug::CutBeyondTables, ""),
    (Bug::TrustLogs, ""),
    (Bug::UnsyncedMembership, ""),
    (Bug::SendBeforeTerm, ""),
    (Bug::LearnerCounts, ""),
    (Bug::HalfJoint, ""),
    (Bug::RequestsLost, ""),
    (Bug::ActivateTwice, "migrations"),
    (Bug::OutboxTail, "migrations"),
    (Bug::WithdrawGiven, "migrations"),
    (Bug::VersionRestarts, "migrations"),
    (Bug::ReadGivenAway, "migrations"),
    (Bug::LateChunk, "migrations"),
    (Bug::ReleaseOwned, "migrations"),
    (Bug::DecidedAnew, "migrations"),
    (Bug::ExpireImported, "migrations"),
    (Bug::ReaderNotNoted, ""),
    (Bug::UploadForgotten, ""),
];

/// How many seeds a planted bug may hide.
const SEARCH: usize = 1000;

#[test]
fn every_planted_bug_is_found() {
    run::on_all_cores(0..PLANTED.len() as u64, |number| {
        let (bug, about) = PLANTED[number as usize];
        if std::env::var("BUG").is_ok_and(|only| only != format!("{bug:?}")) {
            return;
        }
        // The search for the rarest ones begins where it ended the last time.
        let first = match bug {
            Bug::VoteAfterRestart => 171,
            Bug::ReaderNotNoted => 48,
            Bug::LeaseAfterHandOver => 40,
            Bug::SendBeforeTerm => 37,
            _ => 0,
        };
        let seeds = (first..).filter(|seed| about.is_empty() || theme(*seed).name == about).take(SEARCH);
        let found = seeds.into_iter().find_map(|seed| Some((seed, run::live(seed, bug).failure?)));
        let (seed, why) = found.unwrap_or_else(|| panic!("{bug:?} was not found in {SEARCH} seeds"));
        println!("{bug:?} found by seed {seed}: {}", why.lines().next().unwrap_or_default());
        assert_eq!(run::live(seed, Bug::None).failure, None, "seed {seed} fails without {bug:?}");
    });
}
