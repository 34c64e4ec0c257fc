//! The recent records of one group, shared by all watchers on a node. This module performs no I/O.
//!
//! Watchers read from the ring at their own pace, so nothing is queued for them. A watcher that has read everything
//! is *armed*, that is, added to an index keyed by prefix. The first matching record wakes the watcher and removes
//! it from the index. A record therefore costs nothing for watchers of other keys, nor for those that have stopped
//! reading.

use crate::encoding::codec::Blob;
use crate::kv::changes::{FeedPosition, FeedRecord, Filter, MAX_VALUE_BYTES, RecordPage};
use foldhash::{HashMap, HashSet};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use tokio::sync::Notify;

/// Maximum size of a value that is stored in the ring. Watchers read larger ones from the log.
pub(super) const MAX_SHARED_VALUE: usize = 4 << 10;
/// The limits of a single read, which bound how long the ring's lock is held.
const MAX_SCANNED_RECORDS: usize = 2048;
const MAX_READ_BYTES: usize = 128 << 10;
/// Every watcher gets a new cursor each time the log has grown by this many bytes. The history is limited by size, so
/// the writes to other keys would otherwise expire the cursor of an idle watcher. This is a small part of that limit.
const CURSOR_RENEWAL_BYTES: usize = 16 << 20;

/// The result of [`Ring::read`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Read {
    /// The watcher can advance.
    Batch(RecordPage),
    /// The watcher is up to date, and will be woken.
    Idle,
    /// The ring does not have the next record.
    Missing,
}

struct RingReader {
    filter: Filter,
    wake: Arc<Notify>,
    /// No record between this position and `woken_at` (or the end of the ring, if that is `None`) matches the
    /// watcher's filter.
    armed_at: Option<FeedPosition>,
    woken_at: Option<FeedPosition>,
    is_cursor_aging: bool,
}

impl RingReader {
    fn wake_at(&mut self, position: FeedPosition) {
        self.woken_at.get_or_insert(position);
        self.wake.notify_one();
    }
}

/// The armed subscribers.
#[derive(Default)]
struct Index {
    keys: BTreeMap<Blob, HashSet<u64>>,
    prefixes: BTreeMap<Blob, HashSet<u64>>,
}

impl Index {
    fn of(&mut self, filter: &Filter) -> &mut BTreeMap<Blob, HashSet<u64>> {
        if filter.exact { &mut self.keys } else { &mut self.prefixes }
    }

    /// Removes the subscribers of `key` and of its prefixes, and passes them to `visit`.
    fn take(&mut self, key: &[u8], mut visit: impl FnMut(u64)) {
        self.keys.remove(key).into_iter().flatten().for_each(&mut visit);
        // Every indexed prefix of the key is also a prefix of the closest entry at or before the key.
        let mut rest = key;
        while let Some((closest, _)) =
            self.prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(rest))).next_back()
        {
            let shared = closest.iter().zip(rest).take_while(|(left, right)| left == right).count();
            rest = &rest[..shared];
            if shared == closest.len() {
                self.prefixes.remove(rest).into_iter().flatten().for_each(&mut visit);
            }
        }
    }
}

/// The records from `start` to `end`, and the watchers that read them.
#[derive(Default)]
pub(super) struct Ring {
    /// The limit on the weight of the records.
    capacity: usize,
    incarnation: u64,
    /// Whether further records will be appended.
    is_open: bool,
    start: FeedPosition,
    end: FeedPosition,
    records: VecDeque<(FeedPosition, FeedRecord)>,
    weight: usize,
    /// How much the log has grown since the cursors were last renewed.
    log_bytes: usize,
    subscribers: HashMap<u64, RingReader>,
    armed: Index,
    /// The armed subscribers whose filter is complete, and so matches every notification.
    armed_notifiers: HashSet<u64>,
    /// Maps subscriber IDs to log indexes. A subscriber is woken when the ring advances past its index.
    awaited: HashMap<u64, u64>,
}

impl Ring {
    pub(super) fn new(capacity: usize) -> Ring {
        Ring { capacity, ..Ring::default() }
    }

    pub(super) fn subscribe(&mut self, id: u64, filter: Filter, wake: Arc<Notify>) {
        self.subscribers
            .insert(id, RingReader { filter, wake, armed_at: None, woken_at: None, is_cursor_aging: false });
    }

    pub(super) fn unsubscribe(&mut self, id: u64) {
        self.awaited.remove(&id);
        self.armed_notifiers.remove(&id);
        let Some(RingReader { filter, .. }) = self.subscribers.remove(&id) else { return };
        let index = self.armed.of(&filter);
        if index.get_mut(&filter.prefix).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            index.remove(&filter.prefix);
        }
    }

    /// Wakes subscriber `id` when the ring advances past the entry at `index`, even if no record matches its
    /// filter.
    pub(super) fn wake_after(&mut self, id: u64, index: u64) {
        self.awaited.insert(id, index);
    }

    pub(super) fn is_unused(&self) -> bool {
        self.subscribers.is_empty()
    }

    /// Discards all records and continues at `position`.
    pub(super) fn restart(&mut self, incarnation: u64, position: FeedPosition) {
        self.wake_if(|_| true, self.end);
        for subscriber in self.subscribers.values_mut() {
            subscriber.armed_at = None;
        }
        self.incarnation = incarnation;
        self.start = position;
        self.end = position;
        self.records = VecDeque::new();
        self.weight = 0;
        self.is_open = true;
    }

    /// Stops following the group. The records stay, because they may be the last ones of a removed group.
    pub(super) fn close(&mut self) {
        self.wake_if(|_| true, self.end);
        self.is_open = false;
    }

    /// Returns whether subscriber `id` should send its client a new cursor, and clears that state.
    pub(super) fn take_cursor_renewal(&mut self, id: u64) -> bool {
        self.subscribers
            .get_mut(&id)
            .is_some_and(|subscriber| std::mem::take(&mut subscriber.is_cursor_aging))
    }

    /// Appends the unfiltered batch that starts at the end of the ring, and covers `log_bytes` of the log.
    pub(super) fn append(&mut self, batch: RecordPage, log_bytes: usize) {
        self.log_bytes = self.log_bytes.saturating_add(log_bytes);
        if self.log_bytes >= CURSOR_RENEWAL_BYTES {
            self.log_bytes = 0;
            for subscriber in self.subscribers.values_mut() {
                subscriber.is_cursor_aging = true;
                subscriber.wake.notify_one();
            }
        }
        for (position, record) in batch.records {
            match &record {
                FeedRecord::Change(change) => self.wake_readers_of(&change.key, position),
                FeedRecord::Notification(_) => {
                    for id in self.armed_notifiers.drain() {
                        self.subscribers.entry(id).and_modify(|subscriber| subscriber.wake_at(position));
                    }
                }
                FeedRecord::Flushed(databases) => {
                    self.wake_if(|filter| filter.overlaps(*databases), position)
                }
                FeedRecord::Acquired { .. } | FeedRecord::Released { .. } | FeedRecord::Reset(_) => {
                    self.wake_if(|_| true, position)
                }
            }
            self.weight += record.weight();
            self.records.push_back((position, record));
        }
        self.end = batch.next;
        if !self.awaited.is_empty() {
            for (id, _) in self.awaited.extract_if(|_, index| *index < batch.next.index) {
                if let Some(subscriber) = self.subscribers.get(&id) {
                    subscriber.wake.notify_one();
                }
            }
        }
        while self.weight > self.capacity
            && let Some((_, record)) = self.records.pop_front()
        {
            self.weight -= record.weight();
            self.start = self.records.front().map_or(self.end, |(position, _)| *position);
        }
    }

    fn wake_readers_of(&mut self, key: &[u8], position: FeedPosition) {
        self.armed.take(key, |id| {
            if let Some(subscriber) = self.subscribers.get_mut(&id) {
                subscriber.wake_at(position);
            }
        });
    }

    /// Wakes the subscribers whose filter `is_affected`. They stay in the index, which can only wake them once more.
    fn wake_if(&mut self, is_affected: impl Fn(&Filter) -> bool, position: FeedPosition) {
        for subscriber in self.subscribers.values_mut().filter(|subscriber| is_affected(&subscriber.filter)) {
            subscriber.wake_at(position);
        }
    }

    /// Returns the next records for subscriber `id`, which has read up to `from`.
    pub(super) fn read(&mut self, id: u64, incarnation: u64, from: FeedPosition, values: bool) -> Read {
        if incarnation != self.incarnation {
            return Read::Missing;
        }
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return Read::Missing };
        let mut batch = RecordPage::empty(from);
        if subscriber.armed_at.is_some_and(|armed_at| armed_at <= from) {
            batch.next = from.max(subscriber.woken_at.unwrap_or(self.end));
        }
        if (self.start..self.end).contains(&batch.next) {
            let first = self.records.partition_point(|(position, _)| *position < batch.next);
            batch.next = self.end;
            let mut weight = 0;
            for (scanned, (position, record)) in self.records.range(first..).enumerate() {
                let change = if let FeedRecord::Change(change) = record { Some(change) } else { None };
                let matches = match record {
                    FeedRecord::Notification(_) => subscriber.filter.is_complete,
                    FeedRecord::Flushed(databases) => subscriber.filter.overlaps(*databases),
                    _ => change.is_none_or(|change| subscriber.filter.matches(&change.key)),
                };
                let lacks_value = change.is_some_and(|change| {
                    change.has_value_within(MAX_VALUE_BYTES) && !change.has_value_within(MAX_SHARED_VALUE)
                });
                if scanned >= MAX_SCANNED_RECORDS
                    || weight >= MAX_READ_BYTES
                    || matches && values && lacks_value
                {
                    batch.next = *position;
                    break;
                }
                if matches {
                    let record = match change {
                        Some(change) if !values => FeedRecord::Change(Arc::clone(change).without_value()),
                        _ => record.clone(),
                    };
                    weight += record.weight();
                    batch.records.push((*position, record));
                }
            }
        }
        let is_current = self.is_open && batch.next >= self.end;
        if is_current && (subscriber.armed_at.is_none() || subscriber.woken_at.is_some()) {
            subscriber.armed_at = Some(self.end);
            subscriber.woken_at = None;
            let filter = &subscriber.filter;
            self.armed.of(filter).entry(filter.prefix.clone()).or_default().insert(id);
            self.armed_notifiers.extend(filter.is_complete.then_some(id));
        }
        if batch.next > from {
            Read::Batch(batch)
        } else if is_current {
            Read::Idle
        } else {
            Read::Missing
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::changes::{ChangeKind, KeyChange};
    use crate::store::record::ValueType;
    use futures_util::FutureExt as _;
    use proptest::prelude::*;

    fn put(index: u64, key: &str) -> (FeedPosition, FeedRecord) {
        let key = key.as_bytes().to_vec().into();
        let value_type = ValueType::String;
        let change = KeyChange {
            kind: ChangeKind::Put,
            key,
            value_type,
            version: index,
            size: 0,
            value: None,
            origin: None,
        };
        (FeedPosition { index, offset: 0 }, FeedRecord::Change(Arc::new(change)))
    }

    #[test]
    fn watcher_is_woken_after_the_awaited_entry_even_if_no_record_matches() {
        let mut ring = Ring::new(1 << 20);
        let wake = Arc::new(Notify::new());
        ring.restart(1, FeedPosition::default());
        ring.subscribe(0, Filter::prefix("a"), wake.clone());
        assert_eq!(ring.read(0, 1, FeedPosition::default(), false), Read::Idle);
        ring.wake_after(0, 1);
        for index in 0..3 {
            ring.append(
                RecordPage { records: vec![put(index, "b")], next: FeedPosition::after_entry(index) },
                0,
            );
            assert_eq!(wake.notified().now_or_never().is_some(), index == 1);
        }
        let passed = RecordPage::empty(FeedPosition::after_entry(2));
        assert_eq!(ring.read(0, 1, FeedPosition::default(), false), Read::Batch(passed));
    }

    proptest! {
        /// Watchers read at random times from a ring that holds four records, and fall back on the log.
        #[test]
        fn watchers_miss_nothing_and_only_their_keys_wake_them(
            filters in prop::collection::vec(("[ab]{0,3}", any::<bool>()), 4),
            steps in prop::collection::vec(("[ab]{1,3}", 0..12usize), 0..80),
        ) {
            let mut ring = Ring::new(4 * put(0, "aaa").1.weight());
            ring.restart(1, FeedPosition::default());
            let mut watchers = Vec::new();
            for (id, (prefix, exact)) in (0..).zip(filters) {
                let filter = Filter { exact, ..Filter::prefix(prefix) };
                let wake = Arc::new(Notify::new());
                ring.subscribe(id, filter.clone(), wake.clone());
                prop_assert_eq!(ring.read(id, 1, FeedPosition::default(), false), Read::Idle);
                watchers.push((filter, wake, FeedPosition::default()));
            }
            let mut log = Vec::new();
            for (key, id) in steps {
                let index = log.len() as u64;
                log.push(put(index, &key));
                ring.append(RecordPage { records: vec![put(index, &key)], next: FeedPosition::after_entry(index) }, 0);
                let Some((filter, wake, from)) = watchers.get_mut(id) else { continue };
                let matches = |(_, record): &&(FeedPosition, FeedRecord)| {
                    matches!(record, FeedRecord::Change(change) if filter.matches(&change.key))
                };
                let expected: Vec<_> = log[from.index as usize..].iter().filter(matches).cloned().collect();
                prop_assert_eq!(wake.notified().now_or_never().is_some(), !expected.is_empty());
                let mut received = Vec::new();
                loop {
                    match ring.read(id as u64, 1, *from, false) {
                        Read::Batch(batch) => {
                            received.extend(batch.records);
                            *from = batch.next;
                        }
                        Read::Missing => {
                            prop_assert!(!expected.is_empty(), "an idle watcher fell behind");
                            received.extend(log.get(from.index as usize).filter(matches).cloned());
                            *from = FeedPosition::after_entry(from.index);
                        }
                        Read::Idle => break,
                    }
                }
                prop_assert_eq!(received, expected);
            }
        }
    }
}
