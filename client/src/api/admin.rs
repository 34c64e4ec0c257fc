//! The requests and replies of the administrative endpoints.

use super::slot_migration::{MigrationStatus, SlotSet};
use serde::{Deserialize, Serialize};

/// A migration that has been planned but not started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMigration {
    /// The source group.
    pub from: u32,
    /// The target group.
    pub to: u32,
    /// The slots to migrate. Never empty.
    pub slots: SlotSet,
    /// See [`MigrationStatus::subject`].
    pub subject: String,
    /// The estimated number of keys, assuming that those of database 0 are spread evenly over the source's slots.
    pub keys: u64,
    /// The size of keys and values in bytes, estimated in the same way.
    pub bytes: u64,
}

/// Why data does not move to or from a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
    /// The ID of the group.
    pub group: u32,
    /// A sentence, such as `group 3 needs 2 more members before it receives slots`.
    pub detail: String,
    /// What the operator can do, one line each.
    pub advice: Vec<String>,
}

impl std::fmt::Display for Obstacle {
    /// Writes the sentence, and below it the indented advice.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.detail)?;
        self.advice.iter().try_for_each(|line| write!(formatter, "\n  {line}"))
    }
}

/// The migrations that a rebalance or a drain needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The planned migrations. Those that involve the same group run sequentially.
    pub migrations: Vec<PlannedMigration>,
    /// The migrations already in progress.
    pub running: Vec<MigrationStatus>,
    /// What cannot move.
    pub obstacles: Vec<Obstacle>,
    /// Whether a rebalance is under way.
    pub is_rebalancing: bool,
    /// The groups that cannot take part because they have no known leader.
    pub leaderless_groups: Vec<u32>,
}

/// The body of `POST /admin/rebalance`. The reply is a [`Plan`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RebalanceRequest {
    /// Returns the plan without executing it.
    pub dry_run: bool,
    /// Allows slots to move to groups with fewer voters.
    pub accept_fewer_copies: bool,
}

/// The body of `POST /admin/settings`, which changes the settings of the whole cluster. A field that is
/// `None` keeps its value. The reply has the same type, with the new value of every field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSettings {
    /// The size of the groups that workers form if they name no group.
    pub replicas: Option<u32>,
    /// How long a voter may be down before a learner replaces it, in milliseconds.
    pub dead_after_ms: Option<u64>,
    /// Whether data moves by itself. Turning this off also cancels such migrations where possible.
    pub rebalance: Option<bool>,
    /// Maximum bandwidth of a migration, in bytes per second. 0 means half of the achievable rate.
    pub move_rate: Option<u64>,
}

/// The body of `POST /admin/drain`, which dissolves a group after migrating its slots away, or removes one
/// worker from its group. Exactly one of `group` and `index` must be set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainRequest {
    /// The worker to remove.
    pub index: Option<u32>,
    /// The group to drain.
    pub group: Option<u32>,
    /// Reports the effect without changing anything.
    pub dry_run: bool,
    /// Stops draining the group, and cancels its migration. It keeps its remaining slots.
    pub undo: bool,
    /// Allows the group to be left with a single voter.
    pub accept_fewer_copies: bool,
}

/// The reply to a [`DrainRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainReply {
    /// The ID of the affected group.
    pub group: u32,
    /// The workers that leave, sorted by index.
    pub leaving: Vec<u32>,
    /// Whether the drain is complete.
    pub done: bool,
    /// Whether the group keeps its slots because this is a dry run and the group is not already being drained.
    pub keeps_slots: bool,
    /// The planned migrations, if a group is being drained.
    pub plan: Plan,
}

/// The body of `POST /admin/promote`, which restarts a group from one worker's replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromoteRequest {
    /// The index of the worker to promote.
    pub index: u32,
    /// If false, the master only reports which writes may be lost.
    pub accept_data_loss: bool,
}

/// The body of `POST /admin/recover`, which makes one server the only master after the others have lost their
/// quorum. The reply is a list of findings for the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverRequest {
    /// Reports the findings without changing anything.
    pub dry_run: bool,
}

/// The reply to a [`PromoteRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromoteReply {
    /// The ID of the worker's group.
    pub group: u32,
    /// The index of the promoted worker.
    pub index: u32,
    /// A description of the writes that may be lost. Empty if the worker was already promoted.
    pub data_loss: String,
    /// The group's new incarnation, or `None` if the promotion was not carried out.
    pub incarnation: Option<u64>,
    /// The members that the promotion removes permanently.
    pub removed: Vec<u32>,
}

/// A point-in-time snapshot of a group, held by its leader for a backup. It is released after a minute
/// without reads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupView {
    /// The address of the node that holds the snapshot.
    pub node: String,
    /// The snapshot's ID on that node.
    pub id: u64,
    /// The slots that the group owned when the snapshot was taken.
    pub slots: SlotSet,
    /// The group's clock in milliseconds. Keys that had expired by this time are excluded.
    pub clock: u64,
    /// How far the leader's wall clock is ahead of that. Nodes of version 21 do not say.
    pub wall_offset: Option<i64>,
    /// The approximate size of all keys and values, in bytes.
    pub bytes: u64,
    /// The databases that have data in the snapshot.
    pub databases: Vec<u8>,
    /// Whether clients have used database 0 as a whole.
    pub is_used_whole: bool,
    /// The last log entry that the snapshot reflects.
    pub index: u64,
    /// The time of that entry, in Unix milliseconds.
    pub time: u64,
    /// The group's incarnation.
    pub incarnation: u64,
}
