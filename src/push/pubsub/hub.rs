//! The subscriptions of this node's clients.

use super::mailbox::{Delivery, Mailbox, SharedDelivery};
use super::notifications::Listeners;
use crate::access::{Caller, DatabaseId, Tenant};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::glob::{self, fixed_prefix};
use crate::kv::{Message, NOTIFICATION_CHANNELS, Notification, check_channel};
use crate::limits::{Reservation, pools};
use crate::push::Push;
use crate::push::notifier::{Interest, Purpose};
use crate::system::scale_to_memory;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A subscriber with a larger backlog is disconnected. Scaled down on machines with little memory.
pub(super) const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// A payload of this size makes up most of the buffer that it arrived in.
const MIN_SHARED_PAYLOAD_BYTES: usize = 8 << 20;
/// The memory usage of a subscription, excluding its name.
const SUBSCRIPTION_OVERHEAD: usize = 384;
const MAX_PATTERN_LEN: usize = 256;
/// The limits of a [`TopicQuery`].
const MAX_LISTING_BYTES: usize = 8 << 20;
const MAX_LISTING_STEPS: u64 = 16 << 20;
/// The number of names that a listing copies each time it takes the lock.
const LISTING_PAGE_LEN: usize = 1024;

/// The target of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Topic {
    /// One channel.
    Channel,
    /// All channels that match a glob pattern.
    Pattern,
    /// One channel of `SPUBLISH`.
    ShardChannel,
}

impl Topic {
    const ALL: [Topic; 3] = [Topic::Channel, Topic::Pattern, Topic::ShardChannel];

    /// Returns whether a subscription to `name` can receive keyspace notifications.
    fn covers_notifications(self, name: &[u8]) -> bool {
        match self {
            Topic::Channel => name.starts_with(NOTIFICATION_CHANNELS),
            Topic::Pattern => {
                fixed_prefix(name).iter().zip(NOTIFICATION_CHANNELS).all(|(left, right)| left == right)
            }
            Topic::ShardChannel => false,
        }
    }
}

/// Selects channels or patterns that have subscribers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct TopicQuery {
    pub database: Option<DatabaseId>,
    pub topic: Topic,
    pub filter: Option<Blob>,
    pub tenant: Tenant,
}

impl TopicQuery {
    pub(super) fn new(caller: &Caller, topic: Topic, filter: Option<Blob>) -> TopicQuery {
        TopicQuery { database: caller.database_id(), topic, filter, tenant: caller.tenant() }
    }
}

pub(super) type SubscriberId = (Tenant, u64);

/// Selects subscribers.
pub(super) struct Recipients {
    ids: RangeInclusive<SubscriberId>,
    /// Those that were created after this [time](crate::clock::now_ms) are left out.
    pub latest_ms: u64,
}

impl Recipients {
    pub(super) fn all() -> Recipients {
        Recipients { ids: (Tenant(0), 0)..=(Tenant(u64::MAX), u64::MAX), latest_ms: u64::MAX }
    }

    pub(super) fn of_tenant(tenant: Tenant) -> Recipients {
        Recipients { ids: (tenant, 0)..=(tenant, u64::MAX), ..Recipients::all() }
    }

    /// Selects the subscribers that may have existed `age_ms` before `time_ms`. Another node has measured the
    /// age, so this allows for rounding and for the drift of its clock.
    pub(super) fn of_the_past(time_ms: u64, age_ms: u64) -> Recipients {
        let min_age_ms = (age_ms - age_ms / 10).saturating_sub(100);
        let latest_ms = if min_age_ms == 0 { u64::MAX } else { time_ms.saturating_sub(min_age_ms) };
        Recipients { latest_ms, ..Recipients::all() }
    }

    fn among<'a>(
        &self,
        mailboxes: &'a BTreeMap<SubscriberId, Arc<Mailbox>>,
    ) -> impl Iterator<Item = &'a Arc<Mailbox>> {
        let mailboxes = mailboxes.range(self.ids.clone()).map(|(_, mailbox)| mailbox);
        mailboxes.filter(|mailbox| mailbox.created_at_ms <= self.latest_ms)
    }
}

/// Copies `message`. The original may be a slice of a connection's buffer, and would keep all of it alive.
pub(super) fn detach(message: &Message) -> Message {
    let payload = match message.payload.len() {
        ..MIN_SHARED_PAYLOAD_BYTES => message.payload.to_vec().into(),
        MIN_SHARED_PAYLOAD_BYTES.. => message.payload.clone(),
    };
    Message { channel: message.channel.to_vec().into(), payload, ..*message }
}

/// The subscribers of one channel or pattern.
struct SubscriberSet {
    /// Keyed by tenant and subscriber ID. Never empty.
    mailboxes: BTreeMap<SubscriberId, Arc<Mailbox>>,
    /// The length of a pattern's literal prefix.
    literal_len: usize,
    /// A pattern is charged to its first subscriber.
    _weight: Option<Reservation>,
}

/// The subscribers by name, indexed by [`Topic`].
type Topics = [BTreeMap<Blob, SubscriberSet>; Topic::ALL.len()];

/// Delivers messages to the subscribers on this node.
#[derive(Default)]
pub(super) struct Hub {
    /// By [`Message::database`]. Network threads wait for this lock, so it is never held while a pattern is matched.
    topics: RwLock<BTreeMap<Option<DatabaseId>, Topics>>,
    mailboxes: Mutex<BTreeMap<SubscriberId, Arc<Mailbox>>>,
    /// A tenant is never removed, but only an operator can add one.
    pub(super) listeners: Mutex<BTreeMap<Tenant, Listeners>>,
    next_id: AtomicU64,
    /// The subscribers that have sent `MONITOR`, and whether there are any. Every request reads the latter.
    monitors: RwLock<BTreeMap<SubscriberId, Arc<Mailbox>>>,
    pub(super) has_monitors: AtomicBool,
}

impl Hub {
    /// Queues each message for its subscribers among the `recipients`, and returns the number of receivers per message.
    /// Stops before the message for which pattern matching would exceed `max_steps`, or once as many are queued.
    pub(super) fn publish(&self, recipients: &Recipients, messages: &[Message], max_steps: u64) -> Vec<u64> {
        let mut matcher = glob::limited_to(max_steps);
        let mut counts = Vec::with_capacity(messages.len());
        let mut total = 0;
        for message in messages {
            let mut matching = Vec::new();
            let patterns =
                if message.is_sharded { Vec::new() } else { self.candidate_patterns(recipients, message) };
            for (pattern, literal_len) in patterns {
                match matcher.matches(&pattern[literal_len..], &message.channel[literal_len..]) {
                    Ok(true) => matching.push(pattern),
                    Ok(false) => {}
                    Err(_) => return counts,
                }
            }
            let count = self.deliver(recipients, message, matching);
            counts.push(count);
            total += count;
            if total >= max_steps {
                break;
            }
        }
        counts
    }

    /// Closes the mailboxes of `recipients`, because they may have missed a message.
    pub(super) fn disconnect(&self, recipients: Recipients) {
        let monitors = self.monitors.read().clone();
        let mut mailboxes = self.mailboxes.lock().clone();
        mailboxes.retain(|id, _| !monitors.contains_key(id));
        for mailbox in recipients.among(&mailboxes) {
            mailbox.close();
        }
    }

    pub(super) fn has_subscribers(&self) -> bool {
        !self.mailboxes.lock().is_empty()
    }

    /// Returns how many subscriptions `message` matches. A pattern counts once, and also if it exceeds `max_steps`.
    pub(super) fn count_receivers(&self, message: &Message, max_steps: u64) -> u64 {
        let topic = if message.is_sharded { Topic::ShardChannel } else { Topic::Channel };
        let mut patterns = if message.is_sharded {
            Vec::new()
        } else {
            self.candidate_patterns(&Recipients::all(), message)
        };
        let mut matcher = glob::limited_to(max_steps);
        patterns.retain(|(pattern, _)| matcher.matches(pattern, &message.channel).unwrap_or(true));
        self.count_subscribers(message.database, topic, std::slice::from_ref(&message.channel))[0]
            + patterns.len() as u64
    }

    /// Returns the patterns whose literal prefix matches the channel of `message`, each with the length of that prefix.
    fn candidate_patterns(&self, recipients: &Recipients, message: &Message) -> Vec<(Blob, usize)> {
        let topics = self.topics.read();
        let Some([_, patterns, _]) = topics.get(&message.database) else { return Vec::new() };
        let candidates =
            patterns.iter().filter(|(pattern, set)| message.channel.starts_with(&pattern[..set.literal_len]));
        let candidates = candidates.filter(|(_, set)| recipients.among(&set.mailboxes).next().is_some());
        candidates.map(|(pattern, set)| (pattern.clone(), set.literal_len)).collect()
    }

    /// Queues `message` for the subscribers of its channel and of the `matching` patterns, and counts them.
    fn deliver(&self, recipients: &Recipients, message: &Message, matching: Vec<Blob>) -> u64 {
        let topics = self.topics.read();
        let Some([channels, patterns, shard_channels]) = topics.get(&message.database) else { return 0 };
        let channels = if message.is_sharded { shard_channels } else { channels };
        let exact = channels.get(&message.channel).map(|set| (None, set));
        let matching =
            matching.into_iter().filter_map(|name| patterns.get(&name).map(|set| (Some(name), set)));
        let mut copy = None;
        let mut receivers = 0;
        for (pattern, set) in exact.into_iter().chain(matching) {
            let message = copy.get_or_insert_with(|| detach(message));
            let readers = recipients.among(&set.mailboxes);
            receivers +=
                self.enqueue(&Delivery { pattern, message: message.clone() }, &readers.collect::<Vec<_>>());
        }
        receivers
    }

    /// Queues `line` as the payload of a message for the monitors that `may_read` it.
    pub(super) fn feed_monitors(&self, line: Blob, may_read: impl Fn(&Caller) -> bool) {
        let message = Message::new(Blob::default(), line);
        let monitors = self.monitors.read();
        let readers: Vec<_> = monitors.values().filter(|mailbox| may_read(&mailbox.caller)).collect();
        self.enqueue(&Delivery { pattern: None, message }, &readers);
    }

    fn update_monitors(&self, update: impl FnOnce(&mut BTreeMap<SubscriberId, Arc<Mailbox>>)) {
        let mut monitors = self.monitors.write();
        update(&mut monitors);
        self.has_monitors.store(!monitors.is_empty(), Ordering::SeqCst);
    }

    /// Adds `delivery` to `mailboxes`, which are ordered by tenant. Returns the number of those that have accepted it.
    fn enqueue(&self, delivery: &Delivery, mailboxes: &[&Arc<Mailbox>]) -> u64 {
        let max_backlog = scale_to_memory(MAX_BACKLOG_BYTES);
        let mut receivers = 0;
        for mailboxes in mailboxes.chunk_by(|left, right| left.caller.tenant() == right.caller.tenant()) {
            let bytes = SharedDelivery::cost(&delivery.message, mailboxes.len());
            let shared =
                SharedDelivery::new(delivery.clone(), self.make_room(mailboxes[0].caller.tenant(), bytes));
            receivers += mailboxes.iter().filter(|mailbox| mailbox.push(&shared, max_backlog)).count() as u64;
        }
        receivers
    }

    /// Reserves `bytes` of backlog for `tenant`. If necessary, disconnects the subscribers with the largest backlogs of
    /// the tenant that holds the most.
    fn make_room(&self, tenant: Tenant, bytes: usize) -> Reservation {
        let pool = &pools::BACKLOGS;
        let mut memory = pools::BACKLOGS.empty(tenant);
        if memory.grow(bytes).is_ok() {
            return memory;
        }
        let holder = pool.largest_holder().unwrap_or(tenant);
        let mut mailboxes: Vec<Arc<Mailbox>> =
            Recipients::of_tenant(holder).among(&self.mailboxes.lock()).cloned().collect();
        mailboxes.sort_by_cached_key(|mailbox| Reverse(mailbox.backlog()));
        // The margin keeps this from running for every message.
        let is_short = || !pool.admits(tenant, bytes + pool.limit() / 16);
        for mailbox in mailboxes.iter().take_while(|mailbox| is_short() && mailbox.backlog() > 0) {
            mailbox.close();
        }
        memory.set_unchecked(bytes);
        memory
    }

    pub(super) fn count_subscribers(
        &self,
        database: Option<DatabaseId>,
        topic: Topic,
        names: &[Blob],
    ) -> Vec<u64> {
        let topics = self.topics.read();
        let Some(topics) = topics.get(&database) else { return vec![0; names.len()] };
        let channels = &topics[topic as usize];
        let count = |name| channels.get::<Blob>(name).map_or(0, |set| set.mailboxes.len() as u64);
        names.iter().map(count).collect()
    }

    /// Implements [`Push::count_local_topics`].
    pub(super) fn count_topics(&self, viewer: &Caller) -> [usize; 3] {
        let topics = self.topics.read();
        let visible = topics
            .iter()
            .filter(|(database, _)| viewer.has_all_databases() || **database == viewer.database_id());
        Topic::ALL.map(|topic| visible.clone().map(|(_, topics)| topics[topic as usize].len()).sum())
    }

    /// Implements [`Push::count_subscribed_clients`].
    pub(super) fn count_clients(&self, viewer: &Caller) -> usize {
        let count = |mailboxes: &BTreeMap<SubscriberId, Arc<Mailbox>>| {
            if viewer.has_all_databases() {
                mailboxes.len()
            } else {
                mailboxes.range(Recipients::of_tenant(viewer.tenant()).ids).count()
            }
        };
        let monitors = count(&self.monitors.read());
        count(&self.mailboxes.lock()).saturating_sub(monitors)
    }

    /// Returns the selected names. This is too slow for a network thread.
    pub(super) fn list(&self, TopicQuery { database, topic, filter, .. }: &TopicQuery) -> Result<Vec<Blob>> {
        let mut matcher = glob::limited_to(MAX_LISTING_STEPS);
        let mut names = Vec::new();
        let mut bytes = 0;
        let mut from = Bound::<Blob>::Unbounded;
        loop {
            let page: Vec<Blob> = {
                let topics = self.topics.read();
                let Some(topics) = topics.get(database) else { return Ok(names) };
                let sets = &topics[*topic as usize];
                let rest = sets.range((from, Bound::Unbounded)).map(|(name, _)| name);
                rest.take(LISTING_PAGE_LEN).cloned().collect()
            };
            let Some(last) = page.last() else { return Ok(names) };
            from = Bound::Excluded(last.clone());
            for name in page {
                if filter.as_ref().map_or(Ok(true), |filter| matcher.matches(filter, &name))? {
                    bytes += size_of::<Blob>() + name.len();
                    names.push(name);
                }
            }
            if bytes > MAX_LISTING_BYTES {
                let error = Error::new(ErrorCode::RequestTooLarge, "there are too many channels to list");
                return Err(error.hint("use a more specific pattern"));
            }
        }
    }

    fn remove(&self, database: Option<DatabaseId>, topic: Topic, name: &[u8], id: SubscriberId) {
        let mut databases = self.topics.write();
        let Some(topics) = databases.get_mut(&database) else { return };
        let sets = &mut topics[topic as usize];
        let Some(set) = sets.get_mut(name) else { return };
        set.mailboxes.remove(&id);
        if set.mailboxes.is_empty() {
            sets.remove(name);
        }
        if topics.iter().all(BTreeMap::is_empty) {
            databases.remove(&database);
        }
    }
}

/// The subscriptions of one client. Dropping this value cancels all of them.
pub struct Subscriber {
    hub: Arc<Hub>,
    id: SubscriberId,
    caller: Caller,
    mailbox: Arc<Mailbox>,
    /// Indexed by [`Topic`].
    subscriptions: [BTreeMap<Blob, Reservation>; Topic::ALL.len()],
    /// Set once the client has subscribed to notifications.
    interests: BTreeMap<Option<u8>, Interest>,
    /// Set if the subscriber is a monitor.
    monitor: Option<Reservation>,
}

impl Subscriber {
    pub(super) fn new(hub: Arc<Hub>, caller: Caller) -> Subscriber {
        let id = (caller.tenant(), hub.next_id.fetch_add(1, Ordering::Relaxed));
        let mailbox = Arc::new(Mailbox::new(caller.clone()));
        hub.mailboxes.lock().insert(id, Arc::clone(&mailbox));
        Subscriber {
            hub,
            id,
            caller,
            mailbox,
            subscriptions: Default::default(),
            interests: BTreeMap::new(),
            monitor: None,
        }
    }

    /// Returns the permissions that the subscriptions were checked against.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the queue of messages for this subscriber.
    pub fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// Returns the number of subscriptions that is reported with a change to one of `topic`.
    pub fn count(&self, topic: Topic) -> usize {
        let [channels, patterns, shard_channels] = &self.subscriptions;
        if topic == Topic::ShardChannel { shard_channels.len() } else { channels.len() + patterns.len() }
    }

    /// Returns the numbers of channels, patterns and shard channels.
    pub fn counts(&self) -> [usize; 3] {
        self.subscriptions.each_ref().map(BTreeMap::len)
    }

    /// Makes the mailbox receive the lines of [`Push::feed_monitors`].
    ///
    /// # Errors
    ///
    /// `Overloaded` if there are too many monitors.
    pub fn monitor(&mut self) -> Result<()> {
        self.monitor = Some(pools::MONITORS.reserve(self.caller.tenant(), 1)?);
        self.hub.update_monitors(|monitors| drop(monitors.insert(self.id, Arc::clone(&self.mailbox))));
        Ok(())
    }

    pub fn is_monitor(&self) -> bool {
        self.monitor.is_some()
    }

    /// Returns whether there are no subscriptions.
    pub fn is_empty(&self) -> bool {
        self.subscriptions.iter().all(BTreeMap::is_empty)
    }

    /// Must be awaited before subscribing to `name`, so that exactly the notifications of later writes are delivered,
    /// and no later message is lost unnoticed. It must be called within a Tokio `LocalSet`.
    pub async fn prepare(&mut self, push: &Arc<Push>, topic: Topic, name: &[u8]) {
        push.pubsub.await_patrol().await;
        if !topic.covers_notifications(name) {
            return;
        }
        let mut source = self.caller.own_database();
        self.keep_notifier(push, source).await;
        if source.is_none() && !push.notifier(None).is_following() {
            source = Notification::database_of_channel(name);
            self.keep_notifier(push, source).await;
        }
        self.hub.add_listener(self.id, &self.mailbox, source);
    }

    async fn keep_notifier(&mut self, push: &Arc<Push>, database: Option<u8>) {
        if self.interests.contains_key(&database) {
            return;
        }
        let notifier = push.notifier(database);
        self.interests.insert(database, push.register_interest(&notifier, Purpose::Notifications));
        push.catch_up(database).await;
    }

    /// Returns the subscribed channels or patterns.
    pub fn names(&self, topic: Topic) -> Vec<Blob> {
        self.subscriptions[topic as usize].keys().cloned().collect()
    }

    /// Checks that `name` can be subscribed to.
    ///
    /// # Errors
    ///
    /// Returns `RequestTooLarge` if the name is too long.
    pub fn check(&self, topic: Topic, name: &[u8]) -> Result<()> {
        match topic {
            Topic::Channel | Topic::ShardChannel => check_channel(name),
            Topic::Pattern if name.len() <= MAX_PATTERN_LEN => Ok(()),
            Topic::Pattern => {
                let detail = format!("a pattern is limited to {MAX_PATTERN_LEN} bytes");
                Err(Error::new(ErrorCode::RequestTooLarge, detail))
            }
        }
    }

    /// Subscribes to `name`. The mailbox gets every matching message that reaches this node from now on.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Subscriber::check`], or `Overloaded` if the caller's quota is used up.
    pub fn subscribe(&mut self, topic: Topic, name: &[u8]) -> Result<()> {
        self.check(topic, name)?;
        if self.subscriptions[topic as usize].contains_key(name) {
            return Ok(());
        }
        let tenant = self.caller.tenant();
        let memory = pools::SUBSCRIPTIONS.reserve(tenant, SUBSCRIPTION_OVERHEAD + name.len())?;
        let literal_len = fixed_prefix(name).len();
        let name = Blob::from(name.to_vec());
        let mut topics = self.hub.topics.write();
        let sets = &mut topics.entry(self.caller.database_id()).or_default()[topic as usize];
        let weight = if topic == Topic::Pattern && !sets.contains_key(&name) {
            Some(pools::PATTERN_BYTES.reserve(tenant, 1 + name.len() - literal_len)?)
        } else {
            None
        };
        let empty = SubscriberSet { mailboxes: BTreeMap::new(), literal_len, _weight: weight };
        sets.entry(name.clone()).or_insert(empty).mailboxes.insert(self.id, Arc::clone(&self.mailbox));
        self.subscriptions[topic as usize].insert(name, memory);
        Ok(())
    }

    /// Ends the subscription to `name`, if there is one. Messages that are already queued stay in the mailbox.
    pub fn unsubscribe(&mut self, topic: Topic, name: &[u8]) {
        if self.subscriptions[topic as usize].remove(name).is_some() {
            self.hub.remove(self.caller.database_id(), topic, name, self.id);
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for topic in Topic::ALL {
            for name in self.subscriptions[topic as usize].keys() {
                self.hub.remove(self.caller.database_id(), topic, name, self.id);
            }
        }
        if self.is_monitor() {
            self.hub.update_monitors(|monitors| drop(monitors.remove(&self.id)));
        }
        self.hub.remove_listener(self.id);
        self.hub.mailboxes.lock().remove(&self.id);
        self.mailbox.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Role;

    #[test]
    fn backlogs_and_patterns_are_bounded_and_released() {
        let hub = Arc::new(Hub::default());
        let [mut slow, mut fast] =
            [Role::Read, Role::Write].map(|role| Subscriber::new(hub.clone(), Caller::with_role(role)));
        let expensive = |number| format!("a{number}*{}", "b".repeat(200));
        assert!((0..100).any(|number| slow.subscribe(Topic::Pattern, expensive(number).as_bytes()).is_err()));
        slow.subscribe(Topic::Channel, b"a/1").unwrap();
        fast.subscribe(Topic::Pattern, b"a/*").unwrap();

        let messages = [Message::new("a/1".into(), vec![0; 1 << 20].into())];
        for _ in 0..40 {
            hub.publish(&Recipients::all(), &messages, u64::MAX);
            fast.mailbox().acknowledge();
        }
        assert!(slow.mailbox().is_closed() && !fast.mailbox().is_closed());
        assert_eq!(hub.publish(&Recipients::all(), &messages, u64::MAX), [1]);
        drop((slow, fast));
        let held = [&pools::BACKLOGS, &pools::SUBSCRIPTIONS, &pools::PATTERN_BYTES].map(|pool| pool.held());
        assert_eq!(held, [0; 3]);
    }
}
