//! The key set. Hash tags place several keys in each slot, so that transactions can span keys in any cluster.

use catstore::internals::kv::Key;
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

/// The type of value that a collection key holds whenever it exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A list that is popped more often than it is pushed to, so that pops block.
    Queue,
    List,
    Hash,
    Set,
    SortedSet,
    Stream,
    /// A string that is modified in place.
    Blocks,
    HyperLogLog,
}

const KINDS: [Kind; 8] = [
    Kind::Queue,
    Kind::List,
    Kind::Hash,
    Kind::Set,
    Kind::SortedSet,
    Kind::Stream,
    Kind::Blocks,
    Kind::HyperLogLog,
];
/// The number of slots that hold one collection key of each kind. These slots also hold the first string keys.
pub const COLLECTION_SLOTS: usize = 2;
pub const COLLECTION_COUNT: usize = COLLECTION_SLOTS * KINDS.len();

/// Collection keys sort after the string keys, so that they do not push string keys out of listings.
static COLLECTIONS: LazyLock<[Key; COLLECTION_COUNT]> = LazyLock::new(|| {
    std::array::from_fn(|number| {
        let name = format!("~{{{}}}{:?}", TAGS[number / KINDS.len()], KINDS[number % KINDS.len()]);
        Key::from_stored(name.into()).expect("the key has a valid length")
    })
});

/// Returns the collection key of `kind` in the same slot as the string key with index `number`.
pub fn collection(number: usize, kind: Kind) -> Key {
    COLLECTIONS[number * KINDS.len() + kind as usize].clone()
}

/// Returns the index of `key`, which is less than [`COLLECTION_COUNT`], or `None` if it is not a collection key.
pub fn collection_number(key: &[u8]) -> Option<usize> {
    key.starts_with(b"~").then(|| COLLECTIONS.iter().position(|known| **known == *key))?
}

pub fn collection_slot(number: usize) -> u16 {
    slot(number / KINDS.len())
}

/// Returns the slots that contain keys.
pub fn slots() -> [u16; TAGS.len()] {
    std::array::from_fn(slot)
}
