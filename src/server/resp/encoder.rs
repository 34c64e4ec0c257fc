//! Incrementally encodes replies as RESP2 or RESP3, so that a large reply is never held in memory twice.

use crate::kv::{ChunkedValue, Reply, StreamedReply, ValueData, format_double};
use bytes::Bytes;

/// Strings longer than this are handed to the caller rather than copied into the buffer.
const MAX_COPIED_BYTES: usize = 32 << 10;

/// The reason why [`Encoder::encode`] returned, which tells the caller what to do next.
#[derive(Debug)]
pub(super) enum Step {
    /// The reply is complete.
    Done,
    /// The buffer has reached its limit.
    Full,
    /// The next element is a long bulk string, which the caller must write.
    Bulk(Bytes),
    /// The next element is a chunked value, which the caller must fetch and write as a bulk string.
    Chunked(ChunkedValue),
    /// The next element is a streamed reply, whose pieces the caller must fetch and write.
    Streamed(Box<StreamedReply>),
}

/// The part of a reply that has not been encoded yet.
pub(super) struct Encoder {
    next: Option<Reply>,
    /// The remaining elements of each open aggregate, innermost last.
    open: Vec<std::vec::IntoIter<Reply>>,
    resp3: bool,
    /// How the header of the next aggregate is written.
    header: Header,
}

#[derive(Debug, Clone, Copy, Default)]
enum Header {
    /// With the length of the aggregate itself.
    #[default]
    Own,
    /// With this number of elements or pairs.
    Total(u64),
    Omitted,
}

impl Encoder {
    pub(super) fn new(reply: Reply, resp3: bool) -> Encoder {
        Encoder { next: Some(reply), open: Vec::new(), resp3, header: Header::Own }
    }

    /// Encodes an aggregate that is a piece of a streamed reply. The first piece must have the `total` count.
    pub(super) fn of_piece(piece: Reply, total: Option<u64>, resp3: bool) -> Encoder {
        Encoder { header: total.map_or(Header::Omitted, Header::Total), ..Encoder::new(piece, resp3) }
    }

    /// Appends to `out` until the reply ends, `out` has `limit` bytes, or a long string is reached.
    pub(super) fn encode(&mut self, out: &mut Vec<u8>, limit: usize) -> Step {
        while let Some(reply) = self.take_next() {
            if let Some(step) = self.encode_element(reply, out) {
                return step;
            }
            if out.len() >= limit {
                return Step::Full;
            }
        }
        Step::Done
    }

    fn take_next(&mut self) -> Option<Reply> {
        if let Some(reply) = self.next.take() {
            return Some(reply);
        }
        loop {
            match self.open.last_mut()?.next() {
                Some(reply) => return Some(reply),
                None => drop(self.open.pop()),
            }
        }
    }

    fn encode_element(&mut self, reply: Reply, out: &mut Vec<u8>) -> Option<Step> {
        match reply {
            Reply::Ok | Reply::Stored { .. } => out.extend_from_slice(b"+OK\r\n"),
            Reply::Nil | Reply::NilArray | Reply::ConditionFailed { .. } if self.resp3 => {
                out.extend_from_slice(b"_\r\n");
            }
            Reply::Nil | Reply::ConditionFailed { .. } => out.extend_from_slice(b"$-1\r\n"),
            Reply::NilArray => out.extend_from_slice(b"*-1\r\n"),
            Reply::Status(text) => write_line(out, b'+', &text),
            Reply::Error(error) => write_line(out, b'-', &error.text()),
            Reply::Integer(integer) => write_number(out, b':', integer),
            Reply::Boolean(boolean) if self.resp3 => write_line(out, b'#', if boolean { "t" } else { "f" }),
            Reply::Boolean(boolean) => write_number(out, b':', boolean.into()),
            Reply::BigNumber(digits) if self.resp3 => write_line(out, b'(', &digits),
            Reply::BigNumber(digits) => return write_bulk(out, digits.into()),
            Reply::Double(double) if self.resp3 => write_line(out, b',', &format_double(double)),
            Reply::Double(double) => return write_bulk(out, format_double(double).into()),
            Reply::Bytes(bytes) => return write_bulk(out, bytes.0),
            Reply::Value(value) => match value.data {
                ValueData::Inline(bytes) => return write_bulk(out, bytes.0),
                ValueData::Chunked(chunked) => return Some(Step::Chunked(chunked)),
                ValueData::Streamed(streamed) => return Some(Step::Streamed(streamed)),
                ValueData::Omitted => return self.encode_element(Reply::Nil, out),
            },
            Reply::Set(elements) if self.resp3 => self.open(out, b'~', 1, elements.len(), elements),
            Reply::Array(elements) | Reply::Set(elements) => {
                self.open(out, b'*', 1, elements.len(), elements)
            }
            Reply::Map(pairs) => {
                let (kind, factor) = if self.resp3 { (b'%', 1) } else { (b'*', 2) };
                self.open(
                    out,
                    kind,
                    factor,
                    pairs.len(),
                    pairs.into_iter().flat_map(<[Reply; 2]>::from).collect(),
                );
            }
            Reply::PairMap(pairs) if self.resp3 => return self.encode_element(Reply::Map(pairs), out),
            Reply::Pairs(pairs) if !self.resp3 => return self.encode_element(Reply::Map(pairs), out),
            Reply::Pairs(pairs) | Reply::PairMap(pairs) => {
                let nested = pairs.into_iter().map(|(first, second)| Reply::Array(vec![first, second]));
                self.open(out, b'*', 1, nested.len(), nested.collect());
            }
            Reply::Streamed(streamed) => return Some(Step::Streamed(streamed)),
            Reply::Page(_)
            | Reply::Counts(_)
            | Reply::Migration(_)
            | Reply::Head(_)
            | Reply::Usage(_)
            | Reply::Uploads(_) => {
                write_line(out, b'-', "ERR the reply has no representation in this protocol");
            }
        }
        None
    }

    /// Starts an aggregate of `count` elements or pairs, each of which adds `factor` to the announced length.
    fn open(&mut self, out: &mut Vec<u8>, kind: u8, factor: i64, count: usize, elements: Vec<Reply>) {
        match std::mem::take(&mut self.header) {
            Header::Own => write_number(out, kind, factor * count as i64),
            Header::Total(total) => write_number(out, kind, factor * total as i64),
            Header::Omitted => {}
        }
        self.open.push(elements.into_iter());
    }
}

/// Writes one of the most common replies without an [`Encoder`]. Returns `false` if `reply` needs one.
pub(super) fn write_simple(out: &mut Vec<u8>, reply: &Reply) -> bool {
    match reply {
        Reply::Ok | Reply::Stored { .. } => out.extend_from_slice(b"+OK\r\n"),
        Reply::Integer(integer) => write_number(out, b':', *integer),
        Reply::Bytes(bytes) if bytes.len() <= MAX_COPIED_BYTES => copy_bulk(out, bytes),
        Reply::Array(elements) if are_short_strings(elements) => {
            write_number(out, b'*', elements.len() as i64);
            return elements.iter().all(|element| write_simple(out, element));
        }
        _ => return false,
    }
    true
}

fn are_short_strings(elements: &[Reply]) -> bool {
    const FRAMING_BYTES: usize = 10;
    let subtract = |room: usize, element: &Reply| match element {
        Reply::Bytes(bytes) => room.checked_sub(bytes.len() + FRAMING_BYTES),
        _ => None,
    };
    elements.iter().try_fold(MAX_COPIED_BYTES, subtract).is_some()
}

fn write_bulk(out: &mut Vec<u8>, bytes: Bytes) -> Option<Step> {
    if bytes.len() > MAX_COPIED_BYTES {
        return Some(Step::Bulk(bytes));
    }
    copy_bulk(out, &bytes);
    None
}

pub(super) fn copy_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    write_number(out, b'$', bytes.len() as i64);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Writes a status or an error, which cannot contain line breaks.
pub(super) fn write_line(out: &mut Vec<u8>, kind: u8, text: &str) {
    out.push(kind);
    out.extend(text.bytes().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

/// Writes an integer, or the length of a string or an aggregate.
pub(super) fn write_number(out: &mut Vec<u8>, kind: u8, number: i64) {
    let digit = |unit: i64| b'0' + (number / unit % 10) as u8;
    match number {
        0..10 => out.extend_from_slice(&[kind, digit(1), b'\r', b'\n']),
        10..100 => out.extend_from_slice(&[kind, digit(10), digit(1), b'\r', b'\n']),
        100..1000 => out.extend_from_slice(&[kind, digit(100), digit(10), digit(1), b'\r', b'\n']),
        _ => {
            out.push(kind);
            out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
            out.extend_from_slice(b"\r\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::CommandError;

    #[test]
    fn nested_replies_resume_after_a_full_buffer() {
        let map = Reply::Map(vec![(Reply::Bytes("a".into()), Reply::Array(vec![Reply::Nil]))]);
        let error = Reply::Error(CommandError::new("ERR two\r\nlines"));
        let reply = Reply::Array(vec![map, Reply::Array(Vec::new()), Reply::Integer(-1), error]);
        for (resp3, expected) in [
            (false, "*4\r\n*2\r\n$1\r\na\r\n*1\r\n$-1\r\n*0\r\n:-1\r\n-ERR two  lines\r\n"),
            (true, "*4\r\n%1\r\n$1\r\na\r\n*1\r\n_\r\n*0\r\n:-1\r\n-ERR two  lines\r\n"),
        ] {
            let mut encoder = Encoder::new(reply.clone(), resp3);
            let mut out = Vec::new();
            while !matches!(encoder.encode(&mut out, 1), Step::Done) {}
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }
}
