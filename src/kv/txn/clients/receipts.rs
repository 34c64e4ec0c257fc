//! Receipts, which make a forwarded write take effect exactly once.
//!
//! A router numbers the requests that it sends within a [session](super::sessions). The *receipt* of a request holds
//! the results of the transactions that the group has executed, and commits with their effects.
//!
//! A router that gets no reply never sends the request again. It *resolves* it: it asks the same group for the receipt.
//! If there is none, the group stores an empty one, after which the lost request can have no effect. The router then
//! continues with the first transaction that the receipt lacks. Receipts therefore need not migrate with their slots.

use super::quotas::adjust_count;
use super::sessions::{self, Remembered, SessionId, SessionRecord};
use crate::access::Tenant;
use crate::encoding::codec::{self, Blob};
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{Failure, Outcome, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::overlay::Contents;
use crate::store::keys;
use crate::store::record::{self, CHUNK_SIZE, Meta, checksum};
use serde::{Deserialize, Serialize};

/// Longer results are stored in rows of their own, which keeps them out of the index.
const MAX_INLINE_BYTES: usize = 400;
/// Those rows may take as much space as the size limit of their database, or this many bytes if that is more.
const MIN_BUDGET_BYTES: u64 = 32 << 20;

/// Identifies a request and its receipt. A session has at most one request in flight to each group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceiptId {
    pub session: SessionId,
    /// Greater than that of the session's earlier requests.
    pub number: u64,
}

/// Where the encoded results of a receipt are.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum StoredResults {
    Inline(Blob),
    /// In `count` rows. If they count against the budget of a database, `charge` has that database and their size.
    Parts {
        count: u32,
        charge: Option<(u8, u32)>,
    },
    /// There was no room for them.
    Omitted,
}

/// Returns the results in the reply to [`resolve`].
///
/// # Errors
///
/// [`ErrorCode::UnknownOutcome`] if `reply` is anything else.
pub fn decode_results(reply: &Reply) -> Result<Vec<Result<Outcome>>> {
    let Reply::Bytes(Blob(encoded)) = reply else { return Err(reply.unexpected()) };
    codec::decode_all(encoded).map_err(|_| reply.unexpected())
}

/// Appends a result to those of a receipt. It must not refer to any rows.
pub fn encode_result(result: Result<&Outcome, &Error>, encoded: &mut Vec<u8>) -> Result<()> {
    postcard::serialize_with_flavor(&result, encoded).map(drop).map_err(encoding_error)
}

/// Stores the receipt `id`, without its results if they are `None`. `is_update` says whether this request has stored
/// one before. `database` pays for the results, which are left out if they exceed its budget.
///
/// # Errors
///
/// [`Failure::Abort`] if the request was resolved or superseded before it got here.
pub fn store(
    txn: &mut Txn<'_>,
    id: ReceiptId,
    database: u8,
    results: Option<Blob>,
    is_update: bool,
) -> Result<(), Failure> {
    let previous = SessionRecord::load(txn, &id.session)?;
    if !is_update && previous.as_ref().is_some_and(|previous| previous.number >= id.number) {
        let detail = "the sender has given up on this request";
        return Err(Error::new(ErrorCode::DeadlineExceeded, detail)
            .outcome(ErrorOutcome::NothingWritten)
            .into());
    }
    replace(txn, id, previous, database, results)
}

/// Replies with the encoded results of request `id`, and makes sure that there will be no more.
///
/// # Errors
///
/// [`Failure::Abort`] with [`ErrorCode::UnknownOutcome`] if they are not known.
pub fn resolve(txn: &mut Txn<'_>, id: ReceiptId) -> Result<Reply, Failure> {
    let lost = || {
        Error::new(ErrorCode::UnknownOutcome, "the write was applied, but its reply was lost in a failover")
            .hint("do not repeat it")
    };
    let session = match SessionRecord::load(txn, &id.session)? {
        Some(session) if session.number == id.number => session,
        Some(session) if session.number > id.number => {
            return Err(Error::unknown_outcome("the sender has given up on this request").into());
        }
        previous => {
            replace(txn, id, previous, 0, Some(Blob::default()))?;
            return Ok(Reply::Bytes(Blob::default()));
        }
    };
    match session.reply {
        Remembered::Receipt(StoredResults::Inline(results)) => Ok(Reply::Bytes(results)),
        Remembered::Receipt(StoredResults::Parts { count, .. }) => {
            let mut results = Vec::new();
            for row in (0..count).map(|number| keys::receipt_part(&id.session, number)) {
                txn.load(&row)?.ok_or_else(lost)?;
                results.extend_from_slice(&txn.load_row_value(&row)?);
            }
            Ok(Reply::Bytes(results.into()))
        }
        _ => Err(lost().into()),
    }
}

/// Frees the budget of a receipt's results, and deletes their rows.
pub(super) fn release(txn: &mut Txn<'_>, id: &SessionId, session: &SessionRecord) -> Result<(), Failure> {
    let Remembered::Receipt(StoredResults::Parts { count, charge }) = session.reply else { return Ok(()) };
    if let Some((database, bytes)) = charge {
        adjust_count(txn, &keys::receipt_bytes(database), -i64::from(bytes))?;
    }
    (0..count).try_for_each(|number| txn.delete_row(&keys::receipt_part(id, number)))
}

fn replace(
    txn: &mut Txn<'_>,
    id: ReceiptId,
    previous: Option<SessionRecord>,
    database: u8,
    results: Option<Blob>,
) -> Result<(), Failure> {
    // A router bounds the number of its sessions, and shares them among the tenants.
    let tenant = Tenant::ADMIN;
    match previous {
        Some(previous) => release(txn, &id.session, &previous)?,
        None => drop(sessions::open(txn, &id.session, tenant)?),
    }
    let stored = match results {
        None => StoredResults::Omitted,
        Some(results) if results.len() <= MAX_INLINE_BYTES => StoredResults::Inline(results),
        Some(results) => store_parts(txn, &id.session, database, &results)?,
    };
    let reply = Remembered::Receipt(stored);
    SessionRecord { number: id.number, time: sessions::now(txn), tenant, fingerprint: 0, reply }
        .save(txn, &id.session)
}

fn store_parts(
    txn: &mut Txn<'_>,
    session: &SessionId,
    database: u8,
    results: &Blob,
) -> Result<StoredResults, Failure> {
    // A database without a limit shares the disk.
    let mut charge = None;
    if let Some(limit) = txn.control().policy(database).max_size {
        let bytes = u32::try_from(results.len()).unwrap_or(u32::MAX);
        let row = keys::receipt_bytes(database);
        if adjust_count(txn, &row, bytes.into())? > limit.max(MIN_BUDGET_BYTES) {
            adjust_count(txn, &row, -i64::from(bytes))?;
            return Ok(StoredResults::Omitted);
        }
        charge = Some((database, bytes));
    }

    let mut count = 0;
    for part in results.chunks(CHUNK_SIZE) {
        let header = record::encode(&Meta { checksum: checksum(part), ..Meta::default() }, &[]);
        let part = Blob(results.0.slice_ref(part));
        txn.write(&keys::receipt_part(session, count), Contents::of_value(&header, &part), None)?;
        count += 1;
    }
    Ok(StoredResults::Parts { count, charge })
}
