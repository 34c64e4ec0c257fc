//! Tells a continuous backup what clients have asked to remove, so that an undo does not bring it back.
//!
//! A logout finds nothing to delete if a mistake has flushed the session. Such a transaction has no effect,
//! and its reply need not wait for a sync, so its [`Withdrawal`]s travel with the next entry.
//!
//! An undo reads the log, and then writes. So that a withdrawal cannot slip in between, the leader remembers
//! which entry carries it, and the write says how far the undo has read. A key that was withdrawn meanwhile fails the
//! write. An element is only left out, because a large collection could otherwise never be put back while its
//! application keeps removing some.

use super::{DeletionHistory, KeyEntry, Txn};
use crate::kv::model::Failure;
use crate::kv::model::entry::{Extent, Instruction, ReadUpTo, Withdrawal};
use crate::version::WITHDRAWALS;
use std::collections::VecDeque;

/// The memory of [`WithdrawalHistory::recent`]. It is enough for about 20,000.
const MAX_RECENT_BYTES: usize = 4 << 20;

/// Recent withdrawals, each with the index of the entry that carries it.
#[derive(Debug, Default)]
pub struct WithdrawalHistory {
    /// By key, the last one of the whole key, and the last one of any elements.
    keys: DeletionHistory,
    elements: DeletionHistory,
    /// Those of elements, oldest first. It has all that follow the entry `forgotten`.
    recent: VecDeque<(u64, Withdrawal)>,
    recent_bytes: usize,
    forgotten: u64,
}

impl WithdrawalHistory {
    /// Notes that another leader, or another group, may have logged withdrawals up to `index`.
    pub fn raise_floor(&mut self, index: u64) {
        self.keys.raise_floor(index);
    }

    fn record(&mut self, withdrawal: &Withdrawal, index: u64) {
        match withdrawal.extent {
            Extent::Key => return self.keys.record(&withdrawal.key, index),
            Extent::Prefix => return self.raise_floor(index),
            Extent::Elements(_) | Extent::Members(_) => self.elements.record(&withdrawal.key, index),
        }
        self.recent.push_back((index, withdrawal.clone()));
        self.recent_bytes += memory_of(withdrawal);
        while let Some((index, oldest)) = self.recent.pop_front_if(|_| self.recent_bytes > MAX_RECENT_BYTES) {
            self.recent_bytes -= memory_of(&oldest);
            self.forgotten = index;
        }
    }

    /// Returns the elements of `key` that were withdrawn after the entry `index`, or `None` if any may have been.
    fn after(&self, index: u64, key: &[u8]) -> Option<Vec<Withdrawal>> {
        if self.keys.may_have_existed_since(key, index) {
            return None;
        }
        if !self.elements.may_have_existed_since(key, index) {
            return Some(Vec::new());
        }
        let later = self.recent.iter().rev().take_while(|(carrier, _)| *carrier > index);
        let own = later.map(|(_, withdrawal)| withdrawal).filter(|withdrawal| *withdrawal.key == *key);
        (self.forgotten <= index).then(|| own.cloned().collect())
    }
}

fn memory_of(withdrawal: &Withdrawal) -> usize {
    let names = if let Extent::Elements(names) = &withdrawal.extent { names.len() } else { 0 };
    size_of::<Withdrawal>() + withdrawal.size() + 48 * names
}

impl Txn<'_> {
    /// Returns the elements of `entry` that clients have withdrawn after `read`, or `None` if the whole key may have
    /// been withdrawn, or created and deleted. If there is any, this batch is logged, and takes the waiting
    /// withdrawals along.
    pub fn withdrawn_after(
        &self,
        read: ReadUpTo,
        entry: &KeyEntry<'_>,
    ) -> Result<Option<Vec<Withdrawal>>, Failure> {
        let history = self.withdrawal_history.as_deref().ok_or(Failure::NeedsLog)?;
        let is_known = self.slots().owner(entry.key().slot()) == Some(read.group)
            && (entry.exists() || self.is_absent_since(entry, read.version)?);
        let withdrawn = if is_known { history.after(read.index, entry.key()) } else { None };
        if withdrawn.as_ref().is_none_or(|elements| !elements.is_empty()) {
            self.log_clock();
        }
        Ok(withdrawn)
    }

    /// Returns whether [`Txn::withdraw`] has any effect.
    #[inline]
    pub fn logs_withdrawals(&self) -> bool {
        self.control().archive.is_some() && self.control().supports(WITHDRAWALS)
    }

    /// Notes that the client wants the element `name` of `key` to be gone, or else any part of the key.
    #[inline]
    pub fn withdraw(&mut self, key: &[u8], name: Option<&[u8]>) {
        if !self.logs_withdrawals() {
            return;
        }
        let Some(name) = name.map(|name| name.to_vec().into()) else {
            return self.withdraw_all(key, Extent::Key);
        };
        match self.withdrawals.last_mut() {
            Some(Withdrawal { key: last, extent: Extent::Elements(names), .. }) if **last == *key => {
                names.push(name)
            }
            _ => self.withdraw_all(key, Extent::Elements(vec![name])),
        }
    }

    /// Like [`Txn::withdraw`], for any extent.
    pub fn withdraw_all(&mut self, key: &[u8], extent: Extent) {
        if self.logs_withdrawals() {
            let version = self.counters().version;
            self.withdrawals.push(Withdrawal {
                key: key.to_vec().into(),
                extent,
                version,
                time: self.wall_clock(),
            });
        }
    }

    /// Makes the withdrawals part of this transaction, unless it has no effect and they fit into `room` bytes.
    pub fn log_withdrawals(&mut self, room: usize) -> Result<(), Failure> {
        if let Some(history) = &mut self.withdrawal_history {
            for withdrawal in &self.withdrawals {
                history.record(withdrawal, self.state.counters.index + 1);
            }
        }
        let bytes: usize = self.withdrawals.iter().map(Withdrawal::size).sum();
        if bytes == 0 || bytes <= room && !self.overlay.has_pending() {
            return Ok(());
        }
        self.check_written(bytes as u64)?;
        for withdrawal in std::mem::take(&mut self.withdrawals) {
            self.overlay.push_sized(withdrawal.size(), Instruction::Withdrawn(Box::new(withdrawal)));
        }
        Ok(())
    }
}
