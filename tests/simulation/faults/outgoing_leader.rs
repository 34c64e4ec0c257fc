//! A scripted fault: an outgoing voter becomes leader during a joint configuration, commits its own removal,
//! and is then partitioned. The remaining members must make progress without it.

use crate::cluster::node::StopKind;
use crate::faults::profiles::Fault;
use crate::system::{Endpoint, MS, SECOND};
use crate::world::World;
use catstore::internals::store::log::RaftLog as _;
use raft::eraftpb::EntryType;

/// Progress of the scenario.
#[derive(Debug, Clone, Copy)]
enum Stage {
    /// Waiting for a joint configuration.
    AwaitingJoint,
    /// The leader can reach only the outgoing voter, which has yet to receive the entry that ends the joint
    /// configuration. Holds the IDs of the outgoing voter and the leader.
    Replicating(u64, u64),
    /// The outgoing voter has the entry, and the old leader is down or unreachable.
    Replicated(u64),
    /// The outgoing voter is the leader and is committing the entry.
    Leading(u64),
    /// The outgoing voter has applied its own removal, and has stepped down.
    Removed(u64),
}

impl World {
    /// Starts the scenario, either by making the sole voter transfer leadership to its learner or by replacing a
    /// live voter.
    pub fn elect_outgoing_voter(&mut self, group: u32) {
        if let [sole_voter] = self.voters(group)[..] {
            let delay = self.sys.between(8, 14) * SECOND;
            self.transfer_leadership(sole_voter, delay);
        } else {
            self.inject_fault(Fault::ReplaceLiveWorker, group);
        }
        let mut stage = Stage::AwaitingJoint;
        let end = self.sys.now + 20 * SECOND;
        self.triggers.push(Box::new(move |world| {
            stage = world.next_stage(group, stage).unwrap_or(stage);
            world.sys.now > end
        }));
    }

    /// Returns the next stage if its precondition holds.
    fn next_stage(&mut self, group: u32, stage: Stage) -> Option<Stage> {
        if let Stage::Leading(outgoing) = stage {
            let core = self.workers.process(outgoing)?.1.member.core();
            let membership = core.membership();
            if membership.voters.contains(&outgoing) || membership.voters_outgoing.contains(&outgoing) {
                return None;
            }
            if core.is_leader() {
                self.sys.fail(format!("worker {outgoing} is the leader, but not a voter"));
            }
            self.sys.count("outgoing leader removed");
            return Some(Stage::Removed(outgoing));
        }
        let (leader, membership) = self.workers.leader_membership(group)?;
        let votes = |id: &u64| membership.voters.contains(id) || membership.voters_outgoing.contains(id);
        let all = self.endpoints(group);
        let now = self.sys.now;
        match stage {
            Stage::AwaitingJoint => {
                let leaving = membership.voters_outgoing.iter().filter(|id| !membership.voters.contains(id));
                let outgoing = *leaving.min_by_key(|id| membership.learners_next.contains(id))?;
                if outgoing == leader {
                    return None;
                }
                for other in all.into_iter().filter(|other| *other != Endpoint::Worker(outgoing)) {
                    self.sys.net.cut(Endpoint::Worker(leader), other, now + 8 * SECOND);
                }
                Some(Stage::Replicating(outgoing, leader))
            }
            Stage::Replicating(outgoing, former) => {
                let core = |id: u64| self.workers.process(id).map(|(_, process)| process.member.core());
                let first = core(former)?.commit() + 1;
                let log = core(outgoing)?.log();
                let entries = log.entries(first, u64::MAX, u64::MAX).unwrap_or_default();
                entries.iter().find(|entry| entry.get_entry_type() == EntryType::EntryConfChangeV2)?;
                self.start_burst(outgoing);
                if membership.voters.len() == 1 {
                    // No election can succeed without the old leader's vote, so keep it running until it
                    // notices that it has lost its quorum.
                    self.sys.net.cut(Endpoint::Worker(outgoing), Endpoint::Worker(former), now + 2500 * MS);
                } else {
                    self.stop_and_restart(Endpoint::Worker(former), StopKind::Kill);
                }
                Some(Stage::Replicated(outgoing))
            }
            Stage::Replicated(outgoing) if leader == outgoing && votes(&outgoing) => {
                self.sys.count("outgoing voter elected");
                // Slow the other disks so that the leader appends more entries before it commits.
                for node in
                    self.workers.0.values_mut().filter(|node| node.group == group && node.id != outgoing)
                {
                    node.slow_disk = (self.sys.between(10, 60) * MS, now + 2 * SECOND);
                }
                Some(Stage::Leading(outgoing))
            }
            Stage::Removed(outgoing) => {
                let has_left_joint = |id: u64, process: &crate::cluster::node::Process<_>| {
                    let membership = process.member.core().membership();
                    id != outgoing && membership.voters_outgoing.is_empty() && membership.voters.contains(&id)
                };
                self.workers.running(group).find(|(node, process)| has_left_joint(node.id, process))?;
                self.partition(group, &[outgoing]);
                Some(Stage::AwaitingJoint)
            }
            _ => None,
        }
    }
}
