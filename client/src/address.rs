//! Parsing of node addresses.

use crate::error::{Error, ErrorCode, Result};
use std::net::{Ipv4Addr, Ipv6Addr};

/// The port of an address that names none.
pub const DEFAULT_PORT: u16 = 3000;
/// Generated tokens are at least this long, and the parts of a host name rarely are.
const MIN_HIDDEN_LEN: usize = 32;

/// Normalizes a node address to `host:port`, the form used in the cluster topology.
///
/// Accepts `3000`, `host`, `host:3000`, `[::1]:3000` and `http://host:3000`. A bare port refers to
/// `127.0.0.1`, and a bare host to [`DEFAULT_PORT`]. Host names are not resolved.
///
/// # Errors
///
/// Returns [`ErrorCode::Usage`] if `text` has none of these forms.
///
/// # Examples
///
/// ```
/// use catstore_client::parse_address;
///
/// assert_eq!(parse_address("3000")?, "127.0.0.1:3000");
/// assert_eq!(parse_address("http://db1:3000/")?, "db1:3000");
/// assert_eq!(parse_address("db1")?, "db1:3000");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn parse_address(text: &str) -> Result<String> {
    let rest = without_http(text);
    let default_port = DEFAULT_PORT.to_string();
    // A mistyped number must not pass for a host: the resolver would read 10.0.3 as 10.0.0.3.
    let is_numeric = rest.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let (host, digits) = match rest.rsplit_once(':') {
        Some(parts) if !rest.ends_with(']') => parts,
        None if is_numeric && rest.parse::<Ipv4Addr>().is_err() => ("127.0.0.1", rest),
        _ => (rest, default_port.as_str()),
    };
    let is_name = !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_".contains(&b));
    let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_host = is_name || ipv6.is_some_and(|ipv6| ipv6.parse::<Ipv6Addr>().is_ok());
    match digits.parse::<u16>() {
        Ok(port) if is_host && port > 0 && !digits.starts_with('+') => Ok(format!("{host}:{port}")),
        _ => Err(Error::new(ErrorCode::Usage, format!("invalid address {:?}", hide_credentials(text)))
            .hint("use 3000, host, host:3000, [::1]:3000 or http://host:3000; for TLS, add --ca FILE")),
    }
}

/// Returns an address without its surrounding whitespace, its scheme `http://`, and its last slash.
pub fn without_http(text: &str) -> &str {
    let text = text.trim();
    let rest = text.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case("http"));
    rest.map_or(text, |(_, rest)| rest).trim_end_matches('/')
}

/// Replaces what may be a token in the addresses in `text`, so that it can be shown.
///
/// # Examples
///
/// ```
/// use catstore_client::hide_credentials;
///
/// assert_eq!(hide_credentials("redis://default:secret@db1:3000"), "redis://default:TOKEN@db1:3000");
/// assert_eq!(hide_credentials("http://db1:3000"), "http://db1:3000");
/// ```
pub fn hide_credentials(text: &str) -> String {
    text.split_inclusive(char::is_whitespace).map(hide_credentials_in_word).collect()
}

fn hide_credentials_in_word(word: &str) -> String {
    let (scheme, rest) = word.split_at(word.find("://").map_or(0, |position| position + "://".len()));
    let (user, rest) = match rest.rsplit_once('@') {
        Some((_, host)) => ("default:TOKEN@", host),
        None => ("", rest),
    };

    // A token may also be in the place of the host or the port, or in an option. Nothing after it is shown.
    let is_part_of_token = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let long_run =
        rest.split(|character| !is_part_of_token(character)).find(|run| run.len() >= MIN_HIDDEN_LEN);
    let password = rest.find("password=").map(|position| position + "password=".len());
    let Some(start) = long_run.and_then(|run| rest.find(run)).into_iter().chain(password).min() else {
        return format!("{scheme}{user}{rest}");
    };
    let space = &rest[rest.trim_end().len()..];
    format!("{scheme}{user}{}TOKEN{space}", &rest[..start])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_are_normalized() {
        for (text, expected) in [
            ("3000", "127.0.0.1:3000"),
            (" 3000 ", "127.0.0.1:3000"),
            ("box-1.lan:3000", "box-1.lan:3000"),
            ("http://box:3000/", "box:3000"),
            ("HTTP://box:3000/\r", "box:3000"),
            ("http://3000", "127.0.0.1:3000"),
            ("box", "box:3000"),
            ("10.0.0.7", "10.0.0.7:3000"),
            ("[::1]", "[::1]:3000"),
            ("10.0.0.7:1", "10.0.0.7:1"),
            ("[::1]:3000", "[::1]:3000"),
            ("http://[fe80::1]:65535/", "[fe80::1]:65535"),
        ] {
            assert_eq!(parse_address(text).ok().as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for text in [
            "",
            ":",
            "box:",
            "box:0",
            "box:65536",
            "0",
            "70000",
            "10.0.3",
            ":3000",
            "::1:3000",
            "[x]:1",
            "a b:1",
            "https://box:1",
            "box:+1",
            "box:1/path",
            "http://",
            "user@box:1",
            "é:1",
        ] {
            assert_eq!(parse_address(text).map_err(|error| error.code()), Err(ErrorCode::Usage), "{text}");
        }
    }
}
