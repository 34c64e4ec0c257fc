//! Finds the keys and the libraries of a cluster that a restore or an import would replace. It writes nothing.

use super::libraries;
use super::requests::probe;
use crate::api::slots::{slot, split_database};
use crate::client::Client;
use crate::encoding::text::{excerpt, pluralize};
use crate::error::{ErrorCode, Result};
use crate::kv::libraries::LibraryOwner;
use crate::kv::library_name;
use crate::kv::types::function::{Edit, RestorePolicy, read_dump};
use std::collections::{BTreeMap, BTreeSet};

/// The number of keys in one request. They take at most 2 MiB.
const PROBE_KEYS: usize = 500;
const MAX_EXAMPLES: usize = 3;

/// What a cluster would lose.
#[derive(Debug, Default)]
pub struct Overlap {
    /// The number of keys in each database, and the names of the first few.
    keys: BTreeMap<u8, (u64, Vec<String>)>,
    libraries: BTreeSet<String>,
}

impl Overlap {
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns the number of keys of `database` that would be replaced.
    pub fn keys_in(&self, database: u8) -> u64 {
        self.keys.get(&database).map_or(0, |(count, _)| *count)
    }

    pub fn has_libraries(&self) -> bool {
        !self.libraries.is_empty()
    }

    /// Returns a sentence for each database and library. `label` names a database.
    pub fn describe(&self, label: impl Fn(u8) -> String) -> Vec<String> {
        let mut lines = Vec::new();
        for (&database, (count, examples)) in &self.keys {
            let more = if *count > examples.len() as u64 { ", ..." } else { "" };
            lines.push(format!(
                "this would replace {} in database {}: {}{more}",
                pluralize(*count, "existing key"),
                label(database),
                examples.join(", ")
            ));
        }
        lines.extend(self.libraries.iter().map(|library| format!("this would replace or remove {library}")));
        lines
    }
}

/// Collects an [`Overlap`]. The methods fail if the cluster is unavailable.
pub struct OverlapFinder<'a> {
    pub(super) client: &'a Client,
    /// The keys that have yet to be looked up, by group.
    pending: BTreeMap<Option<u32>, Vec<Vec<u8>>>,
    found: Overlap,
}

impl<'a> OverlapFinder<'a> {
    pub fn new(client: &'a Client) -> OverlapFinder<'a> {
        OverlapFinder { client, pending: BTreeMap::new(), found: Overlap::default() }
    }

    /// Notes that this key, in its stored form, would be written.
    pub(super) fn add_key(&mut self, key: Vec<u8>) -> Result<()> {
        let pending = self.pending.entry(self.client.cached_view().slots.owner(slot(&key))).or_default();
        pending.push(key);
        if pending.len() < PROBE_KEYS {
            return Ok(());
        }
        let keys = std::mem::take(pending);
        self.look_up(&keys)
    }

    /// Notes that the libraries of `owner` would get this edit. A flush removes those that `import` has loaded before.
    pub(super) fn add_edit(&mut self, owner: LibraryOwner, edit: &Edit, import: Option<u32>) -> Result<()> {
        let mut sources = BTreeMap::new();
        match edit {
            Edit::Load { source, replace: true } => {
                sources.extend(library_name(source).ok().map(|name| (name, source.clone())));
            }
            Edit::Restore { payload, policy: RestorePolicy::Replace | RestorePolicy::Flush } => {
                sources = read_dump(payload).unwrap_or_default();
            }
            Edit::Load { .. } | Edit::Restore { .. } => return Ok(()),
            Edit::Delete(_) | Edit::Flush => {}
        }
        for (name, library) in libraries::read(self.client, owner)?.libraries {
            let is_lost = match edit {
                Edit::Load { .. } | Edit::Restore { .. } => {
                    sources.get(&name).is_some_and(|source| *source != library.source)
                }
                Edit::Delete(deleted) => deleted[..] == *name.as_bytes(),
                Edit::Flush => library.import == import,
            };
            if is_lost {
                self.found.libraries.insert(format!("the library {name:.128} of {owner}"));
            }
        }
        Ok(())
    }

    pub fn finish(mut self) -> Result<Overlap> {
        for keys in std::mem::take(&mut self.pending).into_values() {
            self.look_up(&keys)?;
        }
        Ok(self.found)
    }

    /// Asks for `keys` in one request. If that is rejected, each half is tried separately.
    fn look_up(&mut self, keys: &[Vec<u8>]) -> Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let stored: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let error = match probe(self.client, &stored) {
            Ok(exists) => {
                for (key, _) in keys.iter().zip(exists).filter(|(_, exists)| *exists) {
                    self.count(key);
                }
                return Ok(());
            }
            Err(error) => error,
        };
        match error.code() {
            ErrorCode::CrossSlot => drop(self.client.cluster()?),
            ErrorCode::Forbidden
            | ErrorCode::KeyEmpty
            | ErrorCode::KeyTooLong
            | ErrorCode::RequestTooLarge => {}
            _ => return Err(error),
        }
        // A single key that is rejected cannot be written either.
        if keys.len() > 1 {
            let (first, second) = keys.split_at(keys.len() / 2);
            self.look_up(first)?;
            self.look_up(second)?;
        }
        Ok(())
    }

    fn count(&mut self, key: &[u8]) {
        let (database, name) = split_database(key);
        let (count, examples) = self.found.keys.entry(database).or_default();
        *count += 1;
        if examples.len() < MAX_EXAMPLES {
            examples.push(format!("\"{}\"", excerpt(name)));
        }
    }
}

/// What the operator has agreed to replace. Anything else is kept, even if it appears after the cluster was looked at.
#[derive(Debug, Clone, Copy, Default)]
pub struct Consent {
    pub keys: bool,
    pub libraries: bool,
}
