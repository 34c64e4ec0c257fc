//! The terms of the applied entries, which outlast the log. With them, a member can tell whether a truncated entry
//! belongs to its own history, as with the leader epochs of Kafka (KIP-101).

use crate::error::{Error, ErrorCode, Result};
use crate::store::keys::LINEAGE_ROW;
use crate::store::log::Position;
use crate::store::state::{State, WriteBatch};

/// A member that is further behind is assumed to have the same history.
const MAX_TERMS: usize = 1024;

/// The first entry of each recent term, oldest first. It is a row of the state, so snapshots carry it.
#[derive(Debug, Default)]
pub struct Lineage(Vec<Position>);

impl Lineage {
    /// # Errors
    ///
    /// A storage failure, or `Corrupt`.
    pub fn load(state: &dyn State) -> Result<Lineage> {
        let Some(row) = state.get(&LINEAGE_ROW)? else { return Ok(Lineage::default()) };
        postcard::from_bytes(&row).map(Lineage).map_err(|error| {
            Error::new(ErrorCode::Corrupt, "the row for the lineage is corrupt").cause(error)
        })
    }

    /// Records that the entry at `at` is being applied with `rows`.
    pub fn extend(&mut self, at: Position, rows: &mut WriteBatch) {
        if self.0.last().is_some_and(|first| first.term == at.term) {
            return;
        }
        self.0.push(at);
        self.0.drain(..self.0.len().saturating_sub(MAX_TERMS));
        // Encoding integers cannot fail.
        rows.put(LINEAGE_ROW.to_vec(), postcard::to_vec(&self.0).unwrap_or_default());
    }

    /// Returns the term of the applied entry `index`, unless it is too old.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.0.iter().rfind(|first| first.index <= index).map(|first| first.term)
    }
}
