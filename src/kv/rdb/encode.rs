//! Encodes values, in the plain types that do not depend on the server's settings.

use super::compact::{Listpack, Trailers, has_two_forms};
use super::primitives::{write_length, write_string};
use super::stream::HAS_SHARED_FIELDS;
use super::{Dialect, Spool, types};
use crate::api::{Item, JsonBytes, KeyType};
use crate::kv::model::number::parse_double_leniently;
use std::collections::BTreeMap;
use std::io::{self, Read as _, SeekFrom, Write};

/// A node of a stream ends at these sizes, which are the defaults of Redis.
const NODE_ENTRIES: i64 = 100;
const NODE_BYTES: usize = 4096;

/// The latest time at which a field can expire in Redis, in Unix milliseconds.
const MAX_FIELD_EXPIRY: u64 = (1 << 48) - 1;

/// Returns the byte that identifies the encoding of `key_type`. `field_ttls` is set for a hash that has any.
pub fn type_of(key_type: KeyType, field_ttls: Option<Dialect>) -> u8 {
    match key_type {
        KeyType::String => types::STRING,
        KeyType::List => types::LIST,
        KeyType::Set => types::SET,
        KeyType::SortedSet => types::SORTED_SET,
        KeyType::Hash => match field_ttls {
            None => types::HASH,
            Some(Dialect::Redis) => types::HASH_WITH_TTLS,
            Some(Dialect::Valkey) => types::VALKEY_HASH_WITH_TTLS,
        },
        KeyType::Stream => types::STREAM_2,
    }
}

/// Encodes one value. Write [`type_of`] and the key before it.
///
/// The items of a stream must be in the order that [`Item`] describes. They are held in the spool until the last one.
/// The only memory that grows is 16 bytes for each pending entry of the current group.
pub struct Encoder<S> {
    spool: S,
    /// `None` refuses an entry for which that matters.
    pub trailers: Option<Trailers>,
    value_type: u8,
    stream: Stream,
}

#[derive(Default)]
struct Stream {
    length: u64,
    /// The spool holds the groups, and then the nodes.
    group_count: u64,
    groups_len: u64,
    node_count: u64,
    first_id: u128,
    group: Option<Group>,
    node: Option<Node>,
}

struct Group {
    /// Where the number of pending entries belongs in the spool.
    count_at: u64,
    /// The IDs that each consumer owns.
    consumers: BTreeMap<Vec<u8>, Vec<u128>>,
}

struct Node {
    id: u128,
    shared: Vec<JsonBytes>,
    count: i64,
    entries: Listpack,
}

impl<S: Spool> Encoder<S> {
    pub fn new(spool: S) -> Encoder<S> {
        Encoder {
            spool,
            trailers: Some(Trailers::Current),
            value_type: types::STRING,
            stream: Stream::default(),
        }
    }

    /// Starts a value of `length` elements. The bytes of a string are then written to `out` directly.
    pub fn begin(&mut self, out: &mut dyn Write, value_type: u8, length: u64) -> io::Result<()> {
        self.value_type = value_type;
        if value_type == types::HASH_WITH_TTLS {
            // The origin of the expiry times, which are then counted from 1.
            out.write_all(&1u64.to_le_bytes())?;
        }
        if value_type != types::STREAM_2 {
            return write_length(out, length);
        }
        self.stream = Stream { length, ..Stream::default() };
        self.spool.rewind()
    }

    /// Adds an item. `now` is in Unix milliseconds, and is recorded as the time when the consumers were last seen.
    pub fn push(&mut self, out: &mut dyn Write, item: Item, now: u64) -> io::Result<()> {
        match item {
            Item::Value(value) => write_string(out, &value.0),
            Item::Field { field, value, expires_at_ms } => {
                if self.value_type == types::HASH_WITH_TTLS {
                    write_length(out, expires_at_ms.map_or(0, |time| time.clamp(1, MAX_FIELD_EXPIRY)))?;
                }
                write_string(out, &field.0).and_then(|()| write_string(out, &value.0))?;
                if self.value_type == types::VALKEY_HASH_WITH_TTLS {
                    out.write_all(&expires_at_ms.unwrap_or(u64::MAX).to_le_bytes())?;
                }
                Ok(())
            }
            Item::Scored { member, score } => {
                write_string(out, &member.0)?;
                out.write_all(&parse_double_leniently(score.as_bytes()).ok_or_else(invalid)?.to_le_bytes())
            }
            Item::Group { group, last_delivered_id, entries_read } => {
                self.end_group(now)?;
                write_string(&mut self.spool, &group.0)?;
                write_id(&mut self.spool, parse_id(&last_delivered_id)?)?;
                write_length(&mut self.spool, entries_read.unwrap_or(u64::MAX))?;
                let count_at = self.spool.stream_position()?;
                self.stream.group = Some(Group { count_at, consumers: BTreeMap::new() });
                // The longest form of a length, which is filled in later.
                write_length(&mut self.spool, u64::MAX)
            }
            Item::Consumer { consumer, .. } => self.owned_by(consumer).map(drop),
            Item::Pending { consumer, id, delivered_at, deliveries, .. } => {
                let id = parse_id(&id)?;
                self.owned_by(consumer)?.push(id);
                self.spool.write_all(&[&id.to_be_bytes()[..], &delivered_at.to_le_bytes()].concat())?;
                write_length(&mut self.spool, deliveries)
            }
            Item::Entry { id, fields } => {
                self.end_group(now).and_then(|()| self.add_entry(parse_id(&id)?, fields))
            }
            Item::StreamState { last_id, entries_added, max_deleted_id } => {
                self.end_group(now).and_then(|()| self.end_node())?;
                let Stream { groups_len, .. } = &self.stream;
                let end = self.spool.stream_position()?;
                write_length(out, self.stream.node_count)?;
                self.spool.seek(SeekFrom::Start(*groups_len))?;
                io::copy(&mut (&mut self.spool).take(end - groups_len), out)?;
                write_length(out, self.stream.length)?;
                for id in [parse_id(&last_id)?, self.stream.first_id, parse_id(&max_deleted_id)?] {
                    write_id(out, id)?;
                }
                write_length(out, entries_added)?;
                write_length(out, self.stream.group_count)?;
                self.spool.rewind()?;
                io::copy(&mut (&mut self.spool).take(*groups_len), out).map(drop)
            }
        }
    }

    fn owned_by(&mut self, consumer: JsonBytes) -> io::Result<&mut Vec<u128>> {
        Ok(self.stream.group.as_mut().ok_or_else(invalid)?.consumers.entry(consumer.0).or_default())
    }

    fn end_group(&mut self, now: u64) -> io::Result<()> {
        let Some(Group { count_at, consumers }) = self.stream.group.take() else { return Ok(()) };
        let spool = &mut self.spool;
        let pending = consumers.values().map(|ids| ids.len() as u64).sum::<u64>();
        let end = spool.stream_position()?;
        spool.seek(SeekFrom::Start(count_at + 1))?;
        spool.write_all(&pending.to_be_bytes())?;
        spool.seek(SeekFrom::Start(end))?;
        write_length(spool, consumers.len() as u64)?;
        for (name, ids) in consumers {
            write_string(spool, &name)?;
            spool.write_all(&now.to_le_bytes())?;
            write_length(spool, ids.len() as u64)?;
            ids.iter().try_for_each(|id| spool.write_all(&id.to_be_bytes()))?;
        }
        self.stream.groups_len = spool.stream_position()?;
        self.stream.group_count += 1;
        Ok(())
    }

    fn add_entry(&mut self, id: u128, fields: Vec<(JsonBytes, JsonBytes)>) -> io::Result<()> {
        let names = || fields.iter().map(|(name, _)| name);
        let pairs = fields.len() as i64;
        let mut strings = fields.iter().flat_map(|(name, value)| [&name.0, &value.0]);
        if let (None, Some(string)) = (self.trailers, strings.find(|string| has_two_forms(string))) {
            return Err(io::Error::other(format!(
                "a stream has a string of {} bytes, which Redis 8.8 and Valkey 9.1 store differently from earlier \
                 versions; run `catstore export` with `--target current` for those, or `--target older`",
                string.len()
            )));
        }
        let trailers = self.trailers.unwrap_or_default();
        if self.stream.first_id == 0 {
            self.stream.first_id = id;
        }
        let start =
            || Node { id, shared: names().cloned().collect(), count: 0, entries: Listpack::new(trailers) };
        let Node { id: base, shared, count, entries } = self.stream.node.get_or_insert_with(start);
        let is_shared = names().eq(shared.iter());
        entries.push_integer(if is_shared { HAS_SHARED_FIELDS } else { 0 });
        for shift in [64, 0] {
            entries.push_integer(((id >> shift) as i64).wrapping_sub((*base >> shift) as i64));
        }
        if !is_shared {
            entries.push_integer(pairs);
        }
        for (name, value) in &fields {
            if !is_shared {
                entries.push_string(&name.0);
            }
            entries.push_string(&value.0);
        }
        entries.push_integer(if is_shared { pairs + 3 } else { 2 * pairs + 4 });
        *count += 1;
        if *count < NODE_ENTRIES && entries.elements.len() < NODE_BYTES { Ok(()) } else { self.end_node() }
    }

    fn end_node(&mut self) -> io::Result<()> {
        let Some(Node { id, shared, count, entries }) = self.stream.node.take() else { return Ok(()) };
        let mut header = Listpack::new(self.trailers.unwrap_or_default());
        [count, 0, shared.len() as i64].into_iter().for_each(|integer| header.push_integer(integer));
        shared.iter().for_each(|name| header.push_string(&name.0));
        header.push_integer(0);
        self.stream.node_count += 1;
        write_string(&mut self.spool, &id.to_be_bytes())?;
        write_string(&mut self.spool, &header.finish(&entries))
    }
}

fn parse_id(id: &str) -> io::Result<u128> {
    let numbers = id.split_once('-').and_then(|(ms, sequence)| ms.parse().ok().zip(sequence.parse().ok()));
    numbers.map(|(ms, sequence): (u64, u64)| u128::from(ms) << 64 | u128::from(sequence)).ok_or_else(invalid)
}

fn write_id(out: &mut dyn Write, id: u128) -> io::Result<()> {
    write_length(out, (id >> 64) as u64).and_then(|()| write_length(out, id as u64))
}

fn invalid() -> io::Error {
    io::Error::other("an item of a collection is invalid")
}
