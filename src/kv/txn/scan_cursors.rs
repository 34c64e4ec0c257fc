//! The cursors of `SCAN` in scripts. A cursor is a number, so it cannot hold the key at which the scan continues.

use crate::access::Tenant;
use crate::codec::Blob;
use parking_lot::Mutex;
use std::collections::HashMap;

/// The size at which a generation is full.
const GENERATION_BYTES: usize = 512 << 10;
const CURSOR_OVERHEAD: usize = 64;
/// Lua 5.1 and `cjson` print 14 digits of a number.
const CURSOR_BITS: u32 = 46;

/// The recently issued cursors of each tenant. They are only hints, and are not replicated.
#[derive(Debug, Default)]
pub struct ScanCursors(Mutex<HashMap<Tenant, Generations>>);

#[derive(Debug, Default)]
struct Generations {
    current: HashMap<u64, Blob>,
    current_bytes: usize,
    previous: HashMap<u64, Blob>,
}

impl ScanCursors {
    /// Returns the cursor for the keys after the stored key `after`. It is never 0.
    pub fn issue(&self, tenant: Tenant, after: &[u8]) -> u64 {
        let hash =
            blake3::hash(after).as_bytes().iter().take(8).fold(0, |bits, byte| bits << 8 | u64::from(*byte));
        let (cursor, mut tenants) = (hash >> (64 - CURSOR_BITS) | 1, self.0.lock());
        let cursors = tenants.entry(tenant).or_default();
        if cursors.current_bytes >= GENERATION_BYTES {
            *cursors =
                Generations { previous: std::mem::take(&mut cursors.current), ..Generations::default() };
        }
        if cursors.current.insert(cursor, after.to_vec().into()).is_none() {
            cursors.current_bytes += CURSOR_OVERHEAD + after.len();
        }
        cursor
    }

    /// Returns the key that `cursor` was issued for, unless that has been forgotten.
    pub fn resolve(&self, tenant: Tenant, cursor: u64) -> Option<Blob> {
        let tenants = self.0.lock();
        let Generations { current, previous, .. } = tenants.get(&tenant)?;
        current.get(&cursor).or_else(|| previous.get(&cursor)).cloned()
    }
}
