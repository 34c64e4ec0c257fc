//! Fuzzes the percent-decoder for request paths.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(decoded) = catstore::internals::encoding::percent::decode(bytes) {
        // Each output byte comes from one input byte or from a three-byte escape.
        assert!(decoded.len() <= bytes.len());
        assert!(bytes.len() <= decoded.len() * 3);
        if !bytes.contains(&b'%') {
            assert_eq!(&decoded[..], bytes);
        }
    }
});
