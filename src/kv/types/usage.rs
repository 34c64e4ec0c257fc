//! Adds up a range of one group's keys by prefix.
//!
//! Records are stored in byte order, so the keys of a prefix are adjacent, and only the last entry ever grows.

use super::export::key_type;
use super::keyspace::has_only_dead_records;
use crate::api::slots::{database_prefix, database_slots, slot};
use crate::api::{KeyType, LARGEST_KEYS, Usage, UsageEntry};
use crate::error::Error;
use crate::kv::model::glob::{Matcher, fixed_prefix};
use crate::kv::model::{Failure, GroupUsage, Reply};
use crate::kv::txn::Txn;
use crate::store::{keys, record};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::ops::{ControlFlow, Range};

/// A step ends after this much work: bytes of rows, and steps of pattern matching.
const MAX_WORK: u64 = 8 << 20;
/// The least work that a row counts as, which limits a step to 32,768 rows.
const MIN_ROW_WORK: u64 = 256;
/// An entry counts towards [`UsageQuery::limit`] once more for every this many bytes of its name.
const NAME_BYTES_PER_ENTRY: usize = 128;

/// Selects the keys to add up. Names lack the prefix of their database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageQuery {
    pub database: u8,
    /// Keys that the caller may not read are left out.
    pub prefix: Vec<u8>,
    /// A glob pattern for the whole name. Its length bounds the work for one key.
    pub pattern: Option<Vec<u8>>,
    pub key_type: Option<KeyType>,
    /// The range begins after this key.
    pub after: Option<Vec<u8>>,
    /// The range ends with this key, which an earlier step has reached. That doubles the limits, so that the
    /// step reaches it again even if keys have been added.
    pub until: Option<Vec<u8>>,
    /// The number of entries after which the step ends.
    pub limit: usize,
    /// Whether a key without a further separator gets an entry.
    pub lists_keys: bool,
}

impl UsageQuery {
    /// Runs one step, and replies with [`Reply::Usage`].
    pub(super) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        txn.check_unfrozen(&database_slots(self.database))?;
        txn.require_full_budget()?;
        let rows = self.rows(txn)?;
        let name_start = database_prefix(self.database).len();
        let scale = if self.until.is_some() { 2 } else { 1 };
        let mut room = self.limit * scale as usize;
        let work = Cell::new(0);
        let mut matcher = Matcher::new(|steps| {
            work.set(work.get() + steps);
            Ok::<(), Failure>(())
        });
        let mut step = GroupUsage {
            slots: txn.slots().assigned_slots(),
            departure: txn.migrations().departure(),
            ..GroupUsage::default()
        };
        if has_only_dead_records(txn, self.database) {
            return Ok(Reply::Usage(Box::new(step)));
        }
        for (from, to) in keys::database_ranges(self.database) {
            txn.scan(&from.max(rows.start.clone()), &to.min(rows.end.clone()), |row, value| {
                let key = keys::record_key(row).unwrap_or_default();
                let name = key.get(name_start..).unwrap_or_default();
                // Expired keys count, as they do towards the limit. Hiding one could also require a log entry.
                let (meta, _) = record::decode_meta(value)?;
                let key_type = key_type(meta.value_type);
                if step.slots.contains(slot(key))
                    && !txn.control().is_dead(key, &meta)
                    && self.key_type.is_none_or(|wanted| wanted == key_type)
                    && self.pattern.as_ref().map_or(Ok(true), |pattern| matcher.matches(pattern, name))?
                {
                    let bytes = key.len() as u64 + meta.logical_size();
                    room = room.saturating_sub(self.count(&mut step.usage, name, key_type, bytes));
                    name.clone_into(&mut step.last_counted);
                }
                work.set(work.get() + MIN_ROW_WORK.max((row.len() + value.len()) as u64));
                if room == 0 || work.get() >= scale * MAX_WORK {
                    step.after = Some(name.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            })?;
            if step.after.is_some() {
                break;
            }
        }
        txn.charge_reply(step.size() as u64)?;
        Ok(Reply::Usage(Box::new(step)))
    }

    /// Returns the rows that the prefix, the token, the pattern and the range all permit. In database 0, they can
    /// include those of other databases.
    fn rows(&self, txn: &Txn<'_>) -> Result<Range<Vec<u8>>, Error> {
        let stored = |name: &[u8]| [&database_prefix(self.database)[..], name].concat();
        let row_after = |name: &[u8]| [&keys::record(&stored(name))[..], &[0]].concat();
        let permitted = txn.caller().stored_prefix(self.database, &self.prefix)?;
        let (mut from, mut to) = keys::records_with_prefix(&permitted);
        if let Some(pattern) = &self.pattern {
            let (start, end) = keys::records_with_prefix(&stored(fixed_prefix(pattern)));
            from = from.max(start);
            to = to.min(end);
        }
        if let Some(after) = &self.after {
            from = from.max(row_after(after));
        }
        if let Some(until) = &self.until {
            to = to.min(row_after(until));
        }
        Ok(from..to)
    }

    /// Adds a key to `usage`, and returns how much of the limit that has used.
    fn count(&self, usage: &mut Usage<Vec<u8>>, name: &[u8], key_type: KeyType, bytes: u64) -> usize {
        let key_entry = || UsageEntry { name: name.to_vec(), key_type: Some(key_type), keys: 1, bytes };
        usage.keys += 1;
        usage.bytes += bytes;
        let rank = usage.largest.partition_point(|other| other.bytes >= bytes);
        if rank < LARGEST_KEYS {
            usage.largest.insert(rank, key_entry());
            usage.largest.truncate(LARGEST_KEYS);
        }

        let separator = name.iter().skip(self.prefix.len()).position(|byte| matches!(byte, b':' | b'/'));
        let entry = match separator {
            Some(offset) => {
                let prefix = &name[..=self.prefix.len() + offset];
                if let Some(last) = usage.entries.last_mut()
                    && last.name == prefix
                {
                    last.keys += 1;
                    last.bytes += bytes;
                    return 0;
                }
                UsageEntry { name: prefix.to_vec(), key_type: None, keys: 1, bytes }
            }
            None if self.lists_keys => key_entry(),
            None => return 0,
        };
        let weight = 1 + entry.name.len() / NAME_BYTES_PER_ENTRY;
        usage.entries.push(entry);
        weight
    }
}
