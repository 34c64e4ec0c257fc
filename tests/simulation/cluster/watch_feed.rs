//! The member side of a watch, which reads the log and lists keys. Change feed bugs are injected here.

use crate::cluster::instrumented::Instrumented;
use crate::cluster::node::Nodes;
use crate::faults::injected_bugs::Bug;
use crate::system::{Endpoint, MS, System};
use catstore::internals::access::Caller;
use catstore::internals::encoding::codec::Blob;
use catstore::internals::kv::changes::{
    self, ChangeKind, FeedPosition, FeedRecord, InitialListing, KeyChange, Query, ReadOutcome, RecordPage,
};
use catstore::internals::kv::{self, KeyspaceCommand, Page, ReadBudget, Reply, Request, Transaction};
use catstore::internals::replica::HistoryLimits;
use catstore::internals::store::doubles::SeededRng;
use catstore::internals::store::keys::{RECORDS, record_key};
use catstore::internals::store::log::{LogRead, RaftLog};
use catstore::internals::store::record::{Meta, ValueType, decode_meta};
use catstore_client::api::SlotSet;
use catstore_client::api::slots::SLOT_COUNT;
use catstore_client::error::Result;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Whether a run with `bug` has watchers. They are disabled for bugs unrelated to watches, so that each such bug
/// has to be detected by the checker that it is designed to test.
pub fn has_watchers(bug: Bug) -> bool {
    bug == Bug::None || format!("{bug:?}").starts_with("Watch")
}

/// Returns how long members retain their logs for watchers. The period is usually short, to force truncation.
pub fn history_limits(seed: u64, bug: Bug) -> HistoryLimits {
    if !has_watchers(bug) {
        return HistoryLimits { millis: 0, bytes: u64::MAX };
    }
    let mut random = SeededRng::new(!seed);
    let millis = match random.up_to(5) {
        0..=1 => 0,
        2 => HistoryLimits::default().millis,
        _ => 1000 + random.up_to(9000) as u64,
    };
    HistoryLimits { millis, bytes: u64::MAX }
}

/// Records that a member must retain all entries after `index` until the time `until`.
#[derive(Clone, Copy)]
pub struct RetentionGuarantee {
    /// The log's generation, which changes when the log is replaced by a snapshot.
    generation: u32,
    /// The highest index that any member had applied when this was recorded.
    index: u64,
    until: u64,
}

/// The interface through which the node that serves a watch reads from the groups.
pub struct Feed<'a> {
    pub sys: &'a mut System,
    pub workers: &'a mut Nodes<Instrumented>,
    pub reader: Endpoint,
    /// Whether the run is over. Leases can no longer be renewed at that point, so their expiry is ignored.
    pub is_final: bool,
}

impl Feed<'_> {
    /// Whether all members of `group` have been permanently removed.
    pub fn is_removed(&self, group: u32) -> bool {
        self.workers.member_ids(group).is_empty()
    }

    fn can_reach(&self, id: u64) -> bool {
        let now = self.sys.now;
        let member = Endpoint::Worker(id);
        let is_responsive = self.workers.process(id).is_some_and(|(node, _)| node.paused_until <= now);
        is_responsive
            && !self.sys.net.is_cut(self.reader, member, now)
            && !self.sys.net.is_cut(member, self.reader, now)
    }

    /// Converts an error to `Ok(None)` if it was caused by an injected disk fault.
    fn ignore_injected_fault<T>(&self, id: u64, result: Result<T>) -> Result<Option<T>, String> {
        match result {
            Err(_) if self.workers.0[&id].disk.fault_triggered() => Ok(None),
            result => result.map(Some).map_err(|error| format!("cannot read from worker {id}: {error}")),
        }
    }

    /// Runs `command` under the leader's lease. Returns the reply and the applied index, or `None` if the
    /// group cannot serve it now.
    pub fn read_linearizably(
        &self,
        group: u32,
        command: KeyspaceCommand,
    ) -> Result<Option<(Reply, u64)>, String> {
        let Some((node, process)) = self.workers.leader(group) else { return Ok(None) };
        let now = node.clock.ms(self.sys.now);
        if !self.can_reach(node.id) || (!node.has_true_lease(self.sys.now) && !self.is_final) {
            return Ok(None);
        }
        let mut snapshot = process.keyspace_snapshot();
        let request = Request::single(Caller::admin(), Transaction::single(command));
        // Use the default budgets, because most seeds choose budgets too small for a page with a large value.
        snapshot.published.config = Arc::default();
        let clock = process.group_clock(now);
        let mut response = kv::Response::default();
        let progress = kv::read(&snapshot, &request, &mut response, clock, ReadBudget::Large, &|| 0);
        self.ignore_injected_fault(node.id, progress)?;
        let outcome = response.results.pop().and_then(Result::ok);
        Ok(outcome.map(|outcome| (outcome.into_reply(), snapshot.published.counters.index)))
    }

    /// Answers `query` from the log of member `id`. Returns `None` if the member is unreachable.
    pub fn read_changes(&mut self, id: u64, query: &Query) -> Result<Option<ReadOutcome>, String> {
        if !self.can_reach(id) {
            return Ok(None);
        }
        self.check_retention(id)?;
        let answer = self.answer(id, query.clone());
        self.ignore_injected_fault(id, answer)
    }

    fn answer(&mut self, id: u64, mut query: Query) -> Result<ReadOutcome> {
        let node = self.workers.0.get_mut(&id).expect("the member exists");
        let bug = self.sys.bug;
        let member = &mut node.process.as_mut().expect("member is up").member;
        let current = member.snapshot()?;
        let view = current.view.clone();
        let state = current.state.clone();
        let published = current.published.clone();
        let log = member.core().log();
        match bug {
            Bug::WatchSkipsTruncated => {
                query.from = query.from.max(FeedPosition::after_entry(log.truncated().index))
            }
            Bug::WatchResumeSkips if query.from.offset > 0 => {
                query.from = FeedPosition::after_entry(query.from.index)
            }
            _ => {}
        }
        let mut read = member.read_log(query.from.index, 1 << 20);
        if bug == Bug::WatchUncommitted && read.is_some() && query.from.index <= log.last_index() {
            read = Some(log.read_detached(query.from.index, log.last_index() + 1, u64::MAX));
        }
        let applied = published.counters.index;
        if bug == Bug::WatchDiscardedParts && read.is_some() && query.from.index <= applied {
            read = Some(log.read_detached(query.from.index, applied + 1, u64::MAX));
        }
        let mut entries = read.map(LogRead::finish).transpose()?;
        // The production code does not expect the batch ID that `Instrumented` appends, so strip it.
        for (_, payload) in entries.iter_mut().flatten() {
            payload.truncate(payload.len().saturating_sub(size_of::<u64>()));
        }
        let mut answer = changes::read(&kv::Snapshot { view, state, published }, entries.as_deref(), &query)?;
        if let ReadOutcome::Batch(batch) = &mut answer {
            tamper_with_batch(self.sys, node.group, &query, batch);
        }
        Ok(answer)
    }

    /// Checks that member `id` has not discarded any entry before the end of the retention period.
    fn check_retention(&mut self, id: u64) -> Result<(), String> {
        let Some((node, process)) = self.workers.process(id) else { return Ok(()) };
        let log = process.member.core().log();
        let now = self.sys.now;
        let journal = &mut *self.sys.journal.lock();
        // The member's clock may run fast.
        let until = now + self.sys.history.millis * MS * 9 / 10;
        let index = journal.changes.group(node.group).applied;
        let renewed = RetentionGuarantee { generation: log.generation(), index, until };
        let guarantee = journal.changes.retention.entry(id).or_insert(renewed);
        if guarantee.generation != renewed.generation || guarantee.until <= now {
            *guarantee = renewed;
        }
        match log.truncated().index {
            discarded if discarded > guarantee.index => {
                Err(format!("worker {id} discarded entry {discarded} before the end of the retention period"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the keys of `page` to deliver to the watcher.
    pub fn filter_page(&self, listing: &mut InitialListing, page: Page) -> Vec<Arc<KeyChange>> {
        if self.sys.bug != Bug::WatchListsNewerKeys {
            return listing.on_page(page);
        }
        listing.on_page(page.clone());
        page.entries.into_iter().map(|entry| put(entry.key, entry.version, entry.size)).collect()
    }
}

fn put(key: Blob, version: u64, size: u64) -> Arc<KeyChange> {
    Arc::new(KeyChange {
        origin: None,
        kind: ChangeKind::Put,
        key,
        value_type: ValueType::String,
        version,
        size,
        value: None,
    })
}

fn tamper_with_batch(sys: &System, group: u32, query: &Query, batch: &mut RecordPage) {
    match sys.bug {
        Bug::WatchIgnoresBarrier => {
            for (_, record) in &mut batch.records {
                if let FeedRecord::Acquired { source, .. } = record {
                    source.index = 0;
                }
            }
        }
        Bug::WatchMissesNewGroup => {
            batch.records.retain(|(_, record)| !matches!(record, FeedRecord::Released { .. }))
        }
        Bug::WatchImportedRows if query.filter.as_ref().is_none_or(|filter| filter.prefix.is_empty()) => {
            let history = &sys.journal.lock().changes;
            for (&(_, index), (key, meta)) in
                history.imported.range((group, query.from.index)..(group, batch.next.index))
            {
                let position = FeedPosition { index, offset: 0 };
                if let Err(at) = batch.records.binary_search_by_key(&position, |(position, _)| *position) {
                    let change = put(key.clone().into(), meta.version, meta.size);
                    batch.records.insert(at, (position, FeedRecord::Change(change)));
                }
            }
        }
        _ => {}
    }
}

/// Combines the pages of all groups. Returns `None` unless they cover every slot exactly once.
pub fn merge_pages(replies: impl Iterator<Item = Reply>) -> Option<Page> {
    let mut merged = Page::default();
    let mut covered = SlotSet::default();
    for reply in replies {
        let Reply::Page(page) = reply else { panic!("expected a page: {reply:?}") };
        if covered.overlaps(&page.slots) {
            return None;
        }
        covered = covered.union(&page.slots);
        merged.after = merged.after.into_iter().chain(page.after).min();
        merged.entries.extend(page.entries);
    }
    merged.entries.retain(|entry| merged.after.as_ref().is_none_or(|end| entry.key <= *end));
    merged.entries.sort_by(|left, right| left.key.cmp(&right.key));
    (covered.count() == SLOT_COUNT).then_some(merged)
}

/// Returns the records of all groups. Call this only after all rows left over from migrations have been deleted.
pub fn stored_records(workers: &Nodes<Instrumented>) -> Result<BTreeMap<Vec<u8>, Meta>, String> {
    let mut records = BTreeMap::new();
    for (_, leader) in workers.groups().into_iter().filter_map(|group| workers.leader(group)) {
        let scanned = leader.member.state().scan(RECORDS.0, RECORDS.1, &mut |row, value| {
            if let (Some(key), Ok((meta, _))) = (record_key(row), decode_meta(value)) {
                records.insert(key.to_vec(), meta);
            }
            ControlFlow::Continue(())
        });
        scanned.map_err(|error| error.to_string())?;
    }
    Ok(records)
}
