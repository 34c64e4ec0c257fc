//! JSON types of the public HTTP API: list pages, batches and problem documents.
//!
//! Byte strings that are not valid UTF-8 are encoded as `{"base64": "..."}`.

use crate::error::{Error, ErrorCode, ErrorOutcome};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;

/// Maximum number of operations in one batch.
pub const MAX_BATCH_OPERATIONS: usize = 10_000;

/// The body of an HTTP error response (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The stable error code; see [`crate::error::ErrorCode::as_str`].
    #[serde(rename = "type")]
    pub kind: String,
    /// The reason phrase of the HTTP status.
    pub title: String,
    /// The HTTP status code.
    #[serde(default)]
    pub status: u16,
    /// A description of the error.
    pub detail: String,
    /// The outcome that `detail` ends with; see [`ErrorOutcome::as_str`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    /// A suggestion for resolving the error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl Problem {
    /// Describes `error` under the given title and HTTP status.
    pub fn new(error: &Error, title: String, status: u16) -> Problem {
        let detail = match std::error::Error::source(error) {
            Some(cause) => format!("{}: {cause}", error.summary()),
            None => error.summary(),
        };
        Problem {
            kind: error.code().as_str().to_owned(),
            title,
            status,
            detail,
            outcome: error.stated_outcome().map(|outcome| outcome.as_str().to_owned()),
            hint: error.hint_text().map(str::to_owned),
        }
    }

    /// Reverses [`Problem::new`]. Returns `None` if the error code is unknown.
    pub(crate) fn into_error(self) -> Option<Error> {
        let code = ErrorCode::parse(&self.kind)?;
        let outcome = self.outcome.as_deref().and_then(ErrorOutcome::parse);
        // The error renders its outcome itself.
        let clause = outcome.map_or("", ErrorOutcome::clause);
        let detail = self.detail.strip_suffix(clause).unwrap_or(&self.detail);
        let error = Error::new(code, detail).outcome(outcome);
        Some(match self.hint {
            Some(hint) => error.hint(hint),
            None => error,
        })
    }
}

/// A byte string that serializes as a JSON string if it is valid UTF-8, and as `{"base64": "..."}` otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct JsonBytes(pub Vec<u8>);

impl AsRef<[u8]> for JsonBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// A key in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedKey {
    /// The key.
    pub key: JsonBytes,
    /// The type of its value, as the Redis `TYPE` command reports it.
    #[serde(rename = "type", default)]
    pub key_type: super::items::KeyType,
    /// The key's version.
    pub version: u64,
    /// The length of the value in bytes. For a collection, the approximate size of its contents.
    pub size: u64,
    /// The modification time, in milliseconds since the Unix epoch.
    pub modified: u64,
    /// The value's content type.
    pub content_type: String,
    /// The value, if the request specified `values=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<JsonBytes>,
}

/// One page of `GET /kv`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListPage {
    /// Keys in byte order.
    pub keys: Vec<ListedKey>,
    /// The cursor for the next page, absent on the last page. The cursor is not necessarily one of `keys`, and a
    /// short or empty page is not necessarily the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<JsonBytes>,
}

/// The body of `POST /batch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchBody {
    /// The operations, in order. Parsing keeps at most one more than [`MAX_BATCH_OPERATIONS`], which is
    /// enough to reject the batch.
    #[serde(deserialize_with = "bounded_operations")]
    pub ops: Vec<BatchOp>,
}

/// One operation of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", try_from = "BatchOpFields")]
pub enum BatchOp {
    /// Stores a value.
    Put {
        /// The key.
        key: JsonBytes,
        /// The value.
        value: JsonBytes,
        /// The content type. Defaults to `application/octet-stream`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        content_type: Option<String>,
        /// The time to live, in the format of `?ttl=`, such as `60s` or `5m`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl: Option<String>,
    },
    /// Deletes a key. Succeeds even if the key does not exist.
    Delete {
        /// The key.
        key: JsonBytes,
    },
    /// Fails the batch unless the key has the given version.
    Check {
        /// The key.
        key: JsonBytes,
        /// The expected version, or 0 if the key must not exist.
        version: u64,
    },
}

/// The response to `POST /batch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchReply {
    /// One item per operation, in order: the new version for `put`, and null for `delete` and `check`.
    pub versions: Vec<Option<u64>>,
}

/// The fields of any [`BatchOp`]. Serde's tagged and untagged enums buffer arbitrary JSON before validating it,
/// which can use up to 80 times the input size in memory. This struct and [`JsonBytesVisitor`] reject unexpected
/// input at its first token.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an operation")]
struct BatchOpFields {
    op: String,
    key: JsonBytes,
    value: Option<JsonBytes>,
    content_type: Option<String>,
    ttl: Option<String>,
    version: Option<u64>,
}

impl TryFrom<BatchOpFields> for BatchOp {
    type Error = &'static str;

    fn try_from(fields: BatchOpFields) -> Result<BatchOp, &'static str> {
        let BatchOpFields { op, key, value, content_type, ttl, version } = fields;
        let has_options = content_type.is_some() || ttl.is_some();
        match (op.as_str(), value, version) {
            ("put", Some(value), None) => Ok(BatchOp::Put { key, value, content_type, ttl }),
            ("delete", None, None) if !has_options => Ok(BatchOp::Delete { key }),
            ("check", None, Some(version)) if !has_options => Ok(BatchOp::Check { key, version }),
            ("put", ..) => Err("`put` takes `key`, `value`, and optionally `content_type` and `ttl`"),
            ("delete", ..) => Err("`delete` takes only `key`"),
            ("check", ..) => Err("`check` takes `key` and `version`"),
            _ => Err("`op` must be `put`, `delete` or `check`"),
        }
    }
}

fn bounded_operations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<BatchOp>, D::Error> {
    deserializer.deserialize_seq(OperationsVisitor)
}

struct OperationsVisitor;

impl<'de> Visitor<'de> for OperationsVisitor {
    type Value = Vec<BatchOp>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array of operations")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<BatchOp>, A::Error> {
        let mut operations = Vec::new();
        while let Some(operation) = items.next_element()? {
            if operations.len() <= MAX_BATCH_OPERATIONS {
                operations.push(operation);
            }
        }
        Ok(operations)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Encoded {
    base64: String,
}

impl Serialize for JsonBytes {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return serializer.serialize_bytes(&self.0);
        }
        // JSON takes six bytes for a control character.
        let controls = || self.0.iter().filter(|byte| **byte < b' ' && !byte.is_ascii_whitespace()).count();
        match std::str::from_utf8(&self.0) {
            Ok(text) if text.len() <= 1 << 20 || controls() <= text.len() / 16 => {
                serializer.serialize_str(text)
            }
            Ok(_) | Err(_) => Encoded { base64: BASE64.encode(&self.0) }.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for JsonBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<JsonBytes, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_any(JsonBytesVisitor)
        } else {
            deserializer.deserialize_bytes(JsonBytesVisitor)
        }
    }
}

struct JsonBytesVisitor;

impl<'de> Visitor<'de> for JsonBytesVisitor {
    type Value = JsonBytes;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string or {\"base64\": …}")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<JsonBytes, E> {
        Ok(JsonBytes(text.as_bytes().to_vec()))
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<JsonBytes, E> {
        Ok(JsonBytes(bytes.to_vec()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<JsonBytes, A::Error> {
        let encoded = Encoded::deserialize(MapAccessDeserializer::new(map))?;
        BASE64.decode(encoded.base64).map(JsonBytes).map_err(de::Error::custom)
    }
}

/// A precondition on the record that a write would replace or delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
pub enum Condition {
    /// No condition.
    #[default]
    Any,
    /// The key does not exist (`If-None-Match: *`).
    Absent,
    /// The key exists (`If-Match: *`).
    Exists,
    /// The key has this version (`If-Match: "V"`).
    Version(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_use_base64_only_for_invalid_utf8() {
        assert_eq!(serde_json::to_string(&JsonBytes(b"cat".to_vec())).unwrap(), "\"cat\"");
        let raw = JsonBytes(vec![0xff, 0]);
        let json = serde_json::to_string(&raw).unwrap();
        assert_eq!(json, "{\"base64\":\"/wA=\"}");
        assert_eq!(serde_json::from_str::<JsonBytes>(&json).unwrap(), raw);
        assert!(serde_json::from_str::<JsonBytes>("{\"base64\":\"*\"}").is_err());
        assert!(serde_json::from_str::<JsonBytes>("{\"base64\":\"/wA=\",\"more\":1}").is_err());
        let escaped = serde_json::from_str::<JsonBytes>("\"c\\u0061t\"").unwrap();
        assert_eq!(escaped.0, b"cat");
        let number = serde_json::from_str::<JsonBytes>("7").unwrap_err().to_string();
        assert!(number.contains("expected a string or {\"base64\": …}"), "{number}");
    }

    #[test]
    fn batch_operations_round_trip_and_reject_unrelated_fields() {
        let key = || JsonBytes(b"a".to_vec());
        let put = |content_type: Option<&str>, ttl: Option<&str>| BatchOp::Put {
            key: key(),
            value: JsonBytes(vec![0xff]),
            content_type: content_type.map(str::to_owned),
            ttl: ttl.map(str::to_owned),
        };
        for op in [
            put(None, None),
            put(Some("text/plain"), Some("5s")),
            BatchOp::Delete { key: key() },
            BatchOp::Check { key: key(), version: 7 },
        ] {
            let text = serde_json::to_string(&op).unwrap();
            assert_eq!(serde_json::from_str::<BatchOp>(&text).unwrap(), op, "{text}");
        }
        let tag_last = r#"{"version":0,"key":"a","op":"check"}"#;
        assert_eq!(
            serde_json::from_str::<BatchOp>(tag_last).unwrap(),
            BatchOp::Check { key: key(), version: 0 }
        );
        for (text, expected) in [
            (r#"{"op":"put","key":"a"}"#, "`put` takes"),
            (r#"{"op":"put","key":"a","value":"b","version":1}"#, "`put` takes"),
            (r#"{"op":"delete","key":"a","value":"b"}"#, "`delete` takes"),
            (r#"{"op":"put","key":"a","value":null}"#, "`put` takes"),
            (r#"{"op":"check","key":"a","version":null}"#, "`check` takes"),
            (r#"{"op":"check","key":"a"}"#, "`check` takes"),
            (r#"{"op":"check","key":"a","version":1,"ttl":"5s"}"#, "`check` takes"),
            (r#"{"op":"get","key":"a"}"#, "`op` must be"),
            (r#"{"op":"delete"}"#, "missing field `key`"),
            (r#"{"key":"a"}"#, "missing field `op`"),
            (r#"{"op":"delete","key":"a","key":"b"}"#, "duplicate field `key`"),
            (r#"{"op":"delete","key":"a","extra":1}"#, "unknown field `extra`"),
        ] {
            let error = serde_json::from_str::<BatchOp>(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
