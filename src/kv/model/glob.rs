//! Redis glob patterns, matched with a bounded amount of work (see CVE-2024-31228).

use crate::error::{Error, ErrorCode};

/// The number of steps that a [`Matcher`] pays for at a time.
const STEPS_PER_CHARGE: u64 = 1024;

/// Matches strings against patterns. A single match can take as many *steps* as the pattern length times the string
/// length, so a matcher pays for its steps in advance, and stops as soon as a charge fails.
pub struct Matcher<C> {
    charge: C,
    prepaid_steps: u64,
}

/// Creates a matcher that fails with `RequestTooLarge` after `max_steps`. It is for use outside of transactions, which
/// charge their budget instead.
pub fn limited_to(mut max_steps: u64) -> Matcher<impl FnMut(u64) -> Result<(), Error>> {
    Matcher::new(move |steps| {
        max_steps = max_steps.checked_sub(steps).ok_or_else(too_expensive)?;
        Ok(())
    })
}

/// Returns the error for matching that exceeds its limit.
pub fn too_expensive() -> Error {
    Error::new(ErrorCode::RequestTooLarge, "the pattern is too expensive to match")
        .hint("use a simpler pattern, or scan with a smaller COUNT")
}

impl<E, C: FnMut(u64) -> Result<(), E>> Matcher<C> {
    /// Creates a matcher that calls `charge` with a number of steps before it takes them.
    pub fn new(charge: C) -> Matcher<C> {
        Matcher { charge, prepaid_steps: 0 }
    }

    /// Whether `text` matches `pattern`.
    ///
    /// # Errors
    ///
    /// Returns the error of a failed charge.
    pub fn matches(&mut self, mut pattern: &[u8], mut text: &[u8]) -> Result<bool, E> {
        // The pattern after the last star, and the text that it was tried on.
        let mut star: Option<(&[u8], &[u8])> = None;
        while !(pattern.is_empty() && text.is_empty()) {
            self.step()?;
            let (matched, length) = match text.first() {
                Some(byte) => self.first_element(pattern, *byte)?,
                None => (false, 1),
            };
            match pattern {
                [b'*'] => return Ok(true),
                [b'*', after @ ..] => {
                    pattern = after;
                    star = Some((after, text));
                }
                _ => {
                    if matched {
                        pattern = &pattern[length..];
                        text = &text[1..];
                    } else {
                        let Some((after, [_, rest @ ..])) = star else { return Ok(false) };
                        pattern = after;
                        text = rest;
                        star = Some((after, rest));
                    }
                }
            }
        }
        Ok(true)
    }

    fn step(&mut self) -> Result<(), E> {
        if self.prepaid_steps == 0 {
            (self.charge)(STEPS_PER_CHARGE)?;
            self.prepaid_steps = STEPS_PER_CHARGE;
        }
        self.prepaid_steps -= 1;
        Ok(())
    }

    /// Returns whether `byte` matches the first element of `pattern`, and the length of that element (at least 1).
    fn first_element(&mut self, pattern: &[u8], byte: u8) -> Result<(bool, usize), E> {
        Ok(match pattern {
            [] => (false, 1),
            [b'?', ..] => (true, 1),
            [b'\\', escaped, ..] => (*escaped == byte, 2),
            [b'[', rest @ ..] => {
                let negated = rest.first() == Some(&b'^');
                let mut matched = false;
                let mut at = usize::from(negated);
                while at < rest.len() && rest[at] != b']' {
                    self.step()?;
                    at += usize::from(rest[at] == b'\\' && at + 1 < rest.len());
                    let mut first = rest[at];
                    let mut last = rest[at];
                    if rest.get(at + 1) == Some(&b'-') && at + 2 < rest.len() {
                        last = rest[at + 2];
                        at += 2;
                    }
                    if first > last {
                        std::mem::swap(&mut first, &mut last);
                    }
                    matched |= (first..=last).contains(&byte);
                    at += 1;
                }
                (matched != negated, (at + 2).min(pattern.len()))
            }
            [same, ..] => (*same == byte, 1),
        })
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
        let matches = |pattern: &[u8], text: &[u8]| limited_to(1024).matches(pattern, text).unwrap();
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
