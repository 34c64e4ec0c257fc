//! Bounds the work of applying one log entry.
//!
//! A command of a few bytes can make every replica read or rewrite megabytes (`APPEND` to a long value, for example). How much is
//! only known when the entry is applied, so that is where the budget is enforced. Work is measured in bytes of stored values, using
//! only metadata that is identical on all replicas: every replica must reach the same decision.

use crate::replica::operation::MAX_TRANSACTION_WORK;
use std::cell::Cell;

/// Once an entry has done this much work, each of its remaining commands is limited to an equal share of the same amount.
const ENTRY_WORK: u64 = 8 << 20;

/// The work done by the entry that is being applied.
#[derive(Debug, Default)]
pub(super) struct EntryBudget {
    spent: Cell<u64>,
    /// The work that each command may do even if earlier commands have used up the entry's budget.
    share: u64,
    /// The value of `spent` when the current command began.
    command_start: u64,
    /// The value of `spent` that the current transaction must not exceed.
    limit: u64,
    /// Whether the current transaction has less than [`MAX_TRANSACTION_WORK`] available.
    reduced: bool,
}

impl EntryBudget {
    /// Creates the budget for an entry with the given number of commands.
    pub(super) fn new(commands: usize) -> EntryBudget {
        EntryBudget { share: ENTRY_WORK / commands.max(1) as u64, ..EntryBudget::default() }
    }

    /// Starts the next command, and its first transaction.
    pub(super) fn begin_command(&mut self) {
        self.command_start = self.spent();
        self.begin_transaction();
    }

    /// Starts the next transaction of the current command.
    pub(super) fn begin_transaction(&mut self) {
        self.reduced = self.spent() >= ENTRY_WORK;
        self.limit = match self.reduced {
            true => self.spent().max(self.command_start + self.share),
            false => self.spent() + MAX_TRANSACTION_WORK,
        };
    }

    /// Reserves `bytes` of work. Returns `false`, and charges nothing, if the transaction would exceed its limit.
    pub(super) fn try_charge(&self, bytes: u64) -> bool {
        let fits = self.spent() + bytes <= self.limit;
        if fits {
            self.spent.set(self.spent() + bytes);
        }
        fits
    }

    /// Returns whether a transaction that exceeds its limit should be retried in a later entry rather than rejected.
    pub(super) fn is_reduced(&self) -> bool {
        self.reduced
    }

    /// Returns the work done so far, in bytes.
    pub(super) fn spent(&self) -> u64 {
        self.spent.get()
    }
}
