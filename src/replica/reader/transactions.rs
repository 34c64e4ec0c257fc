//! Read-only transactions, evaluated on the leader without a log entry. Each one sees a single applied index.

use super::{Reader, ValueParts};
use crate::cluster::slots::slot;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::keyspace::expired;
use crate::replica::operation::{
    Action, ChunkedValue, MAX_REPLY_BYTES, Operation, Operations, Outcome, Refusal,
};
use crate::store::keys;
use crate::store::record::{self, Meta, Record};

/// How much one call of [`Reader::read`] may read.
#[derive(Debug, Clone, Copy)]
pub struct ReadBudget {
    keys: usize,
    bytes: usize,
    /// Whether the calling thread may block on chunked values. If so, no larger budget is available either.
    may_block: bool,
}

impl ReadBudget {
    /// What a network thread may read without delaying other connections.
    pub const SMALL: ReadBudget = ReadBudget { keys: 1024, bytes: 1 << 20, may_block: false };
    /// The budget on the blocking pool.
    pub const LARGE: ReadBudget = ReadBudget { keys: usize::MAX, bytes: MAX_REPLY_BYTES, may_block: true };
}

/// Why [`Reader::read`] returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Every transaction has its outcomes.
    Done,
    /// The next transaction does not fit in the remaining budget.
    OutOfBudget,
    /// A watched key has changed.
    WatchFailed,
    /// A key has expired, but the log does not show that yet. The transactions must go through the log, or a later leader with a
    /// slower clock could still return the key.
    NeedsLog,
}

impl Reader {
    /// Evaluates read-only transactions and appends their outcomes to `outcomes`, starting with the first transaction that has none.
    /// `now` is the group's clock in milliseconds.
    ///
    /// # Errors
    ///
    /// The same as [`Reader::get`].
    pub fn read(
        &self,
        operations: &Operations,
        outcomes: &mut Vec<Outcome>,
        now: u64,
        mut budget: ReadBudget,
    ) -> Result<Progress> {
        self.check_adopted()?;
        let mut reply_left = operations.max_reply.saturating_sub(outcomes.iter().map(Outcome::size).sum());
        let (mut end, mut progress) = (0, Progress::Done);
        for transaction in operations.transactions() {
            let start = end;
            end += transaction.len();
            if start < outcomes.len() {
                continue;
            }
            let has_largest_budget = budget.bytes == ReadBudget::LARGE.bytes;
            progress =
                self.read_transaction(operations, transaction, outcomes, now, &mut budget, &mut reply_left)?;
            if progress == Progress::OutOfBudget && has_largest_budget {
                outcomes.resize(end, Outcome::Refused(Refusal::ReplyTooLarge));
            }
            if progress != Progress::Done {
                break;
            }
        }
        self.check_unchanged().map(|()| progress)
    }

    /// Appends the outcomes of `transaction` if it returns [`Progress::Done`], and none otherwise.
    fn read_transaction(
        &self,
        operations: &Operations,
        transaction: &[Operation],
        outcomes: &mut Vec<Outcome>,
        now: u64,
        budget: &mut ReadBudget,
        reply_left: &mut usize,
    ) -> Result<Progress> {
        let watched = &operations.watched;
        let Some(keys_left) = budget.keys.checked_sub(watched.len() + transaction.len()) else {
            return Ok(Progress::OutOfBudget);
        };
        let keys = watched.iter().map(|(key, _)| &key[..]).chain(transaction.iter().map(|it| &it.key[..]));
        let rows = keys.map(|key| self.published.serves(slot(key)).map(|()| keys::record(key)));
        let rows = rows.collect::<Result<Vec<_>>>()?;
        // Keeps the value log files that the rows point to.
        let _pin = self.state.value_log().pin();
        let found = match &rows[..] {
            [row] => self.state.get(row).map(|value| Some(vec![value])),
            rows => self.state.get_many(rows, budget.bytes),
        };
        let Some(found) = self.stop_on_failure(found)? else { return Ok(Progress::OutOfBudget) };

        let row_bytes = found.iter().flatten().map(Vec::len).sum();
        let (mut records, mut bytes, mut returned) = (Vec::with_capacity(found.len()), 0usize, 0usize);
        for (index, value) in found.into_iter().enumerate() {
            let record = self.stop_on_failure(value.map(Record::decode_unverified).transpose())?;
            let record = record.filter(|record| !expired(&record.meta, self.published.counters.clock));
            if let Some(Record { meta, .. }) = &record {
                if expired(meta, now) {
                    return Ok(Progress::NeedsLog);
                }
                let action = index.checked_sub(watched.len()).map(|index| &transaction[index].action);
                let action = action.unwrap_or(&Action::Stat);
                if *action == Action::Get && meta.chunks.is_some() && !budget.may_block {
                    return Ok(Progress::OutOfBudget);
                }
                bytes = bytes.saturating_add(bytes_read(action, meta));
                returned = returned.saturating_add(action.bytes_returned(meta));
            }
            records.push(record);
        }
        let versions = records.iter().map(|record| record.as_ref().map(|record| record.meta.version));
        if watched.iter().zip(versions).any(|((_, expected), version)| *expected != version) {
            return Ok(Progress::WatchFailed);
        }
        let Some(bytes_left) = budget.bytes.checked_sub(bytes) else { return Ok(Progress::OutOfBudget) };
        budget.keys = keys_left;
        if returned > *reply_left {
            budget.bytes = budget.bytes.saturating_sub(row_bytes);
            outcomes.extend(vec![Outcome::Refused(Refusal::ReplyTooLarge); transaction.len()]);
            return Ok(Progress::Done);
        }
        (budget.bytes, *reply_left) = (bytes_left, *reply_left - returned);

        // All chunks are pinned before any is read, which takes time.
        let start = outcomes.len();
        for (operation, record) in transaction.iter().zip(records.into_iter().skip(watched.len())) {
            outcomes.push(self.outcome(operation, record, now)?);
        }
        for outcome in &mut outcomes[start..] {
            if let Outcome::Chunked(value) = outcome {
                *outcome = Outcome::Value(self.read_chunks(value)?);
            }
        }
        Ok(Progress::Done)
    }

    /// Returns the outcome of a read whose key has `record`. The caller has held a value log pin since before it read the row.
    fn outcome(&self, operation: &Operation, record: Option<Record>, now: u64) -> Result<Outcome> {
        let Operation { key, action, .. } = operation;
        let Some(record) = record.as_ref().filter(|_| action.reads_value()) else {
            return Ok(action.read(record.as_ref(), now));
        };
        if let (Action::Get, Some(parts)) = (action, record.meta.chunks) {
            let pin = self.published.downloads.begin(parts.upload);
            // The pin only protects chunks that were still referenced when it was taken.
            let row = self.stop_on_failure(self.state.get(&keys::record(key)))?;
            let current = self.stop_on_failure(row.map(|row| record::decode_meta(&row)).transpose())?;
            if current.and_then(|(meta, _)| meta.chunks) != Some(parts) {
                return Err(Error::new(
                    ErrorCode::Migrating,
                    "the value was replaced while it was being read",
                ));
            }
            return Ok(Outcome::Chunked(ChunkedValue {
                slot: slot(key),
                parts,
                size: record.meta.size,
                pin,
            }));
        }
        self.stop_on_failure(record.verify_checksum())?;
        let loaded = record.meta.indirect.then(|| record.load_value(key, self.state.value_log()));
        let loaded = self.stop_on_failure(loaded.transpose())?;
        Ok(action.read(Some(loaded.as_ref().unwrap_or(record)), now))
    }

    /// Reads a whole chunked value. Blocks.
    ///
    /// # Errors
    ///
    /// The same as [`ValueParts::read`].
    pub fn read_chunks(&self, value: &ChunkedValue) -> Result<Vec<u8>> {
        let ChunkedValue { slot, parts, size, pin } = value.clone();
        let chunks = ValueParts { shared: self.shared.clone(), slot, parts, _pin: pin };
        let mut bytes = Vec::with_capacity(size as usize);
        for number in 0..size.div_ceil(parts.chunk_size.into()) {
            bytes.extend_from_slice(&chunks.read(number as u32)?);
        }
        Ok(bytes)
    }
}

/// Returns how many bytes `action` reads from a key with this metadata.
fn bytes_read(action: &Action, meta: &Meta) -> usize {
    match action {
        Action::Get => action.bytes_returned(meta),
        _ if meta.chunks.is_none() && action.reads_value() => meta.size as usize,
        _ => 0,
    }
}
