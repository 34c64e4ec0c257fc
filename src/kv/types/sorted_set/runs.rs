//! A summary of where the live rows of the score index are.
//!
//! LevelDB iterators step over deleted rows until a compaction drops them. A sorted set that is used as a queue
//! leaves millions of deleted rows beyond its ends, and also between its active part and any long-lived members,
//! such as a job that is stuck or has a lower priority. The header therefore divides the index into a few *runs*,
//! each with tight bounds and a count. Scans seek to each run, and never enter the gaps between them.
//!
//! A member that is added in a gap starts a new run. If there are then too many runs, the two runs around the gap
//! that is likely to contain the fewest deleted rows are merged. The choice of gap affects only performance, not
//! correctness.

use super::position::{SCORE_LEN, score_of, successor};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

const MAX_RUNS: usize = 4;
/// Bounds are truncated to this length, because every write stores the header.
const MAX_BOUND_LEN: usize = SCORE_LEN + 48;

fn truncate(position: &[u8]) -> &[u8] {
    &position[..position.len().min(MAX_BOUND_LEN)]
}

/// A sequence of consecutive members in the score index.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Run {
    /// The truncated position of the first member.
    low: Vec<u8>,
    /// The truncated position of the last member.
    high: Vec<u8>,
    /// The number of members. At least 1.
    pub(super) len: u64,
    /// Whether members may have been removed from the gap below this run.
    removals_below: bool,
    /// Whether the first and the last member may have been removed, so that the bounds are no longer tight.
    #[serde(skip)]
    inexact: (bool, bool),
}

impl Run {
    /// Returns the inclusive lower bound of the run's positions.
    pub(super) fn start(&self) -> &[u8] {
        &self.low
    }

    /// Returns the exclusive upper bound of the run's positions.
    pub(super) fn end(&self) -> Vec<u8> {
        if self.high.len() < MAX_BOUND_LEN { [&self.high[..], &[0]].concat() } else { successor(&self.high) }
    }

    /// Returns the position of the first member, or `None` if the stored bound may be truncated or out of date.
    pub(super) fn first(&self) -> Option<&[u8]> {
        (self.low.len() < MAX_BOUND_LEN && !self.inexact.0).then_some(&self.low)
    }

    /// Returns the position of the last member, or `None` if the stored bound may be truncated or out of date.
    pub(super) fn last(&self) -> Option<&[u8]> {
        (self.high.len() < MAX_BOUND_LEN && !self.inexact.1).then_some(&self.high)
    }

    /// Restores tight bounds after removals. `find(run, last)` returns the position of the run's first or
    /// last member.
    fn tighten<E>(&mut self, find: &mut impl FnMut(&Run, bool) -> Result<Vec<u8>, E>) -> Result<(), E> {
        if self.inexact.0 {
            let is_known = self.len == 1 && !self.inexact.1;
            self.low = if is_known { self.high.clone() } else { truncate(&find(self, false)?).to_vec() };
            self.inexact.0 = false;
        }
        if self.inexact.1 {
            self.high = if self.len == 1 { self.low.clone() } else { truncate(&find(self, true)?).to_vec() };
            self.inexact.1 = false;
        }
        Ok(())
    }
}

/// Disjoint runs that cover all members, in ascending order.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Runs {
    runs: Vec<Run>,
    /// Whether members may have been removed from the gap above the last run.
    removals_above: bool,
}

impl Runs {
    /// Returns the runs in ascending order, or in descending order if `reverse` is set.
    pub(super) fn ordered(&self, reverse: bool) -> SmallVec<[&Run; MAX_RUNS]> {
        if reverse { self.runs.iter().rev().collect() } else { self.runs.iter().collect() }
    }

    /// Returns the score that all members share, or `None` if their scores differ.
    pub(super) fn common_score(&self) -> Option<f64> {
        let lowest = score_of(&self.runs.first()?.low);
        (lowest == score_of(&self.runs.last()?.high)).then_some(lowest)
    }

    /// Records a new member.
    pub(super) fn add(&mut self, position: &[u8]) {
        let bound = truncate(position);
        match self.locate(bound) {
            Ok(index) => self.runs[index].len += 1,
            Err(index) => {
                let (low, high, removals_below) =
                    (bound.to_vec(), bound.to_vec(), *self.removals_in_gap(index));
                self.runs.insert(index, Run { low, high, len: 1, removals_below, inexact: (false, false) });
                if self.runs.len() > MAX_RUNS {
                    self.close_gap();
                }
            }
        }
    }

    /// Records the removal of a member. Returns `None` if no run covers it.
    pub(super) fn remove(&mut self, position: &[u8]) -> Option<()> {
        let bound = truncate(position);
        let index = self.locate(bound).ok()?;
        let run = &mut self.runs[index];
        run.len = run.len.checked_sub(1)?;
        if run.len == 0 {
            self.runs.remove(index);
            *self.removals_in_gap(index) = true;
            return Some(());
        }
        let (was_first, was_last) = (run.low == bound, run.high == bound);
        run.inexact = (run.inexact.0 || was_first, run.inexact.1 || was_last);
        *self.removals_in_gap(index) |= was_first;
        *self.removals_in_gap(index + 1) |= was_last;
        Some(())
    }

    /// Calls [`Run::tighten`] for each run. This must be called before the header is stored.
    pub(super) fn tighten<E>(
        &mut self,
        mut find: impl FnMut(&Run, bool) -> Result<Vec<u8>, E>,
    ) -> Result<(), E> {
        self.runs.iter_mut().try_for_each(|run| run.tighten(&mut find))
    }

    /// Returns `Ok` with the index of the run that contains `bound`, or `Err` with the index of the gap that
    /// contains it. Gap `i` is below run `i`.
    fn locate(&self, bound: &[u8]) -> Result<usize, usize> {
        let index = self.runs.partition_point(|run| &run.high[..] < bound);
        if self.runs.get(index).is_some_and(|run| &run.low[..] <= bound) { Ok(index) } else { Err(index) }
    }

    fn removals_in_gap(&mut self, index: usize) -> &mut bool {
        self.runs.get_mut(index).map_or(&mut self.removals_above, |run| &mut run.removals_below)
    }

    /// Merges the two runs around the narrowest gap, preferring gaps without removals.
    fn close_gap(&mut self) {
        let cost = |index: &usize| {
            let (below, above) = (&self.runs[index - 1].high, &self.runs[*index].low);
            // Non-negative floats sort in the same order as their bit patterns. Ties between equal scores are
            // broken by member name.
            let (from, to) = (score_of(below), score_of(above));
            let width = if from == to { 0 } else { (to - from).to_bits() };
            let shared = below.iter().zip(above).take_while(|(left, right)| left == right).count();
            (self.runs[*index].removals_below, width, MAX_BOUND_LEN - shared)
        };
        if let Some(index) = (1..self.runs.len()).min_by_key(cost) {
            let above = self.runs.remove(index);
            let below = &mut self.runs[index - 1];
            (below.high, below.len, below.inexact.1) = (above.high, below.len + above.len, above.inexact.1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::types::sorted_set::position::position;
    use std::collections::BTreeSet;

    /// An index that keeps its deleted rows, and counts how many of them are stepped over.
    #[derive(Default)]
    struct Model {
        runs: Runs,
        live: BTreeSet<Vec<u8>>,
        deleted: BTreeSet<Vec<u8>>,
        skipped: usize,
    }

    impl Model {
        /// Adds a member, or removes it if it exists.
        fn toggle(&mut self, score: f64, member: &[u8]) {
            let position = position(score, member);
            if self.live.remove(&position) {
                self.runs.remove(&position).unwrap();
                self.deleted.insert(position);
            } else {
                self.runs.add(&position);
                self.deleted.remove(&position);
                self.live.insert(position);
            }
            let find = |run: &Run, last: bool| {
                let mut members = self.live.range(run.low.clone()..run.end());
                let found = if last { members.next_back() } else { members.next() }.unwrap().clone();
                let passed = if last { found.clone()..run.end() } else { run.low.clone()..found.clone() };
                self.skipped += self.deleted.range(passed).count();
                Ok::<_, ()>(found)
            };
            self.runs.tighten(find).unwrap();
        }
    }

    #[test]
    fn runs_cover_all_members_with_tight_bounds() {
        let (mut model, mut random) = (Model::default(), 1u64);
        for _ in 0..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let score = [f64::NEG_INFINITY, -1.0, 0.0, 2.5, f64::INFINITY][(random >> 33) as usize % 5];
            model.toggle(score, &vec![0xff; [0, 1, 47, 48, 49, 60][(random >> 43) as usize % 6]]);
            let mut members = model.live.iter();
            for run in model.runs.ordered(false) {
                let covered: Vec<_> = members.by_ref().take(run.len as usize).collect();
                assert!(model.live.range(run.low.clone()..run.end()).eq(covered.iter().copied()));
                assert_eq!(run.low, truncate(covered[0]));
                assert_eq!(run.high, truncate(covered[run.len as usize - 1]));
            }
            assert_eq!(members.next(), None);
        }
    }

    #[test]
    fn churn_next_to_permanent_members_skips_each_deleted_row_about_once() {
        for (start, step) in [(1e9, 1.0), (-1.0, -1.0), (500.0, 0.001)] {
            let mut model = Model::default();
            (0..10).for_each(|index| model.toggle(f64::from(index) * 1e8, b"permanent"));
            for round in 0..1000 {
                // Adds ten members and removes them again.
                let scores = (0..10).map(|index| start + step * f64::from(round * 10 + index));
                scores.clone().chain(scores).for_each(|score| model.toggle(score, b"job"));
            }
            assert!(model.skipped < 30_000, "{start}: {}", model.skipped);
        }
    }
}
