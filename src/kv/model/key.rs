//! Keys in their stored form.

use crate::api::slots::{slot, split_database, stored_key};
use crate::encoding::codec::Blob;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::fmt;
use std::ops::Deref;

/// Maximum length of a stored key in bytes, including its database prefix.
pub const MAX_KEY_LEN: usize = 4096;

/// Marks the name under which a restore or an import builds a large value before it replaces a key.
pub const STAGING_INFIX: &str = ".catstore-staging-";

/// Returns whether `key` ends with [`STAGING_INFIX`] and a number of 16 digits.
pub fn is_staging_key(key: &[u8]) -> bool {
    key.split_last_chunk::<16>().is_some_and(|(stem, _)| stem.ends_with(STAGING_INFIX.as_bytes()))
}

/// A key as it is stored: the prefix of its Redis database (empty for database 0), followed by its name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key(Blob);

impl Key {
    /// Creates the key `name` in `database`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::KeyTooLong`].
    pub fn new(database: u8, name: Blob) -> Result<Key> {
        check_length(name.len().max(1))?;
        Key::from_stored(if database == 0 && !name.is_empty() {
            name
        } else {
            stored_key(database, &name).into()
        })
    }

    /// Creates a key from its stored form, which is how the HTTP API names keys.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::KeyEmpty`] or [`ErrorCode::KeyTooLong`].
    pub fn from_stored(stored: Blob) -> Result<Key> {
        check_length(stored.len()).map(|()| Key(stored))
    }

    /// The Redis database that the key belongs to.
    pub fn database(&self) -> u8 {
        split_database(self).0
    }

    /// The key without its database prefix.
    pub fn name(&self) -> &[u8] {
        split_database(self).1
    }

    pub fn slot(&self) -> u16 {
        slot(self)
    }

    /// Returns the stored form.
    pub fn into_blob(self) -> Blob {
        self.0
    }
}

fn check_length(length: usize) -> Result<()> {
    let code = match length {
        0 => ErrorCode::KeyEmpty,
        1..=MAX_KEY_LEN => return Ok(()),
        _ => ErrorCode::KeyTooLong,
    };
    Err(Error::new(code, format!("the key is {length} bytes long")).hint("keys must be 1 to 4096 bytes long"))
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl std::borrow::Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Key({}:{})", self.database(), printable(self.name()))
    }
}

/// The keys of a command.
pub type Keys<'a> = SmallVec<[&'a Key; 2]>;
