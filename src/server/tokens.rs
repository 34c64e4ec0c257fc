//! Token files, and what a token allows. A file has lines `ROLE TOKEN [PREFIX]`; a long alphanumeric token alone is `admin`, and a line that begins with
//! `#` is a comment. A prefix is percent-encoded, and holds in each database of the Redis protocol.

use super::params::decode;
use super::respond::shown;
use crate::error::{Error, ErrorCode, Result};
use crate::reload::Reloadable;
use crate::replica::tenant::Tenant;
use bytes::Bytes;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

/// Minimum length of every token in a node's file. Otherwise a line such as `read only` would be a token.
const MIN_TOKEN_LEN: usize = 16;
/// Minimum length of a token on a line without a role.
const MIN_BARE_TOKEN_LEN: usize = 32;

/// Each role may do what those before it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TokenRole {
    /// Reads keys, and looks at the cluster.
    Read,
    /// Changes keys.
    Write,
    /// Changes the cluster, and speaks as a node.
    Admin,
}

impl TokenRole {
    /// Its word in a token file.
    pub fn word(self) -> &'static str {
        ["read", "write", "admin"][self as usize]
    }
}

/// What one token allows.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Grant {
    pub role: TokenRole,
    /// Only keys that begin with this.
    prefix: Bytes,
    /// Identifies a read or write token in per-token limits. Admin tokens have no such limits.
    pub quota_id: Option<u64>,
}

impl Grant {
    /// Where a node asks for no token.
    pub const fn all() -> Grant {
        Grant { role: TokenRole::Admin, prefix: Bytes::new(), quota_id: None }
    }

    /// The tenant that requests with this token are charged to.
    pub fn tenant(&self) -> Tenant {
        match self.role {
            TokenRole::Admin => Tenant::ADMIN,
            role => Tenant::of_tokens(role == TokenRole::Write, &self.prefix),
        }
    }

    /// Errors: `Forbidden`.
    pub fn check_role(&self, needed: TokenRole) -> Result<()> {
        if self.role >= needed {
            return Ok(());
        }
        let detail = format!(
            "this request requires the {} role, but the token has the {} role",
            needed.word(),
            self.role.word()
        );
        Err(Error::new(ErrorCode::Forbidden, detail).hint("use another token"))
    }

    /// Errors: `Forbidden` unless `key` is below the prefix. The empty key stands for all keys.
    pub fn check_key(&self, key: &[u8]) -> Result<()> {
        if key.starts_with(&self.prefix) {
            return Ok(());
        }
        let detail = format!("the token is restricted to keys that start with {}", shown(&self.prefix));
        Err(Error::new(ErrorCode::Forbidden, detail).hint("use another token"))
    }

    /// What is listed if keys below `prefix` are asked for: those that the token is for. Errors: `Forbidden` if there can be none.
    pub fn narrow<'a>(&'a self, prefix: &'a [u8]) -> Result<&'a [u8]> {
        if self.prefix.starts_with(prefix) {
            Ok(&self.prefix)
        } else {
            self.check_key(prefix).map(|()| prefix)
        }
    }
}

/// The tokens of a file.
pub struct Tokens {
    /// By hash: the time that a search takes then says nothing about a token.
    grants: HashMap<blake3::Hash, Grant>,
    /// The token that the holder of the file sends: the first one of the highest role.
    pub own: String,
}

/// A node's token file.
pub type TokenFile = Arc<Reloadable<Tokens>>;

impl Tokens {
    /// Reads a token file. Errors: `Usage`, with the number of the line and never its text.
    pub fn parse(text: &str) -> Result<Tokens> {
        let (mut grants, mut own) = (HashMap::new(), None);
        let mut prefix_may_follow = false;
        for (number, line) in entries(text) {
            let (token, grant) = parse_line(line, prefix_may_follow)
                .map_err(|reason| wrong(format!("invalid token on line {number}: {reason}")))?;
            prefix_may_follow = grant.role < TokenRole::Admin && grant.prefix.is_empty();
            own = own.filter(|(role, _)| *role >= grant.role).or(Some((grant.role, token)));
            if grants.insert(blake3::hash(token.as_bytes()), grant).is_some() {
                return Err(wrong(format!("duplicate token on line {number}")));
            }
        }
        Ok(Tokens { grants, own: own.ok_or_else(|| wrong("no token found"))?.1.to_owned() })
    }

    /// Returns the token that a client sends. A client's file grants nothing, so it may hold just a token of any form.
    ///
    /// # Errors
    ///
    /// As [`Tokens::parse`].
    pub fn parse_for_client(text: &str) -> Result<String> {
        match entries(text).collect::<Vec<_>>()[..] {
            [(_, word)] if is_token(word) => Ok(word.to_owned()),
            _ => Ok(Tokens::parse(text)?.own),
        }
    }

    /// The token file of a node. Errors: `Usage`, also if no token is `admin`: the node could not call the others.
    pub fn of_node(path: &Path) -> Result<TokenFile> {
        let parse = |text: &str| {
            let tokens = Tokens::parse(text)?;
            let is_short = |line| parse_line(line, false).is_ok_and(|(token, _)| token.len() < MIN_TOKEN_LEN);
            if let Some((number, _)) = entries(text).find(|(_, line)| is_short(line)) {
                let detail = format!("line {number}: a token must have at least {MIN_TOKEN_LEN} characters");
                return Err(
                    Error::new(ErrorCode::Usage, detail).hint("create one with `catstore token --role ROLE`")
                );
            }
            if tokens.has_admin() {
                Ok(tokens)
            } else {
                Err(wrong("a node needs a token with the admin role"))
            }
        };
        Reloadable::open(vec![path.to_owned()], parse).map(Arc::new)
    }

    fn has_admin(&self) -> bool {
        self.grants.values().any(|grant| grant.role == TokenRole::Admin)
    }

    pub(super) fn grant(&self, token: &[u8]) -> Option<Grant> {
        self.grants.get(&blake3::hash(token)).cloned()
    }
}

/// Guesses whether `text` is the token file of any node or client. The lengths exclude ordinary text such as
/// `read me`, and data that is one long word.
pub(super) fn looks_like_token_file(text: &str) -> bool {
    let has_role_and_token = |line: &str| {
        line.contains(char::is_whitespace)
            && parse_line(line, false).is_ok_and(|(token, _)| token.len() >= MIN_TOKEN_LEN)
    };
    entries(text).any(|(_, line)| has_role_and_token(line))
        || Tokens::parse(text).is_ok_and(|tokens| tokens.has_admin() && tokens.own.len() <= 128)
}

/// The lines that are neither empty nor comments, with their numbers.
fn entries(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Parses one entry, rejecting whatever could be an editing mistake that turns a guessable word into a token.
/// `prefix_may_follow` is true after a `read` or `write` entry without a prefix.
fn parse_line(line: &str, prefix_may_follow: bool) -> Result<(&str, Grant), &'static str> {
    let (role, token, prefix) = match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["read" | "write" | "admin"] => return Err("the token is missing after the role"),
        [word] if word.len() < MIN_BARE_TOKEN_LEN || !word.bytes().all(|it| it.is_ascii_alphanumeric()) => {
            return Err("a token without a role must be at least 32 letters and digits");
        }
        [_] if prefix_may_follow => return Err("it has no role, and may be the previous line's prefix"),
        // Padded Base64 may contain slashes, but is not a prefix.
        ["read" | "write", word] if word.contains(['/', ':']) && !word.ends_with('=') => {
            return Err("a field that contains `/` or `:` looks like a prefix whose token is missing");
        }
        [token] | ["admin", token] => (TokenRole::Admin, token, ""),
        ["write", token] => (TokenRole::Write, token, ""),
        ["write", token, prefix] => (TokenRole::Write, token, prefix),
        ["read", token] => (TokenRole::Read, token, ""),
        ["read", token, prefix] => (TokenRole::Read, token, prefix),
        _ => return Err("the role is unknown, or the line has too many fields"),
    };
    if !is_token(token) {
        return Err("a token must be printable ASCII, must not be a role name, and must not start with `#`");
    }
    let prefix = decode(prefix.as_bytes()).map_err(|_| "the prefix is not correctly percent-encoded")?;
    let digest = blake3::hash(token.as_bytes());
    let quota_id = digest.as_bytes().first_chunk().filter(|_| role < TokenRole::Admin);
    let quota_id = quota_id.copied().map(u64::from_le_bytes);
    Ok((token, Grant { role, prefix: prefix.into(), quota_id }))
}

fn is_token(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_graphic())
        && !word.starts_with('#')
        && !matches!(word, "read" | "write" | "admin")
}

fn wrong(detail: impl Into<String>) -> Error {
    Error::new(ErrorCode::Usage, detail)
        .hint("each line must be `admin TOKEN`, `write TOKEN [PREFIX]` or `read TOKEN [PREFIX]`")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A token file that had this text.
    pub fn file(text: &str) -> TokenFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Arc::new(Reloadable::open(vec![file.path().to_owned()], Tokens::parse).unwrap())
    }

    #[test]
    fn the_first_token_of_the_highest_role_is_sent() {
        let tokens =
            Tokens::parse("# cats\nread r a%20b/\n\n  admin first\r\nadmin second\nwrite w").unwrap();
        assert_eq!(tokens.own, "first");
        let read = tokens.grant(b"r").unwrap();
        assert_eq!((read.role, &read.prefix[..]), (TokenRole::Read, &b"a b/"[..]));
        assert_eq!(tokens.grant(b"second"), Some(Grant::all()));
        assert_eq!(tokens.grant(b"read"), None);
    }

    #[test]
    fn a_line_that_could_be_misread_is_refused_and_not_shown() {
        for text in
            ["", "read", "raed xyz", "admin xyz a/", "read xyz a b", "read xyz %", "admin xyz\nread xyz"]
        {
            let error = Tokens::parse(text).map(drop).expect_err(text);
            assert!(!error.to_string().contains("xyz"), "{error}");
        }
    }
}
