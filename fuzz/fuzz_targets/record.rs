//! Fuzzes the decoder for on-disk records.
#![no_main]

use catstore::internals::store::record::{Record, checksum, encode};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    // Mutated inputs rarely have a valid checksum, so decode without verifying it and check it separately.
    let Ok(record) = Record::decode_unverified(bytes.to_vec()) else { return };
    let meta = &record.meta;
    let value = record.value();
    // Chunked and indirect records refer to data that is stored elsewhere.
    let has_value = !meta.indirect && meta.chunks.is_none();
    assert_eq!(record.verify_checksum().is_ok(), !has_value || checksum(value) == meta.checksum);

    let encoded = encode(meta, value);
    if meta.collection.is_some() {
        // The counts are varints, and the decoder accepts padded varints, so re-encoding may produce different
        // bytes.
        let decoded = Record::decode_unverified(encoded).expect("an encoded record can be decoded");
        assert_eq!((&decoded.meta, decoded.value()), (meta, value));
    } else {
        assert!(!has_value || meta.size == value.len() as u64);
        assert_eq!(encoded, bytes);
    }
});
