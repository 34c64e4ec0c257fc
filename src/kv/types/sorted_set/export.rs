//! Pages of a sorted set in score order; see [`crate::kv::export`].

use super::position::{END, position};
use super::table::{MEMBERS, Member, SortedSet};
use crate::cluster::view::{Item, JsonBytes};
use crate::kv::collection::Order;
use crate::kv::export::{Cursor, PageBuilder, invalid_cursor};
use crate::kv::{Failure, Key, Txn};
use std::ops::ControlFlow;

/// A cursor must fit into a URL, so it holds only this much of a name. The hash of a longer name identifies the
/// member. The cursor also counts the members with the same truncated position, as a fallback in case that member
/// is removed between two pages.
const MAX_CURSOR_LEN: usize = 1024;

/// Fills `page` and returns the cursor of the next one.
pub(in crate::kv) fn export(
    txn: &mut Txn<'_>,
    key: &Key,
    cursor: Option<Cursor>,
    page: &mut PageBuilder,
) -> Result<Option<Cursor>, Failure> {
    let (mut prefix, mut count, hash) = match cursor {
        None => (Vec::new(), 0, None),
        Some(Cursor::Position(start, skip, hash)) if start[..] < END[..] => (start, skip, hash),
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
            next = Some(Cursor::Position(std::mem::take(&mut prefix), count, hash));
            return Ok(ControlFlow::Break(()));
        }
        count = count.saturating_add(1);
        // The shortest text that parses to the same number.
        let score = format!("{:?}", member.score).trim_end_matches(".0").to_owned();
        page.push(Item::Scored { member: JsonBytes(member.name.to_vec()), score });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(next)
}

fn truncated_position(member: &Member) -> Vec<u8> {
    position(member.score, &member.name[..member.name.len().min(MAX_CURSOR_LEN)])
}
