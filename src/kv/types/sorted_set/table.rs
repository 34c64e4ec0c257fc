//! The rows of a sorted set, and the operations that keep them consistent with each other and with the header.

use super::position::{SCORE_LEN, encode_score, position, score_of};
use super::range::continue_if;
use super::runs::{Run, Runs};
use crate::codec::Blob;
use crate::kv::model::Failure;
use crate::kv::txn::Txn;
use crate::kv::txn::collection::{Collection, HeaderState, Order, Row, check_member, malformed};
use crate::kv::txn::hashed::Hashed;
use crate::store::keys::Space;
use crate::store::record::ValueType;
use std::ops::{Bound, ControlFlow, Range};

/// The rows that map members to scores.
pub(super) const MEMBERS: Hashed = Hashed { space: Space::Index, tag: b"m" };
/// The first byte of the subkeys of the score index.
const INDEX_TAG: &[u8] = b"s";
/// The minimum and maximum number of rows to read per step when counting members.
const COUNT_STEPS: (u64, u64) = (64, 4096);

pub(super) type SortedSet<'k> = Collection<'k, Runs>;

impl HeaderState for Runs {
    const TYPE: ValueType = ValueType::SortedSet;
}

/// A member with its score.
pub(super) struct Member {
    pub(super) name: Blob,
    pub(super) score: f64,
}

impl Member {
    /// Decodes a row of [`MEMBERS`].
    pub(super) fn from_row(txn: &Txn<'_>, row: &Row) -> Result<Member, Failure> {
        Ok(Member { name: MEMBERS.member(row), score: score_of(&row.value(txn)?) })
    }

    fn at(position: &Blob) -> Result<Member, Failure> {
        let name = position.get(SCORE_LEN..).ok_or_else(malformed)?;
        Ok(Member { name: Blob(position.0.slice_ref(name)), score: score_of(position) })
    }
}

fn index_subkey(position: &[u8]) -> Vec<u8> {
    [INDEX_TAG, position].concat()
}

impl SortedSet<'_> {
    pub(super) fn score(&self, txn: &Txn<'_>, name: &[u8]) -> Result<Option<f64>, Failure> {
        txn.budget.charge_work(name.len() as u64)?;
        let row = self.get(txn, Space::Index, &MEMBERS.subkey(name))?;
        row.map(|row| Ok(score_of(&row.value(txn)?))).transpose()
    }

    /// Sets the score of a member. `old` must be its current score.
    pub(super) fn set_score(
        &mut self,
        txn: &mut Txn<'_>,
        name: &[u8],
        old: Option<f64>,
        score: f64,
    ) -> Result<(), Failure> {
        check_member(name)?;
        let (subkey, value) = (MEMBERS.subkey(name), Blob::from(encode_score(score).to_vec()));
        if let Some(old) = old {
            self.remove_from_index(txn, &position(old, name))?;
            self.update(txn, Space::Index, &subkey, SCORE_LEN as u64, value)?;
        } else {
            self.len += 1;
            self.insert(txn, Space::Index, &subkey, value)?;
        }
        let position = position(score, name);
        self.state.add(&position);
        self.insert(txn, Space::Index, &index_subkey(&position), Blob::default())
    }

    /// Adds members that are not in the set.
    pub(super) fn add_members(&mut self, txn: &mut Txn<'_>, members: &[Member]) -> Result<(), Failure> {
        members.iter().try_for_each(|member| self.set_score(txn, &member.name, None, member.score))
    }

    /// Removes a member, which must be in the set with this score.
    pub(super) fn remove_member(
        &mut self,
        txn: &mut Txn<'_>,
        name: &[u8],
        score: f64,
    ) -> Result<(), Failure> {
        self.remove_from_index(txn, &position(score, name))?;
        self.len -= 1;
        self.remove(txn, Space::Index, &MEMBERS.subkey(name), SCORE_LEN as u64)
    }

    fn remove_from_index(&mut self, txn: &mut Txn<'_>, position: &[u8]) -> Result<(), Failure> {
        self.state.remove(position).ok_or_else(malformed)?;
        self.remove(txn, Space::Index, &index_subkey(position), 0)
    }

    /// Tightens the bounds of the runs and stores the header. Use this instead of [`Collection::save`].
    pub(super) fn commit(mut self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        let mut runs = std::mem::take(&mut self.state);
        runs.tighten(|run, last| {
            let (mut found, order) = (None, if last { Order::Descending } else { Order::Ascending });
            self.scan_run(txn, run, run.start()..&run.end(), order, |position| {
                found = Some(position.to_vec());
                Ok(ControlFlow::Break(()))
            })?;
            found.ok_or_else(malformed)
        })?;
        self.state = runs;
        self.save(txn)
    }

    /// Visits the members in a range of positions, except for the first `skip`.
    pub(super) fn walk(
        &self,
        txn: &Txn<'_>,
        positions: Range<&[u8]>,
        order: Order,
        mut skip: u64,
        mut visit: impl FnMut(Member) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        let mut flow = ControlFlow::Continue(());
        for run in self.state.ordered(matches!(order, Order::Descending)) {
            let end = run.end();
            if skip >= run.len && positions.start <= run.start() && positions.end >= &end[..] {
                skip -= run.len;
                continue;
            }
            let within = positions.start.max(run.start())..positions.end.min(&end);
            self.scan_run(txn, run, within, order, |position| {
                match skip {
                    0 => flow = visit(Member::at(&position)?)?,
                    _ => skip -= 1,
                }
                Ok(flow)
            })?;
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Visits the members of `run` in a range of positions within its bounds.
    fn scan_run(
        &self,
        txn: &Txn<'_>,
        run: &Run,
        positions: Range<&[u8]>,
        order: Order,
        mut visit: impl FnMut(Blob) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        if positions.is_empty() {
            return Ok(());
        }
        let [first, last] =
            [run.first(), run.last()].map(|known| known.filter(|known| positions.contains(known)));
        let (from, to) = (index_subkey(positions.start), index_subkey(last.unwrap_or(positions.end)));
        let mut lower = Bound::Included(&from[..]);
        let mut upper = if last.is_some() { Bound::Included(&to[..]) } else { Bound::Excluded(&to[..]) };
        let mut remaining = run.len;
        // A member whose full position is stored in the header can be visited without an iterator. Starting a
        // reverse scan below that member also makes the seek land on a live row, rather than among the deleted rows
        // above it.
        let is_ascending = matches!(order, Order::Ascending);
        if let Some(known) = if is_ascending { first } else { last } {
            txn.charge_rows(1)?;
            remaining = remaining.saturating_sub(1);
            if visit(known.to_vec().into())?.is_break() || remaining == 0 {
                return Ok(());
            }
            if is_ascending {
                lower = Bound::Excluded(&from[..]);
            } else {
                upper = Bound::Excluded(&to[..]);
            }
        }
        self.scan(txn, Space::Index, (lower, upper), order, |row| {
            remaining -= 1;
            let flow = visit(Blob(row.subkey.0.slice(INDEX_TAG.len()..)))?;
            Ok(continue_if(flow.is_continue() && remaining > 0))
        })
    }

    /// Returns the number of members in a range of positions.
    pub(super) fn count_positions(&self, txn: &Txn<'_>, positions: Range<&[u8]>) -> Result<u64, Failure> {
        let mut total = 0;
        for run in self.state.ordered(false) {
            let run_end = run.end();
            let (start, end) = (positions.start.max(run.start()), positions.end.min(&run_end));
            if start >= end {
                continue;
            }
            // Alternates between counting the members inside and outside the range, until one of the counts is
            // complete.
            let mut inside = Tally::new([start..end]);
            let mut outside = Tally::new([run.start()..start, end..&run_end]);
            let mut step = COUNT_STEPS.0;
            total += loop {
                if outside.pending.is_empty() {
                    break run.len.saturating_sub(outside.count);
                }
                self.advance(txn, run, &mut inside, step)?;
                if inside.pending.is_empty() {
                    break inside.count;
                }
                self.advance(txn, run, &mut outside, step)?;
                step = COUNT_STEPS.1.min(2 * step);
            };
        }
        Ok(total.min(self.len))
    }

    /// Counts up to `step` more members of `run`.
    fn advance(&self, txn: &Txn<'_>, run: &Run, tally: &mut Tally, step: u64) -> Result<(), Failure> {
        let Some(range) = tally.pending.pop() else { return Ok(()) };
        let limit = tally.count + step;
        self.scan_run(txn, run, &range.start..&range.end, Order::Ascending, |position| {
            if tally.count == limit {
                tally.pending.push(position.to_vec()..range.end.clone());
                return Ok(ControlFlow::Break(()));
            }
            tally.count += 1;
            Ok(ControlFlow::Continue(()))
        })
    }
}

/// The state of an incremental count of members.
struct Tally {
    /// The positions that have yet to be counted.
    pending: Vec<Range<Vec<u8>>>,
    count: u64,
}

impl Tally {
    fn new<const N: usize>(ranges: [Range<&[u8]>; N]) -> Tally {
        let ranges = ranges.into_iter().filter(|range| !range.is_empty());
        Tally { pending: ranges.map(|range| range.start.to_vec()..range.end.to_vec()).collect(), count: 0 }
    }
}
