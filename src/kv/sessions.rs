//! Request IDs, which make it safe to repeat a write whose outcome is unknown.
//!
//! A request ID consists of a session and a number. A session has one request in flight at a time and numbers its
//! requests, so only the last one can still be repeated. Each session has two rows: one holds that request's reply,
//! and the other indexes the session by age and is rewritten at most once per [`RETENTION_MS`]. The client library
//! sends `SESSION:NUMBER`; any other ID is treated as a session with a single request. See Ongaro, "Consensus:
//! Bridging Theory and Practice", section 6.3.

use super::counters::{Quota, adjust_quota};
use super::entry::encoding_error;
use super::{
    Command, Failure, FinishUpload, KeyCommand, Outcome, Reply, Set, StringCommand, Transaction, Txn,
    UploadCommand, UploadId,
};
use crate::access::Tenant;
use crate::cluster::slots::SLOT_COUNT;
use crate::error::{Error, ErrorCode, Result};
use crate::store::keys;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::ops::ControlFlow;

/// How long a session is retained after its last request, in milliseconds on the session clock.
pub const RETENTION_MS: u64 = 10 * 60 * 1000;

/// A gap between two log entries that is longer than this does not advance the session clock. Such a gap is caused
/// either by downtime, during which no retry could succeed, or by an incorrect wall clock, which must not cause a
/// request to execute twice.
pub(super) const MAX_CLOCK_STEP_MS: u64 = 2 * 60 * 1000;

/// An expiry step ends once it has read this many bytes of remembered replies.
const MAX_EXPIRY_BYTES: usize = 8 << 20;

/// Clearing the keyspace preserves every session, but rows larger than [`SMALL_ROW_BYTES`] are copied in full only
/// up to this many bytes in total. Both limits take effect when an entry is applied, so all replicas must agree on
/// them.
const MAX_BYTES_KEPT_ON_CLEAR: usize = 4 << 20;
const SMALL_ROW_BYTES: usize = 512;

type SessionId = [u8; 16];

/// The stored state of a session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Session {
    /// The number of the last request.
    pub number: u64,
    /// When the last request was executed, on the session clock.
    pub time: u64,
    /// The tenant whose quota the session counts against.
    pub tenant: Tenant,
    fingerprint: u32,
    reply: Remembered,
}

/// A compact representation of an outcome, which keeps session rows small.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Remembered {
    Outcome(Outcome),
    /// The outcome of an HTTP batch, whose commands were assigned consecutive versions following `version_before`.
    /// It does not record which keys were newly created.
    Batch {
        version_before: u64,
    },
    TooLarge,
}

impl Session {
    /// Decodes a session row.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Corrupt`] if the row is malformed.
    pub fn decode(row: &[u8]) -> Result<Session> {
        postcard::from_bytes(row)
            .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode a session record").cause(error))
    }

    fn load(txn: &Txn<'_>, id: &SessionId) -> Result<Option<Session>, Failure> {
        Ok(txn.get(&keys::session(id))?.map(|row| Session::decode(&row)).transpose()?)
    }

    fn save(&self, txn: &mut Txn<'_>, id: &SessionId) -> Result<(), Failure> {
        txn.put(&keys::session(id), postcard::to_allocvec(self).map_err(encoding_error)?)
    }
}

/// A request that has not been executed before.
pub(super) struct NewRequest {
    session: SessionId,
    number: u64,
    fingerprint: u32,
    version_before: u64,
    opens_session: bool,
}

/// The result of looking up a request ID.
pub(super) enum Lookup {
    New(NewRequest),
    Repeat(Outcome),
}

/// Looks up the request ID of `transaction`. This does not depend on the ownership of any slot: a group that
/// executed a request can return the same reply even after the slot has migrated.
pub(super) fn look_up(txn: &Txn<'_>, id: &str, transaction: &Transaction) -> Result<Lookup, Failure> {
    let slot = transaction.keys().next().map_or(SLOT_COUNT, |key| key.slot());
    let (session, number) = parse_id(txn.caller().tenant(), id, slot);
    let (last, fingerprint) = (Session::load(txn, &session)?, fingerprint(transaction)?);
    let (version_before, opens_session) = (txn.counters().version, last.is_none());
    let new = Lookup::New(NewRequest { session, number, fingerprint, version_before, opens_session });
    let Some(last) = last else { return Ok(new) };
    let (code, detail, hint) = match (number.cmp(&last.number), last.reply) {
        (Ordering::Greater, _) => return Ok(new),
        (Ordering::Less, _) => (
            ErrorCode::UnknownOutcome,
            "a later request of the same session has completed, so the outcome of this one is no longer known",
            "send one request at a time per session; read the key to check whether the write was applied",
        ),
        _ if last.fingerprint != fingerprint => (
            ErrorCode::Conflict,
            "the request ID was used for a different request in the last ten minutes",
            "use a unique ID for each request, and reuse it only for retries",
        ),
        (_, Remembered::Outcome(outcome)) => return Ok(Lookup::Repeat(outcome)),
        (_, Remembered::Batch { version_before }) => {
            let replies = batch_replies(transaction, version_before).flatten().collect();
            return Ok(Lookup::Repeat(Outcome::Executed(replies)));
        }
        (_, Remembered::TooLarge) => (
            ErrorCode::UnknownOutcome,
            "the request was already executed, but its reply was too large to retain",
            "read the keys to check the result",
        ),
    };
    Err(Error::new(code, detail).hint(hint).into())
}

impl NewRequest {
    /// Stores the outcome so that it can be returned if the request is retried.
    pub(super) fn remember(
        self,
        txn: &mut Txn<'_>,
        transaction: &Transaction,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let tenant = txn.caller().tenant();
        if self.opens_session && open(txn, &self.session, tenant)? > tenant.max_sessions() {
            let detail = "this token used too many request IDs in the last ten minutes \
                          (the limit is 65536 for tokens restricted to a prefix, and 1048576 otherwise)";
            let hint = "retry later, or use numbered IDs (SESSION:NUMBER), which count once per session";
            return Err(Error::new(ErrorCode::Overloaded, detail).hint(hint).into());
        }
        let mut has_chunks = false;
        outcome.for_each_chunked(&mut |_| has_chunks = true);
        let size = postcard::experimental::serialized_size(outcome).map_err(encoding_error)?;
        let config = txn.config();
        let limit = if transaction.wait.is_some() {
            config.max_remembered_pop_bytes
        } else if transaction.has_script() {
            config.max_remembered_script_bytes
        } else {
            config.max_remembered_bytes
        };
        let reply = if size <= limit && !has_chunks {
            Remembered::Outcome(outcome.clone())
        } else if is_batch_outcome(transaction, outcome, self.version_before) {
            Remembered::Batch { version_before: self.version_before }
        } else {
            Remembered::TooLarge
        };
        let session =
            Session { number: self.number, time: now(txn), tenant, fingerprint: self.fingerprint, reply };
        session.save(txn, &self.session)
    }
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

fn now(txn: &Txn<'_>) -> u64 {
    txn.counters().session_clock
}

/// Counts a new session and schedules its expiry. Returns the number of sessions that `tenant` now has.
fn open(txn: &mut Txn<'_>, id: &SessionId, tenant: Tenant) -> Result<u64, Failure> {
    txn.counters_mut().sessions += 1;
    txn.put(&keys::session_age(now(txn), id), Vec::new())?;
    adjust_quota(txn, Quota::Sessions, tenant, 1)
}

/// Merges a session row from another group. If the session already exists here, the row with the higher request
/// number wins.
pub(super) fn import(txn: &mut Txn<'_>, id: &SessionId, row: &[u8]) -> Result<(), Failure> {
    let imported = Session::decode(row)?;
    match Session::load(txn, id)? {
        Some(local) if local.number >= imported.number => return Ok(()),
        Some(_) => {}
        None => drop(open(txn, id, imported.tenant)?),
    }
    // The clocks of the two groups may differ. Restart the retention period so that the session cannot expire
    // early.
    Session { time: now(txn), ..imported }.save(txn, id)
}

/// Removes a bounded number of expired sessions. Returns whether more may remain.
pub(super) fn expire(txn: &mut Txn<'_>) -> Result<bool, Failure> {
    let Some(cutoff) = now(txn).checked_sub(RETENTION_MS).filter(|_| txn.counters().sessions > 0) else {
        return Ok(false);
    };
    let (from, to) = keys::session_ages_until(cutoff);
    let rows = txn.scan_keys(&from, &to, txn.config().step_rows)?;
    let mut reply_bytes = 0;
    for row in &rows {
        if reply_bytes > MAX_EXPIRY_BYTES {
            return Ok(true);
        }
        txn.delete_row(row)?;
        let Some((_, id)) = keys::decode_session_age(row) else { continue };
        let session = Session::load(txn, &id)?;
        if let Some(Session { reply: Remembered::Outcome(outcome), .. }) = &session {
            reply_bytes += outcome.size();
        }
        match session {
            Some(session) if session.time > cutoff => {
                txn.put(&keys::session_age(session.time, &id), Vec::new())?
            }
            Some(session) => {
                txn.delete_row(&keys::session(&id))?;
                txn.counters_mut().sessions = txn.counters().sessions.saturating_sub(1);
                adjust_quota(txn, Quota::Sessions, session.tenant, -1)?;
            }
            None => {}
        }
    }
    Ok(rows.len() >= txn.config().step_rows)
}

/// Tracks the total size of the large session rows that are copied when the keyspace is cleared.
#[derive(Default)]
pub(super) struct ClearAllowance {
    bytes: usize,
}

impl ClearAllowance {
    fn admits(&mut self, row: &[u8]) -> bool {
        if row.len() <= SMALL_ROW_BYTES {
            return true;
        }
        self.bytes += row.len();
        self.bytes <= MAX_BYTES_KEPT_ON_CLEAR
    }

    /// Returns the session row to keep, without its reply if the allowance is exhausted. Such a row still prevents
    /// the request from running twice.
    pub(super) fn keep(&mut self, row: &[u8]) -> Result<Vec<u8>> {
        if self.admits(row) {
            return Ok(row.to_vec());
        }
        postcard::to_allocvec(&Session { reply: Remembered::TooLarge, ..Session::decode(row)? })
            .map_err(encoding_error)
    }
}

/// Returns whether clearing the keyspace would preserve every remembered reply. The caller is responsible for
/// limiting the number of sessions.
pub(super) fn can_preserve_on_clear(txn: &Txn<'_>) -> Result<bool, Failure> {
    if txn.counters().sessions == 0 {
        return Ok(true);
    }
    txn.require_full_budget()?;
    let (mut allowance, mut fits) = (ClearAllowance::default(), true);
    // A command that clears the keyspace runs in its own batch, so the view is up to date.
    txn.view().scan(keys::SESSIONS.0, keys::SESSIONS.1, &mut |_, row| {
        fits = allowance.admits(row);
        if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(fits)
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
    let session = u128::from_str_radix(session, 16).ok().filter(|_| is_canonical)?;
    Some((session.to_be_bytes(), number.parse().ok()?))
}

/// Computes a hash that distinguishes a retry from a different transaction with the same request ID. A CRC would not
/// work, because all values of the same length that end in their own CRC would collide.
fn fingerprint(transaction: &Transaction) -> Result<u32> {
    let mut hasher = blake3::Hasher::new();
    match &transaction.commands[..] {
        // A retry streams the same body into a new upload, so ignore the upload ID and rely on the body's checksum.
        [Command::Upload(UploadCommand::Finish(finish @ FinishUpload { checksum: Some(_), .. }))] => {
            postcard::to_io(&FinishUpload { upload: UploadId::default(), ..finish.clone() }, &mut hasher)
        }
        commands => postcard::to_io(&(&transaction.preconditions, commands), &mut hasher),
    }
    .map_err(encoding_error)?;
    let mut fingerprint = [0; 4];
    hasher.finalize_xof().fill(&mut fingerprint);
    Ok(u32::from_le_bytes(fingerprint))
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
