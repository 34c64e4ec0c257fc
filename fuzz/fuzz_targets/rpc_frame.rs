//! Fuzzes the decoder for frames between nodes. The first byte of the input sets the size of each read.
#![no_main]

use bytes::BytesMut;
use catstore::internals::rpc::frame::{FrameDecoder, HEADER_BYTES};
use libfuzzer_sys::fuzz_target;
use tokio_util::codec::Decoder as _;

const MAX_BODY_BYTES: usize = 16 << 20;

fuzz_target!(|input: &[u8]| {
    let Some((&read_size, stream)) = input.split_first() else { return };
    let mut decoder = FrameDecoder::new(MAX_BODY_BYTES);
    let mut buffer = BytesMut::new();
    let mut encoded = Vec::new();
    for read in stream.chunks(1 + usize::from(read_size).pow(2)) {
        buffer.extend_from_slice(read);
        loop {
            let Ok(decoded) = decoder.decode(&mut buffer) else { return };
            let Some(frame) = decoded else { break };
            // Every accepted frame must encode to the same bytes.
            let start = encoded.len();
            encoded.extend_from_slice(&frame.header());
            encoded.extend_from_slice(&frame.body);
            assert_eq!(encoded[start..], stream[start..start + HEADER_BYTES + frame.body.len()]);
        }
        // Memory usage must depend on the bytes received, not on the length declared in a header.
        assert!(buffer.capacity() <= 4 * stream.len() + (64 << 10));
    }
    assert_eq!(encoded.len() + buffer.len(), stream.len());
});
