//! Remembers when keys were last read, in a table of fixed size that readers update without locks.
//!
//! Time is the group's version counter, so that a read compares with the version of a record. A race or a collision can
//! only make a key seem older or newer than it is.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of entries among which a key has its place. It replaces the oldest.
const WAYS: usize = 4;
/// An entry has this many bits of the key's hash below the low bits of the version.
const TAG_BITS: u32 = u16::BITS;

#[derive(Debug)]
pub struct RecentReads(Box<[[AtomicU64; WAYS]]>);

impl RecentReads {
    /// Creates a table for about `keys` keys.
    pub fn new(keys: usize) -> RecentReads {
        RecentReads((0..=keys / WAYS).map(|_| Default::default()).collect())
    }

    pub fn record(&self, key: &[u8], version: u64) {
        let (entries, tag) = self.place_of(key);
        let new = version << TAG_BITS | u64::from(tag);
        let rank = |entry: &&AtomicU64| {
            let old = entry.load(Ordering::Relaxed);
            (old as u16 != tag, old)
        };
        // The threads that read a hot key should not take its cache line from each other.
        if let Some(entry) = entries.iter().min_by_key(rank)
            && entry.load(Ordering::Relaxed) != new
        {
            entry.store(new, Ordering::Relaxed);
        }
    }

    /// Returns the version at which `key` was last read, or 0 if that is not known.
    pub fn last_read(&self, key: &[u8]) -> u64 {
        let (entries, tag) = self.place_of(key);
        let mut entries = entries.iter().map(|entry| entry.load(Ordering::Relaxed));
        entries.find(|entry| *entry as u16 == tag).map_or(0, |entry| entry >> TAG_BITS)
    }

    fn place_of(&self, key: &[u8]) -> (&[AtomicU64; WAYS], u16) {
        let hash = foldhash::quality::FixedState::default().hash_one(key);
        (&self.0[(hash >> TAG_BITS) as usize % self.0.len()], hash as u16)
    }
}
