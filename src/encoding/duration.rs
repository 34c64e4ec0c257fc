//! Durations as people type them, such as `500ms`, `1h 30m`, `1.5H` or `30 days`.

use std::time::Duration;

/// The longest duration, a hundred years.
pub const MAX: Duration = Duration::from_hours(36_500 * 24);
const OUT_OF_RANGE: &str = "expected a duration from 1ms to 36500d";
pub const AMBIGUOUS_UNIT: &str = "that could mean minutes or months; write min or months";

/// Parses a duration of at least a millisecond. A bare number is in seconds. The error does not quote `text`.
pub fn parse(text: &str) -> Result<Duration, String> {
    if units(text).any(|unit| unit == "M") {
        return Err(AMBIGUOUS_UNIT.to_owned());
    }
    // `humantime` panics if the sum overflows, which takes more digits than this.
    if text.bytes().filter(u8::is_ascii_digit).count() > 16 {
        return Err(OUT_OF_RANGE.to_owned());
    }
    // It would read `1 30m` as 130 minutes.
    if text
        .split(char::is_alphabetic)
        .any(|number| number.trim_matches([' ', ',']).trim().contains(char::is_whitespace))
    {
        return Err("expected a unit after each number".to_owned());
    }
    let default_unit = if units(text).next().is_none() { "s" } else { "" };
    match humantime::parse_duration(&(text.trim().to_ascii_lowercase() + default_unit)) {
        Ok(duration) if (Duration::from_millis(1)..=MAX).contains(&duration) => Ok(duration),
        Ok(_) => Err(OUT_OF_RANGE.to_owned()),
        Err(_) => Err("expected a duration such as 500ms, 90s, 5min, 1h30m or 7d".to_owned()),
    }
}

/// Returns the words of `text`.
pub fn units(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphabetic()).filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn every_spelling_has_one_meaning() {
        for (spellings, milliseconds) in [
            (&["500ms", "500MS", "0.5s", "0.5"][..], 500),
            (&["60", "60s", " 60\r\n", "1m", "1min", "1 Minute"], 60_000),
            (&["90m", "1h30m", "1h 30m", "1.5h", "1.5H", "1 hour 30 minutes"], 5_400_000),
            (&["14d", "14D", "14 days", "2w"], 14 * 86_400_000),
        ] {
            for text in spellings {
                assert_eq!(parse(text), Ok(Duration::from_millis(milliseconds)), "{text}");
            }
        }
    }

    #[test]
    fn unclear_durations_are_refused() {
        for text in ["6M", "1h 30M"] {
            assert_eq!(parse(text), Err(AMBIGUOUS_UNIT.to_owned()));
        }
        for text in [
            "",
            "s",
            "-1s",
            "0",
            "0ms",
            "1ns",
            "1h30",
            "1,5h",
            "1 2",
            "1 2s",
            "36501d",
            "18446744073709551615s1000ms",
            "999999999999999999d",
            "１s",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn parser_never_panics(text in "([0-9]{0,22}[. ]?[0-9]{0,22}(ns|ms|s|m|h|y|é)?){0,3}") {
            let _ = parse(&text);
        }
    }
}
