//! Redis-compatible parsing and formatting of numbers.

use super::command_error::CommandError;

/// The length of the longest 64-bit integer in decimal.
pub const MAX_INTEGER_LEN: usize = 20;
/// The maximum length of a floating-point number in text form. Redis rejects anything longer.
pub const MAX_FLOAT_LEN: usize = (5 << 10) - 1;
/// The number of decimal places that [`add_decimals`] keeps.
const DECIMAL_PLACES: usize = 17;

/// Parses an integer. Rejects whitespace, a plus sign and leading zeros.
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if !is_canonical || text.len() > MAX_INTEGER_LEN {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses a score or a weight. Rejects whitespace, NaN, and numbers that overflow or round to zero.
pub fn parse_double(text: &[u8]) -> Option<f64> {
    if !text.first()?.is_ascii_graphic() {
        return None;
    }
    parse_double_in_range(text)
}

/// Parses the bound of a score range, without its `(`.
pub fn parse_score_bound(text: &[u8]) -> Option<f64> {
    parse_double_leniently(until_nul(text))
}

/// Parses a value that `SORT` compares.
pub fn parse_sort_weight(text: &[u8]) -> Option<f64> {
    parse_double_in_range(until_nul(text))
}

/// Returns the part of `text` that Redis sees where it treats a value as a C string.
fn until_nul(text: &[u8]) -> &[u8] {
    &text[..memchr::memchr(0, text).unwrap_or(text.len())]
}

fn parse_double_in_range(text: &[u8]) -> Option<f64> {
    let double = parse_double_leniently(text)?;
    let mut mantissa = text.iter().take_while(|byte| !matches!(byte, b'e' | b'E' | b'p' | b'P'));
    let is_out_of_range =
        (double == 0.0 || double.is_infinite()) && mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
    (!is_out_of_range).then_some(double)
}

/// Parses a number as `strtod` does: leading whitespace is skipped, an empty string parses as
/// zero, and a number that is out of range is rounded.
pub fn parse_double_leniently(text: &[u8]) -> Option<f64> {
    if text.is_empty() {
        return Some(0.0);
    }
    let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= MAX_FLOAT_LEN)?.trim_ascii_start();
    text.parse().ok().or_else(|| parse_hexadecimal(text)).filter(|double: &f64| !double.is_nan())
}

/// Parses a number such as `0x1F` or `-0x1.8p3`.
fn parse_hexadecimal(text: &str) -> Option<f64> {
    let sign = if text.starts_with('-') { -1.0 } else { 1.0 };
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let number = unsigned.strip_prefix('0')?.strip_prefix(['x', 'X'])?;
    let (mantissa, exponent) = number.split_once(['p', 'P']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = Some([whole, fraction].concat()).filter(|digits| !digits.starts_with('+'))?;
    let exponent = exponent.parse::<i32>().ok()?.saturating_sub(4 * fraction.len() as i32);
    // Scale in two steps, because `2^exponent` on its own may be out of range for an `f64`.
    let scale = |double: f64| double * 2f64.powi(exponent / 2) * 2f64.powi(exponent - exponent / 2);
    Some(sign * scale(u128::from_str_radix(&digits, 16).ok()? as f64))
}

/// Formats a number as `fpconv_dtoa` in Redis does: with the digits of Grisu2, which parse back exactly, and are
/// nearly always the fewest that do.
pub fn format_double(double: f64) -> String {
    const MAX_INTEGER: f64 = (1u64 << 62) as f64;
    if !double.is_finite() || double == 0.0 {
        return double.to_string().to_ascii_lowercase();
    }
    if double.fract() == 0.0 && double.abs() <= MAX_INTEGER {
        return itoa::Buffer::new().format(double as i64).to_owned();
    }
    let mut buffer = [0; lexical_write_float::BUFFER_SIZE];
    let text = lexical_write_float::ToLexical::to_lexical(double.abs(), &mut buffer);
    let text = str::from_utf8(text).unwrap_or_default();
    let (mantissa, scale) = text.split_once('e').unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let padded = [whole, fraction].concat();
    let digits = padded.trim_matches('0');
    let leading_zeros = padded.len() - padded.trim_start_matches('0').len();
    let exponent = scale.parse::<i32>().unwrap_or_default() + whole.len() as i32 - leading_zeros as i32 - 1;

    let sign = if double < 0.0 { "-" } else { "" };
    let zeros = |count: i32| "0".repeat(count as usize);
    match exponent + 1 - digits.len() as i32 {
        last_place @ 0..=7 => [sign, digits, &zeros(last_place)].concat(),
        last_place @ ..0 if last_place > -7 || exponent.abs() < 4 => match usize::try_from(exponent) {
            Ok(last_whole) => [sign, &digits[..=last_whole], ".", &digits[last_whole + 1..]].concat(),
            Err(_) => [sign, "0.", &zeros(-exponent - 1), digits].concat(),
        },
        _ => {
            let point = if digits.len() > 1 { "." } else { "" };
            format!("{sign}{}{point}{}e{exponent:+}", &digits[..1], &digits[1..])
        }
    }
}

/// Adds two decimal numbers and formats the sum without trailing zeros.
///
/// Redis uses a `long double` and prints 17 decimal places, so 0.1 + 0.2 is 0.3. Fixed-point arithmetic gives
/// the same result. Numbers beyond 10^20 have the precision of an `f64`.
///
/// # Errors
///
/// Returns `invalid` if an operand is not a number, and another error if the sum is not finite.
pub fn add_decimals(left: &[u8], right: &[u8], invalid: CommandError) -> Result<String, CommandError> {
    let (left, right) = parse_decimal(left).zip(parse_decimal(right)).ok_or(invalid)?;
    if let Some((left, right)) = left.fixed.zip(right.fixed) {
        let sign = if left + right < 0 { "-" } else { "" };
        let sum = (left + right).unsigned_abs();
        let unit = 10u128.pow(DECIMAL_PLACES as u32);
        let text = format!("{sign}{}.{:0DECIMAL_PLACES$}", sum / unit, sum % unit);
        return Ok(text.trim_end_matches('0').trim_end_matches('.').to_owned());
    }
    let sum = left.float + right.float;
    if sum.is_finite() {
        Ok(sum.to_string())
    } else {
        Err(CommandError::new("ERR increment would produce NaN or Infinity"))
    }
}

struct Decimal {
    float: f64,
    /// The fixed-point value, scaled by `10^DECIMAL_PLACES`, or `None` if the number is too large.
    fixed: Option<i128>,
}

fn parse_decimal(text: &[u8]) -> Option<Decimal> {
    let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= MAX_FLOAT_LEN)?;
    let float = text.parse::<f64>().ok().filter(|float| !float.is_nan())?;
    if float.abs() > 1e20 {
        return Some(Decimal { float, fixed: None });
    }
    let digits = text.trim_start_matches(['+', '-']);
    let has_exponent = digits.contains(['e', 'E']);
    let digits = if has_exponent { float.abs().to_string() } else { digits.to_owned() };
    let (whole, fraction) = digits.split_once('.').unwrap_or((&digits, ""));
    let units: i128 = format!("{whole}{fraction:0<DECIMAL_PLACES$.DECIMAL_PLACES$}").parse().ok()?;
    Some(Decimal { float, fixed: Some(if float.is_sign_negative() { -units } else { units }) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_add_without_rounding_noise() {
        for (left, right, expected) in [
            ("0.1", "0.2", Some("0.3")),
            ("10.50", ".1", Some("10.6")),
            ("5.0e3", "2.0e2", Some("5200")),
            ("1e-1", "0", Some("0.1")),
            ("3", "-3", Some("0")),
            ("1", "-1.1", Some("-0.1")),
            ("-0", "0", Some("0")),
            ("17179869184", "1.5", Some("17179869185.5")),
            ("1e308", "1e308", None),
            ("inf", "1", None),
            ("cat", "1", None),
            (" 1", "1", None),
        ] {
            let sum = add_decimals(left.as_bytes(), right.as_bytes(), CommandError::NOT_A_FLOAT);
            assert_eq!(sum.ok().as_deref(), expected, "{left} + {right}");
        }
    }

    #[test]
    fn doubles_round_trip_in_redis_format() {
        for text in "0 -0 1.5 0.1 7205759403792793 100000000000000000 9223372036854776000 1e+21 0.00001 1e-7 \
                     1.2345671234567e+6 -1.7976931348623157e+308 5e-324 inf -inf"
            .split(' ')
        {
            assert_eq!(parse_double(text.as_bytes()).map(format_double).as_deref(), Some(text));
        }
        assert_eq!(
            (parse_double(b"-0x1.8p3"), parse_double(b"+Infinity")),
            (Some(-12.0), Some(f64::INFINITY))
        );
        for text in ["", " 1", "1 ", "nan", "1e999", "1e-999", "0x", "1e"] {
            assert_eq!(parse_double(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn only_canonical_integers_are_accepted() {
        assert_eq!((parse_integer(b"-12"), parse_integer(b"0")), (Some(-12), Some(0)));
        assert_eq!(parse_integer(b"-9223372036854775808"), Some(i64::MIN));
        for text in ["", " 1", "1 ", "+1", "01", "-0", "-", "1.0", "9223372036854775808"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
    }
}
