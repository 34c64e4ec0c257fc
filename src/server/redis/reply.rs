//! Answers, and how the second and the third version of the protocol write them.

use super::strings::RespError;

/// An answer.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum RespValue {
    /// Nothing, in place of a value.
    Nil,
    /// Nothing, in place of an array.
    NilArray,
    /// No answer at all.
    Silence,
    /// A short word such as `OK`.
    Simple(&'static str),
    /// An error; its first word is what clients match on.
    Error(RespError),
    Integer(i64),
    /// Any bytes.
    Bulk(Vec<u8>),
    Array(Vec<RespValue>),
    Map(Vec<(&'static str, RespValue)>),
}

pub(super) const OK: RespValue = RespValue::Simple("OK");

impl<T: Into<Vec<u8>>> From<T> for RespValue {
    fn from(value: T) -> RespValue {
        RespValue::Bulk(value.into())
    }
}

/// An array.
pub(super) fn array<T: Into<RespValue>>(elements: impl IntoIterator<Item = T>) -> RespValue {
    RespValue::Array(elements.into_iter().map(Into::into).collect())
}

impl RespValue {
    /// Returns roughly how many bytes of memory it takes.
    pub(super) fn size(&self) -> usize {
        size_of::<RespValue>()
            + match self {
                RespValue::Error(text) => text.len(),
                RespValue::Bulk(value) => value.len(),
                RespValue::Array(elements) => elements.iter().map(RespValue::size).sum(),
                RespValue::Map(pairs) => pairs.iter().map(|(_, value)| value.size()).sum(),
                _ => 0,
            }
    }

    /// Returns the HTTP status under which metrics count this reply. An array counts as its first error.
    pub(super) fn status(&self) -> u16 {
        match self {
            RespValue::Error(text) if text.starts_with("ERR outcome unknown") => 504,
            RespValue::Error(text) => match text.split(' ').next().unwrap_or_default() {
                "NOAUTH" | "WRONGPASS" => 401,
                "NOPERM" => 403,
                "LOADING" | "TRYAGAIN" | "CLUSTERDOWN" | "MASTERDOWN" => 503,
                "OOM" => 507,
                _ => 400,
            },
            RespValue::Array(elements) => {
                elements.iter().map(RespValue::status).find(|status| *status != 200).unwrap_or(200)
            }
            _ => 200,
        }
    }

    /// Writes the answer; `resp3`: in the third version of the protocol.
    pub(super) fn write(&self, out: &mut Vec<u8>, resp3: bool) {
        match self {
            RespValue::Silence => {}
            RespValue::Nil | RespValue::NilArray if resp3 => out.extend_from_slice(b"_\r\n"),
            RespValue::Nil => out.extend_from_slice(b"$-1\r\n"),
            RespValue::NilArray => out.extend_from_slice(b"*-1\r\n"),
            RespValue::Simple(text) => line(out, b'+', text),
            RespValue::Error(text) => line(out, b'-', text),
            RespValue::Integer(integer) => number(out, b':', *integer),
            RespValue::Bulk(value) => {
                number(out, b'$', value.len() as i64);
                // Reserved together, or the terminator would double the capacity after a large value.
                out.reserve(value.len() + 2);
                out.extend_from_slice(value);
                out.extend_from_slice(b"\r\n");
            }
            RespValue::Array(elements) => {
                number(out, b'*', elements.len() as i64);
                elements.iter().for_each(|element| element.write(out, resp3));
            }
            RespValue::Map(pairs) => {
                let (kind, length) = if resp3 { (b'%', pairs.len()) } else { (b'*', 2 * pairs.len()) };
                number(out, kind, length as i64);
                for (name, value) in pairs {
                    RespValue::from(*name).write(out, resp3);
                    value.write(out, resp3);
                }
            }
        }
    }
}

fn line(out: &mut Vec<u8>, kind: u8, text: &str) {
    out.push(kind);
    out.extend(text.bytes().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

fn number(out: &mut Vec<u8>, kind: u8, number: i64) {
    use std::io::Write as _;
    out.push(kind);
    // Writing to a vector does not fail.
    let _ = write!(out, "{number}\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_are_written() {
        let write = |resp3| {
            let answers = [
                OK,
                RespValue::Error("ERR a\r\nb".into()),
                RespValue::Integer(i64::MIN),
                RespValue::Bulk(b"\r\n".to_vec()),
                RespValue::Silence,
                RespValue::Nil,
                RespValue::NilArray,
                RespValue::Map(vec![("a", array([RespValue::Integer(1)]))]),
            ];
            let mut out = Vec::new();
            answers.iter().for_each(|answer| answer.write(&mut out, resp3));
            String::from_utf8(out).unwrap()
        };
        let same = "+OK\r\n-ERR a  b\r\n:-9223372036854775808\r\n$2\r\n\r\n\r\n";
        assert_eq!(write(false), format!("{same}$-1\r\n*-1\r\n*2\r\n$1\r\na\r\n*1\r\n:1\r\n"));
        assert_eq!(write(true), format!("{same}_\r\n_\r\n%1\r\n$1\r\na\r\n*1\r\n:1\r\n"));
    }
}
