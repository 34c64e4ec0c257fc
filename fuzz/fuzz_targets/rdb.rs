//! Fuzzes the decoder for RDB files and the payloads of `RESTORE`.
#![no_main]

use catstore::internals::kv::rdb::{DecodeError, FileReader, Record, read_libraries, read_payload};
use libfuzzer_sys::fuzz_target;
use std::io::Cursor;

fn read_file(bytes: &[u8]) -> Result<(), DecodeError> {
    let mut file = FileReader::new(bytes)?;
    let mut spool = Cursor::new(Vec::new());
    while let Some(record) = file.next_record()? {
        if let Record::Key(header) = record {
            file.read_value::<DecodeError>(&header, &mut spool, &mut |_| Ok(()))?;
        }
    }
    Ok(())
}

fuzz_target!(|bytes: &[u8]| {
    let _ = read_file(bytes);
    let _ = read_libraries(bytes, 1 << 20, 4096);
    // Mutated inputs rarely have a valid checksum, so the trailer is left out. The versions are of Redis and Valkey.
    for version in [12, 80] {
        let _ =
            read_payload::<DecodeError>(bytes, version, 1 << 20, &mut Cursor::new(Vec::new()), &mut |_| {
                Ok(())
            });
    }
});
