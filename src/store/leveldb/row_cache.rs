//! The rows that are in use, in memory. A hit avoids reading and checksumming a block.
//!
//! A row enters the cache when it is read, or when it is written *again*. Followers read nothing, and the second rule
//! keeps them warm for the rows that change. A row that is written once takes no memory.
//!
//! A scan of the members of a small collection would need a new iterator each time, so such a
//! [table](crate::store::keys::guard) is cached as a whole. A write to any of its rows removes it.

use crate::error::{Error, ErrorCode, Result};
use crate::store::keys::{self, RowKey};
use crate::store::page_cache;
use crate::store::state::share_row;
use bytes::Bytes;
use foldhash::fast::RandomState;
use quick_cache::sync::{Cache, GuardResult};
use quick_cache::{OptionsBuilder, Weighter};
use std::cell::Cell;
use std::time::Duration;

/// Estimated size of an average row in memory, in bytes.
pub const TYPICAL_ROW_SIZE: usize = 256;
/// A shard is locked while its hash table grows. With a million rows, that would block the replica thread for long
/// enough to cause an election.
const MAX_SHARD_SIZE: usize = 4 << 20;

thread_local! {
    static IS_SWEEPING: Cell<bool> = const { Cell::new(false) };
}

/// Runs `read` without caching what it finds. This is for jobs that read every key once, such as a backup.
pub fn without_caching<T>(read: impl FnOnce() -> T) -> T {
    /// Restores the mode even if `read` panics.
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_SWEEPING.set(self.0);
        }
    }

    let _restore = Restore(IS_SWEEPING.replace(true));
    read()
}

/// The contents of a row in the cache, which clones them for each reader. A deleted row costs a read too, because the
/// filter still has it.
struct CachedRow(Option<Bytes>);

impl Clone for CachedRow {
    fn clone(&self) -> CachedRow {
        CachedRow(self.0.as_ref().map(share_row))
    }
}

/// Weighs a cached row by its size in bytes plus an estimated overhead.
#[derive(Clone)]
struct RowWeighter;

impl Weighter<RowKey, CachedRow> for RowWeighter {
    fn weight(&self, row: &RowKey, CachedRow(value): &CachedRow) -> u64 {
        (row.len() + value.as_ref().map_or(0, Bytes::len)) as u64 + 128
    }
}

pub struct RowCache(Cache<RowKey, CachedRow, RowWeighter, RandomState>);

/// Returns the name under which the table of `row` is cached, if that is a member. No row has such a key.
pub fn table_name(row: &[u8]) -> Option<RowKey> {
    keys::decode_member(row)?;
    Some(keys::END.iter().chain(&row[..keys::MEMBER_PREFIX_LEN]).copied().collect())
}

impl RowCache {
    /// Creates a cache of `size` bytes.
    pub fn new(size: usize) -> Result<RowCache> {
        let options = OptionsBuilder::new()
            .estimated_items_capacity(size / TYPICAL_ROW_SIZE)
            .weight_capacity(size as u64)
            .shards((size / MAX_SHARD_SIZE).max(4 * crate::system::cpu_count()))
            .build()
            .map_err(|error| Error::new(ErrorCode::Internal, "cannot create the row cache").cause(error))?;
        Ok(RowCache(Cache::with_options(options, RowWeighter, RandomState::default(), Default::default())))
    }

    #[inline]
    pub fn get(&self, row: &[u8]) -> Option<Option<Bytes>> {
        self.0.get(row).map(|CachedRow(value)| value)
    }

    /// Returns the cached contents of `row`, or else those that `read` finds.
    pub fn load(&self, row: &[u8], read: impl FnOnce() -> Result<Option<Vec<u8>>>) -> Result<Option<Bytes>> {
        if IS_SWEEPING.get() {
            return self.get(row).map_or_else(|| Ok(read()?.map(Bytes::from)), Ok);
        }
        // Another thread may be reading the same row from the disk, and a probe must not wait for it.
        let timeout = page_cache::is_probing().then_some(Duration::ZERO);
        match self.0.get_value_or_guard(&RowKey::from(row), timeout) {
            GuardResult::Value(CachedRow(value)) => Ok(value),
            GuardResult::Timeout => Ok(read()?.map(Bytes::from)),
            GuardResult::Guard(guard) => {
                let found = read()?.map(|value| Bytes::from(value.into_boxed_slice()));
                // A concurrent write invalidates the guard, so a stale value is never cached.
                let _ = guard.insert(CachedRow(found.as_ref().map(share_row)));
                Ok(found)
            }
        }
    }

    /// Follows a write to the database. Each row comes with its new contents if they are to be cached.
    pub fn update(&self, changes: impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)>) {
        let mut last_table = None;
        for (row, value) in changes {
            let table = table_name(&row);
            if table != last_table {
                table.iter().for_each(|table| drop(self.0.remove(table)));
                last_table = table;
            }
            // Removing also invalidates the guard of a read in flight. Inserting does not, if the row is too large.
            if value.is_none() || !self.0.contains_key(&row[..]) {
                self.0.remove(&row[..]);
            }
            if let Some(value) = value {
                self.0.insert(RowKey::from(&row[..]), CachedRow(Some(value.into())));
            }
        }
    }

    pub fn clear(&self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::keys::Space;
    use crate::store::leveldb::LevelDbState;
    use crate::store::state::State as _;
    use crate::store::tests::{leveldb_context, rows};

    #[test]
    fn read_racing_with_a_write_does_not_cache_a_stale_value() {
        let member = keys::member(Space::Index, 1, 2, b"a");
        let table = table_name(&member).unwrap();
        for name in [&member[..], &table] {
            for new in [None, Some(vec![1]), Some(vec![1; 1 << 20])] {
                let cache = RowCache::new(64 << 10).unwrap();
                let read = || {
                    cache.update([(member.clone(), new)].into_iter());
                    Ok(Some(b"old".to_vec()))
                };
                assert_eq!(cache.load(name, read).unwrap().unwrap(), "old");
                assert!(cache.get(name).flatten().is_none_or(|cached| cached != "old"));
            }
        }
    }

    #[test]
    fn only_rows_that_clients_read_or_rewrite_are_cached() {
        let dir = tempfile::tempdir().unwrap();
        let state = LevelDbState::open(&dir.path().join("index"), true, &leveldb_context()).unwrap();
        let names = ["unused", "swept", "read", "rewritten"];
        state.write(&rows(&names.map(|name| (name, Some("1"))))).unwrap();
        state.write(&rows(&[("rewritten", Some("2"))])).unwrap();
        assert_eq!(without_caching(|| state.get(b"swept")).unwrap().unwrap(), b"1");
        state.get(b"read").unwrap();
        assert_eq!(names.map(|name| state.cache.get(name.as_bytes()).is_some()), [false, false, true, true]);
    }
}
