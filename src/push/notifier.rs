//! Follows the change feed on behalf of this node's Redis clients, to publish keyspace notifications and to invalidate
//! client-side caches.
//!
//! A client of this node has cached the key `a`, and another client changes `a` through another node. Only
//! the group's log shows that. So each node runs a *notifier*: a task that watches the log, and tells its own
//! clients. The task exists only while a client holds an [`Interest`].
//!
//! # Gaps
//!
//! A watch can break, and changes are then missed. A cache that misses a change would be wrong for ever, so
//! the notifier flushes all caches after a gap, and once a second while a group is silent. A notification
//! cannot be made up for, so subscribers are disconnected after a gap, as they would be by a Redis that
//! restarts, and again whenever the watch fails to start.
//!
//! # Which notifier serves whom
//!
//! A watch cannot start while one of its groups is down, and an application must not depend on the groups of
//! others. So there are several notifiers:
//!
//! | Notifier | Follows | Serves |
//! |---|---|---|
//! | Of a database | The groups of that database | The tokens of the database |
//! | Of a sub-database, kept running by that of its parent | The group of the sub-database | The tokens of the parent |
//! | The *general* one | All groups | All other tokens |
//!
//! Notifications must keep their order, so the notifier of a parent also delivers those of its sub-databases,
//! which are in the same group. That of a new sub-database stands in while it is still in another group.
//!
//! Until the general notifier can start, its subscribers are served by the notifiers of the databases that
//! their channels name.
//!
//! # Barriers
//!
//! A client that subscribes must get exactly the changes after its `SUBSCRIBE`, although the notifier may
//! lag. The client therefore waits at a *barrier*: the notifier asks the groups where their logs end,
//! delivers everything up to there, and then lets the client pass.

use super::{Push, Watcher};
use crate::access::{Caller, Databases};
use crate::api::slots::split_database;
use crate::api::{Parent, sub_databases};
use crate::clock::{self, Instant};
use crate::error::Result;
use crate::kv::changes::{Event, EventKind};
use crate::kv::{Message, Notification, NotifyFlags};
use crate::replica::MAX_ELECTION_MS;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// How often an idle notifier checks whether it is needed, and whether it is in contact with the groups.
const TICK: Duration = Duration::from_millis(250);
/// How long the groups may take to report the ends of their logs. Clients retry after about two seconds.
const CUT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a client waits for the notifier, which must have had the time to give up on the groups.
const CLIENT_TIMEOUT: Duration = CUT_TIMEOUT.saturating_add(Duration::from_millis(200));
/// Caches are flushed once a group has been silent for this long, which is more than an election takes.
const MAX_SILENCE: Duration = Duration::from_secs(4);
// Otherwise an election would flush the clients' caches.
const _: () = assert!(MAX_SILENCE.as_millis() > MAX_ELECTION_MS as u128);
/// The watch starts over if it has not caught up within this time.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// How often caches are flushed while changes may be missed.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// What the notifier shares with the clients.
#[derive(Default)]
pub(super) struct Notifier {
    /// The database that it follows, or `None` if it is the general one.
    database: Option<u8>,
    /// Whether it has started a watch, which has not ended.
    is_following: AtomicBool,
    /// Whether subscribers may miss the changes before its next watch.
    has_gap: AtomicBool,
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Default)]
struct State {
    /// The numbers of interests, by [`Purpose`].
    subscribers: usize,
    trackers: usize,
    is_running: bool,
    /// Each is dropped once the notifier has delivered the changes that preceded it.
    barriers: Vec<oneshot::Sender<()>>,
}

impl State {
    fn interests(&mut self, purpose: Purpose) -> &mut usize {
        match purpose {
            Purpose::Notifications => &mut self.subscribers,
            Purpose::Tracking => &mut self.trackers,
        }
    }
}

/// Barriers that wait for the watch to reach the ends of the logs. Dropping this lets their clients pass.
struct PendingSync {
    _barriers: Vec<oneshot::Sender<()>>,
    deadline: Instant,
}

/// Why a client needs the change feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The feed is followed only while notifications are enabled.
    Notifications,
    Tracking,
}

/// Keeps the notifier running.
pub(super) struct Interest {
    notifier: Arc<Notifier>,
    purpose: Purpose,
}

impl Drop for Interest {
    fn drop(&mut self) {
        *self.notifier.state.lock().interests(self.purpose) -= 1;
    }
}

/// Keeps the notifiers of the sub-databases running while that of their parent follows the feed.
#[derive(Default)]
struct SubNotifiers {
    /// The version of the view that they are from.
    version: (u64, u64),
    _interests: Vec<Interest>,
}

impl Notifier {
    /// Waits until the notifier has delivered all earlier changes, and so will deliver exactly the later ones. Gives up
    /// if a group is unavailable.
    async fn catch_up(&self) {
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
        if clock::timeout(CLIENT_TIMEOUT, passed).await.is_err() {
            self.has_gap.store(true, Ordering::Relaxed);
        }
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
        if state.subscribers == 0 && state.trackers == 0 {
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

    /// Calls [`Notifier::catch_up`] on the notifier of `database`, and then on those that it has started.
    pub(super) async fn catch_up(&self, database: Option<u8>) {
        self.notifier(database).catch_up().await;
        join_all(self.sub_notifiers(database).iter().map(|notifier| notifier.catch_up())).await;
    }

    /// Calls [`Push::catch_up`] on all notifiers.
    pub(super) async fn await_notifiers(&self) {
        let databases: Vec<_> = self.notifiers.lock().keys().copied().collect();
        join_all(databases.into_iter().map(|database| self.catch_up(database))).await;
    }

    fn sub_notifiers(&self, database: Option<u8>) -> Vec<Arc<Notifier>> {
        let Some(database) = database else { return Vec::new() };
        sub_databases(&self.host.view().databases, database)
            .map(|(sub, _)| self.notifier(Some(sub)))
            .collect()
    }

    fn keep_sub_notifiers(self: &Arc<Self>, notifier: &Notifier, kept: &mut SubNotifiers) {
        let version = self.host.view().version();
        if kept.version != version {
            let notifiers = self.sub_notifiers(notifier.database);
            let interests = notifiers.iter().map(|sub| self.register_interest(sub, Purpose::Tracking));
            *kept = SubNotifiers { version, _interests: interests.collect() };
        }
    }

    /// Returns the database whose tokens `notifier` serves, and the number that they see. The general one serves none.
    fn application_of(&self, notifier: &Notifier) -> Option<Parent> {
        let database = notifier.database?;
        Some(self.host.view().policy(database).parent.unwrap_or(Parent { database, number: 0 }))
    }

    /// Returns the database whose tokens have their caches invalidated by `notifier`.
    fn owner_of(&self, notifier: &Notifier) -> Option<u8> {
        self.application_of(notifier).map(|application| application.database)
    }

    /// Returns the events that `notifier` delivers to the subscribers without the token of a database.
    fn shared_flags(&self, notifier: &Notifier) -> NotifyFlags {
        let serves_them = notifier.database.is_none() || !self.notifier(None).is_following();
        if serves_them { NotifyFlags(self.host.view().notify_flags) } else { NotifyFlags::default() }
    }

    /// Returns the events that `notifier` delivers to the tokens of its application.
    fn own_flags(&self, notifier: &Notifier) -> NotifyFlags {
        let policy =
            self.application_of(notifier).map(|application| self.host.view().policy(application.database));
        NotifyFlags(policy.unwrap_or_default().notify_flags)
    }

    /// Disconnects the subscribers that may have missed a notification from `notifier`. While it is not following, that
    /// spares those that another notifier serves.
    fn disconnect_listeners(&self, notifier: &Notifier) {
        if self.shared_flags(notifier).has_channels() {
            self.pubsub.disconnect_listeners(&|caller, source| {
                caller.has_all_databases() && (notifier.is_following() || source == notifier.database)
            });
        }
        if let Some(application) = self.application_of(notifier)
            && self.own_flags(notifier).has_channels()
        {
            self.pubsub
                .disconnect_listeners(&|caller, _| caller.own_database() == Some(application.database));
        }
    }

    /// Starts the notifier on this thread if necessary.
    pub(super) fn register_interest(
        self: &Arc<Self>,
        notifier: &Arc<Notifier>,
        purpose: Purpose,
    ) -> Interest {
        let mut state = notifier.state.lock();
        *state.interests(purpose) += 1;
        if !state.is_running {
            state.is_running = true;
            tokio::task::spawn_local(Arc::clone(self).run_notifier(Arc::clone(notifier)));
        }
        Interest { notifier: Arc::clone(notifier), purpose }
    }

    fn needs_feed(&self, notifier: &Notifier) -> bool {
        let State { subscribers, trackers, .. } = *notifier.state.lock();
        if trackers > 0 {
            return true;
        }
        subscribers > 0
            && (self.own_flags(notifier).has_channels() || self.shared_flags(notifier).has_channels())
    }

    /// Runs one watch after another, for as long as a client has an interest.
    async fn run_notifier(self: Arc<Self>, notifier: Arc<Notifier>) {
        let notifier = &*notifier;
        notifier.has_gap.store(false, Ordering::Relaxed);
        let mut sub_notifiers = SubNotifiers::default();
        while !notifier.retire() && !self.host.is_stopping() {
            let barriers = notifier.take_barriers();

            // While notifications are turned off, subscribers miss nothing.
            if !self.needs_feed(notifier) {
                notifier.has_gap.store(false, Ordering::Relaxed);
                sub_notifiers = SubNotifiers::default();
                drop(barriers);
                let _ = clock::timeout(TICK, notifier.wake.notified()).await;
                continue;
            }

            // A new watch starts at the ends of the logs, so the barriers have passed, and earlier changes are missed.
            self.keep_sub_notifiers(notifier, &mut sub_notifiers);
            let started = self.watch_everything(notifier.database, CUT_TIMEOUT).await;
            self.tracking(self.owner_of(notifier)).flush();
            notifier.is_following.store(started.is_ok(), Ordering::Relaxed);
            if notifier.has_gap.swap(true, Ordering::Relaxed) || started.is_err() {
                self.disconnect_listeners(notifier);
            }
            drop(barriers);
            let Ok(watcher) = started else {
                tokio::time::sleep(FLUSH_INTERVAL).await;
                continue;
            };

            if let Err(error) = self.follow(notifier, watcher, &mut sub_notifiers).await {
                log::debug!("the watch for Redis clients starts over: {error}");
            }
            notifier.is_following.store(false, Ordering::Relaxed);
        }
    }

    /// Delivers events until the feed is no longer needed, or must be started over.
    async fn follow(
        self: &Arc<Self>,
        notifier: &Notifier,
        mut watcher: Watcher,
        sub_notifiers: &mut SubNotifiers,
    ) -> Result<()> {
        let mut pending_sync: Option<PendingSync> = None;
        let mut flushed_at = Instant::now();
        let first_group = notifier
            .database
            .and_then(|database| self.group_of(database))
            .filter(|group| self.is_apart(notifier, *group));
        while self.needs_feed(notifier) {
            if pending_sync.as_ref().is_some_and(|sync| Instant::now() >= sync.deadline) {
                break;
            }

            // Ask where the logs end, for the clients that wait at a barrier. If that fails, they pass at once.
            let mut events = Vec::new();
            if pending_sync.is_none() {
                let barriers = notifier.take_barriers();
                self.keep_sub_notifiers(notifier, sub_notifiers);
                // Trying would only hold up the other groups if one is out of reach.
                if !barriers.is_empty()
                    && watcher.silence() < MAX_SILENCE
                    && let Ok(first) = watcher.sync(CUT_TIMEOUT).await
                {
                    events = first;
                    pending_sync =
                        Some(PendingSync { _barriers: barriers, deadline: Instant::now() + SYNC_TIMEOUT });
                }
            }

            // Deliver the next events.
            if events.is_empty() {
                tokio::select! {
                    biased;
                    next = watcher.next() => events = next?,
                    _ = clock::timeout(TICK, notifier.wake.notified()) => {}
                }
            }
            self.deliver_events(
                notifier,
                &events,
                first_group.filter(|group| self.is_apart(notifier, *group)),
            )
            .await;
            if events.iter().any(|event| event.kind == EventKind::Synced) {
                pending_sync = None;
                // More barriers may have arrived meanwhile.
                notifier.wake.notify_one();
            }

            // A silent group may be changing keys that clients have cached.
            if watcher.silence() >= MAX_SILENCE && flushed_at.elapsed() >= FLUSH_INTERVAL {
                self.tracking(self.owner_of(notifier)).flush();
                flushed_at = Instant::now();
            }
        }
        Ok(())
    }

    fn group_of(&self, database: u8) -> Option<u32> {
        self.host.view().slots.owners_of(database).pop_first()
    }

    /// Returns whether `notifier` follows a sub-database whose parent is not in `group`.
    fn is_apart(&self, notifier: &Notifier, group: u32) -> bool {
        let parent = self.owner_of(notifier).filter(|parent| Some(*parent) != notifier.database);
        parent.is_some_and(|parent| self.group_of(parent) != Some(group))
    }

    /// Invalidates the caches that `events` affect, and publishes their notifications. The notifier of a
    /// sub-database stands in for that of its parent in the group `apart`.
    async fn deliver_events(&self, notifier: &Notifier, events: &[Event], apart: Option<u32>) {
        let trackers = self.tracking(self.owner_of(notifier));
        let mut changes = Vec::new();
        let mut notifications = Vec::new();
        let followed = notifier.database.map_or(Databases::ALL, Databases::only);
        for event in events {
            match &event.kind {
                EventKind::Change(change) if followed.contains(split_database(&change.key).0) => {
                    changes.push(&**change)
                }
                EventKind::Notification { group, notification } => {
                    notifications.push((*group, &**notification))
                }
                EventKind::Flushed(databases) if !followed.overlaps(*databases) => {}
                EventKind::Flushed(_) => {
                    trackers.invalidate(&std::mem::take(&mut changes)).await;
                    trackers.flush();
                }
                EventKind::Change(_) => {}
                // After a reset, the watcher fails.
                EventKind::Synced | EventKind::Progress | EventKind::Reset(_) => {}
            }
        }
        trackers.invalidate(&changes).await;
        if notifications.is_empty() {
            return;
        }

        // The two kinds of subscribers have their own settings, and see different numbers.
        let shared = messages(&notifications, self.shared_flags(notifier), |_, source| {
            followed.contains(source).then_some(source)
        });
        self.pubsub.notify(&shared, &Caller::has_all_databases);
        if let Some(database) = self.owner_of(notifier) {
            let view = self.host.view();
            let is_parent = notifier.database == Some(database);
            let own = messages(&notifications, self.own_flags(notifier), |group, source| {
                let parent = view.policy(source).parent.unwrap_or(Parent { database: source, number: 0 });
                let is_served = is_parent || followed.contains(source) && apart == Some(group);
                (is_served && parent.database == database).then_some(parent.number)
            });
            self.pubsub.notify(&own, &|caller| caller.own_database() == Some(database));
        }
    }
}

/// Returns the messages for `notifications`, each of which has its group. `number_of` takes a group and a database, and
/// returns the number that the subscribers see, or `None` if they are not to get the notification.
fn messages(
    notifications: &[(u32, &Notification)],
    flags: NotifyFlags,
    number_of: impl Fn(u32, u8) -> Option<u8>,
) -> Vec<Message> {
    let mut messages = Vec::new();
    for (group, notification) in notifications {
        let Some(number) = number_of(*group, notification.key.database()) else { continue };
        messages.extend(
            notification.messages(flags, number).map(|message| Message { group: Some(*group), ..message }),
        );
    }
    messages
}
