//! Libraries of functions, as they are stored. See `docs/decisions/functions.md`.

use super::command_error::CommandError;
use super::counters::first_slot;
use crate::access::Caller;
use crate::api::SlotSet;
use crate::api::slots::slots_in;
use crate::encoding::codec::{self, Blob};
use crate::error::{Error, ErrorCode, Result};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The limit on the encoded libraries of one owner. They share a row, which must be no larger than a chunk.
pub const MAX_CATALOG_BYTES: usize = 1 << 20;
/// The limit on the functions of one owner, and therefore on its libraries.
pub const MAX_FUNCTIONS: usize = 4096;

/// The flags of a function, in the order of their bits. Only the first has an effect.
pub const FUNCTION_FLAGS: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// The clients that see the same libraries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LibraryOwner {
    /// All clients without a database's token, whichever database they have selected.
    Cluster,
    /// The tokens of this database.
    Database(u8),
}

impl LibraryOwner {
    /// Returns the owner of the libraries that `caller` calls.
    pub fn of(caller: &Caller) -> LibraryOwner {
        caller.own_database().into()
    }

    pub fn database(self) -> Option<u8> {
        match self {
            LibraryOwner::Cluster => None,
            LibraryOwner::Database(database) => Some(database),
        }
    }

    /// Returns the slots in which the functions can run. Each group with any of them has a copy of the catalog.
    pub fn slots(self) -> SlotSet {
        slots_in(self.database())
    }

    /// Returns the slot of the *home*: the group that evaluates changes to the catalog.
    pub fn home_slot(self) -> u16 {
        first_slot(self.database().unwrap_or(0))
    }
}

impl From<Option<u8>> for LibraryOwner {
    fn from(database: Option<u8>) -> LibraryOwner {
        database.map_or(LibraryOwner::Cluster, LibraryOwner::Database)
    }
}

impl fmt::Display for LibraryOwner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LibraryOwner::Cluster => formatter.write_str("the cluster"),
            LibraryOwner::Database(database) => write!(formatter, "database {database}"),
        }
    }
}

/// All libraries of one owner.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// Rises with each change. Of two copies, the one with the higher version wins, so an empty catalog is stored too.
    pub version: u64,
    /// By name.
    pub libraries: BTreeMap<String, Library>,
}

/// The source of a library, and what it has registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Library {
    pub source: Blob,
    pub functions: Vec<FunctionInfo>,
    /// The import that has loaded it, whose source may flush it again.
    pub import: Option<u32>,
}

/// The arguments of `redis.register_function`, without the callback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionInfo {
    pub name: String,
    pub description: Option<Blob>,
    /// A bit for each of [`FUNCTION_FLAGS`].
    pub flags: u8,
}

impl FunctionInfo {
    pub fn is_read_only(&self) -> bool {
        self.flags & 1 != 0
    }
}

/// Identifies a group's copy of a catalog, so that a call need not read it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The version of the catalog, or 0 if there is none.
    pub version: u64,
    /// The BLAKE3 hash of its row. A transaction that is rolled back may have used the same version.
    pub hash: [u8; 32],
    /// Whether all groups are known to have received this version.
    pub is_settled: bool,
}

/// Decodes a row or a reply that describes libraries.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`].
pub fn decode<T: serde::de::DeserializeOwned>(bytes: &Bytes) -> Result<T> {
    codec::decode(bytes).map_err(|error| {
        Error::new(ErrorCode::Corrupt, "cannot decode the libraries of functions").cause(error)
    })
}

/// Returns the error for libraries that exceed the limits of a catalog.
pub fn catalog_full() -> CommandError {
    CommandError::limit(format_args!(
        "all libraries together may have at most {MAX_CATALOG_BYTES} bytes and {MAX_FUNCTIONS} functions"
    ))
}

impl Catalog {
    pub fn functions(&self) -> impl Iterator<Item = &FunctionInfo> {
        self.libraries.values().flat_map(|library| &library.functions)
    }

    pub fn sources(&self) -> impl Iterator<Item = &[u8]> {
        self.libraries.values().map(|library| &library.source[..])
    }

    /// Checks that the libraries are within the limits.
    pub fn check_size(&self) -> Result<(), CommandError> {
        let bytes = postcard::serialized_size(&self.libraries).unwrap_or(usize::MAX);
        if bytes > MAX_CATALOG_BYTES || self.functions().count() > MAX_FUNCTIONS {
            return Err(catalog_full());
        }
        Ok(())
    }

    /// Checks that no two functions have the same name, ignoring case.
    pub fn check_names(&self) -> Result<(), CommandError> {
        let mut names = BTreeSet::new();
        for FunctionInfo { name, .. } in self.functions() {
            if !names.insert(name.to_ascii_lowercase()) {
                return Err(format!("ERR Function {name:.128} already exists").into());
            }
        }
        Ok(())
    }
}
