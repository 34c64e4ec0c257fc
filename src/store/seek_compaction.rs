//! Stops point reads from triggering LevelDB compactions.
//!
//! LevelDB compacts a table after about 100 reads have searched it without finding their key (a *seek
//! compaction*). That threshold assumes a hard disk. With more keys than fit in the row cache, random reads keep
//! LevelDB compacting constantly, which takes CPU time and disk bandwidth from requests. RocksDB removed the
//! feature, but LevelDB has no option to disable it.
//!
//! `build.rs` therefore passes `--wrap` to the linker, which redirects calls of `SYMBOL` to `__wrap_SYMBOL` and
//! calls of `__real_SYMBOL` to the original. Scans can still trigger a compaction, which helps to remove
//! tombstones. This module is part of the binary because linker options do not apply to users of the library.

use std::cell::Cell;
use std::ffi::c_void;

/// `leveldb::Slice`.
#[repr(C)]
struct Slice {
    start: *const u8,
    length: usize,
}

// Declared in LevelDB's `db/version_set.h`. Both return whether a compaction is needed. Linking fails if LevelDB
// lacks either symbol.
unsafe extern "C" {
    #[link_name = "__real__ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE"]
    fn real_update_stats(version: *mut c_void, stats: *const c_void) -> bool;
    #[link_name = "__real__ZN7leveldb7Version16RecordReadSampleENS_5SliceE"]
    fn real_record_read_sample(version: *mut c_void, key: Slice) -> bool;
}

thread_local! {
    /// Whether this thread is inside [`record_read_sample`]. LLD, unlike GNU ld, also redirects that function's
    /// call of `UpdateStats`, which must not be ignored.
    static IN_SCAN: Cell<bool> = const { Cell::new(false) };
}

/// Wraps `Version::UpdateStats`, which counts an unsuccessful search of a table, and ignores point reads.
///
/// # Safety
///
/// Only LevelDB may call this function.
#[unsafe(export_name = "__wrap__ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE")]
unsafe extern "C" fn update_stats(version: *mut c_void, stats: *const c_void) -> bool {
    // SAFETY: the arguments are passed on unchanged.
    IN_SCAN.get() && unsafe { real_update_stats(version, stats) }
}

/// Wraps `Version::RecordReadSample`, which iterators call about once per MiB, and which calls `UpdateStats`.
///
/// # Safety
///
/// Only LevelDB may call this function.
#[unsafe(export_name = "__wrap__ZN7leveldb7Version16RecordReadSampleENS_5SliceE")]
unsafe extern "C" fn record_read_sample(version: *mut c_void, key: Slice) -> bool {
    IN_SCAN.set(true);
    // SAFETY: the arguments are passed on unchanged.
    let needs_compaction = unsafe { real_record_read_sample(version, key) };
    IN_SCAN.set(false);
    needs_compaction
}

#[cfg(test)]
mod tests {
    use leveldb::compaction::Compaction;
    use leveldb::database::Database;
    use leveldb::iterator::Iterable;
    use leveldb::kv::KV;
    use leveldb::options::{Options, ReadOptions, WriteOptions};
    use std::time::{Duration, Instant};

    #[test]
    fn scans_trigger_compactions_but_point_reads_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { create_if_missing: true, ..Options::new() };
        let database: Database<i32> = Database::open(dir.path(), options).unwrap();
        // Compacting an empty range writes the memtable to a table, and waits for the background thread.
        let flush = || database.compact(&i32::MAX, &i32::MAX);
        let has_compacted =
            || std::fs::read_to_string(dir.path().join("LOG")).unwrap().contains("Compacting");
        // The newer table covers key 2, but does not contain it.
        for keys in [&[1, 2, 3][..], &[1, 3]] {
            keys.iter().for_each(|key| database.put(WriteOptions::new(), key, &[0; 100_000]).unwrap());
            flush();
        }
        for _ in 0..1000 {
            assert!(database.get(ReadOptions::new(), 2).unwrap().is_some());
        }
        flush();
        assert!(!has_compacted());

        let deadline = Instant::now() + Duration::from_secs(60);
        while !has_compacted() {
            assert!(Instant::now() < deadline, "timed out waiting for a compaction");
            assert_eq!(database.keys_iter(ReadOptions::new()).count(), 3);
        }
    }
}
