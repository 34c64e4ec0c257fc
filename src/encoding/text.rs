//! Formatting of keys, sizes, durations and tables for messages and terminal output.

use indicatif::{BinaryBytes, HumanDuration};
use std::fmt::Write as _;
use std::time::Duration;

/// Formats arbitrary bytes as printable text, escaping backslashes, control characters and invalid UTF-8.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str("\\\\"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                c if c.is_control() || is_invisible(c) => {
                    let mut buffer = [0; 4];
                    push_hex(&mut text, c.encode_utf8(&mut buffer).as_bytes());
                }
                c => text.push(c),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

/// Like [`escape`], but keeps only the start of a long text.
pub fn excerpt(bytes: &[u8]) -> String {
    const MAX_BYTES: usize = 400;
    if bytes.len() > MAX_BYTES { escape(&bytes[..MAX_BYTES]) + "..." } else { escape(bytes) }
}

/// Escapes the characters of `line` that a terminal would interpret, including line breaks. Unlike [`escape`]
/// it leaves backslashes alone, so it can be applied to a message whose parts are already escaped.
pub fn sanitize(line: &str) -> String {
    let mut text = String::with_capacity(line.len());
    for c in line.chars() {
        if c.is_control() || is_invisible(c) {
            push_hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes());
        } else {
            text.push(c);
        }
    }
    text
}

/// Escapes the characters that JSON allows in strings but a terminal would interpret.
/// The document's value is unchanged.
pub fn sanitize_json(json: &str) -> String {
    if json.bytes().max() < Some(0x7f) {
        return json.to_owned();
    }
    let mut text = String::with_capacity(json.len());
    for c in json.chars() {
        if ('\u{7f}'..='\u{9f}').contains(&c) || is_invisible(c) {
            // Writing to a String cannot fail.
            let _ = write!(text, "\\u{:04x}", u32::from(c));
        } else {
            text.push(c);
        }
    }
    text
}

/// Returns true for characters that reorder or hide text on a terminal.
fn is_invisible(c: char) -> bool {
    matches!(c, '\u{061c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

fn push_hex(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a String cannot fail.
        let _ = write!(text, "\\x{byte:02X}");
    }
}

/// Returns true if `bytes` is UTF-8 without control characters other than line breaks and tabs.
pub fn is_text(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes)
        .is_ok_and(|text| text.chars().all(|c| !c.is_control() || matches!(c, '\n' | '\r' | '\t')))
}

/// Returns true if a terminal shows all of `bytes`, and in their order. A lone carriage return would hide the start
/// of its line.
pub fn is_safe_to_show(bytes: &[u8]) -> bool {
    let is_shown = |c: char| c == '\t' || !(c.is_control() || is_invisible(c));
    let is_safe =
        |text: &str| text.trim_start_matches('\u{feff}').lines().all(|line| line.chars().all(is_shown));
    std::str::from_utf8(bytes).is_ok_and(is_safe)
}

/// Formats a size, for example `1 byte`, `5 bytes` or `12.30 MiB`.
pub fn format_bytes(count: u64) -> String {
    if count < 1024 { pluralize(count, "byte") } else { BinaryBytes(count).to_string() }
}

/// Formats an approximate duration, for example `59 seconds` or `3 minutes`.
pub fn format_seconds(count: u64) -> String {
    HumanDuration(Duration::from_secs(count)).to_string()
}

/// Formats seconds in the largest unit that divides them, as options take them, for example `90d`.
pub fn format_exact_seconds(count: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| count.is_multiple_of(*size)).unwrap_or((1, "s"));
    format!("{}{unit}", count / size)
}

/// Quotes `text` as a single shell argument.
pub fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@%+".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

/// Formats Unix milliseconds as in RFC 3339, for example `2027-01-31T12:00:00.250Z`.
pub fn format_time(millis: u64) -> String {
    let Ok(time) = time::OffsetDateTime::from_unix_timestamp((millis / 1000) as i64) else {
        return "-".to_owned();
    };
    let (hour, minute, second) = time.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{:03}Z", time.date(), millis % 1000)
}

/// Formats `value`, or returns `-` if it is absent or empty.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

/// Formats a count followed by a noun that has a regular plural, for example `1 key` or `2 keys`.
pub fn pluralize(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Aligns a header and rows of tab-separated cells. `right_aligned` holds zero-based column numbers.
pub fn format_table(header: &str, right_aligned: &[usize], rows: impl IntoIterator<Item = String>) -> String {
    let rows: Vec<String> = std::iter::once(header.to_owned()).chain(rows).collect();
    let rows: Vec<Vec<&str>> = rows.iter().map(|row| row.split('\t').collect()).collect();
    let width =
        |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    // One long key must not pad every row. `format!` also panics beyond a width of 65,535.
    const MAX_WIDTH: usize = 200;
    let widths: Vec<usize> = (0..).map_while(width).map(|width| width.min(MAX_WIDTH)).collect();
    let mut text = String::new();
    for row in &rows {
        let cells = row.iter().zip(&widths).enumerate().map(|(column, (cell, width))| {
            if right_aligned.contains(&column) {
                format!("{cell:>width$}")
            } else {
                format!("{cell:<width$}")
            }
        });
        text += cells.collect::<Vec<_>>().join("  ").trim_end();
        text.push('\n');
    }
    text
}

/// Formats untrusted bytes for use in a message, truncating them to 200 characters and escaping control characters.
pub fn printable(bytes: &[u8]) -> String {
    const MAX_CHARS: usize = 200;
    let mut text = String::new();
    for character in String::from_utf8_lossy(&bytes[..bytes.len().min(4 * MAX_CHARS)]).chars().take(MAX_CHARS)
    {
        if character.is_control() {
            text.extend(character.escape_default());
        } else {
            text.push(character);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_hides_or_reorders_itself_is_not_shown() {
        for text in ["a\r\nb\r\n", "\u{feff}a\tb", "é\n\n"] {
            assert!(is_safe_to_show(text.as_bytes()), "{text:?}");
        }
        for text in ["a\rb", "a\r", "a\u{202e}b", "a\u{2067}b", "a\u{061c}b", "a\u{9b}b", "\x1b[8m"] {
            assert!(!is_safe_to_show(text.as_bytes()), "{text:?}");
        }
    }
    use proptest::prelude::*;

    #[test]
    fn shell_arguments_are_quoted_when_needed() {
        assert_eq!(shell_quote("/a/b-c.d"), "/a/b-c.d");
        assert_eq!(shell_quote("a b"), "'a b'");
        assert_eq!(shell_quote("a'b"), "'a'\\''b'");
        assert_eq!(shell_quote(""), "''");
    }

    #[test]
    fn keys_are_escaped_without_loss() {
        assert_eq!(escape(b"user/1 {a}"), "user/1 {a}");
        assert_eq!(escape("🐈 é".as_bytes()), "🐈 é");
        assert_eq!(escape(b"a\\b\n\0\xff"), "a\\\\b\\n\\x00\\xFF");
        assert_eq!(escape("\u{202e}".as_bytes()), "\\xE2\\x80\\xAE");
        assert_eq!(escape(b"\x1b[2J"), "\\x1B[2J");
    }

    #[test]
    fn formats_sizes_and_counts() {
        assert_eq!(format_bytes(0), "0 bytes");
        assert_eq!(format_bytes(1), "1 byte");
        assert_eq!(format_bytes(1023), "1023 bytes");
        assert_eq!(format_bytes(1536), "1.50 KiB");
        assert_eq!(pluralize(2, "key"), "2 keys");
    }

    #[test]
    fn tables_are_aligned() {
        let rows = ["a\t10", "long\t2"].map(str::to_owned);
        assert_eq!(format_table("KEY\tSIZE", &[1], rows), "KEY   SIZE\na       10\nlong     2\n");
    }

    proptest! {
        #[test]
        fn escaped_keys_are_printable(key: Vec<u8>) {
            prop_assert!(escape(&key).chars().all(|c| !c.is_control()));
        }
    }
}
