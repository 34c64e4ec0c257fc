//! Disks that return to an earlier snapshot.
//!
//! Nobody can know of a rollback unless a reachable member has seen the later state. So other faults are suspended
//! until the members have met, and every guarantee must then hold. A member may be quarantined only if its disk was
//! rolled back.

use crate::node::{Node, SimMachine, StopKind, at};
use crate::system::{Endpoint, MS, SECOND};
use crate::world::World;

/// The time for the cluster to recover from earlier faults, and again from the rollback.
const SETTLING_TIME: u64 = 7 * SECOND;
const MAX_BARE_MAJORITY_TIME: u64 = 4 * SECOND;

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
            for away in voters.iter().filter(|id| **id != victim).take(voters.len() / 2) {
                sys.net.isolate(M::endpoint(*away), &all, sys.now + duration);
            }
            let node = nodes.0.get_mut(&victim).expect("the victim is a member");
            node.snapshot.get_or_insert_with(|| node.disk.snapshot(sys.random.next_u64()));
            sys.after(duration, move |world| world.restore_snapshot::<M>(group, victim));
        });
    }

    /// Restarts the victim on its snapshot. Others may restart too, and so forget what they have seen of it.
    fn restore_snapshot<M: SimMachine>(&mut self, group: u32, victim: u64) {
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
        sys.after(SETTLING_TIME, move |world| {
            world.operator.loss_pending = false;
            let (nodes, sys) = M::nodes(world);
            let node = nodes.0.get_mut(&victim).expect("the victim is a member");
            node.is_rolled_back = false;
            if node.removed {
                sys.count("rolled-back member quarantined");
                world.replace::<M>(group, victim);
            } else {
                sys.count("rolled-back member caught up");
            }
        });
    }
}
