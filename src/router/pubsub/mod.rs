//! Pub/sub across the cluster.
//!
//! A subscription is stored only in the [`Hub`] of the node that its client is connected to. A publisher's node
//! sends each message to every other node, and adds up the receivers that they report. Delivery is at most once.
//!
//! A publisher waits for all nodes before it continues, which keeps its messages in order. The exception is a node
//! that has failed recently: every message is still sent to it, but the publisher does not wait for it or count its
//! receivers.
//!
//! The same broadcast serves the other questions that concern the clients of every node, such as which scripts they have
//! loaded.

mod hub;
mod mailbox;
mod notifications;

pub use hub::{Subscriber, Topic};
pub use mailbox::{Delivery, Mailbox};

use self::hub::{Hub, TopicQuery};
use super::Router;
use super::scripts::cache as script_cache;
use crate::access::{Caller, Tenant};
use crate::api::ClusterView;
use crate::clock::{self, Instant};
use crate::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{
    Audience, MAX_CHANNEL_LEN, Message, Outcome, Publications, Reply, Response, Script, check_channel,
};
use crate::limits::{UNCHARGED_BYTES, blocking, pools};
use crate::rpc::{self, CallError, Channel, Endpoint, Method, Observer};
use foldhash::HashMap;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// How long a publisher waits for a node.
const PEER_TIMEOUT: Duration = Duration::from_millis(700);
/// After a call to a node fails, publishers stop waiting for that node for this multiple of the call's duration.
const PENALTY_FACTOR: u32 = 20;
/// The limits of one batch, which bound the time that a node needs to match and deliver it. A larger message is a
/// batch of its own.
const MAX_BATCH_MESSAGES: usize = 128;
const MAX_BATCH_CHANNEL_BYTES: usize = 2048;
const MAX_BATCH_BYTES: usize = 5 << 20;
/// The pattern matching steps that a batch may take on a network thread. The rest of it moves to the blocking pool.
const MAX_INLINE_STEPS: u64 = 64 << 10;
/// Maximum length of a listing's filter. This is enough to escape every byte of the longest channel name.
const MAX_FILTER_LEN: usize = 2 * MAX_CHANNEL_LEN;
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of senders whose epoch is remembered.
const MAX_SENDERS: usize = 4096;

/// Runs an [`PubSubOperation`] on another node.
struct Broadcast;

impl Endpoint for Broadcast {
    const METHOD: Method = Method::PubSub;
    const CHANNEL: Channel = Channel::PubSub;
    type Request = BroadcastRequest;
    type Response = BroadcastResponse;
}

#[derive(Debug, Serialize, Deserialize)]
struct BroadcastRequest {
    /// Identifies the sending process.
    sender: u64,
    /// See [`Link::epoch`].
    epoch: u64,
    view_version: (u64, u64),
    operation: PubSubOperation,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct BroadcastResponse {
    answer: Answer,
    /// The addresses of all nodes, if the sender's view is out of date.
    nodes: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum PubSubOperation {
    Publish(Vec<Message>),
    CountSubscribers(Topic, Vec<Blob>),
    List(TopicQuery),
    /// Waits until the node has this version of the topology, and has applied its notification settings.
    AwaitSettings((u64, u64)),
    /// Counts the scripts with each of these digests.
    FindScripts(Tenant, Vec<Blob>),
    /// Returns the source of a script.
    FetchScript(Tenant, Blob),
    FlushScripts(Tenant),
}

impl PubSubOperation {
    /// Returns the time that is allowed for copying the messages.
    fn copy_time(&self) -> Duration {
        const BYTES_PER_MS: usize = 50_000;
        let PubSubOperation::Publish(messages) = self else { return Duration::ZERO };
        Duration::from_millis((messages.iter().map(Message::size).sum::<usize>() / BYTES_PER_MS) as u64)
    }
}

/// The result of an [`PubSubOperation`] on one node.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Answer {
    /// The number of subscribers for each message or channel.
    counts: Vec<u64>,
    /// The listed channels or patterns, or the source of a script.
    names: Vec<Blob>,
}

/// The state of this node's connection to a peer.
#[derive(Default)]
struct Link {
    /// Incremented on each failure. The receiver drops messages of an earlier epoch, which may arrive on an
    /// abandoned connection after newer messages.
    epoch: u64,
    /// Until this time, publishers do not wait for the peer's replies.
    suspect_until: Option<Instant>,
    penalty: Duration,
}

impl Link {
    fn record_failure(&mut self) {
        self.epoch += 1;
        self.suspect_until = Some(Instant::now() + self.penalty);
    }
}

/// The pub/sub state of a node.
pub(super) struct PubSub {
    id: u64,
    hub: Arc<Hub>,
    /// Keyed by peer address.
    links: Mutex<HashMap<String, Arc<Mutex<Link>>>>,
    /// The latest epoch of each sender that has had a failure.
    epochs: Mutex<HashMap<u64, u64>>,
    /// Held while a batch from another node is delivered, so that later ones cannot overtake it.
    arrival_order: Arc<AsyncMutex<()>>,
    /// Held while a batch is delivered on the blocking pool.
    slow_delivery: Arc<AsyncMutex<()>>,
}

impl PubSub {
    /// Creates the pub/sub state. `id` must be unique to this process.
    pub(super) fn new(id: u64) -> PubSub {
        let (links, epochs, arrival_order, slow_delivery) = Default::default();
        PubSub { id, hub: Arc::default(), links, epochs, arrival_order, slow_delivery }
    }

    /// See [`Hub::notify`].
    pub(super) fn notify(&self, messages: &[Message]) {
        self.hub.notify(messages);
    }

    /// Delivers a batch to this node's subscribers, and returns the number of receivers per message. `turn` is held
    /// until then, even if the future is dropped.
    async fn deliver(&self, messages: &[Message], turn: Option<OwnedMutexGuard<()>>) -> Result<Vec<u64>> {
        let mut counts = self.hub.publish(messages, MAX_INLINE_STEPS);
        if counts.len() < messages.len() {
            let guards = (turn, Arc::clone(&self.slow_delivery).lock_owned().await);
            let (hub, rest) = (Arc::clone(&self.hub), messages[counts.len()..].to_vec());
            let deliver = move || {
                let _guards = guards;
                // The limits on patterns and batches bound the work, and a lower limit would drop messages.
                Ok(hub.publish(&rest, u64::MAX))
            };
            counts.extend(blocking(deliver).await?);
        }
        Ok(counts)
    }

    /// Records the epoch of a request, and returns whether a later one has been seen.
    fn is_superseded(&self, request: &BroadcastRequest) -> bool {
        let mut epochs = self.epochs.lock();
        let latest = epochs.get(&request.sender).copied().unwrap_or(0);
        if request.epoch > latest {
            if epochs.len() >= MAX_SENDERS {
                epochs.clear();
            }
            epochs.insert(request.sender, request.epoch);
        }
        request.epoch < latest
    }
}

/// The subscribers on other nodes are not known, so there may always be one.
impl Audience for std::sync::Weak<Router> {
    fn estimate(&self, message: &Message) -> u64 {
        let Some(router) = self.upgrade() else { return 1 };
        let has_others = nodes_of(&router.host.newest_view()).any(|address| address != router.host.address());
        router.pubsub.hub.count_receivers(message, MAX_INLINE_STEPS).max(has_others.into())
    }
}

impl Router {
    /// Creates a subscriber without subscriptions.
    pub fn subscriber(&self, caller: Caller) -> Subscriber {
        Subscriber::new(Arc::clone(&self.pubsub.hub), caller)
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
        if let Err(error) = self.check_routes() {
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
        let mut counts = self.send_messages(allowed.map(|(message, _)| message).collect()).await.into_iter();
        checks.into_iter().map(|check| check.map(|()| counts.next().unwrap_or(0))).collect()
    }

    /// Returns the number of subscribers of each channel on all reachable nodes.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`check_channel`].
    pub async fn count_subscribers(
        &self,
        caller: &Caller,
        topic: Topic,
        channels: Vec<Blob>,
    ) -> Result<Vec<u64>> {
        channels.iter().try_for_each(|channel| check_channel(caller, channel))?;
        self.check_routes()?;
        Ok(self.broadcast_and_sum(channels.len(), PubSubOperation::CountSubscribers(topic, channels)).await)
    }

    /// Returns the channels or patterns that have a subscriber on a reachable node, start with the caller's
    /// prefix, and match `filter`.
    ///
    /// # Errors
    ///
    /// Returns `RequestTooLarge` if there are too many results, or if the filter is too long or too
    /// expensive. Returns `Overloaded` if a node is busy with other listings.
    pub async fn list_topics(
        &self,
        caller: &Caller,
        topic: Topic,
        filter: Option<Blob>,
    ) -> Result<BTreeSet<Blob>> {
        self.check_routes()?;
        if filter.as_ref().is_some_and(|filter| filter.len() > MAX_FILTER_LEN) {
            let detail = format!("the pattern exceeds {MAX_FILTER_LEN} bytes");
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use a shorter pattern"));
        }
        let listing =
            TopicQuery { topic, prefix: caller.prefix().to_vec().into(), filter, tenant: caller.tenant() };
        let mut names = BTreeSet::new();
        for answer in self.broadcast(PubSubOperation::List(listing)).await {
            names.extend(answer?.names.into_iter().filter(|name| check_channel(caller, name).is_ok()));
        }
        Ok(names)
    }

    /// Returns once the reachable nodes act on the settings in this `version` of the topology. The others follow when
    /// they next hear from a master.
    pub async fn spread_settings(&self, version: (u64, u64)) {
        self.broadcast(PubSubOperation::AwaitSettings(version)).await;
    }

    /// Returns for each digest whether a reachable node has the script.
    pub async fn find_scripts(&self, tenant: Tenant, digests: Vec<Blob>) -> Vec<bool> {
        let is_cached = |digest: &Blob| script_cache::get(tenant, digest).is_some();
        if digests.iter().all(is_cached) {
            return vec![true; digests.len()];
        }
        let valid =
            |digest: Blob| if digest.len() == script_cache::DIGEST_LEN { digest } else { Blob::default() };
        let (length, digests) = (digests.len(), digests.into_iter().map(valid).collect());
        let counts = self.broadcast_and_sum(length, PubSubOperation::FindScripts(tenant, digests)).await;
        counts.into_iter().map(|count| count > 0).collect()
    }

    /// Copies a script into this node's cache, if a reachable node has it.
    pub async fn fetch_script(&self, tenant: Tenant, digest: Blob) {
        if digest.len() == script_cache::DIGEST_LEN {
            let answers = self.broadcast(PubSubOperation::FetchScript(tenant, digest)).await;
            let mut sources = answers.into_iter().flatten().flat_map(|answer| answer.names);
            sources
                .find_map(|source| Script::new(&source).ok())
                .inspect(|script| script_cache::insert(tenant, script));
        }
    }

    /// Removes the tenant's scripts from all reachable nodes.
    pub async fn flush_scripts(&self, tenant: Tenant) {
        self.broadcast(PubSubOperation::FlushScripts(tenant)).await;
    }

    /// Gives up in time for the reply, because the sender would otherwise treat this node as suspect.
    async fn await_settings(&self, version: (u64, u64)) {
        let deadline = Instant::now() + PEER_TIMEOUT * 3 / 4;
        while self.host.view().version() < version && Instant::now() < deadline {
            self.host.request_route_refresh();
            tokio::time::sleep(SETTINGS_POLL_INTERVAL).await;
        }
        let _ = clock::timeout_at(deadline, self.await_notifier()).await;
    }

    /// Sends the messages of committed transactions, and fills in the receiver counts in their replies.
    pub(super) async fn publish_committed(&self, response: &mut Response) {
        let Publications { messages, replies } = std::mem::take(&mut response.publications);
        let channels: Vec<_> =
            messages.iter().map(|message| (message.channel.clone(), message.is_sharded)).collect();
        let counts: HashMap<(Blob, bool), u64> =
            channels.into_iter().zip(self.send_messages(messages).await).collect();
        for (transaction, command, channel) in replies {
            if let Some(Ok(Outcome::Executed(replies))) = response.results.get_mut(transaction)
                && let Some(Reply::Integer(receivers)) = replies.get_mut(command)
            {
                *receivers = counts.get(&channel).map_or(0, |count| *count as i64);
            }
        }
    }

    pub(super) async fn serve_pubsub(
        &self,
        request: rpc::RpcRequest,
        deadline: Instant,
    ) -> Result<rpc::RpcReply> {
        let (request, view) = (request.decode::<Broadcast>()?, self.host.newest_view());
        let turn = match request.operation {
            PubSubOperation::Publish(_) => Some(Arc::clone(&self.pubsub.arrival_order).lock_owned().await),
            _ => None,
        };
        let mut response = BroadcastResponse::default();
        // A node may send a request to itself, because it does not know all of its own addresses.
        if request.sender != self.pubsub.id && !self.pubsub.is_superseded(&request) {
            response.answer = self.answer(&request.operation, turn, deadline).await?;
        }
        if view.version() > request.view_version {
            response.nodes = nodes_of(&view).cloned().collect();
        }
        Ok(rpc::RpcReply::new::<Broadcast>(&response))
    }

    /// Runs `operation` on this node. `deadline` applies to listings.
    async fn answer(
        &self,
        operation: &PubSubOperation,
        turn: Option<OwnedMutexGuard<()>>,
        deadline: Instant,
    ) -> Result<Answer> {
        let (counts, names) = match operation {
            PubSubOperation::Publish(messages) => (self.pubsub.deliver(messages, turn).await?, Vec::new()),
            PubSubOperation::CountSubscribers(topic, channels) => {
                (self.pubsub.hub.count_subscribers(*topic, channels), Vec::new())
            }
            PubSubOperation::AwaitSettings(version) => {
                Box::pin(self.await_settings(*version)).await;
                Default::default()
            }
            PubSubOperation::FindScripts(tenant, digests) => (
                digests.iter().map(|digest| script_cache::get(*tenant, digest).is_some().into()).collect(),
                Vec::new(),
            ),
            PubSubOperation::FetchScript(tenant, digest) => (
                Vec::new(),
                Vec::from_iter(script_cache::get(*tenant, digest).map(|script| script.source().clone())),
            ),
            PubSubOperation::FlushScripts(tenant) => {
                script_cache::flush(*tenant);
                Default::default()
            }
            PubSubOperation::List(listing) => {
                (Vec::new(), Box::pin(self.list_local_topics(listing, deadline)).await?)
            }
        };
        Ok(Answer { counts, names })
    }

    /// Fails rather than answer late, because the sender would then treat this node as suspect.
    async fn list_local_topics(&self, listing: &TopicQuery, deadline: Instant) -> Result<Vec<Blob>> {
        let list = async {
            let permit = pools::PAGE_READS.acquire(listing.tenant, 1).await;
            let (hub, listing) = (Arc::clone(&self.pubsub.hub), listing.clone());
            blocking(move || {
                let _permit = permit;
                hub.list(&listing)
            })
            .await
        };
        let busy = |_| Error::new(ErrorCode::Overloaded, "too many listings are in progress");
        clock::timeout_at(deadline, list).await.map_err(busy)?
    }

    async fn send_messages(&self, messages: Vec<Message>) -> Vec<u64> {
        let mut counts = Vec::with_capacity(messages.len());
        let mut messages = messages.into_iter().peekable();
        while let Some(first) = messages.next() {
            let (mut bytes, mut channel_bytes) = (first.size(), first.channel.len());
            let mut fits = |message: &Message| {
                (bytes, channel_bytes) = (bytes + message.size(), channel_bytes + message.channel.len());
                bytes <= MAX_BATCH_BYTES && channel_bytes <= MAX_BATCH_CHANNEL_BYTES
            };
            let rest = std::iter::from_fn(|| messages.next_if(&mut fits));
            let batch: Vec<Message> = std::iter::once(first).chain(rest).take(MAX_BATCH_MESSAGES).collect();
            counts.extend(self.broadcast_and_sum(batch.len(), PubSubOperation::Publish(batch)).await);
            if messages.peek().is_some() {
                tokio::task::yield_now().await;
            }
        }
        counts
    }

    /// Adds up the `length` counts that each node returns for `operation`.
    async fn broadcast_and_sum(&self, length: usize, operation: PubSubOperation) -> Vec<u64> {
        let mut totals = vec![0; length];
        for answer in self.broadcast(operation).await.into_iter().flatten() {
            totals.iter_mut().zip(answer.counts).for_each(|(total, count)| *total += count);
        }
        totals
    }

    /// Runs `operation` on every node, and returns the answers of those that replied.
    async fn broadcast(&self, operation: PubSubOperation) -> Vec<Result<Answer>> {
        let view = self.host.newest_view();
        let mut answers = vec![self.answer(&operation, None, Instant::now() + PEER_TIMEOUT).await];
        let mut asked = BTreeSet::from([self.host.address().to_owned()]);
        let mut addresses: Vec<String> = nodes_of(&view).cloned().collect();
        // A node that has just joined is missing from the view, but the masters include it in their replies.
        while !addresses.is_empty() {
            addresses.retain(|address| asked.insert(address.clone()));
            let calls = addresses.iter().map(|address| self.send_to(address, view.version(), &operation));
            let responses = join_all(calls).await;
            addresses.clear();
            for response in responses.into_iter().flatten() {
                answers.push(response.map(|response| {
                    addresses.extend(response.nodes);
                    response.answer
                }));
            }
        }
        answers
    }

    /// Sends `operation` to one node. Returns `None` if the node is suspect or does not reply.
    async fn send_to(
        &self,
        address: &str,
        view_version: (u64, u64),
        operation: &PubSubOperation,
    ) -> Option<Result<BroadcastResponse>> {
        let link = Arc::clone(self.pubsub.links.lock().entry(address.to_owned()).or_default());
        let request = || {
            let (sender, epoch) = (self.pubsub.id, link.lock().epoch);
            BroadcastRequest { sender, epoch, view_version, operation: operation.clone() }
        };
        let started = Instant::now();
        let is_suspect = link.lock().suspect_until.is_some_and(|until| started < until);
        if !is_suspect {
            let deadline = started + PEER_TIMEOUT + operation.copy_time();
            let error = match self.client.call::<Broadcast>(address, &request(), deadline).await {
                Ok(response) => return Some(Ok(response)),
                Err(CallError::Remote(error)) => return Some(Err(error)),
                Err(error) => error,
            };
            let mut link = link.lock();
            link.penalty = started.elapsed().min(PEER_TIMEOUT) * PENALTY_FACTOR;
            link.record_failure();
            if matches!(error, CallError::NoReply(_)) {
                return None;
            }
        }
        if matches!(operation, PubSubOperation::Publish(_)) {
            let request = request();
            let observer: Observer = Arc::new(move |status| match status {
                Ok(()) => link.lock().suspect_until = None,
                Err(_) => link.lock().record_failure(),
            });
            self.client.notify::<Broadcast>(address, &request, Some(&observer));
        }
        None
    }
}

/// Returns the addresses of all masters and workers.
fn nodes_of(view: &ClusterView) -> impl Iterator<Item = &String> {
    let workers = view.groups.iter().flat_map(|group| &group.members);
    view.masters.iter().chain(workers.map(|member| &member.address))
}
