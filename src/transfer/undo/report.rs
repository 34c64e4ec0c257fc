//! What an undo has done, or would do.

use crate::api::KeyType;
use crate::api::slots::split_database;
use crate::encoding::text::escape;
use serde::Serialize;

const MAX_LISTED_CONFLICTS: usize = 1000;
const EXAMPLES_PER_GROUP: usize = 3;
/// Beyond this many groups, conflicts are no longer told apart by their prefix.
const MAX_GROUPS: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// An absent key is put back.
    Restore,
    /// An existing key gets its earlier value, elements or deadline.
    Revert,
    Delete,
}

/// The writes with one effect, type and prefix. Three hundred keys `price:N` take one line, so that a
/// lone key `schedule` stays visible.
#[derive(Debug)]
pub struct WriteGroup {
    pub effect: Effect,
    pub key_type: KeyType,
    pub prefix: String,
    pub keys: u64,
    /// The name of the first key, and a description of its write.
    pub key: String,
    pub detail: String,
}

/// A key that was left alone, wholly or in part. Names are escaped.
#[derive(Debug, Clone, Serialize)]
pub struct Conflict {
    pub key: String,
    /// The first of the fields or members that conflict.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub element: Option<String>,
    pub reason: String,
}

/// The conflicts with one reason, type and prefix. They take one line, like a [`WriteGroup`].
#[derive(Debug, Serialize)]
pub struct ConflictGroup {
    pub reason: String,
    #[serde(rename = "type")]
    pub key_type: KeyType,
    pub prefix: String,
    pub keys: u64,
    /// When the first and the last of them were deleted, in Unix milliseconds, if deletions are selected.
    pub deleted_ms: Option<[u64; 2]>,
    #[serde(skip)]
    pub examples: Vec<Conflict>,
}

/// What has become of one key.
#[derive(Debug, Default)]
pub(super) struct KeyReport {
    /// Its first write, with a detail.
    pub write: Option<(Effect, String)>,
    pub written_bytes: u64,
    /// The element and the reason of its first conflict.
    pub conflict: Option<(Option<String>, String)>,
    pub conflicts: u64,
    pub key_type: KeyType,
    pub deleted_at: Option<u64>,
    /// Whether a merge would add elements to it.
    pub is_mergeable: bool,
    /// Whether it is a list or a stream that may have lost jobs.
    pub is_queue: bool,
    /// Whether an earlier undo has written what this one would.
    pub is_repaired: bool,
}

impl KeyReport {
    pub fn replace_conflicts(&mut self, reason: &str) {
        self.conflicts = 1;
        self.conflict = Some((None, reason.to_owned()));
    }

    pub fn add_conflict(&mut self, element: Option<String>, reason: &str) {
        self.conflicts += 1;
        self.conflict.get_or_insert_with(|| (element, reason.to_owned()));
    }
}

/// Counts keys. One whose elements are partly reverted also counts as a conflict.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub selected: u64,
    pub restored: u64,
    pub reverted: u64,
    pub deleted: u64,
    pub unchanged: u64,
    /// Those of the unchanged keys that an earlier undo has repaired, and that clients have used since.
    pub repaired_earlier: u64,
    pub conflicts: u64,
    /// The conflicts that a merge would repair.
    pub mergeable: u64,
    pub conflict_examples: Vec<Conflict>,
    pub conflict_groups: Vec<ConflictGroup>,
    /// Of the lists and streams that conflict, the one that was deleted first, and when if that is known.
    #[serde(skip)]
    pub queue: Option<(String, Option<u64>)>,
    #[serde(skip)]
    pub write_groups: Vec<WriteGroup>,
    /// The approximate size of the keys and values that are put back.
    #[serde(skip)]
    pub written_bytes: u64,
}

impl Report {
    pub fn written_keys(&self) -> u64 {
        self.restored + self.reverted + self.deleted
    }

    pub(super) fn add(&mut self, stored_key: &[u8], key: KeyReport) {
        let name = || escape(split_database(stored_key).1);
        self.selected += 1;
        self.written_bytes += key.written_bytes;
        if key.write.is_none() && key.conflict.is_none() {
            self.unchanged += 1;
            self.repaired_earlier += u64::from(key.is_repaired);
        }
        if let Some((effect, detail)) = key.write {
            let count = match effect {
                Effect::Restore => &mut self.restored,
                Effect::Revert => &mut self.reverted,
                Effect::Delete => &mut self.deleted,
            };
            *count += 1;
            self.add_write(effect, key.key_type, name(), detail);
        }
        let Some((element, reason)) = key.conflict else { return };
        self.conflicts += 1;
        self.mergeable += u64::from(key.is_mergeable);
        if key.is_queue && self.queue.as_ref().is_none_or(|(_, earliest)| key.deleted_at < *earliest) {
            self.queue = Some((name(), key.deleted_at));
        }
        let mut conflict = Conflict { key: name(), element, reason: reason.clone() };
        if key.conflicts > 1 {
            conflict.reason += &format!(" (and {} more in this key)", key.conflicts - 1);
        }
        if self.conflict_examples.len() < MAX_LISTED_CONFLICTS {
            self.conflict_examples.push(conflict.clone());
        }

        let group = self.find_group(reason, key.key_type, prefix_of(&conflict.key));
        group.keys += 1;
        if let Some(time) = key.deleted_at {
            let [first, last] = group.deleted_ms.unwrap_or([time; 2]);
            group.deleted_ms = Some([first.min(time), last.max(time)]);
        }
        if group.examples.len() < EXAMPLES_PER_GROUP {
            group.examples.push(conflict);
        }
    }

    fn add_write(&mut self, effect: Effect, key_type: KeyType, key: String, detail: String) {
        let groups = &mut self.write_groups;
        let is_similar = |group: &WriteGroup| group.effect == effect && group.key_type == key_type;
        match place(groups, prefix_of(&key), |group, prefix| is_similar(group) && group.prefix == prefix) {
            Ok(index) => groups[index].keys += 1,
            Err(prefix) => groups.push(WriteGroup { effect, key_type, prefix, keys: 1, key, detail }),
        }
    }

    fn find_group(&mut self, reason: String, key_type: KeyType, prefix: &str) -> &mut ConflictGroup {
        let groups = &mut self.conflict_groups;
        let is_similar = |group: &ConflictGroup| group.key_type == key_type && group.reason == reason;
        match place(groups, prefix, |group, prefix| is_similar(group) && group.prefix == prefix) {
            Ok(index) => &mut groups[index],
            Err(prefix) => {
                let examples = Vec::new();
                groups.push_mut(ConflictGroup {
                    reason,
                    key_type,
                    prefix,
                    keys: 0,
                    deleted_ms: None,
                    examples,
                })
            }
        }
    }
}

/// Returns the index of the group for a key with this `prefix`, or else the prefix of the group to add.
fn place<G>(groups: &[G], prefix: &str, fits: impl Fn(&G, &str) -> bool) -> Result<usize, String> {
    let find =
        |prefix: &str| groups.iter().position(|group| fits(group, prefix)).ok_or_else(|| prefix.to_owned());
    find(prefix).or_else(|prefix| if groups.len() < MAX_GROUPS { Err(prefix) } else { find("") })
}

/// Returns `name` up to its first part with a digit, which is probably an ID.
fn prefix_of(name: &str) -> &str {
    let Some(digit) = name.find(|letter: char| letter.is_ascii_digit()) else { return name };
    &name[..name[..digit].rfind([':', '/', '-', '_', '.']).map_or(0, |separator| separator + 1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_report_keeps_adding_to_the_groups_that_it_has() {
        let mut report = Report::default();
        let names = (0..MAX_GROUPS).map(|length| format!("{}:1", "a".repeat(length + 1)));
        for name in ["1".to_owned()].into_iter().chain(names).chain(["a:2".to_owned()]) {
            let write = Some((Effect::Restore, String::new()));
            report.add(name.as_bytes(), KeyReport { write, ..KeyReport::default() });
        }
        let first = report.write_groups[..2].iter().map(|group| (&group.prefix[..], group.keys));
        assert_eq!(first.collect::<Vec<_>>(), [("", 2), ("a:", 2)]);
        assert_eq!(report.write_groups.len(), MAX_GROUPS);
    }
}
