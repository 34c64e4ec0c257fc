//! The ordered stream of messages from this node to another one.
//!
//! A *parcel* stays in the link's queue until the peer has confirmed it, and is sent again after a failure. The peer
//! recognizes a repetition by its sequence number. If the queue outgrows its limit, it is dropped, and the
//! peer is told of the *gap*, so that it can disconnect its subscribers.

use super::hub::MAX_BACKLOG_BYTES;
use super::lookout::Standing;
use super::{MAX_BATCH_BYTES, MAX_SILENCE, PubSub};
use crate::access::Tenant;
use crate::backoff::Backoff;
use crate::clock::{Instant, cpu_health, now_ms};
use crate::kv::Message;
use crate::router::DEFAULT_TIMEOUT;
use crate::rpc::{Channel, Endpoint, Method};
use crate::system::{CpuHealth, scale_to_memory};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a publisher waits for a node, apart from the time to copy large messages.
const MAX_WAIT: Duration = Duration::from_millis(700);
const COPIED_BYTES_PER_MS: usize = 50_000;
/// For how long publishers do not wait for a node that has said that it is short of CPU time.
const STARVED_PERIOD: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// The memory that a queued parcel takes besides its messages.
const PARCEL_OVERHEAD: usize = 256;

/// Hands parcels to another node. A call without any is a probe.
pub(super) struct Deliver;

impl Endpoint for Deliver {
    const METHOD: Method = Method::Deliver;
    const CHANNEL: Channel = Channel::PubSub;
    type Request = Shipment;
    type Response = Confirmation;
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Shipment {
    /// Identifies the sending process.
    pub sender: u64,
    pub view_version: (u64, u64),
    /// Set if parcels have been dropped, to the milliseconds since then.
    pub gap_age_ms: Option<u64>,
    pub parcels: Vec<ShippedParcel>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ShippedParcel {
    pub sequence: u64,
    /// The milliseconds since it was published.
    pub age_ms: u64,
    pub contents: Arc<Contents>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Contents {
    Messages(Vec<Message>),
    FlushScripts(Tenant),
    /// The new standing of the sender. This and the later variants need cluster version 22.
    Standing(Standing),
    /// Messages have been lost before they were sent.
    Gap,
    /// The notification settings in this version of the topology have not reached the nodes with these addresses.
    MissedSettings((u64, u64), Vec<String>),
}

impl Contents {
    pub(super) fn standing(&self) -> Option<Standing> {
        if let Contents::Standing(standing) = self { Some(*standing) } else { None }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Confirmation {
    /// For each parcel, the number of receivers of each message. It is empty for a repetition.
    pub counts: Vec<Vec<u64>>,
    /// The addresses of all nodes, if the sender's view is out of date.
    pub nodes: Vec<String>,
    pub cpu: CpuHealth,
}

/// What a publisher learns of a [`Confirmation`].
pub(super) struct Confirmed {
    pub counts: Vec<u64>,
    pub nodes: Vec<String>,
}

/// What all links share of something that has been published.
#[derive(Clone)]
pub(super) struct Parcel {
    pub contents: Arc<Contents>,
    bytes: usize,
    published_at_ms: u64,
    /// A node that has not confirmed it by then is slow.
    pub due: Instant,
}

impl Parcel {
    pub(super) fn new(contents: Contents) -> Parcel {
        let mut bytes = PARCEL_OVERHEAD;
        if let Contents::Messages(messages) = &contents {
            bytes += messages.iter().map(Message::size).sum::<usize>();
        }
        let due = Instant::now() + MAX_WAIT + Duration::from_millis((bytes / COPIED_BYTES_PER_MS) as u64);
        Parcel { contents: Arc::new(contents), bytes, published_at_ms: now_ms(), due }
    }
}

struct Queued {
    sequence: u64,
    parcel: Parcel,
    publisher: Option<oneshot::Sender<Confirmed>>,
}

pub(super) struct Link {
    address: String,
    state: Mutex<LinkState>,
}

#[derive(Default)]
struct LinkState {
    /// The parcels of the call in flight, and those after them.
    in_flight: Vec<Queued>,
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    /// When parcels were last dropped, until the peer has confirmed that.
    gap_at_ms: Option<u64>,
    /// Whether a task is running [`Link::send_all`].
    has_task: bool,
    /// Set from a failed call until the peer answers another.
    is_silent: bool,
    starved_until: Option<Instant>,
}

impl LinkState {
    fn is_slow(&self) -> bool {
        let now = Instant::now();
        let oldest = self.in_flight.first().or(self.queue.front());
        self.is_silent
            || self.starved_until.is_some_and(|until| now < until)
            || oldest.is_some_and(|queued| queued.parcel.due <= now)
    }

    /// Moves parcels from the queue to the call in flight.
    fn load(&mut self) {
        let mut bytes = 0;
        while let Some(queued) =
            self.queue.pop_front_if(|next| bytes == 0 || bytes + next.parcel.bytes <= MAX_BATCH_BYTES)
        {
            bytes += queued.parcel.bytes;
            self.in_flight.push(queued);
        }
        self.queued_bytes -= bytes;
    }

    fn confirm(&mut self, confirmation: Confirmation) {
        self.is_silent = false;
        let is_starved = confirmation.cpu.is_starved_beside(&cpu_health());
        self.starved_until = is_starved.then(|| Instant::now() + STARVED_PERIOD);
        for (queued, counts) in std::mem::take(&mut self.in_flight).into_iter().zip(confirmation.counts) {
            if let Some(publisher) = queued.publisher {
                // It may have stopped waiting.
                let _ = publisher.send(Confirmed { counts, nodes: confirmation.nodes.clone() });
            }
        }
    }

    /// Puts the parcels in flight back, and lets their publishers continue.
    fn fail(&mut self) {
        self.is_silent = true;
        for queued in self.in_flight.drain(..).rev() {
            self.queued_bytes += queued.parcel.bytes;
            self.queue.push_front(queued);
        }
        for queued in self.queue.iter_mut().take_while(|queued| queued.publisher.is_some()) {
            queued.publisher = None;
        }
    }
}

impl Link {
    pub(super) fn new(address: &str) -> Link {
        Link { address: address.to_owned(), state: Mutex::default() }
    }

    /// Queues `parcel`, whose `sequence` must exceed the earlier ones. Returns a channel for its
    /// confirmation, unless the peer is slow and must not be waited for.
    pub(super) fn push(
        self: &Arc<Self>,
        pubsub: &Arc<PubSub>,
        sequence: u64,
        parcel: &Parcel,
    ) -> Option<oneshot::Receiver<Confirmed>> {
        let mut state = self.state.lock();
        let (publisher, confirmed) = (!state.is_slow()).then(oneshot::channel).unzip();
        // Publishers that wait pay for their own messages.
        if publisher.is_none() && state.queued_bytes >= scale_to_memory(MAX_BACKLOG_BYTES) {
            state.queue = VecDeque::new();
            state.queued_bytes = 0;
            state.gap_at_ms = Some(now_ms());
        }
        state.queued_bytes += parcel.bytes;
        state.queue.push_back(Queued { sequence, parcel: parcel.clone(), publisher });
        self.start_task(pubsub, &mut state);
        confirmed
    }

    /// Returns whether the peer has shown no life since a call to it failed.
    pub(super) fn is_silent(&self) -> bool {
        self.state.lock().is_silent
    }

    /// Returns whether parcels are on their way to a peer that shows life.
    pub(super) fn is_delivering(&self) -> bool {
        let state = self.state.lock();
        state.has_task && !state.is_silent
    }

    /// Records that another call to the peer has failed. It is probed until it answers.
    pub(super) fn record_silence(self: &Arc<Self>, pubsub: &Arc<PubSub>) {
        let mut state = self.state.lock();
        state.is_silent = true;
        self.start_task(pubsub, &mut state);
    }

    fn start_task(self: &Arc<Self>, pubsub: &Arc<PubSub>, state: &mut LinkState) {
        if !std::mem::replace(&mut state.has_task, true) {
            pubsub.client.spawn(Arc::clone(self).send_all(Arc::clone(pubsub)));
        }
    }

    /// Calls the peer until it has confirmed everything, or has left the cluster.
    async fn send_all(self: Arc<Self>, pubsub: Arc<PubSub>) {
        let mut backoff = Backoff::up_to(MAX_BACKOFF);
        while let Some((shipment, gap_at_ms)) = self.next_shipment(&pubsub) {
            let deadline = Instant::now() + DEFAULT_TIMEOUT;
            let call =
                pubsub.client.call_while_alive::<Deliver>(&self.address, &shipment, deadline, MAX_SILENCE);
            match call.await {
                Ok(confirmation) => {
                    let last = shipment.parcels.last().map_or(0, |parcel| parcel.sequence);
                    pubsub.witnessed.send_modify(|witnessed| *witnessed = last.max(*witnessed));
                    let mut state = self.state.lock();
                    state.gap_at_ms.take_if(|latest| Some(*latest) == gap_at_ms);
                    state.confirm(confirmation);
                    backoff = Backoff::up_to(MAX_BACKOFF);
                }
                Err(_) => {
                    self.state.lock().fail();
                    if !pubsub.other_nodes().contains(&self.address) {
                        pubsub.links.lock().remove(&self.address);
                        return;
                    }
                    tokio::time::sleep(backoff.next().unwrap_or_default()).await;
                }
            }
        }
    }

    /// Returns the next call and the gap that it reports, or ends the task.
    fn next_shipment(&self, pubsub: &PubSub) -> Option<(Shipment, Option<u64>)> {
        let view_version = pubsub.host.newest_view().version();
        let mut state = self.state.lock();
        // Encoding megabytes for a node that is down would be wasted.
        if !state.is_silent {
            state.load();
            if state.in_flight.is_empty() && state.gap_at_ms.is_none() {
                state.has_task = false;
                return None;
            }
        }
        let now = now_ms();
        let ship = |queued: &Queued| ShippedParcel {
            sequence: queued.sequence,
            age_ms: now - queued.parcel.published_at_ms,
            contents: Arc::clone(&queued.parcel.contents),
        };
        let parcels = state.in_flight.iter().map(ship).collect();
        let gap_age_ms = state.gap_at_ms.map(|at| now - at);
        Some((Shipment { sender: pubsub.id, view_version, gap_age_ms, parcels }, state.gap_at_ms))
    }
}
