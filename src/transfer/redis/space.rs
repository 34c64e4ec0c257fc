//! The disk space for what the source has sent, and the import has yet to apply.

use crate::error::{Error, ErrorCode, Result};
use std::fs::File;
use std::io;

pub fn spool_error(error: io::Error) -> Error {
    Error::new(
        ErrorCode::Io,
        format!("cannot keep what the source sends in {}", std::env::temp_dir().display()),
    )
    .cause(error)
    .hint("set TMPDIR to a directory with more free space")
}

/// Fails if `used` bytes are more than what is still free next to `file`. That is left to others, such as a worker.
pub fn check_space(file: &File, used: u64) -> Result<()> {
    let space = rustix::fs::fstatvfs(file).map_err(|error| spool_error(error.into()))?;
    if used <= space.f_bavail.saturating_mul(space.f_frsize) {
        Ok(())
    } else {
        Err(spool_error(io::Error::other("it would take more than half of the free space")))
    }
}
