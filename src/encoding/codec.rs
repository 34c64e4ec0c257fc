//! The binary encoding of log entries and node-to-node messages: `postcard`, with zero-copy byte strings.

use bytes::Bytes;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{DeserializeOwned, Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Borrow;
use std::cell::RefCell;
use std::convert::Infallible;
use std::ops::Deref;

pub type EncodeError = postcard::SerializerError<Infallible, Infallible>;
pub type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// Large enough for most messages, so that encoding allocates once.
const INITIAL_CAPACITY: usize = 256;

/// A reference-counted byte string. When produced by [`decode`], it shares the memory of the input instead of
/// copying it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Blob(pub Bytes);

thread_local! {
    /// The input of the current [`decode`] call. Serde has no other way to pass it to [`Blob`]'s visitor.
    static SOURCE: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Encodes `value`.
///
/// # Errors
///
/// Fails if `value` uses a serde feature that `postcard` lacks, such as a sequence of unknown length.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, EncodeError> {
    encode_into(value, Vec::with_capacity(INITIAL_CAPACITY))
}

/// Appends the encoding of `value` to `buffer`.
///
/// # Errors
///
/// Fails in the same cases as [`encode`].
pub fn encode_into<T: Serialize + ?Sized>(value: &T, buffer: Vec<u8>) -> Result<Vec<u8>, EncodeError> {
    postcard::serialize_with_flavor(value, buffer)
}

/// Returns the BLAKE3 hash of the encoding of `value`, without holding that encoding in memory.
///
/// # Errors
///
/// Fails in the same cases as [`encode`].
pub fn hash<const BYTES: usize>(value: &impl Serialize) -> Result<[u8; BYTES], EncodeError> {
    let mut hash = [0; BYTES];
    postcard::serialize_with_flavor(value, Hashing::default())?.fill(&mut hash);
    Ok(hash)
}

#[derive(Default)]
struct Hashing {
    hasher: blake3::Hasher,
    /// BLAKE3 is several times as fast if it gets many chunks at once.
    pending: Vec<u8>,
}

impl Hashing {
    const PENDING_BYTES: usize = 16 << 10;
}

impl postcard::ser_flavors::Flavor for Hashing {
    type Output = blake3::OutputReader;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        if self.pending.is_empty() {
            return self.try_extend(&[byte]);
        }
        self.pending.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        // A short value needs no allocation, and a long string no copy.
        if self.pending.is_empty() && (self.hasher.count() < 1024 || bytes.len() >= Hashing::PENDING_BYTES) {
            self.hasher.update(bytes);
            return Ok(());
        }
        for piece in bytes.chunks(Hashing::PENDING_BYTES) {
            self.pending.extend_from_slice(piece);
            if self.pending.len() >= Hashing::PENDING_BYTES {
                self.hasher.update(&self.pending);
                self.pending.clear();
            }
        }
        Ok(())
    }

    fn finalize(mut self) -> Result<blake3::OutputReader, Infallible> {
        Ok(self.hasher.update(&self.pending).finalize_xof())
    }
}

/// Decodes a value. Each [`Blob`] in it keeps all of `source` alive.
///
/// # Errors
///
/// Fails if `source` does not start with an encoded `T`.
pub fn decode<T: DeserializeOwned>(source: &Bytes) -> Result<T, DecodeError> {
    sharing(source, || postcard::from_bytes(source))
}

/// Runs `decode`. The [`Blob`]s that it deserializes from parts of `source` share its memory.
pub fn sharing<T>(source: &Bytes, decode: impl FnOnce() -> T) -> T {
    let outer = SOURCE.replace(source.clone());
    let decoded = decode();
    SOURCE.set(outer);
    decoded
}

/// Like [`decode`], for consecutive values that make up all of `source`.
///
/// # Errors
///
/// Fails if `source` holds anything else.
pub fn decode_all<T: DeserializeOwned>(source: &Bytes) -> Result<Vec<T>, DecodeError> {
    let mut rest = &source[..];
    let next = || {
        let decoded = (!rest.is_empty()).then(|| postcard::take_from_bytes(rest))?;
        Some(decoded.inspect(|(_, after)| rest = after).map(|(value, _)| value))
    };
    sharing(source, || std::iter::from_fn(next).collect())
}

/// Returns the offset of `part` in `source` if `part` is a subslice of `source`. Compares addresses, not contents.
pub fn position(source: &[u8], part: &[u8]) -> Option<usize> {
    let start = (part.as_ptr() as usize).checked_sub(source.as_ptr() as usize)?;
    (start + part.len() <= source.len()).then_some(start)
}

impl Deref for Blob {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Blob {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for Blob {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl<T: Into<Bytes>> From<T> for Blob {
    fn from(bytes: T) -> Blob {
        Blob(bytes.into())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Blob, D::Error> {
        deserializer.deserialize_bytes(BlobVisitor)
    }
}

struct BlobVisitor;

impl<'de> Visitor<'de> for BlobVisitor {
    type Value = Blob;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("bytes")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Blob, E> {
        Ok(SOURCE.with_borrow(|source| match position(source, bytes) {
            Some(start) => Blob(source.slice(start..start + bytes.len())),
            None => Blob(Bytes::copy_from_slice(bytes)),
        }))
    }

    /// JSON, which some requests between nodes use, has bytes as an array of numbers.
    fn visit_seq<A: SeqAccess<'de>>(self, numbers: A) -> Result<Blob, A::Error> {
        let bytes = Vec::<u8>::deserialize(SeqAccessDeserializer::new(numbers))?;
        Ok(Blob::from(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoded_blobs_share_the_memory_of_the_input() {
        let blobs = ["one", "", "three"].map(Blob::from);
        let source = Bytes::from(encode_into(&blobs, b"head".to_vec()).unwrap());
        let decoded: [Blob; 3] = decode(&source.slice(4..)).unwrap();
        assert_eq!(decoded, blobs);
        assert_eq!(position(&source, &decoded[2]), Some(source.len() - 5));
        let copied: [Blob; 3] = postcard::from_bytes(&source[4..]).unwrap();
        assert_eq!((&copied, position(&source, &copied[2])), (&blobs, None));
    }
}
