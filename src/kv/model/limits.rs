//! The limits that can be checked without reading any data.

use crate::error::{Error, ErrorCode, Result};

/// The upper bound of `--max-value`, in bytes. Chunks are numbered with 32 bits.
pub const MAX_VALUE_SIZE: u64 = 1 << 46;

/// Maximum encoded size of a transaction in bytes, including its preconditions.
pub const MAX_TRANSACTION_BYTES: usize = 8 << 20;

/// Maximum number of keys in a transaction, including those of its preconditions.
pub const MAX_TRANSACTION_KEYS: usize = 32 << 10;

/// Checks the size of a value against the worker's `--max-value`.
///
/// # Errors
///
/// Returns [`ErrorCode::ValueTooLarge`] if `size` exceeds `limit`.
pub fn check_value_size(size: u64, limit: u64) -> Result<()> {
    if size <= limit {
        return Ok(());
    }
    Err(Error::new(ErrorCode::ValueTooLarge, format!("the value is {size} bytes long; the limit is {limit}"))
        .hint("raise the limit with the worker's --max-value option"))
}

/// Returns the error for a transaction that exceeds [`MAX_TRANSACTION_KEYS`], or for a command with more than
/// twice that number of arguments.
pub fn too_many_keys() -> Error {
    let (keys, arguments) = (MAX_TRANSACTION_KEYS, 2 * MAX_TRANSACTION_KEYS);
    let detail =
        format!("a command or transaction is limited to {keys} keys, and a command to {arguments} arguments");
    Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into smaller ones")
}

/// Returns the error for a transaction that exceeds [`MAX_TRANSACTION_BYTES`].
pub fn too_many_bytes() -> Error {
    let detail = format!("a command or transaction is limited to {} MiB", MAX_TRANSACTION_BYTES >> 20);
    Error::new(ErrorCode::RequestTooLarge, detail)
        .hint("split it, and store larger values with a plain SET or over HTTP")
}
