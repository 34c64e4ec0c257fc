//! Token files, and new tokens.
//!
//! Each line is `ROLE TOKEN [name=NAME]`. A long alphanumeric token on its own has the `admin` role, and a
//! line that starts with `#` is a comment.

use crate::access::{Caller, Role};
use crate::api::{DeclaredToken, TokenSecret, is_database_token};
use crate::error::{Error, ErrorCode, Result};
use crate::reload::Reloadable;
use crate::rpc::TokenKey;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

/// Minimum length of every token in a node's file. Otherwise a line such as `read only` would define a valid token.
const MIN_TOKEN_LEN: usize = 16;
/// Minimum length of a token on a line without a role.
const MIN_BARE_TOKEN_LEN: usize = 32;

/// Starts the field with the name of a token. A token without one is named after its line.
pub const NAME_FIELD: &str = "name=";
const MAX_NAME_LEN: usize = 63;

/// The contents of a token file.
pub struct Tokens {
    /// The permissions and the name of each token. Keyed by hash, so that the lookup time reveals nothing
    /// about a token.
    callers: HashMap<blake3::Hash, (Caller, Arc<str>)>,
    /// The token to authenticate with: the first one with the highest role.
    pub own: String,
    /// The keys of the admin tokens, with which other nodes authenticate.
    pub admin_keys: Vec<TokenKey>,
}

/// A node's token file, which is reloaded when it changes.
pub type TokenFile = Arc<Reloadable<Tokens>>;

impl Tokens {
    /// Parses a token file.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Usage`] with the line number. The line itself is never included.
    pub fn parse(text: &str) -> Result<Tokens> {
        let mut callers = HashMap::new();
        let mut own = None;
        let mut admin_keys = Vec::new();
        for (number, line) in entries(text) {
            let TokenEntry { token, role, name } = parse_line(line)
                .map_err(|reason| syntax_error(format!("invalid token on line {number}: {reason}")))?;
            own = own.filter(|(highest, _)| *highest >= role).or(Some((role, token)));
            admin_keys.extend((role == Role::Admin).then(|| TokenKey::new(token)));
            let hash = blake3::hash(token.as_bytes());
            let caller = Caller::with_role(role);
            let name = name.unwrap_or_else(|| format!("line-{number}"));
            if callers.insert(hash, (caller, name.into())).is_some() {
                return Err(syntax_error(format!("duplicate token on line {number}")));
            }
        }
        Ok(Tokens {
            callers,
            admin_keys,
            own: own.ok_or_else(|| syntax_error("no token found"))?.1.to_owned(),
        })
    }

    /// Returns the token that a client sends. A client's token file does not grant any permissions, so it may also
    /// consist of a single token of any length, without a role.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Tokens::parse`].
    pub fn parse_for_client(text: &str) -> Result<String> {
        match entries(text).collect::<Vec<_>>()[..] {
            [(_, word)] if is_token(word) => Ok(word.to_owned()),
            _ => Ok(Tokens::parse(text)?.own),
        }
    }

    /// Opens the token file of a node.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Usage`] if the file is invalid, or lacks an admin token for calling other nodes.
    pub fn open(path: &Path) -> Result<TokenFile> {
        let parse = |text: &str| {
            let tokens = Tokens::parse(text)?;
            let is_short = |line| parse_line(line).is_ok_and(|entry| entry.token.len() < MIN_TOKEN_LEN);
            if let Some((number, _)) = entries(text).find(|(_, line)| is_short(line)) {
                let detail = format!("line {number}: a token must have at least {MIN_TOKEN_LEN} characters");
                return Err(
                    Error::new(ErrorCode::Usage, detail).hint("create one with `catstore token --role ROLE`")
                );
            }
            if tokens.has_admin() {
                Ok(tokens)
            } else {
                Err(syntax_error("a node needs a token with the admin role"))
            }
        };
        Reloadable::open(vec![path.to_owned()], parse).map(Arc::new)
    }

    fn has_admin(&self) -> bool {
        !self.admin_keys.is_empty()
    }

    /// Returns the permissions of `token`, or `None` if it is unknown.
    pub fn authenticate(&self, token: &[u8]) -> Option<Caller> {
        self.find(token).map(|(caller, _)| caller.clone())
    }

    /// Returns the permissions and the name of `token`.
    pub fn find(&self, token: &[u8]) -> Option<&(Caller, Arc<str>)> {
        self.callers.get(&blake3::hash(token))
    }
}

/// Returns 256 random bits in hexadecimal.
///
/// # Errors
///
/// Returns [`ErrorCode::Io`] if the operating system has no random bytes.
pub fn new_token() -> Result<String> {
    let mut random = [0; 32];
    getrandom::fill(&mut random)
        .map_err(|_| Error::new(ErrorCode::Io, "cannot get random bytes from the operating system"))?;
    Ok(random.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Parses the file of `catstore database apply --tokens`. Each line is the token of a database, optionally
/// after `read`.
///
/// # Errors
///
/// Returns [`ErrorCode::Usage`] with the line number. The line itself is never included.
pub fn parse_declared(text: &str) -> Result<Vec<DeclaredToken>> {
    let invalid = |detail: String| {
        Error::new(ErrorCode::Usage, detail)
            .hint("each line must be `TOKEN` or `read TOKEN`; `catstore token database` prints a new token")
    };
    let mut tokens: Vec<DeclaredToken> = Vec::new();
    for (number, line) in entries(text) {
        let token =
            parse_declared_line(line).map_err(|reason| invalid(format!("line {number}: {reason}")))?;
        if tokens.iter().any(|earlier| earlier.secret == token.secret) {
            return Err(invalid(format!("duplicate token on line {number}")));
        }
        tokens.push(token);
    }
    if tokens.is_empty() {
        return Err(invalid("no token found".to_owned()));
    }
    Ok(tokens)
}

fn parse_declared_line(line: &str) -> Result<DeclaredToken, String> {
    let (token, read_only) = match line.split_whitespace().collect::<Vec<_>>()[..] {
        [token] => (token, false),
        ["read", token] => (token, true),
        _ => return Err("it has other words than a token".to_owned()),
    };
    // A bare secret could be an admin token, from the wrong file.
    match TokenSecret::try_from(token.to_owned())? {
        secret if secret.token() == token => Ok(DeclaredToken { secret, read_only }),
        _ => Err("the token of a database starts with `catdb_`".to_owned()),
    }
}

/// Validates the name of a token in the file. It has no slash, unlike that of a database's token.
pub fn parse_name(name: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if (1..=MAX_NAME_LEN).contains(&name.len()) && name.bytes().all(is_allowed) {
        Ok(name.to_owned())
    } else {
        Err("a name must consist of 1 to 63 letters, digits, `_`, `.` and `-`")
    }
}

/// Guesses whether `text` is the token file of any node or client, or has the token of a database anywhere. The
/// length limits rule out ordinary text such as `read me`, and data that is one long word.
pub fn looks_like_token_file(text: &str) -> bool {
    let has_role_and_token = |line: &str| {
        line.contains(char::is_whitespace)
            && parse_line(line).is_ok_and(|entry| entry.token.len() >= MIN_TOKEN_LEN)
    };
    let mut words = text.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    // A comment may follow a token by mistake.
    let uncommented = String::from_iter(text.lines().flat_map(|line| line.split('#').take(1).chain(["\n"])));
    words.any(|word| is_database_token(word.as_bytes()) && parse_declared_line(word).is_ok())
        || text.lines().chain(uncommented.lines()).any(|line| has_role_and_token(line.trim()))
        || Tokens::parse(&uncommented).is_ok_and(|tokens| tokens.has_admin() && tokens.own.len() <= 128)
}

/// Returns the lines that are neither empty nor comments, with their line numbers.
fn entries(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// One line of a token file.
struct TokenEntry<'a> {
    token: &'a str,
    role: Role,
    name: Option<String>,
}

/// Parses one entry, rejecting anything that could be an editing mistake that turns a guessable word into a
/// token.
fn parse_line(line: &str) -> Result<TokenEntry<'_>, &'static str> {
    let mut fields: Vec<&str> = line.split_whitespace().collect();
    if fields.contains(&"#") {
        return Err("a comment needs a line of its own");
    }
    let name = fields.pop_if(|field| field.starts_with(NAME_FIELD));
    let name = name.map(|field| parse_name(&field[NAME_FIELD.len()..])).transpose()?;
    if fields.iter().any(|field| field.starts_with(NAME_FIELD)) {
        return Err("`name=` must be the last field");
    }
    let (role, token) = match fields[..] {
        [word] if Role::parse(word).is_some() => return Err("expected a token after the role"),
        [token]
            if token.len() >= MIN_BARE_TOKEN_LEN
                && token.bytes().all(|byte| byte.is_ascii_alphanumeric()) =>
        {
            (Role::Admin, token)
        }
        [_] => return Err("a token without a role must consist of at least 32 letters and digits"),
        [role, token] => (Role::parse(role).ok_or("the role is unknown")?, token),
        // Ignoring a field that was meant to restrict the token would widen it.
        _ => {
            return Err("a token in this file cannot be limited to a prefix or to databases; \
                        create one for a database with `catstore database token`");
        }
    };
    if is_database_token(token.as_bytes()) {
        return Err(
            "a token that starts with `catdb` belongs to a database; put it alone in a client's file",
        );
    }
    if !is_token(token) {
        return Err("a token must be printable ASCII, must not be a role name, and must not start with `#`");
    }
    Ok(TokenEntry { token, role, name })
}

fn is_token(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_graphic()) && !word.starts_with('#') && Role::parse(word).is_none()
}

fn syntax_error(detail: impl Into<String>) -> Error {
    Error::new(ErrorCode::Usage, detail)
        .hint("each line must be `ROLE TOKEN [name=NAME]`, with the role admin, write, read or monitor")
}

#[cfg(test)]
pub(in crate::node) mod tests {
    use super::*;

    pub fn token_file(text: &str) -> TokenFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Arc::new(Reloadable::open(vec![file.path().to_owned()], Tokens::parse).unwrap())
    }

    #[test]
    fn first_token_of_the_highest_role_is_used() {
        let tokens =
            Tokens::parse("# cats\nread r\n\n  admin first\r\nadmin second\nwrite w name=app").unwrap();
        assert_eq!(tokens.own, "first");
        assert_eq!([b"r", b"w"].map(|token| &*tokens.find(token).unwrap().1), ["line-2", "app"]);
        assert_eq!(tokens.authenticate(b"r"), Some(Caller::with_role(Role::Read)));
        assert_eq!(tokens.authenticate(b"second"), Some(Caller::admin()));
        assert_eq!(tokens.authenticate(b"read"), None);
    }

    #[test]
    fn ambiguous_lines_are_rejected_without_being_quoted() {
        for text in [
            "admin xyz db=1",
            "read xyz db=1",
            "write xyz a/",
            "write xyz a/ name=app",
            "read xyz name=a/b",
            "read xyz name=a db=1",
            "read name=xyz",
            "write catdb_xyz",
            "read db=1 xyz",
            "",
            "read",
            "raed xyz",
            "admin xyz a/",
            "read xyz a b",
            "read xyz %",
            "admin xyz\nread xyz",
        ] {
            let error = Tokens::parse(text).map(drop).expect_err(text);
            assert!(!error.to_string().contains("xyz"), "{error}");
        }
    }
}
