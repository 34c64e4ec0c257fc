//! Unions, intersections and differences of sorted sets and sets.

use super::position::encode_score;
use super::table::{Member, SortedSet};
use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, Key, Order};
use crate::kv::txn::Txn;
use crate::kv::types::set::SetReader;
use crate::store::record::ValueType;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ops::ControlFlow;

/// The score of the members of a plain set.
const SET_SCORE: f64 = 1.0;
/// Searching a packed set more often than this costs more than reading it into a map.
const MAX_PACKED_SEARCHES: u64 = 8;

/// A way to combine sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// The members that are in at least one input.
    Union,
    /// The members that are in every input.
    Intersection,
    /// The members of the first input that are not in any other input.
    Difference,
}

/// How to combine the scores of a member that appears in several inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Aggregate {
    /// The sum of the scores.
    Sum,
    /// The lowest score.
    Min,
    /// The highest score.
    Max,
    /// The sum of the weights.
    Count,
}

impl Aggregate {
    fn weigh(self, score: f64, weight: f64) -> f64 {
        if self == Self::Count { weight } else { score * weight }
    }

    fn apply(self, total: f64, score: f64) -> f64 {
        match self {
            Self::Sum | Self::Count => zero_if_nan(total + score),
            Self::Min if score < total => score,
            Self::Max if score > total => score,
            Self::Min | Self::Max => total,
        }
    }
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// A set that is computed from other sets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Combination {
    pub operation: Operation,
    /// The keys of the input sets or sorted sets, each with the weight that its scores are multiplied by.
    pub inputs: Vec<(Key, f64)>,
    /// How scores are combined.
    pub aggregate: Aggregate,
}

enum Input<'k> {
    Sorted(SortedSet<'k>),
    Plain(SetReader<'k>),
    /// The scores of a packed sorted set.
    Mapped(HashMap<Blob, f64>),
}

impl<'k> Input<'k> {
    fn open(txn: &mut Txn<'_>, key: &'k Key) -> Result<Input<'k>, Failure> {
        let entry = txn.lookup(key)?;
        if entry.meta().is_some_and(|meta| meta.value_type == ValueType::Set) {
            SetReader::from_entry(txn, entry).map(Input::Plain)
        } else {
            txn.charge_reply((size_of::<Input<'_>>() + txn.config().tree.root) as u64)?;
            SortedSet::from_entry(txn, entry).map(Input::Sorted)
        }
    }

    /// Prepares for many calls of [`Input::score`].
    fn map_if_packed(&mut self, txn: &Txn<'_>) -> Result<(), Failure> {
        if let Self::Sorted(set) = self
            && set.is_packed()
        {
            let members = set.at_ranks(txn, 0..set.len(), Order::Ascending)?;
            *self = Self::Mapped(members.into_iter().map(|member| (member.name, member.score)).collect());
        }
        Ok(())
    }

    fn len(&self) -> u64 {
        match self {
            Self::Mapped(scores) => scores.len() as u64,
            Self::Sorted(set) => set.len(),
            Self::Plain(set) => set.len(),
        }
    }

    fn score(&self, txn: &Txn<'_>, name: &[u8]) -> Result<Option<f64>, Failure> {
        match self {
            Self::Mapped(scores) => txn.charge_rows(1).map(|()| scores.get(name).copied()),
            Self::Sorted(set) => set.score(txn, name),
            Self::Plain(set) => Ok(set.contains(txn, name)?.then_some(SET_SCORE)),
        }
    }

    fn for_each(
        &self,
        txn: &Txn<'_>,
        mut visit: impl FnMut(Member) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        match self {
            Self::Mapped(scores) => {
                for (name, score) in scores {
                    if visit(Member { name: name.clone(), score: *score })?.is_break() {
                        break;
                    }
                }
                Ok(())
            }
            Self::Sorted(set) => set.walk(txn, 0..set.len(), Order::Ascending, visit),
            Self::Plain(set) => set.for_each(txn, |name| visit(Member { name, score: SET_SCORE })),
        }
    }
}

/// An input and the weight that its scores are multiplied by.
type Weighted<'k> = (Input<'k>, f64);

impl Combination {
    fn open(&self, txn: &mut Txn<'_>) -> Result<Vec<Weighted<'_>>, Failure> {
        self.inputs.iter().map(|(key, weight)| Ok((Input::open(txn, key)?, *weight))).collect()
    }

    /// Fails if an input is neither a sorted set nor a set.
    pub(super) fn check_types(&self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        self.open(txn).map(drop)
    }

    /// Returns the members in ascending order. An intersection stops after finding `limit` members; which ones it
    /// returns is unspecified.
    pub(super) fn evaluate(&self, txn: &mut Txn<'_>, limit: u64) -> Result<Vec<Member>, Failure> {
        let mut inputs = self.open(txn)?;
        if self.operation != Operation::Difference {
            // Process the inputs in the same order as Redis, because the order affects how sums are rounded.
            inputs.sort_by_key(|(input, _)| input.len());
        }
        if self.operation != Operation::Union
            && let [(first, _), others @ ..] = &mut inputs[..]
            && first.len() > MAX_PACKED_SEARCHES
        {
            others.iter_mut().try_for_each(|(input, _)| input.map_if_packed(txn))?;
        }
        let Some((first, others)) = inputs.split_first() else { return Ok(Vec::new()) };
        let mut members = match self.operation {
            Operation::Union => union(txn, &inputs, self.aggregate)?,
            Operation::Intersection => intersection(txn, first, others, self.aggregate, limit)?,
            Operation::Difference => difference(txn, &first.0, others)?,
        };
        members.sort_unstable_by(|left, right| {
            (encode_score(left.score), &left.name[..]).cmp(&(encode_score(right.score), &right.name[..]))
        });
        Ok(members)
    }
}

/// Charges the budget for a member of the result, and copies its name, which would keep a whole page in memory.
fn keep(txn: &Txn<'_>, member: Member) -> Result<Member, Failure> {
    txn.charge_reply(size_of::<Member>() as u64)?;
    Member { name: member.name.to_vec().into(), ..member }.charge(txn)
}

fn union(txn: &Txn<'_>, inputs: &[Weighted<'_>], aggregate: Aggregate) -> Result<Vec<Member>, Failure> {
    let mut scores = HashMap::<Blob, f64>::new();
    for (input, weight) in inputs {
        input.for_each(txn, |member| {
            let score = zero_if_nan(aggregate.weigh(member.score, *weight));
            match scores.get_mut(&member.name) {
                Some(total) => *total = aggregate.apply(*total, score),
                None => drop(scores.insert(keep(txn, member)?.name, score)),
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(scores.into_iter().map(|(name, score)| Member { name, score }).collect())
}

fn intersection(
    txn: &Txn<'_>,
    (smallest, weight): &Weighted<'_>,
    others: &[Weighted<'_>],
    aggregate: Aggregate,
    limit: u64,
) -> Result<Vec<Member>, Failure> {
    let mut members = Vec::new();
    smallest.for_each(txn, |Member { name, score }| {
        let mut total = zero_if_nan(aggregate.weigh(score, *weight));
        for (input, weight) in others {
            let Some(score) = input.score(txn, &name)? else { return Ok(ControlFlow::Continue(())) };
            total = aggregate.apply(total, aggregate.weigh(score, *weight));
        }
        members.push(keep(txn, Member { name, score: total })?);
        Ok(if (members.len() as u64) < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(members)
}

fn difference(txn: &Txn<'_>, first: &Input<'_>, others: &[Weighted<'_>]) -> Result<Vec<Member>, Failure> {
    let others: Vec<_> = others.iter().map(|(input, _)| input).filter(|input| input.len() > 0).collect();
    let mut members = Vec::new();
    first.for_each(txn, |member| {
        for input in &others {
            if input.score(txn, &member.name)?.is_some() {
                return Ok(ControlFlow::Continue(()));
            }
        }
        members.push(keep(txn, member)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(members)
}
