//! The moves that even out the groups.
//!
//! They come to an end, because the shares of hash slots do not depend on where the data is, and every move of
//! databases leaves both groups less full than its source was.

use super::capacity::{Room, Size, scale};
use super::draft::{Draft, Goal, NEGLIGIBLE_BYTES, Refusal};
use super::slots_of;
use crate::api::slots::{HASH_SLOT_COUNT, database_slots};
use crate::api::{Layout, SlotSet, SlotSpan};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Applications select the databases below this number without creating them, and may use several together.
const FIRST_CREATED_DATABASE: u8 = 16;
/// A smaller database is not even moved along with others.
const MIN_DATABASE_BYTES: u64 = 64 << 10;
/// Groups get equal numbers of hash slots until those take this much of a group's capacity, in percent.
const EQUAL_SLOTS_PERCENT: u64 = 50;

/// Between which groups data may move without an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Nowhere,
    /// From groups with a disk that is more than 75% full to those without one.
    OffFullDisks,
    Everywhere,
}

impl Draft<'_> {
    pub(super) fn balance(&mut self, scope: Scope) {
        let slot_scope = if self.layout() == Layout::Spread { Scope::Everywhere } else { scope };
        if !self.is_whole {
            self.balance_slots(slot_scope);
        }
        self.balance_databases(scope);
        if scope == Scope::Everywhere {
            self.share_unused_databases();
        }
    }

    /// Returns the groups that may give data, and those that may receive it.
    fn sources_and_targets(&self, scope: Scope) -> (Vec<u32>, Vec<u32>) {
        let may_give = |id: &u32| self.groups[id].has_leader && !self.groups[id].is_draining;
        let mut sources: Vec<u32> = self.groups.keys().copied().filter(may_give).collect();
        let mut targets = self.targets();
        match scope {
            Scope::Nowhere => sources.clear(),
            Scope::OffFullDisks => {
                sources.retain(|id| self.groups[id].is_nearly_full());
                targets.retain(|id| !self.groups[id].is_nearly_full());
            }
            Scope::Everywhere => {}
        }
        (sources, targets)
    }

    fn spare_room(&self, from: u32, to: u32) -> Room {
        self.volumes.spare_room(self.groups[&from].disks, self.groups[&to].disks)
    }

    fn balance_slots(&mut self, scope: Scope) {
        let (mut sources, mut targets) = self.sources_and_targets(scope);
        if sources.is_empty() || targets.is_empty() {
            return;
        }
        // A group that is down still gets a share, so that an outage does not move slots back and forth.
        let takes_part = |id: &u32| self.groups[id].voters.is_some() && !self.groups[id].is_draining;
        let groups: Vec<u32> = self.groups.keys().copied().filter(takes_part).collect();
        let eligible: Vec<u32> = groups.iter().copied().filter(|id| self.is_eligible(*id)).collect();
        let shares = self.slot_shares(&groups, &eligible);
        let depends_on_size =
            groups.iter().any(|id| self.slot_level(*id, shares[id] + 1) > EQUAL_SLOTS_PERCENT);
        let surplus = |draft: &Draft<'_>, id: u32| {
            shares.get(&id).map_or(0, |share| draft.groups[&id].slots.hash_count().saturating_sub(*share))
        };
        let deficit =
            |draft: &Draft<'_>, id: u32| shares[&id].saturating_sub(draft.groups[&id].slots.hash_count());

        // Idle groups are paired first, so that their migrations run in parallel.
        sources.retain(|id| surplus(self, *id) > 0);
        sources.sort_by_cached_key(|id| (self.groups[id].is_busy, Reverse(surplus(self, *id))));
        for from in sources {
            targets.sort_by_cached_key(|id| (self.groups[id].is_busy, Reverse(deficit(self, *id))));
            for to in targets.iter().copied() {
                let count = surplus(self, from).min(deficit(self, to));
                if count > 0 {
                    self.offer_slots(from, to, count, depends_on_size);
                }
            }
        }
    }

    /// Moves as many of `wanted` hash slots as fit. A number that depends on sizes changes all the time, so it must be
    /// worth a migration.
    fn offer_slots(&mut self, from: u32, to: u32, wanted: u16, depends_on_size: bool) {
        let size = self.size_of(from, &self.last_hash_slots(from, wanted));
        let room = if size.bytes < NEGLIGIBLE_BYTES { self.room(to) } else { self.spare_room(from, to) };
        let count = wanted.min(self.slots_that_fit(from, room));
        if count < wanted {
            self.refusals.insert(Goal::Fill(to), Refusal::Room { target: to, size, room });
        }
        let smaller = self.groups[&from].slots.hash_count().min(self.groups[&to].slots.hash_count());
        if count > smaller / 10 || count == wanted && !depends_on_size {
            self.add_move(from, to, self.last_hash_slots(from, count));
        }
    }

    /// Returns the percentage of its capacity that `count` hash slots take in `group`, or [`EQUAL_SLOTS_PERCENT`] if
    /// that is more.
    fn slot_level(&self, group: u32, count: u16) -> u64 {
        let bytes = self.size(0).share(count, HASH_SLOT_COUNT).bytes;
        scale(bytes, 100, self.groups[&group].capacity).max(EQUAL_SLOTS_PERCENT)
    }

    /// Returns the number of hash slots that each of `sources` and `targets` should have.
    ///
    /// The algorithm is greedy: it passes one slot at a time from the source with the highest level, and then the most
    /// slots, to the target with the lowest. A draining source gives up all of them.
    pub(super) fn slot_shares(&self, sources: &[u32], targets: &[u32]) -> BTreeMap<u32, u16> {
        let mut shares: BTreeMap<u32, u16> =
            sources.iter().chain(targets).map(|id| (*id, self.groups[id].slots.hash_count())).collect();
        let rank = |id: u32, count: u16| ((self.slot_level(id, count), count), id);
        // Targets are ranked as if they had the next slot. No group both gives and receives.
        let mut givers: BTreeSet<_> = sources.iter().map(|id| rank(*id, shares[id])).collect();
        let mut takers: BTreeSet<_> = targets.iter().map(|id| rank(*id, shares[id] + 1)).collect();
        while let (Some((high, from)), Some((low, to))) = (givers.pop_last(), takers.pop_first())
            && shares[&from] > 0
            && (high > low || self.groups[&from].is_draining)
        {
            let left = shares[&from] - 1;
            let received = shares[&to] + 1;
            shares.extend([(from, left), (to, received)]);
            givers.insert(rank(from, left));
            takers.insert(rank(to, received + 1));
        }
        shares
    }

    /// Returns how many of the hash slots of `from` fit into `room`.
    pub(super) fn slots_that_fit(&self, from: u32, room: Room) -> u16 {
        let owned = self.groups[&from].slots.hash_count();
        let size = self.size_of(from, &self.last_hash_slots(from, owned));
        if room.fits(size) { owned } else { scale(owned.into(), room.bytes, size.on_disk() + 1) as u16 }
    }

    /// Returns the `count` highest hash slots of `group`. Taking those limits fragmentation.
    pub(super) fn last_hash_slots(&self, group: u32, mut count: u16) -> SlotSet {
        let mut spans = Vec::new();
        for span in self.groups[&group].slots.spans().iter().rev() {
            let taken = count.min(span.hash_count());
            if taken > 0 {
                let last = span.last.min(HASH_SLOT_COUNT - 1);
                spans.push(SlotSpan { first: last + 1 - taken, last });
                count -= taken;
            }
        }
        SlotSet::from_spans(spans)
    }

    /// Moves databases from the fullest groups to the emptiest.
    fn balance_databases(&mut self, scope: Scope) {
        let (mut sources, mut targets) = self.sources_and_targets(scope);
        let load: u64 = targets.iter().map(|id| self.groups[id].load).sum();
        let capacity: f64 = targets.iter().map(|id| self.groups[id].capacity as f64).sum();
        let mean_fill = load as f64 / capacity;
        self.sort_by_fill(&mut sources);
        for from in sources.into_iter().rev() {
            // A database that is still on its way here does not move on in the same plan.
            let owned = self.topology.slots.slots_of(from);
            let mut movable = self.whole_databases(from);
            movable.retain(|database| {
                self.size(*database).bytes >= MIN_DATABASE_BYTES
                    && self.pin(*database).is_none()
                    && database_slots(*database).difference(&owned).is_empty()
            });
            if movable.is_empty() {
                continue;
            }
            self.sort_by_fill(&mut targets);
            for to in targets.iter().copied().filter(|to| *to != from) {
                let choose = |limit| self.choose_databases(from, to, &movable, mean_fill, limit);
                let Some(wanted) = choose(u64::MAX) else { continue };
                let room = self.spare_room(from, to);
                if let Some(chosen) = choose(room.bytes) {
                    movable.retain(|database| !chosen.contains(database));
                    self.add_move(from, to, slots_of(chosen));
                } else {
                    let size = self.total_size(&wanted);
                    self.refusals.insert(Goal::Fill(to), Refusal::Room { target: to, size, room });
                }
            }
        }
    }

    fn sort_by_fill(&self, groups: &mut [u32]) {
        let fill = |id: &u32| self.groups[id].fill(self.groups[id].load);
        groups.sort_by(|a, b| fill(a).total_cmp(&fill(b)));
    }

    fn total_size(&self, databases: &[u8]) -> Size {
        databases.iter().map(|database| self.size(*database)).fold(Size::default(), Size::plus)
    }

    /// Chooses the databases that best even out two groups, and need less than `limit` bytes on disk. `movable` has the
    /// largest first.
    fn choose_databases(
        &self,
        from: u32,
        to: u32,
        movable: &[u8],
        mean_fill: f64,
        limit: u64,
    ) -> Option<Vec<u8>> {
        let source = &self.groups[&from];
        let target = &self.groups[&to];
        let kept = scale(
            source.load + target.load,
            source.capacity,
            source.capacity.saturating_add(target.capacity),
        );
        let mut ideal = source.load.checked_sub(kept)?;
        // What takes either group across the mean would have to move again.
        let excess = source.load.saturating_sub((mean_fill * source.capacity as f64) as u64);
        let deficit = ((mean_fill * target.capacity as f64) as u64).saturating_sub(target.load);
        for distance in [excess, deficit] {
            if self.is_worthwhile(from, to, distance) {
                ideal = ideal.min(distance);
            }
        }

        // The choices are the largest databases that stay within the ideal together, and each database alone.
        let mut several = Vec::new();
        let mut total = Size::default();
        for database in movable {
            let more = total.plus(self.size(*database));
            if more.bytes <= ideal && more.on_disk() < limit {
                several.push(*database);
                total = more;
            }
        }
        let choices = movable.iter().map(|database| vec![*database]).chain([several]);
        let sized = choices.map(|choice| (self.total_size(&choice), choice));
        let useful =
            sized.filter(|(size, _)| size.on_disk() < limit && self.is_worthwhile(from, to, size.bytes));
        let cost = |size: &Size| size.bytes.abs_diff(ideal) + size.bytes / 10;
        useful.min_by_key(|(size, _)| cost(size)).map(|(_, choice)| choice)
    }

    /// Returns whether moving `bytes` makes the fuller of two groups noticeably emptier than the source is now.
    fn is_worthwhile(&self, from: u32, to: u32, bytes: u64) -> bool {
        let source = &self.groups[&from];
        let target = &self.groups[&to];
        let left = source.load.saturating_sub(bytes);
        // Trading one empty group for another helps only if the data is outgrowing its disk.
        if left < NEGLIGIBLE_BYTES && source.load < source.capacity / 4 && !source.is_nearly_full() {
            return false;
        }
        let received = target.load + bytes;
        let peak = left.max(scale(received, source.capacity, target.capacity));
        let gain = source.load.saturating_sub(peak);
        gain >= NEGLIGIBLE_BYTES && gain >= source.load / 100 && gain >= source.load.min(received) / 10
    }

    /// Gives unused numbers to the groups that have few, so that a database can be created in any group without a move.
    fn share_unused_databases(&mut self) {
        let (sources, targets) = self.sources_and_targets(Scope::Everywhere);
        let is_unused = |database: &u8| {
            let settings = self.topology.databases.get(database);
            *database >= FIRST_CREATED_DATABASE
                && self.size(*database) == Size::default()
                && settings.is_none_or(|settings| settings.name.is_none() && settings.pinned_to.is_none())
        };
        let unused_in = |id: u32| (id, self.groups[&id].slots.databases().filter(is_unused).collect());
        let mut unused: BTreeMap<u32, Vec<u8>> = sources.into_iter().map(unused_in).collect();
        let share = unused.values().map(Vec::len).sum::<usize>() / targets.len().max(1);
        for to in targets {
            let owned = unused[&to].len();
            if 4 * owned >= share || !self.room(to).fits(Size::default()) {
                continue;
            }
            let Some((from, numbers)) = unused.iter_mut().max_by_key(|(_, numbers)| numbers.len()) else {
                return;
            };
            let count = (share - owned).min((numbers.len() - owned) / 2);
            self.add_move(*from, to, slots_of(numbers.split_off(numbers.len() - count)));
        }
    }
}
