//! Strict parsers for paths, query strings and headers. Malformed input is rejected, never guessed at.

use crate::access::{Caller, Numbering};
use crate::api::check_database_name;
use crate::api::slots::{DATABASE_COUNT, database_prefix};
use crate::encoding::duration;
use crate::encoding::percent;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Key;
use crate::node::Node;
use mime_guess::mime;
use std::path::Path;

/// The content type of a value that was stored without one.
pub const DEFAULT_CONTENT_TYPE: &str = "application/octet-stream";
/// The content type of plain text.
pub const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";
const MAX_CONTENT_TYPE_LEN: usize = 255;
/// Maximum time to live: 100 years of 365 days, in milliseconds.
pub const MAX_TTL_MS: u64 = 100 * 365 * 24 * 3600 * 1000;

/// Creates an [`ErrorCode::BadRequest`] error.
pub fn bad_request(detail: impl Into<String>) -> Error {
    Error::new(ErrorCode::BadRequest, detail)
}

/// Truncates and escapes `text` for use in an error message.
pub fn excerpt(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(60)]).escape_debug().to_string()
}

/// Trims and validates a content type, which is later returned as a response header.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`] if it is too long, not printable ASCII, or a multipart form.
pub fn check_content_type(text: &str) -> Result<String> {
    let text = text.trim();
    if text.len() > MAX_CONTENT_TYPE_LEN || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(bad_request("invalid content type")
            .hint(format!("use at most {MAX_CONTENT_TYPE_LEN} printable ASCII characters")));
    }
    if text.to_ascii_lowercase().starts_with("multipart/form-data") {
        return Err(bad_request("multipart form data is not supported")
            .hint("send the file as the request body: curl -T FILE URL"));
    }
    Ok(text.to_owned())
}

/// Guesses a content type from the extension of `path`. Falls back to [`DEFAULT_CONTENT_TYPE`].
pub fn content_type_of_path(path: &Path) -> String {
    match mime_guess::from_path(path).first() {
        Some(guess) if guess.type_() == mime::TEXT => format!("{guess}; charset=utf-8"),
        Some(guess) => guess.to_string(),
        None => DEFAULT_CONTENT_TYPE.to_owned(),
    }
}

/// Parses a time to live, which is a [`duration`], into milliseconds.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`] if it is malformed, zero or above [`MAX_TTL_MS`].
pub fn parse_ttl(text: &str) -> Result<u64> {
    const _: () = assert!(duration::MAX.as_millis() == MAX_TTL_MS as u128);
    let ttl = duration::parse(text)
        .map_err(|reason| bad_request(format!("invalid TTL `{}`", excerpt(text.as_bytes()))).hint(reason))?;
    Ok(ttl.as_millis() as u64)
}

/// The Redis database that the keys of a request and of its response are relative to (`?db=N`). In database 0, they are
/// in their stored form.
#[derive(Debug, Clone, Copy, Default)]
pub struct Namespace(pub u8);

impl Namespace {
    /// Returns the stored form of a name, or of a prefix of names.
    pub fn stored(self, name: Vec<u8>) -> Vec<u8> {
        if self.0 == 0 { name } else { [database_prefix(self.0), name].concat() }
    }

    pub fn key(self, name: Vec<u8>) -> Result<Key> {
        Key::from_stored(self.stored(name).into())
    }

    /// Turns the stored form of a key in this database into its name.
    pub fn strip(self, key: &mut Vec<u8>) {
        key.drain(..database_prefix(self.0).len().min(key.len()));
    }
}

/// The query parameters of a request. As in a form, `+` is a space.
#[derive(Debug, Default)]
pub struct Query(Vec<(String, Vec<u8>)>);

impl Query {
    /// Splits and decodes `raw`. Rejects a parameter that is not `allowed`, is repeated or has no value.
    pub fn parse(raw: Option<&str>, allowed: &[&str]) -> Result<Query> {
        let mut pairs: Vec<(String, Vec<u8>)> = Vec::new();
        for part in raw.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let problem = if name.len() == part.len() {
                "has no value"
            } else if !allowed.contains(&name) {
                "is not supported"
            } else if pairs.iter().any(|(known, _)| known == name) {
                "is given more than once"
            } else {
                pairs.push((name.to_owned(), percent::decode(value.replace('+', " ").as_bytes())?));
                continue;
            };
            let error = bad_request(format!("the parameter `{}` {problem}", excerpt(name.as_bytes())));
            return Err(match allowed {
                [] => error.hint("this path takes no parameters; encode a ? in a key or value as %3F"),
                allowed => error.hint(format!("supported parameters: {}", allowed.join(", "))),
            });
        }
        Ok(Query(pairs))
    }

    /// Removes a parameter and returns its value.
    pub fn bytes(&mut self, name: &str) -> Option<Vec<u8>> {
        let position = self.0.iter().position(|(known, _)| known == name)?;
        Some(self.0.swap_remove(position).1)
    }

    /// Removes a parameter that must be UTF-8.
    pub fn text(&mut self, name: &str) -> Result<Option<String>> {
        let text = self.bytes(name).map(String::from_utf8).transpose();
        text.map_err(|_| bad_request(format!("the parameter `{name}` is not valid UTF-8")))
    }

    /// Removes a parameter that must be a number.
    pub fn number<T: std::str::FromStr>(&mut self, name: &str) -> Result<Option<T>> {
        self.text(name)?.as_deref().map(number).transpose()
    }

    /// Removes a required parameter and parses it as a number.
    pub fn required<T: std::str::FromStr>(&mut self, name: &str) -> Result<T> {
        number(&self.text(name)?.unwrap_or_default())
    }

    /// Removes the parameter `db`, which is a name or a number of the `numbering`.
    pub fn namespace(&mut self, node: &Node, caller: &Caller, numbering: Numbering) -> Result<Namespace> {
        let Some(text) = self.text("db")? else { return Ok(Namespace(numbering.database(0).unwrap_or(0))) };
        if let Ok(number @ ..DATABASE_COUNT) = text.parse() {
            let missing = || {
                Error::new(ErrorCode::Forbidden, format!("the token has no database {number}"))
                    .hint("its own is number 0")
            };
            return numbering.database(number).map(Namespace).ok_or_else(missing);
        }
        let found = node.view().find_database(&text);
        let is_usable = found.as_ref().is_ok_and(|number| caller.databases().contains(*number));
        if !is_usable && check_database_name(&text).is_ok() {
            node.check_routes()?;
            // A token for some databases must not learn which other names exist.
            caller.check_database(None)?;
        }
        found.map(Namespace)
    }

    /// Returns `true` if the request has `consistency=stale`.
    pub fn is_stale(&mut self) -> Result<bool> {
        self.choice("consistency", ["linearizable", "stale"])
    }

    /// Removes a parameter that must be one of `words`. Returns `true` for the second; the first is the default.
    pub fn choice(&mut self, name: &str, words: [&str; 2]) -> Result<bool> {
        match self.text(name)? {
            Some(text) if text == words[1] => Ok(true),
            Some(text) if text != words[0] => Err(bad_request(format!("invalid value for `{name}`"))
                .hint(format!("{name} must be one of: {}", words.join(", ")))),
            _ => Ok(false),
        }
    }
}

/// Parses a number in a path or a parameter.
pub fn number<T: std::str::FromStr>(text: &str) -> Result<T> {
    text.parse().map_err(|_| {
        bad_request(format!("`{}` is not a number in the valid range", excerpt(text.as_bytes())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_types_are_valid_header_values() {
        assert_eq!(check_content_type(" text/plain ").unwrap(), "text/plain");
        assert_eq!(check_content_type("").unwrap(), "");
        for bad in ["a\r\nSet-Cookie: x", "caf\u{e9}", "\u{0}", &"a".repeat(256)] {
            assert_eq!(check_content_type(bad).unwrap_err().code(), ErrorCode::BadRequest);
        }
        assert_eq!(content_type_of_path(Path::new("a/cat.JPG")), "image/jpeg");
        assert_eq!(content_type_of_path(Path::new("cat.txt")), TEXT_CONTENT_TYPE);
        assert_eq!(content_type_of_path(Path::new("cat.html")), "text/html; charset=utf-8");
        assert_eq!(content_type_of_path(Path::new("cat")), DEFAULT_CONTENT_TYPE);
    }

    #[test]
    fn ttl_accepts_units() {
        let table = [
            ("500ms", 500),
            ("60s", 60_000),
            ("60", 60_000),
            ("5m", 300_000),
            ("2h", 7_200_000),
            ("1d", 86_400_000),
        ];
        for (text, milliseconds) in table {
            assert_eq!(parse_ttl(text).unwrap(), milliseconds, "{text}");
        }
        for bad in ["", "0", "0s", "s", "-1", "6M", "99999999999999999999", "36501d", "１s"] {
            assert_eq!(parse_ttl(bad).unwrap_err().code(), ErrorCode::BadRequest, "{bad}");
        }
        assert!(parse_ttl("18446744073709551615d").is_err());
    }

    #[test]
    fn parameters_are_strict() {
        let mut query = Query::parse(Some("prefix=a%2Fb&limit=5&"), &["prefix", "limit"]).unwrap();
        assert_eq!(query.bytes("prefix").unwrap(), b"a/b");
        assert_eq!(query.text("limit").unwrap().unwrap(), "5");
        assert_eq!(query.bytes("prefix"), None);
        for bad in ["limits=5", "limit=1&limit=2", "limit", "limit=%4", "=5"] {
            assert_eq!(
                Query::parse(Some(bad), &["limit"]).unwrap_err().code(),
                ErrorCode::BadRequest,
                "{bad}"
            );
        }
        let mut query = Query::parse(Some("values=maybe"), &["values"]).unwrap();
        assert!(query.choice("values", ["false", "true"]).is_err());
    }
}
