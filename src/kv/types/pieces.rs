//! Continues a [streamed reply](crate::kv::model::StreamedReply).

use super::{hash, list, set, sorted_set, stream};
use crate::kv::model::{Failure, Key, Reply, Selection, malformed};
use crate::kv::txn::Txn;
use crate::kv::txn::strings::blocks;

/// Reads the next piece of `selection`, and removes it from the selection. `txn` must read the snapshot that the
/// selection was made on.
pub fn read_piece(txn: &mut Txn<'_>, key: &Key, selection: &mut Selection) -> Result<Reply, Failure> {
    let entry = txn.lookup(key)?;
    let before = selection.count();
    let txn = &*txn;
    let is_full = &|| txn.budget.reply_bytes() >= txn.config().piece_bytes;
    let piece = match selection {
        Selection::List(_) => list::read_piece(txn, entry, selection, is_full),
        Selection::SortedSet { .. } => sorted_set::read_piece(txn, entry, selection, is_full),
        Selection::Stream { .. } => stream::read_piece(txn, entry, selection, is_full),
        Selection::Hash { .. } => hash::read_piece(txn, entry, selection, is_full),
        Selection::Set { .. } => set::read_piece(txn, entry, selection, is_full),
        Selection::Bytes(_) => blocks::read_piece(txn, &entry, selection),
    }?;
    if selection.count() < before { Ok(piece) } else { Err(malformed()) }
}
