//! Loads the records of a request into the row cache and the page cache before the request runs.
//!
//! Prefetching discards what it reads, including errors, which the request itself then encounters and reports. As
//! with any read, corruption is latched or queued for repair.

use super::state::View;
use super::{keys, page_cache, record};
use crate::clock::Instant;

/// The maximum number of keys to prefetch for one request. It bounds the work done on a network thread.
const MAX_KEYS: usize = 256;
/// Larger values are not prefetched, because a prefetched value is copied and checksummed twice.
const MAX_VALUE_BYTES: usize = 64 << 10;
/// The maximum total size of the values to prefetch for one request.
const MAX_TOTAL_BYTES: usize = 1 << 20;

/// The records that are not known to be in memory yet.
pub struct Prefetch {
    /// Each row, and whether its value is needed too.
    rows: Vec<(Vec<u8>, bool)>,
    max_value_bytes: usize,
}

impl Prefetch {
    /// Returns `false` if this system is known not to support prefetching.
    pub fn is_supported() -> bool {
        page_cache::is_supported()
    }

    /// Prepares to load the first 256 of `keys`. Each comes with a flag that says whether its value is needed, or
    /// only its metadata.
    pub fn new<'a>(keys: impl Iterator<Item = (&'a [u8], bool)>) -> Prefetch {
        let rows: Vec<_> = keys.take(MAX_KEYS).map(|(key, value)| (keys::record(key), value)).collect();
        Prefetch { max_value_bytes: MAX_VALUE_BYTES.min(MAX_TOTAL_BYTES / rows.len().max(1)), rows }
    }

    /// Loads the records that are in the page cache, and starts disk reads for the others, unless their table
    /// has to be opened first. Does not wait. Returns whether all records are loaded.
    pub fn poll(&mut self, view: &dyn View) -> bool {
        let max_value_bytes = self.max_value_bytes;
        self.rows.retain(|(row, needs_value)| {
            !page_cache::probe(|| load(view, row, needs_value.then_some(max_value_bytes)))
        });
        self.rows.is_empty()
    }

    /// Blocks until all records are loaded. Starts no blocking read after `deadline`.
    pub fn wait(mut self, view: &dyn View, deadline: Instant) {
        // The location of a value is known only once its row is loaded. Start all value reads together.
        for (row, _) in self.rows.iter().take_while(|_| Instant::now() < deadline) {
            load(view, row, None);
        }
        self.poll(view);
        for (row, needs_value) in self.rows.iter().take_while(|_| Instant::now() < deadline) {
            load(view, row, needs_value.then_some(self.max_value_bytes));
        }
    }
}

/// Reads `row`, and also its value if that is in the value log and no larger than `max_value_bytes`.
fn load(view: &dyn View, row: &[u8], max_value_bytes: Option<usize>) {
    if let Ok(Some(found)) = view.get(row)
        && let Some((_, _, length)) = record::row_pointer(row, &found)
        && max_value_bytes.is_some_and(|max| length <= max)
    {
        let _ = view.value_log().resolve(row, &found);
    }
}
