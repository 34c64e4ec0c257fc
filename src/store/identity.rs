//! `identity.json`: who a data folder belongs to, written atomically and checked against its own checksum.

use super::fs_util;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The name of the file in a data folder.
pub const FILE_NAME: &str = "identity.json";

/// The format version of the data directory. A directory with any other version is rejected.
pub const FORMAT_VERSION: u32 = 2;

/// The incarnation of a group that was never promoted.
pub const FIRST_INCARNATION: u64 = 1;

/// What a node is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A node that keeps the topology.
    Master,
    /// A node that stores keys.
    Worker,
}

impl Role {
    /// `master` or `worker`.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Master => "master",
            Role::Worker => "worker",
        }
    }
}

/// The contents of `identity.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// [`FORMAT`] of the catstore that wrote it.
    pub format: u32,
    /// Master or worker.
    pub role: Role,
    /// 32 random hexadecimal digits, made with the folder.
    pub uuid: String,
    /// Authenticates the frames of the log, so that a client cannot store a value that recovery takes for a frame.
    /// Unlike the uuid, it never leaves the data directory.
    pub log_secret: u64,
    /// The cluster, once it is known.
    pub cluster: Option<String>,
    /// The worker's (or master's) index, once it is known.
    pub index: Option<u32>,
    /// The group, once it is known.
    pub group: Option<u32>,
    /// The incarnation of the group, which `promote` raises and nothing lowers. A new group has 1.
    pub incarnation: u64,
    /// The incarnation that is to begin with this folder's copy, from before its membership is changed until that is done.
    pub pending_promotion: Option<u64>,
    /// The incarnation that began with this folder, from a copy or from nothing: it serves only once the masters have said
    /// which slots are its own.
    pub promoted_incarnation: Option<u64>,
    /// True once the stores (`log/` and `state/`) were made whole; until then what lies there is half-made.
    pub bootstrapped: bool,
    /// How often the stores were opened.
    pub start_count: u64,
    /// The run that began to start and that no master has confirmed yet. The next start repeats its number and
    /// counts nothing, so that a start that died on the way is no copy, and a copy that was refused stays refused.
    pub pending_run: Option<u64>,
    /// The machine's boot id at the last start.
    pub boot_id: String,
    /// When it was booted, in milliseconds since 1970, by the time of day at the first start since then.
    pub boot_time_ms: u64,
}

impl Identity {
    /// The identity of a new folder: a fresh uuid, no cluster, no stores.
    ///
    /// Errors: [`Kind::System`] if the operating system has no randomness.
    pub fn generate(role: Role) -> Result<Identity> {
        Ok(Identity {
            format: FORMAT_VERSION,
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

/// A number from the system's random source.
pub fn random_u64() -> Result<u64> {
    getrandom::u64()
        .map_err(|cause| Error::new(ErrorCode::Io, format!("the system gives no random bytes: {cause}")))
}

/// 32 random hexadecimal digits.
pub fn random_id() -> Result<String> {
    Ok(format!("{:016x}{:016x}", random_u64()?, random_u64()?))
}

/// Reads and checks `identity.json` in `folder`; `None` if there is none.
///
/// Errors: [`crate::error::Kind::Damaged`] (naming the file) if its checksum or form is wrong,
/// [`crate::error::Kind::Foreign`] if it has another format version.
pub fn read(folder: &Path) -> Result<Option<Identity>> {
    let path = folder.join(FILE_NAME);
    let Some(content) = fs_util::read_checksummed(&path)? else {
        return Ok(None);
    };
    // The format is read alone first: a newer one may have fields of another shape.
    let document: serde_json::Value =
        serde_json::from_str(&content).map_err(|cause| fs_util::corruption_error(&path, cause))?;
    let format = document.get("format").and_then(serde_json::Value::as_u64);
    match format {
        Some(format) if format > u64::from(FORMAT_VERSION) => {
            let detail =
                format!("{} has format {format}, this catstore knows {FORMAT_VERSION}", folder.display());
            Err(Error::new(ErrorCode::IncompatibleDataDir, detail).hint("use a newer catstore"))
        }
        Some(format) if format < u64::from(FORMAT_VERSION) => {
            let detail = format!(
                "{} has format {format}, but this catstore requires format {FORMAT_VERSION}",
                folder.display()
            );
            Err(Error::new(ErrorCode::IncompatibleDataDir, detail).hint(
                "run `catstore backup` with the older catstore, then `catstore restore` into a new cluster",
            ))
        }
        Some(_) => {
            let identity: Identity =
                serde_json::from_value(document).map_err(|cause| fs_util::corruption_error(&path, cause))?;
            Ok(Some(identity))
        }
        None => Err(fs_util::corruption_error(&path, "it names no format")),
    }
}

/// Writes `identity.json` atomically: a temporary file, synced, renamed, the folder synced.
pub fn write(folder: &Path, identity: &Identity) -> Result<()> {
    let document = serde_json::to_string_pretty(identity)
        .map_err(|cause| Error::new(ErrorCode::Io, "cannot encode an identity").cause(cause))?;
    fs_util::write_checksummed(folder, FILE_NAME, &format!("{document}\n"))
}

#[cfg(test)]
#[path = "identity_tests.rs"]
mod tests;
