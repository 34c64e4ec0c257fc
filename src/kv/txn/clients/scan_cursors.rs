//! The `SCAN` cursors that a node has issued to its clients and to scripts.
//!
//! A scan resumes after a key, but a cursor is a number, so the node that issues it stores the key, in memory.
//!
//! Every tenant has its own table and memory quota. When a table is full, it evicts:
//!
//! 1. cursors that were already used, which are kept only so that a client can repeat a page;
//! 2. the oldest cursor of the connection that holds the most, unless it holds only a few.
//!
//! If neither frees enough memory, the new scan is rejected. A client that abandons scans thus evicts its own
//! cursors, not those of other clients.
//!
//! Scripts keep cursors in keys from one run to the next, and may be evaluated more than once. Their cursors therefore
//! neither expire nor count as used. The most recent ones are kept, in a part of the quota.

use crate::access::Tenant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::MAX_KEY_LEN;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// How long a cursor stays valid.
const CURSOR_TTL: Duration = Duration::from_secs(600);
/// How often expired cursors are freed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// The memory quota for the cursors of one tenant. Scans in progress may use twice as much, so that they can finish
/// while new ones are rejected.
const QUOTA_BYTES: usize = 8 << 20;
/// The quota shrinks, down to the minimum, as the cursors of all tenants approach this size.
const TOTAL_BYTES: usize = 64 << 20;
const MIN_QUOTA_BYTES: usize = 128 << 10;
/// The approximate memory usage of a cursor, excluding its key.
const CURSOR_OVERHEAD: usize = 256;
/// A connection with at most this many unused cursors never loses one to eviction.
const PROTECTED_CURSORS: usize = 4;
/// Scripts may use the quota divided by this.
const SCRIPT_QUOTA_DIVISOR: usize = 4;
const _: () = assert!(MIN_QUOTA_BYTES / SCRIPT_QUOTA_DIVISOR >= CURSOR_OVERHEAD + MAX_KEY_LEN);
/// Lua 5.1 and `cjson` print 14 digits of a number.
const SCRIPT_CURSOR_BITS: u32 = 46;

/// The cursors that this node has issued. Times are measured from its start, and keys have no database prefix.
#[derive(Debug, Default)]
pub struct ScanCursors(Mutex<Tables>);

#[derive(Debug, Default)]
struct Tables {
    by_tenant: HashMap<Tenant, CursorTable>,
    /// When expired cursors are next freed.
    next_expiry: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Holder {
    /// The client connection with this ID.
    Connection(i64),
    /// Nobody, because the cursor has been used.
    Used,
    Scripts,
}

/// The cursors of one tenant.
#[derive(Debug, Default)]
struct CursorTable {
    /// Each cursor with its sequence number.
    entries: HashMap<u64, (u64, StoredCursor)>,
    last_sequence: u64,
    /// The holder, sequence number and value of each cursor.
    by_holder: BTreeSet<(Holder, u64, u64)>,
    /// The number of cursors of each connection.
    counts: HashMap<i64, usize>,
    /// The same data as `counts`, ordered by count.
    by_count: BTreeSet<(usize, i64)>,
    bytes: usize,
    script_bytes: usize,
}

#[derive(Debug)]
struct StoredCursor {
    /// The key after which the scan resumes.
    after: Vec<u8>,
    holder: Holder,
    expires: Duration,
}

impl StoredCursor {
    fn size(&self) -> usize {
        CURSOR_OVERHEAD + self.after.len()
    }
}

impl CursorTable {
    fn insert(&mut self, cursor: u64, entry: StoredCursor) {
        self.remove(cursor);
        self.last_sequence += 1;
        self.by_holder.insert((entry.holder, self.last_sequence, cursor));
        self.account(&entry, 1);
        self.entries.insert(cursor, (self.last_sequence, entry));
    }

    fn remove(&mut self, cursor: u64) -> Option<StoredCursor> {
        let (sequence, entry) = self.entries.remove(&cursor)?;
        self.by_holder.remove(&(entry.holder, sequence, cursor));
        self.account(&entry, -1);
        Some(entry)
    }

    /// Adds `entry` to the totals if `sign` is 1, and subtracts it if `sign` is -1.
    fn account(&mut self, entry: &StoredCursor, sign: isize) {
        let bytes = sign * entry.size().cast_signed();
        self.bytes = self.bytes.saturating_add_signed(bytes);
        match entry.holder {
            Holder::Connection(id) => {
                let old = self.counts.remove(&id).unwrap_or(0);
                self.by_count.remove(&(old, id));
                let new = old.saturating_add_signed(sign);
                if new > 0 {
                    self.counts.insert(id, new);
                    self.by_count.insert((new, id));
                }
            }
            Holder::Used => {}
            Holder::Scripts => self.script_bytes = self.script_bytes.saturating_add_signed(bytes),
        }
    }

    fn oldest_of(&self, holder: Holder) -> Option<u64> {
        self.by_holder.range((holder, 0, 0)..(holder, u64::MAX, 0)).next().map(|(.., cursor)| *cursor)
    }

    /// The next cursor to evict for a client, or `None` if no cursor may be evicted.
    fn eviction_candidate(&self) -> Option<u64> {
        self.oldest_of(Holder::Used).or_else(|| {
            let (_, id) = self.by_count.last().filter(|(count, _)| *count > PROTECTED_CURSORS)?;
            self.oldest_of(Holder::Connection(*id))
        })
    }
}

impl Tables {
    /// Returns the quota of `tenant` in bytes.
    fn quota(&self, tenant: Tenant) -> usize {
        let others = self.by_tenant.iter().filter(|(other, _)| **other != tenant);
        let held: usize = others.map(|(_, table)| table.bytes).sum();
        TOTAL_BYTES.saturating_sub(held).clamp(MIN_QUOTA_BYTES, QUOTA_BYTES)
    }

    fn free_expired(&mut self, now: Duration) {
        if now < self.next_expiry {
            return;
        }
        self.next_expiry = now + EXPIRY_INTERVAL;
        self.by_tenant.retain(|_, table| {
            let expired = table.entries.iter().filter(|(_, (_, entry))| now >= entry.expires);
            for cursor in expired.map(|(cursor, _)| *cursor).collect::<Vec<_>>() {
                table.remove(cursor);
            }
            !table.entries.is_empty()
        });
    }
}

impl ScanCursors {
    /// Stores the cursor of a client's `connection`. `resumed` is false for the first page of a scan.
    ///
    /// # Errors
    ///
    /// `Overloaded` if the tenant has too many unfinished scans.
    pub fn insert(
        &self,
        tenant: Tenant,
        cursor: u64,
        connection: i64,
        after: Vec<u8>,
        resumed: bool,
        now: Duration,
    ) -> Result<()> {
        let entry = StoredCursor { after, holder: Holder::Connection(connection), expires: now + CURSOR_TTL };
        let mut tables = self.0.lock();
        tables.free_expired(now);
        let quota = tables.quota(tenant);
        let table = tables.by_tenant.entry(tenant).or_default();
        while table.bytes + entry.size() > quota
            && let Some(victim) = table.eviction_candidate()
        {
            table.remove(victim);
        }
        if table.bytes + entry.size() > if resumed { 2 * quota } else { quota } {
            let detail = format!("the cursors of this token's unfinished scans exceed {} KiB", quota >> 10);
            return Err(Error::new(ErrorCode::Overloaded, detail)
                .hint("retry later; unused cursors expire after ten minutes"));
        }
        table.insert(cursor, entry);
        Ok(())
    }

    /// Returns the key of a cursor that a client has sent, and marks the cursor as used.
    pub fn resume(&self, tenant: Tenant, cursor: u64, now: Duration) -> Option<Vec<u8>> {
        let mut tables = self.0.lock();
        let table = tables.by_tenant.get_mut(&tenant)?;
        let entry = table.remove(cursor).filter(|entry| now < entry.expires)?;
        let after = entry.after.clone();
        let holder = match entry.holder {
            Holder::Connection(_) | Holder::Used => Holder::Used,
            Holder::Scripts => Holder::Scripts,
        };
        table.insert(cursor, StoredCursor { holder, ..entry });
        Some(after)
    }

    /// Returns a script's cursor for the keys after `after`. It is never 0, and depends only on the key.
    pub fn issue_to_script(&self, tenant: Tenant, after: &[u8]) -> u64 {
        let hash =
            blake3::hash(after).as_bytes().iter().take(8).fold(0, |bits, byte| bits << 8 | u64::from(*byte));
        let cursor = hash >> (64 - SCRIPT_CURSOR_BITS) | 1;
        let mut tables = self.0.lock();
        let quota = tables.quota(tenant);
        let table = tables.by_tenant.entry(tenant).or_default();
        table.insert(
            cursor,
            StoredCursor { after: after.to_vec(), holder: Holder::Scripts, expires: Duration::MAX },
        );
        while table.script_bytes > quota / SCRIPT_QUOTA_DIVISOR
            && let Some(oldest) = table.oldest_of(Holder::Scripts)
        {
            table.remove(oldest);
        }
        cursor
    }

    /// Returns the key that `cursor` was issued for, unless that has been forgotten.
    pub fn get(&self, tenant: Tenant, cursor: u64) -> Option<Vec<u8>> {
        self.0.lock().by_tenant.get(&tenant)?.entries.get(&cursor).map(|(_, entry)| entry.after.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;

    fn key(number: u64) -> Vec<u8> {
        format!("{number:4000}").into_bytes()
    }

    #[test]
    fn full_table_rejects_new_scans_until_cursors_expire() {
        let cursors = ScanCursors::default();
        let insert =
            |tenant, id, resumed, now| cursors.insert(tenant, id, id as i64, key(id), resumed, now).is_ok();
        let stored = (1..10_000).filter(|id| insert(Tenant(7), *id, false, START)).count();
        assert_eq!(stored, QUOTA_BYTES / (CURSOR_OVERHEAD + 4000));
        assert!(insert(Tenant(7), 20_000, true, START), "a scan in progress continues");
        assert!(insert(Tenant(8), 20_000, false, START), "another tenant is not affected");
        assert!(cursors.resume(Tenant(8), 1, START).is_none());
        assert!(cursors.resume(Tenant(7), 1, START).is_some());
        assert!(cursors.resume(Tenant(7), 1, START).is_some(), "a page can be repeated");
        assert!(cursors.resume(Tenant(7), 2, CURSOR_TTL).is_none());
        assert!(insert(Tenant(7), 20_001, false, CURSOR_TTL));
        let tables = &cursors.0.lock().by_tenant;
        assert_eq!((tables.len(), tables[&Tenant(7)].by_holder.len()), (1, 1));
    }

    #[test]
    fn scripts_and_clients_evict_only_their_own_cursors() {
        let cursors = ScanCursors::default();
        let tenant = Tenant(7);
        cursors.insert(tenant, 1, 1, key(1), false, START).unwrap();
        let issued: Vec<u64> =
            (0..5000).map(|number| cursors.issue_to_script(tenant, &key(number))).collect();
        assert_eq!(cursors.resume(tenant, 1, START), Some(key(1)));
        (2..5000).for_each(|id| cursors.insert(tenant, id, 1, key(id), false, 10 * CURSOR_TTL).unwrap());
        assert_eq!(cursors.get(tenant, issued[0]), None);
        assert_eq!(cursors.get(tenant, issued[4600]), Some(key(4600)));
        assert_eq!(cursors.get(Tenant(8), issued[4600]), None);
    }
}
