//! Detects changes to the source, by comparing two passes over its keys.
//!
//! Comparing misses a change that is undone in time, such as a job that moves back and forth between two lists. The
//! count of writes in `INFO` reveals that too, but it covers every database and key, and many servers hide it.

use crate::api::{Item, KeyType};
use crate::kv::dump::Fragment;
use crate::kv::types::items::Element;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

/// How far two readings of an expiry time may differ, because the source has a clock of its own.
const CLOCK_TOLERANCE_MS: u64 = 2000;

/// When a key expires, on this machine's clock. A TTL counts from some moment between its request and its reply.
#[derive(Debug, Clone, Copy)]
pub struct Expiry {
    /// The lower bound, in milliseconds since the Unix epoch.
    pub earliest: u64,
    /// The upper bound.
    pub latest: u64,
}

/// What `INFO` says about the writes that a server has executed. Expiry is not a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteCount {
    /// The number of writes that no snapshot contains.
    writes: u64,
    /// Whether every write is a client's change to the imported database. A replica also counts expired keys.
    pub is_of_database: bool,
}

impl WriteCount {
    pub fn parse(info: &str, database: u32) -> Option<WriteCount> {
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let mut databases =
            info.lines().filter_map(|line| Some(line.strip_prefix("db")?.split_once(":keys=")?.0));
        Some(WriteCount {
            writes: field("rdb_changes_since_last_save")?.parse().ok()?,
            is_of_database: field("role") == Some("master")
                && databases.all(|name| name == database.to_string()),
        })
    }

    /// Returns a lower bound on the number of writes since `earlier`.
    pub fn since(self, earlier: WriteCount) -> u64 {
        self.writes.saturating_sub(earlier.writes)
    }
}

/// A hash of the contents of a key, which does not depend on how they were divided into pages.
#[derive(Debug, Clone, Copy)]
pub struct Digest {
    key_type: KeyType,
    sum: u64,
    items: u64,
}

impl Digest {
    /// Returns the digest of a key that has no items yet.
    pub fn new(key_type: KeyType) -> Digest {
        Digest { key_type, sum: 0, items: 0 }
    }

    /// Adds the value of a string, or an item. Only the order of a list matters.
    fn add(&mut self, item: impl Hash) {
        let mut hasher = DefaultHasher::new();
        (self.key_type.as_str(), (self.key_type == KeyType::List).then_some(self.items), item)
            .hash(&mut hasher);
        (self.sum, self.items) = (self.sum.wrapping_add(hasher.finish()), self.items + 1);
    }

    /// Adds a whole string, or items of a collection.
    pub fn extend(&mut self, fragment: &Fragment) {
        let items = match fragment {
            Fragment::Bytes(value) => return self.add(value),
            Fragment::Items(items) => items,
        };
        for Element(item) in items {
            match item {
                // The time of delivery is computed from an idle time, so it differs between readings.
                Item::Pending { group, consumer, id, deliveries, .. } => {
                    self.add((group, consumer, id, deliveries));
                }
                item => self.add(item),
            }
        }
    }
}

#[derive(Default)]
struct Record {
    /// The digest and expiry time from the first pass, until the second pass has compared them.
    reading: Option<(u64, Option<Expiry>)>,
    /// Whether the second pass has listed the key, or must skip it.
    is_settled: bool,
}

/// The keys that the source has listed, by the hash of their names.
#[derive(Default)]
pub struct Ledger {
    records: HashMap<[u8; 16], Record>,
    is_second_pass: bool,
    changes: u64,
    /// The name of one key that has changed. The names of deleted keys are not known.
    pub example: Option<Vec<u8>>,
}

impl Ledger {
    /// Starts comparing keys with what has been recorded.
    pub fn begin_second_pass(&mut self) {
        self.is_second_pass = true;
    }

    /// Records that a scan returned `name`. Returns `false` if the key needs no reading, as it is a repetition or
    /// has already failed.
    pub fn list(&mut self, name: &[u8]) -> bool {
        let (count, is_second_pass) = (self.records.len(), self.is_second_pass);
        let record = self.record(name);
        if is_second_pass {
            !std::mem::replace(&mut record.is_settled, true)
        } else {
            self.records.len() > count
        }
    }

    /// Records the contents of a key, or compares them in the second pass.
    pub fn read(&mut self, name: &[u8], digest: Digest, expiry: Option<Expiry>) {
        if !self.is_second_pass {
            self.record(name).reading = Some((digest.sum, expiry));
            return;
        }
        let precedes = |a: Expiry, b: Expiry| a.latest.saturating_add(CLOCK_TOLERANCE_MS) < b.earliest;
        let is_same = self.record(name).reading.take().is_some_and(|(sum, old)| {
            sum == digest.sum
                && old.is_some() == expiry.is_some()
                && old.zip(expiry).is_none_or(|(old, new)| !precedes(old, new) && !precedes(new, old))
        });
        if !is_same {
            self.note_change(name);
        }
    }

    /// Records that a key cannot be imported. Returns whether to report that; in the second pass, it is a change.
    pub fn fail(&mut self, name: &[u8]) -> bool {
        *self.record(name) = Record { reading: None, is_settled: true };
        if self.is_second_pass {
            self.note_change(name);
        }
        !self.is_second_pass
    }

    /// Returns the number of keys that were added, changed or deleted, once the second pass has ended at `now`.
    /// A key that has expired does not count, because its copy expires too.
    pub fn changes(&self, now: u64) -> u64 {
        let missing = self.records.values().filter_map(|record| record.reading);
        let deleted =
            missing.filter(|(_, expiry)| expiry.is_none_or(|at| at.earliest > now + CLOCK_TOLERANCE_MS));
        self.changes + deleted.count() as u64
    }

    fn note_change(&mut self, name: &[u8]) {
        self.changes += 1;
        self.example.get_or_insert_with(|| name.to_vec());
    }

    fn record(&mut self, name: &[u8]) -> &mut Record {
        let hash = blake3::hash(name);
        self.records.entry(std::array::from_fn(|index| hash.as_bytes()[index])).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 100_000;

    /// The elements and expiry time of a key.
    type State<'a> = Option<(&'a str, Option<u64>)>;

    fn changes(key_type: KeyType, passes: [State<'_>; 2]) -> u64 {
        let mut ledger = Ledger::default();
        for state in passes {
            if let Some((elements, expiry)) = state {
                assert!(ledger.list(b"key") && !ledger.list(b"key"));
                let mut digest = Digest::new(key_type);
                elements.chars().for_each(|element| digest.add(element));
                ledger.read(b"key", digest, expiry.map(|at| Expiry { earliest: at, latest: at }));
            }
            ledger.begin_second_pass();
        }
        ledger.changes(NOW)
    }

    #[test]
    fn every_change_but_an_expiry_is_counted() {
        let (plain, expiring) = (|elements| Some((elements, None)), |at| Some(("a", Some(at))));
        for (passes, expected) in [
            ([plain("ab"), plain("ab")], 0),
            ([plain("ab"), plain("ba")], 1),
            ([plain("a"), None], 1),
            ([None, plain("a")], 1),
            ([expiring(NOW), None], 0),
            ([expiring(2 * NOW), None], 1),
            ([expiring(NOW), expiring(NOW + 100)], 0),
            ([expiring(NOW), expiring(2 * NOW)], 1),
            ([expiring(NOW), plain("a")], 1),
        ] {
            assert_eq!(changes(KeyType::List, passes), expected, "{passes:?}");
        }
        assert_eq!(changes(KeyType::Set, [plain("ab"), plain("ba")]), 0);
    }
}
