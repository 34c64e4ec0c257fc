//! The fields that a small hash or set keeps in its header.
//!
//! Their encoding is that of a vector of pairs in postcard: the count, and then each name and value after its
//! length. Most commands need one or two fields, so they are searched and changed in this form.

use super::{Collection, HeaderEncoding, HeaderState, Layout};
use crate::encoding::codec::EncodeError;
use crate::encoding::codec::{self, Blob};
use crate::store::record::ValueType;
use bytes::Bytes;
use std::cell::OnceCell;
use std::ops::Range;

/// Room for the fields that a command adds, in bytes.
const SPARE_CAPACITY: usize = 256;

/// The fields in insertion order.
#[derive(Debug, Default)]
pub(super) struct Packed<const IS_SET: bool> {
    len: usize,
    /// The total size of the names and values. Most reads do not need it.
    size: OnceCell<usize>,
    /// The encoded fields, without the count.
    stored: Bytes,
    /// Replaces `stored` from the first change on.
    changed: Option<Vec<u8>>,
}

/// Where a field is encoded. Any change invalidates it.
#[derive(Debug, Clone)]
pub(super) struct Place {
    start: usize,
    name: Range<usize>,
    value: Range<usize>,
}

impl Place {
    #[inline(always)]
    fn at(encoded: &[u8], start: usize) -> Option<Place> {
        let name = string_at(encoded, start)?;
        let value = string_at(encoded, name.end)?;
        Some(Place { start, name, value })
    }

    /// Returns the size of the name and the value in bytes.
    pub fn size(&self) -> usize {
        self.name.len() + self.value.len()
    }
}

/// Locates the string whose length is encoded at `offset`.
#[inline(always)]
fn string_at(encoded: &[u8], offset: usize) -> Option<Range<usize>> {
    let (length, rest) = match encoded.get(offset..)? {
        [] => return None,
        [length @ ..0x80, rest @ ..] => (usize::from(*length), rest),
        long => postcard::take_from_bytes(long).ok()?,
    };
    let start = encoded.len() - rest.len();
    (length <= rest.len()).then(|| start..start + length)
}

fn append_string(encoded: &mut Vec<u8>, string: &[u8]) {
    // Appending bytes to a vector cannot fail.
    let _ = postcard::serialize_with_flavor(serde_bytes::Bytes::new(string), encoded);
}

impl<const IS_SET: bool> Packed<IS_SET> {
    /// Returns the number of fields.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the total size of the names and values in bytes.
    pub fn size(&self) -> usize {
        *self.size.get_or_init(|| self.places().map(|place| place.size()).sum())
    }

    pub fn places(&self) -> impl Iterator<Item = Place> {
        let encoded = self.encoded();
        let mut offset = 0;
        std::iter::from_fn(move || {
            let place = Place::at(encoded, offset)?;
            offset = place.value.end;
            Some(place)
        })
    }

    pub fn find(&self, name: &[u8]) -> Option<Place> {
        let encoded = self.encoded();
        let mut place = Place::at(encoded, 0)?;
        loop {
            let candidate = &encoded[place.name.start..place.name.end];
            // Similar names tend to differ at the end.
            if candidate.last() == name.last() && candidate == name {
                return Some(place);
            }
            place = Place::at(encoded, place.value.end)?;
        }
    }

    /// Returns the name and the value of a field.
    pub fn get(&self, place: Place) -> (Blob, Blob) {
        let part = |range: Range<usize>| match &self.changed {
            Some(changed) => Blob(Bytes::copy_from_slice(&changed[range])),
            None => Blob(self.stored.slice(range)),
        };
        (part(place.name), part(place.value))
    }

    /// Adds a field, which must not exist.
    pub fn push(&mut self, name: &[u8], value: &[u8]) {
        self.len += 1;
        self.size = (self.size() + name.len() + value.len()).into();
        let encoded = self.encoded_mut();
        append_string(encoded, name);
        append_string(encoded, value);
    }

    pub fn set_value(&mut self, place: Place, value: &[u8]) {
        self.size = (self.size() + value.len() - place.value.len()).into();
        let encoded = self.encoded_mut();
        if value.len() == place.value.len() {
            encoded[place.value].copy_from_slice(value);
            return;
        }
        let later = encoded.split_off(place.value.end);
        encoded.truncate(place.name.end);
        append_string(encoded, value);
        encoded.extend_from_slice(&later);
    }

    pub fn remove(&mut self, place: Place) {
        self.len -= 1;
        self.size = (self.size() - place.size()).into();
        self.encoded_mut().drain(place.start..place.value.end);
    }

    fn encoded(&self) -> &[u8] {
        self.changed.as_deref().unwrap_or(&self.stored)
    }

    fn encoded_mut(&mut self) -> &mut Vec<u8> {
        self.changed.get_or_insert_with(|| {
            let mut copy = Vec::with_capacity(self.stored.len() + SPARE_CAPACITY);
            copy.extend_from_slice(&self.stored);
            copy
        })
    }
}

impl<const IS_SET: bool> HeaderEncoding for Packed<IS_SET> {
    fn decode_header(header: &Bytes) -> Option<(Layout, Self)> {
        let (layout, state) = Layout::decode(header)?;
        let (len, encoded) = postcard::take_from_bytes::<usize>(state).ok()?;
        // The checksum of the header vouches for the fields.
        Some((
            layout,
            Packed { len, size: OnceCell::new(), stored: header.slice_ref(encoded), changed: None },
        ))
    }

    fn append_to(&self, header: Vec<u8>) -> Result<Vec<u8>, EncodeError> {
        let mut header = codec::encode_into(&self.len, header)?;
        header.extend_from_slice(self.encoded());
        Ok(header)
    }
}

impl<const IS_SET: bool> HeaderState for Packed<IS_SET> {
    const TYPE: ValueType = if IS_SET { ValueType::Set } else { ValueType::Hash };

    fn len(dictionary: &Collection<'_, Self>) -> u64 {
        dictionary.state.len as u64 + dictionary.members.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_changed_within_the_encoding_of_a_vector() {
        let header =
            |fields: &[(&str, &str)]| Bytes::from(codec::encode(&(Layout::default(), fields)).unwrap());
        let long = &"x".repeat(200)[..];
        let before = header(&[("a", "1"), (long, "2"), ("", long), ("b", "3")]);
        let (_, truncated) = Packed::<false>::decode_header(&before.slice(..before.len() - 1)).unwrap();
        assert!(truncated.find(b"b").is_none());
        let (layout, mut packed) = Packed::<false>::decode_header(&before).unwrap();
        packed.set_value(packed.find(b"a").unwrap(), long.as_bytes());
        packed.remove(packed.find(long.as_bytes()).unwrap());
        packed.set_value(packed.find(b"").unwrap(), b"");
        packed.set_value(packed.find(b"b").unwrap(), b"4");
        packed.push(b"c", b"5");
        let after = packed.append_to(codec::encode(&layout).unwrap()).unwrap();
        assert_eq!(after, header(&[("a", long), ("", ""), ("b", "4"), ("c", "5")]));
        assert_eq!(packed.size(), 205);
    }
}
