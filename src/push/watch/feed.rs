//! Follows a group's log on behalf of all watchers on this node.

use super::fetch::{ChangesRequest, Fetched, MEMBER_TIMEOUT};
use super::ring::{MAX_SHARED_VALUE, Ring};
use crate::access::{Caller, Tenant};
use crate::clock::Instant;
use crate::kv::changes::{FeedPosition, Filter, Query};
use crate::limits::{Capacity, Pool};
use crate::push::Push;
use crate::system::scale_to_memory;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum total weight of the records that are kept per group, on a node with plenty of memory.
const RING_BYTES: usize = 4 << 20;
/// Maximum number of watchers that can read a group's log directly at the same time.
const MAX_CATCH_UPS: usize = 4;
/// Entries are mostly large values if they are this many times as large as their records.
const SPARSE_RATIO: usize = 32;
/// The backoff while a group has no leader.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The state shared by the watchers of one group.
pub(super) struct Feed {
    pub ring: Mutex<Ring>,
    pub catch_ups: &'static Pool,
    /// When the group last supplied new records, or its leader confirmed that there are none.
    heard_at: Mutex<Option<Instant>>,
}

impl Feed {
    pub fn heard_at(&self) -> Option<Instant> {
        *self.heard_at.lock()
    }

    fn record_contact(&self) {
        *self.heard_at.lock() = Some(Instant::now());
    }
}

/// A watcher's subscription to a [`Feed`]. Dropping it unsubscribes the watcher.
pub(super) struct Subscription {
    pub feed: Arc<Feed>,
    id: u64,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.ring.lock().unsubscribe(self.id);
    }
}

impl Push {
    /// Subscribes watcher `id` to the feed of `group`, which is started on this thread if necessary.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        group: u32,
        id: u64,
        filter: Filter,
        wake: Arc<Notify>,
    ) -> Subscription {
        let mut feeds = self.watches.feeds.lock();
        let feed = feeds.entry(group).or_insert_with(|| {
            let ring = Mutex::new(Ring::new(scale_to_memory(RING_BYTES)));
            let feed = Arc::new(Feed { ring, catch_ups: catch_ups_of(group), heard_at: Mutex::default() });
            tokio::task::spawn_local(Arc::clone(self).run_feed(group, Arc::clone(&feed)));
            feed
        });
        feed.ring.lock().subscribe(id, filter, wake);
        Subscription { feed: Arc::clone(feed), id }
    }

    /// Fills the ring until it has no subscribers. After a gap it starts over at the end of the log, and each
    /// watcher checks whether it can continue.
    async fn run_feed(self: Arc<Self>, group: u32, feed: Arc<Feed>) {
        let mut next: Option<ChangesRequest> = None;
        while !self.retire_feed(group, &feed) {
            let Some(request) = &mut next else {
                next = self.start_feed(group, &feed).await;
                continue;
            };
            match self.fetch_changes(request).await {
                Ok(Fetched::Batch { batch, log_bytes }) => {
                    feed.record_contact();
                    request.query.from = batch.next;
                    // A replica serves one request per round, and a round of uploads appends several MiB. With small
                    // reads, the feed would fall behind until it had lost its place in the history.
                    let weight: usize = batch.records.iter().map(|(_, record)| record.weight()).sum();
                    request.is_bulk = log_bytes > SPARSE_RATIO * weight;
                    feed.ring.lock().append(batch, log_bytes);
                    // The watchers on this thread must run before the ring overflows.
                    tokio::task::yield_now().await;
                }
                Ok(Fetched::Lost(_) | Fetched::Removed) => {
                    feed.ring.lock().close();
                    next = None;
                }
                Err(_) => {
                    request.is_bulk = false;
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
            }
        }
    }

    async fn start_feed(&self, group: u32, feed: &Feed) -> Option<ChangesRequest> {
        if self.is_dissolved(group) {
            // There is nothing more to hear. Each watcher finishes the group on its own.
            feed.record_contact();
            tokio::time::sleep(MEMBER_TIMEOUT).await;
            return None;
        }
        let Ok(head) = self.fetch_head(&Caller::admin(), group, MEMBER_TIMEOUT).await else {
            tokio::time::sleep(RETRY_BACKOFF).await;
            return None;
        };
        feed.record_contact();
        let incarnation = head.incarnation;
        let from = FeedPosition::after_entry(head.index);
        feed.ring.lock().restart(incarnation, from);
        let query = Query { incarnation, from, filter: None, max_value: MAX_SHARED_VALUE };
        Some(ChangesRequest { group, query, wait: true, is_bulk: false, tenant: Tenant::ADMIN })
    }

    /// Removes the feed if it has no subscribers, and returns whether it did.
    fn retire_feed(&self, group: u32, feed: &Feed) -> bool {
        let mut feeds = self.watches.feeds.lock();
        feed.ring.lock().is_unused() && feeds.remove(&group).is_some()
    }
}

/// Each group has a pool of its own, so that one that does not respond cannot hold up the others.
fn catch_ups_of(group: u32) -> &'static Pool {
    static POOLS: Mutex<BTreeMap<u32, &Pool>> = Mutex::new(BTreeMap::new());
    let create = || &*Box::leak(Box::new(Pool::new("watchers catching up", Capacity::Fixed(MAX_CATCH_UPS))));
    POOLS.lock().entry(group).or_insert_with(create)
}
