//! Reads single keys of a snapshot, in the terms in which a live group [answers an undo](crate::kv::types::undo).
//!
//! Keys are in their stored form. A key is absent if it has expired at the time of the snapshot, or if
//! another group owned it. The functions fail if a value cannot be read.

use super::{Fragment, KeyInfo};
use crate::api::{Item, KeyType};
use crate::error::Result;
use crate::kv::eval::{Snapshot, inspect};
use crate::kv::model::{Failure, Key, malformed};
use crate::kv::txn::Txn;
use crate::kv::types::export::{PageQuery, key_type};
use crate::kv::types::undo::{self, Answer, PAGE_ITEMS};
use crate::store::record::{CHUNK_SIZE, ValueType};

/// The fragments of one value, which are read on demand.
pub type Fragments<'a> = Box<dyn Iterator<Item = Result<Fragment>> + 'a>;

/// Returns the state of `key`. This reads its whole value, one page at a time.
pub fn key_state(snapshot: &Snapshot, key: &[u8]) -> Result<Option<undo::KeyState>> {
    let Some(key) = owned_key(snapshot, key)? else { return Ok(None) };
    let mut partial = None;
    loop {
        match inspect(snapshot, |txn| undo::read_value(txn, &key, partial.as_ref()))? {
            Answer::Key(state) => return Ok(state),
            Answer::Partial(state) => partial = Some(*state),
            Answer::Element(_) => unreachable!("no element was asked for"),
        }
    }
}

/// Returns the element `name` of `key`, if that is a hash, a set or a sorted set that has it.
pub fn element(snapshot: &Snapshot, key: &[u8], name: &[u8]) -> Result<Option<Item>> {
    let Some(key) = owned_key(snapshot, key)? else { return Ok(None) };
    inspect(snapshot, |txn| undo::read_element(txn, &key, name))
}

/// Returns the logical form of `key`.
pub fn fragments<'a>(snapshot: &'a Snapshot, key: &[u8]) -> Result<Option<(KeyInfo, Fragments<'a>)>> {
    let Some(key) = owned_key(snapshot, key)? else { return Ok(None) };
    let Some(meta) = inspect(snapshot, |txn| Ok(txn.lookup(&key)?.meta().cloned()))? else { return Ok(None) };
    let info = KeyInfo {
        key: key.to_vec(),
        key_type: key_type(meta.value_type),
        content_type: meta.content_type,
        is_block_string: meta.value_type == ValueType::BlockString,
    };
    let mut next =
        Some(if info.key_type == KeyType::String { Position::Offset(0) } else { Position::Cursor(None) });
    let fragments = std::iter::from_fn(move || {
        let position = next.take()?;
        Some(inspect(snapshot, |txn| {
            let (fragment, following) = read_fragment(txn, &key, position)?;
            next = following;
            Ok(fragment)
        }))
    });
    Ok(Some((info, Box::new(fragments))))
}

/// Where a fragment starts.
enum Position {
    Offset(u64),
    Cursor(Option<String>),
}

fn read_fragment(
    txn: &mut Txn<'_>,
    key: &Key,
    position: Position,
) -> Result<(Fragment, Option<Position>), Failure> {
    match position {
        Position::Offset(start) => {
            let entry = txn.lookup(key)?;
            let end = entry.size().min(start + CHUNK_SIZE as u64);
            let bytes = txn.read_range(&entry, start..end)?;
            Ok((Fragment::Bytes(bytes), (end < entry.size()).then_some(Position::Offset(end))))
        }
        Position::Cursor(cursor) => {
            let query = PageQuery { key: key.clone(), cursor, limit: PAGE_ITEMS, with_state: true };
            let page = query.read(txn)?.ok_or_else(malformed)?;
            Ok((Fragment::items(page.items), page.cursor.map(|cursor| Position::Cursor(Some(cursor)))))
        }
    }
}

fn owned_key(snapshot: &Snapshot, key: &[u8]) -> Result<Option<Key>> {
    let key = Key::from_stored(key.to_vec().into())?;
    Ok(snapshot.published.slots.owner(key.slot()).is_some().then_some(key))
}
