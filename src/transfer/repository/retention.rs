//! Decides which objects have expired. This module performs no I/O. Times are in Unix milliseconds.

use super::branches::{ArchiverSession, Inventory, Object, session_path};
use super::catalog::{BaseId, Catalog};
use super::format::TimelineId;
use super::settings;
use std::collections::{BTreeMap, BTreeSet};

/// An archiver that has written nothing for this long is not running.
pub(super) const MAX_SILENCE_MS: u64 = 15 * 60_000;

/// Returns the moment `keep` before `now`, or 0. Only the time around the sorted `times` of segments counts,
/// so neither a clock that jumps nor an archiver that was stopped makes anything older.
fn count_back(times: &[u64], now: u64, keep: u64) -> u64 {
    let mut remaining = keep;
    let mut later = now;
    for &time in times.iter().rev().filter(|time| (1..=now).contains(*time)) {
        let step = later - time;
        if step <= MAX_SILENCE_MS {
            if step >= remaining {
                return later - remaining;
            }
            remaining -= step;
        }
        later = time;
    }
    0
}

/// What a branch needs for the moments from a cutoff on.
struct Needs {
    /// The index of the first base of each timeline.
    bases: BTreeMap<TimelineId, u64>,
    record: u32,
}

impl Needs {
    /// The last chain of a group is always needed, unless the group has `ended`.
    fn of(catalog: &Catalog, cutoff: u64, now: u64, ended: &[u32]) -> Needs {
        let chains = catalog.chains();
        let last: BTreeMap<u32, TimelineId> =
            chains.iter().map(|chain| (chain.timeline.group, chain.timeline)).collect();
        let mut bases = BTreeMap::new();
        for (id, timeline) in &catalog.timelines {
            let is_over = ended.contains(&id.group) || last.get(&id.group).is_some_and(|last| id < last);
            if is_over && cutoff > 0 && timeline.segments.iter().all(|segment| segment.until < cutoff) {
                continue;
            }
            // A base from a clock that was set back looks old, but replaces none of the recent entries before it.
            let recent = timeline.segments.iter().find(|segment| (cutoff..=now).contains(&segment.until));
            let oldest = chains.iter().rfind(|chain| {
                chain.timeline == *id
                    && chain.base.time < cutoff
                    && recent.is_none_or(|segment| chain.base.index < segment.last)
            });
            bases.insert(*id, oldest.map_or(0, |chain| chain.base.index));
        }
        let first_moment = chains.iter().map(|chain| chain.base.time).min().unwrap_or(0);
        Needs { bases, record: settings::first_needed(&catalog.records, first_moment.min(cutoff)) }
    }

    fn includes(&self, object: &Object) -> bool {
        match object {
            Object::Segment(timeline, segment) => {
                self.bases.get(timeline).is_some_and(|first| segment.last > *first)
            }
            Object::Base { timeline, index, .. } => {
                self.bases.get(timeline).is_some_and(|first| index >= first)
            }
            Object::Settings(record) => record.number >= self.record,
        }
    }
}

/// What the archiver of `session` knows. It has no base under way.
pub(super) struct Expiry<'a> {
    pub inventory: &'a Inventory,
    pub session: &'a ArchiverSession,
    pub catalog: &'a Catalog,
    /// The other branches.
    pub others: &'a [Catalog],
    /// The sessions that no other one continues.
    pub tips: &'a [&'a ArchiverSession],
    /// The groups that no longer exist.
    pub ended: &'a [u32],
    pub now: u64,
}

/// The paths to delete. They are deleted in this order, so that an interruption leaves nothing that refers to
/// a missing object.
#[derive(Default)]
pub(super) struct Expired {
    /// The manifests of bases.
    pub manifests: Vec<String>,
    /// Segments, parts of bases, and records of settings.
    pub contents: Vec<String>,
    pub sessions: Vec<String>,
}

impl Expiry<'_> {
    /// Returns what no branch needs any more.
    pub fn paths(&self) -> Expired {
        // Find the oldest moment that this branch must be able to restore.
        let Expiry { inventory, session, catalog, .. } = *self;
        let now = self.now.min(catalog.last_moment());
        let mut times: Vec<u64> = inventory.segments().map(|(_, segment)| segment.until).collect();
        times.sort_unstable();
        let waived = session.waived_until.min(now.saturating_sub(session.keep_ms));
        let cutoff = count_back(&times, now, session.keep_ms).max(waived);
        let last_times = inventory.last_times();

        // Another branch keeps what its own retention promises.
        let own_branch = inventory.branch(session);
        let own_needs = Needs::of(catalog, cutoff, now, self.ended);
        let mut others = Vec::new();
        for other in self.others {
            let cutoff = count_back(&times, now, other.keep_ms.max(session.keep_ms));
            if last_times[&other.branch] >= cutoff || self.is_original(other) {
                others.push((
                    inventory.branch(&inventory.sessions[&other.branch]),
                    Needs::of(other, cutoff, now, &[]),
                ));
            }
        }

        // This archiver deletes the objects of its own branch, those of sessions that ended before the
        // cutoff, and the parts of bases that nobody is going to finish.
        let complete = self.complete_bases();
        let mut expired = Expired::default();
        let mut used = BTreeSet::from([session.id]);
        for object in &inventory.objects {
            let writer = object.session();
            let is_own = own_branch.contains(object);
            let is_needed = is_own && own_needs.includes(object)
                || others.iter().any(|(branch, needs)| branch.contains(object) && needs.includes(object));
            let may_delete = is_own || last_times[&writer] < cutoff;
            let has_stopped =
                writer == session.id || last_times[&writer] < now.saturating_sub(MAX_SILENCE_MS);
            let is_abandoned = has_stopped && is_of_incomplete_base(object, &complete);
            let has_expired = may_delete && !is_needed || is_abandoned;
            if !has_expired {
                used.insert(writer);
            } else if matches!(object, Object::Base { part: None, .. }) {
                expired.manifests.push(object.path());
            } else {
                expired.contents.push(object.path());
            }
        }

        // A session without objects may still lead to those of an ancestor.
        for old in inventory.sessions.values() {
            if old.time < cutoff && inventory.lineage(old).all(|earlier| !used.contains(&earlier.id)) {
                expired.sessions.push(session_path(old.id));
            }
        }
        expired
    }

    /// Returns whether `other` is of a cluster that this one was copied or restored from, and that has gone
    /// on since. A drill must leave it its last chain, however long the original has not been archived.
    fn is_original(&self, other: &Catalog) -> bool {
        let Some(cluster) = other.cluster.as_ref().filter(|cluster| **cluster != self.session.cluster) else {
            return false;
        };
        self.tips.iter().any(|tip| tip.id == other.branch)
            && self.inventory.lineage(self.session).any(|ancestor| ancestor.cluster == *cluster)
    }

    /// Returns the bases that have a manifest.
    fn complete_bases(&self) -> BTreeSet<(TimelineId, BaseId)> {
        let mut bases = BTreeSet::new();
        for object in &self.inventory.objects {
            if let Object::Base { timeline, index, session, part: None, .. } = *object {
                bases.insert((timeline, BaseId { index, session }));
            }
        }
        bases
    }
}

fn is_of_incomplete_base(object: &Object, complete: &BTreeSet<(TimelineId, BaseId)>) -> bool {
    let Object::Base { timeline, index, session, .. } = *object else { return false };
    !complete.contains(&(timeline, BaseId { index, session }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::SlotSet;
    use crate::transfer::repository::catalog::tests::{SOURCE, catalog, timeline};

    #[test]
    fn clock_that_jumps_makes_nothing_older() {
        const YEAR: u64 = 365 * 86_400_000;
        let times = [1000, 2000, 3000, YEAR + 4000, YEAR + 5000];
        assert_eq!(
            [500, 2500, 4000].map(|keep| count_back(&times, YEAR + 5000, keep)),
            [YEAR + 4500, 1500, 0]
        );
        assert_eq!(count_back(&times, 3000, 500), 2500);
    }

    #[test]
    fn only_whole_chains_expire_and_never_the_last() {
        let mut catalog = catalog([(SOURCE, timeline(0..6, &[(0, SlotSet::all()), (25, SlotSet::all())]))]);
        let first_base = |catalog: &Catalog, cutoff| Needs::of(catalog, cutoff, 600, &[]).bases[&SOURCE];
        assert_eq!([250, 251, u64::MAX].map(|cutoff| first_base(&catalog, cutoff)), [0, 25, 25]);

        // The clock was set back during the second base.
        catalog.timelines.get_mut(&SOURCE).unwrap().bases[1].time = 1;
        assert_eq!(first_base(&catalog, 150), 0);
    }
}
