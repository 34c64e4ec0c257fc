//! Consumer groups, their consumers, and the rows that record deliveries.

use super::id::{Extent, IdRows, StreamId};
use super::{Deferred, Stream, check_removals, decode, encode, integer};
use crate::codec::Blob;
use crate::kv::model::{CommandError, Failure, Key, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::{Order, Row, check_member, malformed};
use crate::store::keys::Space;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Bound, ControlFlow, RangeInclusive};

const GROUP: u8 = b'g';
const CONSUMER: u8 = b'c';
const PENDING: u8 = b'p';
const OWNED: u8 = b'o';

/// A subcommand of `XGROUP`. A position of `None` stands for `$`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GroupAction {
    /// `CREATE`. Replies `OK`.
    Create {
        /// The ID of the last entry that counts as delivered.
        position: Deferred<Option<StreamId>>,
        /// The number of entries that count as read.
        entries_read: Option<u64>,
        /// Whether to create a missing stream.
        create_stream: bool,
    },
    /// `SETID`. Replies `OK`.
    SetId {
        /// The ID of the last entry that counts as delivered.
        position: Deferred<Option<StreamId>>,
        /// The number of entries that count as read.
        entries_read: Option<u64>,
    },
    /// `DESTROY`. Replies 1 or 0.
    Destroy,
    /// `CREATECONSUMER`. Replies 1 or 0.
    CreateConsumer(Blob),
    /// `DELCONSUMER`. Replies with the number of entries that were pending for the consumer.
    DeleteConsumer(Blob),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ConsumerGroupState {
    number: u64,
    pub(super) last_delivered: StreamId,
    /// The total number of entries ever added with an ID up to and including `last_delivered`, if known.
    pub(super) entries_read: Option<u64>,
    pub(super) consumers: u64,
    pub(super) pending: Extent,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Consumer {
    number: u64,
    /// When the consumer last read or claimed entries.
    pub(super) seen: u64,
    pub(super) pending: Extent,
}

/// The delivery of an entry that has not been acknowledged.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Delivery {
    pub(super) consumer: Blob,
    pub(super) time: u64,
    pub(super) count: u64,
}

/// A [`Delivery`] with the ID and the row that it is stored under.
pub(super) struct Pending {
    pub(super) id: StreamId,
    pub(super) delivery: Delivery,
    row: Row,
}

impl Pending {
    pub(super) fn decode(txn: &Txn<'_>, id: StreamId, row: Row) -> Result<Pending, Failure> {
        Ok(Pending { id, delivery: decode(&row.value(txn)?)?, row })
    }
}

/// An open consumer group. Changes to it and to its consumers are written by [`Group::save`].
pub(super) struct Group {
    pub(super) name: Blob,
    pub(super) state: ConsumerGroupState,
    /// The size of the group's row, if it has one.
    stored_size: Option<u64>,
    /// The consumers that were changed, with the sizes of their rows.
    changed: BTreeMap<Vec<u8>, (Consumer, Option<u64>)>,
}

fn prefix(tag: u8, number: u64) -> Vec<u8> {
    [&[tag][..], &number.to_be_bytes()].concat()
}

fn group_subkey(name: &[u8]) -> Vec<u8> {
    [&[GROUP], name].concat()
}

fn allocate_number(stream: &mut Stream<'_>) -> u64 {
    stream.state.last_number += 1;
    stream.state.last_number
}

/// Returns the first `count` index rows at or after `start`.
fn rows_from(txn: &Txn<'_>, stream: &Stream<'_>, start: &[u8], count: u64) -> Result<Vec<Row>, Failure> {
    if count == 0 {
        return Ok(Vec::new());
    }
    stream.range(txn, Space::Index, (Bound::Included(start), Bound::Unbounded), Order::Ascending, count)
}

fn write(
    txn: &mut Txn<'_>,
    stream: &mut Stream<'_>,
    subkey: &[u8],
    stored_size: Option<u64>,
    value: &impl Serialize,
) -> Result<(), Failure> {
    match stored_size {
        Some(size) => stream.update(txn, Space::Index, subkey, size, encode(value)?),
        None => stream.insert(txn, Space::Index, subkey, encode(value)?),
    }
}

impl Consumer {
    fn table(&self) -> IdRows {
        IdRows { space: Space::Index, prefix: prefix(OWNED, self.number) }
    }

    pub(super) fn idle(&self, now: u64) -> u64 {
        now.saturating_sub(self.seen)
    }
}

impl Delivery {
    pub(super) fn idle(&self, now: u64) -> u64 {
        now.saturating_sub(self.time)
    }
}

impl Group {
    pub(super) fn open(txn: &Txn<'_>, stream: &Stream<'_>, name: &[u8]) -> Result<Option<Group>, Failure> {
        txn.budget.charge_work(name.len() as u64)?;
        stream.get(txn, Space::Index, &group_subkey(name))?.map(|row| Group::decode(txn, &row)).transpose()
    }

    /// Returns all groups, ordered by name.
    pub(super) fn all(txn: &Txn<'_>, stream: &Stream<'_>) -> Result<Vec<Group>, Failure> {
        rows_from(txn, stream, &[GROUP], stream.state.groups)?
            .iter()
            .map(|row| Group::decode(txn, row))
            .collect()
    }

    /// Returns the first group whose name is greater than or equal to `name`. The caller must ensure that such a
    /// group exists.
    pub(super) fn first_from(
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        name: &[u8],
    ) -> Result<Option<Group>, Failure> {
        rows_from(txn, stream, &group_subkey(name), 1)?.first().map(|row| Group::decode(txn, row)).transpose()
    }

    fn decode(txn: &Txn<'_>, row: &Row) -> Result<Group, Failure> {
        let name = row.subkey.strip_prefix(&[GROUP]).ok_or_else(malformed)?.to_vec().into();
        let state = decode(&row.value(txn)?)?;
        Ok(Group { name, state, stored_size: Some(row.size()), changed: BTreeMap::new() })
    }

    pub(super) fn table(&self) -> IdRows {
        IdRows { space: Space::Index, prefix: prefix(PENDING, self.state.number) }
    }

    fn consumer_subkey(&self, name: &[u8]) -> Vec<u8> {
        [&prefix(CONSUMER, self.state.number), name].concat()
    }

    /// Returns a consumer as it was last saved, and the size of its row.
    pub(super) fn stored_consumer(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        name: &[u8],
    ) -> Result<Option<(Consumer, u64)>, Failure> {
        txn.budget.charge_work(name.len() as u64)?;
        let row = stream.get(txn, Space::Index, &self.consumer_subkey(name))?;
        row.map(|row| Ok((decode(&row.value(txn)?)?, row.size()))).transpose()
    }

    /// Returns all saved consumers, ordered by name.
    pub(super) fn consumers(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
    ) -> Result<Vec<(Blob, Consumer)>, Failure> {
        let prefix = self.consumer_subkey(&[]);
        let decode_row = |row: &Row| {
            let name = row.subkey.strip_prefix(&prefix[..]).ok_or_else(malformed)?;
            Ok((name.to_vec().into(), decode(&row.value(txn)?)?))
        };
        rows_from(txn, stream, &prefix, self.state.consumers)?.iter().map(decode_row).collect()
    }

    /// Visits the names of the saved consumers in order, starting at `first`. The scan has no upper bound, so
    /// `visit` must stop it at the last consumer.
    pub(super) fn scan_consumer_names(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        first: &[u8],
        mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let (prefix, first) = (self.consumer_subkey(&[]), self.consumer_subkey(first));
        stream.scan(txn, Space::Index, (Bound::Included(&first), Bound::Unbounded), Order::Ascending, |row| {
            Ok(visit(row.subkey.strip_prefix(&prefix[..]).ok_or_else(malformed)?))
        })
    }

    /// Returns a mutable reference to a consumer, creating the consumer if necessary.
    fn consumer_mut(
        &mut self,
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        name: &[u8],
    ) -> Result<&mut Consumer, Failure> {
        let stored =
            if self.changed.contains_key(name) { None } else { self.stored_consumer(txn, stream, name)? };
        let (consumer, _) = match (self.changed.entry(name.to_vec()), stored) {
            (Entry::Occupied(entry), _) => entry.into_mut(),
            (Entry::Vacant(entry), Some((consumer, size))) => entry.insert((consumer, Some(size))),
            (Entry::Vacant(entry), None) => {
                check_member(name)?;
                self.state.consumers += 1;
                let (number, seen) = (allocate_number(stream), txn.wall_clock());
                entry.insert((Consumer { number, seen, pending: Extent::default() }, None))
            }
        };
        Ok(consumer)
    }

    /// Records that a consumer is active, and creates it if necessary.
    pub(super) fn touch(
        &mut self,
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        name: &[u8],
    ) -> Result<Consumer, Failure> {
        let consumer = self.consumer_mut(txn, stream, name)?;
        consumer.seen = txn.wall_clock();
        Ok(*consumer)
    }

    pub(super) fn pending(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        id: StreamId,
    ) -> Result<Option<Pending>, Failure> {
        self.table()
            .get(txn, stream, self.state.pending, id)?
            .map(|row| Pending::decode(txn, id, row))
            .transpose()
    }

    /// Returns the first `limit` pending entries within `ids`. If `consumer` is given, only that consumer's entries
    /// are returned.
    pub(super) fn pending_range(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        consumer: Option<&Consumer>,
        ids: RangeInclusive<StreamId>,
        limit: u64,
    ) -> Result<Vec<Pending>, Failure> {
        let (table, extent) = self.index(consumer);
        let rows = table.range(txn, stream, extent, ids, Order::Ascending, limit)?;
        rows.into_iter().map(|(id, row)| self.resolve(txn, stream, consumer, id, row)).collect()
    }

    /// Returns the table that lists the pending entries of `consumer`, or of the whole group if `consumer` is
    /// `None`.
    pub(super) fn index(&self, consumer: Option<&Consumer>) -> (IdRows, Extent) {
        consumer.map_or_else(
            || (self.table(), self.state.pending),
            |consumer| (consumer.table(), consumer.pending),
        )
    }

    /// Returns the pending entry for a row of [`Group::index`].
    pub(super) fn resolve(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        consumer: Option<&Consumer>,
        id: StreamId,
        row: Row,
    ) -> Result<Pending, Failure> {
        match consumer {
            Some(_) => self.pending(txn, stream, id)?.ok_or_else(malformed),
            None => Pending::decode(txn, id, row),
        }
    }

    /// Records a delivery. `previous` is the current pending entry with that ID.
    pub(super) fn assign(
        &mut self,
        txn: &mut Txn<'_>,
        stream: &mut Stream<'_>,
        id: StreamId,
        previous: Option<&Pending>,
        delivery: &Delivery,
    ) -> Result<(), Failure> {
        match previous {
            None => self.table().insert(txn, stream, &mut self.state.pending, id, encode(delivery)?)?,
            Some(previous) => {
                write(txn, stream, &previous.row.subkey, Some(previous.row.size()), delivery)?;
                if previous.delivery.consumer == delivery.consumer {
                    return Ok(());
                }
                self.remove_from_consumer(txn, stream, previous)?;
            }
        }
        let consumer = self.consumer_mut(txn, stream, &delivery.consumer)?;
        consumer.table().insert(txn, stream, &mut consumer.pending, id, Blob::default())
    }

    /// Removes a pending entry.
    pub(super) fn release(
        &mut self,
        txn: &mut Txn<'_>,
        stream: &mut Stream<'_>,
        pending: &Pending,
    ) -> Result<(), Failure> {
        self.table().remove(txn, stream, &mut self.state.pending, pending.id, pending.row.size())?;
        self.remove_from_consumer(txn, stream, pending)
    }

    fn remove_from_consumer(
        &mut self,
        txn: &mut Txn<'_>,
        stream: &mut Stream<'_>,
        pending: &Pending,
    ) -> Result<(), Failure> {
        let consumer = self.consumer_mut(txn, stream, &pending.delivery.consumer)?;
        consumer.table().remove(txn, stream, &mut consumer.pending, pending.id, 0)
    }

    /// Removes a consumer and its pending entries. Returns the number of pending entries removed, or `None` if the
    /// consumer does not exist.
    fn delete_consumer(
        &mut self,
        txn: &mut Txn<'_>,
        stream: &mut Stream<'_>,
        name: &[u8],
    ) -> Result<Option<u64>, Failure> {
        let Some((consumer, size)) = self.stored_consumer(txn, stream, name)? else { return Ok(None) };
        check_removals(consumer.pending.len, ACKNOWLEDGE_FIRST)?;
        for pending in self.pending_range(txn, stream, Some(&consumer), StreamId::ALL, u64::MAX)? {
            self.release(txn, stream, &pending)?;
        }
        self.changed.remove(name);
        self.state.consumers = self.state.consumers.checked_sub(1).ok_or_else(malformed)?;
        stream.remove(txn, Space::Index, &self.consumer_subkey(name), size)?;
        Ok(Some(consumer.pending.len))
    }

    /// Returns `true` if a consumer or a pending entry was changed.
    pub(super) fn has_changed_consumers(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Writes the group and its changed consumers. The caller must save the stream afterwards.
    pub(super) fn save(mut self, txn: &mut Txn<'_>, stream: &mut Stream<'_>) -> Result<(), Failure> {
        for (name, (mut consumer, stored_size)) in std::mem::take(&mut self.changed) {
            consumer.table().settle(txn, stream, &mut consumer.pending)?;
            write(txn, stream, &self.consumer_subkey(&name), stored_size, &consumer)?;
        }
        self.table().settle(txn, stream, &mut self.state.pending)?;
        write(txn, stream, &group_subkey(&self.name), self.stored_size, &self.state)
    }
}

const ACKNOWLEDGE_FIRST: &str = "acknowledge pending entries with XACK first, or delete the stream";

pub(super) fn execute(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &Blob,
    action: &GroupAction,
) -> Result<Reply, Failure> {
    const NO_STREAM: CommandError = CommandError::new(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
         MKSTREAM option to create an empty stream automatically.",
    );
    let mut stream = Stream::open_or_new(txn, key)?;
    if !stream.exists() && !matches!(action, GroupAction::Create { create_stream: true, .. }) {
        return Err(NO_STREAM.into());
    }
    let (group, reply) = match (action, Group::open(txn, &stream, name)?) {
        (GroupAction::Create { position, entries_read, .. }, existing) => {
            let last_delivered = position.clone()?.unwrap_or(stream.state.last_id);
            if existing.is_some() {
                return Err(CommandError::new("BUSYGROUP Consumer Group name already exists").into());
            }
            check_member(name)?;
            stream.state.groups += 1;
            let (number, entries_read) = (allocate_number(&mut stream), *entries_read);
            let state =
                ConsumerGroupState { number, last_delivered, entries_read, ..ConsumerGroupState::default() };
            (Group { name: name.clone(), state, stored_size: None, changed: BTreeMap::new() }, Reply::Ok)
        }
        (GroupAction::Destroy, None) => return Ok(integer(0)),
        (_, None) => return Err(no_group(key, name)),
        (GroupAction::Destroy, Some(group)) => return destroy(txn, stream, group).map(|()| integer(1)),
        (GroupAction::SetId { position, entries_read }, Some(mut group)) => {
            group.state.last_delivered = position.clone()?.unwrap_or(stream.state.last_id);
            group.state.entries_read = *entries_read;
            (group, Reply::Ok)
        }
        (GroupAction::CreateConsumer(consumer), Some(mut group)) => {
            if group.stored_consumer(txn, &stream, consumer)?.is_some() {
                return Ok(integer(0));
            }
            group.touch(txn, &mut stream, consumer)?;
            (group, integer(1))
        }
        (GroupAction::DeleteConsumer(consumer), Some(mut group)) => {
            let Some(pending) = group.delete_consumer(txn, &mut stream, consumer)? else {
                return Ok(integer(0));
            };
            (group, integer(pending))
        }
    };
    group.save(txn, &mut stream)?;
    stream.save(txn).map(|()| reply)
}

fn destroy(txn: &mut Txn<'_>, mut stream: Stream<'_>, mut group: Group) -> Result<(), Failure> {
    check_removals(group.state.pending.len, ACKNOWLEDGE_FIRST)?;
    for (name, _) in group.consumers(txn, &stream)? {
        group.delete_consumer(txn, &mut stream, &name)?;
    }
    stream.state.groups = stream.state.groups.checked_sub(1).ok_or_else(malformed)?;
    stream.remove(txn, Space::Index, &group_subkey(&group.name), group.stored_size.ok_or_else(malformed)?)?;
    stream.save(txn)
}

/// Truncates `name` for use in an error message.
fn excerpt(name: &[u8]) -> impl std::fmt::Display {
    String::from_utf8_lossy(&name[..name.len().min(1024)])
}

pub(super) fn no_group(key: &Key, name: &[u8]) -> Failure {
    let (key, name) = (excerpt(key.name()), excerpt(name));
    Failure::Command(format!("NOGROUP No such consumer group '{name}' for key name '{key}'").into())
}

pub(super) fn no_key_or_group(key: &Key, name: &[u8], context: &str) -> Failure {
    let (key, name) = (excerpt(key.name()), excerpt(name));
    Failure::Command(format!("NOGROUP No such key '{key}' or consumer group '{name}'{context}").into())
}
