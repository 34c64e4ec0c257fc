//! The form of a database's token: `catdb_`, and a secret of random letters and digits.
//!
//! A token does not say which database it has, so it can be generated before the cluster exists.

use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;

/// The start of every token of a database, and of no other token.
pub const DATABASE_TOKEN_PREFIX: &str = "catdb";
const RANDOM_BYTES: usize = 32;
const SECRET_LEN: RangeInclusive<usize> = 32..=128;

/// Returns whether `token` claims to be that of a database. If it is not valid, no node accepts it.
pub fn is_database_token(token: &[u8]) -> bool {
    token.starts_with(DATABASE_TOKEN_PREFIX.as_bytes())
}

/// The random part of a token: 32 to 128 letters and digits. It is parsed from that, or from the whole token. A request
/// that brings its own is safe to repeat. The debug output is redacted.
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
        let mut random = [0; RANDOM_BYTES];
        getrandom::fill(&mut random)
            .map_err(|error| Error::new(ErrorCode::Io, format!("cannot generate a token: {error}")))?;
        Ok(TokenSecret(random.iter().map(|byte| format!("{byte:02x}")).collect()))
    }

    /// Returns the whole token.
    pub fn token(&self) -> String {
        format!("{DATABASE_TOKEN_PREFIX}_{}", self.0)
    }
}

impl TryFrom<String> for TokenSecret {
    type Error = String;

    fn try_from(text: String) -> Result<TokenSecret, String> {
        let secret = text.strip_prefix(&format!("{DATABASE_TOKEN_PREFIX}_")).unwrap_or(&text);
        if !SECRET_LEN.contains(&secret.len()) || !secret.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(format!(
                "a token is `{DATABASE_TOKEN_PREFIX}_` and {} to {} random letters or digits",
                SECRET_LEN.start(),
                SECRET_LEN.end()
            ));
        }
        Ok(TokenSecret(secret.to_owned()))
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("TokenSecret(..)")
    }
}
