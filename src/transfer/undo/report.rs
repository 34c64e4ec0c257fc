//! What an undo has done, or would do.

use crate::api::slots::split_database;
use crate::encoding::text::escape;
use serde::Serialize;

const EXAMPLES_PER_EFFECT: u64 = 3;
const MAX_LISTED_CONFLICTS: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// An absent key is put back.
    Restore,
    /// An existing key gets its earlier value, elements or deadline.
    Revert,
    Delete,
}

/// A write, described for people.
#[derive(Debug)]
pub struct Example {
    pub effect: Effect,
    pub key: String,
    pub detail: String,
}

/// A key that was left alone, wholly or in part. Names are escaped.
#[derive(Debug, Serialize)]
pub struct Conflict {
    pub key: String,
    /// The first of the fields or members that conflict.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub element: Option<String>,
    pub reason: String,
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
}

impl KeyReport {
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
    pub conflicts: u64,
    pub conflict_examples: Vec<Conflict>,
    #[serde(skip)]
    pub examples: Vec<Example>,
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
        }
        if let Some((effect, detail)) = key.write {
            let count = match effect {
                Effect::Restore => &mut self.restored,
                Effect::Revert => &mut self.reverted,
                Effect::Delete => &mut self.deleted,
            };
            *count += 1;
            if *count <= EXAMPLES_PER_EFFECT {
                self.examples.push(Example { effect, key: name(), detail });
                self.examples.sort_by_key(|example| example.effect);
            }
        }
        if let Some((element, mut reason)) = key.conflict {
            self.conflicts += 1;
            if key.conflicts > 1 {
                reason += &format!(" (and {} more in this key)", key.conflicts - 1);
            }
            if self.conflict_examples.len() < MAX_LISTED_CONFLICTS {
                self.conflict_examples.push(Conflict { key: name(), element, reason });
            }
        }
    }
}
