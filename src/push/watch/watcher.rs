//! A single client's watch. Delivers the initial listing, and then merges the changes of all groups.

use super::catch_up::{CatchUp, CatchUpRequest, CatchUpResult};
use super::feed::Subscription;
use super::fetch::{ChangesRequest, Fetched, POLL_TIMEOUT};
use super::ring::Read;
use crate::access::Caller;
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::kv::changes::{
    CursorKey, Event, EventKind, FeedPosition, FeedRecord, Filter, InitialListing, MAX_VALUE_BYTES, Merge,
    Need, Query, RecordPage, ResetReason,
};
use crate::kv::{ListEntry, Page};
use crate::limits::{Reservation, pools};
use crate::push::Push;
use crate::replica::MAX_ELECTION_MS;
use crate::router::{DEFAULT_TIMEOUT, Options, Scope};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The interval of progress events on an idle watch.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// An idle watch reports progress only if this node has heard from every group within this time.
const CONTACT_LIFETIME: Duration = Duration::from_secs(3);
// Otherwise an idle group would seem out of contact between two polls.
const _: () = assert!(CONTACT_LIFETIME.as_millis() > POLL_TIMEOUT.as_millis());
/// A watch ends after this long without contact with one of its groups, so that the client tries another node. This
/// is much longer than an election takes. If the group is down, the next node still delivers the changes of the other
/// groups for as long.
const MAX_SILENCE: Duration = Duration::from_secs(10);
// Otherwise an election would end the watches.
const _: () = assert!(MAX_SILENCE.as_millis() > MAX_ELECTION_MS as u128);
/// The backoff before a watcher retries a direct request to a group.
const RETRY_BACKOFF: Duration = Duration::from_millis(250);
/// Events of up to this weight are delivered even if the memory for watchers is used up.
const UNCHARGED_WEIGHT: usize = 8 << 10;
/// Limits the number of events per step, each of which has its own copy of the cursor.
const MAX_CURSORS_WEIGHT: usize = 512 << 10;
/// A value is omitted after this many consecutive failures to reserve memory for it.
const MAX_VALUE_ATTEMPTS: u32 = 20;

/// A group that the watcher follows.
struct WatchedGroup {
    group: u32,
    subscription: Subscription,
    subscribed_at: Instant,
    /// The watcher does not send a request to the group before this time.
    backoff_until: Instant,
    /// The request in flight. It is completed or cancelled before the watcher advances in this group.
    catch_up: Option<CatchUp>,
}

/// What a watcher can do after an attempt to advance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Next {
    Wait,
    BackOff,
    Continue,
}

/// How much of a batch or page may be delivered.
enum Admitted {
    /// The given number of leading elements.
    First(usize),
    /// The first element, without its value.
    WithoutValue,
    /// Nothing for now.
    Nothing,
}

/// The event stream of one client, created by [`Push::watch`]. It must be used within a Tokio `LocalSet`.
pub struct Watcher {
    push: Arc<Push>,
    id: u64,
    caller: Caller,
    filter: Filter,
    values: bool,
    merge: Merge,
    cursor_key: CursorKey,
    /// The initial listing. `None` once it is complete, or if none was requested.
    listing: Option<Box<InitialListing>>,
    /// When the listing began to fail, if its last step failed.
    listing_failed_at: Option<Instant>,
    watched: Vec<WatchedGroup>,
    /// Rotates the order of the groups, so that a busy one cannot starve the others.
    turn: usize,
    wake: Arc<Notify>,
    progress_due: Instant,
    /// Whether the client has no cursor yet. It needs one in case it is disconnected before the first change.
    needs_cursor: bool,
    /// Whether a group's log has grown so much that the client needs a newer cursor.
    is_cursor_aging: bool,
    /// The memory reserved for the most recently returned events, which the client may not have received yet.
    memory: Option<Reservation>,
    value_attempts: u32,
    _admission: Reservation,
}

impl Watcher {
    pub(super) fn new(
        push: &Arc<Push>,
        caller: &Caller,
        (filter, values): (Filter, bool),
        (merge, listing): (Merge, Option<Box<InitialListing>>),
        cursor_key: CursorKey,
        is_resumed: bool,
        admission: Reservation,
    ) -> Watcher {
        let needs_cursor = listing.is_none() && !is_resumed;
        let progress_due = Instant::now() + listing.as_ref().map_or(Duration::ZERO, |_| PROGRESS_INTERVAL);
        Watcher {
            push: Arc::clone(push),
            id: push.watches.next_id(),
            caller: caller.clone(),
            filter,
            values,
            merge,
            cursor_key,
            listing,
            listing_failed_at: None,
            watched: Vec::new(),
            turn: 0,
            wake: Arc::default(),
            progress_due,
            needs_cursor,
            is_cursor_aging: false,
            memory: None,
            value_attempts: 0,
            _admission: admission,
        }
    }

    /// Returns the key used to authenticate the cursors of this watcher's events.
    pub fn cursor_key(&self) -> CursorKey {
        self.cursor_key
    }

    /// Waits for the next events. Returns at least one event. A reset is always the last event. Cancel safe, except
    /// during the initial listing.
    ///
    /// # Errors
    ///
    /// Returns `Closed` if the node is stopping, `CursorExpired` after a reset, `Unreachable` if this node has lost
    /// contact with a group for ten seconds, or any non-retryable error from the initial listing.
    pub async fn next(&mut self) -> Result<Vec<Event>> {
        self.memory = None;
        if let Some(reason) = self.merge.ended() {
            return Err(reason.into_error());
        }
        if std::mem::take(&mut self.needs_cursor) {
            self.progress_due = Instant::now() + PROGRESS_INTERVAL;
            return Ok(vec![self.merge.event(EventKind::Progress)]);
        }
        let mut events = Vec::new();
        // A busy watcher never has to wait, and would keep other tasks from running.
        tokio::task::coop::consume_budget().await;
        loop {
            if self.push.host.is_stopping() {
                return Err(
                    Error::new(ErrorCode::Closed, "the node is stopping").hint("connect to another node")
                );
            }
            self.check_contact()?;
            // A progress event follows a step that updates the cursor.
            let is_due = Instant::now() >= self.progress_due;
            let next = match self.listing {
                // Boxed, so that idle watchers are small.
                Some(_) => Box::pin(self.list(&mut events)).await?,
                None => self.advance(&mut events),
            };
            if events.is_empty() && (self.is_cursor_aging || is_due && self.is_in_contact()) {
                events.push(self.merge.event(EventKind::Progress));
            }
            if !events.is_empty() {
                self.is_cursor_aging = false;
                self.progress_due = Instant::now() + PROGRESS_INTERVAL;
                return Ok(events);
            }
            let until = match next {
                Next::Continue => {
                    tokio::task::coop::consume_budget().await;
                    continue;
                }
                Next::BackOff | Next::Wait if is_due => Instant::now() + RETRY_BACKOFF,
                Next::BackOff => self.progress_due.min(Instant::now() + RETRY_BACKOFF),
                Next::Wait => self.progress_due,
            };
            let _ = clock::timeout_at(until, self.wake.notified()).await;
        }
    }

    fn needed_groups(&self) -> impl Iterator<Item = &WatchedGroup> {
        self.watched.iter().filter(|watched| self.merge.depends_on(watched.group))
    }

    /// Returns whether this node would have learned of a recent change in any group.
    fn is_in_contact(&self) -> bool {
        let is_recent = |at: Instant| at.elapsed() <= CONTACT_LIFETIME;
        self.listing_failed_at.is_none()
            && self.needed_groups().all(|watched| watched.subscription.feed.heard_at().is_some_and(is_recent))
    }

    /// Asks for [`EventKind::Synced`] after all changes that have been committed by now. That event is among the
    /// returned ones if there are no such changes.
    pub(in crate::push) async fn sync(&mut self, timeout: Duration) -> Result<Vec<Event>> {
        let cut = self.push.take_cut(&self.caller, self.merge.database(), timeout).await?;
        let mut events = Vec::new();
        self.merge.sync_at(&cut, &mut events);
        Ok(events)
    }

    /// Returns the longest time for which a group has been out of reach during this watch.
    pub(in crate::push) fn silence(&self) -> Duration {
        let silent_since = self.needed_groups().map(|watched| {
            watched
                .subscription
                .feed
                .heard_at()
                .map_or(watched.subscribed_at, |at| at.max(watched.subscribed_at))
        });
        silent_since.chain(self.listing_failed_at).min().map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Fails after [`MAX_SILENCE`]. The node's own watch has no other node to turn to.
    fn check_contact(&self) -> Result<()> {
        if !self.filter.is_complete && self.silence() > MAX_SILENCE {
            return Err(Error::new(ErrorCode::Unreachable, "this node has lost contact with a group")
                .hint("resume on another node"));
        }
        Ok(())
    }

    /// Reads the next page of the listing, or finishes it.
    async fn list(&mut self, events: &mut Vec<Event>) -> Result<Next> {
        let start = Instant::now();
        let result = match self.listing.as_ref().and_then(|listing| listing.query()) {
            Some(query) => {
                let page = self
                    .push
                    .router
                    .list_page(&self.caller, query, &Scope::Cluster, Options::new(DEFAULT_TIMEOUT))
                    .await;
                page.map(|(page, _)| self.deliver_page(page, events))
            }
            None => {
                self.push.take_cut(&self.caller, self.merge.database(), DEFAULT_TIMEOUT).await.map(|cut| {
                    self.listing = None;
                    self.merge.sync_at(&cut, events);
                    Next::Continue
                })
            }
        };
        let is_cut_off = result.as_ref().is_err_and(|error| error.code() != ErrorCode::Overloaded);
        self.listing_failed_at = is_cut_off.then(|| self.listing_failed_at.unwrap_or(start));
        match result {
            Err(error) if error.code().retry_advice() != RetryAdvice::Never => Ok(Next::BackOff),
            result => result,
        }
    }

    fn deliver_page(&mut self, mut page: Page, events: &mut Vec<Event>) -> Next {
        let length = match self.admit(page.entries.iter().map(ListEntry::weight)) {
            Admitted::First(length) => length,
            Admitted::WithoutValue => {
                page.entries[0].value = None;
                1
            }
            Admitted::Nothing => return Next::BackOff,
        };
        if length < page.entries.len() {
            page.entries.truncate(length);
            page.after = page.entries.last().map(|entry| entry.key.clone());
        }
        let changes = self.listing.as_mut().map(|listing| listing.on_page(page)).unwrap_or_default();
        events.extend(changes.into_iter().map(|change| self.merge.event(EventKind::Change(change))));
        Next::Continue
    }

    /// Takes one step in each group, until one of them yields events.
    fn advance(&mut self, events: &mut Vec<Event>) -> Next {
        let mut needs = self.merge.needs();
        self.turn += 1;
        let first = self.turn % needs.len().max(1);
        needs.rotate_left(first);
        let mut next = Next::Wait;
        for (group, need) in needs {
            let at = self.watch_group(group);
            next = next.max(match self.read_ring(at, need, self.values) {
                Read::Batch(batch) => self.deliver_batch(group, batch, events),
                Read::Idle => Next::Wait,
                Read::Missing => self.catch_up(at, need, events),
            });
            if !events.is_empty() {
                break;
            }
        }
        self.watched.retain(|watched| !self.merge.is_group_removed(watched.group));
        next
    }

    /// Returns the position of `group` in `watched`, and subscribes to its feed if necessary.
    fn watch_group(&mut self, group: u32) -> usize {
        self.watched.binary_search_by_key(&group, |watched| watched.group).unwrap_or_else(|at| {
            let subscription = self.push.subscribe(group, self.id, self.filter.clone(), self.wake.clone());
            let now = Instant::now();
            let watched =
                WatchedGroup { group, subscription, subscribed_at: now, backoff_until: now, catch_up: None };
            self.watched.insert(at, watched);
            at
        })
    }

    /// Reads from the feed, and cancels the watcher's own request if it is no longer needed.
    fn read_ring(&mut self, at: usize, need: Need, values: bool) -> Read {
        let Need::Changes { incarnation, from } = need else { return Read::Missing };
        let watched = &mut self.watched[at];
        let mut ring = watched.subscription.feed.ring.lock();
        let read = ring.read(self.id, incarnation, from, values);
        self.is_cursor_aging |= ring.take_cursor_renewal(self.id);
        if matches!(read, Read::Idle)
            && let Some(index) = self.merge.awaited_index(watched.group)
        {
            ring.wake_after(self.id, index);
        }
        drop(ring);
        if !matches!(read, Read::Missing) {
            watched.catch_up = None;
        }
        read
    }

    /// Sends a direct request to the group for data that the feed does not have, or handles the outcome of such a
    /// request.
    fn catch_up(&mut self, at: usize, need: Need, events: &mut Vec<Event>) -> Next {
        let watched = &self.watched[at];
        let group = watched.group;
        let Some(catch_up) = &watched.catch_up else {
            if Instant::now() < watched.backoff_until {
                return Next::BackOff;
            }
            let request = match need {
                Need::Head => CatchUpRequest::Head(group),
                Need::Changes { incarnation, from } => {
                    CatchUpRequest::Changes(self.request(group, incarnation, from))
                }
            };
            let push = Arc::clone(&self.push);
            let feed = Arc::clone(&watched.subscription.feed);
            let catch_up = CatchUp::start(push, self.caller.clone(), feed, request, Arc::clone(&self.wake));
            self.watched[at].catch_up = Some(catch_up);
            return Next::Wait;
        };
        let Some(outcome) = catch_up.take_outcome() else { return Next::Wait };
        self.watched[at].catch_up = None;
        let is_gone =
            matches!(outcome, CatchUpResult::Fetched(Fetched::Lost(ResetReason::TooOld) | Fetched::Removed));
        if is_gone && let Read::Batch(mut batch) = self.read_ring(at, need, false) {
            // Only the value of the next change is gone. The values of later changes may still be available.
            batch.truncate(1);
            return self.deliver_batch(group, batch, events);
        }
        let advances = |batch: &RecordPage| matches!(need, Need::Changes { from, .. } if batch.next > from);
        let mut next = Next::Continue;
        match outcome {
            CatchUpResult::Head(head) => self.merge.on_head(group, &head, events),
            CatchUpResult::Fetched(Fetched::Batch { batch, .. }) if advances(&batch) => {
                next = self.deliver_batch(group, batch, events);
            }
            CatchUpResult::Fetched(Fetched::Lost(reason)) => self.merge.reset(reason, events),
            CatchUpResult::Fetched(Fetched::Removed) => self.merge.on_removed(group, events),
            CatchUpResult::Fetched(Fetched::Batch { .. }) | CatchUpResult::Failed => next = Next::BackOff,
        }
        if next == Next::BackOff {
            self.watched[at].backoff_until = Instant::now() + RETRY_BACKOFF;
        }
        next
    }

    fn request(&self, group: u32, incarnation: u64, from: FeedPosition) -> ChangesRequest {
        let filter = Some(self.filter.clone());
        let max_value = if self.values { MAX_VALUE_BYTES } else { 0 };
        let query = Query { incarnation, from, filter, max_value };
        ChangesRequest { group, query, wait: false, is_bulk: false, tenant: self.caller.tenant() }
    }

    fn deliver_batch(&mut self, group: u32, mut batch: RecordPage, events: &mut Vec<Event>) -> Next {
        match self.admit(batch.records.iter().map(|(_, record)| record.weight())) {
            Admitted::First(length) => batch.truncate(length),
            Admitted::WithoutValue => {
                batch.truncate(1);
                if let Some((_, FeedRecord::Change(change))) = batch.records.first_mut() {
                    *change = Arc::clone(change).without_value();
                }
            }
            Admitted::Nothing => return Next::BackOff,
        }
        self.merge.on_batch(group, batch, events);
        Next::Continue
    }

    /// Reserves memory for elements with the given weights, and for their cursors. If stalled watchers have
    /// exhausted the quota, the others continue in small steps.
    fn admit(&mut self, weights: impl Iterator<Item = usize>) -> Admitted {
        let mut count = 0;
        let mut uncharged = 0;
        let mut first = None;
        let mut total = 0;
        let cursor = self.merge.cursor_weight().max(1);
        for weight in weights.take(MAX_CURSORS_WEIGHT.div_ceil(cursor)).map(|weight| weight + cursor) {
            count += 1;
            total += weight;
            uncharged += usize::from(total <= UNCHARGED_WEIGHT + cursor);
            first.get_or_insert(weight);
        }
        let Some(first) = first else { return Admitted::First(0) };
        let mut reserve = |weight| {
            self.memory = pools::WATCH_EVENTS.reserve(self.caller.tenant(), weight).ok();
            self.memory.is_some()
        };
        let admitted = if uncharged == count || reserve(total) {
            Admitted::First(count)
        } else if uncharged > 0 || reserve(first) {
            Admitted::First(uncharged.max(1))
        } else if self.value_attempts >= MAX_VALUE_ATTEMPTS {
            return Admitted::WithoutValue;
        } else {
            self.value_attempts += 1;
            return Admitted::Nothing;
        };
        if self.memory.is_some() {
            self.value_attempts = 0;
        }
        admitted
    }
}
