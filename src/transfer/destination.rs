//! Decides what a restore or an import means for the databases that it writes to.

use crate::api::find_database;
use crate::cluster::topology::SavedDatabases;
use crate::encoding::text::format_bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The data of a backup or of an import.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Contents {
    /// The databases that may have keys, with their logical sizes in bytes as far as those are known.
    pub sizes: BTreeMap<u8, u64>,
    /// Whether applications rely on database 0 being in one group.
    pub is_whole: bool,
}

/// Returns why database `number` of the `target` is not the one that has that number in the `source`, if it is not.
pub fn find_mismatch(number: u8, source: &SavedDatabases, target: &SavedDatabases) -> Option<String> {
    let old = source.of(number);
    let new = target.of(number);
    let keys = format!("the keys of database {}", old.name.clone().unwrap_or_else(|| number.to_string()));
    if old.name != new.name {
        if let Some(name) = &new.name {
            return Some(format!("{keys} would go into database {name}, which has the number {number} here"));
        }
        if let Some(other) = old.name.and_then(|name| find_database(&target.settings, &name).ok()) {
            return Some(format!(
                "{keys} would go into database {number}, but that name belongs to database {other} here"
            ));
        }
    }
    // Within one application, tokens come and go.
    let foreign =
        target.tokens.iter().find(|token| token.database == number && !source.tokens.contains(token));
    if let (Some(token), None) = (foreign, &new.name) {
        return Some(format!("{keys} would be open to the token {} of database {number}", token.name));
    }
    (new.policy.evict.is_on() && new.policy.evict != old.policy.evict)
        .then(|| format!("{keys} would go into a database that evicts"))
}

/// Returns a warning if `bytes` do not fit into database `number` of the `target`.
pub fn check_limit(number: u8, bytes: u64, target: &SavedDatabases) -> Option<String> {
    let settings = target.of(number);
    let limit = settings.policy.max_size.filter(|limit| bytes > *limit)?;
    let label = settings.name.unwrap_or_else(|| number.to_string());
    let consequence =
        if settings.policy.evict.is_on() { "evict keys" } else { "reject the writes of applications" };
    Some(format!(
        "database {label} may grow to {}, above its limit of {}, and then {consequence}; raise it with \
         `catstore database \
         set {label} --max-size BYTES`",
        format_bytes(bytes),
        format_bytes(limit)
    ))
}
