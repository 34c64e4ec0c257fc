//! Tests for the on-disk format of the identity file and for corruption detection.

use super::*;
use proptest::prelude::*;

fn identity() -> Identity {
    Identity {
        format: OLDEST_VERSION,
        role: NodeKind::Worker,
        uuid: "00112233445566778899aabbccddeeff".into(),
        log_secret: 9,
        cluster: Some("c1".into()),
        index: Some(0),
        group: Some(0),
        incarnation: 7,
        pending_promotion: None,
        promoted_incarnation: None,
        bootstrapped: true,
        start_count: 3,
        pending_run: None,
        boot_id: "b1".into(),
        boot_time_ms: 5,
    }
}

const GOLDEN: &str = r#"{
  "format": 21,
  "role": "worker",
  "uuid": "00112233445566778899aabbccddeeff",
  "log_secret": 9,
  "cluster": "c1",
  "index": 0,
  "group": 0,
  "incarnation": 7,
  "pending_promotion": null,
  "promoted_incarnation": null,
  "bootstrapped": true,
  "start_count": 3,
  "pending_run": null,
  "boot_id": "b1",
  "boot_time_ms": 5
}
crc32 1968992b
"#;

#[test]
fn encoding_matches_the_golden_file() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), &identity()).unwrap();
    assert_eq!(std::fs::read_to_string(dir.path().join(FILE_NAME)).unwrap(), GOLDEN);
    assert_eq!(read(dir.path()).unwrap(), Some(identity()));
}

#[test]
fn bit_flips_and_truncations_are_reported_with_the_file_name() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), &identity()).unwrap();
    let path = dir.path().join(FILE_NAME);
    let bytes = std::fs::read(&path).unwrap();
    for position in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[position] ^= 1 << (position % 8);
        for corrupted in [&flipped[..], &bytes[..position]] {
            std::fs::write(&path, corrupted).unwrap();
            let error = read(dir.path()).unwrap_err();
            assert_eq!(error.code(), ErrorCode::Corrupt);
            assert!(error.detail().contains(path.to_str().unwrap()));
        }
    }
}

#[test]
fn newer_format_is_rejected_even_if_its_fields_differ() {
    let dir = tempfile::tempdir().unwrap();
    fs_util::write_checksummed(dir.path(), FILE_NAME, "{\"format\": 1000, \"unknown\": []}\n").unwrap();
    let error = read(dir.path()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::IncompatibleDataDir);
    assert!(error.to_string().contains("use a newer catstore"), "{error}");
}

#[test]
fn older_format_is_rejected_with_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    fs_util::write_checksummed(dir.path(), FILE_NAME, "{\"format\": 2}\n").unwrap();
    let error = read(dir.path()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::IncompatibleDataDir);
    assert!(error.to_string().contains("catstore backup"), "{error}");
}

#[test]
fn generated_identities_are_unique() {
    let first = Identity::generate(NodeKind::Master).unwrap();
    let second = Identity::generate(NodeKind::Master).unwrap();
    assert_ne!(first.uuid, second.uuid);
    assert_eq!(first.uuid.len(), 32);
}

proptest! {
    #[test]
    fn arbitrary_content_with_a_valid_checksum_is_rejected(content: String) {
        let dir = tempfile::tempdir().unwrap();
        fs_util::write_checksummed(dir.path(), FILE_NAME, &content).unwrap();
        prop_assert!(read(dir.path()).is_err());
    }
}
