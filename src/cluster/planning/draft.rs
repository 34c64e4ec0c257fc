//! The cluster as it will be after the running migrations, and after the moves that have been planned so far.

use super::capacity::{Disk, Room, Size, Volumes};
use super::{Reports, leader, must_cancel, progress_of, slots_of};
use crate::api::slots::{DATABASE_COUNT, HASH_SLOT_COUNT};
use crate::api::{Layout, PlannedMigration, SlotSet};
use crate::cluster::topology::Topology;
use std::collections::BTreeMap;

/// Fewer bytes than this are not worth a migration.
pub(super) const NEGLIGIBLE_BYTES: u64 = 1 << 20;

/// A group that has not been dissolved.
#[derive(Debug, Clone)]
pub(super) struct Group<'a> {
    pub(super) slots: SlotSet,
    /// Its part of database 0.
    hashed: Size,
    /// The bytes in `slots`, as if all hash slots had the same size. A large hash tag would otherwise be
    /// passed back and forth, because nobody knows its slot.
    pub(super) load: u64,
    /// The bytes that it could hold. The free space would be no basis for a balance, because it follows a move late.
    pub(super) capacity: u64,
    pub(super) disks: &'a [Disk],
    /// `None` if no member has reported.
    pub(super) voters: Option<usize>,
    pub(super) has_leader: bool,
    pub(super) is_draining: bool,
    /// Whether a migration from or to it is running or planned.
    pub(super) is_busy: bool,
}

impl Group<'_> {
    pub(super) fn is_nearly_full(&self) -> bool {
        self.disks.iter().any(Disk::is_nearly_full)
    }

    /// Returns the share of its capacity that `load` bytes take.
    pub(super) fn fill(&self, load: u64) -> f64 {
        load as f64 / self.capacity as f64
    }
}

/// What a move is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Goal {
    /// To pin or gather this database.
    Place(u8),
    /// To empty this group.
    Drain(u32),
    /// To give this group its share.
    Fill(u32),
}

/// Why a move cannot be planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    Room { target: u32, size: Size, room: Room },
    Voters { target: u32, required: usize },
    Draining { target: u32 },
    NoLeader { target: u32 },
}

#[derive(Debug, Clone)]
pub(super) struct Draft<'a> {
    pub(super) topology: &'a Topology,
    reports: &'a Reports,
    pub(super) groups: BTreeMap<u32, Group<'a>>,
    pub(super) volumes: Volumes<'a>,
    /// The size of each database, by number. A parent includes the sub-databases that move with it.
    sizes: Vec<Size>,
    /// Whether database 0 must be in one group.
    pub(super) is_whole: bool,
    /// The voters that a group needs to receive its share.
    pub(super) required_voters: usize,
    /// At most one from each group to each other, the most urgent first.
    pub(super) moves: Vec<PlannedMigration>,
    pub(super) refusals: BTreeMap<Goal, Refusal>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(topology: &'a Topology, reports: &'a Reports, accept_fewer_copies: bool) -> Draft<'a> {
        let staying = reports.iter().filter(|(id, _)| !topology.group(**id).draining);
        let mut draft = Draft {
            topology,
            reports,
            groups: BTreeMap::new(),
            volumes: Volumes::new(staying.flat_map(|(_, group)| &group.disks)),
            sizes: family_sizes(topology, database_sizes(reports)),
            is_whole: false,
            required_voters: 0,
            moves: Vec::new(),
            refusals: BTreeMap::new(),
        };
        for id in topology.group_sizes().into_keys() {
            let known = reports.get(&id);
            let slots = topology.slots.slots_of(id);
            let disks = known.map_or(&[][..], |known| &known.disks);
            let hashed =
                known.and_then(|known| known.latest()?.databases.iter().find(|part| part.number == 0));
            let group = Group {
                hashed: hashed.map(Size::of).unwrap_or_default(),
                load: draft.load_of(&slots),
                capacity: draft.volumes.capacity(disks),
                slots,
                disks,
                voters: known.and_then(|known| Some(known.latest_config.as_ref()?.voters.len())),
                has_leader: leader(reports, id).is_some(),
                is_draining: topology.group(id).draining,
                is_busy: topology.migration_of(id).is_some(),
            };
            draft.groups.insert(id, group);
        }
        draft.is_whole = match draft.layout() {
            Layout::Auto => topology.slots.is_whole(0) && draft.is_marked(),
            Layout::Whole => true,
            Layout::Spread => false,
        };

        // Assume that the running migrations succeed.
        for task in topology.migrations.values() {
            let progress = progress_of(task, reports);
            let fails = task.cancelled || must_cancel(topology, reports, task);
            if !task.switched && !fails && progress.is_none_or(|progress| !progress.aborted) {
                let needed = draft.size_of(task.from, &task.slots).on_disk();
                let sent = progress.map_or(0, |progress| progress.bytes);
                draft.shift(task.from, task.to, &task.slots, needed.saturating_sub(sent));
            }
        }
        if !accept_fewer_copies {
            let owners = draft.groups.values().filter(|group| !group.slots.is_empty());
            draft.required_voters = owners.filter_map(|group| group.voters).max().unwrap_or_default();
        }
        draft
    }

    /// Returns the layout of database 0.
    pub(super) fn layout(&self) -> Layout {
        self.topology.databases.get(&0).map(|settings| settings.policy.layout).unwrap_or_default()
    }

    /// Returns whether a client has used database 0 as a whole.
    pub(super) fn is_marked(&self) -> bool {
        self.reports.values().filter_map(|group| group.latest()).any(|report| !report.whole_uses.is_empty())
    }

    /// Returns the group that `database` is pinned to, if that exists.
    pub(super) fn pin(&self, database: u8) -> Option<u32> {
        self.topology.databases.get(&database)?.pinned_to.filter(|group| self.groups.contains_key(group))
    }

    pub(super) fn size(&self, database: u8) -> Size {
        self.sizes[usize::from(database)]
    }

    /// Estimates the data in `slots`, which `group` owns.
    pub(super) fn size_of(&self, group: u32, slots: &SlotSet) -> Size {
        let group = &self.groups[&group];
        let hashed = group.hashed.share(slots.hash_count(), group.slots.hash_count());
        slots.databases().map(|database| self.size(database)).fold(hashed, Size::plus)
    }

    fn load_of(&self, slots: &SlotSet) -> u64 {
        let hashed = self.size(0).share(slots.hash_count(), HASH_SLOT_COUNT);
        slots.databases().map(|database| self.size(database)).fold(hashed, Size::plus).bytes
    }

    /// Returns the databases in `group` that move only as a whole, the largest first.
    pub(super) fn whole_databases(&self, group: u32) -> Vec<u8> {
        let slots = &self.groups[&group].slots;
        let mut databases: Vec<u8> = slots.databases().collect();
        if self.is_whole && slots.hash_count() == HASH_SLOT_COUNT {
            databases.push(0);
        }
        databases.sort_by_key(|database| std::cmp::Reverse(self.size(*database)));
        databases
    }

    /// Returns whether `group` is entitled to a share of the data. It may be down.
    pub(super) fn is_eligible(&self, group: u32) -> bool {
        let group = &self.groups[&group];
        !group.is_draining && group.voters >= Some(self.required_voters)
    }

    /// Returns the eligible groups that have a leader.
    pub(super) fn targets(&self) -> Vec<u32> {
        self.groups.keys().copied().filter(|id| self.is_eligible(*id) && self.groups[id].has_leader).collect()
    }

    pub(super) fn room(&self, target: u32) -> Room {
        self.volumes.room(self.groups[&target].disks)
    }

    /// Checks that `target` has `required` voters, and can receive `size` now.
    pub(super) fn check_target(&self, target: u32, size: Size, required: usize) -> Result<(), Refusal> {
        let group = &self.groups[&target];
        let room = self.room(target);
        if group.is_draining {
            Err(Refusal::Draining { target })
        } else if group.voters.is_some_and(|voters| voters < required) {
            Err(Refusal::Voters { target, required })
        } else if !room.fits(size) {
            Err(Refusal::Room { target, size, room })
        } else if !group.has_leader || group.voters.is_none() {
            Err(Refusal::NoLeader { target })
        } else {
            Ok(())
        }
    }

    /// Plans to move `slots` and their sub-databases, together with whatever else takes the same way.
    pub(super) fn add_move(&mut self, from: u32, to: u32, slots: SlotSet) {
        if slots.is_empty() {
            return;
        }
        let families = slots.databases().flat_map(|database| self.topology.family_of(database));
        let slots = slots.union(&slots_of(families.collect()).intersection(&self.groups[&from].slots));
        let size = self.size_of(from, &slots);
        self.shift(from, to, &slots, size.on_disk());
        let Size { bytes, keys } = size;
        match self.moves.iter_mut().find(|planned| planned.from == from && planned.to == to) {
            Some(planned) => {
                planned.slots = planned.slots.union(&slots);
                planned.keys += keys;
                planned.bytes += bytes;
            }
            None => {
                self.moves.push(PlannedMigration { from, to, slots, subject: String::new(), keys, bytes })
            }
        }
    }

    /// Changes the owner of `slots`, for which the target has yet to write `disk_bytes`.
    fn shift(&mut self, from: u32, to: u32, slots: &SlotSet, disk_bytes: u64) {
        let mut source = self.groups[&from].clone();
        let mut target = self.groups[&to].clone();
        let owned = source.slots.hash_count();
        target.slots = target.slots.union(slots);
        target.hashed = target.hashed.plus(source.hashed.share(slots.hash_count(), owned));
        source.slots = source.slots.difference(slots);
        source.hashed = source.hashed.share(source.slots.hash_count(), owned);
        self.volumes.promise(target.disks, disk_bytes);
        for (id, group) in [(from, source), (to, target)] {
            let load = self.load_of(&group.slots);
            self.groups.insert(id, Group { load, is_busy: true, ..group });
        }
    }
}

/// Returns the size of each database. Just after a migration, both of its groups may report the same slots, or neither.
fn database_sizes(reports: &Reports) -> Vec<Size> {
    let mut sizes = vec![Size::default(); DATABASE_COUNT.into()];
    let mut hash_slots = 0;
    for report in reports.values().filter_map(|group| group.latest()) {
        hash_slots += u64::from(report.slots.hash_count());
        for part in &report.databases {
            let Some(size) = sizes.get_mut(usize::from(part.number)) else { continue };
            *size = if part.number == 0 { size.plus(Size::of(part)) } else { Size::of(part).max(*size) };
        }
    }
    sizes[0] = sizes[0].share(HASH_SLOT_COUNT, hash_slots);
    sizes
}

/// Adds the size of each sub-database to that of its parent, if they are in the same group.
fn family_sizes(topology: &Topology, mut sizes: Vec<Size>) -> Vec<Size> {
    for (database, settings) in &topology.databases {
        if let Some(parent) = settings.policy.parent
            && topology.slots.owners_of(*database) == topology.slots.owners_of(parent.database)
        {
            let size = std::mem::take(&mut sizes[usize::from(*database)]);
            let total = &mut sizes[usize::from(parent.database)];
            *total = total.plus(size);
        }
    }
    sizes
}
