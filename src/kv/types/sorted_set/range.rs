//! Selecting members by rank, score or name.

use super::position::{END, encode_score, position, successor};
use super::table::{Member, SortedSet};
use crate::codec::Blob;
use crate::kv::model::Failure;
use crate::kv::txn::Txn;
use crate::kv::txn::collection::Order;
use crate::kv::types::list::{check_range_len, index_range};
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, Range};

/// A bound of a range of scores.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ScoreBound {
    pub score: f64,
    /// Whether the score itself is outside the range.
    pub exclusive: bool,
}

/// A bound of a range of member names.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LexBound {
    /// Below all members (`-`).
    Lowest,
    /// Above all members (`+`).
    Highest,
    /// `[member`
    Included(Blob),
    /// `(member`
    Excluded(Blob),
}

impl LexBound {
    /// Converts the bound to an inclusive lower bound, or to an exclusive upper bound if `is_upper` is set. Returns
    /// `None` for a bound above all members.
    fn half_open(&self, is_upper: bool) -> Option<Vec<u8>> {
        match (self, is_upper) {
            (Self::Lowest, _) => Some(Vec::new()),
            (Self::Highest, _) => None,
            (Self::Included(member), false) | (Self::Excluded(member), true) => Some(member.to_vec()),
            (Self::Included(member) | Self::Excluded(member), _) => Some([&member[..], &[0]].concat()),
        }
    }
}

/// A range of members, from its lower to its upper bound.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Interval {
    /// An inclusive range of ranks, counted in the query's direction. Negative ranks count from the end.
    Rank(i64, i64),
    /// A range of scores.
    Score(ScoreBound, ScoreBound),
    /// A range of member names. This requires scanning the whole set unless all members have the same score.
    Lex(LexBound, LexBound),
}

/// The members that a range command returns.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RangeQuery {
    pub interval: Interval,
    /// Whether to start with the highest member.
    pub reverse: bool,
    /// The number of members to skip. Ignored for ranks.
    pub offset: u64,
    /// The maximum number of members. Ignored for ranks.
    pub limit: u64,
}

impl RangeQuery {
    /// Selects all of `interval`, in ascending order.
    pub fn new(interval: Interval) -> RangeQuery {
        RangeQuery { interval, reverse: false, offset: 0, limit: u64::MAX }
    }
}

/// An [`Interval`] that has been resolved against the score index of a particular set.
enum Selection {
    Ranks(Range<u64>),
    Positions(Range<Vec<u8>>),
    /// The members in a range of names with an optional upper bound, regardless of their scores.
    Names(Vec<u8>, Option<Vec<u8>>),
}

impl SortedSet<'_> {
    fn resolve(&self, interval: &Interval) -> Selection {
        match interval {
            Interval::Rank(start, stop) => Selection::Ranks(index_range(*start, *stop, self.len)),
            Interval::Score(min, max) => {
                let bound = |score, after| {
                    if after { successor(&encode_score(score)) } else { encode_score(score).to_vec() }
                };
                Selection::Positions(bound(min.score, min.exclusive)..bound(max.score, !max.exclusive))
            }
            Interval::Lex(min, max) => {
                match (min.half_open(false), max.half_open(true), self.state.common_score()) {
                    (None, ..) => Selection::Ranks(0..0),
                    (Some(min), None, _) if min.is_empty() => Selection::Positions(Vec::new()..END.to_vec()),
                    (Some(min), max, Some(score)) => Selection::Positions(
                        position(score, &min)..max.map_or(END.to_vec(), |max| position(score, &max)),
                    ),
                    (Some(min), max, None) => Selection::Names(min, max),
                }
            }
        }
    }

    /// Returns the members that `query` selects, in the requested order.
    pub(super) fn select(&self, txn: &Txn<'_>, query: &RangeQuery) -> Result<Vec<Member>, Failure> {
        let order = if query.reverse { Order::Descending } else { Order::Ascending };
        match self.resolve(&query.interval) {
            Selection::Ranks(ranks) => self.at_ranks(txn, ranks, order),
            _ if query.offset >= self.len || query.limit == 0 => Ok(Vec::new()),
            Selection::Positions(range) => {
                self.collect(txn, &range.start..&range.end, order, query.offset, query.limit)
            }
            Selection::Names(min, max) => {
                let (mut members, mut skip) = (Vec::new(), query.offset);
                self.walk(txn, &[]..&END, order, 0, |member| {
                    if member.name[..] >= min[..] && max.as_ref().is_none_or(|max| member.name[..] < max[..])
                    {
                        match skip {
                            0 => members.push(member),
                            _ => skip -= 1,
                        }
                    }
                    Ok(continue_if((members.len() as u64) < query.limit))
                })?;
                Ok(members)
            }
        }
    }

    /// Returns the members at `ranks`, where ranks are counted in the direction given by `order`. Reads from the
    /// nearer end of the set.
    pub(super) fn at_ranks(
        &self,
        txn: &Txn<'_>,
        ranks: Range<u64>,
        order: Order,
    ) -> Result<Vec<Member>, Failure> {
        let (count, beyond) = (ranks.end - ranks.start, self.len - ranks.end);
        check_range_len(txn, count)?;
        if ranks.start <= beyond {
            return self.collect(txn, &[]..&END, order, ranks.start, count);
        }
        let opposite = if matches!(order, Order::Ascending) { Order::Descending } else { Order::Ascending };
        let mut members = self.collect(txn, &[]..&END, opposite, beyond, count)?;
        members.reverse();
        Ok(members)
    }

    /// Returns the number of members in `interval`.
    pub(super) fn count(&self, txn: &Txn<'_>, interval: &Interval) -> Result<u64, Failure> {
        match self.resolve(interval) {
            Selection::Ranks(ranks) => Ok(ranks.end - ranks.start),
            Selection::Positions(range) => self.count_positions(txn, &range.start..&range.end),
            Selection::Names(..) => Ok(self.select(txn, &RangeQuery::new(interval.clone()))?.len() as u64),
        }
    }

    /// Returns the ranks of the members in `interval`, if they can be determined without reading many rows. This is
    /// the case if the interval is a range of ranks or extends to either end of the set.
    pub(super) fn ranks_of(&self, txn: &Txn<'_>, interval: &Interval) -> Result<Option<Range<u64>>, Failure> {
        let range = match self.resolve(interval) {
            Selection::Ranks(ranks) => return Ok(Some(ranks)),
            Selection::Positions(range) => range,
            Selection::Names(..) => return Ok(None),
        };
        let (runs, count) =
            (self.state.ordered(false), || self.count_positions(txn, &range.start..&range.end));
        Ok(if runs.first().is_some_and(|run| &range.start[..] <= run.start()) {
            Some(0..count()?)
        } else if runs.last().is_some_and(|run| range.end >= run.end()) {
            Some(self.len - count()?..self.len)
        } else {
            None
        })
    }

    fn collect(
        &self,
        txn: &Txn<'_>,
        positions: Range<&[u8]>,
        order: Order,
        skip: u64,
        limit: u64,
    ) -> Result<Vec<Member>, Failure> {
        let mut members = Vec::new();
        if limit > 0 {
            self.walk(txn, positions, order, skip, |member| {
                members.push(member);
                Ok(continue_if((members.len() as u64) < limit))
            })?;
        }
        Ok(members)
    }
}

pub(super) fn continue_if(condition: bool) -> ControlFlow<()> {
    if condition { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}
