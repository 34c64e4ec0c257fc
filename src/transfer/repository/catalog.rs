//! What one branch of a repository holds, and which of it a moment needs. Only the methods that take
//! [`Objects`] perform I/O.
//!
//! The state of a group *at* a moment is the one before the entry with which its clock [reaches](crossing)
//! that time. A chain therefore covers the moments after its base, up to and including the time of its last
//! entry.

use super::format::{self, Base, Segment, TimelineId};
use super::objects::{Objects, damaged};
use super::revocations::{as_restored, is_revoked};
use super::settings::{self, Record};
use crate::api::SlotSet;
use crate::cluster::topology::{DatabaseToken, SavedDatabases};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::history::replay::summarize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Stands for the end of each group's last chain.
pub const LATEST: u64 = u64::MAX;
/// While a clock runs normally, the segments of a busy group are closer than this, in milliseconds.
pub(super) const MAX_CLOCK_STEP_MS: u64 = 5000;

/// The sizes of the parts of a base by their numbers, and that of its manifest under `None`.
type BaseObjects = BTreeMap<Option<usize>, u64>;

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

/// Identifies a base within its timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BaseId {
    /// The last entry that the base includes.
    pub index: u64,
    /// The session that wrote the base.
    pub session: u32,
}

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// In log order. An archiver that has been replaced may have added a segment that nothing follows.
    pub segments: Vec<Segment>,
    /// Oldest first.
    pub bases: Vec<Base>,
    handovers: Vec<Handover>,
    /// The last entry that has been archived, even if its segment is damaged.
    last: u64,
    /// The objects of each base, oldest first.
    pub base_objects: BTreeMap<BaseId, BaseObjects>,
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

impl Chain<'_> {
    /// Returns the index of its last entry.
    pub fn last(&self) -> u64 {
        self.segments.last().map_or(self.base.index, |segment| segment.last)
    }

    /// Returns whether the group may have had any of `slots` in it.
    pub fn may_hold(&self, slots: &SlotSet) -> bool {
        self.base.slots.overlaps(slots)
            || self.handovers.iter().any(|handover| handover.slots.overlaps(slots))
    }

    /// Calls [`crossing`] for its segments.
    pub fn crossing(&self, time: u64) -> Option<Crossing> {
        crossing(self.base.time, self.segments.iter().map(|segment| segment.until), time)
    }
}

/// Where a clock reaches a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crossing {
    /// How far it advances there, or [`MAX_CLOCK_STEP_MS`] if that is more.
    pub step: u64,
    pub position: usize,
    /// The reading before.
    pub previous: u64,
}

/// Finds the reading of a clock that reaches `time`. Readings of 0 are skipped.
///
/// A clock that was wrong for a while passes a time twice: once as it runs, and once in a jump. Only the
/// first kind is the real moment. Among equals, the earliest is the safest for undoing a mistake.
pub(super) fn crossing(mut start: u64, readings: impl Iterator<Item = u64>, time: u64) -> Option<Crossing> {
    let crossings = readings.enumerate().filter(|(_, at)| *at > 0).filter_map(|(position, at)| {
        let previous = std::mem::replace(&mut start, at);
        let reaches = previous < time && time <= at;
        reaches.then(|| Crossing { step: MAX_CLOCK_STEP_MS.max(at - previous), position, previous })
    });
    crossings.min()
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
    /// The repository, for messages.
    pub(super) location: String,
    /// The ID of the cluster, unless its record has been lost.
    pub cluster: Option<String>,
    /// The ID of the branch, which is that of its last session.
    pub branch: u32,
    /// Whether that ID was given or must be, and whether a later session has taken over from it.
    pub(super) is_chosen: bool,
    pub(super) is_continued: bool,
    /// The branch that the cluster was restored from.
    pub restored_from: Option<u32>,
    /// How far back moments stay restorable, or 0 if that is unknown.
    pub keep_ms: u64,
    /// The size of all objects, in bytes.
    pub size: u64,
    /// The objects that are missing or damaged, as far as that shows without reading everything.
    pub problems: Vec<Error>,
    pub(super) timelines: BTreeMap<TimelineId, Timeline>,
    /// The settings of the databases, oldest first.
    pub(super) records: Vec<Record>,
    /// The records of all branches, by the ID of their cluster.
    pub(super) all_records: BTreeMap<String, BTreeSet<Record>>,
}

impl Catalog {
    /// Reads the settings of the databases at `time`, in Unix milliseconds.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if they are missing or damaged.
    pub fn read_settings(&self, objects: &Objects, time: u64) -> Result<SavedDatabases> {
        settings::read_at(&self.records, time, objects)
    }

    /// Removes the tokens from `saved`, the settings at `time`, that any cluster of the repository has
    /// revoked since, and returns them. A damaged record is reported and skipped, because the next one knows
    /// as much.
    ///
    /// # Errors
    ///
    /// Fails if the repository cannot be reached.
    pub fn remove_revoked(
        &self,
        objects: &Objects,
        time: u64,
        saved: &mut SavedDatabases,
        report: &dyn Fn(&str),
    ) -> Result<Vec<DatabaseToken>> {
        let mut revoked = Vec::new();
        let Some(base) = self.records.get(settings::position_at(&self.records, time)) else {
            return Ok(revoked);
        };
        for records in self.all_records.values() {
            let records: Vec<Record> = records.iter().copied().collect();
            let mut history = Vec::new();
            let since = &records[settings::position_at(&records, base.time)..];
            for record in since.iter().take_while(|_| !saved.tokens.is_empty()) {
                match record.read(objects) {
                    Err(error) if error.code() == ErrorCode::Corrupt => {
                        report(&format!(
                            "warning: a revocation of a token may be unknown: {}",
                            error.detail()
                        ));
                    }
                    read => history.push(read?),
                }
            }
            if let Some(first) = history.first().take_if(|_| since[0].time > base.time) {
                history.insert(0, as_restored(first, saved));
            }
            revoked.extend(saved.tokens.extract_if(.., |token| is_revoked(token, &history)));
        }
        Ok(revoked)
    }

    /// Returns the databases that were dropped during a pause of the archiver that includes `time`. Nothing
    /// records when, so the settings of that moment, `saved`, may describe an earlier owner of their keys.
    pub fn dropped_unseen(&self, objects: &Objects, time: u64, saved: &SavedDatabases) -> Result<Vec<u8>> {
        let [record, next, ..] = &self.records[settings::position_at(&self.records, time)..] else {
            return Ok(Vec::new());
        };
        let mut segments = self.timelines.values().flat_map(|timeline| &timeline.segments);
        if segments.any(|segment| segment.session == record.session && segment.until >= time) {
            return Ok(Vec::new());
        }
        let mut generations = match next.read(objects) {
            Err(error) if error.code() == ErrorCode::Corrupt => return Ok(Vec::new()),
            later => later?.generations,
        };
        generations.retain(|number, generation| saved.generations.get(number) != Some(&*generation));
        Ok(generations.into_keys().collect())
    }

    /// Reads the manifests and the handovers, after the names of all objects have been added.
    pub(super) fn read_details(&mut self, objects: &Objects) -> Result<()> {
        self.records.sort();
        for (id, timeline) in &mut self.timelines {
            timeline.set_aside_premature();
            timeline.read_details(*id, objects, &mut self.problems)?;
        }
        self.link();
        Ok(())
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
            // Objects that have expired may remain in part, because another branch needs them.
            let end = timeline.segments.last().map_or(0, |segment| segment.until);
            let is_old = |base: &&Base| self.keep_ms > 0 && base.time.saturating_add(self.keep_ms) < end;
            let mut last =
                timeline.bases.iter().rfind(is_old).or(timeline.bases.first()).map(|base| base.index);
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
            // After a loss, the state that includes the very last entry needs a moment too.
            let precedes_loss = self
                .timelines
                .keys()
                .any(|later| later.group == id.group && later > id && later.cause.loses_writes());
            for base in &timeline.bases {
                let follows = |run: &&Vec<Segment>| {
                    run[0].first <= base.index + 1 && base.index < run[run.len() - 1].last
                };
                let Some(run) = timeline.runs.iter().find(follows) else { continue };
                let segments = &run[run.partition_point(|segment| segment.last <= base.index)..];
                let until = segments
                    .iter()
                    .map(|segment| segment.until)
                    .rfind(|until| *until > 0)
                    .unwrap_or(base.time);
                let until = until + u64::from(precedes_loss);
                chains.push(Chain { timeline: *id, base, segments, until, handovers: &timeline.handovers });
            }
        }
        chains
    }

    /// Returns whether the repository has nothing of the group that comes after `chain`.
    pub(super) fn ends_with(&self, chain: &Chain<'_>) -> bool {
        let last = self
            .timelines
            .iter()
            .rfind(|(id, timeline)| id.group == chain.timeline.group && timeline.last > 0);
        last.is_some_and(|(id, timeline)| *id == chain.timeline && timeline.last == chain.last())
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

    /// Returns the last moment at which all slots can be restored, or 0.
    pub(super) fn last_moment(&self) -> u64 {
        self.periods(&SlotSet::all()).last().map_or(0, |period| *period.end())
    }
}

impl Timeline {
    /// Uploads finish in any order, so a hole at the end is damage only if some segment says that it had been filled.
    fn set_aside_premature(&mut self) {
        self.segments.sort_by_key(|segment| segment.last);
        let settled = self.segments.iter().map(Segment::settled).max().unwrap_or(0);
        // The segments before it may have expired.
        let oldest_base = self.base_objects.keys().next().map_or(0, |base| base.index);
        while let Some((last, earlier)) = self.segments.split_last() {
            let start = last.settled().max(oldest_base);
            let mut first = last;
            for segment in earlier.iter().rev().take_while(|segment| segment.last > start) {
                if segment.last + 1 == first.first && segment.hash == first.previous {
                    first = segment;
                }
            }
            if first.first <= start.saturating_add(1) {
                break;
            }
            self.segments.pop();
        }
        self.last = settled.max(self.segments.last().map_or(0, |segment| segment.last));
    }

    /// A damaged object is recorded in `problems`, and then counts as missing.
    fn read_details(&mut self, id: TimelineId, objects: &Objects, problems: &mut Vec<Error>) -> Result<()> {
        for (base, listed) in &self.base_objects {
            let has_manifest = listed.contains_key(&None);
            if has_manifest {
                let path = id.base_path(base.index, base.session, None);
                self.bases.extend(unless_corrupt(read_base(id, &path, listed, objects), problems)?);
            }
        }
        for segment in std::mem::take(&mut self.segments) {
            if !segment.has_handover
                || unless_corrupt(self.read_handovers(id, &segment, objects), problems)?.is_some()
            {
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

/// Reads the manifest at `path`, and checks that its parts are `listed` with their sizes.
fn read_base(id: TimelineId, path: &str, listed: &BaseObjects, objects: &Objects) -> Result<Base> {
    let base: Base = format::unseal(path, &objects.get(path)?)?;
    for (number, part) in base.parts.iter().enumerate() {
        let path = id.part_path(&base, number);
        match listed.get(&Some(number)) {
            None => return Err(damaged(&path, "is missing")),
            Some(size) if *size != part.size => return Err(damaged(&path, "has the wrong size")),
            Some(_) => {}
        }
    }
    Ok(base)
}

/// Returns what restores `wanted` at `time`, or `None` if some slot has no owner then. Of a group's chains
/// that cover the time, the last is used.
pub(super) fn plan<'a>(chains: &[Chain<'a>], time: u64, wanted: &SlotSet) -> Option<Vec<Cut<'a>>> {
    let (cuts, missing) = assign(chains, time, wanted);
    missing.is_empty().then_some(cuts)
}

/// Returns what restores as much of `wanted` as possible at `time`, and the slots that have no owner then.
pub(super) fn assign<'a>(chains: &[Chain<'a>], time: u64, wanted: &SlotSet) -> (Vec<Cut<'a>>, SlotSet) {
    let covering =
        chains.iter().filter(|chain| time == LATEST || chain.base.time < time && time <= chain.until);
    let newest: BTreeMap<u32, &Chain<'a>> = covering.map(|chain| (chain.timeline.group, chain)).collect();
    let mut cuts = Vec::new();
    let mut claims: Vec<Claim> = Vec::new();
    // Replay the handovers of each group up to `time`, to learn since when it has had which slots.
    for chain in newest.into_values() {
        let cut = cuts.len();
        let entries = chain.base.index + 1..=chain.last();
        let mut own = vec![Claim { cut, since: chain.base.time, slots: chain.base.slots.clone() }];
        let mut min_index = chain.base.index;
        for handover in chain.handovers {
            if handover.time >= time || !entries.contains(&handover.index) {
                continue;
            }
            let mut acquired = handover.slots.clone();
            for claim in &mut own {
                acquired = acquired.difference(&claim.slots);
                claim.slots = claim.slots.intersection(&handover.slots);
            }
            own.push(Claim { cut, since: handover.time, slots: acquired });
            min_index = handover.index;
        }
        claims.append(&mut own);
        cuts.push(Cut { chain: *chain, min_index, slots: SlotSet::default() });
    }

    // The latest claim wins, because the source of a migration releases its slots only after the target has
    // acquired them.
    claims.sort_by_key(|claim| std::cmp::Reverse(claim.since));
    let mut missing = wanted.clone();
    for claim in claims {
        let cut = &mut cuts[claim.cut];
        cut.slots = cut.slots.union(&claim.slots.intersection(&missing));
        missing = missing.difference(&claim.slots);
    }
    cuts.retain(|cut| !cut.slots.is_empty());
    (cuts, missing)
}

/// Slots that a group has owned since some time.
struct Claim {
    /// The position of the group's [`Cut`].
    cut: usize,
    since: u64,
    slots: SlotSet,
}

/// Moves the error of a damaged object to `problems`, and returns `None` for it.
fn unless_corrupt<T>(result: Result<T>, problems: &mut Vec<Error>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code() == ErrorCode::Corrupt => {
            problems.push(error);
            Ok(None)
        }
        result => result.map(Some),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::api::SlotSpan;
    use crate::transfer::repository::format::Cause;

    pub(in super::super) const SOURCE: TimelineId = TimelineId { group: 0, number: 1, cause: Cause::Start };
    const TARGET: TimelineId = TimelineId { group: 1, number: 1, cause: Cause::Start };

    /// Entry `n` has the time `10 * n`, and a segment has ten entries.
    pub(in super::super) fn timeline(
        segments: impl IntoIterator<Item = u64>,
        bases: &[(u64, SlotSet)],
    ) -> Timeline {
        let segment = |number: u64| Segment {
            first: 10 * number + 1,
            last: 10 * number + 10,
            until: 100 * number + 100,
            previous: number,
            hash: number + 1,
            session: 0,
            pending: 0,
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
            ..Timeline::default()
        }
    }

    pub(in super::super) fn catalog(timelines: impl Into<BTreeMap<TimelineId, Timeline>>) -> Catalog {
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
    fn hole_at_the_end_is_damage_only_if_its_upload_had_finished() {
        // The entries 21 to 30 are missing.
        for (pending, is_whole) in [([10, 20], true), ([20, 30], true), ([10, 10], false), ([0, 0], false)] {
            let mut timeline = timeline([0, 1, 3, 4], &[(5, SlotSet::all())]);
            timeline.segments[2].pending = pending[0];
            timeline.segments[3].pending = pending[1];
            timeline.set_aside_premature();
            let catalog = catalog([(SOURCE, timeline)]);
            assert_eq!(catalog.periods(&SlotSet::all()), [RangeInclusive::new(51, 200)]);
            assert_eq!(catalog.ends_with(&catalog.chains()[0]), is_whole);
            assert_eq!(catalog.problems.is_empty(), is_whole);
        }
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
            assert_eq!(catalog.periods(&SlotSet::all()), [RangeInclusive::new(1, 500)]);
            let owner = |time| {
                plan(&catalog.chains(), time, &moved).map(|cuts| (cuts[0].chain.timeline, cuts[0].min_index))
            };
            let handover = released.unwrap_or(250).min(250);
            assert_eq!(owner(handover), Some((SOURCE, 0)));
            assert_eq!([owner(handover + 1), owner(LATEST)], [Some((TARGET, 25)); 2]);
        }
    }

    #[test]
    fn clock_that_was_wrong_for_a_while_spoils_no_other_moment() {
        let real = |position: usize| 1_000_000 + 2000 * position as u64;
        for error in [-900_000, -20_000, 20_000, 900_000] {
            let wrong = 40..43;
            let reading = |position| {
                real(position).saturating_add_signed(if wrong.contains(&position) { error } else { 0 })
            };
            // The moments that the wrong clock really showed are ambiguous.
            let is_clear = |position: &usize| {
                !(40..=43).contains(position) && !(reading(40)..=reading(42)).contains(&real(*position))
            };
            for position in (1..100).filter(is_clear) {
                let found = crossing(real(0), (0..100).map(reading), real(position)).unwrap();
                assert_eq!(found.position, position, "{error}");
            }
        }
    }
}
