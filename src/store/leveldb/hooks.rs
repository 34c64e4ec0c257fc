//! Changes to LevelDB's behavior for which the bindings have no option.
//!
//! - **Tables have Bloom filters.** Without them, a lookup reads a block from every level.
//! - **Reads take part in [`page_cache::probe`].**
//! - **Point reads do not trigger compactions.** LevelDB compacts a table after about 100 reads have searched it
//!   without finding their key (a *seek compaction*). That threshold assumes a hard disk. With more keys than fit in
//!   the row cache, random reads keep LevelDB compacting constantly, which takes CPU time and disk bandwidth from
//!   requests. Scans can still trigger a compaction, which helps to remove tombstones.
//!
//! `build.rs` passes `--wrap` to the linker, which redirects calls of `SYMBOL` to `__wrap_SYMBOL` and calls of
//! `__real_SYMBOL` to the original. This module is part of the binary because linker options do not apply to users
//! of the library. The library is correct without it, and can read the same files.

use catstore::internals::store::leveldb::FOOTER_SIZE;
use catstore::internals::store::page_cache;
use leveldb_sys as sys;
use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};
use std::os::fd::BorrowedFd;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicPtr, Ordering};

/// Gives a false-positive rate of about 1% (LevelDB, `doc/index.md`, "Filters").
const FILTER_BITS_PER_ROW: c_int = 10;

/// `leveldb::Slice`.
#[repr(C)]
struct Slice {
    start: *const u8,
    length: usize,
}

// Linking fails if one of these symbols does not exist.
unsafe extern "C" {
    #[link_name = "__real_leveldb_open"]
    fn real_open(
        options: *mut sys::leveldb_options_t,
        name: *const c_char,
        error: *mut *mut c_char,
    ) -> *mut sys::leveldb_t;
    #[link_name = "__real_pread"]
    fn real_pread(fd: c_int, buffer: *mut u8, length: usize, offset: libc::off_t) -> isize;
    // The next two are declared in LevelDB's `db/version_set.h`. Both return whether a compaction is needed.
    #[link_name = "__real__ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE"]
    fn real_update_stats(version: *mut c_void, stats: *const c_void) -> bool;
    #[link_name = "__real__ZN7leveldb7Version16RecordReadSampleENS_5SliceE"]
    fn real_record_read_sample(version: *mut c_void, key: Slice) -> bool;
}

/// Wraps `leveldb_open`, and adds a filter policy to the options. Tables that were written without it stay readable.
///
/// # Safety
///
/// The same as for `leveldb_open`, and no other thread may use `options`.
#[unsafe(export_name = "__wrap_leveldb_open")]
unsafe extern "C" fn open(
    options: *mut sys::leveldb_options_t,
    name: *const c_char,
    error: *mut *mut c_char,
) -> *mut sys::leveldb_t {
    // SAFETY: the call has no preconditions.
    static POLICY: LazyLock<AtomicPtr<sys::leveldb_filterpolicy_t>> =
        LazyLock::new(|| unsafe { sys::leveldb_filterpolicy_create_bloom(FILTER_BITS_PER_ROW) }.into());
    // SAFETY: the policy is immutable and is never destroyed, so all databases can share it.
    unsafe {
        sys::leveldb_options_set_filter_policy(options, POLICY.load(Ordering::Relaxed));
        real_open(options, name, error)
    }
}

/// Wraps `pread`, with which LevelDB reads its tables.
///
/// # Safety
///
/// The same as for `pread`.
#[unsafe(export_name = "__wrap_pread")]
unsafe extern "C" fn pread(fd: c_int, buffer: *mut u8, length: usize, offset: libc::off_t) -> isize {
    if !page_cache::is_probing() {
        // SAFETY: the arguments are passed on unchanged.
        return unsafe { real_pread(fd, buffer, length, offset) };
    }
    // A probe must not open a table, which begins with reading its footer: LevelDB would ignore a failure to read
    // the filter, and keep the table open without it. A data block of the same size misses too, which is harmless.
    let result = if length == FOOTER_SIZE {
        Err(page_cache::miss())
    } else {
        // SAFETY: the caller passes an open file and `length` writable bytes, which are initialized first.
        let (file, bytes) = unsafe {
            buffer.write_bytes(0, length);
            (BorrowedFd::borrow_raw(fd), std::slice::from_raw_parts_mut(buffer, length))
        };
        page_cache::read_cached(file, bytes, offset as u64)
    };
    let Err(error) = result else { return length as isize };
    // SAFETY: `errno` is a thread-local variable.
    unsafe { *libc::__errno_location() = error.raw_os_error() };
    -1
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
    use catstore::internals::store::page_cache::{is_supported, probe};
    use leveldb::compaction::Compaction;
    use leveldb::database::Database;
    use leveldb::iterator::Iterable;
    use leveldb::kv::KV;
    use leveldb::options::{Options, ReadOptions, WriteOptions};
    use std::time::{Duration, Instant};

    fn open(dir: &std::path::Path) -> Database<i32> {
        catstore::internals::store::leveldb::disable_mmap();
        Database::open(dir, Options { create_if_missing: true, ..Options::new() }).unwrap()
    }

    /// Returns the number of read system calls that this thread has made.
    fn reads() -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok()).unwrap()
    }

    #[test]
    fn tables_have_filters_and_are_not_opened_by_a_probe() {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path());
        // LevelDB's hash function is weak for four-byte keys that differ only in their last byte.
        let spread = |key: i32| key * 1_000_003;
        (0..1000).for_each(|key| database.put(WriteOptions::new(), spread(2 * key), &[0; 100]).unwrap());
        database.compact(&i32::MAX, &i32::MAX);
        drop(database);

        let database = open(dir.path());
        let get = |key| database.get(ReadOptions { fill_cache: false, ..ReadOptions::new() }, key);
        assert!(!probe(|| assert!(get(0).is_err())));
        assert!(get(0).unwrap().is_some());
        assert_eq!(probe(|| drop(get(0))), is_supported());
        let before = reads();
        assert!((0..1000).all(|key| get(spread(2 * key + 1)).unwrap().is_none()));
        let blocks = reads() - before;
        assert!(blocks < 100, "1,000 lookups of absent keys read {blocks} blocks");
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
