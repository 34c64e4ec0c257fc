//! The sequential specification of collections and block strings.
//!
//! A blocking command takes effect at a single instant, like any other command. Because elements are unique, losing
//! an element or delivering it twice causes a later reply to contradict the model.

use crate::checks::model::{Check, earliest_expiry, ensure};
use crate::clients::keys::{self, COLLECTION_COUNT};
use catstore::internals::encoding::codec::Blob;
use catstore::internals::kv::rdb;
use catstore::internals::kv::types::geo::{GeoCommand, GeoOutput};
use catstore::internals::kv::types::list::End;
use catstore::internals::kv::types::sorted_set::Interval;
use catstore::internals::kv::types::stream::{Threshold, Trim};
use catstore::internals::kv::{
    Command, HashCommand, HyperLogLogCommand, Key, KeyCommand, ListCommand, Outcome, Reply, SetCommand,
    SortedSetCommand, StreamCommand, StringCommand, Transaction, ValueData,
};
use catstore_client::api::Item;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

/// The value of a key. Only the fields for the key's type are used, and the default value represents an absent key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Contents {
    /// The elements of a list, or the values of the entries of a stream.
    pub list: VecDeque<Blob>,
    /// The fields of a hash, or the members of a set (each mapped to an empty value).
    pub members: BTreeMap<Blob, Blob>,
    scores: BTreeMap<Blob, i64>,
    bytes: Vec<u8>,
    /// The number of entries that were ever added to a stream. Entry `n` has the ID `1-n`, starting at 0.
    added: u64,
    group: Option<ConsumerGroup>,
    /// The elements of a HyperLogLog. They are so few that its estimate is exact.
    counted: Option<BTreeSet<Blob>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct ConsumerGroup {
    /// Entries before this one are not delivered.
    next: u64,
    pending: BTreeSet<u64>,
}

static ABSENT: Contents = Contents {
    list: VecDeque::new(),
    members: BTreeMap::new(),
    scores: BTreeMap::new(),
    bytes: Vec::new(),
    added: 0,
    group: None,
    counted: None,
};

/// An existing key. The checker clones and hashes all keys in each step, so both operations must be cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Stored {
    digest: u64,
    /// The earliest virtual time at which the key may expire.
    expires: Option<u64>,
    contents: Arc<Contents>,
}

impl Hash for Stored {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.digest, self.expires).hash(hasher);
    }
}

/// The state of all collection keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Collections(Arc<[Option<Stored>; COLLECTION_COUNT]>);

/// Returns whether `transaction` is a blocking command that timed out without finding an element.
pub fn is_timeout(transaction: &Transaction, outcome: &Outcome) -> bool {
    matches!(&transaction.commands[..], [command] if command.block_timeout_ms().is_some())
        && matches!(outcome, Outcome::Executed(replies) if replies[..] == [Reply::NilArray])
}

fn number(key: &Key) -> usize {
    keys::collection_number(key).expect("clients use only known keys")
}

fn integer(count: usize) -> Reply {
    Reply::Integer(count as i64)
}

fn bytes(value: &Blob) -> Reply {
    Reply::Bytes(value.clone())
}

/// Converts the inclusive indexes `start` and `stop` to a range. Negative indexes count from the end.
fn index_range(start: i64, stop: i64, length: usize) -> Range<usize> {
    let absolute = |index: i64| if index < 0 { index + length as i64 } else { index };
    let end = (absolute(stop) + 1).clamp(0, length as i64);
    absolute(start).clamp(0, end) as usize..end as usize
}

/// Checks that `found` holds each of the distinct `expected` elements once, in any order.
fn check_unordered<T: PartialEq>(found: &[T], mut expected: impl ExactSizeIterator<Item = T>) -> Check {
    ensure(found.len() == expected.len() && expected.all(|element| found.contains(&element)))
}

impl Contents {
    fn push(&mut self, end: End, element: Blob) {
        match end {
            End::Left => self.list.push_front(element),
            End::Right => self.list.push_back(element),
        }
    }

    /// Returns the members of a sorted set in rank order.
    fn ranked(&self) -> Vec<(i64, Blob)> {
        let mut ranked: Vec<_> = self.scores.iter().map(|(member, score)| (*score, member.clone())).collect();
        ranked.sort();
        ranked
    }

    /// Returns the sequence numbers of a stream's entries.
    fn entries(&self) -> Range<u64> {
        self.added - self.list.len() as u64..self.added
    }

    fn entry(&self, number: u64) -> Reply {
        let value = &self.list[(number - self.entries().start) as usize];
        let fields = Reply::Array(vec![Reply::Bytes("field".into()), bytes(value)]);
        Reply::Array(vec![Reply::Bytes(format!("1-{number}").into()), fields])
    }
}

impl Collections {
    pub fn get(&self, key: &Key) -> &Contents {
        self.0[number(key)].as_ref().map_or(&ABSENT, |stored| &stored.contents)
    }

    fn slot_mut(&mut self, key: &Key) -> &mut Option<Stored> {
        &mut Arc::make_mut(&mut self.0)[number(key)]
    }

    /// Changes the value of a key, and deletes the key if the value becomes empty.
    pub fn edit<T>(&mut self, key: &Key, change: impl FnOnce(&mut Contents) -> T) -> T {
        let mut contents = self.get(key).clone();
        let stored = self.slot_mut(key);
        let result = change(&mut contents);
        let expires = stored.as_ref().and_then(|stored| stored.expires);
        let digest = foldhash::quality::FixedState::default().hash_one(&contents);
        *stored = (contents != ABSENT).then(|| Stored { digest, expires, contents: Arc::new(contents) });
        result
    }

    /// Replaces the value of a key, and removes its TTL.
    fn replace(&mut self, key: &Key, new: Contents) {
        *self.slot_mut(key) = None;
        self.edit(key, |contents| *contents = new);
    }

    pub fn remove(&mut self, number: usize) {
        Arc::make_mut(&mut self.0)[number] = None;
    }

    /// Returns the numbers of the keys in `transaction` that may have expired by `time`.
    pub fn expirable_keys(&self, transaction: &Transaction, time: u64) -> impl Iterator<Item = usize> {
        let is_due = move |stored: &Stored| stored.expires.is_some_and(|expires| expires <= time);
        (0..COLLECTION_COUNT).filter(move |number| {
            self.0[*number].as_ref().is_some_and(is_due)
                && transaction.keys().any(|key| keys::collection_number(key) == Some(*number))
        })
    }

    /// Executes a command that was sent at `invoked`, and checks its reply.
    pub fn check(&mut self, command: &Command, reply: &Reply, invoked: u64) -> Check {
        match command {
            Command::Key(command) => self.check_key(command, reply, invoked),
            Command::List(command) => self.check_list(command, reply),
            Command::Hash(command) => self.check_hash(command, reply),
            Command::Set(command) => self.check_set(command, reply),
            Command::SortedSet(command) => self.check_sorted_set(command, reply),
            Command::Stream(command) => self.check_stream(command, reply),
            Command::String(command) => self.check_blocks(command, reply),
            Command::HyperLogLog(command) => self.check_hyperloglog(command, reply),
            // The search covers the positions of all scores.
            Command::Geo(GeoCommand::Search(search)) => {
                let GeoOutput::Store { key, .. } = &search.output else { return None };
                let scores = self.get(&search.key).scores.clone();
                let length = integer(scores.len());
                self.replace(key, Contents { scores, ..Contents::default() });
                ensure(*reply == length)
            }
            other => unreachable!("{other:?} is not modeled"),
        }
    }

    fn check_key(&mut self, command: &KeyCommand, reply: &Reply, invoked: u64) -> Check {
        let expected = match command {
            KeyCommand::Exists(keys) => Reply::from_bool(self.0[number(&keys[0])].is_some()),
            KeyCommand::Delete(keys) => Reply::from_bool(self.slot_mut(&keys[0]).take().is_some()),
            KeyCommand::Expire { key, expiry, .. } => {
                let expires = Some(earliest_expiry(invoked, *expiry));
                Reply::from_bool(self.slot_mut(key).as_mut().map(|stored| stored.expires = expires).is_some())
            }
            KeyCommand::Rename { from, to, .. } => {
                let Some(source) = self.slot_mut(from).take() else {
                    return ensure(matches!(reply, Reply::Error(_)));
                };
                *self.slot_mut(to) = Some(source);
                Reply::Ok
            }
            KeyCommand::Copy { from, to, .. } => {
                let source = self.0[number(from)].clone();
                Reply::from_bool(source.map(|source| *self.slot_mut(to) = Some(source)).is_some())
            }
            KeyCommand::Sort(sort) => {
                let mut list = self.get(&sort.key).list.clone();
                list.make_contiguous().sort();
                let length = integer(list.len());
                self.replace(sort.destination.as_ref()?, Contents { list, ..Contents::default() });
                length
            }
            KeyCommand::Restore(restore) => {
                let (body, version) = rdb::verify_payload(&restore.payload)?;
                let mut list = VecDeque::new();
                let mut collect = |part| {
                    if let rdb::Part::Item(Item::Value(value)) = part {
                        list.push_back(value.0.into());
                    }
                    Ok::<(), rdb::DecodeError>(())
                };
                rdb::read_payload(
                    body,
                    version,
                    usize::MAX,
                    &mut std::io::Cursor::new(Vec::new()),
                    &mut collect,
                )
                .ok()?;
                self.replace(&restore.key, Contents { list, ..Contents::default() });
                Reply::Ok
            }
            other => unreachable!("{other:?} is not modeled"),
        };
        ensure(*reply == expected)
    }

    fn check_hyperloglog(&mut self, command: &HyperLogLogCommand, reply: &Reply) -> Check {
        let expected = match command {
            HyperLogLogCommand::Add { key, elements } => Reply::from_bool(
                self.edit(key, |sketch| sketch.counted.get_or_insert_default().insert(elements[0].clone())),
            ),
            HyperLogLogCommand::Count(keys) => {
                integer(self.get(&keys[0]).counted.as_ref().map_or(0, BTreeSet::len))
            }
            HyperLogLogCommand::Merge { destination, sources } => {
                let added = self.get(&sources[0]).counted.clone().unwrap_or_default();
                self.edit(destination, |sketch| sketch.counted.get_or_insert_default().extend(added));
                Reply::Ok
            }
        };
        ensure(*reply == expected)
    }

    fn pop(&mut self, key: &Key) -> Option<Blob> {
        self.get(key).list.front()?;
        self.edit(key, |contents| contents.list.pop_front())
    }

    fn check_list(&mut self, command: &ListCommand, reply: &Reply) -> Check {
        let expected = match command {
            ListCommand::Push { key, end, elements, .. } => self.edit(key, |contents| {
                elements.iter().for_each(|element| contents.push(*end, element.clone()));
                integer(contents.list.len())
            }),
            ListCommand::Pop { key, end: End::Left, count: None } => {
                self.pop(key).map_or(Reply::Nil, Reply::Bytes)
            }
            ListCommand::PopFirst { keys, end: End::Left, .. } => {
                let Reply::Array(popped) = reply else {
                    return ensure(
                        *reply == Reply::NilArray && keys.iter().all(|key| self.get(key).list.is_empty()),
                    );
                };
                // A command that has blocked is served from whichever key becomes ready first.
                let name = |key: &Key| Reply::Bytes(key.clone().into_blob());
                let key = keys.iter().find(|key| popped.first() == Some(&name(key)))?;
                Reply::Array(vec![name(key), Reply::Bytes(self.pop(key)?)])
            }
            ListCommand::Move { source, destination, from: End::Left, to, .. } => {
                self.pop(source).map_or(Reply::NilArray, |element| {
                    self.edit(destination, |contents| contents.push(*to, element.clone()));
                    Reply::Bytes(element)
                })
            }
            ListCommand::Range { key, start, stop } => {
                let list = &self.get(key).list;
                Reply::Array(list.range(index_range(*start, *stop, list.len())).map(bytes).collect())
            }
            ListCommand::Trim { key, start, stop } => self.edit(key, |Contents { list, .. }| {
                *list = list.range(index_range(*start, *stop, list.len())).cloned().collect();
                Reply::Ok
            }),
            other => unreachable!("{other:?} is not modeled"),
        };
        ensure(*reply == expected)
    }

    /// Adds members to a hash or set, and replies with the number of new ones.
    fn insert(&mut self, key: &Key, members: impl IntoIterator<Item = (Blob, Blob)>) -> Reply {
        self.edit(key, |contents| {
            let before = contents.members.len();
            contents.members.extend(members);
            integer(contents.members.len() - before)
        })
    }

    fn delete(&mut self, key: &Key, member: &Blob) -> bool {
        self.edit(key, |contents| contents.members.remove(member).is_some())
    }

    fn check_hash(&mut self, command: &HashCommand, reply: &Reply) -> Check {
        let expected = match command {
            HashCommand::Set { key, pairs, .. } => self.insert(key, pairs.iter().cloned()),
            HashCommand::SetExpire { key, pairs, .. } => {
                self.insert(key, pairs.iter().cloned());
                Reply::Integer(1)
            }
            HashCommand::Delete { key, fields } => Reply::from_bool(self.delete(key, &fields[0])),
            HashCommand::Get { key, field } => self.get(key).members.get(field).map_or(Reply::Nil, bytes),
            HashCommand::GetAll(key) => {
                let (Reply::Map(found), fields) = (reply, &self.get(key).members) else { return None };
                return check_unordered(
                    found,
                    fields.iter().map(|(field, value)| (bytes(field), bytes(value))),
                );
            }
            other => unreachable!("{other:?} is not modeled"),
        };
        ensure(*reply == expected)
    }

    fn check_set(&mut self, command: &SetCommand, reply: &Reply) -> Check {
        let entry = |member: &Blob| (member.clone(), Blob::default());
        let expected = match (command, reply) {
            (SetCommand::Add { key, members }, _) => self.insert(key, members.iter().map(entry)),
            (SetCommand::Remove { key, members }, _) => Reply::from_bool(self.delete(key, &members[0])),
            (SetCommand::Pop { key, .. }, Reply::Bytes(member)) => return ensure(self.delete(key, member)),
            (SetCommand::Pop { key, .. }, _) => self.get(key).members.is_empty().then_some(Reply::Nil)?,
            (SetCommand::Move { from, to, member }, _) => {
                let is_moved = self.delete(from, member);
                self.insert(to, is_moved.then(|| entry(member)));
                Reply::from_bool(is_moved)
            }
            (SetCommand::Contains { key, member }, _) => {
                Reply::from_bool(self.get(key).members.contains_key(member))
            }
            (SetCommand::Members(key), Reply::Set(found)) => {
                return check_unordered(found, self.get(key).members.keys().map(bytes));
            }
            _ => return None,
        };
        ensure(*reply == expected)
    }

    fn check_sorted_set(&mut self, command: &SortedSetCommand, reply: &Reply) -> Check {
        let double = |score: i64| Reply::Double(score as f64);
        let expected = match command {
            SortedSetCommand::Add { key, members, .. } => self.edit(key, |Contents { scores, .. }| {
                let before = scores.len();
                scores.extend(members.iter().map(|(score, member)| (member.clone(), *score as i64)));
                integer(scores.len() - before)
            }),
            SortedSetCommand::Remove { key, members } => {
                Reply::from_bool(self.edit(key, |contents| contents.scores.remove(&members[0]).is_some()))
            }
            SortedSetCommand::RemoveRange { key, interval: Interval::Rank(start, stop) } => {
                self.edit(key, |contents| {
                    let removed = &contents.ranked()[index_range(*start, *stop, contents.scores.len())];
                    contents.scores.retain(|member, score| !removed.contains(&(*score, member.clone())));
                    integer(removed.len())
                })
            }
            SortedSetCommand::PopFirst { keys, .. } => {
                self.get(&keys[0]).ranked().first().map_or(Reply::NilArray, |(score, member)| {
                    self.edit(&keys[0], |contents| contents.scores.remove(member));
                    Reply::Array(vec![
                        Reply::Bytes(keys[0].clone().into_blob()),
                        bytes(member),
                        double(*score),
                    ])
                })
            }
            SortedSetCommand::Score { key, member } => {
                self.get(key).scores.get(member).copied().map_or(Reply::Nil, double)
            }
            SortedSetCommand::Range { key, .. } => Reply::Pairs(
                self.get(key)
                    .ranked()
                    .iter()
                    .map(|(score, member)| (bytes(member), double(*score)))
                    .collect(),
            ),
            other => unreachable!("{other:?} is not modeled"),
        };
        ensure(*reply == expected)
    }

    fn check_stream(&mut self, command: &StreamCommand, reply: &Reply) -> Check {
        let is_error = ensure(matches!(reply, Reply::Error(_)));
        let expected = match command {
            StreamCommand::Add { key, fields, .. } => self.edit(key, |stream| {
                stream.list.push_back(fields[1].clone());
                stream.added += 1;
                Reply::Bytes(format!("1-{}", stream.added - 1).into())
            }),
            StreamCommand::Trim(key, Trim { threshold: Threshold::MaxLength(length), .. }) => {
                self.edit(key, |Contents { list, .. }| {
                    integer(list.drain(..list.len().saturating_sub(*length as usize)).len())
                })
            }
            StreamCommand::Range { key, reverse, count, .. } => {
                let stream = self.get(key);
                let entries = stream.entries().map(|number| stream.entry(number));
                Reply::Array(if *reverse {
                    entries.rev().take(*count as usize).collect()
                } else {
                    entries.collect()
                })
            }
            StreamCommand::Group(key, ..) if self.get(key).group.is_some() => return is_error,
            StreamCommand::Group(key, ..) => {
                self.edit(key, |stream| stream.group = Some(ConsumerGroup::default()));
                Reply::Ok
            }
            StreamCommand::Acknowledge(key, _, Ok(ids)) => Reply::from_bool(self.edit(key, |stream| {
                stream.group.as_mut().is_some_and(|group| group.pending.remove(&ids[0].sequence))
            })),
            StreamCommand::Read(read) => {
                let key = &read.streams[0].0;
                let stream = self.get(key);
                let Some(group) = &stream.group else { return is_error };
                let Some(number) = stream.entries().find(|number| *number >= group.next) else {
                    return ensure(*reply == Reply::NilArray);
                };
                let entries = Reply::Array(vec![stream.entry(number)]);
                let mut group = group.clone();
                group.next = number + 1;
                group.pending.insert(number);
                self.edit(key, |stream| stream.group = Some(group));
                Reply::PairMap(vec![(Reply::Bytes(key.clone().into_blob()), entries)])
            }
            other => unreachable!("{other:?} is not modeled"),
        };
        ensure(*reply == expected)
    }

    fn check_blocks(&mut self, command: &StringCommand, reply: &Reply) -> Check {
        let expected = match (command, reply) {
            (StringCommand::SetRange { key, offset, value }, _) => {
                self.edit(key, |Contents { bytes, .. }| {
                    let range = *offset as usize..*offset as usize + value.len();
                    bytes.resize(bytes.len().max(range.end), 0);
                    bytes[range].copy_from_slice(value);
                    integer(bytes.len())
                })
            }
            (StringCommand::Append { key, value }, _) => self.edit(key, |Contents { bytes, .. }| {
                bytes.extend_from_slice(value);
                integer(bytes.len())
            }),
            (StringCommand::GetRange { key, start, end }, _) => {
                let bytes = &self.get(key).bytes;
                Reply::Bytes(bytes[index_range(*start, *end, bytes.len())].to_vec().into())
            }
            (StringCommand::Get(key), Reply::Value(found)) => {
                return ensure(
                    matches!(&found.data, ValueData::Inline(found) if **found == *self.get(key).bytes),
                );
            }
            (StringCommand::Get(key), _) => match &self.get(key).bytes {
                bytes if bytes.is_empty() => Reply::Nil,
                bytes => Reply::Bytes(bytes.to_vec().into()),
            },
            (other, _) => unreachable!("{other:?} is not modeled"),
        };
        ensure(*reply == expected)
    }
}
