//! Sessions, which remember the reply to a client's last request.
//!
//! A session has one request in flight at a time and numbers its requests, so only the last one can still be repeated.
//! Each session has two rows: one holds that request's reply, and the other indexes the session by age and is rewritten
//! at most once per [`RETENTION_MS`]. See Ongaro, "Consensus: Bridging Theory and Practice", section 6.3.

use super::Txn;
use super::quotas::{Counted, adjust_quota};
use crate::access::Tenant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{Failure, Outcome};
use crate::store::keys;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// How long a session is retained after its last request, in milliseconds on the session clock.
pub const RETENTION_MS: u64 = 10 * 60 * 1000;

/// An expiry step ends once it has read this many bytes of remembered replies.
const MAX_EXPIRY_BYTES: usize = 8 << 20;

/// Clearing the keyspace preserves every session, but rows larger than [`SMALL_ROW_BYTES`] are copied in full only
/// up to this many bytes in total. Both limits take effect when an entry is applied, so all replicas must agree on
/// them.
const MAX_BYTES_KEPT_ON_CLEAR: usize = 4 << 20;
const SMALL_ROW_BYTES: usize = 512;

pub type SessionId = [u8; 16];

/// The stored state of a session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Session {
    /// The number of the last request.
    pub number: u64,
    /// When the last request was executed, on the session clock.
    pub time: u64,
    /// The tenant whose quota the session counts against.
    pub tenant: Tenant,
    pub fingerprint: u32,
    pub reply: Remembered,
}

/// A compact representation of an outcome, which keeps session rows small.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Remembered {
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

    pub fn load(txn: &Txn<'_>, id: &SessionId) -> Result<Option<Session>, Failure> {
        Ok(txn.get(&keys::session(id))?.map(|row| Session::decode(&row)).transpose()?)
    }

    pub fn save(&self, txn: &mut Txn<'_>, id: &SessionId) -> Result<(), Failure> {
        txn.put(&keys::session(id), &postcard::to_allocvec(self).map_err(encoding_error)?)
    }
}

pub fn now(txn: &Txn<'_>) -> u64 {
    txn.counters().session_clock
}

/// Counts a new session and schedules its expiry. Returns the number of sessions that `tenant` now has.
pub fn open(txn: &mut Txn<'_>, id: &SessionId, tenant: Tenant) -> Result<u64, Failure> {
    txn.counters_mut().sessions += 1;
    txn.put(&keys::session_age(now(txn), id), &[])?;
    adjust_quota(txn, Counted::Sessions, tenant, 1)
}

/// Merges a session row from another group. If the session already exists here, the row with the higher request
/// number wins.
pub fn import(txn: &mut Txn<'_>, id: &SessionId, row: &[u8]) -> Result<(), Failure> {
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
pub fn expire(txn: &mut Txn<'_>) -> Result<bool, Failure> {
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
            Some(session) if session.time > cutoff => txn.put(&keys::session_age(session.time, &id), &[])?,
            Some(session) => {
                txn.delete_row(&keys::session(&id))?;
                txn.counters_mut().sessions = txn.counters().sessions.saturating_sub(1);
                adjust_quota(txn, Counted::Sessions, session.tenant, -1)?;
            }
            None => {}
        }
    }
    Ok(rows.len() >= txn.config().step_rows)
}

/// Tracks the total size of the large session rows that are copied when the keyspace is cleared.
#[derive(Default)]
pub struct ClearAllowance {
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
    pub fn keep(&mut self, row: &[u8]) -> Result<Vec<u8>> {
        if self.admits(row) {
            return Ok(row.to_vec());
        }
        postcard::to_allocvec(&Session { reply: Remembered::TooLarge, ..Session::decode(row)? })
            .map_err(encoding_error)
    }
}

/// Returns whether clearing the keyspace would preserve every remembered reply. The caller is responsible for
/// limiting the number of sessions.
pub fn can_preserve_on_clear(txn: &Txn<'_>) -> Result<bool, Failure> {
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
