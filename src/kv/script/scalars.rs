//! Reads and formats the numbers and strings of Lua.

use mlua::Value;

/// Returns the first `limit` bytes as text.
pub(super) fn text(bytes: &[u8], limit: usize) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(limit)]).into_owned()
}

/// Returns `value` if it is a number. Lua has only doubles, but `mlua` represents whole numbers as integers.
pub(super) fn number(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(integer) => Some(integer as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Formats `number` like C's `%.{precision}g`. The precision must be at least 1.
pub(super) fn format_number(number: f64, precision: usize) -> String {
    // Comparing bits excludes negative zero.
    let is_integer = (number as i64 as f64).to_bits() == number.to_bits();
    if is_integer && (precision >= 14 && number.abs() < 1e14 || precision >= 17 && number.abs() < 1e17) {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:.*e}", precision - 1);
    // Infinities and NaN have no exponent.
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific.to_lowercase() };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let trim = |digits: &str| {
        if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { digits }
            .to_owned()
    };
    if (-4..precision as i32).contains(&exponent) {
        trim(&format!("{number:.*}", (precision as i32 - 1 - exponent) as usize))
    } else {
        format!("{}e{exponent:+03}", trim(mantissa))
    }
}
