//! Reads the state of keys and elements in a live cluster, and writes them on the condition that they still have it.
//!
//! Keys are in their stored form, and may belong to any groups. Times are Unix milliseconds on the cluster's
//! clock. Results are in the order of the inputs.

use super::loader::{self, ELEMENT_WEIGHT, Incoming, LOAD_WEIGHT, Loader, Omission, expire};
use super::requests::{self, encode, malformed_reply};
use crate::api::slots::slot;
use crate::api::{Item, KeyType};
use crate::client::Client;
use crate::error::{ErrorCode, Result};
use crate::kv::UndoTag;
use crate::kv::dump::KeyInfo;
use crate::kv::dump::load::LoadStep;
use crate::kv::types::cursor::Fragment;
use crate::kv::types::items::Element;
use crate::kv::types::undo::{Answer, ElementState, Guard, KeyState, Question};
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of questions in a request.
const MAX_QUESTIONS: usize = 1000;

/// Returns the current state of each of `keys`.
///
/// # Errors
///
/// Fails if a group stays unavailable, or the token may not write a key.
pub fn read_keys(client: &Client, keys: &[&[u8]]) -> Result<Vec<Option<KeyState>>> {
    let answers = ask(client, keys.iter().map(|key| (*key, Question::Key(None))).collect())?;
    let state =
        |answer| if let Some(Answer::Key(state)) = answer { Ok(state) } else { Err(malformed_reply()) };
    answers.into_iter().map(state).collect()
}

/// Returns the current state of each element, which is given as its key and its name.
///
/// # Errors
///
/// As for [`read_keys`].
pub fn read_elements(client: &Client, elements: &[(&[u8], &[u8])]) -> Result<Vec<Option<ElementState>>> {
    let questions = elements.iter().map(|(key, name)| (*key, Question::Element(name.to_vec().into())));
    let state =
        |answer| if let Some(Answer::Element(state)) = answer { Ok(state) } else { Err(malformed_reply()) };
    ask(client, questions.collect())?.into_iter().map(state).collect()
}

fn ask(client: &Client, questions: Vec<(&[u8], Question)>) -> Result<Vec<Option<Answer>>> {
    let mut answers = vec![None; questions.len()];
    for questions in by_group(client, questions, |(key, _)| slot(key)) {
        let mut open = VecDeque::from(questions);
        let mut limit = MAX_QUESTIONS;
        while !open.is_empty() {
            let mut asked = Vec::new();
            let mut bytes = 0;
            for (_, (key, question)) in open.iter().take(limit) {
                asked.push((*key, question.clone()));
                bytes += key.len() + if let Question::Element(name) = question { name.len() } else { 0 };
                if bytes >= LOAD_WEIGHT {
                    break;
                }
            }
            let received = match requests::inspect(client, &asked) {
                Err(error)
                    if limit > 1
                        && matches!(error.code(), ErrorCode::CrossSlot | ErrorCode::RequestTooLarge) =>
                {
                    client.cluster()?;
                    limit /= 2;
                    continue;
                }
                received => received?,
            };

            // The group answers only as much as it can quickly, and one page of each value.
            limit = MAX_QUESTIONS.min(2 * received.len());
            let asked: Vec<_> = open.drain(..received.len()).collect();
            for ((index, (key, _)), answer) in asked.into_iter().zip(received) {
                match answer {
                    Answer::Partial(state) => open.push_front((index, (key, Question::Key(Some(state))))),
                    Answer::Key(_) | Answer::Element(_) => answers[index] = Some(answer),
                }
            }
        }
    }
    Ok(answers)
}

/// Divides `inputs` by group, and adds the index of each. Within a group they are sorted by slot, so that
/// halving soon separates those that have moved. The inputs for one key keep their order.
fn by_group<T>(client: &Client, inputs: Vec<T>, slot_of: impl Fn(&T) -> u16) -> Vec<Vec<(usize, T)>> {
    let mut inputs: Vec<(usize, T)> = inputs.into_iter().enumerate().collect();
    inputs.sort_by_cached_key(|(_, input)| slot_of(input));
    let view = client.cached_view();
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (index, input) in inputs {
        groups.entry(view.slots.owner(slot_of(&input))).or_default().push((index, input));
    }
    groups.into_values().collect()
}

/// The fragments of one value, which are read on demand.
pub type Fragments<'a> = Box<dyn Iterator<Item = Result<Fragment>> + 'a>;

/// An action that takes effect only if its guard holds at that moment.
pub struct Write<'a> {
    pub key: Vec<u8>,
    pub guard: Guard,
    pub action: Action<'a>,
}

/// A change of one key. A deadline that has passed deletes the key or the field.
pub enum Action<'a> {
    /// Replaces the key with a value of any size.
    Put {
        info: KeyInfo,
        fragments: Fragments<'a>,
        expires_at_ms: Option<u64>,
    },
    Delete,
    /// Sets or removes the deadline.
    Expire(Option<u64>),
    /// Sets fields with their deadlines, members of a sorted set, or members of a set.
    PutElements(KeyType, Vec<Item>),
    /// Removes the element with this name. Removing the last one deletes the key.
    RemoveElement(KeyType, Vec<u8>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutcome {
    Written,
    /// The guard did not hold.
    Outdated,
    /// The cluster does not accept the write, for this reason.
    Rejected(String),
}

impl From<Omission> for WriteOutcome {
    fn from(omission: Omission) -> WriteOutcome {
        match omission {
            Omission::ConditionFailed => WriteOutcome::Outdated,
            Omission::Rejected(reason) => WriteOutcome::Rejected(reason),
        }
    }
}

/// A write that is ready to be sent.
struct Prepared {
    index: usize,
    key: Vec<u8>,
    load: Vec<u8>,
    weight: usize,
    is_staged: bool,
}

/// Sends the writes of one undo.
pub struct Writer<'a> {
    loader: Loader<'a>,
    tag: UndoTag,
}

impl<'a> Writer<'a> {
    /// Creates a writer whose transactions carry `tag`. `purpose` goes into a node's audit log.
    ///
    /// # Errors
    ///
    /// Fails if the client's token may not write.
    pub fn new(client: &'a Client, tag: UndoTag, purpose: &str) -> Result<Writer<'a>> {
        Ok(Writer { loader: Loader::new(client, purpose)?, tag })
    }

    /// Returns a writer for another thread of the same undo.
    pub fn sibling(&self) -> Writer<'a> {
        Writer { loader: self.loader.sibling(), tag: self.tag }
    }

    /// Applies each of `writes` at most once, whatever becomes of the others. Those of one key are applied in order.
    ///
    /// # Errors
    ///
    /// Fails if other writes would fail too. Any of `writes` may have been applied then.
    pub fn apply(&mut self, writes: Vec<Write<'_>>) -> Result<Vec<WriteOutcome>> {
        let mut outcomes = vec![WriteOutcome::Written; writes.len()];
        for writes in by_group(self.loader.client, writes, |write| slot(&write.key)) {
            let mut batch = Vec::new();
            let mut weight = 0;
            for (index, write) in writes {
                let prepared = match self.prepare(index, write)? {
                    Ok(prepared) => prepared,
                    Err(omission) => {
                        outcomes[index] = omission.into();
                        continue;
                    }
                };
                if prepared.is_staged || weight + prepared.weight > LOAD_WEIGHT {
                    self.send(&std::mem::take(&mut batch), &mut outcomes)?;
                    weight = 0;
                }
                if prepared.is_staged {
                    // A staging key could expire while it waits for other writes.
                    self.send(std::slice::from_ref(&prepared), &mut outcomes)?;
                    self.loader.remove_staging_keys(&prepared.key);
                } else {
                    weight += prepared.weight;
                    batch.push(prepared);
                }
            }
            self.send(&batch, &mut outcomes)?;
        }
        Ok(outcomes)
    }

    /// Encodes `write`. A large value is written to a staging key first.
    fn prepare(&mut self, index: usize, write: Write<'_>) -> Result<Result<Prepared, Omission>> {
        let Write { key, guard, action } = write;
        let select = |key_type| LoadStep::Select(key.clone().into(), key_type);
        let mut weight = ELEMENT_WEIGHT + 4 * key.len();
        weight += match guard.on_state() {
            Guard::Value(state) => state.bytes as usize,
            Guard::Element { name, .. } => name.len(),
            Guard::Lacks(_, names) => names.iter().map(|name| ELEMENT_WEIGHT + name.len()).sum(),
            Guard::Absent | Guard::Version(_) | Guard::Deadline(_) | Guard::Unwithdrawn(..) => 0,
        };
        let mut is_staged = false;
        let mut load = Vec::new();
        encode(&LoadStep::Require(key.clone().into(), guard), &mut load);
        match action {
            Action::Put { info, fragments, expires_at_ms } => {
                let mut value = Incoming::new(KeyInfo { key: key.clone(), ..info });
                for fragment in fragments {
                    self.loader.write(&mut value, fragment?)?;
                }
                if let Some(omission) = self.loader.complete(&mut value)? {
                    self.loader.abandon(value);
                    return Ok(Err(omission));
                }
                is_staged = value.is_staged();
                weight += value.weight();
                load.extend(value.take_last_load(expires_at_ms));
            }
            // A value that is replaced by nothing is deleted.
            Action::Delete => encode(&LoadStep::Replace(key.clone().into(), KeyType::default()), &mut load),
            Action::Expire(deadline) => {
                encode(&select(KeyType::default()), &mut load);
                encode(&expire(deadline), &mut load);
            }
            Action::PutElements(key_type, items) => {
                let bytes: usize = items.iter().map(Item::size).sum();
                if let Some(omission) = self.loader.check_size(bytes + load.len()) {
                    return Ok(Err(omission));
                }
                weight += bytes;
                encode(&select(key_type), &mut load);
                for item in items {
                    encode(&LoadStep::Item(Element(item)), &mut load);
                }
            }
            Action::RemoveElement(key_type, name) => {
                if let Some(omission) = self.loader.check_size(name.len() + load.len()) {
                    return Ok(Err(omission));
                }
                weight += name.len();
                encode(&select(key_type), &mut load);
                encode(&LoadStep::RemoveElement(name.into()), &mut load);
            }
        }
        Ok(Ok(Prepared { index, key, load, weight, is_staged }))
    }

    /// Sends `writes` as one transaction. If that fails, each half is tried separately.
    fn send(&self, writes: &[Prepared], outcomes: &mut [WriteOutcome]) -> Result<()> {
        let Some(first) = writes.first() else { return Ok(()) };
        let mut load = Vec::new();
        for write in writes {
            load.extend_from_slice(&write.load);
        }
        encode(&LoadStep::TagUndo(self.tag), &mut load);
        let result = loader::await_space(|| requests::write(self.loader.client, Some(&first.key), &load));
        if result.as_ref().is_err_and(|error| error.code() == ErrorCode::CrossSlot) {
            self.loader.client.cluster()?;
        }
        match loader::omission(result)? {
            None => {}
            Some(omission) if writes.len() == 1 => outcomes[first.index] = omission.into(),
            Some(_) => {
                let (first_half, second_half) = writes.split_at(writes.len() / 2);
                self.send(first_half, outcomes)?;
                self.send(second_half, outcomes)?;
            }
        }
        Ok(())
    }
}
