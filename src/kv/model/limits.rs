//! The limits that can be checked without reading any data.

use crate::error::{Error, ErrorCode, Result};
use std::time::Duration;

/// The upper bound of `--max-value`, in bytes. Chunks are numbered with 32 bits.
pub const MAX_VALUE_SIZE: u64 = 1 << 46;

/// The two limits on a transaction that the operator chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionLimits {
    /// Applies separately to the request, the effects, the reply and the memory of a script.
    pub bytes: u64,
    /// The time that evaluation may take.
    pub time: Duration,
}

impl TransactionLimits {
    /// The bounds of `bytes`.
    pub const MIN_BYTES: u64 = 16 << 20;
    pub const MAX_BYTES: u64 = 1 << 30;
}

impl Default for TransactionLimits {
    fn default() -> TransactionLimits {
        TransactionLimits { bytes: 256 << 20, time: Duration::from_secs(10) }
    }
}

/// The limits on one transaction of a request, including its preconditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    /// Maximum size of a value in bytes.
    pub value_bytes: u64,
    /// Maximum encoded size in bytes.
    pub bytes: usize,
    /// Maximum number of keys, and of commands. A command may have twice as many arguments.
    pub keys: usize,
}

impl RequestLimits {
    /// Returns the limits of a node with this `--max-value` and [`TransactionLimits::bytes`].
    pub const fn new(value_bytes: u64, transaction_bytes: u64) -> RequestLimits {
        /// The memory that a command and its key take while they are parsed and evaluated.
        const BYTES_PER_KEY: u64 = 128;
        let keys = (transaction_bytes / BYTES_PER_KEY) as usize;
        RequestLimits { value_bytes, bytes: transaction_bytes as usize, keys }
    }

    /// Returns the [size](crate::api::Item::size_of) of the largest item of a collection. It leaves room for
    /// the keys, pages and commands that restoring the item takes.
    pub fn item_bytes(&self) -> usize {
        self.bytes - (32 * super::MAX_KEY_LEN).min(self.bytes / 2)
    }

    /// Checks the number of a command's arguments, including its name, and their total size.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::RequestTooLarge`].
    pub fn check_arguments(&self, count: usize, bytes: usize) -> Result<()> {
        match (count <= 2 * self.keys + 1, bytes <= self.bytes) {
            (true, true) => Ok(()),
            (_, false) => Err(self.too_many_bytes()),
            (false, true) => Err(self.too_many_keys()),
        }
    }

    pub fn too_many_keys(&self) -> Error {
        let keys = self.keys;
        let arguments = 2 * self.keys;
        let detail = format!(
            "a command or transaction is limited to {keys} keys, and a command to {arguments} arguments"
        );
        Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into smaller ones")
    }

    pub fn too_many_bytes(&self) -> Error {
        let detail = format!("a command or transaction is limited to {} MiB", self.bytes >> 20);
        Error::new(ErrorCode::RequestTooLarge, detail)
            .hint("split it, and store larger values with a plain SET or over HTTP")
    }
}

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
