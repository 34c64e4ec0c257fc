//! Redis glob patterns, matched with a bounded amount of work (see CVE-2024-31228).

use crate::error::{Error, ErrorCode, Result};

/// Matches strings against patterns. A single match can take time proportional to the pattern length times the
/// string length, so all matches performed by a `Matcher` share one budget.
#[derive(Debug)]
pub struct Matcher {
    /// The number of pattern bytes that may still be examined.
    steps_left: usize,
}

impl Matcher {
    /// Creates a matcher that examines at most `max_steps` pattern bytes in total.
    pub fn new(max_steps: usize) -> Matcher {
        Matcher { steps_left: max_steps }
    }

    /// Returns the remaining budget.
    pub fn steps_left(&self) -> usize {
        self.steps_left
    }

    /// Whether `text` matches `pattern`.
    ///
    /// # Errors
    ///
    /// `RequestTooLarge` if the budget is exhausted.
    pub fn matches(&mut self, mut pattern: &[u8], mut text: &[u8]) -> Result<bool> {
        // The pattern after the last star, and the text that it was tried on.
        let mut star: Option<(&[u8], &[u8])> = None;
        while !(pattern.is_empty() && text.is_empty()) {
            let (matched, length) = text.first().map_or((false, 1), |byte| first_element(pattern, *byte));
            self.steps_left = self.steps_left.checked_sub(length).ok_or_else(|| {
                Error::new(ErrorCode::RequestTooLarge, "the pattern is too expensive to match")
                    .hint("use a simpler pattern, or SCAN with a smaller COUNT")
            })?;
            match pattern {
                [b'*'] => return Ok(true),
                [b'*', after @ ..] => (pattern, star) = (after, Some((after, text))),
                _ if matched => (pattern, text) = (&pattern[length..], &text[1..]),
                _ => {
                    let Some((after, [_, rest @ ..])) = star else { return Ok(false) };
                    (pattern, text, star) = (after, rest, Some((after, rest)));
                }
            }
        }
        Ok(true)
    }
}

/// Returns whether `byte` matches the first element of `pattern`, and the length of that element (at least 1).
fn first_element(pattern: &[u8], byte: u8) -> (bool, usize) {
    match pattern {
        [] => (false, 1),
        [b'?', ..] => (true, 1),
        [b'\\', escaped, ..] => (*escaped == byte, 2),
        [b'[', rest @ ..] => {
            let (negated, mut at) = (rest.first() == Some(&b'^'), usize::from(rest.first() == Some(&b'^')));
            let mut matched = false;
            while at < rest.len() && rest[at] != b']' {
                at += usize::from(rest[at] == b'\\' && at + 1 < rest.len());
                let (mut first, mut last) = (rest[at], rest[at]);
                if rest.get(at + 1) == Some(&b'-') && at + 2 < rest.len() {
                    last = rest[at + 2];
                    at += 2;
                }
                if first > last {
                    (first, last) = (last, first);
                }
                matched |= (first..=last).contains(&byte);
                at += 1;
            }
            (matched != negated, (at + 2).min(pattern.len()))
        }
        [same, ..] => (*same == byte, 1),
    }
}

/// Returns the literal prefix of `pattern`, which every matching string starts with.
pub fn fixed_prefix(pattern: &[u8]) -> &[u8] {
    let end = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..end.unwrap_or(pattern.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let matches = |pattern: &[u8], text: &[u8]| Matcher::new(1000).matches(pattern, text).unwrap();
        for (pattern, text, matched) in [
            ("*", "", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeello", true),
            ("h[ae]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("h[b-a]llo", "hallo", true),
            ("a\\*b", "a*b", true),
            ("a\\*b", "axb", false),
            ("[a", "a", true),
            ("foo*bar*", "foo1bar", true),
            ("foo*", "fo", false),
            ("", "a", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), matched, "{pattern} {text}");
        }
        assert!(!matches(&b"a*".repeat(50), &[&b"a".repeat(49)[..], b"b"].concat()));
        assert_eq!(fixed_prefix(b"user:*"), b"user:");
    }
}
