//! Follows the change feed on behalf of this node's Redis clients: it publishes keyspace notifications to the
//! subscribers here, and invalidates client-side caches.
//!
//! A notifier is one task, which exists only while a client holds an [`Interest`]. It flushes all caches whenever it
//! may have missed a change, and keeps doing so for as long as it may be missing some. Subscribers that may have
//! missed a notification are disconnected.
//!
//! Tokens for one database have a notifier that follows only its groups. All other tokens share the *general* one, which
//! cannot start while any group is down. Until it can, their subscribers are served by the notifiers of the databases that
//! their channels name.

use super::{Push, Watcher};
use crate::access::Caller;
use crate::api::slots::split_database;
use crate::clock::{self, Instant};
use crate::error::Result;
use crate::kv::changes::{Event, EventKind};
use crate::kv::{Message, NotifyFlags};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// How often an idle notifier checks whether it is needed, and whether it is in contact with the groups.
const TICK: Duration = Duration::from_millis(250);
/// How long the groups may take to report the ends of their logs. Clients retry after about two seconds.
const CUT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a client waits for the notifier.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(1700);
/// Caches are flushed once a group has been silent for this long, which is more than an election takes.
const MAX_SILENCE: Duration = Duration::from_secs(4);
/// The watch starts over if it has not caught up within this time.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// What the notifier shares with the clients.
#[derive(Default)]
pub(super) struct Notifier {
    /// The database that it follows, or `None` if it is the general one.
    database: Option<u8>,
    /// Whether it has started a watch, which has not ended.
    is_following: AtomicBool,
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Default)]
struct State {
    /// The number of interests, by [`Purpose`].
    interests: [usize; 2],
    is_running: bool,
    /// Each is dropped once the notifier has delivered the changes that preceded it.
    barriers: Vec<oneshot::Sender<()>>,
}

/// Why a client needs the change feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The feed is followed only while notifications are enabled.
    Notifications,
    Tracking,
}

/// Keeps the notifier running.
pub(super) struct Interest(Arc<Notifier>, Purpose);

impl Drop for Interest {
    fn drop(&mut self) {
        self.0.state.lock().interests[self.1 as usize] -= 1;
    }
}

/// Returns the database of `caller` if it has only one.
pub(super) fn sole_database(caller: &Caller) -> Option<u8> {
    let mut databases = caller.databases().iter();
    let first = databases.next();
    if databases.next().is_none() { first } else { None }
}

impl Notifier {
    /// Waits until the notifier has delivered all earlier changes, and so will deliver exactly the later ones. Gives up
    /// if a group is unavailable.
    pub(super) async fn catch_up(&self) {
        let (sender, passed) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if !state.is_running {
                return;
            }
            state.barriers.retain(|barrier| !barrier.is_closed());
            state.barriers.push(sender);
        }
        self.wake.notify_one();
        let _ = clock::timeout(CLIENT_TIMEOUT, passed).await;
    }

    pub(super) fn is_following(&self) -> bool {
        self.is_following.load(Ordering::Relaxed)
    }

    fn take_barriers(&self) -> Vec<oneshot::Sender<()>> {
        std::mem::take(&mut self.state.lock().barriers)
    }

    /// Marks the task as finished if nobody needs it, and returns whether it did.
    fn retire(&self) -> bool {
        let mut state = self.state.lock();
        if state.interests == [0, 0] {
            *state = State::default();
        }
        !state.is_running
    }
}

impl Push {
    /// Returns the notifier of `database`, or the general one.
    pub(super) fn notifier(&self, database: Option<u8>) -> Arc<Notifier> {
        let create = || Arc::new(Notifier { database, ..Notifier::default() });
        Arc::clone(self.notifiers.lock().entry(database).or_insert_with(create))
    }

    /// Calls [`Notifier::catch_up`] on all notifiers.
    pub(super) async fn await_notifiers(&self) {
        let notifiers: Vec<_> = self.notifiers.lock().values().cloned().collect();
        futures_util::future::join_all(notifiers.iter().map(|notifier| notifier.catch_up())).await;
    }

    /// Returns whether `notifier` delivers notifications to the subscribers of `caller`.
    fn is_served_by(&self, caller: &Caller, notifier: &Notifier) -> bool {
        let database = sole_database(caller);
        database == notifier.database || database.is_none() && !self.notifier(None).is_following()
    }

    /// Starts the notifier on this thread if necessary.
    pub(super) fn register_interest(
        self: &Arc<Self>,
        notifier: &Arc<Notifier>,
        purpose: Purpose,
    ) -> Interest {
        let mut state = notifier.state.lock();
        state.interests[purpose as usize] += 1;
        if !std::mem::replace(&mut state.is_running, true) {
            tokio::task::spawn_local(Arc::clone(self).run_notifier(Arc::clone(notifier)));
        }
        Interest(Arc::clone(notifier), purpose)
    }

    fn notify_flags(&self) -> NotifyFlags {
        NotifyFlags(self.host.view().notify_flags)
    }

    fn needs_feed(&self, notifier: &Notifier) -> bool {
        let [notifications, tracking] = notifier.state.lock().interests;
        tracking > 0 || notifications > 0 && self.notify_flags().has_channels()
    }

    async fn run_notifier(self: Arc<Self>, notifier: Arc<Notifier>) {
        let notifier = &*notifier;
        let mut has_gap = false;
        while !notifier.retire() && !self.host.is_stopping() {
            let barriers = notifier.take_barriers();
            if !self.needs_feed(notifier) {
                has_gap = false;
                drop(barriers);
                let _ = clock::timeout(TICK, notifier.wake.notified()).await;
                continue;
            }
            let started = self.watch_everything(notifier.database, CUT_TIMEOUT).await;
            self.tracking(notifier.database).flush();
            if has_gap && started.is_ok() && self.notify_flags().has_channels() {
                self.pubsub.disconnect_listeners(&|caller| self.is_served_by(caller, notifier));
            }
            notifier.is_following.store(started.is_ok(), Ordering::Relaxed);
            has_gap = true;
            drop(barriers);
            match started {
                Ok(watcher) => {
                    if let Err(error) = self.follow(notifier, watcher).await {
                        log::debug!("the watch for Redis clients starts over: {error}");
                    }
                    notifier.is_following.store(false, Ordering::Relaxed);
                }
                Err(_) => tokio::time::sleep(FLUSH_INTERVAL).await,
            }
        }
    }

    /// Delivers events until the feed is no longer needed, or must be started over.
    async fn follow(&self, notifier: &Notifier, mut watcher: Watcher) -> Result<()> {
        let mut syncing = None;
        let mut must_sync = false;
        let mut flushed_at = Instant::now();
        while self.needs_feed(notifier)
            && syncing.as_ref().is_none_or(|(_, deadline)| Instant::now() < *deadline)
        {
            let mut events = Vec::new();
            if syncing.is_none() {
                let barriers = notifier.take_barriers();
                // Trying would only hold up the other groups if one is out of reach.
                if (must_sync || !barriers.is_empty())
                    && watcher.silence() < MAX_SILENCE
                    && let Ok(first) = watcher.sync(CUT_TIMEOUT).await
                {
                    events = first;
                    syncing = Some((barriers, Instant::now() + SYNC_TIMEOUT));
                    must_sync = false;
                }
            }
            if events.is_empty() {
                tokio::select! {
                    biased;
                    next = watcher.next() => events = next?,
                    _ = clock::timeout(TICK, notifier.wake.notified()) => {}
                }
            }
            self.deliver_events(notifier, &events).await;
            must_sync |= events.iter().any(|event| event.kind == EventKind::Cleared);
            if events.iter().any(|event| event.kind == EventKind::Synced) {
                syncing = None;
                notifier.wake.notify_one();
            }
            if watcher.silence() >= MAX_SILENCE && flushed_at.elapsed() >= FLUSH_INTERVAL {
                self.tracking(notifier.database).flush();
                flushed_at = Instant::now();
            }
        }
        Ok(())
    }

    async fn deliver_events(&self, notifier: &Notifier, events: &[Event]) {
        let flags = self.notify_flags();
        let mut changes = Vec::new();
        let mut messages = Vec::new();
        let is_followed =
            |key: &[u8]| notifier.database.is_none_or(|database| database == split_database(key).0);
        for event in events {
            match &event.kind {
                EventKind::Change(change) if is_followed(&change.key) => changes.push(&**change),
                EventKind::Notification { group, notification } if is_followed(&notification.key) => messages
                    .extend(
                        notification
                            .messages(flags)
                            .map(|message| Message { group: Some(*group), ..message }),
                    ),
                EventKind::Cleared => {
                    self.tracking(notifier.database).invalidate(&std::mem::take(&mut changes)).await;
                    self.tracking(notifier.database).flush();
                }
                EventKind::Change(_) | EventKind::Notification { .. } => {}
                // After a reset, the watcher fails.
                EventKind::Synced | EventKind::Progress | EventKind::Reset(_) => {}
            }
        }
        self.tracking(notifier.database).invalidate(&changes).await;
        if !messages.is_empty() {
            self.pubsub.notify(&messages, &|caller| self.is_served_by(caller, notifier));
        }
    }
}
