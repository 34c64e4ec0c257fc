//! Pub/sub across the cluster.
//!
//! A subscription is stored only in the [`Hub`] of the node that its client is connected to. A publisher's node
//! sends each message over a [`link`] to every other node, and adds up the receivers that they report. A
//! subscriber gets a message once, or is disconnected, unless the publisher's node fails.
//!
//! A publisher waits for all nodes before it continues, except for those that are slow. Their messages queue, and their
//! receivers are not counted.

mod hub;
mod link;
mod mailbox;
mod notifications;
mod questions;

pub use hub::{Subscriber, Topic};
pub use mailbox::{Delivery, Mailbox};

use self::hub::{Hub, Recipients};
use self::link::{Confirmation, Contents, Deliver, Link, Parcel, Shipment};
use super::Push;
use crate::access::{Caller, Tenant};
use crate::api::ClusterView;
use crate::clock::{self, cpu_health, now_ms};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{Audience, Message, Outcome, Publications, Reply, Response};
use crate::limits::{Turn, UNCHARGED_BYTES, blocking, pools};
use crate::router::script_cache;
use crate::router::{Host, Publisher};
use crate::rpc;
use foldhash::HashMap;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex as AsyncMutex;

/// A call to a node fails once the node has shown no life for this long.
const MAX_SILENCE: Duration = Duration::from_secs(1);
/// The limits of one batch, which bound the time that a node needs to match and deliver it. A larger message is a
/// batch of its own.
const MAX_BATCH_MESSAGES: usize = 128;
const MAX_BATCH_CHANNEL_BYTES: usize = 2048;
const MAX_BATCH_BYTES: usize = 5 << 20;
/// The steps of pattern matching, and the deliveries, that a batch may take on a network thread. The rest of
/// it moves to the blocking pool.
const MAX_INLINE_STEPS: u64 = 64 << 10;
/// Maximum number of senders whose last sequence number is remembered.
const MAX_SENDERS: usize = 4096;

/// The pub/sub state of a node.
pub struct PubSub {
    id: u64,
    pub(super) host: Arc<dyn Host>,
    pub(super) client: rpc::Client,
    hub: Arc<Hub>,
    /// Keyed by peer address.
    links: Mutex<HashMap<String, Arc<Link>>>,
    /// Shared by all links, so that the numbers still increase if one is replaced.
    last_sequence: AtomicU64,
    /// The sequence number of the last parcel from each sender. It is locked while a shipment is delivered,
    /// so that a later one cannot overtake it.
    received: AsyncMutex<HashMap<u64, u64>>,
    /// Held while a batch is delivered on the blocking pool.
    slow_delivery: Arc<AsyncMutex<()>>,
}

impl PubSub {
    /// Creates the pub/sub state. `id` must be unique to this process.
    pub fn new(id: u64, host: Arc<dyn Host>, client: rpc::Client) -> Arc<PubSub> {
        Arc::new(PubSub {
            id,
            host,
            client,
            hub: Arc::default(),
            links: Mutex::default(),
            last_sequence: AtomicU64::new(0),
            received: AsyncMutex::default(),
            slow_delivery: Arc::default(),
        })
    }

    /// See [`Hub::notify`].
    pub(super) fn notify(&self, messages: &[Message], selects: &dyn Fn(&Caller) -> bool) {
        self.hub.notify(messages, selects);
    }

    /// See [`Hub::disconnect_listeners`].
    pub(super) fn disconnect_listeners(&self, selects: &dyn Fn(&Caller) -> bool) {
        self.hub.disconnect_listeners(selects);
    }

    fn link(&self, address: &str) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(address) {
            return Arc::clone(link);
        }
        let link = Arc::new(Link::new(address));
        links.insert(address.to_owned(), Arc::clone(&link));
        link
    }

    /// Returns the addresses of all nodes if this node's view is newer than `version`, and otherwise none.
    fn nodes_if_newer_than(&self, version: (u64, u64)) -> Vec<String> {
        let view = self.host.newest_view();
        if view.version() > version { nodes_of(&view).cloned().collect() } else { Vec::new() }
    }

    /// Sends `messages` to all nodes, in batches. Returns the number of receivers of each.
    async fn publish(self: &Arc<Self>, messages: Vec<Message>) -> Vec<u64> {
        let mut counts = Vec::with_capacity(messages.len());
        let mut messages = messages.into_iter().peekable();
        while let Some(first) = messages.next() {
            let mut bytes = first.size();
            let mut channel_bytes = first.channel.len();
            let mut fits = |message: &Message| {
                bytes += message.size();
                channel_bytes += message.channel.len();
                bytes <= MAX_BATCH_BYTES && channel_bytes <= MAX_BATCH_CHANNEL_BYTES
            };
            let rest = std::iter::from_fn(|| messages.next_if(&mut fits));
            let batch = std::iter::once(first).chain(rest).take(MAX_BATCH_MESSAGES);
            let batch = batch.map(|message| hub::detach(&message)).collect();
            counts.extend(self.broadcast(Contents::Messages(batch)).await);
            if messages.peek().is_some() {
                tokio::task::yield_now().await;
            }
        }
        counts
    }

    /// Hands `contents` to every node, and adds up the receivers of those that are not slow.
    async fn broadcast(self: &Arc<Self>, contents: Contents) -> Vec<u64> {
        let mut totals = self.open(&contents, Recipients::all()).await;
        let parcel = Parcel::new(contents);
        let mut served = BTreeSet::from([self.host.address().to_owned()]);
        let mut addresses: Vec<String> = nodes_of(&self.host.newest_view()).cloned().collect();
        // A node that has just joined is missing from the view, but the masters include it in their replies.
        while !addresses.is_empty() {
            let mut awaited = Vec::new();
            for address in addresses.drain(..) {
                if !served.contains(&address) {
                    awaited.extend(self.link(&address).push(self, &parcel));
                    served.insert(address);
                }
            }
            for confirmation in awaited {
                if let Ok(Ok(confirmed)) = clock::timeout_at(parcel.due, confirmation).await {
                    add_counts(&mut totals, &confirmed.counts);
                    addresses.extend(confirmed.nodes);
                }
            }
        }
        totals
    }

    /// Acts on the parcels from another node that are new.
    async fn receive(self: Arc<Self>, shipment: Shipment) -> Confirmation {
        let arrived_at_ms = now_ms();
        let nodes = self.nodes_if_newer_than(shipment.view_version);
        let mut counts = vec![Vec::new(); shipment.parcels.len()];
        // A node may send a request to itself, because it does not know all of its own addresses.
        if shipment.sender != self.id {
            let mut received = self.received.lock().await;
            if received.len() >= MAX_SENDERS {
                received.retain(|sender, _| *sender == shipment.sender);
            }
            if let Some(age_ms) = shipment.gap_age_ms {
                self.hub.disconnect(Recipients::of_the_past(arrived_at_ms, age_ms));
            }
            let mut turn = Turn::start();
            let last_sequence = received.entry(shipment.sender).or_default();
            for (parcel, counts) in shipment.parcels.iter().zip(&mut counts) {
                if parcel.sequence > *last_sequence {
                    *last_sequence = parcel.sequence;
                    let recipients = Recipients::of_the_past(arrived_at_ms, parcel.age_ms);
                    *counts = self.open(&parcel.contents, recipients).await;
                }
                turn.yield_if_over().await;
            }
        }
        Confirmation { counts, nodes, cpu: cpu_health() }
    }

    /// Acts on `contents` on this node. Returns the number of receivers of each message.
    async fn open(&self, contents: &Contents, recipients: Recipients) -> Vec<u64> {
        match contents {
            Contents::Messages(messages) => self.deliver(messages, recipients).await,
            Contents::FlushScripts(tenant) => {
                script_cache::flush(*tenant);
                Vec::new()
            }
        }
    }

    /// Sends the messages of committed transactions, and fills in the receiver counts in their replies.
    async fn publish_committed(self: Arc<Self>, response: &mut Response) {
        let Publications { messages, replies, .. } = std::mem::take(&mut response.publications);
        let channels: Vec<_> =
            messages.iter().map(|message| (message.channel.clone(), message.is_sharded)).collect();
        // The messages are due even if the caller stops waiting.
        let counts = tokio::spawn(async move { self.publish(messages).await }).await.unwrap_or_default();
        let counts: HashMap<(Blob, bool), u64> = channels.into_iter().zip(counts).collect();
        for (transaction, command, channel) in replies {
            if let Some(Ok(Outcome::Executed(replies))) = response.results.get_mut(transaction)
                && let Some(Reply::Integer(receivers)) = replies.get_mut(command)
            {
                *receivers = counts.get(&channel).map_or(0, |count| *count as i64);
            }
        }
    }

    async fn deliver(&self, messages: &[Message], recipients: Recipients) -> Vec<u64> {
        let mut counts = self.hub.publish(&recipients, messages, MAX_INLINE_STEPS);
        if counts.len() < messages.len() {
            let turn = Arc::clone(&self.slow_delivery).lock_owned().await;
            let hub = Arc::clone(&self.hub);
            let rest = messages[counts.len()..].to_vec();
            let deliver = move || {
                let _turn = turn;
                // The limits on patterns and batches bound the work, and a lower limit would drop messages.
                Ok(hub.publish(&recipients, &rest, u64::MAX))
            };
            // This fails only if the node is stopping.
            counts.extend(blocking(deliver).await.unwrap_or_default());
            counts.resize(messages.len(), 0);
        }
        counts
    }
}

impl Publisher for PubSub {
    fn publish_response(self: Arc<Self>, response: &mut Response) -> BoxFuture<'_, ()> {
        Box::pin(self.publish_committed(response))
    }
}

impl Audience for std::sync::Weak<Push> {
    /// The subscribers on other nodes are not known, so there may always be one.
    fn estimate(&self, message: &Message) -> u64 {
        let Some(push) = self.upgrade() else { return 1 };
        let has_others = nodes_of(&push.host.newest_view()).any(|address| address != push.host.address());
        push.pubsub.hub.count_receivers(message, MAX_INLINE_STEPS).max(has_others.into())
    }

    fn publish(&self, messages: Vec<Message>) {
        let Some(push) = self.upgrade() else { return };
        let pubsub = Arc::clone(&push.pubsub);
        push.client.spawn(async move { pubsub.publish(messages).await });
    }
}

impl Push {
    /// Creates a subscriber without subscriptions.
    pub fn subscriber(&self, caller: Caller) -> Subscriber {
        Subscriber::new(Arc::clone(&self.pubsub.hub), caller)
    }

    /// Returns whether published messages are still on their way to a node that shows life.
    pub fn is_delivering_messages(&self) -> bool {
        self.pubsub.links.lock().values().any(|link| link.is_delivering())
    }

    /// Returns how many channels, patterns and shard channels have a subscriber on this node. A database's token gets
    /// those of its database.
    pub fn count_local_topics(&self, viewer: &Caller) -> [usize; 3] {
        self.pubsub.hub.count_topics(viewer)
    }

    /// Returns how many clients of this node have subscriptions. A database's token gets its tenant's.
    pub fn count_subscribed_clients(&self, viewer: &Caller) -> usize {
        self.pubsub.hub.count_clients(viewer)
    }

    /// Returns whether a client of this node has sent `MONITOR`.
    pub fn has_monitors(&self) -> bool {
        self.pubsub.hub.has_monitors.load(Ordering::SeqCst)
    }

    /// Sends `line` to those of these clients that `may_read` it.
    pub fn feed_monitors(&self, line: String, may_read: impl Fn(&Caller) -> bool) {
        self.pubsub.hub.feed_monitors(line.into_bytes().into_boxed_slice().into(), may_read);
    }

    /// Publishes `messages` in order, and returns the number of receivers per message. A message that fails with
    /// `Forbidden`, `RequestTooLarge` or `Overloaded` is not sent.
    pub async fn publish(&self, caller: &Caller, messages: Vec<Message>) -> Vec<Result<u64>> {
        if let Err(error) = self.router.check_routes() {
            return vec![Err(error); messages.len()];
        }
        // Reserve memory for one copy of the messages per peer connection.
        let sizes = || messages.iter().map(Message::size);
        let bytes = sizes().sum::<usize>().min(MAX_BATCH_BYTES);
        let mut reservation = None;
        if bytes > UNCHARGED_BYTES {
            let reservation = reservation.insert(pools::REQUESTS.empty(caller.tenant()));
            // A larger message is paid for by its request, which may be overdrawn.
            if sizes().all(|size| size <= MAX_BATCH_BYTES)
                && let Err(error) = reservation.grow(bytes)
            {
                return vec![Err(error); messages.len()];
            }
            let bytes = sizes().fold(bytes, usize::max);
            reservation.set_unchecked(bytes * nodes_of(&self.host.view()).count().saturating_sub(1).max(1));
        }
        let checks: Vec<Result<()>> = messages.iter().map(|message| message.check(caller)).collect();
        let allowed = messages.into_iter().zip(&checks).filter(|(_, check)| check.is_ok());
        let mut counts = self
            .pubsub
            .publish(allowed.map(|(message, _)| message.among(caller)).collect())
            .await
            .into_iter();
        checks.into_iter().map(|check| check.map(|()| counts.next().unwrap_or(0))).collect()
    }

    /// Removes the tenant's scripts from all nodes.
    pub async fn flush_scripts(&self, tenant: Tenant) {
        self.pubsub.broadcast(Contents::FlushScripts(tenant)).await;
    }

    pub async fn serve_shipment(&self, request: rpc::RpcRequest) -> Result<rpc::RpcReply> {
        // A parcel that counts as received must be delivered, even if the call is cancelled.
        let receiving = tokio::spawn(Arc::clone(&self.pubsub).receive(request.decode::<Deliver>()?));
        let failed = |error| Error::new(ErrorCode::Internal, "cannot deliver messages").cause(error);
        Ok(rpc::RpcReply::new::<Deliver>(&receiving.await.map_err(failed)?))
    }
}

fn add_counts(totals: &mut [u64], counts: &[u64]) {
    for (total, count) in totals.iter_mut().zip(counts) {
        *total += count;
    }
}

/// Returns the addresses of all masters and workers.
fn nodes_of(view: &ClusterView) -> impl Iterator<Item = &String> {
    let workers = view.groups.iter().flat_map(|group| &group.members);
    view.masters.iter().chain(workers.map(|member| &member.address))
}
