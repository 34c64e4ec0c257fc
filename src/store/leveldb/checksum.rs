//! The CRC-32C function that a patch makes LevelDB use.

use super::slice;
use std::ffi::c_char;

/// Returns the checksum of the bytes that `crc` covers, followed by the given ones.
///
/// # Safety
///
/// `start` must point to `length` readable bytes.
#[unsafe(export_name = "catstore_extend_crc32c")]
unsafe extern "C" fn extend_checksum(crc: u32, start: *const c_char, length: usize) -> u32 {
    #[cfg(test)]
    tests::CHECKSUM_CALLS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    // SAFETY: guaranteed by the caller.
    crc32c::crc32c_append(crc, unsafe { slice(start, length) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::leveldb::LevelDbState;
    use crate::store::tests::leveldb_context;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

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
        // LevelDB tests the function with one call, and falls back to its own if that fails.
        assert!(CHECKSUM_CALLS.load(Relaxed) > before + 1, "LevelDB did not use the CRC-32C override");
    }
}
