//! What clients write into paths, queries and headers, and how it is read: strictly. Bad input is refused instead of being guessed
//! at.

use crate::error::{Error, ErrorCode, Result};
use crate::replica::command::Condition;
use mime_guess::mime;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};
use std::borrow::Cow;
use std::path::Path;

/// What is answered for a record that has no content type.
pub const UNKNOWN: &str = "application/octet-stream";
/// What a value typed into a path gets when it is text.
pub const TEXT: &str = "text/plain; charset=utf-8";
/// The longest content type that is kept.
const LONGEST_TYPE: usize = 255;
/// The longest time to live: 100 years of 365 days, in milliseconds.
pub const LONGEST_TTL: u64 = 100 * 365 * 24 * 3600 * 1000;

/// The bytes that [`encode`] escapes: all but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

fn bad(detail: impl Into<String>) -> Error {
    Error::new(ErrorCode::BadRequest, detail)
}

/// The beginning of `text`, as an error shows it.
fn shown(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(60)]).escape_debug().to_string()
}

/// Checks a content type that a client gave: it comes back as a header. Errors with [`ErrorCode::BadRequest`].
pub fn check_content_type(text: &str) -> Result<String> {
    let text = text.trim();
    if text.len() > LONGEST_TYPE || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(bad("invalid content type")
            .hint(format!("use at most {LONGEST_TYPE} printable ASCII characters")));
    }
    if text.to_ascii_lowercase().starts_with("multipart/form-data") {
        return Err(bad("multipart form data is not supported")
            .hint("send the file as the request body: curl -T FILE URL"));
    }
    Ok(text.to_owned())
}

/// The content type that the extension of `path` suggests; [`UNKNOWN`] if it suggests none.
pub fn content_type_of_path(path: &Path) -> String {
    match mime_guess::from_path(path).first() {
        Some(guess) if guess.type_() == mime::TEXT => format!("{guess}; charset=utf-8"),
        Some(guess) => guess.to_string(),
        None => UNKNOWN.to_owned(),
    }
}

/// Milliseconds of a time to live as people write it: `60s`, `5m`, `2h`, `1d`, `500ms`, or a plain number of seconds. Errors with
/// [`ErrorCode::BadRequest`].
pub fn parse_ttl(text: &str) -> Result<u64> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let factor = match unit {
        "ms" => Some(1),
        "" | "s" => Some(1000),
        "m" => Some(60 * 1000),
        "h" => Some(3600 * 1000),
        "d" => Some(24 * 3600 * 1000),
        _ => None,
    };
    let milliseconds = factor.and_then(|factor| number.parse::<u64>().ok()?.checked_mul(factor));
    milliseconds.filter(|it| (1..=LONGEST_TTL).contains(it)).ok_or_else(|| {
        bad(format!("invalid TTL `{}`", shown(text.as_bytes())))
            .hint("use a duration from 1ms to 36500d, such as 500ms, 60s, 5m, 2h or 1d")
    })
}

/// Decodes `%XX` escapes (RFC 3986, section 2.1); every other byte stands for itself. Errors: [`ErrorCode::BadRequest`] for `%` without
/// two hexadecimal digits behind it.
pub fn decode(text: &[u8]) -> Result<Vec<u8>> {
    // `percent_decode` passes malformed escapes through unchanged, so they have to be rejected first.
    for position in (0..text.len()).filter(|position| text[*position] == b'%') {
        let escape = &text[position..text.len().min(position + 3)];
        if !matches!(escape, [_, high, low] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit()) {
            let detail =
                format!("invalid percent-escape `{}`: expected two hexadecimal digits", shown(escape));
            return Err(bad(detail).hint("encode a percent sign as %25"));
        }
    }
    Ok(Cow::from(percent_decode(text)).into_owned())
}

/// Encodes `bytes` for one path segment: everything but unreserved characters becomes an escape.
pub fn encode(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

/// The condition of a write, from its `If-Match` and `If-None-Match` headers (RFC 9110, section 13.1): one strong tag, as a command
/// carries one condition. Errors with [`ErrorCode::BadRequest`].
pub fn condition_of_write(if_match: Option<&[u8]>, if_none_match: Option<&[u8]>) -> Result<Condition> {
    match (if_match.map(<[u8]>::trim_ascii), if_none_match.map(<[u8]>::trim_ascii)) {
        (None, None) => Ok(Condition::Any),
        (Some(b"*"), None) => Ok(Condition::Exists),
        (None, Some(b"*")) => Ok(Condition::Absent),
        (Some(tag), None) => version(tag).map(Condition::Version).ok_or_else(|| {
            bad(format!("invalid If-Match header: {}", shown(tag)))
                .hint("send one quoted version, as in If-Match: \"7\", or *")
        }),
        (None, Some(tag)) => Err(bad(format!("invalid If-None-Match header: {}", shown(tag)))
            .hint("writes support only If-None-Match: * (the key must not exist)")),
        (Some(_), Some(_)) => {
            Err(bad("If-Match and If-None-Match cannot be combined").hint("send only one of them"))
        }
    }
}

/// True if one of the tags of a read's header is `current`, or `*`: caches send lists and weak tags.
pub fn matches(header: &[u8], current: u64) -> bool {
    header.split(|byte| *byte == b',').map(<[u8]>::trim_ascii).any(|tag| {
        let tag = tag.strip_prefix(b"W/").unwrap_or(tag);
        tag == b"*" || version(tag) == Some(current)
    })
}

/// The version in `"7"`.
pub fn version(tag: &[u8]) -> Option<u64> {
    let digits = tag.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    let digits = Some(digits).filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// The parameters of one request. `+` stands for itself: keys travel here, and a form's rules would change them.
#[derive(Debug, Default)]
pub struct Query(Vec<(String, Vec<u8>)>);

impl Query {
    /// Splits and decodes `raw`. Errors with [`ErrorCode::BadRequest`] for a parameter that is not `allowed`, that stands
    /// twice, or that has no value.
    pub fn parse(raw: Option<&str>, allowed: &[&str]) -> Result<Query> {
        let mut pairs: Vec<(String, Vec<u8>)> = Vec::new();
        for part in raw.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let problem = match name {
                _ if name.len() == part.len() => "has no value",
                _ if !allowed.contains(&name) => "is not supported",
                _ if pairs.iter().any(|(known, _)| known == name) => "is given more than once",
                _ => {
                    pairs.push((name.to_owned(), decode(value.as_bytes())?));
                    continue;
                }
            };
            let error = bad(format!("the parameter `{}` {problem}", shown(name.as_bytes())));
            return Err(match allowed {
                [] => error.hint("this path takes no parameters; encode a ? in a key or value as %3F"),
                allowed => error.hint(format!("supported parameters: {}", allowed.join(", "))),
            });
        }
        Ok(Query(pairs))
    }

    /// The bytes of a parameter, which is taken out.
    pub fn bytes(&mut self, name: &str) -> Option<Vec<u8>> {
        let position = self.0.iter().position(|(known, _)| known == name)?;
        Some(self.0.swap_remove(position).1)
    }

    /// The text of a parameter. Errors with [`ErrorCode::BadRequest`] if it is not UTF-8.
    pub fn text(&mut self, name: &str) -> Result<Option<String>> {
        let text = self.bytes(name).map(String::from_utf8).transpose();
        text.map_err(|_| bad(format!("the parameter `{name}` is not valid UTF-8")))
    }

    /// The number of a parameter. Errors with [`ErrorCode::BadRequest`] if it is none.
    pub fn number<T: std::str::FromStr>(&mut self, name: &str) -> Result<Option<T>> {
        self.text(name)?.as_deref().map(number).transpose()
    }

    /// True for `consistency=stale`.
    pub fn is_stale(&mut self) -> Result<bool> {
        self.is_second("consistency", ["linearizable", "stale"])
    }

    /// True if a parameter is the second of `words`. Errors with [`ErrorCode::BadRequest`] if it is none of them.
    pub fn is_second(&mut self, name: &str, words: [&str; 2]) -> Result<bool> {
        match self.text(name)? {
            Some(text) if text == words[1] => Ok(true),
            Some(text) if text != words[0] => Err(bad(format!("invalid value for `{name}`"))
                .hint(format!("{name} must be one of: {}", words.join(", ")))),
            _ => Ok(false),
        }
    }
}

/// A number in a path or parameter. Errors with [`ErrorCode::BadRequest`].
pub fn number<T: std::str::FromStr>(text: &str) -> Result<T> {
    text.parse().map_err(|_| bad(format!("`{}` is not a number in the valid range", shown(text.as_bytes()))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn content_types_are_headers() {
        assert_eq!(check_content_type(" text/plain ").unwrap(), "text/plain");
        assert_eq!(check_content_type("").unwrap(), "");
        for bad in ["a\r\nSet-Cookie: x", "caf\u{e9}", "\u{0}", &"a".repeat(256)] {
            assert_eq!(check_content_type(bad).unwrap_err().code(), ErrorCode::BadRequest);
        }
        assert_eq!(content_type_of_path(Path::new("a/cat.JPG")), "image/jpeg");
        assert_eq!(content_type_of_path(Path::new("cat.txt")), TEXT);
        assert_eq!(content_type_of_path(Path::new("cat.html")), "text/html; charset=utf-8");
        assert_eq!(content_type_of_path(Path::new("cat")), UNKNOWN);
    }

    #[test]
    fn times_as_people_write_them() {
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
        for bad in ["", "0", "0s", "s", "-1", "1.5s", "1 s", "99999999999999999999", "36501d", "1w", "１s"] {
            assert_eq!(parse_ttl(bad).unwrap_err().code(), ErrorCode::BadRequest, "{bad}");
        }
        assert!(parse_ttl("18446744073709551615d").is_err());
    }

    #[test]
    fn escapes_are_strict() {
        assert_eq!(decode(b"a%20b%2Fc%2f%00%ff").unwrap(), b"a b/c/\x00\xff");
        assert_eq!(decode(b"a+b").unwrap(), b"a+b");
        for bad in [&b"%zz"[..], b"%4", b"%", b"a%", b"%%41", b"%+1"] {
            assert_eq!(decode(bad).unwrap_err().code(), ErrorCode::BadRequest, "{bad:?}");
        }
    }

    #[test]
    fn conditions_of_writes_and_reads() {
        assert_eq!(condition_of_write(None, None).unwrap(), Condition::Any);
        assert_eq!(condition_of_write(Some(b"\"7\""), None).unwrap(), Condition::Version(7));
        assert_eq!(condition_of_write(Some(b" * "), None).unwrap(), Condition::Exists);
        assert_eq!(condition_of_write(None, Some(b"*")).unwrap(), Condition::Absent);
        let table = [
            &b"7"[..],
            b"W/\"7\"",
            b"\"7\", \"8\"",
            b"\"\"",
            b"\"+7\"",
            b"\"99999999999999999999\"",
            b"\"",
            b"",
        ];
        for bad in table {
            assert_eq!(
                condition_of_write(Some(bad), None).unwrap_err().code(),
                ErrorCode::BadRequest,
                "{bad:?}"
            );
        }
        assert!(condition_of_write(None, Some(b"\"7\"")).is_err());
        assert!(condition_of_write(Some(b"*"), Some(b"*")).is_err());
        assert!(matches(b"\"7\"", 7) && matches(b"\"6\", W/\"7\"", 7) && matches(b"*", 7));
        assert!(!matches(b"\"6\"", 7) && !matches(b"7", 7) && !matches(b"", 7));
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
        assert!(query.is_second("values", ["false", "true"]).is_err());
    }

    proptest! {
        #[test]
        fn bytes_come_back(bytes: Vec<u8>) {
            prop_assert_eq!(decode(encode(&bytes).as_bytes()).unwrap(), bytes);
        }

        #[test]
        fn arbitrary_input_never_panics(bytes: Vec<u8>, text: String, other: Option<Vec<u8>>, current: u64) {
            let _ = (decode(&bytes), Query::parse(Some(&text), &["prefix", "after"]), parse_ttl(&text));
            let _ = (condition_of_write(Some(&bytes), other.as_deref()), matches(&bytes, current));
        }
    }
}
