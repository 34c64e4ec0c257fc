//! The tree and the rows of a sorted set, and the operations that keep them consistent with each other.

use super::position::{SCORE_LEN, encode_score, position, score_of};
use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, Order, malformed};
use crate::kv::tree::Element;
use crate::kv::txn::Txn;
use crate::kv::txn::collection::hashed::{self, SMALL_COLLECTION_LEN};
use crate::kv::txn::collection::members::Row;
use crate::kv::txn::collection::{Collection, HeaderState};
use crate::store::record::ValueType;
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, Range};

/// The number of members that are read at a time while their rows are being written.
const MEMBERS_PER_STEP: u64 = 256;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::kv::types) struct Header;

impl HeaderState for Header {
    const TYPE: ValueType = ValueType::SortedSet;

    fn len(set: &SortedSet<'_>) -> u64 {
        set.tree.len()
    }
}

pub(in crate::kv::types) type SortedSet<'k> = Collection<'k, Header>;

/// A member with its score.
#[derive(Clone)]
pub(in crate::kv::types) struct Member {
    pub(in crate::kv::types) name: Blob,
    pub(in crate::kv::types) score: f64,
}

impl Member {
    pub(super) fn from_row(txn: &Txn<'_>, row: &Row) -> Result<Member, Failure> {
        Ok(Member { name: hashed::name_of(txn, row)?, score: score_of(&row.value(txn)?) })
    }

    fn from_element(element: &Element<'_>) -> Result<Member, Failure> {
        let mut position = element.key()?.0;
        let score = Some(score_of(&position)).filter(|score| !score.is_nan()).ok_or_else(malformed)?;
        bytes::Buf::advance(&mut position, SCORE_LEN);
        Ok(Member { name: Blob(position), score })
    }

    /// Charges the budget for keeping the member in memory.
    pub(super) fn charge(self, txn: &Txn<'_>) -> Result<Member, Failure> {
        txn.charge_reply((size_of::<Member>() + self.name.len()) as u64).map(|()| self)
    }
}

impl SortedSet<'_> {
    /// Whether the set is small enough to have no rows, so that a member is found by reading the whole tree.
    pub(super) fn is_packed(&self) -> bool {
        self.members.len() == 0
    }

    pub(in crate::kv::types) fn score(&self, txn: &Txn<'_>, name: &[u8]) -> Result<Option<f64>, Failure> {
        if !self.is_packed() {
            let row = self.members.get(txn, &hashed::subkey(txn, name)?)?;
            return row.map(|row| Ok(score_of(&row.value(txn)?))).transpose();
        }
        txn.charge_rows(1)?;
        Ok(self.tree.find_suffix(txn, SCORE_LEN, name)?.map(|position| score_of(&position)))
    }

    /// Sets the score of a member. `old` must be its current score.
    pub(super) fn set_score(
        &mut self,
        txn: &mut Txn<'_>,
        name: &[u8],
        old: Option<f64>,
        score: f64,
    ) -> Result<(), Failure> {
        // The name is in the tree, and in its row.
        txn.check_item([name.len(); 2])?;
        if let Some(old) = old {
            self.remove_from_tree(txn, name, old)?;
        }
        self.tree.put(txn, &position(score, name), Blob::default())?;
        if self.is_packed() {
            return self.add_rows_if_large(txn);
        }
        let subkey = hashed::subkey(txn, name)?;
        let value = Blob::from(encode_score(score).to_vec());
        match old {
            Some(_) => self.members.update(txn, &subkey, (SCORE_LEN as u64, 0), value),
            None => self.members.insert(txn, &subkey, value),
        }
    }

    /// Adds distinct `members` to an empty set.
    pub(super) fn fill(&mut self, txn: &mut Txn<'_>, members: &[Member]) -> Result<(), Failure> {
        let mut elements = Vec::with_capacity(members.len());
        for Member { name, score } in members {
            txn.check_item([name.len(); 2])?;
            txn.budget.charge_row()?;
            elements.push((position(*score, name), Blob::default()));
        }
        elements.sort_unstable_by(|left, right| left.0.cmp(&right.0));
        self.tree.append_all(txn, &elements)?;
        self.add_rows_if_large(txn)
    }

    /// Removes a member, which must be in the set with this score.
    pub(super) fn remove_member(
        &mut self,
        txn: &mut Txn<'_>,
        name: &[u8],
        score: f64,
    ) -> Result<(), Failure> {
        self.remove_from_tree(txn, name, score)?;
        if self.is_packed() { Ok(()) } else { self.remove_row(txn, name) }
    }

    /// Removes the members at `ranks`.
    pub(super) fn remove_ranks(&mut self, txn: &mut Txn<'_>, ranks: Range<u64>) -> Result<(), Failure> {
        let removed = ranks.end - ranks.start;
        // If few members remain, they get new rows, and the old rows are deleted in the background.
        if removed > SMALL_COLLECTION_LEN.max(2 * (self.len() - removed)) {
            self.tree.remove_range(txn, ranks)?;
            self.members.clear(txn)?;
            return txn.without_growth(|txn| self.add_rows_if_large(txn));
        }
        if !self.is_packed() {
            self.update_rows(txn, ranks.clone(), |set, txn, member| set.remove_row(txn, &member.name))?;
        }
        self.tree.remove_range(txn, ranks)
    }

    fn remove_from_tree(&mut self, txn: &Txn<'_>, name: &[u8], score: f64) -> Result<(), Failure> {
        if self.tree.remove(txn, &position(score, name))? { Ok(()) } else { Err(malformed()) }
    }

    fn remove_row(&mut self, txn: &mut Txn<'_>, name: &[u8]) -> Result<(), Failure> {
        let subkey = hashed::subkey(txn, name)?;
        self.members.remove(txn, &subkey, SCORE_LEN as u64)
    }

    /// Gives each member of a packed set a row, if the set has become too large to be packed.
    fn add_rows_if_large(&mut self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        if self.len() <= SMALL_COLLECTION_LEN && self.tree.size()? <= self.packing_limit(txn) as u64 {
            return Ok(());
        }
        self.update_rows(txn, 0..self.len(), |set, txn, member| {
            let subkey = hashed::subkey(txn, &member.name)?;
            set.members.insert(txn, &subkey, encode_score(member.score).to_vec().into())
        })
    }

    /// Calls `update`, which must not change the tree, for the members at `ranks`.
    fn update_rows(
        &mut self,
        txn: &mut Txn<'_>,
        ranks: Range<u64>,
        update: impl Fn(&mut Self, &mut Txn<'_>, &Member) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        for start in ranks.clone().step_by(MEMBERS_PER_STEP as usize) {
            let step = start..ranks.end.min(start + MEMBERS_PER_STEP);
            let members = txn.with_scratch_memory(|txn| self.at_ranks(txn, step, Order::Ascending))?;
            members.iter().try_for_each(|member| update(self, txn, member))?;
        }
        Ok(())
    }

    /// Visits the members at `ranks`.
    pub(in crate::kv::types) fn walk(
        &self,
        txn: &Txn<'_>,
        ranks: Range<u64>,
        order: Order,
        mut visit: impl FnMut(Member) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        self.tree.scan(txn, ranks, order, |element| visit(Member::from_element(element)?))
    }

    /// Returns the members at `ranks`, and charges the budget for their memory.
    pub(super) fn at_ranks(
        &self,
        txn: &Txn<'_>,
        ranks: Range<u64>,
        order: Order,
    ) -> Result<Vec<Member>, Failure> {
        let mut members = Vec::new();
        self.walk(txn, ranks, order, |member| {
            members.push(member.charge(txn)?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(members)
    }

    /// Returns the member at `rank`, which must exist.
    pub(super) fn at_rank(&self, txn: &Txn<'_>, rank: u64) -> Result<Member, Failure> {
        self.tree.at(txn, rank, Member::from_element)
    }
}
