//! Identities are written as they always were, and damage in them is seen.

use super::*;
use proptest::prelude::*;

fn identity() -> Identity {
    Identity {
        format: FORMAT_VERSION,
        role: Role::Worker,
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
  "format": 2,
  "role": "worker",
  "uuid": "00112233445566778899aabbccddeeff",
  "log_secret": 9,
  "cluster": "c1",
  "index": 0,
  "group": 0,
  "incarnation": 7,
  "promoting": null,
  "adopts": null,
  "stores": true,
  "starts": 3,
  "pending": null,
  "boot": "b1",
  "booted": 5
}
crc32 dbc36a0e
"#;

#[test]
fn golden_identity() {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path(), &identity()).unwrap();
    assert_eq!(std::fs::read_to_string(folder.path().join(FILE_NAME)).unwrap(), GOLDEN);
    assert_eq!(read(folder.path()).unwrap(), Some(identity()));
}

#[test]
fn every_flip_and_every_cut_is_damage_that_names_the_file() {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path(), &identity()).unwrap();
    let path = folder.path().join(FILE_NAME);
    let bytes = std::fs::read(&path).unwrap();
    for position in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[position] ^= 1 << (position % 8);
        for broken in [&flipped[..], &bytes[..position]] {
            std::fs::write(&path, broken).unwrap();
            let error = read(folder.path()).unwrap_err();
            assert_eq!(error.code(), ErrorCode::Corrupt);
            assert!(error.detail().contains(path.to_str().unwrap()));
        }
    }
}

#[test]
fn a_newer_format_is_foreign_even_if_its_fields_differ() {
    let folder = tempfile::tempdir().unwrap();
    fs_util::write_checksummed(folder.path(), FILE_NAME, "{\"format\": 4, \"who\": []}\n").unwrap();
    let error = read(folder.path()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::IncompatibleDataDir);
    assert!(error.to_string().contains("use a newer catstore"), "{error}");
}

#[test]
fn an_older_format_is_rejected_with_advice() {
    let directory = tempfile::tempdir().unwrap();
    fs_util::write_checksummed(directory.path(), FILE_NAME, "{\"format\": 1}\n").unwrap();
    let error = read(directory.path()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::IncompatibleDataDir);
    assert!(error.to_string().contains("catstore backup"), "{error}");
}

#[test]
fn fresh_identities_differ() {
    let (one, two) = (Identity::generate(Role::Master).unwrap(), Identity::generate(Role::Master).unwrap());
    assert_ne!(one.uuid, two.uuid);
    assert_eq!(one.uuid.len(), 32);
}

proptest! {
    #[test]
    fn sealed_nonsense_never_panics(content: String) {
        let folder = tempfile::tempdir().unwrap();
        fs_util::write_checksummed(folder.path(), FILE_NAME, &content).unwrap();
        prop_assert!(read(folder.path()).is_err());
    }
}
