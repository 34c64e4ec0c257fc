use super::*;
use crate::api::{Item, JsonBytes, KeyType};
use proptest::prelude::*;
use std::io::Cursor;

fn encode(key_type: KeyType, items: &[Item]) -> Vec<u8> {
    let mut encoder = Encoder::new(Cursor::new(Vec::new()));
    let mut body = vec![type_of(key_type, None)];
    encoder
        .begin(
            &mut body,
            type_of(key_type, None),
            items.iter().filter(|item| item.is_element()).count() as u64,
        )
        .unwrap();
    items.iter().for_each(|item| encoder.push(&mut body, item.clone(), 0).unwrap());
    body
}

fn decode(body: &[u8], version: u16) -> Result<Vec<Part>, DecodeError> {
    let mut parts = Vec::new();
    let mut collect = |part| {
        parts.push(part);
        Ok(())
    };
    read_payload(body, version, usize::MAX, &mut Cursor::new(Vec::new()), &mut collect).map(|()| parts)
}

fn stream(values: Vec<Vec<u8>>) -> Vec<Item> {
    let entry = |(number, value): (u64, Vec<u8>)| {
        let field = JsonBytes(vec![b'a' + u8::from(value.len().is_multiple_of(3))]);
        Item::Entry {
            id: format!("{}-{}", 1 + number / 4, number % 4),
            fields: vec![(field, JsonBytes(value))],
        }
    };
    let state =
        Item::StreamState { last_id: "999-0".into(), entries_added: 999, max_deleted_id: "0-0".into() };
    (0..).zip(values).map(entry).chain([state]).collect()
}

#[test]
fn type_22_depends_on_the_server_that_wrote_it() {
    // One field, whose TTL is -1.
    let body = [&[22, 1, 1, b'f', 1, b'v'][..], &[0xff; 8]].concat();
    let field =
        Item::Field { field: JsonBytes(b"f".into()), value: JsonBytes(b"v".into()), expires_at_ms: None };
    assert_eq!(decode(&body, 80).unwrap(), [Part::Begin(KeyType::Hash), Part::Item(field)]);
    assert!(matches!(decode(&[23], 80), Err(DecodeError::Unknown(_))));
}

#[test]
fn old_encodings_of_hashes_are_read() {
    for (body, expires_at_ms) in [
        (&b"\x09\x09\x01\x01f\x01\x02v..\xff"[..], None),
        (b"\x09\x0b\x01\xfe\x01\0\0\0f\x01\0v\xff", None),
        (b"\x16\x01\x00\x01f\x01v", None),
        (b"\x16\x01\x07\x01f\x01v", Some(7)),
        (b"\x17\x0f\x0f\0\0\0\x03\0\x81f\x02\x81v\x02\x07\x01\xff", Some(7)),
    ] {
        let field =
            Item::Field { field: JsonBytes(b"f".into()), value: JsonBytes(b"v".into()), expires_at_ms };
        assert_eq!(decode(body, 12).unwrap(), [Part::Begin(KeyType::Hash), Part::Item(field)]);
    }
}

#[test]
fn files_have_a_checksum_from_version_5() {
    let read = |file: &[u8]| FileReader::new(file).unwrap().next_record();
    assert_eq!(read(b"REDIS0001\xff").unwrap(), None);
    assert_eq!(read(b"REDIS0004\xff").unwrap(), None);
    assert!(read(b"REDIS0005\xff").is_err());
}

#[test]
fn announced_lengths_are_not_allocated() {
    for value_type in 0..=types::ARRAY {
        let body =
            [&[value_type][..], &[0x81, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff].repeat(2)].concat();
        assert!(decode(&body, 12).is_err(), "{value_type}");
    }
}

proptest! {
    #[test]
    fn streams_survive_a_round_trip(
        values in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..150)
    ) {
        let items = stream(values);
        let expected = [Part::Begin(KeyType::Stream)].into_iter().chain(items.iter().cloned().map(Part::Item));
        prop_assert_eq!(decode(&encode(KeyType::Stream, &items), 10).unwrap(), expected.collect::<Vec<_>>());
    }

    #[test]
    fn damaged_values_never_panic(changes in prop::collection::vec((any::<usize>(), any::<u8>()), 1..4)) {
        let mut body = encode(KeyType::Stream, &stream(vec![b"one".into(), b"12".into()]));
        let length = body.len();
        changes.into_iter().for_each(|(index, byte)| body[index % length] = byte);
        let _ = decode(&body, 10);
    }
}
