//! The form of a database's token: a fixed prefix, the number of the database, `_`, and the secret.

use super::slots::DATABASE_COUNT;

/// The start of every token of a database, and of no other token.
pub const DATABASE_TOKEN_PREFIX: &str = "catdb";

/// Returns the number in a database's token, or `None` for any other text. It does not prove that the token is valid.
pub fn database_of_token(token: &str) -> Option<u8> {
    let (number, _) = token.strip_prefix(DATABASE_TOKEN_PREFIX)?.split_once('_')?;
    number.parse().ok().filter(|number| *number < DATABASE_COUNT)
}
