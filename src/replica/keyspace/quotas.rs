//! Per-tenant counts of sessions and unfinished uploads.
//!
//! Each count is a row that changes in the same batch as the rows it counts, so it is replicated and included in snapshots.
//! Counts do not migrate: the target of a migration counts the rows as it imports them.

use crate::error::{Error, ErrorCode, Result};
use crate::replica::changes::Changes;
use crate::replica::tenant::Tenant;
use crate::store::keys;

/// The count in `row`; an absent row means zero.
fn count(changes: &Changes<'_>, row: &[u8]) -> Result<u64> {
    let Some(value) = changes.get(row)? else { return Ok(0) };
    let bytes =
        value.try_into().map_err(|_| Error::new(ErrorCode::Corrupt, "a tenant's count is corrupt"))?;
    Ok(u64::from_le_bytes(bytes))
}

fn add(changes: &mut Changes<'_>, row: Vec<u8>, delta: i64) -> Result<()> {
    match count(changes, &row)?.saturating_add_signed(delta) {
        0 => changes.delete(row),
        count => changes.put(row, count.to_le_bytes().to_vec()),
    }
    Ok(())
}

/// True if `tenant` is below its limit of sessions.
pub(super) fn may_add_session(changes: &Changes<'_>, tenant: Tenant) -> Result<bool> {
    Ok(count(changes, &keys::session_count(tenant.0))? < tenant.max_sessions())
}

/// True if `tenant` is below its limit of unfinished uploads.
pub(super) fn may_add_upload(changes: &Changes<'_>, tenant: Tenant) -> Result<bool> {
    Ok(count(changes, &keys::upload_count(tenant.0))? < tenant.max_uploads())
}

/// Records that a session of `tenant` was added (1) or removed (-1).
pub(super) fn count_session(changes: &mut Changes<'_>, tenant: Tenant, delta: i64) -> Result<()> {
    add(changes, keys::session_count(tenant.0), delta)
}

/// Records that `row` was added (1) or removed (-1). Does nothing unless it is the row of an upload.
pub(super) fn count_upload(changes: &mut Changes<'_>, row: &[u8], delta: i64) -> Result<()> {
    let Some(name) = keys::upload_name(row) else { return Ok(()) };
    add(changes, keys::upload_count(Tenant::of_upload(name).0), delta)
}
