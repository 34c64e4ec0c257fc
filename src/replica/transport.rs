//! Messages to other members: for each a thread and a bounded queue for entries, and others for everything else, so that no heartbeat
//! waits behind megabytes on a slow link. What gathers while one envelope is on its way goes as the next one. A member that is slow or dead costs its own queue and nothing else; whatever is dropped is
//! reported as unreachable, so that Raft sends it again.

use super::envelope::{self, Sender};
use super::snapshot::SnapshotName;
use crate::cluster::membership::index_of;
use crate::error::Result;
use crate::system::scale_to_memory;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, channel};
use std::time::Duration;

/// At most so many bytes of messages wait for one member.
const QUEUE_BYTES: usize = 48 << 20;
/// An envelope holds about so many bytes of messages, or one larger message.
const ENVELOPE_BYTES: usize = 4 << 20;
/// Pauses after an envelope that did not arrive.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(320);

/// How members reach each other. Calls block, for a bounded time.
pub trait Wire: Send + Sync + 'static {
    /// Delivers an envelope to member `to`. An error: it may or may not have arrived.
    fn deliver(&self, to: u64, envelope: &[u8]) -> Result<()>;

    /// Pulls a chunk of the snapshot `name` from member `from`: the one behind the row `after`. None only says that the
    /// snapshot is still needed.
    fn pull(&self, from: u64, name: SnapshotName, after: Option<&[u8]>) -> Result<Vec<u8>>;

    /// Asks member `to` what is in `envelope`, and returns its answer.
    fn ask(&self, to: u64, envelope: &[u8]) -> Result<Vec<u8>>;

    /// True if `member` was removed for good and cannot be asked any more, whatever the group still says of it.
    fn is_gone(&self, _member: u64) -> bool {
        false
    }
}

/// The senders of one member. Their threads end once it is dropped.
pub struct Transport {
    connection: Connection,
    /// By member, and whether they append entries.
    peers: HashMap<(u64, bool), Peer>,
}

/// What every sender has.
#[derive(Clone)]
struct Connection {
    own: Sender,
    wire: Arc<dyn Wire>,
    commit: Arc<AtomicU64>,
    lost: Arc<dyn Fn(u64) + Send + Sync>,
}

/// A queue, and how many bytes wait in it.
struct Peer {
    queue: mpsc::Sender<Vec<u8>>,
    waiting: Arc<AtomicUsize>,
}

impl Transport {
    /// Sends as `own` on `wire`. `lost` is told of every member to which a message was dropped.
    pub fn new(own: Sender, wire: Arc<dyn Wire>, lost: impl Fn(u64) + Send + Sync + 'static) -> Transport {
        let connection = Connection { own, wire, commit: Arc::default(), lost: Arc::new(lost) };
        Transport { connection, peers: HashMap::new() }
    }

    /// What this member has committed; envelopes say so.
    pub fn set_commit(&self, commit: u64) {
        self.connection.commit.store(commit, Ordering::Relaxed);
    }

    /// Queues messages; never blocks.
    pub fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            if let Err(error) = self.queue(&message) {
                log::debug!("dropped a message to member {}: {error}", message.to);
                (self.connection.lost)(message.to);
            }
        }
    }

    fn queue(&mut self, message: &Message) -> Result<(), String> {
        let bytes = message.write_to_bytes().map_err(|error| error.to_string())?;
        // Also those without entries: one that overtakes others is refused, and Raft begins again.
        let appends = message.get_msg_type() == MessageType::MsgAppend;
        let peer = match self.peers.entry((message.to, appends)) {
            Entry::Occupied(peer) => peer.into_mut(),
            Entry::Vacant(place) => {
                place.insert(self.connection.open(message.to).map_err(|error| error.to_string())?)
            }
        };
        let Peer { queue, waiting } = peer;
        let before = waiting.load(Ordering::Relaxed);
        if before > 0 && before + bytes.len() > scale_to_memory(QUEUE_BYTES) {
            return Err("the send queue is full".to_owned());
        }
        waiting.fetch_add(bytes.len(), Ordering::Relaxed);
        queue.send(bytes).map_err(|error| error.to_string())
    }
}

impl Connection {
    /// Starts the thread that sends to member `to`.
    fn open(&self, to: u64) -> std::io::Result<Peer> {
        let (queue, messages) = channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let (connection, taken) = (self.clone(), waiting.clone());
        std::thread::Builder::new()
            .name(format!("to-{to}"))
            .spawn(move || connection.work(to, &messages, &taken))?;
        Ok(Peer { queue, waiting })
    }

    fn work(&self, to: u64, queue: &Receiver<Vec<u8>>, waiting: &AtomicUsize) {
        let (mut pause, mut trouble) = (FIRST_PAUSE, None);
        while let Ok(first) = queue.recv() {
            let (mut bytes, mut messages) = (first.len(), vec![first]);
            while bytes < ENVELOPE_BYTES
                && let Ok(next) = queue.try_recv()
            {
                bytes += next.len();
                messages.push(next);
            }
            waiting.fetch_sub(bytes, Ordering::Relaxed);
            let envelope = envelope::encode(&self.own, to, self.commit.load(Ordering::Relaxed), &messages);
            let Err(error) = self.wire.deliver(to, &envelope) else {
                if trouble.take().is_some() {
                    log::info!("member {} is reachable again", index_of(to).unwrap_or_default());
                }
                pause = FIRST_PAUSE;
                continue;
            };
            // Once for each kind of trouble, not once for each envelope.
            if trouble.replace(error.code()) != Some(error.code()) {
                log::warn!("member {}: {error}", index_of(to).unwrap_or_default());
            }
            (self.lost)(to);
            // Raft sends anew what waits behind it.
            for message in queue.try_iter() {
                waiting.fetch_sub(message.len(), Ordering::Relaxed);
            }
            std::thread::sleep(pause);
            pause = (2 * pause).min(LONGEST_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests;
