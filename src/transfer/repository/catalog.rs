//! What a repository holds, and which of it a moment needs. Only [`Catalog::read`] performs I/O.
//!
//! The state of a group *at* a moment lacks the first entry with that time or a later one, and all entries after it. A chain
//! therefore covers the moments after its base, up to and including the time of its last entry.

use super::format::{self, Base, FORMAT, MANIFEST_NAME, MARKER_PATH, Marker, Segment, TimelineId};
use super::objects::Objects;
use crate::api::SlotSet;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::replay::summarize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Stands for the end of each group's last chain.
pub const LATEST: u64 = u64::MAX;

/// An entry in which a group acquires or releases slots.
#[derive(Debug, Clone)]
struct Handover {
    index: u64,
    /// The earlier of the times on both sides, so that skewed clocks leave no moment without an owner.
    time: u64,
    migration: u64,
    /// The group's slots afterwards.
    slots: SlotSet,
}

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// In log order. An archiver that has been replaced may have added a segment that nothing follows.
    pub segments: Vec<Segment>,
    /// Oldest first.
    bases: Vec<Base>,
    handovers: Vec<Handover>,
    /// The paths of the objects in the directory of each base, by its index.
    base_objects: BTreeMap<u64, Vec<String>>,
    /// The stretches of segments that follow one another.
    runs: Vec<Vec<Segment>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Chain<'a> {
    pub timeline: TimelineId,
    pub base: &'a Base,
    /// The first one holds the entry after the base.
    pub segments: &'a [Segment],
    pub until: u64,
    handovers: &'a [Handover],
}

/// What to restore from one group.
#[derive(Debug)]
pub(super) struct Cut<'a> {
    pub chain: Chain<'a>,
    /// The entries up to this one are needed whatever their time, because they complete a handover.
    pub min_index: u64,
    pub slots: SlotSet,
}

#[derive(Debug, Default)]
pub struct Catalog {
    /// The ID of the cluster, unless nothing has been archived yet.
    pub cluster: Option<String>,
    /// The size of all objects, in bytes.
    pub size: u64,
    /// The objects that are missing or damaged, as far as that shows without reading everything.
    pub problems: Vec<Error>,
    pub(super) timelines: BTreeMap<TimelineId, Timeline>,
}

impl Catalog {
    /// Lists the objects, and reads the manifests and the handovers.
    pub fn read(objects: &Objects) -> Result<Catalog> {
        // A listing can miss an object that is written meanwhile.
        let catalog = Catalog::read_once(objects)?;
        if catalog.problems.is_empty() { Ok(catalog) } else { Catalog::read_once(objects) }
    }

    fn read_once(objects: &Objects) -> Result<Catalog> {
        let mut catalog = Catalog::default();
        let mut has_marker = false;
        objects.list(|path, size| {
            has_marker |= path == MARKER_PATH;
            catalog.add(path, size);
        })?;
        if has_marker || !catalog.timelines.is_empty() {
            let marker: Marker = format::unseal(MARKER_PATH, &objects.get(MARKER_PATH)?)?;
            if marker.format > FORMAT {
                return Err(format::newer_format());
            }
            catalog.cluster = Some(marker.cluster);
        }
        for (id, timeline) in &mut catalog.timelines {
            timeline.read_details(*id, objects, &mut catalog.problems)?;
        }
        catalog.link();
        Ok(catalog)
    }

    fn add(&mut self, path: &str, size: u64) {
        let Some((id, directory, name)) = TimelineId::parse(path) else { return };
        let timeline = self.timelines.entry(id).or_default();
        match directory.strip_prefix("base-").and_then(|index| index.parse().ok()) {
            Some(index) => timeline.base_objects.entry(index).or_default().push(path.to_owned()),
            None => timeline.segments.extend(Segment::parse(name, size)),
        }
        self.size += size;
    }

    fn link(&mut self) {
        let mut times = BTreeMap::new();
        for Handover { migration, time, .. } in
            self.timelines.values().flat_map(|timeline| &timeline.handovers)
        {
            times
                .entry(*migration)
                .and_modify(|earliest| *earliest = u64::min(*earliest, *time))
                .or_insert(*time);
        }
        for (id, timeline) in &mut self.timelines {
            timeline.handovers.iter_mut().for_each(|handover| handover.time = times[&handover.migration]);
            timeline.handovers.sort_by_key(|handover| handover.index);
            timeline.link();
            let mut last = timeline.bases.first().map(|base| base.index);
            for run in &timeline.runs {
                if let Some(last) = last.filter(|last| last + 1 < run[0].first) {
                    let detail = format!(
                        "an object is missing from {id}/log, with the entries {} to {}",
                        last + 1,
                        run[0].first - 1
                    );
                    self.problems.push(Error::new(ErrorCode::Corrupt, detail));
                }
                last = last.map(|last| last.max(run[run.len() - 1].last));
            }
        }
    }

    /// Returns the chains by group, and then oldest first.
    pub(super) fn chains(&self) -> Vec<Chain<'_>> {
        let mut chains = Vec::new();
        for (id, timeline) in &self.timelines {
            for base in &timeline.bases {
                let follows = |run: &&Vec<Segment>| {
                    run[0].first <= base.index + 1 && base.index < run[run.len() - 1].last
                };
                let Some(run) = timeline.runs.iter().find(follows) else { continue };
                let segments = &run[run.partition_point(|segment| segment.last <= base.index)..];
                let until = segments.iter().map(|segment| segment.until).max().unwrap_or(0);
                chains.push(Chain { timeline: *id, base, segments, until, handovers: &timeline.handovers });
            }
        }
        chains.retain(|chain| chain.base.time < chain.until);
        chains
    }

    /// Returns the periods in which all of `slots` can be restored, in Unix milliseconds.
    pub fn periods(&self, slots: &SlotSet) -> Vec<RangeInclusive<u64>> {
        let chains = self.chains();
        let mut bounds = BTreeSet::new();
        for chain in &chains {
            bounds.extend([chain.base.time, chain.until]);
            bounds.extend(chain.handovers.iter().map(|handover| handover.time));
        }
        let mut periods: Vec<RangeInclusive<u64>> = Vec::new();
        for (after, last) in bounds
            .iter()
            .zip(bounds.iter().skip(1))
            .filter(|(_, last)| plan(&chains, **last, slots).is_some())
        {
            let first =
                periods.pop_if(|period| period.end() == after).map_or(after + 1, |period| *period.start());
            periods.push(first..=*last);
        }
        periods
    }

    /// Returns the objects that no moment from `cutoff` on needs, apart from the ends of the `open` timelines. The manifests
    /// come first, separately. No base may be under way.
    pub(super) fn expired(&self, cutoff: u64, open: &[TimelineId]) -> [Vec<String>; 2] {
        // The last restorable moment never expires.
        let cutoff = self.periods(&SlotSet::all()).last().map_or(0, |period| cutoff.min(*period.end()));
        let chains = self.chains();
        let mut paths = Vec::new();
        for (id, timeline) in &self.timelines {
            let is_over = !open.contains(id)
                && cutoff > 0
                && timeline.segments.iter().all(|segment| segment.until < cutoff);
            let oldest = chains.iter().rfind(|chain| chain.timeline == *id && chain.base.time < cutoff);
            let first_needed = if is_over { u64::MAX } else { oldest.map_or(0, |chain| chain.base.index) };
            let is_incomplete =
                |objects: &[String]| !objects.iter().any(|path| path.ends_with(MANIFEST_NAME));
            let bases = timeline
                .base_objects
                .iter()
                .filter(|(index, objects)| **index < first_needed || is_incomplete(objects));
            paths.extend(bases.flat_map(|(_, objects)| objects.clone()));
            paths.extend(
                timeline
                    .segments
                    .iter()
                    .filter(|segment| segment.last <= first_needed)
                    .map(|segment| segment.path(*id)),
            );
        }
        paths.into_iter().partition(|path| path.ends_with(MANIFEST_NAME)).into()
    }
}

impl Timeline {
    /// A damaged object is recorded in `problems`, and then counts as missing.
    fn read_details(&mut self, id: TimelineId, objects: &Objects, problems: &mut Vec<Error>) -> Result<()> {
        let mut tolerate = |result: Result<()>| match result {
            Err(error) if error.code() == ErrorCode::Corrupt => {
                problems.push(error);
                Ok(false)
            }
            result => result.map(|()| true),
        };
        for path in self.base_objects.values().flatten().filter(|path| path.ends_with(MANIFEST_NAME)) {
            tolerate(
                objects
                    .get(path)
                    .and_then(|object| format::unseal(path, &object))
                    .map(|base| self.bases.push(base)),
            )?;
        }
        for segment in std::mem::take(&mut self.segments) {
            if !segment.has_handover || tolerate(self.read_handovers(id, &segment, objects))? {
                self.segments.push(segment);
            }
        }
        Ok(())
    }

    fn read_handovers(&mut self, id: TimelineId, segment: &Segment, objects: &Objects) -> Result<()> {
        for (index, payload) in
            (segment.first..).zip(segment.decode(id, &objects.get(&segment.path(id))?)?.entries)
        {
            let summary = summarize(&payload)?;
            if let Some((time, (migration, slots))) = summary.time.zip(summary.handover) {
                self.handovers.push(Handover { index, time, migration, slots });
            }
        }
        Ok(())
    }

    /// Follows the hashes back from the last segment.
    fn link(&mut self) {
        self.segments.sort_by_key(|segment| segment.last);
        let mut rest = &self.segments[..];
        while let Some(mut segment) = rest.last() {
            let mut run = Vec::new();
            loop {
                run.push(*segment);
                rest = &rest[..rest.partition_point(|earlier| earlier.last < segment.first)];
                let mut adjacent = rest.iter().rev().take_while(|earlier| earlier.last + 1 == segment.first);
                let Some(previous) = adjacent.find(|earlier| earlier.hash == segment.previous) else { break };
                segment = previous;
            }
            run.reverse();
            self.runs.insert(0, run);
        }
    }
}

/// Returns what restores `wanted` at `time`, or `None` if some slot has no owner then.
pub(super) fn plan<'a>(chains: &[Chain<'a>], time: u64, wanted: &SlotSet) -> Option<Vec<Cut<'a>>> {
    let covering =
        chains.iter().filter(|chain| time == LATEST || chain.base.time < time && time <= chain.until);
    let newest: BTreeMap<u32, &Chain<'a>> = covering.map(|chain| (chain.timeline.group, chain)).collect();
    let mut cuts = Vec::new();
    // Since when each of the cuts has had which slots.
    let mut claims = Vec::new();
    for chain in newest.into_values() {
        let last = chain.segments.last()?.last;
        let is_included = |handover: &&Handover| {
            handover.time < time && (chain.base.index + 1..=last).contains(&handover.index)
        };
        let mut owned = vec![(chain.base.time, chain.base.slots.clone())];
        let mut min_index = chain.base.index;
        for handover in chain.handovers.iter().filter(is_included) {
            let acquired =
                owned.iter().fold(handover.slots.clone(), |slots, (_, earlier)| slots.difference(earlier));
            owned.iter_mut().for_each(|(_, slots)| *slots = intersection(slots, &handover.slots));
            owned.push((handover.time, acquired));
            min_index = handover.index;
        }
        claims.extend(owned.into_iter().map(|(since, slots)| (since, cuts.len(), slots)));
        cuts.push(Cut { chain: *chain, min_index, slots: SlotSet::default() });
    }
    // The source of a migration releases its slots only after the target has acquired them.
    claims.sort_by_key(|(since, ..)| std::cmp::Reverse(*since));
    let mut missing = wanted.clone();
    for (_, number, slots) in claims {
        cuts[number].slots = cuts[number].slots.union(&intersection(&slots, &missing));
        missing = missing.difference(&slots);
    }
    cuts.retain(|cut| !cut.slots.is_empty());
    missing.is_empty().then_some(cuts)
}

fn intersection(left: &SlotSet, right: &SlotSet) -> SlotSet {
    left.difference(&left.difference(right))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::SlotSpan;

    const SOURCE: TimelineId = TimelineId { group: 0, number: 1 };
    const TARGET: TimelineId = TimelineId { group: 1, number: 1 };

    /// Entry `n` has the time `10 * n`, and a segment has ten entries.
    fn timeline(segments: impl IntoIterator<Item = u64>, bases: &[(u64, SlotSet)]) -> Timeline {
        let segment = |number: u64| Segment {
            first: 10 * number + 1,
            last: 10 * number + 10,
            until: 100 * number + 100,
            previous: number,
            hash: number + 1,
            has_handover: false,
            size: 1,
        };
        let base = |(index, slots): &(u64, SlotSet)| Base {
            index: *index,
            time: 10 * index,
            slots: slots.clone(),
            ..Base::default()
        };
        Timeline {
            segments: segments.into_iter().map(segment).collect(),
            bases: bases.iter().map(base).collect(),
            base_objects: bases
                .iter()
                .map(|(index, _)| (*index, vec![format!("{index}/{MANIFEST_NAME}")]))
                .collect(),
            ..Timeline::default()
        }
    }

    fn catalog(timelines: impl Into<BTreeMap<TimelineId, Timeline>>) -> Catalog {
        let mut catalog = Catalog { timelines: timelines.into(), ..Catalog::default() };
        catalog.link();
        catalog
    }

    #[test]
    fn missing_segment_ends_a_chain_and_a_stray_one_does_not() {
        let mut timeline = timeline([0, 1, 3, 4, 5], &[(5, SlotSet::all()), (45, SlotSet::all())]);
        timeline.segments.push(Segment { last: 55, hash: 99, ..timeline.segments[4] });
        timeline.segments.push(Segment { hash: 98, ..timeline.segments[3] });
        let catalog = catalog([(SOURCE, timeline)]);
        assert_eq!(catalog.periods(&SlotSet::all()), [51..=200, 451..=600]);
        assert_eq!(catalog.problems.len(), 1);
    }

    #[test]
    fn slots_have_one_owner_at_every_moment_of_a_handover() {
        let moved = SlotSet::from_spans([SlotSpan { first: 0, last: 9 }]);
        let kept = SlotSet::all().difference(&moved);
        // The source's clock is behind, ahead, or its last entries were never archived.
        for released in [Some(240), Some(260), None] {
            let mut source = timeline(0..5, &[(0, SlotSet::all())]);
            let mut target = timeline(1..5, &[(12, SlotSet::default())]);
            source.handovers.extend(released.map(|time| Handover {
                index: time / 10,
                time,
                migration: 1,
                slots: kept.clone(),
            }));
            target.handovers.push(Handover { index: 25, time: 250, migration: 1, slots: moved.clone() });
            let catalog = catalog([(SOURCE, source), (TARGET, target)]);
            assert_eq!(catalog.periods(&SlotSet::all()), [1..=500]);
            let owner = |time| {
                plan(&catalog.chains(), time, &moved).map(|cuts| (cuts[0].chain.timeline, cuts[0].min_index))
            };
            let handover = released.unwrap_or(250).min(250);
            assert_eq!(owner(handover), Some((SOURCE, 0)));
            assert_eq!([owner(handover + 1), owner(LATEST)], [Some((TARGET, 25)); 2]);
        }
    }

    #[test]
    fn only_whole_chains_expire_and_never_the_last() {
        let catalog = catalog([(SOURCE, timeline(0..6, &[(0, SlotSet::all()), (25, SlotSet::all())]))]);
        let counts = |cutoff| catalog.expired(cutoff, &[]).map(|paths| paths.len());
        assert_eq!([counts(250), counts(251), counts(u64::MAX)], [[0, 0], [1, 2], [1, 2]]);
    }
}
