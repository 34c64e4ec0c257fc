//! The queue of messages waiting to be sent to a subscriber.

use crate::access::Caller;
use crate::clock::now_ms;
use crate::encoding::codec::Blob;
use crate::kv::Message;
use crate::limits::Reservation;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::Notify;

/// The maximum capacity, in messages, that an empty queue retains.
const IDLE_CAPACITY: usize = 16;

/// A message for one subscription.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The pattern that matched, or `None` for a subscription to the channel.
    pub pattern: Option<Blob>,
    pub message: Message,
}

/// A delivery that the mailboxes of one tenant share. It is charged to that tenant until the last one drops it.
pub(super) struct SharedDelivery {
    delivery: Delivery,
    /// The size of the delivery itself.
    bytes: usize,
    _memory: Reservation,
}

impl SharedDelivery {
    /// Returns the memory that `message` needs in `mailboxes` mailboxes, including their spare capacity.
    pub(super) fn cost(message: &Message, mailboxes: usize) -> usize {
        size_of::<SharedDelivery>() + message.size() + mailboxes * 2 * size_of::<Arc<SharedDelivery>>()
    }

    pub(super) fn new(delivery: Delivery, memory: Reservation) -> Arc<SharedDelivery> {
        Arc::new(SharedDelivery {
            bytes: SharedDelivery::cost(&delivery.message, 0),
            delivery,
            _memory: memory,
        })
    }
}

/// The queue of one subscriber. Publishers never wait for it: it is closed if it grows too large.
pub struct Mailbox {
    queue: Mutex<Queue>,
    changed: Notify,
    pub(super) caller: Caller,
    pub(super) created_at_ms: u64,
}

#[derive(Default)]
struct Queue {
    deliveries: VecDeque<Arc<SharedDelivery>>,
    bytes: usize,
    is_closed: bool,
}

impl Mailbox {
    pub(super) fn new(caller: Caller) -> Mailbox {
        Mailbox { queue: Mutex::default(), changed: Notify::new(), caller, created_at_ms: now_ms() }
    }

    /// Returns the oldest delivery. It counts as backlog until [`Mailbox::acknowledge`] removes it.
    pub fn peek(&self) -> Option<Delivery> {
        self.queue.lock().deliveries.front().map(|shared| shared.delivery.clone())
    }

    /// Removes the oldest delivery.
    pub fn acknowledge(&self) {
        let mut queue = self.queue.lock();
        if let Some(shared) = queue.deliveries.pop_front() {
            queue.bytes -= shared.bytes;
        }
        if queue.deliveries.is_empty() {
            queue.deliveries.shrink_to(IDLE_CAPACITY);
        }
    }

    /// Returns the number of queued deliveries.
    pub fn pending(&self) -> usize {
        self.queue.lock().deliveries.len()
    }

    /// Returns whether messages were dropped, because the subscriber or its node was too slow. If so, the
    /// subscriber must be disconnected.
    pub fn is_closed(&self) -> bool {
        self.queue.lock().is_closed
    }

    /// Waits until there is a delivery or the mailbox is closed. Cancel safe.
    pub async fn ready(&self) {
        while self.pending() == 0 && !self.is_closed() {
            self.changed.notified().await;
        }
    }

    /// Waits until the mailbox is closed. Cancel safe.
    pub async fn closed(&self) {
        while !self.is_closed() {
            self.changed.notified().await;
        }
    }

    /// Appends a delivery, or closes the mailbox if it already holds `max_bytes` besides the delivery that is
    /// being sent. Returns whether it was appended.
    pub(super) fn push(&self, shared: &Arc<SharedDelivery>, max_bytes: usize) -> bool {
        let mut queue = self.queue.lock();
        let in_transit = queue.deliveries.front().map_or(0, |shared| shared.bytes);
        if queue.is_closed || queue.bytes - in_transit >= max_bytes {
            drop(queue);
            self.close();
            return false;
        }
        queue.bytes += shared.bytes;
        queue.deliveries.push_back(Arc::clone(shared));
        if queue.deliveries.len() == 1 {
            self.changed.notify_one();
        }
        true
    }

    /// Returns the total size of the queued deliveries in bytes.
    pub(super) fn backlog(&self) -> usize {
        self.queue.lock().bytes
    }

    /// Closes the mailbox, dropping the queued deliveries and rejecting any further ones.
    pub(super) fn close(&self) {
        *self.queue.lock() = Queue { is_closed: true, ..Queue::default() };
        self.changed.notify_one();
    }
}
