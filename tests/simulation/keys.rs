//! The key set. Hash tags place several keys in each slot, so that transactions can span keys in any cluster.

use catstore::kv::Key;
use std::sync::LazyLock;

pub const KEY_COUNT: usize = 12;
/// Hash tags whose slots are far apart.
const TAGS: [&str; 4] = ["a", "b", "c", "d"];

static KEYS: LazyLock<[(Key, u16); KEY_COUNT]> = LazyLock::new(|| {
    std::array::from_fn(|number| {
        let name = format!("{{{}}}{number}", TAGS[number % TAGS.len()]);
        let key = Key::from_stored(name.into()).expect("the key has a valid length");
        let slot = key.slot();
        (key, slot)
    })
});

pub fn key(number: usize) -> Key {
    KEYS[number].0.clone()
}

pub fn slot(number: usize) -> u16 {
    KEYS[number].1
}

/// The inverse of [`key`].
pub fn number(key: &[u8]) -> Option<usize> {
    KEYS.iter().position(|(known, _)| **known == *key)
}

/// Returns the numbers of all keys in the same slot as key `number`.
pub fn in_same_slot(number: usize) -> Vec<usize> {
    (0..KEY_COUNT).filter(|other| slot(*other) == slot(number)).collect()
}

/// Returns the slots that contain keys.
pub fn slots() -> [u16; TAGS.len()] {
    std::array::from_fn(slot)
}
