//! The two changes to LevelDB that rely on its private symbols, because it has no switch for them.
//! `docs/decisions/leveldb.md` has the measurements that justify them.
//!
//! - **Checksums use the processor's CRC-32C instruction.**
//! - **Point reads do not trigger compactions.** LevelDB compacts a table after about 100 reads have searched it
//!   without finding their key (a *seek compaction*). That threshold assumes a hard disk. With more keys than fit in
//!   the row cache, random reads keep LevelDB compacting constantly. Scans can still trigger a compaction, which helps
//!   to remove tombstones.
//!
//! `build.rs` passes `--wrap` to the linker, which redirects calls of `SYMBOL` to `__wrap_SYMBOL` and calls of
//! `__real_SYMBOL` to the original.

use super::slice;
use std::cell::Cell;
use std::ffi::{c_char, c_void};

/// Overrides `leveldb::crc32c::Extend(uint32_t, const char*, size_t)` from LevelDB's `util/crc32c.h` with a
/// hardware-accelerated implementation. LevelDB's table-driven one can dominate a worker's CPU profile.
///
/// The override works because the linker takes only unresolved symbols from a library. On targets that mangle
/// the name differently, such as 32-bit ones, LevelDB keeps its own implementation.
///
/// # Safety
///
/// `start` must point to `length` readable bytes.
#[unsafe(export_name = "_ZN7leveldb6crc32c6ExtendEjPKcm")]
unsafe extern "C" fn extend_checksum(crc: u32, start: *const c_char, length: usize) -> u32 {
    #[cfg(test)]
    tests::CHECKSUM_CALLS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    // SAFETY: guaranteed by the caller.
    crc32c::crc32c_append(crc, unsafe { slice(start, length) })
}

/// `leveldb::Slice`.
#[repr(C)]
struct Slice {
    start: *const u8,
    length: usize,
}

// Linking fails if one of these symbols does not exist.
unsafe extern "C" {
    // Declared in LevelDB's `db/version_set.h`. Both return whether a compaction is needed.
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
    use super::*;
    use crate::store::leveldb::LevelDbState;
    use crate::store::tests::leveldb_context;
    use leveldb::compaction::Compaction;
    use leveldb::database::Database;
    use leveldb::iterator::Iterable;
    use leveldb::kv::KV;
    use leveldb::options::{Options, ReadOptions, WriteOptions};
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use std::time::{Duration, Instant};

    fn open(dir: &std::path::Path) -> Database<i32> {
        Database::open(dir, Options { create_if_missing: true, ..Options::new() }).unwrap()
    }

    /// Counts calls to [`extend_checksum`].
    pub(super) static CHECKSUM_CALLS: AtomicU64 = AtomicU64::new(0);

    #[test]
    fn crc32c_override_is_correct_and_used_by_leveldb() {
        // RFC 3720, B.4.
        let ascending: Vec<u8> = (0..32).collect();
        for (bytes, crc) in
            [(&[0; 32][..], 0x8a91_36aa), (&[0xff; 32], 0x62a8_ab43), (&ascending, 0x46dd_794e)]
        {
            let (first, second) = bytes.split_at(5);
            // SAFETY: the pointer and length come from a slice.
            let extend = |crc, part: &[u8]| unsafe { extend_checksum(crc, part.as_ptr().cast(), part.len()) };
            assert_eq!(extend(extend(0, first), second), crc);
        }
        let dir = tempfile::tempdir().unwrap();
        let before = CHECKSUM_CALLS.load(Relaxed);
        drop(LevelDbState::open(&dir.path().join("new"), true, &leveldb_context()).unwrap());
        assert!(CHECKSUM_CALLS.load(Relaxed) > before, "LevelDB did not use the CRC-32C override");
    }

    #[test]
    fn scans_trigger_compactions_but_point_reads_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path());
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
