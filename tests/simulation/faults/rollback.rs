//! Disks that return to an earlier snapshot.
//!
//! Nobody can know of a rollback unless a reachable member has seen the later state. So other faults are suspended
//! until the members have met, and every guarantee must then hold. A member may be quarantined only if its disk was
//! rolled back.
//!
//! A worker can also learn of a rollback from the master on the same disk, and is then suspect. Every
//! guarantee must hold even if the members that have seen its later state stay away for a long time.

use crate::cluster::node::{Node, SimMachine, StopKind, at};
use crate::system::{Endpoint, MS, SECOND};
use crate::world::World;
use catstore::internals::replica::raft::envelope::MASTERS;

/// The time for the cluster to recover from earlier faults, and again from the rollback.
const SETTLING_TIME: u64 = 7 * SECOND;
const MAX_BARE_MAJORITY_TIME: u64 = 4 * SECOND;
/// Longer than all the timers that make a member wait for the others.
const MAX_WITNESS_ABSENCE: u64 = 25 * SECOND;

impl World {
    /// Rolls a member back, after writes that only a bare majority has, to its last snapshot.
    pub fn roll_back<M: SimMachine>(&mut self, group: u32) {
        self.sys.calm_until = self.sys.now + 2 * SETTLING_TIME + MAX_BARE_MAJORITY_TIME;
        self.triggers.clear();
        self.heal();
        self.sys.after(SETTLING_TIME, move |world| {
            let Some(victim) = world.pick_expendable::<M>(group) else {
                world.sys.calm_until = 0;
                return;
            };
            world.operator.loss_pending = true;
            let (nodes, sys) = M::nodes(world);
            let duration = sys.between(0, MAX_BARE_MAJORITY_TIME);
            let all: Vec<Endpoint> = nodes.member_ids(group).into_iter().map(M::endpoint).collect();
            let voters = nodes.leader_membership(group).unwrap_or_default().1.voters;
            let away: Vec<u64> =
                voters.iter().copied().filter(|id| *id != victim).take(voters.len() / 2).collect();
            let is_suspect =
                group != MASTERS && voters.len() >= 3 && voters.contains(&victim) && sys.one_in(2);
            let absence = if is_suspect { sys.between(3 * SECOND, MAX_WITNESS_ABSENCE) } else { 0 };
            sys.calm_until += absence;

            // A leader that is paused, unlike one that is cut off, still believes in its term when it returns.
            let is_paused = is_suspect && sys.one_in(2);
            for id in &away {
                if is_paused {
                    let node = nodes.0.get_mut(id).expect("a voter is a member");
                    node.paused_until = sys.now + duration + sys.between(0, absence);
                } else {
                    sys.net.isolate(M::endpoint(*id), &all, sys.now + duration);
                }
            }

            // A suspect member waits for the members in its own log, so its snapshot must know the present ones.
            let node = nodes.0.get_mut(&victim).expect("the victim is a member");
            if is_suspect || node.snapshot.is_none() {
                node.snapshot = Some(node.disk.snapshot(sys.random.next_u64()));
            }
            sys.after(duration, move |world| {
                if is_suspect {
                    world.hide_witnesses::<M>(group, victim, &away, absence);
                }
                world.restore_snapshot::<M>(group, victim, absence + SETTLING_TIME);
            });
        });
    }

    /// Makes the victim suspect from its next start, and cuts off the members that were not `away` for `absence`.
    fn hide_witnesses<M: SimMachine>(&mut self, group: u32, victim: u64, away: &[u64], absence: u64) {
        let (nodes, sys) = M::nodes(self);
        let members = nodes.member_ids(group);
        let all: Vec<Endpoint> = members.iter().copied().map(M::endpoint).collect();
        for witness in members.into_iter().filter(|id| *id != victim && !away.contains(id)) {
            sys.net.isolate(M::endpoint(witness), &all, sys.now + absence);
        }
        nodes.0.get_mut(&victim).expect("the victim is a member").is_suspect = true;
        sys.count("suspect member without its witnesses");
    }

    /// Restarts the victim on its snapshot. Others may restart too, and so forget what they have seen of it.
    fn restore_snapshot<M: SimMachine>(&mut self, group: u32, victim: u64, settling_time: u64) {
        let (nodes, sys) = M::nodes(self);
        let odds = sys.between(1, 4);
        for node in nodes.0.values_mut().filter(|node| node.group == group && !node.removed) {
            if node.id == victim || sys.one_in(odds) {
                node.stop(sys, StopKind::PowerLoss);
                let delay = sys.between(0, 1000) * MS;
                at(sys, node.id, delay, Node::<M>::start);
            }
            if node.id == victim
                && let Some(snapshot) = node.snapshot.take()
            {
                node.disk = snapshot;
                node.is_rolled_back = true;
                // The generations of the log are counted again from that of the snapshot.
                sys.journal.lock().changes.retention.remove(&victim);
            }
        }
        sys.after(settling_time, move |world| {
            world.operator.loss_pending = false;
            let (nodes, sys) = M::nodes(world);
            let node = nodes.0.get_mut(&victim).expect("the victim is a member");
            node.is_rolled_back = false;
            node.is_suspect = false;
            if node.removed {
                sys.count("rolled-back member quarantined");
                world.replace::<M>(group, victim);
            } else {
                sys.count("rolled-back member caught up");
            }
        });
    }
}
