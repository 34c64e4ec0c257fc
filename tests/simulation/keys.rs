//! The key set. Hash tags place several keys in each slot so that batches can span keys.

use catstore::cluster::slots::slot;

pub const KEY_COUNT: u64 = 12;
/// Hash tags whose slots are far apart.
const TAGS: [&str; 4] = ["a", "b", "c", "d"];

/// Returns the numbers of all keys in the same slot as key `number`.
pub fn in_same_slot(number: u64) -> Vec<u64> {
    (0..KEY_COUNT).filter(|other| other % 4 == number % 4).collect()
}

pub fn key(number: u64) -> Vec<u8> {
    format!("{{{}}}{number}", TAGS[number as usize % 4]).into_bytes()
}

/// The inverse of [`key`]. Returns [`KEY_COUNT`] for an unknown key.
pub fn number(key: &[u8]) -> u64 {
    String::from_utf8_lossy(key)
        .split_once('}')
        .and_then(|(_, number)| number.parse().ok())
        .unwrap_or(KEY_COUNT)
}

/// Returns the slots that contain keys.
pub fn slots() -> [u16; 4] {
    TAGS.map(|tag| slot(tag.as_bytes()))
}
