//! `identity.json`, which records the node that owns a data directory. The file is checksummed and replaced
//! atomically.

use super::fs_util;
use crate::api::NodeKind;
use crate::error::{Error, ErrorCode, Result};
use crate::system::random_u64;
use crate::version::{NEWEST_VERSION, OLDEST_VERSION};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The name of the identity file within a data directory.
pub const FILE_NAME: &str = "identity.json";

/// The incarnation of a group in which no member has ever been promoted.
pub const FIRST_INCARNATION: u64 = 1;

/// The contents of `identity.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The newest [version](crate::version) that the directory may hold data of.
    pub format: u32,
    /// The role of the node that owns the directory.
    pub role: NodeKind,
    /// 32 random hexadecimal digits, generated when the directory is created.
    pub uuid: String,
    /// Authenticates log frames, so that a client cannot store a value that recovery would mistake for a
    /// frame. Unlike the UUID, it never leaves the data directory.
    pub log_secret: u64,
    /// The cluster ID, once known.
    pub cluster: Option<String>,
    /// The index of the worker or master, once assigned.
    pub index: Option<u32>,
    /// The group that the node belongs to, once assigned.
    pub group: Option<u32>,
    /// The group's incarnation. It starts at [`FIRST_INCARNATION`], is raised by `catstore promote`, and
    /// never decreases.
    pub incarnation: u64,
    /// The incarnation that an unfinished promotion is starting. Set before the membership is changed and
    /// cleared when the promotion completes.
    pub pending_promotion: Option<u64>,
    /// The incarnation that was started by promoting this node, whether or not it had any data. The node does not
    /// serve requests until the masters have told it which slots it owns.
    pub promoted_incarnation: Option<u64>,
    /// Whether `log/` and `state/` have been fully created. Until then, their contents are ignored.
    pub bootstrapped: bool,
    /// The number of times the node has started. Masters use it to detect a stale copy of the directory.
    pub start_count: u64,
    /// The run ID of a start that no master has confirmed yet. The next start reuses it and does not
    /// increment `start_count`. This way, an interrupted start is not mistaken for a copy of the directory,
    /// and a rejected copy cannot reach the original's `start_count` by restarting.
    pub pending_run: Option<u64>,
    /// The kernel's boot ID at the last start.
    pub boot_id: String,
    /// When the machine booted, in milliseconds since the Unix epoch. Derived from the wall clock at the
    /// first start after that boot.
    pub boot_time_ms: u64,
}

impl Identity {
    /// Generates the identity of a new data directory, which has no cluster and no stores yet.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Io`] if the operating system's random source fails.
    pub fn generate(role: NodeKind) -> Result<Identity> {
        Ok(Identity {
            format: OLDEST_VERSION,
            role,
            uuid: random_id()?,
            log_secret: random_u64()?,
            cluster: None,
            index: None,
            group: None,
            incarnation: FIRST_INCARNATION,
            pending_promotion: None,
            promoted_incarnation: None,
            bootstrapped: false,
            start_count: 0,
            pending_run: None,
            boot_id: String::new(),
            boot_time_ms: 0,
        })
    }
}

/// Returns 32 random hexadecimal digits.
pub fn random_id() -> Result<String> {
    Ok(format!("{:016x}{:016x}", random_u64()?, random_u64()?))
}

/// Fails with [`ErrorCode::IncompatibleDataDir`] if `dir` has a format that this build does not support.
/// Writes nothing.
pub fn check_format(dir: &Path) -> Result<()> {
    read(dir).err().filter(|error| error.code() == ErrorCode::IncompatibleDataDir).map_or(Ok(()), Err)
}

/// Reads and validates the identity file in `dir`. Returns `None` if it does not exist.
///
/// # Errors
///
/// - [`ErrorCode::Corrupt`] if the checksum does not match or the content is malformed.
/// - [`ErrorCode::IncompatibleDataDir`] if this build does not support the format.
/// - [`ErrorCode::Io`] if the file cannot be read.
pub fn read(dir: &Path) -> Result<Option<Identity>> {
    let path = dir.join(FILE_NAME);
    let Some(content) = fs_util::read_checksummed(&path)? else {
        return Ok(None);
    };
    // Check the version before deserializing, because other versions may have different fields.
    let document: serde_json::Value =
        serde_json::from_str(&content).map_err(|cause| fs_util::corruption_error(&path, cause))?;
    let format = document.get("format").and_then(serde_json::Value::as_u64);
    match format {
        Some(format) if format > u64::from(NEWEST_VERSION) => {
            let detail = format!(
                "{} has format {format}, but this catstore supports only those up to {NEWEST_VERSION}; \
                 nothing was changed",
                dir.display()
            );
            Err(Error::new(ErrorCode::IncompatibleDataDir, detail)
                .hint("use a newer catstore; once every node has been upgraded, none can be rolled back"))
        }
        Some(format) if format < u64::from(OLDEST_VERSION) => {
            let detail = format!(
                "{} has format {format}, but this catstore needs at least {OLDEST_VERSION}; nothing was changed",
                dir.display()
            );
            Err(Error::new(ErrorCode::IncompatibleDataDir, detail).hint(
                "upgrade one release at a time; or run `catstore backup` with the older catstore, and \
                 restore it into a new \
                 cluster",
            ))
        }
        Some(_) => {
            let identity: Identity =
                serde_json::from_value(document).map_err(|cause| fs_util::corruption_error(&path, cause))?;
            Ok(Some(identity))
        }
        None => Err(fs_util::corruption_error(&path, "the format version is missing")),
    }
}

/// Atomically and durably replaces the identity file in `dir`.
///
/// # Errors
///
/// [`ErrorCode::Io`] if the file cannot be written.
pub fn write(dir: &Path, identity: &Identity) -> Result<()> {
    let document = serde_json::to_string_pretty(identity)
        .map_err(|cause| Error::new(ErrorCode::Io, "cannot encode the node identity").cause(cause))?;
    fs_util::write_checksummed(dir, FILE_NAME, &format!("{document}\n"))
}

#[cfg(test)]
mod tests;
