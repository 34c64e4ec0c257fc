//! Collects the [receipt](crate::kv::txn::clients::receipts) of a request while it is evaluated.
//!
//! The first transaction that has an effect stores the receipt, and so finds out whether the request is still
//! wanted. So does one with a large result, which may need a larger budget, and which ends the request. Any
//! other results are added when the request ends. Those after the last effect are left out, because their
//! transactions can run again.

use crate::error::Result;
use crate::kv::eval::request::Request;
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{Failure, Outcome};
use crate::kv::txn::Txn;
use crate::kv::txn::clients::receipts::{self, ReceiptId, encode_result};

/// No write is evaluated once the results take this many bytes.
const MAX_BYTES: usize = 256 << 10;
/// The room that the rows of a receipt need besides the results.
const OVERHEAD_BYTES: u64 = 128 << 10;

pub(super) struct Receipt {
    id: ReceiptId,
    /// The database that pays for the results.
    database: u8,
    /// The results so far, unless the receipt is full.
    encoded: Vec<u8>,
    /// The length of those that end with the last effect.
    needed: usize,
    /// Whether the receipt has been stored, and whether there has been an effect since.
    is_stored: bool,
    is_outdated: bool,
    is_full: bool,
}

impl Receipt {
    /// Returns `None` if the request wants no receipt.
    pub(super) fn of(request: &Request) -> Option<Receipt> {
        Some(Receipt {
            id: request.receipt?,
            database: request.payer().unwrap_or(0),
            encoded: Vec::new(),
            needed: 0,
            is_stored: false,
            is_outdated: false,
            is_full: false,
        })
    }

    /// Whether the request must end before its next write.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether the receipt must be completed with [`Receipt::update`].
    pub(super) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Whether `outcome` is too large to be added at the end of the request.
    fn is_large(&self, outcome: &mut Outcome) -> bool {
        self.encoded.len() + outcome.size() > MAX_BYTES || outcome.chunked_bytes() > 0
    }

    /// Lets the transaction store the receipt if it must. It has had an effect, and has not been added yet.
    /// `has_disk_space` is false if new data is being rejected.
    pub(super) fn store_with(
        &self,
        txn: &mut Txn<'_>,
        outcome: &mut Outcome,
        has_disk_space: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        let is_large = self.is_large(outcome);
        if self.is_stored && !is_large {
            return Ok(());
        }
        let mut results = self.encoded.clone();
        if !is_large {
            encode_result(Ok(outcome), &mut results)?;
            return receipts::store(txn, self.id, self.database, Some(results.into()), false);
        }
        // The write must not fail for the sake of a failover that may never come.
        let bytes = postcard::serialized_size(outcome).map_err(encoding_error)?;
        let bytes = (results.len() + bytes) as u64 + outcome.chunked_bytes();
        if !has_disk_space() || !txn.can_write(bytes, OVERHEAD_BYTES)? {
            return receipts::store(txn, self.id, self.database, None, self.is_stored);
        }
        results.reserve_exact(bytes as usize + 1 - results.len());
        encode_result(Ok(&txn.inline_values(outcome)?), &mut results)?;
        receipts::store(txn, self.id, self.database, Some(results.into()), self.is_stored)
    }

    /// Adds the final result of the next transaction. `is_last` saves the work if no other follows.
    pub(super) fn add(
        &mut self,
        result: &mut Result<Outcome>,
        has_effect: bool,
        is_last: bool,
    ) -> Result<()> {
        let is_large = self.is_full || result.as_mut().is_ok_and(|outcome| self.is_large(outcome));
        let is_stored_now = has_effect && (is_large || !self.is_stored);
        let is_needed_later = has_effect && !is_stored_now;
        if !is_large && (is_needed_later || !is_last) {
            encode_result(result.as_ref(), &mut self.encoded)?;
        }
        self.is_full = is_large || self.encoded.len() > MAX_BYTES;
        if has_effect {
            self.needed = self.encoded.len();
            self.is_stored = true;
            self.is_outdated = is_needed_later;
        }
        Ok(())
    }

    /// Stores the results up to the last effect.
    pub(super) fn update(mut self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        self.encoded.truncate(self.needed);
        receipts::store(txn, self.id, self.database, Some(self.encoded.into()), true)
    }
}
