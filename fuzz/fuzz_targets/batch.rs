//! Checks that the `POST /batch` parser does not panic on arbitrary input.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let _ = catstore::internals::server::http::parse_batch(bytes, 0, u64::MAX);
});
