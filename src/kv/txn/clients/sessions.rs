//! Sessions, which remember the reply to a client's last request.
//!
//! A session has one request in flight at a time and numbers its requests, so only the last one can still be repeated.
//! Each session has two rows: one holds that request's reply, and the other indexes the session by age and is rewritten
//! at most once per [`RETENTION_MS`]. See Ongaro, "Consensus: Bridging Theory and Practice", section 6.3.

use super::quotas::{Counted, adjust_quota};
use super::receipts::{self, StoredResults};
use crate::access::Tenant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{Failure, Outcome};
use crate::kv::txn::Txn;
use crate::store::keys;
use serde::{Deserialize, Serialize};

/// How long a session is retained after its last request, in milliseconds on the session clock.
pub const RETENTION_MS: u64 = 10 * 60 * 1000;

pub type SessionId = [u8; 16];

/// The stored state of a session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SessionRecord {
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
    /// The results of a request that a router has sent.
    Receipt(StoredResults),
}

impl SessionRecord {
    /// Decodes a session row.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Corrupt`] if the row is malformed.
    pub fn decode(row: &[u8]) -> Result<SessionRecord> {
        postcard::from_bytes(row)
            .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode a session record").cause(error))
    }

    pub fn load(txn: &Txn<'_>, id: &SessionId) -> Result<Option<SessionRecord>, Failure> {
        Ok(txn.get(&keys::session(id))?.map(|row| SessionRecord::decode(&row)).transpose()?)
    }

    pub fn save(&self, txn: &mut Txn<'_>, id: &SessionId) -> Result<(), Failure> {
        txn.put(&keys::session(id), &postcard::to_vec(self).map_err(encoding_error)?)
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
    let imported = SessionRecord::decode(row)?;
    let local = SessionRecord::load(txn, id)?;
    // A receipt says what its own group has executed.
    if matches!(imported.reply, Remembered::Receipt(_)) {
        return Ok(());
    }
    match local {
        Some(local) if local.number >= imported.number => return Ok(()),
        Some(_) => {}
        None => drop(open(txn, id, imported.tenant)?),
    }
    // The clocks of the two groups may differ. Restart the retention period so that the session cannot expire
    // early.
    SessionRecord { time: now(txn), ..imported }.save(txn, id)
}

/// Removes a bounded number of expired sessions. Returns whether more may remain.
pub fn expire(txn: &mut Txn<'_>) -> Result<bool, Failure> {
    if txn.counters().sessions == 0 {
        return Ok(false);
    }
    let Some(cutoff) = now(txn).checked_sub(RETENTION_MS) else {
        return Ok(false);
    };
    let (from, to) = keys::session_ages_until(cutoff);
    let rows = txn.scan_keys(&from, &to, txn.config().step_rows)?;
    for (number, row) in rows.iter().enumerate() {
        if number > 0 && txn.budget.spent_us() >= txn.environment.turn_us {
            return Ok(true);
        }
        txn.delete_row(row)?;
        let Some((_, id)) = keys::decode_session_age(row) else { continue };
        match SessionRecord::load(txn, &id)? {
            Some(session) if session.time > cutoff => txn.put(&keys::session_age(session.time, &id), &[])?,
            Some(session) => {
                txn.delete_row(&keys::session(&id))?;
                receipts::release(txn, &id, &session)?;
                txn.counters_mut().sessions = txn.counters().sessions.saturating_sub(1);
                adjust_quota(txn, Counted::Sessions, session.tenant, -1)?;
            }
            None => {}
        }
    }
    Ok(rows.len() >= txn.config().step_rows)
}
