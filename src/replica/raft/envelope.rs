//! Envelopes, which carry Raft messages together with the identity of their sender. An envelope from another
//! cluster, group or incarnation, or from an old copy of a data directory, is rejected before its messages
//! are decoded.
//!
//! Layout: a version byte; the sender, the recipient's Raft id, the sender's commit index and the
//! protobuf-encoded messages, in postcard; and the big-endian CRC-32 of everything before it.

use crate::error::{Error, ErrorCode, Result};
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::Message;
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use std::collections::HashMap;

const VERSION: u8 = 4;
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
    /// The number of times the sender's data directory has been opened.
    pub starts: u64,
    /// A random number that identifies the sender's process.
    pub run: u64,
}

/// A decoded envelope.
#[derive(Debug, Clone, PartialEq)]
pub struct Envelope {
    pub sender: Sender,
    /// The recipient's Raft id.
    pub to: u64,
    /// The sender's commit index.
    pub commit: u64,
    /// The Raft messages.
    pub messages: Vec<Message>,
}

/// Builds an envelope from protobuf-encoded messages.
pub fn encode(sender: &Sender, to: u64, commit: u64, messages: &[Vec<u8>]) -> Vec<u8> {
    let messages: Vec<&Bytes> = messages.iter().map(|message| Bytes::new(message)).collect();
    // Encoding these types cannot fail, and the recipient would reject an empty envelope.
    let mut buffer =
        Vec::with_capacity(128 + messages.iter().map(|message| message.len() + 8).sum::<usize>());
    buffer.push(VERSION);
    seal(postcard::to_io(&(sender, to, commit, messages), buffer).unwrap_or_default())
}

/// Builds an envelope for a request that is not a Raft message.
pub fn encode_request(sender: &Sender, to: u64, request: &[u8]) -> Vec<u8> {
    encode(sender, to, 0, &[request.to_vec()])
}

/// Extracts the request from an envelope that [`encode_request`] built.
///
/// # Errors
///
/// Returns any error from [`open`].
pub fn open_request<'a>(bytes: &'a [u8], gate: &Gate) -> Result<&'a [u8]> {
    let (_, _, _, requests) = unpack(bytes, gate)?;
    requests.first().map(|request| &request[..]).ok_or_else(|| malformed("contains no request"))
}

/// Decodes an envelope.
///
/// # Errors
///
/// Returns `BadRequest` if the envelope is malformed, or `Conflict` if `gate` rejects the sender.
pub fn open(bytes: &[u8], gate: &Gate) -> Result<Envelope> {
    let (sender, to, commit, encoded) = unpack(bytes, gate)?;
    let mut messages = Vec::with_capacity(encoded.len());
    for encoded in encoded {
        let mut message = Message::default();
        message.merge_from_bytes(encoded).map_err(|_| malformed("contains a malformed Raft message"))?;
        if message.from != sender.id || message.to != to {
            return Err(malformed("contains a message with the wrong sender or recipient"));
        }
        messages.push(message);
    }
    Ok(Envelope { sender, to, commit, messages })
}

/// The sender, recipient, commit index and encoded messages.
type Unpacked<'a> = (Sender, u64, u64, Vec<&'a Bytes>);

fn unpack<'a>(bytes: &'a [u8], gate: &Gate) -> Result<Unpacked<'a>> {
    let body = unseal(bytes).ok_or_else(|| malformed("failed its checksum"))?;
    let Some((&VERSION, body)) = body.split_first() else {
        return Err(malformed("has an unsupported version"));
    };
    let unpacked: Unpacked<'_> =
        postcard::from_bytes(body).map_err(|error| malformed("cannot be decoded").cause(error))?;
    gate.admit(&unpacked.0, unpacked.1)?;
    Ok(unpacked)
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

/// Checks the identity of senders.
#[derive(Debug)]
pub struct Gate {
    own: Sender,
    /// The latest start count and run id of each member.
    seen: Mutex<HashMap<u64, (u64, u64)>>,
    /// The same, as registered with the masters. That start count can exceed the one that the run itself sends.
    registered: Mutex<HashMap<u64, (u64, u64)>>,
}

impl Gate {
    /// Creates the gate for the member `own`.
    pub fn new(own: Sender) -> Gate {
        Gate { own, seen: Mutex::default(), registered: Mutex::default() }
    }

    /// Sets the start count and run id that each member has registered with. Unlike what the gate has seen itself, these
    /// outlast a restart.
    pub fn set_registered(&self, runs: HashMap<u64, (u64, u64)>) {
        *self.registered.lock() = runs;
    }

    /// Checks that `sender` is the latest run of a member of this group, and that `to` is this member.
    ///
    /// # Errors
    ///
    /// Returns `Conflict` if either check fails.
    pub fn admit(&self, sender: &Sender, to: u64) -> Result<()> {
        let own = &self.own;
        let reject = |why: String| Err(Error::new(ErrorCode::Conflict, why));
        if (&sender.cluster, sender.group, sender.incarnation, to)
            != (&own.cluster, own.group, own.incarnation, own.id)
        {
            let name = |Sender { cluster, group, incarnation, .. }: &Sender, id: u64| {
                format!("member {id} of group {group} (incarnation {incarnation}) of cluster {cluster}")
            };
            return reject(format!(
                "wrong recipient: this is {}, not {}",
                name(own, own.id),
                name(sender, to)
            ));
        }
        let old_copy = |starts: u64| {
            reject(format!(
                "member {} has start count {starts}, but the sender has {}: its data directory is an old copy",
                sender.id, sender.starts
            ))
        };
        if let Some(&(starts, run)) = self.registered.lock().get(&sender.id)
            && sender.run != run
            && sender.starts <= starts
        {
            return old_copy(starts);
        }
        let mut seen = self.seen.lock();
        let last = seen.entry(sender.id).or_insert((sender.starts, sender.run));
        if sender.starts < last.0 || sender.starts == last.0 && sender.run != last.1 {
            return old_copy(last.0);
        }
        *last = (sender.starts, sender.run);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use raft::eraftpb::MessageType;

    fn sender(id: u64) -> Sender {
        Sender { cluster: "c1".into(), group: 4, incarnation: 2, id, starts: 5, run: 9 }
    }

    fn message(from: u64, to: u64) -> Vec<u8> {
        let mut message = Message { from, to, ..Message::default() };
        message.set_msg_type(MessageType::MsgHeartbeat);
        message.write_to_bytes().unwrap()
    }

    #[test]
    fn envelope_round_trips() {
        let gate = Gate::new(sender(1));
        let envelope = open(&encode(&sender(2), 1, 77, &[message(2, 1), message(2, 1)]), &gate).unwrap();
        assert_eq!((envelope.sender, envelope.to, envelope.commit), (sender(2), 1, 77));
        assert_eq!(envelope.messages.len(), 2);
    }

    #[test]
    fn foreign_senders_are_rejected() {
        let gate = Gate::new(sender(1));
        let admit = |sender: Sender| gate.admit(&sender, 1).map_err(|error| error.code());
        assert_eq!(admit(sender(2)), Ok(()));
        for foreign in [
            Sender { cluster: "c2".into(), ..sender(2) },
            Sender { group: 5, ..sender(2) },
            Sender { incarnation: 1, ..sender(2) },
            Sender { incarnation: 3, ..sender(2) },
            Sender { starts: 4, ..sender(2) },
            Sender { run: 8, ..sender(2) },
        ] {
            assert_eq!(admit(foreign.clone()), Err(ErrorCode::Conflict), "{foreign:?}");
        }
        assert_eq!(admit(Sender { starts: 6, run: 8, ..sender(2) }), Ok(()));
        assert_eq!(admit(sender(2)), Err(ErrorCode::Conflict), "the previous run");
        assert!(gate.admit(&sender(2), 3).is_err(), "another recipient");
    }

    #[test]
    fn message_with_another_sender_or_recipient_is_rejected() {
        let gate = Gate::new(sender(1));
        for message in [message(3, 1), message(2, 3)] {
            assert_eq!(
                open(&encode(&sender(2), 1, 0, &[message]), &gate).unwrap_err().code(),
                ErrorCode::BadRequest
            );
        }
    }

    #[test]
    fn request_is_accepted_only_by_its_recipient() {
        let sealed = encode_request(&sender(2), 1, b"which?");
        assert_eq!(open_request(&sealed, &Gate::new(sender(1))).unwrap(), b"which?");
        assert_eq!(open_request(&sealed, &Gate::new(sender(3))).unwrap_err().code(), ErrorCode::Conflict);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(mut bytes: Vec<u8>, sealed: bool) {
            if sealed {
                let checksum = crc32fast::hash(&bytes);
                bytes.extend_from_slice(&checksum.to_be_bytes());
            }
            let _ = open(&bytes, &Gate::new(sender(1)));
        }
    }
}
