//! The past of a group, rebuilt from the rows and the log entries that a continuous backup has archived.
//!
//! Suppose that a client deleted `cart:7` at noon, and an operator runs `catstore undo`:
//!
//! 1. [`events`] reads the entries around noon, and finds that `cart:7` was deleted.
//! 2. [`marks`] remembers that, and whether a client has written the key since.
//! 3. [`replay`] rebuilds the rows of `cart:7` just before noon. [`key_rows`] tells which rows those are.
//! 4. [`state`] reads the value from the result, in the [logical form](super::dump) that a load takes.
//!
//! A restore needs only the replay, and `catstore history` lets [`describe`] compare two replayed states.

pub mod describe;
pub mod events;
pub mod key_rows;
pub mod marks;
pub mod replay;
pub mod state;

use super::model::entry::{self, EntryItem};
use crate::error::Result;
use crate::replica::parse_payload;

/// Decodes the payload of a log entry.
fn items(payload: &[u8]) -> Result<impl Iterator<Item = Result<EntryItem<'_>>>> {
    Ok(entry::items(if payload.is_empty() { payload } else { parse_payload(payload, entry::FORMAT)?.1 }))
}
