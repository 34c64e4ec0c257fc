//! The form of a database's token: a fixed prefix, the number of the database, `_`, and the secret.

use super::slots::DATABASE_COUNT;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The start of every token of a database, and of no other token.
pub const DATABASE_TOKEN_PREFIX: &str = "catdb";
const SECRET_BYTES: usize = 32;

/// Returns the number in a database's token, or `None` for any other text. It does not prove that the token is valid.
pub fn database_of_token(token: &str) -> Option<u8> {
    let (number, _) = token.strip_prefix(DATABASE_TOKEN_PREFIX)?.split_once('_')?;
    number.parse().ok().filter(|number| *number < DATABASE_COUNT)
}

/// The random part of a token: 64 hexadecimal digits. A request that brings its own is safe to repeat. The debug output
/// is redacted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct TokenSecret(String);

impl TokenSecret {
    /// Creates a secret.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Io`] if the operating system supplies no random bytes.
    pub fn random() -> Result<TokenSecret> {
        let mut random = [0; SECRET_BYTES];
        getrandom::fill(&mut random)
            .map_err(|error| Error::new(ErrorCode::Io, format!("cannot generate a token: {error}")))?;
        Ok(TokenSecret(random.iter().map(|byte| format!("{byte:02x}")).collect()))
    }

    /// Returns the token for `database`.
    pub fn token(&self, database: u8) -> String {
        format!("{DATABASE_TOKEN_PREFIX}{database}_{}", self.0)
    }
}

impl TryFrom<String> for TokenSecret {
    type Error = String;

    fn try_from(text: String) -> Result<TokenSecret, String> {
        if text.len() != 2 * SECRET_BYTES || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(format!("a secret has {} random hexadecimal digits", 2 * SECRET_BYTES));
        }
        Ok(TokenSecret(text))
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("TokenSecret(..)")
    }
}
