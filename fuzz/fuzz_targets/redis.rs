//! Checks that the RESP parser returns the same requests regardless of how its input is split into reads.
#![no_main]

use catstore::internals::server::resp::parser::{Arguments, Parser};
use libfuzzer_sys::fuzz_target;

/// Parses `bytes` in chunks. Returns the requests, and whether parsing ended with a protocol error.
fn parse(bytes: &[u8], chunk_size: usize) -> (Vec<Arguments>, bool) {
    let mut parser = Parser::default();
    let mut requests = Vec::new();
    parser.is_offloaded = true;
    for chunk in bytes.chunks(chunk_size) {
        parser.buffer.extend_from_slice(chunk);
        loop {
            let mut arguments = Arguments::new();
            match parser.next(false, &mut arguments) {
                Ok(true) => requests.push(arguments),
                Ok(false) => break,
                Err(_) => return (requests, true),
            }
        }
    }
    (requests, false)
}

fuzz_target!(|bytes: &[u8]| {
    // The first byte selects the chunk size.
    let Some((first, bytes)) = bytes.split_first() else { return };
    assert_eq!(parse(bytes, usize::from(*first) + 1), parse(bytes, usize::MAX));
});
