//! The settings and the tokens of databases.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A token that reaches one database. Only its hash is stored.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseToken {
    pub database: u8,
    /// Unique within the database.
    pub name: String,
    /// See [`DatabaseToken::hash_of`].
    pub hash: String,
    pub read_only: bool,
}

/// Leaves out the hash, which must not reach a log.
impl fmt::Debug for DatabaseToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "DatabaseToken({}/{})", self.database, self.name)
    }
}

impl DatabaseToken {
    /// Returns the BLAKE3 hash of a token in hexadecimal. Tokens are long and random, so they need no salt.
    pub fn hash_of(token: &[u8]) -> String {
        blake3::hash(token).to_string()
    }
}
