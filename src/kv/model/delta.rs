//! The new contents of a page, as a difference from its previous contents.
//!
//! A delta is the size (u16) and the CRC-32 (u32) of the new contents, both little-endian, followed by an LZ4
//! block whose dictionary is the previous contents.

use crate::error::{Error, ErrorCode, Result};
use crate::store::record::checksum;
use lz4_flex::block::{compress_with_dict, decompress_with_dict};

/// Returns the delta from `old` to `new`, unless it would save nothing.
pub fn between(old: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    let size = u16::try_from(new.len()).ok()?;
    let block = compress_with_dict(new, old);
    let delta = [&size.to_le_bytes()[..], &checksum(new).to_le_bytes(), &block].concat();
    // A committed delta that cannot be applied would stop every replica.
    (delta.len() < new.len() && decode(old, &delta).is_some()).then_some(delta)
}

/// Returns the new contents of a page whose contents were `old`.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] if the result is not what the delta was made from.
pub fn apply(old: Option<&[u8]>, delta: &[u8]) -> Result<Vec<u8>> {
    let mismatch = || Error::new(ErrorCode::Corrupt, "a log entry changes a page that is missing or differs");
    old.and_then(|old| decode(old, delta)).ok_or_else(mismatch)
}

fn decode(old: &[u8], delta: &[u8]) -> Option<Vec<u8>> {
    let (size, rest) = delta.split_first_chunk()?;
    let (expected, block) = rest.split_first_chunk()?;
    let new = decompress_with_dict(block, u16::from_le_bytes(*size).into(), old).ok()?;
    (checksum(&new) == u32::from_le_bytes(*expected)).then_some(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delta_applies_only_to_the_page_that_it_was_made_from() {
        let mut old: Vec<u8> = (0..=255).collect();
        let new = [&old[..100], b"inserted", &old[100..]].concat();
        let delta = between(&old, &new).unwrap();
        assert_eq!(apply(Some(&old), &delta).unwrap(), new);
        assert!(apply(Some(&old), &delta[..delta.len() - 1]).is_err());
        assert!(apply(None, &delta).is_err());
        old[50] = 0;
        assert!(apply(Some(&old), &delta).is_err());
    }
}
