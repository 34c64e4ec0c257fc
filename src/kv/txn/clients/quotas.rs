//! Counts the sessions and uploads of each tenant, and the size of the receipts of each database.

use crate::access::Tenant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::Failure;
use crate::kv::txn::Txn;
use crate::store::keys;

/// A resource that is counted per tenant. The counts do not migrate: the target counts rows as it imports
/// them.
#[derive(Debug, Clone, Copy)]
pub enum Counted {
    Sessions,
    Uploads,
}

/// Adds `delta` to a tenant's count, and returns the result.
pub fn adjust_quota(txn: &mut Txn<'_>, quota: Counted, tenant: Tenant, delta: i64) -> Result<u64, Failure> {
    let row = match quota {
        Counted::Sessions => keys::session_count(tenant.0),
        Counted::Uploads => keys::upload_count(tenant.0),
    };
    adjust_count(txn, &row, delta)
}

/// Adds `delta` to the count in `row`, and returns the result.
pub(super) fn adjust_count(txn: &mut Txn<'_>, row: &[u8], delta: i64) -> Result<u64, Failure> {
    let stored = txn.get(row)?.map_or(Ok([0; 8]), <[u8; 8]>::try_from);
    let stored = stored.map_err(|_| Error::new(ErrorCode::Corrupt, "a tenant's count is corrupt"))?;
    let count = u64::from_le_bytes(stored).saturating_add_signed(delta);
    match count {
        0 => txn.delete_row(row)?,
        _ => txn.put(row, &count.to_le_bytes())?,
    }
    Ok(count)
}
