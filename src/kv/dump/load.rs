//! Turns the logical form of keys into a transaction that takes effect completely or not at all.
//!
//! A *load* is a sequence of encoded [`LoadStep`]s. It comes from a client, so nothing in it is trusted. The steps
//! become ordinary commands, which check permissions and limits as usual.

use crate::api::slots::{DATABASE_COUNT, SLOT_COUNT};
use crate::api::{Item, KeyType};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::eval::{Atomicity, Expected, Precondition, Transaction};
use crate::kv::model::entry::UndoTag;
use crate::kv::model::libraries::LibraryOwner;
use crate::kv::model::{Key, RequestLimits};
use crate::kv::types::command::Command;
use crate::kv::types::function::{CopyStep, FunctionCommand, Update};
use crate::kv::types::hash::HashCommand;
use crate::kv::types::items::Element;
use crate::kv::types::key::{ExpireFlags, KeyCommand};
use crate::kv::types::keyspace::KeyspaceCommand;
use crate::kv::types::lock::LockCommand;
use crate::kv::types::restore::RestoreCommand;
use crate::kv::types::set::SetCommand;
use crate::kv::types::sorted_set::SortedSetCommand;
use crate::kv::types::string::{Set, StringCommand};
use crate::kv::types::table::parse_replicated;
use crate::kv::types::ttl::{Expiry, Ttl};
use crate::kv::types::undo::{Guard, Question, UndoCommand};
use crate::store::record::CHUNK_SIZE;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The maximum numbers of commands and of steps in a load.
const MAX_COMMANDS: usize = 32 << 10;
const MAX_STEPS: usize = 2 * MAX_COMMANDS;
/// The maximum length of a content type together with a content encoding.
const MAX_CONTENT_TYPE_BYTES: usize = 1024;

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
    /// Makes the load fail if a later item for this key repeats a field or a member.
    RejectRepeats,
    /// Makes the load fail if this key exists before it.
    RequireAbsent(Blob),
    /// Asks whether this key exists. A load that writes nothing is answered with a JSON boolean for each probe.
    Probe(Blob),
    /// Removes a field or a member.
    RemoveElement(Blob),
    /// A step other than a claim must be the only one. Its reply is that of the load.
    Lock(LockCommand),
    /// A Redis command, as its replicas receive it.
    Command {
        database: u8,
        arguments: Vec<Blob>,
    },
    /// Changes libraries of functions.
    Libraries(Update),
    /// Selects a key, and leaves it as it is.
    Select(Blob, KeyType),
    /// Asks about a key. A load of only such steps has the reply of [`UndoCommand::Inspect`].
    Inspect(Blob, Question),
    /// Makes the load fail unless the guard holds for this key, after the preceding steps.
    Require(Blob, Guard),
    /// Logs the ID of the undo that sends the load.
    TagUndo(UndoTag),
    /// Asks for the encoded catalog of this owner. It must be the only step.
    ReadLibraries(LibraryOwner),
    /// A command other than a fence must be the only step. Its reply is that of the load.
    Restore(RestoreCommand),
}

/// Returns the number of strings if `load` begins with an entry of a stream or with a command. They must be
/// counted before they are decoded, because an empty one takes 32 times more memory than input.
fn count_strings(load: &[u8]) -> usize {
    const ITEM_STEP: u32 = 4;
    const ENTRY_ITEM: u32 = 3;
    const COMMAND_STEP: u32 = 12;
    if let Ok(((COMMAND_STEP, _database, count), _)) = postcard::take_from_bytes::<(u32, u8, usize)>(load) {
        return count;
    }
    match postcard::take_from_bytes::<(u32, u32, &str, usize)>(load) {
        Ok(((ITEM_STEP, ENTRY_ITEM, _id, count), _)) => count.saturating_mul(2),
        _ => 0,
    }
}

/// Parses a load. Returns the memory that its transaction takes in addition to its strings, and the transaction.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`], [`ErrorCode::RequestTooLarge`] or [`ErrorCode::KeyEmpty`].
pub fn parse(mut load: &[u8], limits: &RequestLimits) -> Result<(usize, Transaction)> {
    let transaction =
        Transaction { atomicity: Atomicity::AllOrNothing, leaves_no_mark: true, ..Transaction::default() };
    let mut builder = Builder { transaction, target: None, rejects_repeats: false };
    let mut steps = 0;
    let mut field_bytes = 0usize;
    while !load.is_empty() {
        field_bytes = field_bytes.saturating_add(count_strings(load).saturating_mul(Item::size_of([0])));
        if field_bytes > limits.bytes {
            return Err(limits.too_many_bytes());
        }
        let (step, rest) = postcard::take_from_bytes(load).map_err(|_| invalid("the load is malformed"))?;
        load = rest;
        builder.add(step)?;
        steps += 1;
        if steps > MAX_STEPS || builder.transaction.commands.len() > MAX_COMMANDS {
            return Err(RequestLimits { keys: MAX_COMMANDS, ..*limits }.too_many_keys());
        }
    }
    if builder.transaction.is_read_only() || builder.transaction.commands.iter().any(Command::runs_alone) {
        // There is nothing to roll back, and `AllOrNothing` would discard the replies.
        builder.transaction.atomicity = Atomicity::Atomic;
    }
    Ok((steps * size_of::<Command>() + field_bytes, builder.transaction))
}

struct Builder {
    transaction: Transaction,
    target: Option<(Key, KeyType)>,
    rejects_repeats: bool,
}

impl Builder {
    fn add(&mut self, step: LoadStep) -> Result<()> {
        match (step, self.target.clone()) {
            (LoadStep::Replace(key, key_type), _) => {
                let key = Key::from_stored(key)?;
                self.push(KeyCommand::Delete(vec![key.clone()]));
                self.target = Some((key, key_type));
                self.rejects_repeats = false;
            }
            (LoadStep::Extend(key, key_type), _) => {
                let key = Key::from_stored(key)?;
                self.transaction
                    .preconditions
                    .push(Precondition { key: key.clone(), expected: Expected::Exists });
                self.target = Some((key, key_type));
                self.rejects_repeats = false;
            }
            (LoadStep::String { value, content_type }, Some((key, KeyType::String)))
                if value.len() <= CHUNK_SIZE =>
            {
                check_content_type(&content_type)?;
                // `SET` replaces a value of any type.
                if let Some(Command::Key(KeyCommand::Delete(deleted))) = self.transaction.commands.last()
                    && deleted.as_slice() == std::slice::from_ref(&key)
                {
                    self.transaction.commands.pop();
                }
                self.push(StringCommand::Set(Set { content_type, ..Set::new(key, value) }));
            }
            (LoadStep::Blocks { offset, bytes }, Some((key, KeyType::String))) => {
                self.push(StringCommand::SetRange { key, offset: offset.into(), value: bytes });
            }
            (LoadStep::Item(item), Some((key, key_type))) => match self.transaction.commands.last_mut() {
                Some(Command::Key(KeyCommand::AddItems { key: previous, items, .. })) if *previous == key => {
                    items.push(item);
                }
                _ => self.push(KeyCommand::AddItems {
                    key,
                    key_type,
                    items: vec![item],
                    are_distinct: self.rejects_repeats,
                }),
            },
            (LoadStep::RenameTo(to), Some((from, key_type))) => {
                let to = Key::from_stored(to)?;
                self.target = Some((to.clone(), key_type));
                self.push(KeyCommand::Rename { from, to, replace: true });
            }
            (LoadStep::Expire(Some(expiry)), Some((key, _))) => {
                match self.transaction.commands.last_mut() {
                    // This saves writing the record twice.
                    Some(Command::String(StringCommand::Set(set))) if set.key == key => {
                        set.ttl = Ttl::Until(expiry);
                    }
                    _ => self.push(KeyCommand::Expire { key, expiry, flags: ExpireFlags::default() }),
                }
            }
            (LoadStep::Expire(None), Some((key, _))) => self.push(KeyCommand::Persist(key)),
            (LoadStep::RejectRepeats, Some(_)) => self.rejects_repeats = true,
            (LoadStep::RequireAbsent(key), _) => {
                let key = Key::from_stored(key)?;
                self.transaction.preconditions.push(Precondition { key, expected: Expected::Absent });
            }
            (LoadStep::Probe(key), _) => self.push(KeyCommand::Exists(vec![Key::from_stored(key)?])),
            (LoadStep::RemoveElement(field), Some((key, KeyType::Hash))) => {
                self.push(HashCommand::Delete { key, fields: vec![field] });
            }
            (LoadStep::RemoveElement(member), Some((key, KeyType::Set))) => {
                self.push(SetCommand::Remove { key, members: vec![member] });
            }
            (LoadStep::RemoveElement(member), Some((key, KeyType::SortedSet))) => {
                self.push(SortedSetCommand::Remove { key, members: vec![member] });
            }
            (LoadStep::Select(key, key_type), _) => {
                self.target = Some((Key::from_stored(key)?, key_type));
                self.rejects_repeats = false;
            }
            (LoadStep::Inspect(key, question), _) => self.inspect(Key::from_stored(key)?, question),
            (LoadStep::Require(key, guard), _) => {
                self.push(UndoCommand::Require(Key::from_stored(key)?, guard))
            }
            (LoadStep::TagUndo(tag), _) => self.push(UndoCommand::Tag(tag)),
            (LoadStep::Lock(command), _) => self.push(Command::Lock(Box::new(command))),
            (LoadStep::Libraries(update), _) if update.owner.database() < Some(DATABASE_COUNT) => {
                self.push(FunctionCommand::Update(update));
            }
            (LoadStep::ReadLibraries(owner), _) if owner.database() < Some(DATABASE_COUNT) => {
                self.push(FunctionCommand::Copy(owner, CopyStep::Fetch));
            }
            (LoadStep::Restore(command), _) if command.slot() < Some(SLOT_COUNT) => {
                self.push(KeyspaceCommand::Restore(command));
            }
            (LoadStep::Command { database: database @ ..DATABASE_COUNT, arguments }, _) => {
                let arguments: Vec<Bytes> = arguments.into_iter().map(|argument| argument.0).collect();
                self.transaction
                    .commands
                    .extend(parse_replicated(database, &arguments).map_err(|error| invalid(&error.text()))?);
            }
            _ => return Err(invalid("a step of the load does not fit its key")),
        }
        Ok(())
    }

    fn inspect(&mut self, key: Key, question: Question) {
        if let Some(Command::Undo(command)) = self.transaction.commands.last_mut()
            && let UndoCommand::Inspect(questions) = &mut **command
        {
            questions.push((key, question));
        } else {
            self.push(UndoCommand::Inspect(vec![(key, question)]));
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
    if text.len() <= MAX_CONTENT_TYPE_BYTES && !text.ends_with('\n') && text.splitn(2, '\n').all(is_printable)
    {
        Ok(())
    } else {
        Err(invalid("invalid content type"))
    }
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
        let load: Vec<u8> = steps.flat_map(|step| crate::encoding::codec::encode(&step).unwrap()).collect();
        parse(&load, &RequestLimits::new(0, 8 << 20)).map(|(_, transaction)| transaction)
    }

    #[test]
    fn items_must_be_few() {
        let value = || Item::Value(Default::default());
        assert_eq!(parse_items(KeyType::List, vec![value(); 1000]).unwrap().commands.len(), 2);
        assert!(parse_items(KeyType::List, vec![value(); MAX_STEPS]).is_err());
        let entry = |count| vec![Item::Entry { id: "1-1".into(), fields: vec![Default::default(); count] }];
        assert!(parse_items(KeyType::Stream, entry(60_000)).is_ok());
        assert!(parse_items(KeyType::Stream, entry(70_000)).is_err());
        let command = LoadStep::Command { database: 0, arguments: vec![Blob::default(); 7] };
        assert_eq!(count_strings(&crate::encoding::codec::encode(&command).unwrap()), 7);
    }

    #[test]
    fn content_type_must_survive_a_backup() {
        assert!(["", "a", "a\ngzip", "\ngzip"].iter().all(|text| check_content_type(text).is_ok()));
        assert!(["\n", "a\n", "a\nb\nc", "a\r"].iter().all(|text| check_content_type(text).is_err()));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(load in prop::collection::vec(0..20u8, 0..60)) {
            let _ = parse(&load, &RequestLimits::new(0, 8 << 20));
        }
    }
}
