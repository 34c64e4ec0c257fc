//! Digests of the replicated rows, which are equal on all members at the same applied index.

use crate::error::Result;
use crate::store::state::View;
use crate::store::{keys, record};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// Rows are buffered because BLAKE3 is several times faster on long input.
const BUFFER_BYTES: usize = 64 << 10;

/// A digest of all replicated rows as of one entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The index of the entry.
    pub index: u64,
    /// The hexadecimal BLAKE3 hash of each row's key and contents, both prefixed by their length (u32,
    /// big-endian). A value is represented by its checksum, which was verified when the value was written.
    pub hash: String,
    /// The number of rows.
    pub rows: u64,
}

/// Computes the digest of `view`, which reflects entry `index`. Returns `None` as soon as `stop` returns
/// true.
///
/// # Errors
///
/// Returns any error from [`View::scan`].
pub fn compute(view: &dyn View, index: u64, stop: &dyn Fn() -> bool) -> Result<Option<Digest>> {
    let mut hasher = blake3::Hasher::new();
    let mut buffer = Vec::with_capacity(2 * BUFFER_BYTES);
    let mut rows = 0;
    let mut stopped = false;
    view.scan(&[], keys::END, &mut |row, value| {
        if stop() {
            stopped = true;
            return ControlFlow::Break(());
        }
        if keys::is_local(row) {
            return ControlFlow::Continue(());
        }
        for field in [row, record::digest_bytes(row, value)] {
            buffer.extend_from_slice(&(field.len() as u32).to_be_bytes());
            buffer.extend_from_slice(field);
        }
        if buffer.len() >= BUFFER_BYTES {
            hasher.update(&buffer);
            buffer.clear();
        }
        rows += 1;
        ControlFlow::Continue(())
    })?;
    hasher.update(&buffer);
    Ok((!stopped).then(|| Digest { index, hash: hasher.finalize().to_hex().to_string(), rows }))
}
