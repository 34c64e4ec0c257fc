//! Strict percent-decoding (RFC 3986, section 2.1), as used for keys in URLs.

use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, Result};
use percent_encoding::percent_decode;
use std::borrow::Cow;

/// Decodes `%XX` escapes and leaves all other bytes unchanged.
///
/// # Errors
///
/// Returns [`ErrorCode::BadRequest`] if a `%` is not followed by two hexadecimal digits.
pub fn decode(text: &[u8]) -> Result<Vec<u8>> {
    // `percent_decode` passes malformed escapes through unchanged, so they have to be rejected first.
    for position in (0..text.len()).filter(|position| text[*position] == b'%') {
        let escape = &text[position..text.len().min(position + 3)];
        if !matches!(escape, [_, high, low] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit()) {
            let detail =
                format!("invalid percent-escape `{}`: expected two hexadecimal digits", printable(escape));
            return Err(Error::new(ErrorCode::BadRequest, detail).hint("encode a percent sign as %25"));
        }
    }
    Ok(Cow::from(percent_decode(text)).into_owned())
}
