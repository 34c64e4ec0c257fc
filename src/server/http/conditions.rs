//! The preconditions of RFC 9110, section 13. Each is honored, or its request is refused.
//!
//! A date has whole seconds, in which a key can change twice. So no write, partial response or 304 relies on the date
//! that `Last-Modified` has given.

use super::endpoint::{Access, Endpoint};
use super::params::{bad_request, excerpt};
use crate::api::Condition;
use crate::error::{Error, ErrorCode, Result};
use crate::store::record::Meta;
use actix_web::http::StatusCode;
use actix_web::http::header::{
    HeaderMap, HeaderName, HttpDate, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE,
    IF_UNMODIFIED_SINCE, RANGE,
};
use std::time::SystemTime;

/// Maximum length of a conditional or range header.
const MAX_CONDITION_BYTES: usize = 8 << 10;

/// Refuses the conditions in `headers` that `endpoint` would not evaluate.
pub fn check(headers: &HeaderMap, endpoint: &Endpoint) -> Result<()> {
    let is_write_of_key = endpoint.access == Access::Write && endpoint.template.contains("{key}");
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("if-") || *name == RANGE)
    {
        if value.len() > MAX_CONDITION_BYTES {
            let detail = format!("the header {name} is longer than {MAX_CONDITION_BYTES} bytes");
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("send fewer tags or ranges"));
        }
        if headers.get_all(name).len() > 1 {
            return Err(bad_request(format!("the header {name} is repeated")).hint("send it on one line"));
        }
        let is_supported = match *name {
            _ if endpoint.reads_one_value() => true,
            IF_MATCH => is_write_of_key,
            // A response without an `ETag` matches no tag.
            IF_NONE_MATCH => is_write_of_key || !endpoint.modifies() && value != "*",
            IF_UNMODIFIED_SINCE => is_write_of_key && headers.contains_key(IF_MATCH),
            _ => true,
        };
        if !is_supported {
            return Err(bad_request(format!("the header {name} is not supported for this request"))
                .hint("send a key's ETag in If-Match when you write that key, or in a `check` of a batch"));
        }
    }
    Ok(())
}

/// Returns the status that replaces a read of the key `meta`, if a condition fails: 412 or 304.
pub fn evaluate(headers: &HeaderMap, meta: &Meta) -> Option<StatusCode> {
    let matches = |name, weak: &[u8]| {
        let mut tags = headers.get(name)?.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
        Some(tags.any(|tag| {
            tag == b"*" || parse_etag(tag.strip_prefix(weak).unwrap_or(tag)) == Some(meta.version)
        }))
    };
    let date_ms = |name: HeaderName| {
        let date: HttpDate = headers.get(name)?.to_str().ok()?.parse().ok()?;
        Some(SystemTime::from(date).duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis() as u64)
    };
    if matches(IF_MATCH, b"").or_else(|| Some(meta.modified < date_ms(IF_UNMODIFIED_SINCE)? + 1000))
        == Some(false)
    {
        return Some(StatusCode::PRECONDITION_FAILED);
    }
    let is_known =
        matches(IF_NONE_MATCH, b"W/").or_else(|| Some(meta.modified < date_ms(IF_MODIFIED_SINCE)?));
    is_known?.then_some(StatusCode::NOT_MODIFIED)
}

/// Returns whether `If-Range` lets a read of this `version` return a part.
pub fn allows_range(headers: &HeaderMap, version: u64) -> bool {
    headers.get(IF_RANGE).is_none_or(|tag| parse_etag(tag.as_bytes()) == Some(version))
}

/// Parses the `If-Match` and `If-None-Match` headers of a write (RFC 9110, section 13.1). A command has a single
/// condition, so only one strong tag or `*` is accepted.
pub fn write_condition(if_match: Option<&[u8]>, if_none_match: Option<&[u8]>) -> Result<Condition> {
    match (if_match.map(<[u8]>::trim_ascii), if_none_match.map(<[u8]>::trim_ascii)) {
        (None, None) => Ok(Condition::Any),
        (Some(b"*"), None) => Ok(Condition::Exists),
        (None, Some(b"*")) => Ok(Condition::Absent),
        (Some(tag), None) => parse_etag(tag).map(Condition::Version).ok_or_else(|| {
            bad_request(format!("invalid If-Match header: {}", excerpt(tag)))
                .hint("send one quoted version, as in If-Match: \"7\", or *")
        }),
        (None, Some(tag)) => Err(bad_request(format!("invalid If-None-Match header: {}", excerpt(tag)))
            .hint("writes support only If-None-Match: * (the key must not exist)")),
        (Some(_), Some(_)) => {
            Err(bad_request("If-Match and If-None-Match cannot be combined").hint("send only one of them"))
        }
    }
}

/// Parses the version in an entity tag such as `"7"`.
fn parse_etag(tag: &[u8]) -> Option<u64> {
    let digits = tag.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    let digits = Some(digits).filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_has_one_strong_tag_or_a_star() {
        assert_eq!(write_condition(None, None).unwrap(), Condition::Any);
        assert_eq!(write_condition(Some(b"\"7\""), None).unwrap(), Condition::Version(7));
        assert_eq!(write_condition(Some(b" * "), None).unwrap(), Condition::Exists);
        assert_eq!(write_condition(None, Some(b"*")).unwrap(), Condition::Absent);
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
                write_condition(Some(bad), None).unwrap_err().code(),
                ErrorCode::BadRequest,
                "{bad:?}"
            );
        }
        assert!(write_condition(None, Some(b"\"7\"")).is_err());
        assert!(write_condition(Some(b"*"), Some(b"*")).is_err());
    }
}
