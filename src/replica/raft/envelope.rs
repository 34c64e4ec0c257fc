//! Envelopes, which carry Raft messages together with the identity of their sender. An envelope from another
//! cluster, group or incarnation is rejected before its messages are decoded.
//!
//! Layout: a version byte; the sender, the recipient's Raft id, the [`Header`] and the
//! protobuf-encoded messages, in postcard; and the big-endian CRC-32 of everything before it.

use super::handover::Health;
use crate::error::{Error, ErrorCode, Result};
use crate::store::log::Position;
use protobuf::Message as _;
use raft::eraftpb::Message;
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;

const VERSION: u8 = 8;
/// The group id of the masters. The id of a worker group is the index of its first member.
pub const MASTERS: u32 = u32::MAX;

/// The identity of a sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// The id of the cluster.
    pub cluster: String,
    pub group: u32,
    /// The group's incarnation.
    pub incarnation: u64,
    /// The sender's Raft id.
    pub id: u64,
}

/// One start of a member, as the masters register it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The number of times the data directory has been opened.
    pub starts: u64,
    /// A random number that identifies the process.
    pub id: u64,
}

/// How far a member's durable state has come. It never decreases, unless the disk is rolled back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Watermark {
    /// The durable term.
    pub term: u64,
    /// The index of the last durable entry if that is of this term, or else 0.
    pub index: u64,
}

/// What a member says about itself, and what it knows about the recipient.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// A random number other than 0, which changes whenever the member is opened.
    pub session: u64,
    pub watermark: Watermark,
    pub last: Position,
    pub commit: Position,
    pub applied: u64,
    /// The sender's [claim](super::claims): the last entry that it has for good, or that of the snapshot that
    /// it is fetching.
    pub needs_after: u64,
    /// The ID of that snapshot.
    pub fetching: Option<u64>,
    /// See [`super::core::Core::leads_quorum`].
    pub leads_quorum: bool,
    /// Whether the sender is the leader, and a quorum has confirmed that since the recipient's session began.
    pub is_confirmed: bool,
    /// Whether the configuration of the sender has several voters.
    pub is_replicated: bool,
    pub health: Health,
    /// The session of the recipient that this envelope answers, or 0.
    pub your_session: u64,
    /// The highest watermark that the recipient has sent.
    pub your_watermark: Watermark,
    /// The recipient's latest run that the masters have registered.
    pub your_run: Option<Run>,
    /// Whether the recipient has committed an entry that is not in the sender's history.
    pub you_conflict: bool,
}

/// A decoded envelope.
#[derive(Debug, Clone, PartialEq)]
pub struct Envelope {
    pub sender: Sender,
    /// The recipient's Raft id.
    pub to: u64,
    pub header: Header,
    /// The Raft messages.
    pub messages: Vec<Message>,
}

/// Builds an envelope from protobuf-encoded messages.
pub fn encode(sender: &Sender, to: u64, header: &Header, messages: &[Vec<u8>]) -> Vec<u8> {
    let messages: Vec<&Bytes> = messages.iter().map(|message| Bytes::new(message)).collect();
    // Encoding these types cannot fail, and the recipient would reject an empty envelope.
    let mut buffer =
        Vec::with_capacity(256 + messages.iter().map(|message| message.len() + 8).sum::<usize>());
    buffer.push(VERSION);
    seal(postcard::serialize_with_flavor(&(sender, to, header, messages), buffer).unwrap_or_default())
}

/// Builds an envelope for a request that is not a Raft message.
pub fn encode_request(sender: &Sender, to: u64, request: &[u8]) -> Vec<u8> {
    encode(sender, to, &Header::default(), &[request.to_vec()])
}

/// Extracts the request from an envelope that [`encode_request`] built.
///
/// # Errors
///
/// Returns any error from [`open`].
pub fn open_request<'a>(bytes: &'a [u8], own: &Sender) -> Result<&'a [u8]> {
    let requests = unpack(bytes, own)?.messages;
    requests.first().map(|request| &request[..]).ok_or_else(|| malformed("contains no request"))
}

/// Decodes an envelope.
///
/// # Errors
///
/// Returns `BadRequest` if the envelope is malformed, or `Conflict` if it is not meant for the member `own`.
pub fn open(bytes: &[u8], own: &Sender) -> Result<Envelope> {
    let Packed { sender, to, header, messages: encoded } = unpack(bytes, own)?;
    let mut messages = Vec::with_capacity(encoded.len());
    for encoded in encoded {
        let mut message = Message::default();
        message.merge_from_bytes(encoded).map_err(|_| malformed("contains a malformed Raft message"))?;
        if message.from != sender.id || message.to != to {
            return Err(malformed("contains a message with the wrong sender or recipient"));
        }
        messages.push(message);
    }
    Ok(Envelope { sender, to, header, messages })
}

/// An envelope whose messages are still encoded.
#[derive(Deserialize)]
struct Packed<'a> {
    sender: Sender,
    to: u64,
    header: Header,
    #[serde(borrow)]
    messages: Vec<&'a Bytes>,
}

fn unpack<'a>(bytes: &'a [u8], own: &Sender) -> Result<Packed<'a>> {
    let body = unseal(bytes).ok_or_else(|| malformed("failed its checksum"))?;
    let Some((&VERSION, body)) = body.split_first() else {
        return Err(malformed("has an unsupported version"));
    };
    let packed: Packed<'_> =
        postcard::from_bytes(body).map_err(|error| malformed("cannot be decoded").cause(error))?;
    admit(own, &packed.sender, packed.to)?;
    Ok(packed)
}

/// Appends the big-endian CRC-32 of `bytes`.
pub fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Verifies and strips the checksum that [`seal`] appended.
pub fn unseal(bytes: &[u8]) -> Option<&[u8]> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    (crc32fast::hash(body) == u32::from_be_bytes(*checksum)).then_some(body)
}

fn malformed(what: &str) -> Error {
    Error::new(ErrorCode::BadRequest, format!("a message envelope {what}"))
}

/// Checks that `sender` belongs to the group of `own`, and that `to` is `own`.
fn admit(own: &Sender, sender: &Sender, to: u64) -> Result<()> {
    if (&sender.cluster, sender.group, sender.incarnation, to)
        == (&own.cluster, own.group, own.incarnation, own.id)
    {
        return Ok(());
    }
    let detail = format!(
        "wrong recipient: this is {}, not {}",
        describe_member(own, own.id),
        describe_member(sender, to)
    );
    Err(Error::new(ErrorCode::Conflict, detail))
}

/// Names member `id` of the group that `sender` belongs to.
fn describe_member(sender: &Sender, id: u64) -> String {
    let Sender { cluster, group, incarnation, .. } = sender;
    format!("member {id} of group {group} (incarnation {incarnation}) of cluster {cluster}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use raft::eraftpb::MessageType;

    fn sender(id: u64) -> Sender {
        Sender { cluster: "c1".into(), group: 4, incarnation: 2, id }
    }

    fn message(from: u64, to: u64) -> Vec<u8> {
        let mut message = Message { from, to, ..Message::default() };
        message.set_msg_type(MessageType::MsgHeartbeat);
        message.write_to_bytes().unwrap()
    }

    #[test]
    fn envelope_round_trips() {
        let own = sender(1);
        let envelope = open(
            &encode(
                &sender(2),
                1,
                &Header { applied: 77, ..Header::default() },
                &[message(2, 1), message(2, 1)],
            ),
            &own,
        )
        .unwrap();
        assert_eq!((envelope.sender, envelope.to, envelope.header.applied), (sender(2), 1, 77));
        assert_eq!(envelope.messages.len(), 2);
    }

    #[test]
    fn foreign_senders_are_rejected() {
        let own = sender(1);
        let admit = |sender: Sender| super::admit(&own, &sender, 1).map_err(|error| error.code());
        assert_eq!(admit(sender(2)), Ok(()));
        for foreign in [
            Sender { cluster: "c2".into(), ..sender(2) },
            Sender { group: 5, ..sender(2) },
            Sender { incarnation: 1, ..sender(2) },
            Sender { incarnation: 3, ..sender(2) },
        ] {
            assert_eq!(admit(foreign.clone()), Err(ErrorCode::Conflict), "{foreign:?}");
        }
        assert!(super::admit(&own, &sender(2), 3).is_err(), "another recipient");
    }

    #[test]
    fn message_with_another_sender_or_recipient_is_rejected() {
        let own = sender(1);
        for message in [message(3, 1), message(2, 3)] {
            assert_eq!(
                open(&encode(&sender(2), 1, &Header::default(), &[message]), &own).unwrap_err().code(),
                ErrorCode::BadRequest
            );
        }
    }

    #[test]
    fn request_is_accepted_only_by_its_recipient() {
        let sealed = encode_request(&sender(2), 1, b"which?");
        assert_eq!(open_request(&sealed, &sender(1)).unwrap(), b"which?");
        assert_eq!(open_request(&sealed, &sender(3)).unwrap_err().code(), ErrorCode::Conflict);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(mut bytes: Vec<u8>, sealed: bool) {
            if sealed {
                let checksum = crc32fast::hash(&bytes);
                bytes.extend_from_slice(&checksum.to_be_bytes());
            }
            let _ = open(&bytes, &sender(1));
        }
    }
}
