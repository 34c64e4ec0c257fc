//! Fuzzes the decoder for on-disk records.
#![no_main]

use catstore::store::record::{Record, checksum, encode};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(record) = Record::decode(bytes.to_vec()) {
        // Only an inline record contains its value; the other formats refer to data stored elsewhere.
        if !record.meta.indirect && record.meta.chunks.is_none() {
            assert_eq!(checksum(record.value()), record.meta.checksum);
            assert_eq!(record.meta.size, record.value().len() as u64);
        }
        // Every accepted record must encode to the same bytes.
        assert_eq!(encode(&record.meta, record.value()), bytes);
    }
});
