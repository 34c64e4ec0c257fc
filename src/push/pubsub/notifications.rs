//! Delivers keyspace notifications to each tenant separately, so that slow patterns delay only their own tenant.
//!
//! What cannot be matched at once waits in the tenant's backlog, and is matched on the blocking pool.

use super::hub::{Hub, MAX_BACKLOG_BYTES, Recipients, SubscriberId};
use super::{MAX_BATCH_CHANNEL_BYTES, MAX_INLINE_STEPS, Mailbox};
use crate::access::{Caller, Tenant};
use crate::kv::Message;
use crate::limits::{Reservation, blocking, pools};
use crate::system::scale_to_memory;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The subscribers of one tenant that can receive notifications.
pub(super) struct Listeners {
    mailboxes: BTreeMap<u64, Arc<Mailbox>>,
    /// The notifiers that each subscriber relies on.
    sources: BTreeSet<(u64, Option<u8>)>,
    backlog: VecDeque<Message>,
    memory: Reservation,
    /// Whether a task is working off the backlog. Later notifications must not overtake it.
    is_draining: bool,
}

impl Listeners {
    /// Removes the next batch from the backlog.
    fn take_batch(&mut self) -> Vec<Message> {
        let mut batch = Vec::new();
        let mut channel_bytes = 0;
        while channel_bytes < MAX_BATCH_CHANNEL_BYTES
            && let Some(message) = self.backlog.pop_front()
        {
            channel_bytes += message.channel.len();
            batch.push(message);
        }
        self.memory.set_unchecked(self.memory.amount() - batch.iter().map(Message::size).sum::<usize>());
        batch
    }

    fn discard_backlog(&mut self) {
        self.backlog = VecDeque::new();
        self.memory.set_unchecked(0);
    }
}

impl Hub {
    /// `source` is the database of the notifier that serves the new subscription.
    pub(super) fn add_listener(
        &self,
        (tenant, id): SubscriberId,
        mailbox: &Arc<Mailbox>,
        source: Option<u8>,
    ) {
        let new = || Listeners {
            mailboxes: BTreeMap::new(),
            sources: BTreeSet::new(),
            backlog: VecDeque::new(),
            memory: pools::BACKLOGS.empty(tenant),
            is_draining: false,
        };
        let mut tenants = self.listeners.lock();
        let listeners = tenants.entry(tenant).or_insert_with(new);
        listeners.mailboxes.insert(id, Arc::clone(mailbox));
        listeners.sources.insert((id, source));
    }

    pub(super) fn remove_listener(&self, (tenant, id): SubscriberId) {
        if let Some(listeners) = self.listeners.lock().get_mut(&tenant) {
            listeners.mailboxes.remove(&id);
            listeners.sources.extract_if((id, None)..=(id, Some(u8::MAX)), |_| true).for_each(drop);
            if listeners.mailboxes.is_empty() {
                listeners.discard_backlog();
            }
        }
    }

    /// Closes the mailboxes that may have missed a notification. `selects` gets the caller of each, with the database
    /// of a notifier that it relies on.
    pub(super) fn disconnect_listeners(&self, selects: &dyn Fn(&Caller, Option<u8>) -> bool) {
        for listeners in self.listeners.lock().values() {
            for (id, source) in &listeners.sources {
                if let Some(mailbox) = listeners.mailboxes.get(id)
                    && selects(&mailbox.caller, *source)
                {
                    mailbox.close();
                }
            }
        }
    }

    /// Delivers notifications to the selected tenants, without waiting. It must be called within a Tokio `LocalSet`.
    pub(super) fn notify(self: &Arc<Self>, messages: &[Message], selects: &dyn Fn(&Caller) -> bool) {
        let describe = |listeners: &Listeners| {
            Some((listeners.mailboxes.values().next()?.caller.clone(), listeners.is_draining))
        };
        let tenants: Vec<_> = self.listeners.lock().values().filter_map(describe).collect();
        for (caller, is_draining) in tenants.into_iter().filter(|(caller, _)| selects(caller)) {
            let mut messages: Vec<_> =
                messages.iter().map(|message| message.clone().among(&caller)).collect();
            if !is_draining {
                let delivered =
                    self.publish(&Recipients::of_tenant(caller.tenant()), &messages, MAX_INLINE_STEPS);
                messages.drain(..delivered.len());
            }
            if !messages.is_empty() {
                self.defer(caller.tenant(), messages);
            }
        }
    }

    /// Adds to the backlog of `tenant`. If that is too long, its listeners are disconnected like any slow subscriber.
    fn defer(self: &Arc<Self>, tenant: Tenant, messages: Vec<Message>) {
        let mut tenants = self.listeners.lock();
        let Some(listeners) = tenants.get_mut(&tenant) else { return };
        let is_too_long = listeners.memory.amount() >= scale_to_memory(MAX_BACKLOG_BYTES);
        if is_too_long || listeners.memory.grow(messages.iter().map(Message::size).sum()).is_err() {
            for mailbox in listeners.mailboxes.values() {
                mailbox.close();
            }
            return listeners.discard_backlog();
        }
        listeners.backlog.extend(messages);
        if !std::mem::replace(&mut listeners.is_draining, true) {
            tokio::task::spawn_local(Arc::clone(self).drain(tenant));
        }
    }

    async fn drain(self: Arc<Self>, tenant: Tenant) {
        loop {
            let permit = pools::PATTERN_MATCHERS.acquire(tenant, 1).await;
            let batch = {
                let mut tenants = self.listeners.lock();
                let Some(listeners) = tenants.get_mut(&tenant) else { return };
                if listeners.backlog.is_empty() {
                    listeners.is_draining = false;
                    return listeners.discard_backlog();
                }
                listeners.take_batch()
            };
            let hub = Arc::clone(&self);
            let deliver = move || {
                let _permit = permit;
                Ok(hub.publish(&Recipients::of_tenant(tenant), &batch, u64::MAX))
            };
            // This fails only if the node is stopping.
            let _ = blocking(deliver).await;
        }
    }
}
