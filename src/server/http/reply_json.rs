//! Writes a Redis reply as JSON, in the shape that it has in RESP2. This module performs no I/O.
//!
//! JSON can be six times as large as the reply, so it is produced in slices, as the client reads them.

use crate::kv::{CommandErrorKind, Reply, ValueData, format_double};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::json;

/// A slice ends once it has this size.
const SLICE_BYTES: usize = 64 << 10;
/// How much of a string is encoded at a time. Base64 needs a multiple of three.
const PIECE_BYTES: usize = 6 << 10;
/// What an element other than a string takes of the room.
const ELEMENT_BYTES: usize = 32;
const TRUNCATED: &str = r#"{"truncated":true}"#;

/// Something that remains to be written.
enum Part {
    Syntax(&'static str),
    Reply(Reply),
    /// The rest of an array, and whether a comma must come first.
    Elements(std::vec::IntoIter<Reply>, bool),
    /// The rest of a string that is valid UTF-8.
    Text(Bytes),
    Binary(Bytes),
}

/// The slices of `{"reply": ...}`.
pub struct ReplyJson {
    /// The next part is the last.
    pending: Vec<Part>,
    /// How many more bytes of the reply are written, before it is truncated.
    room: usize,
    slice: String,
}

impl ReplyJson {
    pub fn new(reply: Reply, room: usize) -> ReplyJson {
        let pending = vec![Part::Syntax("}\n"), Part::Reply(reply), Part::Syntax(r#"{"reply":"#)];
        ReplyJson { pending, room, slice: String::new() }
    }

    pub fn is_finished(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn next_slice(&mut self) -> Bytes {
        while self.slice.len() < SLICE_BYTES
            && let Some(part) = self.pending.pop()
        {
            self.write(part);
        }
        std::mem::take(&mut self.slice).into()
    }

    fn write(&mut self, part: Part) {
        match part {
            Part::Syntax(syntax) => self.slice.push_str(syntax),
            Part::Reply(reply) => self.write_reply(reply),
            Part::Elements(mut rest, needs_comma) => {
                let Some(element) = rest.next() else { return };
                self.slice.push_str(if needs_comma { "," } else { "" });
                self.pending.extend([Part::Elements(rest, true), Part::Reply(element)]);
            }
            Part::Text(text) | Part::Binary(text) if text.is_empty() => {}
            Part::Text(text) => {
                let start = &text[..text.len().min(PIECE_BYTES)];
                let piece = start.utf8_chunks().next().map_or("", |chunk| chunk.valid());
                let quoted = json!(piece).to_string();
                self.slice.push_str(&quoted[1..quoted.len() - 1]);
                self.pending.push(Part::Text(text.slice(piece.len()..)));
            }
            Part::Binary(mut bytes) => {
                BASE64.encode_string(bytes.split_to(bytes.len().min(PIECE_BYTES)), &mut self.slice);
                self.pending.push(Part::Binary(bytes));
            }
        }
    }

    fn write_reply(&mut self, reply: Reply) {
        let size = match &reply {
            Reply::Bytes(_) | Reply::Status(_) | Reply::Error(_) | Reply::BigNumber(_) => reply.size(),
            _ => ELEMENT_BYTES,
        };
        let Some(room) = self.room.checked_sub(size) else { return self.truncate() };
        self.room = room;
        let scalar = match reply {
            Reply::Ok | Reply::Stored { .. } => json!({ "status": "OK" }),
            Reply::Status(text) => json!({ "status": text }),
            Reply::Error(error) if error.kind() == CommandErrorKind::ScriptsDisabled => {
                json!({ "error": error.text(), "code": "scripts_disabled" })
            }
            Reply::Error(error) => json!({ "error": error.text() }),
            // JavaScript would round a number.
            Reply::Integer(integer) => json!({ "integer": integer.to_string() }),
            Reply::Boolean(boolean) => return self.write_reply(Reply::from_bool(boolean)),
            Reply::Double(double) => format_double(double).into(),
            Reply::BigNumber(digits) => digits.into(),
            Reply::Bytes(bytes) if str::from_utf8(&bytes).is_ok() => {
                return self.enclose("\"", Part::Text(bytes.0), "\"");
            }
            Reply::Bytes(bytes) => return self.enclose(r#"{"base64":""#, Part::Binary(bytes.0), "\"}"),
            Reply::Value(value) => match value.data {
                ValueData::Inline(bytes) => return self.write_reply(Reply::Bytes(bytes)),
                ValueData::Chunked(_) | ValueData::Streamed(_) | ValueData::Omitted => {
                    return self.truncate();
                }
            },
            Reply::Array(_) | Reply::Set(_) | Reply::Map(_) | Reply::Pairs(_) | Reply::PairMap(_) => {
                return self.write_array(elements_of(reply).unwrap_or_default());
            }
            // Only its head has been read. Without that, it stands for the rest.
            Reply::Streamed(mut streamed) => {
                let head = std::mem::replace(&mut streamed.head, Reply::Nil);
                let Some(mut elements) = elements_of(head) else { return self.truncate() };
                elements.push(Reply::Streamed(streamed));
                return self.write_array(elements);
            }
            Reply::Nil
            | Reply::NilArray
            | Reply::ConditionFailed { .. }
            | Reply::Page(_)
            | Reply::Counts(_)
            | Reply::Migration(_)
            | Reply::Head(_)
            | Reply::Usage(_)
            | Reply::Uploads(_) => serde_json::Value::Null,
        };
        self.slice.push_str(&scalar.to_string());
    }

    fn write_array(&mut self, elements: Vec<Reply>) {
        self.enclose("[", Part::Elements(elements.into_iter(), false), "]");
    }

    fn enclose(&mut self, open: &str, content: Part, close: &'static str) {
        self.slice.push_str(open);
        self.pending.extend([Part::Syntax(close), content]);
    }

    /// Writes a marker in place of an element and the rest of its array.
    fn truncate(&mut self) {
        self.slice.push_str(TRUNCATED);
        self.pending.pop_if(|part| matches!(part, Part::Elements(..)));
    }
}

/// Returns the elements that an aggregate has in RESP2.
fn elements_of(reply: Reply) -> Option<Vec<Reply>> {
    let arrays = |pairs: Vec<(Reply, Reply)>| pairs.into_iter().map(<[Reply; 2]>::from);
    match reply {
        Reply::Array(elements) | Reply::Set(elements) => Some(elements),
        Reply::Map(pairs) | Reply::Pairs(pairs) => Some(arrays(pairs).flatten().collect()),
        Reply::PairMap(pairs) => Some(arrays(pairs).map(|pair| Reply::Array(pair.into())).collect()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::JsonBytes;
    use serde_json::Value;

    fn written(reply: Reply, room: usize) -> Value {
        let mut json = ReplyJson::new(reply, room);
        let mut text = Vec::new();
        while !json.is_finished() {
            let slice = json.next_slice();
            assert!(slice.len() < 2 * SLICE_BYTES);
            text.extend(slice);
        }
        serde_json::from_slice::<Value>(&text).unwrap()["reply"].take()
    }

    #[test]
    fn strings_survive_being_cut_into_slices() {
        for unit in [&b"\x01"[..], "a\"é€😀".as_bytes(), b"\xff\x00", b""] {
            for count in [1, PIECE_BYTES - 1, PIECE_BYTES, 3 * SLICE_BYTES + 1] {
                let bytes = unit.repeat(count);
                let string = || Reply::Bytes(bytes.clone().into());
                let reply = Reply::Array(vec![string(), Reply::Array(vec![]), string()]);
                let [first, empty, last]: [Value; 3] =
                    serde_json::from_value(written(reply, usize::MAX)).unwrap();
                let decoded =
                    [first, last].map(|value| serde_json::from_value::<JsonBytes>(value).unwrap().0);
                assert!(decoded == [bytes.clone(), bytes] && empty == json!([]), "{count} times {unit:?}");
            }
        }
    }

    #[test]
    fn marker_ends_each_array_that_does_not_fit() {
        let numbers = || Reply::Array((1..4).map(Reply::Integer).collect());
        let reply = Reply::Array(vec![numbers(), numbers(), numbers()]);
        let expected = json!([[{ "integer": "1" }, { "truncated": true }], { "truncated": true }]);
        assert_eq!(written(reply, 3 * ELEMENT_BYTES), expected);
    }
}
