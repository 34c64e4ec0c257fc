//! Reads a collection of any type in pages of bounded size, for the HTTP API and for backups.

use super::hash;
use super::list::List;
use super::set::SetCommand;
use super::sorted_set;
use super::stream::{self, StreamId};
use crate::api::{CollectionPage, Item, JsonBytes, KeyType};
use crate::error::{Error, ErrorCode};
use crate::kv::model::{Failure, Key, Order, Reply, malformed};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::hashed::ScanOptions;
use crate::kv::txn::strings::blocks::visible_meta;
use crate::store::record::ValueType;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::ControlFlow;

/// A page ends once its items reach this total size.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// Selects a page of a collection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PageQuery {
    pub key: Key,
    /// The cursor returned with the previous page.
    pub cursor: Option<String>,
    /// The maximum number of items. A small hash or set is returned whole.
    pub limit: usize,
    /// Whether to include the consumer groups and the counters of a stream. The stream must not change between pages.
    pub with_state: bool,
}

/// Where a page starts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PageCursor {
    /// A scan cursor of a hash or a set, or an index in a list.
    Number(u64),
    /// A prefix of a position in a sorted set, and the number of members to skip from there.
    Position(Vec<u8>, u64),
    Entry(StreamId),
    /// The rank of a consumer group, and the number of its items to skip.
    Group(u64, u64),
}

/// Collects the items of a page.
pub struct PageBuilder {
    items: Vec<Item>,
    bytes: usize,
    limit: usize,
}

impl PageBuilder {
    pub fn is_full(&self) -> bool {
        self.items.len() >= self.limit || self.bytes >= MAX_PAGE_BYTES
    }

    pub fn push(&mut self, item: Item) {
        self.bytes += item.size();
        self.items.push(item);
    }
}

/// Returns the type that is reported to clients for `value_type`.
pub fn key_type(value_type: ValueType) -> KeyType {
    match value_type {
        ValueType::String | ValueType::BlockString => KeyType::String,
        ValueType::Hash => KeyType::Hash,
        ValueType::List => KeyType::List,
        ValueType::Set => KeyType::Set,
        ValueType::SortedSet => KeyType::SortedSet,
        ValueType::Stream => KeyType::Stream,
    }
}

pub fn invalid_cursor() -> Failure {
    let error = Error::new(ErrorCode::BadRequest, "the cursor is not valid for this key");
    Failure::Abort(error.hint("pass the `cursor` of the previous page, or start again without one"))
}

impl PageQuery {
    /// Replies with a [`CollectionPage`] as a line of JSON, or nil if the key is absent or a string.
    pub fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let Some(page) = txn.with_scratch_memory(|txn| self.read(txn))? else { return Ok(Reply::Nil) };
        // Escaping can make the JSON several times as large as the items.
        let mut json = Vec::new();
        let room = txn.budget.limits().reply_bytes;
        match serde_json::to_writer(LimitedWriter { output: &mut json, room }, &page) {
            Ok(()) => {
                json.push(b'\n');
                txn.bulk(json.into())
            }
            Err(_) => Err(txn.budget.too_much_memory()),
        }
    }

    /// Returns the page, or `None` if the key is absent or a string.
    pub fn read(&self, txn: &mut Txn<'_>) -> Result<Option<CollectionPage>, Failure> {
        let key = &self.key;
        let entry = txn.lookup(key)?;
        let Some(meta) = visible_meta(txn, &entry)? else { return Ok(None) };
        let key_type = key_type(meta.value_type);
        let length = meta.collection.map_or(0, |rows| rows.length);
        let decode = |text| postcard::from_bytes::<PageCursor>(&BASE64.decode(text).ok()?).ok();
        let cursor = self.cursor.as_ref().map(|text| decode(text).ok_or_else(invalid_cursor)).transpose()?;
        let mut page = PageBuilder { items: Vec::new(), bytes: 0, limit: self.limit.max(1) };
        let next = match key_type {
            KeyType::String => return Ok(None),
            KeyType::Hash | KeyType::Set => scan(txn, key, key_type, number(cursor)?, &mut page)?,
            KeyType::List => list(txn, key, number(cursor)?, &mut page)?,
            KeyType::SortedSet => sorted_set::export(txn, key, cursor, &mut page)?,
            KeyType::Stream => stream::export(txn, key, cursor, self.with_state, &mut page)?,
        };
        let next = next.map(|cursor| postcard::to_vec(&cursor)).transpose().map_err(|_| malformed())?;
        let cursor = next.map(|bytes| BASE64.encode(bytes));
        Ok(Some(CollectionPage { key_type, version: meta.version, length, items: page.items, cursor }))
    }
}

/// Fails instead of writing more than `room` bytes.
struct LimitedWriter<'a> {
    output: &'a mut Vec<u8>,
    room: u64,
}

impl io::Write for LimitedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.room = self.room.checked_sub(bytes.len() as u64).ok_or(io::ErrorKind::OutOfMemory)?;
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn number(cursor: Option<PageCursor>) -> Result<u64, Failure> {
    match cursor {
        None => Ok(0),
        Some(PageCursor::Number(number)) => Ok(number),
        Some(_) => Err(invalid_cursor()),
    }
}

fn elements(reply: Reply) -> Result<Vec<Reply>, Failure> {
    if let Reply::Array(elements) = reply { Ok(elements) } else { Err(malformed()) }
}

fn bytes(reply: Reply) -> Result<JsonBytes, Failure> {
    if let Reply::Bytes(bytes) = reply { Ok(JsonBytes(bytes.0.into())) } else { Err(malformed()) }
}

/// Reads a page of a hash or a set. The scan commands limit its size.
fn scan(
    txn: &mut Txn<'_>,
    key: &Key,
    key_type: KeyType,
    cursor: u64,
    page: &mut PageBuilder,
) -> Result<Option<PageCursor>, Failure> {
    let options = ScanOptions { cursor, pattern: None, count: page.limit as u64 };
    let next = if key_type == KeyType::Hash {
        let (next, items) = hash::export(txn, key, &options)?;
        items.into_iter().for_each(|item| page.push(item));
        next
    } else {
        let reply = SetCommand::Scan { key: key.clone(), options }.execute(txn)?;
        let [next, found] = <[Reply; 2]>::try_from(elements(reply)?).map_err(|_| malformed())?;
        for member in elements(found)? {
            page.push(Item::Value(bytes(member)?));
        }
        String::from_utf8_lossy(&bytes(next)?.0).parse().map_err(|_| malformed())?
    };
    Ok((next != 0).then_some(PageCursor::Number(next)))
}

/// Reads one page of a list, starting at `index`.
fn list(
    txn: &mut Txn<'_>,
    key: &Key,
    mut index: u64,
    page: &mut PageBuilder,
) -> Result<Option<PageCursor>, Failure> {
    let list = List::open_or_new(txn, key)?;
    list.tree.scan(txn, index..list.len(), Order::Ascending, |element| {
        page.push(Item::Value(JsonBytes(element.value()?.0.into())));
        index += 1;
        Ok(if page.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok((index < list.len()).then_some(PageCursor::Number(index)))
}
