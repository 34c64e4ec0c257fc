//! The transport that a member uses to communicate with its peers. Raft messages are fire-and-forget: Raft
//! resends whatever is reported as lost.

use crate::error::Result;
use crate::replica::raft::envelope::{self, Header, Sender};
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

/// The target size of an envelope. A single message may be larger.
const ENVELOPE_BYTES: usize = 4 << 20;

/// The network between the members of a group, which are identified by Raft id.
pub trait PeerTransport: Send + Sync + 'static {
    /// Queues an envelope for [`super::handle::Replica::receive`] on member `to`. Must not block. Appends should use
    /// a separate connection, so that heartbeats never wait behind them. A possible loss must be reported
    /// with [`super::handle::Replica::peer_unreachable`].
    fn send(&self, to: u64, is_append: bool, envelope: Bytes);

    /// Calls [`super::handle::Replica::snapshot_chunk`] on member `from`. Blocks for a bounded time.
    ///
    /// # Errors
    ///
    /// The peer's error, or `Unreachable`.
    fn fetch_snapshot_chunk(&self, from: u64, snapshot_id: u64, after: &[u8]) -> Result<Bytes>;

    /// Calls [`super::handle::Replica::serve_row`] on member `from`. Blocks for a bounded time.
    ///
    /// # Errors
    ///
    /// The peer's error, or `Unreachable`.
    fn fetch_row(&self, from: u64, envelope: Bytes) -> Result<Bytes>;

    /// Whether `member` was removed from the cluster, even if the Raft configuration still lists it.
    fn is_removed(&self, _member: u64) -> bool {
        false
    }
}

/// Sends `header` and `messages` to member `to`, preserving their order on each connection.
pub fn send(transport: &dyn PeerTransport, sender: &Sender, to: u64, header: &Header, messages: &[Message]) {
    if messages.is_empty() {
        transport.send(to, false, envelope::encode(sender, to, header, &[]).into());
    }
    // Empty appends also use the append connection. If one overtook earlier appends, it would be rejected, and
    // Raft would fall back to probing.
    let is_append = |message: &Message| message.get_msg_type() == MessageType::MsgAppend;
    for messages in messages.chunk_by(|left, right| is_append(left) == is_append(right)) {
        let is_append = is_append(&messages[0]);
        let mut encoded = Vec::with_capacity(messages.len());
        let mut bytes = 0;
        for (index, message) in messages.iter().enumerate() {
            match message.write_to_bytes() {
                Ok(message) => {
                    bytes += message.len();
                    encoded.push(message);
                }
                Err(error) => log::debug!("dropped a message to member {to}: {error}"),
            }
            if bytes >= ENVELOPE_BYTES || index + 1 == messages.len() {
                transport.send(to, is_append, envelope::encode(sender, to, header, &encoded).into());
                encoded.clear();
                bytes = 0;
            }
        }
    }
}
