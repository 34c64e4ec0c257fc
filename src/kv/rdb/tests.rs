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

/// Returns the parts of each key of a file of Redis 8.12 with these records.
fn decode_file(records: &[&[u8]]) -> Result<Vec<Vec<Part>>, DecodeError> {
    let bytes = [b"REDIS0017", &records.concat()[..], &[0xff], &[0; 8]].concat();
    let mut file = FileReader::new(&bytes[..])?;
    let mut keys = Vec::new();
    while let Some(Record::Key(header)) = file.next_record()? {
        let parts: &mut Vec<Part> = keys.push_mut(Vec::new());
        file.read_value::<DecodeError>(&header, &mut Cursor::new(Vec::new()), &mut |part| {
            parts.push(part);
            Ok(())
        })?;
    }
    Ok(keys)
}

const TEMPLATE_7: &[u8] = b"\xf2\x07\x02\x011\x02bb";
/// The ID 7, the string `v` and the integer 5.
const VALUES_OF_7: &[u8] = b"\x0e\x0e\0\0\0\x03\0\x07\x01\x81v\x02\x05\x01\xff";

#[test]
fn hashes_with_templates_are_ordinary_hashes() {
    let mut hash = vec![Part::Begin(KeyType::Hash)];
    for (field, value) in [("1", "v"), ("bb", "5")] {
        let [field, value] = [field, value].map(|text| JsonBytes(text.into()));
        hash.push(Part::Item(Item::Field { field, value, expires_at_ms: None }));
    }
    let file = [TEMPLATE_7, b"\x1e\x01a", VALUES_OF_7, b"\x20\x01b\x07\x01v\xc0\x05"];
    assert_eq!(decode_file(&file).unwrap(), [hash.clone(), hash.clone()]);
    for names in [&b"\x00\x0d\x0d\0\0\0\x02\0\x01\x01\x82bb\x03\xff"[..], b"\x01\x02\x011\x02bb"] {
        for (value_type, values) in [(29, VALUES_OF_7), (31, b"\x01v\x015")] {
            assert_eq!(decode(&[&[value_type], names, values].concat(), 15).unwrap(), hash);
        }
    }
}

#[test]
fn hash_must_match_its_template() {
    for templates in [&b""[..], b"\xf2\x07\x01\x01a", b"\xf2\x07\x03\x01a\x01b\x01c", &TEMPLATE_7.repeat(2)] {
        assert!(decode_file(&[templates, b"\x1e\x01a", VALUES_OF_7]).is_err(), "{templates:?}");
    }
    let empty_names = [&b"\x1f\x01\x44\x00"[..], &[0; 2048]].concat();
    let read = read_payload::<DecodeError>(
        &empty_names[..],
        15,
        4096,
        &mut Cursor::new(Vec::new()),
        &mut |_| Ok(()),
    );
    assert!(read.unwrap_err().to_string().contains("too large"));
}

#[test]
fn what_catstore_lacks_is_named_and_spoils_no_other_key() {
    let keys = decode_file(&[
        b"\x21\x01a\x09\x02xx",
        b"\x22\x01b12345678\x02xx",
        b"\x23\x01c12345678\x01\x00\x01m",
        b"\xf1\x00\x01d\x01v",
        b"\xf3\x01\x00abc\x02\x05\x00\x00\x01e\x01v",
        b"\xf3\x01\x01abc\x02\x05\x00\x00\x01f\x01v",
    ]);
    let keys = keys.unwrap();
    assert!(keys[..3].iter().all(|parts| matches!(parts[..], [Part::Unsupported(_)])), "{keys:?}");
    assert!(keys[3..5].iter().all(|parts| matches!(parts[..], [_, _, Part::Omitted(_)])), "{keys:?}");
    assert_eq!(keys[5], [Part::Begin(KeyType::String), Part::Bytes(b"v".into())]);
}

#[test]
fn payload_may_have_no_checksum_but_no_wrong_one() {
    assert!(verify_payload(b"\x00\x01v\x0f\0\0\0\0\0\0\0\0\0").is_some());
    assert!(verify_payload(b"\x00\x01\0\0\0\0\0\0\0\0\0\0\0").is_none());
    assert!(verify_payload(b"\x00\x01v\x0f\0\x01\0\0\0\0\0\0\0").is_none());
}

#[test]
fn announced_lengths_are_not_allocated() {
    for value_type in 0..=types::SET_WITH_TTLS {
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
