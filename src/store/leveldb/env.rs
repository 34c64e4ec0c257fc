//! How LevelDB opens and reads its tables. `env.cc` installs these functions as part of a `leveldb::Env`.
//!
//! They differ from LevelDB's own in three ways:
//!
//! - Tables are not memory-mapped, so a bad sector is reported as an error instead of killing the process.
//! - Reads take part in [`page_cache::probe`].
//! - The footer of a table is validated before LevelDB uses it.
//!
//! A patch also limits the open tables by the memory of their indexes and filters, which is what opening them reads.

use crate::store::page_cache;
use crate::system::memory_limit;
use std::ffi::{CStr, OsStr, c_char, c_int};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;

/// The size of a table's footer in bytes. It consists of two block handles, padding, and a magic number.
pub(super) const FOOTER_SIZE: usize = 48;
const TABLE_MAGIC: [u8; 8] = 0xdb47_7524_8b80_fb57_u64.to_le_bytes();
/// The open tables of a database take at most one part in this many of the memory. During a copy, a node has
/// two databases.
const MEMORY_SHARE: usize = 6;

/// Returns the memory for the open tables of one database, in bytes.
#[unsafe(no_mangle)]
extern "C" fn catstore_open_tables_budget() -> usize {
    memory_limit() / MEMORY_SHARE
}

/// Opens the table at `path`. Returns 0 or an `errno`, which is `EBADMSG` for an invalid footer.
///
/// # Safety
///
/// `path` must be a C string.
#[unsafe(no_mangle)]
unsafe extern "C" fn catstore_open_table(path: *const c_char, table: &mut Option<Box<File>>) -> c_int {
    // LevelDB would ignore a failure to read the filter, and keep the table open without it.
    if page_cache::is_probing() {
        return page_cache::miss().raw_os_error();
    }
    // SAFETY: guaranteed by the caller.
    let path = OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes());
    errno_of(File::open(path).and_then(|file| {
        if !has_valid_footer(&file)? {
            return Err(io::Error::from_raw_os_error(libc::EBADMSG));
        }
        *table = Some(Box::new(file));
        Ok(())
    }))
}

/// Reads up to `length` bytes at `offset`, and stores their number in `length`. Returns 0 or an `errno`.
///
/// # Safety
///
/// `buffer` must point to `length` writable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn catstore_read_table(
    table: &File,
    offset: u64,
    buffer: *mut u8,
    length: &mut usize,
) -> c_int {
    // SAFETY: guaranteed by the caller. The bytes are initialized first.
    let bytes = unsafe {
        buffer.write_bytes(0, *length);
        std::slice::from_raw_parts_mut(buffer, *length)
    };
    errno_of(if page_cache::is_probing() {
        page_cache::read_cached(table, bytes, offset).map_err(io::Error::from)
    } else {
        table.read_at(bytes, offset).map(|count| *length = count)
    })
}

#[unsafe(no_mangle)]
extern "C" fn catstore_close_table(table: Box<File>) {
    drop(table);
}

fn errno_of(result: io::Result<()>) -> c_int {
    result.map_or_else(|error| error.raw_os_error().unwrap_or(libc::EIO), |()| 0)
}

/// Checks that a table ends with its metaindex block, its index block and its footer, with no gaps between them.
///
/// No checksum covers the footer, and LevelDB allocates whatever block sizes it specifies, so a flipped bit
/// could exhaust memory. A file without the magic number passes: a crash can leave an incomplete table, and
/// LevelDB reports it if the table is needed.
fn has_valid_footer(file: &File) -> io::Result<bool> {
    let mut footer = [0; FOOTER_SIZE];
    let footer_offset = file.metadata()?.len().saturating_sub(FOOTER_SIZE as u64);
    file.read_at(&mut footer, footer_offset)?;
    // The handles are (offset, size) varints, which postcard encodes the same way. Every block is followed by
    // a five-byte trailer.
    let end = |(offset, size): (u64, u64)| offset.checked_add(size)?.checked_add(5);
    let is_valid =
        postcard::take_from_bytes::<[(u64, u64); 2]>(&footer).is_ok_and(|([metaindex, index], _)| {
            end(metaindex) == Some(index.0) && end(index) == Some(footer_offset)
        });
    Ok(is_valid || !footer.ends_with(&TABLE_MAGIC))
}

#[cfg(test)]
mod tests {
    use crate::store::page_cache::{is_supported, probe};
    use leveldb::compaction::Compaction;
    use leveldb::database::Database;
    use leveldb::iterator::Iterable;
    use leveldb::kv::KV;
    use leveldb::options::{Options, ReadOptions, WriteOptions};

    fn open(dir: &std::path::Path) -> Database<i32> {
        Database::open(dir, Options { create_if_missing: true, ..Options::new() }).unwrap()
    }

    /// Returns the number of read system calls that this thread has made.
    fn reads() -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok()).unwrap()
    }

    #[test]
    fn probing_scan_stops_at_the_first_block_that_is_not_cached() {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path());
        (0..100_000).for_each(|key| database.put(WriteOptions::new(), key, &[0; 100]).unwrap());
        database.compact(&0, &i32::MAX);
        for file in std::fs::read_dir(dir.path()).unwrap() {
            let Ok(file) = std::fs::File::open(file.unwrap().path()) else { continue };
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        }
        let before = reads();
        probe(|| drop(database.iter(ReadOptions { fill_cache: false, ..ReadOptions::new() }).next()));
        let blocks = reads() - before;
        assert!(blocks < 10, "the search for the first row tried {blocks} blocks");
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
}
