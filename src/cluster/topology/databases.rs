//! The settings and the tokens of databases.

use crate::api::DeclaredToken;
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
    /// Whether it comes from a declaration, so that the next one replaces it.
    #[serde(default)]
    pub is_declared: bool,
}

/// Leaves out the hash, which must not reach a log.
impl fmt::Debug for DatabaseToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "DatabaseToken({}/{})", self.database, self.name)
    }
}

impl DatabaseToken {
    /// Returns a declared token. Its name comes from its hash, and so does not depend on its place in the declaration.
    pub fn declared(database: u8, token: &DeclaredToken) -> DatabaseToken {
        let hash = DatabaseToken::hash_of(token.secret.token().as_bytes());
        let name = format!("declared-{}", &DatabaseToken::hash_of(hash.as_bytes())[..8]);
        DatabaseToken { database, name, hash, read_only: token.read_only, is_declared: true }
    }

    /// Returns the BLAKE3 hash of a token in hexadecimal. Tokens are long and random, so they need no salt.
    pub fn hash_of(token: &[u8]) -> String {
        blake3::hash(token).to_string()
    }
}
