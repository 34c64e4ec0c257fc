//! The invalidation messages that are waiting to be sent on a connection.

use crate::access::Tenant;
use crate::encoding::codec::Blob;
use crate::limits::{Reservation, pools};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// A larger backlog is replaced with a flush.
const MAX_BACKLOG_BYTES: usize = 1 << 20;

/// A message for a client that caches values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Invalidation {
    /// These keys, in their stored form, have changed. Clients with the same prefix share the list.
    Keys(Arc<KeyList>),
    /// Any key may have changed.
    Everything,
    /// The connection with this ID, which was to receive the client's invalidations, has closed.
    BrokenRedirect(i64),
}

/// Some keys, and their size, which is computed once for all clients.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyList {
    pub keys: Vec<Blob>,
    bytes: usize,
}

impl KeyList {
    pub(super) fn new(keys: Vec<Blob>) -> Arc<KeyList> {
        let bytes = keys.iter().map(|key| size_of::<Blob>() + key.len()).sum();
        Arc::new(KeyList { keys, bytes })
    }
}

/// The queue of one connection. Senders never wait for it.
#[derive(Default)]
pub struct Inbox {
    queue: Mutex<Queue>,
    /// Saves connections that never get a message from taking the lock.
    is_pending: AtomicBool,
    changed: Notify,
}

#[derive(Default)]
struct Queue {
    messages: Vec<Invalidation>,
    memory: Option<Reservation>,
    is_closed: bool,
}

impl Inbox {
    /// Returns whether there are messages.
    pub fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    /// Waits until there are messages. Cancel safe.
    pub async fn ready(&self) {
        while !self.is_pending() {
            self.changed.notified().await;
        }
    }

    /// Removes all messages. They are paid for until the reservation is dropped.
    pub fn take(&self) -> (Vec<Invalidation>, Option<Reservation>) {
        let mut queue = self.queue.lock();
        self.is_pending.store(false, Ordering::Release);
        (std::mem::take(&mut queue.messages), queue.memory.take())
    }

    /// Rejects further messages.
    pub fn close(&self) {
        *self.queue.lock() = Queue { is_closed: true, ..Queue::default() };
    }

    /// Returns `false` if the inbox is closed.
    pub(super) fn push(&self, tenant: Tenant, message: Invalidation) -> bool {
        let Queue { messages, memory, is_closed } = &mut *self.queue.lock();
        if *is_closed {
            return false;
        }
        let key_bytes = if let Invalidation::Keys(list) = &message { list.bytes } else { 0 };
        let bytes = 2 * size_of::<Invalidation>() + key_bytes;
        let reserved = memory.get_or_insert_with(|| pools::BACKLOGS.empty(tenant));
        if reserved.amount() + bytes > MAX_BACKLOG_BYTES || reserved.grow(bytes).is_err() {
            let is_broken = matches!(message, Invalidation::BrokenRedirect(_));
            *messages = vec![if is_broken { message } else { Invalidation::Everything }];
            *memory = None;
        } else if key_bytes > 0 || messages.last() != Some(&message) {
            messages.push(message);
        }
        self.is_pending.store(true, Ordering::Release);
        self.changed.notify_one();
        true
    }
}
