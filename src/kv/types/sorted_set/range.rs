//! Selecting members by rank, score or name.

use super::position::{encode_score, position, successor};
use super::table::SortedSet;
use crate::encoding::codec::Blob;
use crate::kv::model::entry::MemberSpan;
use crate::kv::model::number::parse_score_bound;
use crate::kv::model::{CommandError, Failure, Order};
use crate::kv::txn::Txn;
use crate::kv::types::args::{Args, SYNTAX};
use crate::kv::types::list::index_range;
use serde::{Deserialize, Serialize};
use std::ops::Range;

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
    /// A range of member names. As in Redis, this assumes that the members are in the order of their names.
    Lex(LexBound, LexBound),
}

impl Interval {
    /// Returns the members that the interval would select from any set. Ranks depend on the other members.
    pub(super) fn span(&self) -> Option<MemberSpan> {
        let bound = |score, is_after| {
            if is_after { successor(&encode_score(score)) } else { encode_score(score).to_vec() }
        };
        let (from, to) = match self {
            Interval::Rank(..) => return None,
            Interval::Score(min, max) => {
                (bound(min.score, min.exclusive), Some(bound(max.score, !max.exclusive)))
            }
            Interval::Lex(min, max) => (min.half_open(false)?, max.half_open(true)),
        };
        Some(MemberSpan {
            is_of_scores: matches!(self, Interval::Score(..)),
            from: from.into(),
            to: to.map(Blob::from),
        })
    }
}

impl MemberSpan {
    pub fn contains(&self, name: &[u8], score: f64) -> bool {
        let member = if self.is_of_scores { &encode_score(score)[..] } else { name };
        *self.from <= *member && self.to.as_deref().is_none_or(|to| member < to)
    }

    pub fn covers(&self, other: &MemberSpan) -> bool {
        let ends_later = self.to.as_ref().is_none_or(|to| other.to.as_ref().is_some_and(|other| other <= to));
        self.is_of_scores == other.is_of_scores && self.from <= other.from && ends_later
    }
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

impl SortedSet<'_> {
    /// Returns the ascending ranks of the members that `query` selects, and the order in which it returns them.
    pub(super) fn select(&self, txn: &Txn<'_>, query: &RangeQuery) -> Result<(Range<u64>, Order), Failure> {
        let Range { start, end } = self.ranks_of(txn, &query.interval)?;
        let skipped = query.offset.min(end - start);
        let count = query.limit.min(end - start - skipped);
        Ok(match (&query.interval, query.reverse) {
            (Interval::Rank(..), false) => (start..end, Order::Ascending),
            (Interval::Rank(..), true) => (self.len() - end..self.len() - start, Order::Descending),
            (_, false) => (start + skipped..start + skipped + count, Order::Ascending),
            (_, true) => (end - skipped - count..end - skipped, Order::Descending),
        })
    }

    /// Returns the ranks of the members in `interval`.
    pub(in crate::kv::types) fn ranks_of(
        &self,
        txn: &Txn<'_>,
        interval: &Interval,
    ) -> Result<Range<u64>, Failure> {
        let (start, end) = match interval {
            Interval::Rank(start, stop) => return Ok(index_range(*start, *stop, self.len())),
            Interval::Score(min, max) => {
                let rank = |score, is_after| match (score, is_after) {
                    (f64::NEG_INFINITY, false) => Ok(0),
                    (f64::INFINITY, true) => Ok(self.len()),
                    (_, false) => self.tree.lower_bound(txn, &encode_score(score)),
                    (_, true) => self.tree.lower_bound(txn, &successor(&encode_score(score))),
                };
                (rank(min.score, min.exclusive)?, rank(max.score, !max.exclusive)?)
            }
            Interval::Lex(min, max) => {
                let rank =
                    |name: Option<Vec<u8>>| name.map_or(Ok(self.len()), |name| self.rank_of_name(txn, &name));
                (rank(min.half_open(false))?, rank(max.half_open(true))?)
            }
        };
        Ok(start..end.max(start))
    }

    /// Returns an interval of the members that are in `span`, if there are any.
    pub(in crate::kv::types) fn interval_of(
        &self,
        txn: &Txn<'_>,
        span: &MemberSpan,
    ) -> Result<Option<Interval>, Failure> {
        let rank = |bound: &[u8]| {
            if span.is_of_scores { self.tree.lower_bound(txn, bound) } else { self.rank_of_name(txn, bound) }
        };
        let start = rank(&span.from)?;
        let end = span.to.as_deref().map_or(Ok(self.len()), rank)?;
        Ok((start < end).then(|| Interval::Rank(start as i64, end as i64 - 1)))
    }

    /// Returns the number of members whose names are less than `name`.
    fn rank_of_name(&self, txn: &Txn<'_>, name: &[u8]) -> Result<u64, Failure> {
        let mut low = 0;
        let mut high = self.len();
        if high == 0 || name.is_empty() {
            return Ok(0);
        }
        let score = self.at_rank(txn, 0)?.score;
        if score == self.at_rank(txn, high - 1)?.score {
            return self.tree.lower_bound(txn, &position(score, name));
        }
        while low < high {
            let middle = low.midpoint(high);
            if *self.at_rank(txn, middle)?.name < *name {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }
}

/// What the bounds of a range refer to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Lex,
}

/// Parses the arguments at the indexes `min` and `max` as a range.
pub(super) fn parse_interval(
    args: &Args<'_>,
    by: By,
    min: usize,
    max: usize,
) -> Result<Interval, CommandError> {
    Ok(match by {
        By::Rank => Interval::Rank(args.integer(min)?, args.integer(max)?),
        By::Score => {
            Interval::Score(parse_score_endpoint(args.get(min))?, parse_score_endpoint(args.get(max))?)
        }
        By::Lex => Interval::Lex(parse_lex_endpoint(args.blob(min))?, parse_lex_endpoint(args.blob(max))?),
    })
}

fn parse_score_endpoint(text: &[u8]) -> Result<ScoreBound, CommandError> {
    let exclusive = text.strip_prefix(b"(");
    let score = parse_score_bound(exclusive.unwrap_or(text))
        .ok_or(CommandError::new("ERR min or max is not a float"))?;
    Ok(ScoreBound { score, exclusive: exclusive.is_some() })
}

fn parse_lex_endpoint(text: Blob) -> Result<LexBound, CommandError> {
    match &text[..] {
        b"-" => Ok(LexBound::Lowest),
        b"+" => Ok(LexBound::Highest),
        [b'[', ..] => Ok(LexBound::Included(Blob(text.0.slice(1..)))),
        [b'(', ..] => Ok(LexBound::Excluded(Blob(text.0.slice(1..)))),
        _ => Err(CommandError::new("ERR min or max not valid string range item")),
    }
}

/// Parses `start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`, and returns whether scores
/// were requested. `by` and `reverse` are set if the name of the command implies them.
pub(super) fn parse_range_query(
    args: &Args<'_>,
    stores: bool,
    mut by: Option<By>,
    mut reverse: Option<bool>,
) -> Result<(RangeQuery, bool), CommandError> {
    let start = 2 + usize::from(stores);
    let mut index = start + 2;
    let mut with_scores = false;
    let mut offset = 0;
    let mut limit = -1;
    while index < args.len() {
        match &args.option(index)[..] {
            "WITHSCORES" if !stores => with_scores = true,
            "LIMIT" if index + 2 < args.len() => {
                offset = args.integer(index + 1)?;
                limit = args.integer(index + 2)?;
                index += 2;
            }
            "REV" if reverse.is_none() => reverse = Some(true),
            "BYLEX" if by.is_none() => by = Some(By::Lex),
            "BYSCORE" if by.is_none() => by = Some(By::Score),
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    let by = by.unwrap_or(By::Rank);
    let reverse = reverse.unwrap_or(false);
    if limit != -1 && by == By::Rank {
        return Err(CommandError::new(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if with_scores && by == By::Lex {
        return Err(CommandError::new(
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        ));
    }
    let (min, max) = if reverse && by != By::Rank { (start + 1, start) } else { (start, start + 1) };
    // A negative offset skips all members, and a negative count means no limit.
    let [offset, limit] = [offset, limit].map(|number| u64::try_from(number).unwrap_or(u64::MAX));
    Ok((RangeQuery { interval: parse_interval(args, by, min, max)?, reverse, offset, limit }, with_scores))
}
