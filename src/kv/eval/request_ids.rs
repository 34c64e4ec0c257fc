//! Request IDs, which make it safe to repeat a write whose outcome is unknown.
//!
//! A request ID consists of a [session](crate::kv::txn::clients::sessions) and a number. The client library
//! sends `SESSION:NUMBER`; any other ID is treated as a session with a single request.

use super::request::{Transaction, serialize_commands};
use crate::access::Tenant;
use crate::api::slots::SLOT_COUNT;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{Failure, Outcome, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::clients::sessions::{Remembered, SessionId, SessionRecord, now, open};
use crate::kv::txn::strings::chunks::UploadId;
use crate::kv::types::command::Command;
use crate::kv::types::key::KeyCommand;
use crate::kv::types::string::{Set, StringCommand};
use crate::kv::types::upload::{FinishUpload, UploadCommand};
use std::cmp::Ordering;

/// A request that has not been executed before.
pub struct NewRequest {
    session: SessionId,
    number: u64,
    version_before: u64,
    opens_session: bool,
}

impl NewRequest {
    /// Stores the outcome so that it can be returned if the request is retried.
    pub fn remember(
        self,
        txn: &mut Txn<'_>,
        transaction: &Transaction,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let tenant = txn.caller().tenant();
        let max_sessions = max_sessions(txn, transaction.database_of_keys());
        if self.opens_session && open(txn, &self.session, tenant)? > max_sessions {
            let detail =
                format!("this token has used {max_sessions} request IDs in ten minutes, which is the limit");
            let hint = "retry later, or use numbered IDs (SESSION:NUMBER), which count once per session";
            return Err(Error::new(ErrorCode::Overloaded, detail).hint(hint).into());
        }
        let size = postcard::serialized_size(outcome).map_err(encoding_error)?;
        let reply = if size <= txn.config().max_remembered_bytes && outcome.chunked_bytes() == 0 {
            Remembered::Outcome(outcome.clone())
        } else if is_batch_outcome(transaction, outcome, self.version_before) {
            Remembered::Batch { version_before: self.version_before }
        } else {
            Remembered::TooLarge
        };
        let fingerprint = fingerprint(transaction)?;
        let session = SessionRecord { number: self.number, time: now(txn), tenant, fingerprint, reply };
        session.save(txn, &self.session)
    }
}

/// Returns how many sessions a tenant may have in one group. They take no more disk space than the size limit of
/// `database`, unless that is small.
fn max_sessions(txn: &Txn<'_>, database: u8) -> u64 {
    const SESSION_BYTES: u64 = 512;
    let limit = txn.control().policy(database).max_size.unwrap_or(u64::MAX);
    (limit / SESSION_BYTES).clamp(1 << 16, 1 << 20)
}

/// The result of looking up a request ID.
pub enum Lookup {
    New(NewRequest),
    Repeat(Outcome),
}

/// Looks up the request ID of `transaction`. This does not depend on the ownership of any slot: a group that
/// executed a request can return the same reply even after the slot has migrated.
pub fn look_up(txn: &Txn<'_>, id: &str, transaction: &Transaction) -> Result<Lookup, Failure> {
    let slot = transaction.keys().next().map_or(SLOT_COUNT, |key| key.slot());
    let (session, number) = parse_id(txn.caller().tenant(), id, slot);
    let last = SessionRecord::load(txn, &session)?;
    let version_before = txn.counters().version;
    let opens_session = last.is_none();
    let new = Lookup::New(NewRequest { session, number, version_before, opens_session });
    let Some(last) = last else { return Ok(new) };
    let (code, detail, hint) = match (number.cmp(&last.number), last.reply) {
        (Ordering::Greater, _) => return Ok(new),
        (Ordering::Less, _) => (
            ErrorCode::UnknownOutcome,
            "a later request of the same session has completed, so the outcome of this one is no longer known",
            "send one request at a time per session; read the key to check whether the write was applied",
        ),
        (Ordering::Equal, _) if last.fingerprint != fingerprint(transaction)? => (
            ErrorCode::Conflict,
            "the request ID was used for a different request in the last ten minutes",
            "use a unique ID for each request, and reuse it only for retries",
        ),
        (_, Remembered::Outcome(outcome)) => return Ok(Lookup::Repeat(outcome)),
        (_, Remembered::Batch { version_before }) => {
            let replies = batch_replies(transaction, version_before).flatten().collect();
            return Ok(Lookup::Repeat(Outcome::Executed(replies)));
        }
        (_, Remembered::TooLarge | Remembered::Receipt(_)) => (
            ErrorCode::UnknownOutcome,
            "the request was already executed, but its reply was too large to retain",
            "read the keys to check the result",
        ),
    };
    Err(Error::new(code, detail).hint(hint).into())
}

/// Reconstructs the reply to each command of an HTTP batch. Yields `None` for a command that cannot occur in a
/// batch.
fn batch_replies(transaction: &Transaction, version_before: u64) -> impl Iterator<Item = Option<Reply>> {
    transaction.commands.iter().zip(version_before + 1..).map(|(command, version)| match command {
        Command::String(StringCommand::Set(Set { get: false, .. })) => {
            Some(Reply::Stored { version, created: false })
        }
        Command::Key(KeyCommand::BatchDelete(_)) => Some(Reply::Nil),
        _ => None,
    })
}

fn is_batch_outcome(transaction: &Transaction, outcome: &Outcome, version_before: u64) -> bool {
    let Outcome::Executed(replies) = outcome else { return false };
    batch_replies(transaction, version_before).zip(replies).all(|pair| match pair {
        (Some(Reply::Stored { version: expected, .. }), Reply::Stored { version, .. }) => {
            expected == *version
        }
        (expected, reply) => expected.as_ref() == Some(reply),
    })
}

/// Splits a request ID into its session and number. The same ID maps to different sessions for different tenants
/// and, unless it is numbered, for different slots.
fn parse_id(tenant: Tenant, id: &str, slot: u16) -> (SessionId, u64) {
    let (mut session, number) = parse_numbered(id).unwrap_or_else(|| {
        let mut session = [0; 16];
        blake3::Hasher::new()
            .update(&slot.to_be_bytes())
            .update(id.as_bytes())
            .finalize_xof()
            .fill(&mut session);
        (session, 1)
    });
    if tenant != Tenant::ADMIN {
        let mut hasher = blake3::Hasher::new_derive_key("catstore tenant session");
        hasher.update(&tenant.0.to_be_bytes()).update(&session).finalize_xof().fill(&mut session);
    }
    (session, number)
}

/// Parses 32 lowercase hexadecimal digits, a colon, and a positive number without leading zeros. Only this
/// canonical form is accepted, so that distinct IDs never parse to the same value.
fn parse_numbered(id: &str) -> Option<(SessionId, u64)> {
    let (session, number) = id.split_once(':')?;
    let is_canonical = session.len() == 32
        && session.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
        && number.starts_with(|digit| matches!(digit, '1'..='9'));
    if !is_canonical {
        return None;
    }
    let session = u128::from_str_radix(session, 16).ok()?;
    Some((session.to_be_bytes(), number.parse().ok()?))
}

/// Computes a hash that distinguishes a retry from a different transaction with the same request ID. A CRC would not
/// work, because all values of the same length that end in their own CRC would collide.
fn fingerprint(transaction: &Transaction) -> Result<u32> {
    #[derive(serde::Serialize)]
    struct Commands<'a>(#[serde(serialize_with = "serialize_commands")] &'a [Command]);

    let fingerprint = match &transaction.commands[..] {
        // A retry streams the same body into a new upload, so ignore the upload ID and rely on the body's checksum.
        [Command::Upload(UploadCommand::Finish(finish @ FinishUpload { checksum: Some(_), .. }))] => {
            codec::hash(&FinishUpload { upload: UploadId::default(), ..finish.clone() })
        }
        commands => codec::hash(&(&transaction.preconditions, Commands(commands))),
    };
    fingerprint.map(u32::from_le_bytes).map_err(encoding_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_ids_are_numbered() {
        let session = "00112233445566778899aabbccddeeff";
        let bytes = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff_u128.to_be_bytes();
        assert_eq!(parse_id(Tenant::ADMIN, &format!("{session}:20"), 7), (bytes, 20));
        assert_ne!(parse_id(Tenant::WRITERS, &format!("{session}:20"), 7).0, bytes);
        for number in ["", "0", "01", "+1", "1:2", "18446744073709551616"] {
            assert_eq!(parse_numbered(&format!("{session}:{number}")), None, "{number}");
        }
        for session in [&session.to_uppercase(), &session[1..], &format!("+{}", &session[1..]), ""] {
            assert_eq!(parse_numbered(&format!("{session}:1")), None, "{session}");
        }
        assert_ne!(parse_id(Tenant::ADMIN, "7f3a", 7), parse_id(Tenant::ADMIN, "7f3a", 8));
    }
}
