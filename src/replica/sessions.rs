//! Repeats of requests: what their ids stand for, and what the machine remembers of them.
//!
//! A request id is a session and a number. A session has one request under way at a time and counts them, so only its last one
//! can still be repeated: one row per session, replaced by each of its requests, and a row that orders sessions by age, moved once
//! in ten minutes at most. The client library sends `SESSION:NUMBER`; any other id is a session of one request.

use super::command::{BatchCommand, Command, FinishUpload, Reply};
use super::tenant::Tenant;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;

/// The bytes of a session.
pub type Session = [u8; 16];

/// The session and the number that `id` stands for, on a key of `slot`: 32 hexadecimal digits in lower case, a colon, and a number
/// without leading zeros, or the only request of a session. The same id names different sessions for different tenants.
pub fn session_of(id: &str, slot: u16) -> (Session, u64) {
    let (tenant, id) = Tenant::split_request_id(id);
    let (mut session, number) = unscoped_session_of(id, slot);
    if tenant != Tenant::ADMIN {
        let mut hasher = blake3::Hasher::new_derive_key("catstore tenant session");
        hasher.update(&tenant.0.to_be_bytes()).update(&session).finalize_xof().fill(&mut session);
    }
    (session, number)
}

fn unscoped_session_of(id: &str, slot: u16) -> (Session, u64) {
    numbered(id).unwrap_or_else(|| {
        let mut session = [0; 16];
        blake3::Hasher::new()
            .update(&slot.to_be_bytes())
            .update(id.as_bytes())
            .finalize_xof()
            .fill(&mut session);
        (session, 1)
    })
}

fn numbered(id: &str) -> Option<(Session, u64)> {
    let (session, number) = id.split_once(':')?;
    let (session, number) = (u128::from_str_radix(session, 16).ok()?, number.parse::<u64>().ok()?);
    // Whoever writes them in another way means another id.
    let is_plain = number > 0 && id == format!("{session:032x}:{number}");
    is_plain.then(|| (session.to_be_bytes(), number))
}

/// What is remembered of a session: its last request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRequest {
    /// The number of the request.
    pub number: u64,
    /// The group's clock when it was executed, milliseconds.
    pub at: u64,
    /// [`fingerprint`] of its command.
    pub fingerprint: u32,
    /// The first reply, as [`compact_reply`] returns it.
    pub reply: Reply,
    /// The tenant whose quota the session counts against.
    pub tenant: Tenant,
}

impl LastRequest {
    /// The reply to the request `number` of the session, if it is not a new one.
    pub fn answer(self, number: u64, fingerprint: u32) -> Option<Reply> {
        match number.cmp(&self.number) {
            Ordering::Less => Some(Reply::RequestIdPassed),
            Ordering::Equal if self.fingerprint == fingerprint => Some(self.reply),
            Ordering::Equal => Some(Reply::RequestIdReused),
            Ordering::Greater => None,
        }
    }

    /// Layout: the fields as postcard writes them.
    pub fn encode(&self) -> Result<Vec<u8>> {
        postcard::to_allocvec(self)
            .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a reply").cause(error))
    }

    /// Errors: `Corrupt`.
    pub fn decode(row: &[u8]) -> Result<LastRequest> {
        postcard::from_bytes(row)
            .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode a session record").cause(error))
    }
}

/// The form in which `reply` is remembered. Of a batch only the first version is kept, so that every session row is small.
pub fn compact_reply(reply: &Reply) -> Reply {
    match reply {
        Reply::Batch(versions) => Reply::Batch(vec![versions.iter().find_map(|version| *version)]),
        reply => reply.clone(),
    }
}

/// The inverse of [`compact_reply`] for a repeat of `command`. Relies on every put and delete of a batch taking exactly one version.
pub fn expand_reply(reply: Reply, command: &Command) -> Reply {
    let (Reply::Batch(first), Command::Batch(commands)) = (&reply, command) else { return reply };
    let (first, mut previous) = (first.first().copied().flatten(), None::<u64>);
    let versions = commands.iter().map(|command| match command {
        BatchCommand::Put(_) => {
            previous = previous.map(|version| version + 1).or(first);
            previous
        }
        BatchCommand::Delete { .. } => {
            previous = previous.map(|version| version + 1);
            None
        }
        BatchCommand::Check { .. } => None,
    });
    Reply::Batch(versions.collect())
}

/// Tells a repeat of a command from another command under the same request id: CRC-32 of its encoding.
pub fn fingerprint(command: &Command) -> Result<u32> {
    if let Command::FinishUpload(finish @ FinishUpload { checksum: Some(_), .. }) = command {
        // A client that sends a value again may have cut it under another name.
        return fingerprint(&Command::FinishUpload(FinishUpload {
            checksum: None,
            upload: [0; 16],
            ..finish.clone()
        }))
        .map(|sum| sum ^ finish.checksum.unwrap_or_default());
    }
    let encoded = postcard::to_allocvec(command)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a command").cause(error))?;
    Ok(crc32fast::hash(&encoded))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_id_is_a_session_and_a_number() {
        let session = "00112233445566778899aabbccddeeff";
        let bytes = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff_u128.to_be_bytes();
        let numbered = |number: &str| format!("{session}:{number}");
        for (number, value) in [("1", 1), ("20", 20), ("18446744073709551615", u64::MAX)] {
            assert_eq!(session_of(&numbered(number), 7), (bytes, value));
        }
        let mut sessions = std::collections::BTreeSet::from([bytes]);
        for id in [
            session.to_owned(),
            numbered(""),
            numbered("0"),
            numbered("01"),
            numbered("+1"),
            numbered("1:2"),
            numbered("18446744073709551616"),
            numbered("1").to_uppercase(),
            numbered("1")[1..].to_owned(),
            format!("+{}:1", &session[1..]),
            "7f3a".to_owned(),
            ":1".to_owned(),
        ] {
            for slot in [7, 8] {
                let (session, number) = session_of(&id, slot);
                assert!(
                    sessions.insert(session) && number == 1,
                    "{id} is a session of its own in slot {slot}"
                );
            }
        }
    }

    #[test]
    fn golden_row() {
        let reply = Reply::Stored { version: 300, created: true };
        let last = LastRequest { number: 259, at: 258, fingerprint: 5, reply, tenant: Tenant::WRITERS };
        let golden = [131, 2, 130, 2, 5, 0, 172, 2, 1, 1];
        assert_eq!(last.encode().unwrap(), golden);
        assert_eq!(LastRequest::decode(&golden).unwrap(), last);
        assert!(LastRequest::decode(&golden[..8]).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_rows_and_ids_never_panic(row: Vec<u8>, id: String, number in "[0-9a-f]{32}:[0-9]{0,21}") {
            let _ = (LastRequest::decode(&row), session_of(&id, 0), session_of(&number, 0));
        }
    }
}
