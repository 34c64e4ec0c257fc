//! Paginated export of a sorted set in score order; see [`crate::kv::types::export`].

use super::position::{END, position};
use super::table::{MEMBERS, Member, SortedSet};
use crate::api::{Item, JsonBytes};
use crate::kv::model::{Failure, Key};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::Order;
use crate::kv::types::export::{PageBuilder, PageCursor, invalid_cursor};
use std::ops::ControlFlow;

/// The maximum number of bytes of a member name that a cursor holds, because a cursor must fit into a URL. A member
/// with a longer name is identified by the hash of its name. The cursor also counts the members with the same
/// truncated position, as a fallback in case that member is removed between two pages.
const MAX_CURSOR_LEN: usize = 1024;

/// Fills `page` and returns the cursor for the next page.
pub(in crate::kv) fn export(
    txn: &mut Txn<'_>,
    key: &Key,
    cursor: Option<PageCursor>,
    page: &mut PageBuilder,
) -> Result<Option<PageCursor>, Failure> {
    let (mut prefix, mut count, hash) = match cursor {
        None => (Vec::new(), 0, None),
        Some(PageCursor::Position(start, skip, hash)) if start[..] < END[..] => (start, skip, hash),
        Some(_) => return Err(invalid_cursor()),
    };
    let set = SortedSet::open_or_new(txn, key)?;
    let row = hash.map(|hash| MEMBERS.find(txn, &set, &hash)).transpose()?.flatten();
    let (start, skip) = match row.map(|row| Member::from_row(txn, &row)).transpose()? {
        Some(member) if truncated_position(&member) == prefix => (position(member.score, &member.name), 0),
        _ => (prefix.clone(), count),
    };
    let mut next = None;
    set.walk(txn, &start[..]..&END[..], Order::Ascending, skip, |member| {
        let current = truncated_position(&member);
        if current != prefix {
            (prefix, count) = (current, 0);
        }
        if page.is_full() {
            let hash = (member.name.len() > MAX_CURSOR_LEN).then(|| blake3::hash(&member.name).into());
            next = Some(PageCursor::Position(std::mem::take(&mut prefix), count, hash));
            return Ok(ControlFlow::Break(()));
        }
        count = count.saturating_add(1);
        // `Debug` formatting produces the shortest string that parses back to the same number.
        let score = format!("{:?}", member.score).trim_end_matches(".0").to_owned();
        page.push(Item::Scored { member: JsonBytes(member.name.to_vec()), score });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(next)
}

fn truncated_position(member: &Member) -> Vec<u8> {
    position(member.score, &member.name[..member.name.len().min(MAX_CURSOR_LEN)])
}
