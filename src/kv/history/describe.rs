//! Describes how a key differs between two snapshots, in a few short lines. The work does not depend on the
//! size of the value.

use super::items;
use super::state::element;
use crate::api::{Item, JsonBytes, KeyType};
use crate::encoding::text::{escape, format_bytes, format_time, pluralize};
use crate::error::Result;
use crate::kv::eval::{Snapshot, inspect};
use crate::kv::model::Key;
use crate::kv::model::entry::EntryItem;
use crate::kv::txn::collection::hashed::POSITION_LEN;
use crate::kv::types::export::{PageQuery, key_type};
use crate::store::keys;
use crate::store::record::CHUNK_SIZE;
use std::collections::{BTreeMap, BTreeSet};

/// How many elements of a value are compared.
const MAX_ELEMENTS: usize = 2000;
const MAX_LINES: usize = 12;
const MAX_QUOTED_BYTES: usize = 60;
/// How much of an equal start is shown before the first difference of two long strings.
const CONTEXT_BYTES: usize = 16;

/// The start of a value.
#[derive(Default)]
struct Sample {
    key_type: KeyType,
    /// In bytes or elements.
    length: u64,
    expires: Option<u64>,
    content_type: String,
    bytes: Vec<u8>,
    items: Vec<Item>,
    is_partial: bool,
}

impl Sample {
    fn read(snapshot: &Snapshot, key: &Key) -> Result<Option<Sample>> {
        inspect(snapshot, |txn| {
            let entry = txn.lookup(key)?;
            let Some(meta) = entry.meta() else { return Ok(None) };
            let mut sample = Sample {
                key_type: key_type(meta.value_type),
                length: meta.size,
                expires: meta.expires.map(|time| time.saturating_add_signed(txn.wall_clock_offset())),
                content_type: meta.content_type.clone(),
                ..Sample::default()
            };
            let query = PageQuery { key: key.clone(), cursor: None, limit: MAX_ELEMENTS, with_state: true };
            if let Some(page) = query.read(txn)? {
                sample.length = page.length;
                sample.items = page.items;
                sample.is_partial = page.cursor.is_some();
            } else {
                sample.bytes = txn.read_range(&entry, 0..meta.size.min(CHUNK_SIZE as u64))?.to_vec();
                sample.is_partial = meta.size > CHUNK_SIZE as u64;
            }
            Ok(Some(sample))
        })
    }

    fn size(&self) -> String {
        if self.key_type == KeyType::String {
            format_bytes(self.length)
        } else {
            pluralize(self.length, "element")
        }
    }

    /// Describes the whole value, with `sign` before each line.
    fn lines(&self, sign: char) -> Vec<String> {
        if self.key_type == KeyType::String {
            let size = if self.bytes.len() > MAX_QUOTED_BYTES {
                format!(" ({})", self.size())
            } else {
                String::new()
            };
            return vec![format!("{sign} {}{size}", quote(&self.bytes))];
        }
        let mut lines = vec![format!("{sign} {} with {}", self.key_type, self.size())];
        lines.extend(self.items.iter().map(|item| signed(sign, item)));
        shorten(lines)
    }
}

/// Describes what the entry with `payload` has done to `key`, which is in its stored form.
///
/// # Errors
///
/// `Corrupt` if the entry or a value is malformed.
pub fn describe_change(
    key: &[u8],
    before: &Snapshot,
    after: &Snapshot,
    payload: &[u8],
) -> Result<Vec<String>> {
    let key = Key::from_stored(key.to_vec().into())?;
    let old = Sample::read(before, &key)?;
    let Some(new) = Sample::read(after, &key)? else {
        return Ok(old.map(|old| old.lines('-')).unwrap_or_default());
    };
    let deadline = compare_deadlines(old.as_ref().and_then(|old| old.expires), new.expires);
    let mut lines = match old {
        None => new.lines('+'),
        Some(old) if old.key_type != new.key_type => [old.lines('-'), new.lines('+')].concat(),
        Some(old) => {
            let is_partial = old.is_partial || new.is_partial;
            let mut lines = shorten(match new.key_type {
                KeyType::String => Vec::from_iter(compare_bytes(&old.bytes, &new.bytes)),
                KeyType::List | KeyType::Stream if is_partial => Vec::new(),
                KeyType::List => compare_in_order(&old.items, &new.items),
                KeyType::Hash | KeyType::Set | KeyType::SortedSet if is_partial => {
                    compare_written(&key, before, after, payload)?
                }
                KeyType::Hash | KeyType::Set | KeyType::SortedSet | KeyType::Stream => {
                    compare_by_name(&old.items, &new.items)
                }
            });
            if is_partial && (lines.is_empty() || old.length != new.length) {
                lines.push(format!("{} -> {}", old.size(), new.size()));
            }
            let content_type = compare_bytes(old.content_type.as_bytes(), new.content_type.as_bytes());
            lines.extend(content_type.map(|change| format!("content type: {change}")));
            lines
        }
    };
    lines.extend(deadline);
    if lines.is_empty() {
        lines.push("the same value".to_owned());
    }
    Ok(lines)
}

fn shorten(mut lines: Vec<String>) -> Vec<String> {
    if lines.len() > MAX_LINES {
        lines.truncate(MAX_LINES);
        lines.push("...".to_owned());
        lines.shrink_to_fit();
    }
    lines
}

fn abbreviate(bytes: &[u8]) -> String {
    if bytes.len() > MAX_QUOTED_BYTES { escape(&bytes[..MAX_QUOTED_BYTES]) + "..." } else { escape(bytes) }
}

fn quote(bytes: &[u8]) -> String {
    format!("\"{}\"", abbreviate(bytes))
}

fn common_length<T: PartialEq>(old: impl Iterator<Item = T>, new: impl Iterator<Item = T>) -> usize {
    old.zip(new).take_while(|(old, new)| old == new).count()
}

fn compare_bytes(old: &[u8], new: &[u8]) -> Option<String> {
    if old == new {
        return None;
    }
    let start = common_length(old.iter(), new.iter()).saturating_sub(CONTEXT_BYTES);
    if start == 0 || old.len().max(new.len()) <= MAX_QUOTED_BYTES {
        return Some(format!("{} -> {}", quote(old), quote(new)));
    }
    Some(format!("from byte {start}: {} -> {}", quote(&old[start..]), quote(&new[start..])))
}

fn compare_deadlines(old: Option<u64>, new: Option<u64>) -> Option<String> {
    let show = |time: Option<u64>| time.map_or("never".to_owned(), format_time);
    (old != new).then(|| format!("expires: {} -> {}", show(old), show(new)))
}

fn compare_in_order(old: &[Item], new: &[Item]) -> Vec<String> {
    let start = common_length(old.iter(), new.iter());
    let end = common_length(old[start..].iter().rev(), new[start..].iter().rev());
    let mut lines = Vec::new();
    for (sign, items) in [('-', old), ('+', new)] {
        let differing = items[..items.len() - end].iter().enumerate().skip(start);
        lines.extend(differing.map(|(index, item)| format!("{} at {index}", signed(sign, item))));
    }
    lines
}

fn compare_by_name(old: &[Item], new: &[Item]) -> Vec<String> {
    let mut pairs: BTreeMap<String, (Option<&Item>, Option<&Item>)> = BTreeMap::new();
    for item in old {
        pairs.entry(name(item, escape)).or_default().0 = Some(item);
    }
    for item in new {
        pairs.entry(name(item, escape)).or_default().1 = Some(item);
    }
    pairs.into_values().filter_map(|(old, new)| compare_items(old, new)).collect()
}

/// Compares the elements whose names occur in the rows that an entry writes.
fn compare_written(key: &Key, before: &Snapshot, after: &Snapshot, payload: &[u8]) -> Result<Vec<String>> {
    let mut names = BTreeSet::new();
    for item in items(payload)? {
        if let EntryItem::Write { row, .. } = item?
            && keys::decode_member(row).is_some_and(|(_, slot, _)| slot == key.slot())
            && names.len() < MAX_ELEMENTS
        {
            names.extend(row.get(keys::MEMBER_PREFIX_LEN + POSITION_LEN..));
        }
    }
    let mut lines = Vec::new();
    for name in names {
        lines
            .extend(compare_items(element(before, key, name)?.as_ref(), element(after, key, name)?.as_ref()));
    }
    Ok(lines)
}

fn compare_items(old: Option<&Item>, new: Option<&Item>) -> Option<String> {
    let Some(old) = old else { return new.map(|new| signed('+', new)) };
    let Some(new) = new else { return Some(signed('-', old)) };
    if old == new {
        return None;
    }
    let change = match (old, new) {
        (
            Item::Field { value: old_value, expires_at_ms: old_deadline, .. },
            Item::Field { value, expires_at_ms, .. },
        ) => {
            let changes = compare_bytes(&old_value.0, &value.0).into_iter();
            changes.chain(compare_deadlines(*old_deadline, *expires_at_ms)).collect::<Vec<_>>().join(", ")
        }
        _ => format!("{} -> {}", contents(old)?, contents(new)?),
    };
    Some(format!("{}: {change}", name(new, abbreviate)))
}

fn signed(sign: char, item: &Item) -> String {
    let contents = contents(item).map(|contents| format!(": {contents}")).unwrap_or_default();
    format!("{sign} {}{contents}", name(item, abbreviate))
}

fn name(item: &Item, show: fn(&[u8]) -> String) -> String {
    match item {
        Item::Value(value) => format!("\"{}\"", show(&value.0)),
        Item::Field { field: name, .. } | Item::Scored { member: name, .. } => show(&name.0),
        Item::Entry { id, .. } => id.clone(),
        Item::Group { group, .. } => format!("group {}", show(&group.0)),
        Item::Consumer { group, consumer } => {
            format!("consumer {} of group {}", show(&consumer.0), show(&group.0))
        }
        Item::Pending { group, id, .. } => format!("pending {id} of group {}", show(&group.0)),
        Item::StreamState { .. } => "last ID".to_owned(),
    }
}

fn contents(item: &Item) -> Option<String> {
    Some(match item {
        Item::Value(_) | Item::Consumer { .. } => return None,
        Item::Field { value, expires_at_ms: None, .. } => quote(&value.0),
        Item::Field { value, expires_at_ms: Some(time), .. } => {
            format!("{} until {}", quote(&value.0), format_time(*time))
        }
        Item::Scored { score, .. } => score.clone(),
        Item::Entry { fields, .. } => {
            let show = |(name, value): &(JsonBytes, JsonBytes)| {
                format!("{}={}", abbreviate(&name.0), quote(&value.0))
            };
            shorten(fields.iter().take(MAX_LINES + 1).map(show).collect()).join(" ")
        }
        Item::Group { last_delivered_id, .. } => format!("at {last_delivered_id}"),
        Item::Pending { consumer, deliveries, .. } => {
            format!("delivery {deliveries} to {}", abbreviate(&consumer.0))
        }
        Item::StreamState { last_id, entries_added, max_deleted_id } => {
            format!("{last_id} ({entries_added} added, deleted up to {max_deleted_id})")
        }
    })
}
