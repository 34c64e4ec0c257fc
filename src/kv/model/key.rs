//! Keys in their stored form.
//!
//! A key whose name is too long cannot be created, so it is missing for every other command. A cache that
//! uses whole queries as keys then gets a miss instead of an error. Such a name is cut to one byte more than
//! the limit, which keeps it impossible, and bounds what it costs.

use crate::api::slots::{slot, split_database, stored_key};
use crate::encoding::codec::Blob;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::fmt;
use std::ops::Deref;

/// Maximum length of the name of a key in bytes. Percent-encoded, it still fits a URL and the header of an archive.
pub const MAX_KEY_LEN: usize = 16 << 10;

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
    #[inline]
    pub fn new(database: u8, name: Blob) -> Key {
        if database == 0 && (1..=MAX_KEY_LEN).contains(&name.len()) {
            return Key(name);
        }
        // In database 0, the name may be the stored form of another database's key.
        let kept = name.len().min(MAX_KEY_LEN + 1 + name.len() - split_database(&name).1.len());
        Key(stored_key(database, &name[..kept]).into())
    }

    /// Creates a key from its stored form, which is how the HTTP API names keys.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::KeyEmpty`].
    pub fn from_stored(stored: Blob) -> Result<Key> {
        if stored.is_empty() {
            return Err(Error::new(ErrorCode::KeyEmpty, "the key is empty").hint(length_hint()));
        }
        Ok(Key::new(0, stored))
    }

    /// Checks that the key can be created.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::KeyTooLong`].
    #[inline]
    pub fn check_length(&self) -> Result<()> {
        if self.len() <= MAX_KEY_LEN || self.name().len() <= MAX_KEY_LEN {
            return Ok(());
        }
        let error =
            Error::new(ErrorCode::KeyTooLong, "the key is too long").outcome(ErrorOutcome::NothingWritten);
        Err(error.hint(length_hint()))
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

fn length_hint() -> String {
    format!("keys must be 1 to {MAX_KEY_LEN} bytes long")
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
pub type Keys<'a> = SmallVec<&'a Key, 2>;
