//! Handling of permanently lost members: replacement, forced promotion and group reset.
//!
//! A group that has lost its quorum can restart from one surviving replica (promotion) or with no data
//! (reset). Either way it starts a new incarnation, and all other members are permanently removed. They are
//! rejected if they return and must rejoin as new workers with empty data directories.
//!
//! # Promotion on the worker
//!
//! The promoted worker acts only on the master leader's instruction, never on the topology cached on its
//! disk, because another replica may have been promoted since. It closes its store, persists the new
//! incarnation with itself as the only voter, and reopens the store.
//!
//! Before taking these steps, the worker writes a marker to record that a promotion is in progress. A worker that
//! finds this marker in its data directory does not serve requests until a master confirms the promotion again.
//! Otherwise, a crash midway could leave the worker as an unfenced sole voter of the old incarnation.

use super::placement::GroupAssignment;
use super::{CommandResult, GroupEntry, Topology, TopologyReply, reject};
use crate::api::{NodeState, Quarantine, RemovalReason, WorkerReport};
use crate::cluster::messages::RegisterRequest;
use crate::cluster::reports::{latest_config_report, voters_lack_entries};
use crate::cluster::topology::round_down_to_odd;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The amount added to the epoch when a group starts a new incarnation.
const INCARNATION_EPOCH_GAP: u64 = 1000;

/// The state of a group as observed by the proposing master.
///
/// It may be stale by the time the command is applied. Members removed in the meantime are ignored. If the
/// incarnation has changed, the entire observation is ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupHealth {
    /// The group incarnation that was observed.
    pub incarnation: u64,
    /// The voters reported by the member with the highest applied index. Empty if no member has reported any.
    pub voters: Vec<u32>,
    /// The outgoing voters, if that configuration is joint.
    pub outgoing_voters: Vec<u32>,
    /// The members that are alive and have a working disk, including closed ones.
    pub available: Vec<u32>,
    /// The available members that are closed. Their log positions are unknown.
    pub closed: Vec<u32>,
    /// The members that are running without any data.
    pub empty: Vec<u32>,
    /// The term and index of the last log entry of each live, open member that holds a replica.
    pub last_entries: BTreeMap<u32, (u64, u64)>,
    /// The members that are alive, but in quarantine.
    pub quarantined: Vec<u32>,
    /// Whether the live voters elect nobody, because they lack committed entries or may do so.
    pub voters_lack_entries: bool,
}

impl GroupHealth {
    /// Returns the member with the most up-to-date log, other than `excluded`. The lowest index wins ties.
    pub(super) fn most_up_to_date(&self, excluded: Option<u32>) -> Option<u32> {
        let others = self.last_entries.iter().filter(|(index, _)| Some(**index) != excluded);
        others.max_by_key(|(index, last)| (**last, std::cmp::Reverse(**index))).map(|(index, _)| *index)
    }
}

impl Topology {
    /// Summarizes the health of `group`.
    ///
    /// `heartbeats` yields each worker's last report since this master started, and whether the worker is
    /// alive.
    pub fn group_health<'a>(
        &self,
        group: u32,
        heartbeats: impl IntoIterator<Item = (&'a WorkerReport, bool)>,
    ) -> GroupHealth {
        let incarnation = self.group(group).incarnation;
        let in_group = |report: &WorkerReport| report.group == group && self.is_member(report);
        let mut heartbeats: Vec<_> = heartbeats.into_iter().collect();
        let is_alive =
            |index: &u32| heartbeats.iter().any(|(report, alive)| *alive && report.index == *index);
        let quarantined = self
            .members(group)
            .filter(|index| self.workers[index].quarantine.is_some())
            .filter(is_alive)
            .collect();
        heartbeats.retain(|(report, _)| in_group(report));
        let live = || heartbeats.iter().filter(|(_, alive)| *alive).map(|(report, _)| *report);
        let configuration = latest_config_report(heartbeats.iter().map(|(report, _)| *report));
        let closed: Vec<u32> =
            live().filter(|report| report.state == NodeState::Closed).map(|report| report.index).collect();
        let open = live().filter(|report| report.state == NodeState::Open).map(|report| report.index);
        let is_empty = |report: &&WorkerReport| {
            report.state == NodeState::Open && report.voters.is_empty() && report.last_index == 0
        };
        let replicas = live().filter(|report| report.has_replica() && report.last_index > 0);
        GroupHealth {
            incarnation,
            quarantined,
            voters_lack_entries: configuration
                .is_some_and(|report| voters_lack_entries(&report.voters, &report.outgoing_voters, live())),
            voters: configuration.map(|report| report.voters.clone()).unwrap_or_default(),
            outgoing_voters: configuration.map(|report| report.outgoing_voters.clone()).unwrap_or_default(),
            available: open.chain(closed.iter().copied()).collect(),
            closed,
            empty: live().filter(is_empty).map(|report| report.index).collect(),
            last_entries: replicas
                .map(|report| (report.index, (report.last_term, report.last_index)))
                .collect(),
        }
    }

    /// Returns whether `report` comes from a current member of its group's current incarnation.
    pub(in crate::cluster) fn is_member(&self, report: &WorkerReport) -> bool {
        let entry = self.workers.get(&report.index).filter(|entry| entry.removal_reason.is_none());
        entry.is_some_and(|entry| entry.uuid == report.uuid && entry.group == report.group)
            && report.belongs_to(report.group, self.group(report.group).incarnation)
    }

    /// Returns the part of `health` that still applies to `group`.
    pub(super) fn discard_stale_health(&self, group: u32, health: &GroupHealth) -> GroupHealth {
        if health.incarnation != self.group(group).incarnation {
            return GroupHealth::default();
        }
        let is_member = |index: &u32| self.members(group).any(|member| member == *index);
        let mut health = health.clone();
        health.available.retain(&is_member);
        health.closed.retain(&is_member);
        health.empty.retain(&is_member);
        health.last_entries.retain(|index, _| is_member(index));
        health
    }

    /// Returns whether a majority of the voters is available, not counting `excluded`. If the voters are
    /// unknown, every unavailable member is assumed to be a voter.
    pub fn has_majority(&self, group: u32, health: &GroupHealth, excluded: Option<u32>) -> bool {
        let is_available = |index: &u32| health.available.contains(index) && Some(*index) != excluded;
        if health.voters.is_empty() {
            let members: Vec<u32> = self.members(group).collect();
            let voters = round_down_to_odd(members.len());
            let down = members.iter().filter(|index| !is_available(index)).count();
            return 2 * voters.saturating_sub(down) > voters;
        }
        let majority =
            |voters: &[u32]| 2 * voters.iter().filter(|index| is_available(index)).count() > voters.len();
        !health.voters_lack_entries
            && majority(&health.voters)
            && (health.outgoing_voters.is_empty() || majority(&health.outgoing_voters))
    }

    /// Assigns a group to the worker that replaces `lost`.
    ///
    /// If the group has a quorum, the new worker simply joins it. Otherwise the group is reset, but only if
    /// it has no data, or if no replica survives, all other members are dead or empty, and the request
    /// accepts data loss.
    pub(super) fn replacement_assignment(
        &self,
        lost: u32,
        request: &RegisterRequest,
        alive: &[u32],
        health: &GroupHealth,
    ) -> Result<GroupAssignment, TopologyReply> {
        let group = self.require_member_group(lost, "replace")?;
        let label = self.label(lost);
        if alive.contains(&lost) {
            return reject(format!("{label} is alive"), "stop it and retry in 5 seconds");
        }
        if let Some(source) =
            request.clone.filter(|source| self.workers.get(source).map(|worker| worker.group) != Some(group))
        {
            return reject(
                format!("worker {lost} is in group {group} but worker {source} is not"),
                "use either --replace or --clone",
            );
        }
        let assignment = GroupAssignment { group: Some(group), ..GroupAssignment::default() };
        let health = &self.discard_stale_health(group, health);
        if self.has_majority(group, health, Some(lost)) {
            let note = format!("this node replaces {label}, which was lost");
            return Ok(GroupAssignment { note: Some(note), ..assignment });
        }
        if !self.has_data(group) {
            return Ok(GroupAssignment { resets_group: true, ..assignment });
        }
        let data = &self.require_worker(lost, "replace")?.data;
        let others = || self.members(group).filter(|index| *index != lost);
        let survivor = health.most_up_to_date(Some(lost)).or(health
            .quarantined
            .iter()
            .copied()
            .find(|index| *index != lost));
        let survivor = survivor.map(|index| self.arguments([index]));
        if survivor.is_some() || !request.accept_data_loss {
            let alternative = match survivor {
                Some(survivor) if request.server_group.is_some() => {
                    return reject(
                        format!(
                            "group {group} has no quorum without {label}, whose data this server has lost"
                        ),
                        format!(
                            "start the other members ({}), or, if a majority of them has lost its data \
                             too, run `catstore promote {survivor} --accept-data-loss`",
                            self.arguments(others())
                        ),
                    );
                }
                None if request.server_group.is_some() => {
                    self.check_closed(health)?;
                    return reject(
                        format!("no running member of group {group} has its data"),
                        format!(
                            "start one that has it; if there is none, restart {label} with --accept-data-loss \
                             (CATSTORE_ACCEPT_DATA_LOSS=true) to reset the group, which loses ALL of its keys, and \
                             then restore a backup"
                        ),
                    );
                }
                Some(survivor) => format!("run `catstore promote {survivor}`, then use --clone {survivor}"),
                None => "add --accept-data-loss to reset the group, which loses ALL of its keys".into(),
            };
            return reject(
                format!("group {group} has no quorum without {label}"),
                format!(
                    "restart {label} with --data {data}, start the other members ({}), or {alternative}",
                    self.arguments(others())
                ),
            );
        }
        self.check_closed(health)?;
        let may_return: Vec<u32> =
            others().filter(|index| !self.workers[index].dead && !health.empty.contains(index)).collect();
        if !may_return.is_empty() {
            return reject(
                format!(
                    "cannot reset group {group} and lose all of its keys while other members ({}) may \
                     return",
                    self.arguments(may_return)
                ),
                format!(
                    "start them (a server may be empty), or wait until they have been down for {} s (see \
                     `catstore settings`)",
                    self.settings.dead_after_ms / 1000
                ),
            );
        }
        let note = format!(
            "group {group} was reset: all of its previous keys are lost; with a continuous backup, \
             `catstore restore list` says how to bring them back"
        );
        Ok(GroupAssignment { resets_group: true, note: Some(note), ..assignment })
    }

    /// Restarts a group from the replica of worker `index` and fences all other members. Idempotent.
    ///
    /// If the group runs on that history already, this only discards the members that have diverged from it.
    pub(super) fn promote(&mut self, index: u32, health: &GroupHealth) -> CommandResult {
        let group = self.require_member_group(index, "promote")?;
        let removed: Vec<u32> = self.members(group).filter(|member| *member != index).collect();
        let health = &self.discard_stale_health(group, health);
        let quarantine = self.workers[&index].quarantine;
        let has_diverged = |member: &u32| self.workers[member].quarantine == Some(Quarantine::Diverged);
        let diverged: Vec<u32> = removed.iter().copied().filter(has_diverged).collect();
        if quarantine.is_none() && !diverged.is_empty() && self.has_majority(group, health, None) {
            for (_, worker) in self.workers.iter_mut().filter(|(member, _)| diverged.contains(member)) {
                worker.quarantine = Some(Quarantine::Outdated);
            }
            self.epoch += 1;
            return Ok(TopologyReply::Promoted {
                group,
                incarnation: self.group(group).incarnation,
                removed: diverged,
            });
        }
        if self.group(group).promoted != Some(index) || !removed.is_empty() || quarantine.is_some() {
            self.check_promotion(index, group, health)?;
            let reason = RemovalReason::Promotion(self.label(index));
            self.start_incarnation(group, index, true, &reason);
        }
        Ok(TopologyReply::Promoted { group, incarnation: self.group(group).incarnation, removed })
    }

    /// Rejects a promotion that is unnecessary or that would lose more data than promoting another member.
    pub(super) fn check_promotion(
        &self,
        index: u32,
        group: u32,
        health: &GroupHealth,
    ) -> Result<(), TopologyReply> {
        let label = self.label(index);
        if !health.available.contains(&index) && !health.quarantined.contains(&index) {
            let members = self.arguments(self.members(group));
            return reject(
                format!("{label} is not alive"),
                format!("start it first (members of group {group}: {members})"),
            );
        }
        match self.workers[&index].quarantine {
            Some(Quarantine::Diverged) => return Ok(()),
            Some(Quarantine::Outdated) if health.last_entries.is_empty() => return self.check_closed(health),
            Some(Quarantine::Outdated) | None => {}
        }
        if self.has_majority(group, health, None) {
            let advice = match health.closed.first() {
                Some(closed) => format!("run `catstore open {}`", self.arguments([*closed])),
                None => "if it has no leader, it will elect one".into(),
            };
            let available = self.arguments(health.available.iter().copied());
            return reject(
                format!("group {group} still has a quorum (members {available})"),
                format!("no promotion is needed: {advice}"),
            );
        }
        self.check_closed(health)?;
        let Some(last_entry) = health.last_entries.get(&index) else {
            let candidates = self.arguments(health.last_entries.keys().copied());
            return reject(
                format!("{label} has no current replica of group {group}"),
                format!("promote a member that has one (candidates: {candidates})"),
            );
        };
        match health.most_up_to_date(None).filter(|best| health.last_entries[best] > *last_entry) {
            Some(best) => reject(
                format!("{} has later writes than {label}", self.label(best)),
                format!("run `catstore promote {} --accept-data-loss`", self.arguments([best])),
            ),
            None => Ok(()),
        }
    }

    /// Starts a new incarnation with `member` as the only member, keeping its replica if `promoted` is set.
    /// The other members are removed with the given `reason`.
    ///
    /// An incoming migration is cancelled because the data received so far may be lost. An outgoing migration
    /// continues because the target may already own the slots, and the source must ask the target to find out.
    pub(super) fn start_incarnation(
        &mut self,
        group: u32,
        member: u32,
        promoted: bool,
        reason: &RemovalReason,
    ) {
        for other in self.members(group).filter(|other| *other != member).collect::<Vec<_>>() {
            self.remove_worker(other, reason.clone());
        }
        if let Some(worker) = self.workers.get_mut(&member) {
            worker.dead = false;
            worker.displaced = false;
            if worker.quarantine.take().is_some() {
                // This copy of the directory is the current one from now on.
                worker.start_count = 0;
            }
        }
        // Skip ahead so that masters with a stale topology cannot catch up to this epoch.
        self.epoch += INCARNATION_EPOCH_GAP;
        let before = self.group(group);
        let incarnation = before.incarnation + 1;
        let (promoted, bootstrap_worker) = if promoted { (Some(member), None) } else { (None, Some(member)) };
        self.groups.insert(group, GroupEntry { incarnation, promoted, bootstrap_worker, ..before });
        self.cancel_migrations_to(group);
    }

    /// Rejects the command if a member is closed, since its log cannot be compared with the others.
    fn check_closed(&self, health: &GroupHealth) -> Result<(), TopologyReply> {
        let Some(closed) = health.closed.first() else { return Ok(()) };
        reject(
            format!("{} is closed and may have newer data than the others", self.label(*closed)),
            format!("run `catstore open {}`", self.arguments([*closed])),
        )
    }
}
