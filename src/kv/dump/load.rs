//! Turns the logical form of keys into a transaction that takes effect completely or not at all.
//!
//! A *load* is a sequence of encoded [`LoadStep`]s. It comes from a client, so nothing in it is trusted. The steps
//! become ordinary commands, which check permissions and limits as usual.

use super::Element;
use crate::api::{Item, JsonBytes, KeyType};
use crate::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::eval::{Atomicity, Expected, Precondition, Transaction};
use crate::kv::model::number::parse_double;
use crate::kv::model::{Key, RequestLimits, STRICT_REQUEST_KEYS};
use crate::kv::types::command::Command;
use crate::kv::types::hash::HashCommand;
use crate::kv::types::key::{ExpireFlags, KeyCommand};
use crate::kv::types::list::{End, ListCommand};
use crate::kv::types::set::SetCommand;
use crate::kv::types::sorted_set::{AddOptions, SortedSetCommand};
use crate::kv::types::stream::{
    Claim, DeliveryTime, GroupAction, NewId, StreamCommand, StreamId, Threshold, Trim,
};
use crate::kv::types::string::{Set, StringCommand};
use crate::kv::types::ttl::Expiry;
use crate::store::record::CHUNK_SIZE;
use serde::{Deserialize, Serialize};

/// The maximum number of steps and stream fields in a load.
const MAX_ELEMENTS: usize = 2 * STRICT_REQUEST_KEYS;
/// The maximum length of a content type together with a content encoding.
const MAX_CONTENT_TYPE_BYTES: usize = 1024;
/// The greatest counter that the Redis protocol can report.
const MAX_COUNTER: u64 = i64::MAX.unsigned_abs();

/// One step of a load. The first two select the key, in its stored form, to which the following steps apply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadStep {
    /// Starts a new value, which replaces any existing one.
    Replace(Blob, KeyType),
    /// Continues a value. The load fails unless the key exists.
    Extend(Blob, KeyType),
    /// Sets a whole string.
    String {
        value: Blob,
        content_type: String,
    },
    /// Sets a range of a block string.
    Blocks {
        offset: u32,
        bytes: Blob,
    },
    /// Adds to a collection.
    Item(Element),
    RenameTo(Blob),
    /// Sets or removes the expiry time.
    Expire(Option<Expiry>),
}

/// Parses a load. Returns the number of its elements or of its commands, whichever is greater, and its transaction.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`], [`ErrorCode::RequestTooLarge`], [`ErrorCode::KeyEmpty`] or [`ErrorCode::KeyTooLong`].
pub fn parse(mut load: &[u8]) -> Result<(usize, Transaction)> {
    let transaction = Transaction { atomicity: Atomicity::AllOrNothing, ..Transaction::default() };
    let (mut builder, mut elements) = (Builder { transaction, target: None, has_placeholders: false }, 0);
    while !load.is_empty() {
        let step;
        (step, load) = postcard::take_from_bytes(load).map_err(|_| invalid("the load is malformed"))?;
        elements += match &step {
            LoadStep::Item(Element(Item::Entry { fields, .. })) => 1 + fields.len(),
            _ => 1,
        };
        builder.add(step)?;
        if elements > MAX_ELEMENTS || builder.transaction.commands.len() > STRICT_REQUEST_KEYS {
            return Err(RequestLimits::strict(0).too_many_keys());
        }
    }
    builder.remove_placeholders();
    Ok((elements.max(builder.transaction.commands.len()), builder.transaction))
}

struct Builder {
    transaction: Transaction,
    target: Option<(Key, KeyType)>,
    /// Whether the target is a stream whose entries exist only to create other state. Only an existing entry can
    /// become pending, but a pending entry may have been deleted, so all of them are created while the stream is empty.
    has_placeholders: bool,
}

impl Builder {
    fn add(&mut self, step: LoadStep) -> Result<()> {
        if !matches!(step, LoadStep::Item(Element(Item::Pending { .. }))) {
            self.remove_placeholders();
        }
        match (step, self.target.clone()) {
            (LoadStep::Replace(key, key_type), _) => {
                let key = Key::from_stored(key)?;
                self.push(KeyCommand::Delete(vec![key.clone()]));
                // Streams are the only type that can exist while empty.
                if key_type == KeyType::Stream {
                    self.add_placeholder(key.clone(), StreamId { ms: 0, sequence: 1 });
                }
                self.target = Some((key, key_type));
                self.remove_placeholders();
            }
            (LoadStep::Extend(key, key_type), _) => {
                let key = Key::from_stored(key)?;
                self.transaction
                    .preconditions
                    .push(Precondition { key: key.clone(), expected: Expected::Exists });
                self.target = Some((key, key_type));
            }
            (LoadStep::String { value, content_type }, Some((key, KeyType::String)))
                if value.len() <= CHUNK_SIZE =>
            {
                check_content_type(&content_type)?;
                self.push(StringCommand::Set(Set { content_type, ..Set::new(key, value) }));
            }
            (LoadStep::Blocks { offset, bytes }, Some((key, KeyType::String))) => {
                self.push(StringCommand::SetRange { key, offset: offset.into(), value: bytes });
            }
            (LoadStep::Item(Element(item)), Some((key, key_type))) => self.add_item(key, key_type, item)?,
            (LoadStep::RenameTo(to), Some((from, key_type))) => {
                let to = Key::from_stored(to)?;
                self.target = Some((to.clone(), key_type));
                self.push(KeyCommand::Rename { from, to, replace: true });
            }
            (LoadStep::Expire(Some(expiry)), Some((key, _))) => {
                self.push(KeyCommand::Expire { key, expiry, flags: ExpireFlags::default() });
            }
            (LoadStep::Expire(None), Some((key, _))) => self.push(KeyCommand::Persist(key)),
            _ => return Err(invalid("a step of the load does not fit its key")),
        }
        Ok(())
    }

    /// Adds an item, to the previous command if that adds to the same collection.
    fn add_item(&mut self, key: Key, key_type: KeyType, item: Item) -> Result<()> {
        let previous = self.transaction.commands.last_mut().filter(|command| command.keys()[..] == [&key]);
        match (key_type, item) {
            (KeyType::List, Item::Value(value)) => match previous {
                Some(Command::List(ListCommand::Push { elements, .. })) => elements.push(blob(value)),
                _ => self.push(ListCommand::Push {
                    key,
                    end: End::Right,
                    elements: vec![blob(value)],
                    only_if_exists: false,
                }),
            },
            (KeyType::Set, Item::Value(value)) => match previous {
                Some(Command::Set(SetCommand::Add { members, .. })) => members.push(blob(value)),
                _ => self.push(SetCommand::Add { key, members: vec![blob(value)] }),
            },
            (KeyType::Hash, Item::Field { field, value }) => {
                let pair = (blob(field), blob(value));
                match previous {
                    Some(Command::Hash(HashCommand::Set { pairs, .. })) => pairs.push(pair),
                    _ => self.push(HashCommand::Set { key, pairs: vec![pair], reply_ok: false }),
                }
            }
            (KeyType::SortedSet, Item::Scored { member, score }) => {
                let score =
                    parse_double(score.as_bytes()).ok_or_else(|| invalid("a score is not a valid float"))?;
                match previous {
                    Some(Command::SortedSet(SortedSetCommand::Add { members, .. })) => {
                        members.push((score, blob(member)))
                    }
                    _ => self.push(SortedSetCommand::Add {
                        key,
                        options: AddOptions::default(),
                        members: vec![(score, blob(member))],
                    }),
                }
            }
            (KeyType::Stream, item) => self.add_stream_item(key, item)?,
            _ => return Err(wrong_type()),
        }
        Ok(())
    }

    fn add_stream_item(&mut self, key: Key, item: Item) -> Result<()> {
        let command = match item {
            Item::Entry { id, fields } if !fields.is_empty() => {
                let fields =
                    fields.into_iter().flat_map(|(field, value)| [blob(field), blob(value)]).collect();
                StreamCommand::Add { key, id: NewId::Exact(parse_id(&id)?), fields, create: true, trim: None }
            }
            Item::Group { group, last_delivered_id, entries_read } => {
                let action = GroupAction::Create {
                    position: Ok(Some(parse_id(&last_delivered_id)?)),
                    entries_read: entries_read.map(|count| count.min(MAX_COUNTER)),
                    create_stream: false,
                };
                StreamCommand::Group(key, blob(group), action)
            }
            Item::Consumer { group, consumer } => {
                StreamCommand::Group(key, blob(group), GroupAction::CreateConsumer(blob(consumer)))
            }
            Item::Pending { group, consumer, id, delivered_at, deliveries } => {
                let id = parse_id(&id)?;
                self.add_placeholder(key.clone(), id);
                let claim = Claim {
                    consumer: blob(consumer),
                    min_idle_ms: 0,
                    ids: vec![id],
                    time: Some(DeliveryTime::At(delivered_at.try_into().unwrap_or(i64::MAX))),
                    delivery_count: Some(deliveries.min(MAX_COUNTER)),
                    force: true,
                    ids_only: true,
                    last_delivered: StreamId::MIN,
                };
                StreamCommand::Claim(key, blob(group), Ok(Box::new(claim)))
            }
            Item::StreamState { last_id, entries_added, max_deleted_id } => {
                let last_id = parse_id(&last_id)?;
                // Redis can report a greatest deleted ID above the last ID, which `XSETID` would reject.
                let max_deleted = parse_id(&max_deleted_id)?.min(last_id);
                StreamCommand::SetId {
                    key,
                    last_id,
                    entries_added: Some(entries_added.min(MAX_COUNTER)),
                    max_deleted,
                }
            }
            Item::Entry { .. } | Item::Value(_) | Item::Field { .. } | Item::Scored { .. } => {
                return Err(wrong_type());
            }
        };
        self.push(command);
        Ok(())
    }

    fn add_placeholder(&mut self, key: Key, id: StreamId) {
        let fields = vec![Blob::default(); 2];
        self.push(StreamCommand::Add { key, id: NewId::Exact(id), fields, create: true, trim: None });
        self.has_placeholders = true;
    }

    fn remove_placeholders(&mut self) {
        if std::mem::take(&mut self.has_placeholders)
            && let Some((key, _)) = self.target.clone()
        {
            self.push(StreamCommand::Trim(
                key.clone(),
                Trim { threshold: Threshold::MaxLength(0), limit: None },
            ));
            let (last_id, max_deleted) = (StreamId::MIN, StreamId::MIN);
            self.push(StreamCommand::SetId { key, last_id, entries_added: None, max_deleted });
        }
    }

    fn push(&mut self, command: impl Into<Command>) {
        self.transaction.commands.push(command.into());
    }
}

/// Checks that a content type and its optional second line can be sent as HTTP headers. An archive cannot
/// represent an empty second line.
fn check_content_type(text: &str) -> Result<()> {
    let is_printable = |line: &str| line.bytes().all(|byte| (b' '..=b'~').contains(&byte));
    match text.len() <= MAX_CONTENT_TYPE_BYTES
        && !text.ends_with('\n')
        && text.splitn(2, '\n').all(is_printable)
    {
        true => Ok(()),
        false => Err(invalid("invalid content type")),
    }
}

fn parse_id(id: &str) -> Result<StreamId> {
    let numbers = id.split_once('-').and_then(|(ms, sequence)| ms.parse().ok().zip(sequence.parse().ok()));
    numbers.map(|(ms, sequence)| StreamId { ms, sequence }).ok_or_else(|| invalid("invalid stream ID"))
}

fn blob(bytes: JsonBytes) -> Blob {
    bytes.0.into()
}

fn wrong_type() -> Error {
    invalid("an item does not fit the type of its key")
}

fn invalid(detail: &str) -> Error {
    Error::new(ErrorCode::BadRequest, detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse_items(key_type: KeyType, items: Vec<Item>) -> Result<Transaction> {
        let items = items.into_iter().map(|item| LoadStep::Item(Element(item)));
        let steps = [LoadStep::Replace(b"a".to_vec().into(), key_type)].into_iter().chain(items);
        let load: Vec<u8> = steps.flat_map(|step| crate::codec::encode(&step).unwrap()).collect();
        parse(&load).map(|(_, transaction)| transaction)
    }

    #[test]
    fn items_must_be_valid_and_few() {
        let value = || Item::Value(JsonBytes::default());
        let entry = |id: &str, count| Item::Entry { id: id.into(), fields: vec![Default::default(); count] };
        assert_eq!(parse_items(KeyType::List, vec![value(); 1000]).unwrap().commands.len(), 2);
        for (key_type, items) in [
            (KeyType::List, vec![value(); MAX_ELEMENTS]),
            (KeyType::Hash, vec![value()]),
            (KeyType::SortedSet, vec![Item::Scored { member: JsonBytes::default(), score: "nan".into() }]),
            (KeyType::Stream, vec![entry("1-1", 0)]),
            (KeyType::Stream, vec![entry("*", 1)]),
            (KeyType::Stream, vec![entry("1-1", STRICT_REQUEST_KEYS + 1)]),
        ] {
            assert!(parse_items(key_type, items).is_err(), "{key_type}");
        }
    }

    #[test]
    fn content_type_must_survive_a_backup() {
        assert!(["", "a", "a\ngzip", "\ngzip"].iter().all(|text| check_content_type(text).is_ok()));
        assert!(["\n", "a\n", "a\nb\nc", "a\r"].iter().all(|text| check_content_type(text).is_err()));
    }

    #[test]
    fn greatest_deleted_id_does_not_exceed_the_last_id() {
        let state =
            Item::StreamState { last_id: "9-0".into(), entries_added: 1, max_deleted_id: "10-0".into() };
        let last = parse_items(KeyType::Stream, vec![state]).unwrap().commands.pop();
        assert!(
            matches!(last, Some(Command::Stream(StreamCommand::SetId { max_deleted, .. })) if max_deleted.ms == 9)
        );
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(load in prop::collection::vec(0..9u8, 0..60)) {
            let _ = parse(&load);
        }
    }
}
