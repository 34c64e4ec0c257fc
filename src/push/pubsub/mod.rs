//! Pub/sub across the cluster.
//!
//! A subscription is stored only in the [`Hub`] of the node that its client is connected to. A publisher's node
//! sends each message over a [`link`] to every other node, and adds up the receivers that they report. A
//! subscriber gets a message once, or is disconnected. The [`lookout`] sees to that if the publisher's node fails.
//!
//! A publisher waits for all nodes before it continues, except for those that are slow. Their messages queue, and their
//! receivers are not counted.

mod hub;
mod link;
pub mod lookout;
mod mailbox;
mod notifications;
mod patrol;
mod questions;

pub use hub::{Subscriber, Topic};
pub use mailbox::{Delivery, Mailbox};

use self::hub::{Hub, Recipients};
use self::link::{Confirmation, Confirmed, Contents, Deliver, Link, Parcel, Shipment};
use self::lookout::{Mark, Marks, Standing};
use self::patrol::Patrol;
use super::Push;
use crate::access::{Caller, Tenant};
use crate::api::ClusterView;
use crate::clock::{self, Instant, cpu_health, now_ms};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{Audience, Message, Outcome, Reply, Response};
use crate::limits::{Turn, UNCHARGED_BYTES, blocking, pools};
use crate::replica::Leader;
use crate::router::{Host, NO_QUORUM_HINT, Publisher, script_cache};
use crate::rpc;
use crate::version::MESSAGE_WITNESSES;
use foldhash::HashMap;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, oneshot, watch};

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
/// How long a publisher waits for any other node.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(4);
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
    /// The nodes with subscribers that the view does not have, and when each last asked this one.
    guests: Mutex<HashMap<String, Instant>>,
    /// The last parcel of this process. It is locked while a parcel is queued, so that all links have one order.
    sent: Mutex<Mark>,
    /// The highest sequence number that another node has confirmed.
    witnessed: watch::Sender<u64>,
    /// The sequence number of the parcel which has announced that this process is open-ended.
    open_end: OnceLock<u64>,
    /// Set by the farewell. The node can still win an election, but then commits no transaction that
    /// publishes, and acknowledges no message without a witness.
    has_finished: AtomicBool,
    /// The last parcel from each sender. It is locked while a shipment is delivered, so that a later one cannot
    /// overtake it.
    received: AsyncMutex<Marks>,
    patrol: watch::Sender<Patrol>,
    started: Instant,
    started_at_ms: u64,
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
            guests: Mutex::default(),
            sent: Mutex::default(),
            witnessed: watch::Sender::new(0),
            open_end: OnceLock::new(),
            has_finished: AtomicBool::new(false),
            patrol: watch::Sender::new(Patrol::Stopped),
            started: Instant::now(),
            started_at_ms: now_ms(),
            received: AsyncMutex::default(),
            slow_delivery: Arc::default(),
        })
    }

    /// See [`Hub::notify`].
    pub(super) fn notify(&self, messages: &[Message], selects: &dyn Fn(&Caller) -> bool) {
        self.hub.notify(messages, selects);
    }

    /// See [`Hub::disconnect_listeners`].
    pub(super) fn disconnect_listeners(&self, selects: &dyn Fn(&Caller, Option<u8>) -> bool) {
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

    /// Returns whether all nodes follow the rules of the [`lookout`].
    fn has_witnesses(&self) -> bool {
        self.host.view().cluster_version >= MESSAGE_WITNESSES
    }

    fn leads(&self) -> bool {
        self.host
            .replica()
            .is_some_and(|replica| replica.is_ok_and(|replica| replica.leader() == Leader::Local))
    }

    /// Returns whether this node serves although all others may be down, and so cannot wait for a witness.
    fn acts_alone(&self) -> bool {
        let mandate = self.host.replica().and_then(|replica| replica.ok()?.mandate());
        let leads_alone = mandate.is_some_and(|mandate| mandate.followers.is_empty());
        leads_alone && !self.has_finished.load(Ordering::SeqCst) || self.other_nodes().is_empty()
    }

    /// Returns whether this node could begin to act alone while it is cut off, as one of a pair can.
    fn may_act_alone(&self) -> bool {
        let voters = self.host.replica().and_then(|replica| Some(replica.ok()?.stats().voters.len()));
        matches!(voters, Some(1 | 2)) || self.acts_alone()
    }

    fn lacks_witness(&self, sequence: u64) -> bool {
        *self.witnessed.borrow() < sequence && self.has_witnesses() && !self.acts_alone()
    }

    /// Waits until the parcels up to `sequence` may be acknowledged.
    async fn await_witness(&self, sequence: u64) -> Result<()> {
        if !self.lacks_witness(sequence) {
            return Ok(());
        }
        let mut witnessed = self.witnessed.subscribe();
        let confirmed =
            clock::timeout(WITNESS_TIMEOUT, witnessed.wait_for(|witnessed| *witnessed >= sequence));
        confirmed.await.map(drop).map_err(|_| {
            Error::new(ErrorCode::UnknownOutcome, "no other node has confirmed the message")
                .hint(NO_QUORUM_HINT)
        })
    }

    /// Queues `parcel` for the nodes at `addresses`. Returns its sequence number, and the confirmations to wait for.
    fn post<'a>(
        self: &Arc<Self>,
        parcel: &Parcel,
        addresses: impl IntoIterator<Item = &'a String>,
    ) -> (u64, Vec<oneshot::Receiver<Confirmed>>) {
        let mut sent = self.sent.lock();
        let sequence = sent.sequence + 1;
        sent.advance(sequence, parcel.contents.standing());
        let links = addresses.into_iter().map(|address| self.link(address));
        (sequence, links.filter_map(|link| link.push(self, sequence, parcel)).collect())
    }

    /// Queues `contents` for all other nodes, and returns its sequence number.
    fn post_to_all(self: &Arc<Self>, contents: Contents) -> u64 {
        self.post(&Parcel::new(contents), &self.other_nodes()).0
    }

    /// Disconnects the subscribers of all nodes.
    fn report_gap(self: &Arc<Self>) {
        self.hub.disconnect(Recipients::all());
        if self.has_witnesses() {
            self.post_to_all(Contents::Gap);
        }
    }

    /// Sends `messages` to all nodes, in batches. Returns the number of receivers of each, and the sequence number of
    /// the last batch.
    async fn publish(self: &Arc<Self>, messages: Vec<Message>) -> (Vec<u64>, u64) {
        let mut last_sequence = 0;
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
            let (receivers, sequence) = self.broadcast(Contents::Messages(batch)).await;
            counts.extend(receivers);
            last_sequence = sequence;
            if messages.peek().is_some() {
                tokio::task::yield_now().await;
            }
        }
        (counts, last_sequence)
    }

    /// Hands `contents` to every node. Returns the receivers on those that are not slow, and its sequence number.
    async fn broadcast(self: &Arc<Self>, contents: Contents) -> (Vec<u64>, u64) {
        let mut totals = self.open(&contents, Recipients::all()).await;
        let parcel = Parcel::new(contents);
        let mut served = self.other_nodes();
        let (sequence, mut awaited) = self.post(&parcel, &served);
        while let Some(confirmation) = awaited.pop() {
            let Ok(Ok(mut confirmed)) = clock::timeout_at(parcel.due, confirmation).await else { continue };
            add_counts(&mut totals, &confirmed.counts);
            // A node that has just joined is missing from the view, but the masters include it in their replies.
            confirmed
                .nodes
                .retain(|address| address != self.host.address() && served.insert(address.clone()));
            if !confirmed.nodes.is_empty() {
                awaited.extend(self.post(&parcel, &confirmed.nodes).1);
            }
        }
        (totals, sequence)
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
            let mark = received.entry(shipment.sender).or_default();
            for (parcel, counts) in shipment.parcels.iter().zip(&mut counts) {
                if parcel.sequence > mark.sequence {
                    mark.advance(parcel.sequence, parcel.contents.standing());
                    let recipients = Recipients::of_the_past(arrived_at_ms, parcel.age_ms);
                    *counts = self.open(&parcel.contents, recipients).await;
                }
                turn.yield_if_over().await;
            }
        }
        Confirmation { counts, nodes, cpu: cpu_health() }
    }

    /// Acts on `contents` on this node. Returns the number of receivers of each message.
    async fn open(self: &Arc<Self>, contents: &Contents, recipients: Recipients) -> Vec<u64> {
        match contents {
            Contents::Messages(messages) => return self.deliver(messages, recipients).await,
            Contents::FlushScripts(tenant) => script_cache::flush(*tenant),
            Contents::Gap => self.hub.disconnect(recipients),
            // A process that has started since then has had the settings from the beginning.
            Contents::MissedSettings(version, late)
                if late.iter().any(|node| node == self.host.address())
                    && recipients.latest_ms >= self.started_at_ms =>
            {
                self.client.spawn(Arc::clone(self).adopt_settings_late(*version));
            }
            Contents::MissedSettings(..) | Contents::Standing(_) => {}
        }
        Vec::new()
    }

    /// Sends the messages of committed transactions, and fills in the receiver counts in their replies.
    async fn publish_committed(self: Arc<Self>, response: &mut Response) {
        let messages = std::mem::take(&mut response.publications.messages);
        let replies = std::mem::take(&mut response.publications.replies);
        let channels: Vec<_> =
            messages.iter().map(|message| (message.channel.clone(), message.is_sharded)).collect();
        // The messages are due even if the caller stops waiting.
        let counts = tokio::spawn(async move { self.publish(messages).await.0 }).await.unwrap_or_default();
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

    fn is_ready(&self) -> bool {
        let Some(push) = self.upgrade().filter(|push| push.pubsub.has_witnesses()) else { return true };
        let pubsub = &push.pubsub;
        if pubsub.has_finished.load(Ordering::SeqCst) {
            return false;
        }
        let announced =
            pubsub.open_end.get_or_init(|| pubsub.post_to_all(Contents::Standing(Standing::OpenEnded)));
        !pubsub.lacks_witness(*announced)
    }

    fn report_loss(&self) {
        if let Some(push) = self.upgrade() {
            log::info!(
                "disconnecting all subscribers, because a transaction that publishes may have committed"
            );
            push.pubsub.report_gap();
        }
    }
}

impl Push {
    /// Creates a subscriber without subscriptions.
    pub fn subscriber(&self, caller: Caller) -> Subscriber {
        Subscriber::new(Arc::clone(&self.pubsub.hub), caller)
    }

    /// Tells the other nodes that this one, which is shutting down, owes their subscribers nothing. It does nothing
    /// while this node may still commit a transaction.
    pub fn say_farewell(&self) {
        self.pubsub.has_finished.store(true, Ordering::SeqCst);
        if self.pubsub.has_witnesses() && !self.pubsub.leads() && self.router.stats().submitting == 0 {
            self.pubsub.post_to_all(Contents::Standing(Standing::Finished));
        } else {
            self.pubsub.has_finished.store(false, Ordering::SeqCst);
        }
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
    /// `Forbidden`, `RequestTooLarge` or `Overloaded` is not sent. All get `UnknownOutcome` if they find no witness.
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
        let (counts, sequence) =
            self.pubsub.publish(allowed.map(|(message, _)| message.among(caller)).collect()).await;
        let witnessed = self.pubsub.await_witness(sequence).await;
        let mut counts = counts.into_iter();
        checks
            .into_iter()
            .map(|check| check.and(witnessed.clone()).map(|()| counts.next().unwrap_or(0)))
            .collect()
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
