//! Removes expired keys and fields, one database at a time.

use crate::api::slots::slot;
use crate::encoding::codec::Blob;
use crate::error::ErrorCode;
use crate::kv::model::entry::{Change, Instruction};
use crate::kv::model::{CommandError, Failure, Key};
use crate::kv::txn::collection::dictionary::Dictionary;
use crate::kv::txn::{Txn, is_expired};
use crate::store::keys;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The number of rows of the expiry index that are read at a time.
const PAGE_ROWS: usize = 128;
/// A step ends once it has added this many bytes to the log entry, as a few dozen long keys do.
const MAX_STEP_BYTES: u64 = 2 << 20;

/// For each database, a position before which the expiry index has no row of a served slot. A database whose
/// cursor lies in the future needs no scan, and a scan does not step over the tombstones of earlier ones.
///
/// Every replica derives the cursors from the entries that it applies. They are not stored: a database without a cursor
/// is scanned from its first row.
#[derive(Debug, Clone, Default)]
pub struct ExpiryCursors {
    rows: BTreeMap<u8, Blob>,
    /// The clock of the last applied entry. Later entries write no earlier expiry time.
    pub clock: u64,
}

impl ExpiryCursors {
    /// The cursors of a read, which expires nothing.
    pub const NONE: &ExpiryCursors = &ExpiryCursors { rows: BTreeMap::new(), clock: 0 };

    /// Applies [`Instruction::AdvanceExpiryCursor`].
    pub fn advance(&mut self, row: Blob) {
        if let Some(database) = keys::expiry_database(&row) {
            self.rows.insert(database, row);
        }
    }

    /// Moves a cursor back to `row`, if that is a new row of the index before it.
    #[inline]
    pub fn include(&mut self, row: &[u8]) {
        if let Some(cursor) = keys::expiry_database(row).and_then(|database| self.rows.get_mut(&database))
            && *row < cursor[..]
        {
            *cursor = row.to_vec().into();
        }
    }

    pub fn reset(&mut self) {
        self.rows.clear();
    }

    /// Returns whether a key of `database` may have expired by `now`.
    pub fn is_due(&self, database: u8, now: u64) -> bool {
        let end = || keys::expiries_from(database, now.saturating_add(1));
        self.rows.get(&database).is_none_or(|cursor| cursor[..] < end()[..])
    }

    /// Returns where a scan starts. It also finds the rows of the entries that have not been applied.
    pub(super) fn start(&self, database: u8) -> Vec<u8> {
        match self.rows.get(&database) {
            Some(cursor) => cursor.to_vec().min(keys::expiries_from(database, self.clock)),
            None => keys::expiries_from(database, 0),
        }
    }
}

impl Txn<'_> {
    /// Removes expired keys and fields of `database`, until that has used up `allowance` or the step has run
    /// for `time_us`. Returns whether more may remain.
    pub fn expire_keys(
        &mut self,
        database: u8,
        allowance: &mut usize,
        time_us: u64,
    ) -> Result<bool, Failure> {
        if !self.count_of(database).has_expiry_times() {
            return Ok(false);
        }
        let last = keys::expiries_from(database, u64::MAX);

        // Go through the rows in pages, up to the first one that is not due.
        let end = keys::expiries_from(database, self.now().saturating_add(1));
        let mut cursor = self.environment.expiry_cursors.start(database);
        let mut has_more = true;
        'pages: while has_more {
            let mut rows = Vec::new();
            self.scan(&cursor, &last, |row, _| {
                rows.push(row.to_vec());
                let is_last = rows.len() == PAGE_ROWS || *row >= end[..];
                Ok(if is_last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            if rows.len() < PAGE_ROWS {
                rows.push(last.clone());
            }
            for row in rows {
                cursor = row;
                has_more = cursor < end;
                if !has_more || *allowance == 0 {
                    break 'pages;
                }
                *allowance -= self.expire_key(database, &cursor, *allowance)?;
                cursor.push(0);
                // A hash that has used up the allowance may have further expired fields.
                let is_large = self.overlay.pending_bytes() >= MAX_STEP_BYTES || self.is_half_spent();
                if *allowance == 0 || is_large || self.budget.spent_us() >= time_us {
                    break 'pages;
                }
            }
        }
        self.push_instruction(Instruction::AdvanceExpiryCursor(cursor.into()));
        Ok(has_more)
    }

    /// Handles a row of the expiry index. Returns how much of the `allowance` of keys and fields that took, at least 1.
    fn expire_key(&mut self, database: u8, row: &[u8], allowance: usize) -> Result<usize, Failure> {
        let Some((time, key)) = keys::decode_expiry(row) else { return Ok(1) };
        if !self.serves(slot(key)) || self.control().lock_of(database).is_some() {
            return Ok(1);
        }
        match self.load(&keys::record(key))?.filter(|stored| stored.meta.due_at() == Some(time)) {
            None => self.delete_row(row).map(|()| 1),
            Some(stored)
                if is_expired(&stored.meta, self.now()) || self.control().is_dead(key, &stored.meta) =>
            {
                self.delete_record(key, &stored, Change::Expired).map(|()| 1)
            }
            Some(_) => self.expire_fields(&Key::from_stored(key.to_vec().into())?, allowance),
        }
    }

    /// A damaged hash is skipped, so that it does not keep other keys from expiring.
    fn expire_fields(&mut self, key: &Key, allowance: usize) -> Result<usize, Failure> {
        let result = self.with_savepoint(|txn| {
            match Dictionary::<false>::open(txn, key).and_then(|hash| hash.remove_expired(txn, allowance)) {
                Err(Failure::Abort(error))
                    if matches!(
                        error.code(),
                        ErrorCode::Corrupt | ErrorCode::ValueUnrecoverable | ErrorCode::Internal
                    ) =>
                {
                    Err(CommandError::new("ERR the hash is damaged").into())
                }
                result => result,
            }
        });
        match result {
            Err(Failure::Command(_)) => Ok(1),
            result => result.map(|removed| removed.max(1)),
        }
    }
}
