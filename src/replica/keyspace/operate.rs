//! Operations on strings, applied: each finds the rows as the one before it left them.

use super::{Keyspace, expired};
use crate::cluster::slot_migration::SlotSet;
use crate::cluster::slots::slot;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::blob::Blob;
use crate::replica::changes::Changes;
use crate::replica::command::{Condition, Put, Reply};
use crate::replica::operation::{
    self, Action, ChunkedValue, ExpireWhen, Expiry, LONGEST, Operation, Operations, Outcome, Refusal, Ttl,
};
use crate::store::keys;
use crate::store::record::{Meta, Record, checksum};

/// A clear copies two rows per remembered request in one log entry, so a flush avoids it above this number.
const MAX_REQUESTS_TO_CARRY_OVER: u64 = 50_000;

/// The limits that a command's operations are checked against, in bytes.
#[derive(Clone, Copy)]
struct Limits {
    /// What is left for values in the reply.
    reply: usize,
    /// The maximum length of a value.
    value: u64,
}

impl Keyspace {
    /// Executes the transactions in order, or none of them if a watched key has changed. A transaction that exceeds a limit is rolled
    /// back. If that is only because the entry's budget is used up, it and all later ones get no outcomes and are submitted again.
    pub(super) fn operate(&mut self, changes: &mut Changes<'_>, operations: Operations) -> Result<Reply> {
        let Operations { watched, list, lengths, max_reply, max_value } = operations;
        for (key, version) in &watched {
            if self.live(self.current(changes, key)?.as_ref()) != *version {
                return Ok(Reply::Operated(None));
            }
        }
        let mut limits = Limits { reply: max_reply, value: max_value };
        let mut outcomes = Vec::with_capacity(list.len());
        let mut list = list.into_iter();
        for length in lengths {
            let (start, counters, limits_before) = (outcomes.len(), self.counters.clone(), limits);
            changes.savepoint();
            let key_counts = self.key_counts.savepoint();
            let mut transaction = list.by_ref().take(length);
            while let Some(operation) = transaction.next() {
                match self.operate_once(changes, operation, &mut limits)? {
                    Outcome::Refused(refusal) if refusal.aborts() => {
                        changes.roll_back();
                        self.key_counts.roll_back(key_counts);
                        (self.counters, limits) = (counters, limits_before);
                        outcomes.truncate(start);
                        if refusal == Refusal::TooMuchWork && self.budget.is_reduced() {
                            return Ok(Reply::Operated(Some(outcomes)));
                        }
                        outcomes.resize(start + length, Outcome::Refused(refusal));
                        transaction.for_each(drop);
                        break;
                    }
                    outcome => outcomes.push(outcome),
                }
            }
            self.budget.begin_transaction();
        }
        Ok(Reply::Operated(Some(outcomes)))
    }

    /// Empties `database` (all databases if `None`) if that is possible without visiting its keys, and replies
    /// with the slots that are now known to be empty.
    pub(super) fn flush(&mut self, changes: &mut Changes<'_>, database: Option<u8>) -> Result<Reply> {
        let counts = self.key_counts.owned();
        let total: i64 = counts.iter().map(|count| count.keys).sum();
        let to_remove = database
            .map_or(total, |database| counts.get(usize::from(database)).map_or(0, |count| count.keys));
        let can_clear = to_remove == total
            && self.migrations.touches().is_none()
            && self.counters.requests <= MAX_REQUESTS_TO_CARRY_OVER;
        if can_clear {
            self.clear(changes)?;
        }
        // The target of a migration may already accept writes to slots that are frozen here.
        let is_empty = can_clear || (to_remove == 0 && !self.migrations.freezes_any());
        Ok(Reply::Flushed(if is_empty { self.slots.assigned_slots() } else { SlotSet::default() }))
    }

    /// Charges `operation` against `limits` and the entry's budget, before it reads or writes a value. `live` is the current state of
    /// its key.
    fn admit(&self, operation: &Operation, live: Option<&Meta>, limits: &mut Limits) -> Result<(), Refusal> {
        let Operation { if_value, action, .. } = operation;
        let size = live.filter(|meta| meta.chunks.is_none()).map_or(0, |meta| meta.size);
        let computed = match action {
            Action::Append(more) => size + more.len() as u64,
            // An offset beyond `LONGEST` is rejected later, with the error that Redis clients expect.
            Action::SetRange(at, more) if !more.is_empty() && *at < LONGEST as u64 => {
                size.max(at + more.len() as u64)
            }
            _ => 0,
        };
        let length = computed.max(operation.longest_value());
        if length > limits.value {
            return Err(Refusal::ValueTooLarge { length, limit: limits.value });
        }
        let returned = live.map_or(0, |meta| action.bytes_returned(meta));
        limits.reply = limits.reply.checked_sub(returned).ok_or(Refusal::ReplyTooLarge)?;
        let read = if if_value.is_some() || action.reads_value() { size } else { 0 };
        let rewritten = match action {
            // The copy usually shares the stored value, but not one computed in this entry, and snapshots send it once per key.
            Action::Copy { rename: false, .. } => size,
            // A longer result is refused without being built.
            _ => computed.min(size.max(LONGEST as u64)),
        };
        if self.budget.try_charge(read + rewritten) { Ok(()) } else { Err(Refusal::TooMuchWork) }
    }

    /// Executes one operation.
    fn operate_once(
        &mut self,
        changes: &mut Changes<'_>,
        operation: Operation,
        limits: &mut Limits,
    ) -> Result<Outcome> {
        let old = changes.get(&keys::record(&operation.key))?.map(Record::decode_unverified).transpose()?;
        let now = self.counters.clock;
        let live = old.as_ref().filter(|record| !expired(&record.meta, now));
        if let Err(refusal) = self.admit(&operation, live.map(|record| &record.meta), limits) {
            return Ok(Outcome::Refused(refusal));
        }
        let Operation { key, if_value, action } = operation;
        let answers = action.returns_value();
        let reads = if_value.is_some() || action.reads_value();
        let (mut loaded, mut chunked) = (None, None);
        if let Some(record) = live {
            if let Some(parts) = record.meta.chunks {
                if answers && if_value.is_none() {
                    // A sweep that was proposed before this point only collects chunks that were already garbage.
                    let pin = self.downloads.begin(parts.upload);
                    chunked = Some(ChunkedValue { slot: slot(&key), parts, size: record.meta.size, pin });
                } else if reads || matches!(action, Action::Copy { .. }) {
                    return Ok(Outcome::Refused(Refusal::InParts));
                }
            }
            if reads {
                record.verify_checksum()?;
            }
            if reads && record.meta.indirect {
                // Here nobody can wait until another member has given it.
                let damaged = |error: Error| match error.code() {
                    ErrorCode::Migrating | ErrorCode::Repairing | ErrorCode::ValueUnrecoverable => {
                        Error::new(ErrorCode::Corrupt, error.detail())
                    }
                    _ => error,
                };
                loaded = Some(changes.load_value(&key, record).map_err(damaged)?);
            }
        }
        let read = loaded.as_ref().or(live);
        let value = read.map(|record| record.value());
        if if_value.is_some() && if_value.as_ref().map(|value| &value[..]) != value {
            return Ok(if live.is_some() { Outcome::Unmet } else { Outcome::Absent });
        }
        let ends = live.and_then(|record| record.meta.expires);
        let left = ends.map(|at| at.saturating_sub(now));
        let found = || match chunked {
            Some(chunked) => Outcome::Chunked(chunked),
            None => value.map_or(Outcome::Absent, |value| Outcome::Value(value.to_vec())),
        };
        let facts = old.as_ref().map(|record| record.meta.clone());
        Ok(match action {
            Action::Get => found(),
            Action::GetRange(..) | Action::Stat => action.read(read, now),
            Action::Set { value, checksum, ttl, if_exists, get } => {
                let before = if get { found() } else { Outcome::Done };
                if if_exists.is_some_and(|exists| exists != live.is_some()) {
                    return Ok(if get { before } else { Outcome::Unmet });
                }
                let ttl = match ttl {
                    Ttl::Never => None,
                    Ttl::Keep => left,
                    Ttl::Until(expiry) => expiry.time(now, ends).map(|at| at.saturating_sub(now)),
                };
                self.set(changes, key, (value, checksum), ttl, facts);
                before
            }
            Action::SetAllAbsent(pairs) => {
                for (key, _) in &pairs {
                    if self.current(changes, key)?.is_some_and(|meta| !expired(&meta, now)) {
                        return Ok(Outcome::Unmet);
                    }
                }
                for (key, value) in pairs {
                    let old = self.current(changes, &key)?;
                    self.set(changes, key.into_vec(), summed(value), None, old);
                }
                Outcome::Done
            }
            Action::Delete | Action::GetDelete => {
                let before = if answers { found() } else { Outcome::Done };
                let exists = live.is_some();
                if let Some(facts) = facts {
                    self.remove(changes, &key, &facts);
                }
                if !exists {
                    return Ok(Outcome::Absent);
                }
                self.counters.version += 1;
                before
            }
            Action::Increment(by) => {
                let Some(number) = value.map_or(Some(0), operation::integer) else {
                    return Ok(Outcome::Refused(Refusal::NotAnInteger));
                };
                let Some(sum) = number.checked_add(by) else {
                    return Ok(Outcome::Refused(Refusal::Overflow));
                };
                self.set(changes, key, summed(sum.to_string().into_bytes()), left, facts);
                Outcome::Number(sum)
            }
            Action::IncrementFloat(by) => match operation::add(value.unwrap_or(b"0"), by.as_bytes()) {
                Err(refusal) => Outcome::Refused(refusal),
                Ok(sum) => {
                    self.set(changes, key, summed(sum.clone().into_bytes()), left, facts);
                    Outcome::Value(sum.into_bytes())
                }
            },
            Action::Append(more) => {
                let at = value.map_or(0, <[u8]>::len);
                self.write_at(changes, key, (value, at, &more), left, facts)
            }
            Action::SetRange(_, more) if more.is_empty() => {
                Outcome::Number(value.map_or(0, |value| value.len() as i64))
            }
            Action::SetRange(at, more) => {
                let at = usize::try_from(at).unwrap_or(usize::MAX);
                self.write_at(changes, key, (value, at, &more), left, facts)
            }
            Action::Expire(expiry, when) => {
                let Some(record) = live else { return Ok(Outcome::Absent) };
                let Some(at) = expiry.time(now, ends).filter(|at| allows(when, ends, *at)) else {
                    return Ok(Outcome::Unmet);
                };
                match at.checked_sub(now) {
                    // Who holds a lock for less time than is over still holds it.
                    None | Some(0) if matches!(expiry, Expiry::Later(_)) => {}
                    None | Some(0) => {
                        self.remove(changes, &key, &record.meta);
                        self.counters.version += 1;
                    }
                    ttl => self.store_again(changes, &key, record, ttl, facts),
                }
                Outcome::Done
            }
            Action::Persist => match live {
                None => Outcome::Absent,
                Some(_) if left.is_none() => Outcome::Unmet,
                Some(record) => {
                    self.store_again(changes, &key, record, None, facts);
                    Outcome::Done
                }
            },
            Action::Copy { to, replace, rename } => {
                let Some(record) = live else { return Ok(Outcome::Absent) };
                let other = self.current(changes, &to)?;
                if !replace && other.as_ref().is_some_and(|meta| !expired(meta, now)) {
                    return Ok(Outcome::Unmet);
                }
                if to != key {
                    self.store_again(changes, &to, record, left, other);
                    if rename {
                        self.remove(changes, &key, &record.meta);
                    }
                }
                Outcome::Done
            }
        })
    }

    fn set(
        &mut self,
        changes: &mut Changes<'_>,
        key: Vec<u8>,
        (value, checksum): (Blob, u32),
        ttl: Option<u64>,
        old: Option<Meta>,
    ) {
        let content_type = String::new();
        let put = Put { key, value, checksum, content_type, ttl, condition: Condition::Any };
        self.store(changes, &put, old, None);
    }

    /// Stores a value with `more` from the position `at` on.
    fn write_at(
        &mut self,
        changes: &mut Changes<'_>,
        key: Vec<u8>,
        (value, at, more): (Option<&[u8]>, usize, &[u8]),
        ttl: Option<u64>,
        old: Option<Meta>,
    ) -> Outcome {
        let Some(end) = at.checked_add(more.len()).filter(|end| *end <= LONGEST) else {
            return Outcome::Refused(Refusal::TooLong);
        };
        let mut value = value.unwrap_or_default().to_vec();
        value.resize(value.len().max(end), 0);
        value[at..end].copy_from_slice(more);
        let length = value.len() as i64;
        self.set(changes, key, summed(value), ttl, old);
        Outcome::Number(length)
    }

    /// Stores what `record` holds under `key`, where `old` was, with another time to live.
    fn store_again(
        &mut self,
        changes: &mut Changes<'_>,
        key: &[u8],
        record: &Record,
        ttl: Option<u64>,
        old: Option<Meta>,
    ) {
        let Meta { checksum, content_type, .. } = record.meta.clone();
        let (key, value) = (key.to_vec(), record.value().to_vec().into());
        let put = Put { key, value, checksum, content_type, ttl, condition: Condition::Any };
        self.store(changes, &put, old, Some(&record.meta));
    }
}

/// A value that was made here, and its checksum.
fn summed(value: impl Into<Blob>) -> (Blob, u32) {
    let value = value.into();
    let checksum = checksum(&value);
    (value, checksum)
}

/// Whether a key that expires at `ends` may be made to expire at `at`.
fn allows(when: ExpireWhen, ends: Option<u64>, at: u64) -> bool {
    when.expires.is_none_or(|expires| expires == ends.is_some())
        && match when.later {
            None => true,
            Some(true) => ends.is_some_and(|ends| at > ends),
            Some(false) => ends.is_none_or(|ends| at < ends),
        }
}
