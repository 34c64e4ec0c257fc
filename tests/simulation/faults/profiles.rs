//! Fault kinds, and the profiles that set their frequencies. The seed selects the profile.

/// A failure or administrative action to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A process is killed.
    Kill,
    /// A machine loses power.
    PowerLoss,
    /// All machines of a group lose power.
    GroupPowerLoss,
    /// A process crashes in the middle of a storage operation.
    Crash,
    /// A disk returns an error.
    DiskError,
    /// An operator takes a snapshot of a disk.
    SnapshotDisk,
    /// A disk returns to its snapshot.
    RollBack,
    /// A process is suspended, or its whole machine with its clocks.
    Pause,
    /// The leader's machine is suspended with its clocks, and its clients reach it before the other members do.
    FreezeLeader,
    /// Fsyncs become slow.
    SlowDisk,
    /// The network splits in two.
    Partition,
    /// Some links fail in one direction.
    OneWayPartition,
    /// The leader is isolated.
    IsolateLeader,
    /// Messages are lost.
    MessageLoss,
    /// Messages are delayed and reordered.
    Delays,
    /// Messages arrive twice.
    Duplicates,
    /// A member transfers leadership, shuts down cleanly, and restarts.
    Close,
    /// Like `Close`, but the member keeps running for several seconds after the transfer.
    LeadershipTransfer,
    /// A wall clock jumps.
    ClockJump,
    /// A worker joins.
    Join,
    /// A worker is permanently lost and replaced.
    Replace,
    /// A worker is drained from its group.
    Leave,
    /// A master joins.
    JoinMaster,
    /// A master is permanently lost and replaced.
    LoseMaster,
    /// A follower restarts while the lease that it granted is still valid.
    QuickRestart,
    /// A leader starts a leadership transfer and then receives no more messages.
    UnacknowledgedTransfer,
    /// The network splits during a joint configuration.
    SplitJoint,
    /// The leader can reach only the learners.
    IsolateWithLearners,
    /// A live worker is replaced while it is cut off from the masters but not from its group.
    ReplaceLiveWorker,
    /// The source of a snapshot transfer fails.
    InterruptSnapshot,
    /// An outgoing voter becomes leader during a joint configuration.
    OutgoingLeader,
    /// Slots are migrated to another group.
    MigrateSlots,
    /// A migration is canceled.
    CancelMigration,
    /// Nodes fail in a specific phase of a migration.
    FailDuringMigration,
    /// A group is drained, or its drain is canceled.
    Drain,
    /// A new worker creates a group.
    CreateGroup,
    /// Slots are rebalanced across the groups.
    RebalanceSlots,
}

use Fault::*;

/// A mix of faults and a cluster size.
#[derive(Debug)]
pub struct Profile {
    pub name: &'static str,
    /// Maximum number of workers per group, or `None` to choose it at random.
    pub max_workers: Option<u64>,
    /// Mean time between faults.
    pub interval_ms: u64,
    /// After granting a vote, a member loses power with probability 1/N, where N is this value. A value of 0
    /// disables this fault.
    pub power_loss_after_vote: u64,
    /// Faults are drawn uniformly from this list, so repeating an entry increases its weight.
    pub faults: &'static [Fault],
}

/// Slot migrations combined with most other faults.
static MIGRATIONS: Profile = Profile {
    name: "migrations",
    max_workers: Some(3),
    interval_ms: 700,
    power_loss_after_vote: 20,
    faults: &[
        MigrateSlots,
        MigrateSlots,
        MigrateSlots,
        MigrateSlots,
        MigrateSlots,
        MigrateSlots,
        CancelMigration,
        CancelMigration,
        CancelMigration,
        CancelMigration,
        FailDuringMigration,
        FailDuringMigration,
        FailDuringMigration,
        FailDuringMigration,
        FailDuringMigration,
        FailDuringMigration,
        FailDuringMigration,
        FailDuringMigration,
        FailDuringMigration,
        Drain,
        CreateGroup,
        RebalanceSlots,
        Kill,
        Kill,
        PowerLoss,
        GroupPowerLoss,
        Crash,
        DiskError,
        Pause,
        SlowDisk,
        Partition,
        OneWayPartition,
        IsolateLeader,
        IsolateLeader,
        FreezeLeader,
        MessageLoss,
        Delays,
        Duplicates,
        Close,
        LeadershipTransfer,
        ClockJump,
        Join,
        Replace,
        Leave,
        LoseMaster,
        InterruptSnapshot,
        IsolateWithLearners,
    ],
};

static PROFILES: [Profile; 11] = [
    Profile {
        name: "mixed",
        max_workers: None,
        interval_ms: 1200,
        power_loss_after_vote: 20,
        faults: &[
            Kill,
            Kill,
            PowerLoss,
            PowerLoss,
            GroupPowerLoss,
            Crash,
            Crash,
            DiskError,
            Pause,
            Pause,
            FreezeLeader,
            SlowDisk,
            Partition,
            Partition,
            OneWayPartition,
            OneWayPartition,
            IsolateLeader,
            IsolateLeader,
            MessageLoss,
            Delays,
            Duplicates,
            Close,
            LeadershipTransfer,
            ClockJump,
            Join,
            Replace,
            Leave,
            JoinMaster,
            LoseMaster,
            QuickRestart,
            UnacknowledgedTransfer,
            SplitJoint,
            IsolateWithLearners,
            ReplaceLiveWorker,
            InterruptSnapshot,
            OutgoingLeader,
        ],
    },
    Profile {
        name: "single-worker",
        max_workers: Some(1),
        interval_ms: 400,
        power_loss_after_vote: 0,
        faults: &[Crash, Crash, Crash, Crash, DiskError, DiskError, PowerLoss, PowerLoss, Kill, Close],
    },
    Profile {
        name: "pairs",
        max_workers: Some(2),
        interval_ms: 1500,
        power_loss_after_vote: 20,
        faults: &[
            OutgoingLeader,
            OutgoingLeader,
            OutgoingLeader,
            OutgoingLeader,
            OutgoingLeader,
            LeadershipTransfer,
            LeadershipTransfer,
            Close,
            Close,
            Leave,
            Leave,
            Join,
            Join,
            Kill,
            Kill,
            PowerLoss,
            Crash,
            IsolateLeader,
            OneWayPartition,
            Pause,
            SlowDisk,
            Delays,
        ],
    },
    Profile {
        name: "power",
        max_workers: None,
        interval_ms: 1500,
        power_loss_after_vote: 3,
        faults: &[
            PowerLoss,
            PowerLoss,
            PowerLoss,
            PowerLoss,
            GroupPowerLoss,
            GroupPowerLoss,
            Crash,
            Crash,
            Crash,
            Crash,
            DiskError,
            Kill,
            Partition,
            Partition,
            IsolateLeader,
            SlowDisk,
            Delays,
            Replace,
            Join,
        ],
    },
    Profile {
        name: "reads",
        max_workers: None,
        interval_ms: 2500,
        power_loss_after_vote: 0,
        faults: &[
            Pause,
            Pause,
            Pause,
            FreezeLeader,
            FreezeLeader,
            FreezeLeader,
            SlowDisk,
            SlowDisk,
            QuickRestart,
            QuickRestart,
            QuickRestart,
            UnacknowledgedTransfer,
            UnacknowledgedTransfer,
            UnacknowledgedTransfer,
            IsolateLeader,
            IsolateLeader,
            OneWayPartition,
            Delays,
            ClockJump,
            Duplicates,
        ],
    },
    Profile {
        name: "membership",
        max_workers: None,
        interval_ms: 1500,
        power_loss_after_vote: 10,
        faults: &[
            OutgoingLeader,
            OutgoingLeader,
            Replace,
            Replace,
            ReplaceLiveWorker,
            ReplaceLiveWorker,
            ReplaceLiveWorker,
            Leave,
            Leave,
            Join,
            Join,
            SplitJoint,
            SplitJoint,
            FreezeLeader,
            FreezeLeader,
            InterruptSnapshot,
            InterruptSnapshot,
            PowerLoss,
            Kill,
            Partition,
            GroupPowerLoss,
            Crash,
            LeadershipTransfer,
            JoinMaster,
            LoseMaster,
        ],
    },
    Profile {
        name: "network",
        max_workers: None,
        interval_ms: 1200,
        power_loss_after_vote: 20,
        faults: &[
            Partition,
            Partition,
            OneWayPartition,
            OneWayPartition,
            IsolateLeader,
            IsolateLeader,
            IsolateWithLearners,
            IsolateWithLearners,
            MessageLoss,
            MessageLoss,
            Delays,
            Delays,
            Duplicates,
            Duplicates,
            Kill,
            Pause,
        ],
    },
    Profile {
        name: "rollbacks",
        max_workers: None,
        interval_ms: 700,
        power_loss_after_vote: 10,
        faults: &[
            RollBack,
            RollBack,
            SnapshotDisk,
            SnapshotDisk,
            SnapshotDisk,
            SnapshotDisk,
            Kill,
            PowerLoss,
            Crash,
            Partition,
            IsolateLeader,
            Delays,
            Duplicates,
            Close,
            Join,
            JoinMaster,
        ],
    },
    Profile {
        name: "leadership-transfers",
        max_workers: None,
        interval_ms: 1500,
        power_loss_after_vote: 0,
        faults: &[
            LeadershipTransfer,
            LeadershipTransfer,
            LeadershipTransfer,
            Close,
            Close,
            Close,
            UnacknowledgedTransfer,
            UnacknowledgedTransfer,
            Delays,
            Delays,
            Duplicates,
            Pause,
            Kill,
            OneWayPartition,
            Join,
            FreezeLeader,
        ],
    },
    Profile {
        name: "snapshots",
        max_workers: None,
        interval_ms: 2000,
        power_loss_after_vote: 20,
        faults: &[
            Kill,
            Kill,
            Crash,
            Crash,
            PowerLoss,
            PowerLoss,
            Partition,
            Partition,
            IsolateLeader,
            IsolateLeader,
            Replace,
            Replace,
            InterruptSnapshot,
            InterruptSnapshot,
            InterruptSnapshot,
            Leave,
            Join,
            MessageLoss,
            DiskError,
            Pause,
        ],
    },
    Profile {
        name: "masters",
        max_workers: None,
        interval_ms: 1300,
        power_loss_after_vote: 10,
        faults: &[
            JoinMaster, JoinMaster, LoseMaster, LoseMaster, Replace, Replace, Join, Join, Kill, Kill,
            PowerLoss, Partition, Pause, Close, Crash,
        ],
    },
];

/// Returns the profile of a seed. Every third seed tests migrations.
pub fn profile(seed: u64) -> &'static Profile {
    match seed % 3 {
        2 => &MIGRATIONS,
        other => &PROFILES[((seed / 3 * 2 + other) % PROFILES.len() as u64) as usize],
    }
}
