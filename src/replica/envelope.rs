//! What members send each other: a few Raft messages, and who sends them. Strangers are refused before a message is
//! looked at: another cluster, another group, an older incarnation, an old copy of a member's folder.
//!
//! Layout: version u8 (4), then as postcard writes them the sender, the Raft id of the receiver, what the sender has committed, and the
//! messages as protobuf; then the CRC-32 of all before it, big-endian.

use crate::error::{Error, ErrorCode, Result};
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::Message;
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use std::collections::HashMap;

const VERSION: u8 = 4;
/// The masters' own group; workers' groups have the index of their founder.
pub const MASTERS: u32 = u32::MAX;
/// The largest envelope that is read.
pub const LARGEST: usize = 24 << 20;

/// Who sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// The id of the cluster.
    pub cluster: String,
    /// The group.
    pub group: u32,
    /// The group's incarnation.
    pub incarnation: u64,
    /// The sender's Raft id.
    pub id: u64,
    /// How often its folder was opened.
    pub starts: u64,
    /// A random number of its run.
    pub run: u64,
}

/// An envelope, decoded.
#[derive(Debug, Clone, PartialEq)]
pub struct Envelope {
    /// Who sent it.
    pub sender: Sender,
    /// The Raft id of the member that it is for.
    pub to: u64,
    /// What the sender had committed.
    pub commit: u64,
    /// Its messages.
    pub messages: Vec<Message>,
}

/// Packs messages that are encoded already.
pub fn encode(sender: &Sender, to: u64, commit: u64, messages: &[Vec<u8>]) -> Vec<u8> {
    let messages: Vec<&Bytes> = messages.iter().map(|message| Bytes::new(message)).collect();
    // Numbers and bytes encode; an empty envelope would be refused.
    seal(postcard::to_extend(&(sender, to, commit, messages), vec![VERSION]).unwrap_or_default())
}

/// Packs a question to another member that is no Raft message.
pub fn question(sender: &Sender, to: u64, question: &[u8]) -> Vec<u8> {
    encode(sender, to, 0, &[question.to_vec()])
}

/// The question in an envelope, if `gate` lets its sender in. Errors as [`open`].
pub fn open_question<'a>(bytes: &'a [u8], gate: &Gate) -> Result<&'a [u8]> {
    let (_, _, _, questions) = unpack(bytes, gate)?;
    questions.first().map(|question| &question[..]).ok_or_else(|| bad("contains no request"))
}

/// Unpacks an envelope if `gate` lets its sender in.
///
/// Errors: `BadRequest` if it has another form; `Conflict` if a stranger sends it.
pub fn open(bytes: &[u8], gate: &Gate) -> Result<Envelope> {
    let (sender, to, commit, encoded) = unpack(bytes, gate)?;
    let mut messages = Vec::with_capacity(encoded.len());
    for encoded in encoded {
        let mut message = Message::default();
        message.merge_from_bytes(encoded).map_err(|_| bad("contains a malformed Raft message"))?;
        if message.from != sender.id || message.to != to {
            return Err(bad("contains a message with the wrong sender or recipient"));
        }
        messages.push(message);
    }
    Ok(Envelope { sender, to, commit, messages })
}

/// Sender, receiver, commit index and messages of an envelope whose sender is let in.
type Unpacked<'a> = (Sender, u64, u64, Vec<&'a Bytes>);

fn unpack<'a>(bytes: &'a [u8], gate: &Gate) -> Result<Unpacked<'a>> {
    let body = unseal(bytes).ok_or_else(|| bad("failed its checksum"))?;
    let Some((&VERSION, body)) = body.split_first() else {
        return Err(bad("has an unsupported version"));
    };
    let unpacked: Unpacked<'_> =
        postcard::from_bytes(body).map_err(|error| bad("cannot be decoded").cause(error))?;
    gate.admit(&unpacked.0, unpacked.1)?;
    Ok(unpacked)
}

/// Adds the CRC-32 of `bytes`, big-endian.
pub(super) fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_be_bytes());
    bytes
}

/// What was sealed, if it is as it was.
pub(super) fn unseal(bytes: &[u8]) -> Option<&[u8]> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    (crc32fast::hash(body) == u32::from_be_bytes(*checksum)).then_some(body)
}

fn bad(what: &str) -> Error {
    Error::new(ErrorCode::BadRequest, format!("a message envelope {what}"))
}

/// Who is let in.
#[derive(Debug)]
pub struct Gate {
    own: Sender,
    /// Start counter and run of each member as last seen.
    seen: Mutex<HashMap<u64, (u64, u64)>>,
}

impl Gate {
    /// The gate of the member `own`.
    pub fn new(own: Sender) -> Gate {
        Gate { own, seen: Mutex::default() }
    }

    /// Refuses strangers with `Conflict`.
    pub fn admit(&self, sender: &Sender, to: u64) -> Result<()> {
        let own = &self.own;
        let refuse = |why: String| Err(Error::new(ErrorCode::Conflict, why));
        let group = |of: &Sender| (of.cluster.clone(), of.group, of.incarnation);
        if group(sender) != group(own) || to != own.id {
            let name = |Sender { cluster, group, incarnation, .. }: &Sender, id: u64| {
                format!("member {id} of group {group} (incarnation {incarnation}) of cluster {cluster}")
            };
            return refuse(format!(
                "wrong recipient: this is {}, not {}",
                name(own, own.id),
                name(sender, to)
            ));
        }
        let mut seen = self.seen.lock();
        let last = seen.entry(sender.id).or_insert((sender.starts, sender.run));
        if sender.starts < last.0 || sender.starts == last.0 && sender.run != last.1 {
            return refuse(format!(
                "member {} has start count {}, but the sender has {}: its data directory is an old copy",
                sender.id, last.0, sender.starts
            ));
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
    fn an_envelope_comes_back() {
        let gate = Gate::new(sender(1));
        let envelope = open(&encode(&sender(2), 1, 77, &[message(2, 1), message(2, 1)]), &gate).unwrap();
        assert_eq!((envelope.sender, envelope.to, envelope.commit), (sender(2), 1, 77));
        assert_eq!(envelope.messages.len(), 2);
    }

    #[test]
    fn strangers_are_refused() {
        let gate = Gate::new(sender(1));
        let admit = |sender: Sender| gate.admit(&sender, 1).map_err(|error| error.code());
        assert_eq!(admit(sender(2)), Ok(()));
        for stranger in [
            Sender { cluster: "c2".into(), ..sender(2) },
            Sender { group: 5, ..sender(2) },
            Sender { incarnation: 1, ..sender(2) },
            Sender { incarnation: 3, ..sender(2) },
            Sender { starts: 4, ..sender(2) },
            Sender { run: 8, ..sender(2) },
        ] {
            assert_eq!(admit(stranger.clone()), Err(ErrorCode::Conflict), "{stranger:?}");
        }
        assert_eq!(admit(Sender { starts: 6, run: 8, ..sender(2) }), Ok(()));
        assert_eq!(admit(sender(2)), Err(ErrorCode::Conflict), "the run before");
        assert!(gate.admit(&sender(2), 3).is_err(), "meant for somebody else");
    }

    #[test]
    fn a_message_of_somebody_else_is_refused() {
        let gate = Gate::new(sender(1));
        for message in [message(3, 1), message(2, 3)] {
            assert_eq!(
                open(&encode(&sender(2), 1, 0, &[message]), &gate).unwrap_err().code(),
                ErrorCode::BadRequest
            );
        }
    }

    #[test]
    fn an_envelope_comes_back_to_whom_it_is_for() {
        let sealed = question(&sender(2), 1, b"which?");
        assert_eq!(open_question(&sealed, &Gate::new(sender(1))).unwrap(), b"which?");
        assert_eq!(open_question(&sealed, &Gate::new(sender(3))).unwrap_err().code(), ErrorCode::Conflict);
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
