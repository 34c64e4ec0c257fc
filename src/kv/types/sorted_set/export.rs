//! Paginated export of a sorted set in score order; see [`crate::kv::types::export`].

use super::position::position;
use super::table::SortedSet;
use crate::api::{Item, JsonBytes};
use crate::kv::model::{Failure, Key, Order};
use crate::kv::txn::Txn;
use crate::kv::types::export::{PageBuilder, PageCursor, invalid_cursor};
use std::ops::ControlFlow;

/// The maximum number of bytes of a member name that a cursor holds, because a cursor must fit into a URL. The cursor
/// also counts the preceding members with the same truncated position.
const MAX_CURSOR_LEN: usize = 1024;

/// Fills `page` and returns the cursor for the next page.
pub(in crate::kv) fn export(
    txn: &mut Txn<'_>,
    key: &Key,
    cursor: Option<PageCursor>,
    page: &mut PageBuilder,
) -> Result<Option<PageCursor>, Failure> {
    let set = SortedSet::open_or_new(txn, key)?;
    let mut rank = match cursor {
        None => 0,
        Some(PageCursor::Position(start, skip)) => set.tree.lower_bound(txn, &start)?.saturating_add(skip),
        Some(_) => return Err(invalid_cursor()),
    };
    let mut next = None;
    set.walk(txn, rank..set.len(), Order::Ascending, |member| {
        if page.is_full() {
            next = Some(position(member.score, &member.name[..member.name.len().min(MAX_CURSOR_LEN)]));
            return Ok(ControlFlow::Break(()));
        }
        rank += 1;
        page.push(scored_item(&member.name, member.score));
        Ok(ControlFlow::Continue(()))
    })?;
    let Some(start) = next else { return Ok(None) };
    let skip = rank.saturating_sub(set.tree.lower_bound(txn, &start)?);
    Ok(Some(PageCursor::Position(start, skip)))
}

/// Returns a member in its logical form.
pub(in crate::kv) fn scored_item(name: &[u8], score: f64) -> Item {
    // `Debug` formatting produces the shortest string that parses back to the same number.
    let score = format!("{score:?}").trim_end_matches(".0").to_owned();
    Item::Scored { member: JsonBytes(name.to_vec()), score }
}
