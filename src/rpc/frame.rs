//! The wire format.
//!
//! Each side of a connection sends a fixed preamble followed by frames. Integers are big-endian.
//!
//! ```text
//! body length: u32 | kind: u8 | method: u8 | timeout in ms: u32 | id: u64 | body
//! ```
//!
//! Fields that a kind does not use are zero. Bodies are encoded with [`crate::encoding::codec`].

use crate::encoding::codec;
use crate::error::{Error, ErrorCode};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use std::io;
use tokio_util::codec::Decoder;

/// Size of a frame without its body.
pub const HEADER_BYTES: usize = 18;
/// Usual capacity of a read buffer.
const READ_BUFFER_BYTES: usize = 32 << 10;

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The client's first frame. `id` is its protocol version, and the body says who it is.
    Hello,
    /// The server has accepted the connection. The body is its proof, if it has sent a challenge.
    Welcome,
    /// The server ignores all calls after `id`, and closes the connection once it has answered the earlier ones.
    /// The body is the reason, an [`Error`].
    Goodbye,
    /// The server is receiving or executing requests. No call in flight should time out within `timeout_ms`.
    KeepAlive,
    /// A request. IDs start at 1 and increase.
    Call,
    /// A request that has no reply.
    Notify,
    /// The client is no longer waiting for call `id`.
    Cancel,
    /// The response to call `id`.
    Reply,
    /// The handler of call `id` returned an [`Error`]. The ID is 0 for a notification.
    Failure,
    /// Call `id` may have been executed, but there is no response. The body is the reason, an [`Error`].
    Abandoned,
    /// The server requires a token. The body is a nonce.
    Challenge,
    /// The client's answer to a challenge. The body is empty if it has no token.
    Proof,
}

impl Kind {
    const ALL: [Kind; 12] = [
        Kind::Hello,
        Kind::Welcome,
        Kind::Goodbye,
        Kind::KeepAlive,
        Kind::Call,
        Kind::Notify,
        Kind::Cancel,
        Kind::Reply,
        Kind::Failure,
        Kind::Abandoned,
        Kind::Challenge,
        Kind::Proof,
    ];
}

/// A single protocol message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The frame type.
    pub kind: Kind,
    /// The numeric ID of a request's [`Method`](super::Method).
    pub method: u8,
    /// How long the caller will wait for the reply.
    pub timeout_ms: u32,
    /// The call that the frame belongs to.
    pub id: u64,
    /// The payload.
    pub body: Bytes,
}

impl Frame {
    pub(super) fn new(kind: Kind, id: u64, body: Bytes) -> Frame {
        Frame { kind, method: 0, timeout_ms: 0, id, body }
    }

    pub(super) fn with_error(kind: Kind, id: u64, error: &Error) -> Frame {
        // An error consists of strings, so encoding cannot fail.
        Frame::new(kind, id, codec::encode(error).unwrap_or_default().into())
    }

    /// Decodes the body of a frame made by [`Frame::with_error`].
    pub(super) fn error(&self) -> io::Result<Error> {
        codec::decode(&self.body).map_err(|_| malformed("undecodable error"))
    }

    /// Returns the bytes that precede the body on the wire.
    pub fn header(&self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        let mut rest = &mut header[..];
        rest.put_u32(self.body.len() as u32);
        rest.put_u8(self.kind as u8);
        rest.put_u8(self.method);
        rest.put_u32(self.timeout_ms);
        rest.put_u64(self.id);
        header
    }
}

/// Returns the I/O error for a protocol violation, after which a connection is closed.
pub(super) fn malformed(detail: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed frame: {detail}"))
}

/// Returns the error for a connection to or from `peer` that failed or could not be established.
pub(super) fn unreachable(peer: &str, cause: io::Error) -> Error {
    Error::new(ErrorCode::Unreachable, format!("{peer} is unreachable")).cause(cause)
}

/// Splits a byte stream into frames. The buffer grows with the bytes received, not with the announced length.
#[derive(Debug)]
pub struct FrameDecoder {
    pub(super) max_body_bytes: usize,
    /// Set whenever input has arrived, even if it does not complete a frame.
    pub(super) progressed: bool,
}

impl FrameDecoder {
    /// Creates a decoder that rejects bodies longer than `max_body_bytes`.
    pub fn new(max_body_bytes: usize) -> FrameDecoder {
        FrameDecoder { max_body_bytes, progressed: false }
    }
}

impl Decoder for FrameDecoder {
    type Item = Frame;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Frame>> {
        self.progressed = true;
        let Some(mut header) = buffer.get(..HEADER_BYTES) else {
            if buffer.is_empty() {
                // Rewinds the buffer, so that the next read is not limited to what is left at its end.
                let _ = buffer.try_reclaim(buffer.capacity() + 1);
            }
            return Ok(None);
        };
        let length = header.get_u32() as usize;
        let kind = *Kind::ALL.get(usize::from(header.get_u8())).ok_or_else(|| malformed("unknown kind"))?;
        let method = header.get_u8();
        let timeout_ms = header.get_u32();
        let id = header.get_u64();
        if length > self.max_body_bytes {
            return Err(malformed("too large"));
        }
        let size = HEADER_BYTES + length;
        if buffer.len() < size {
            if buffer.len() == buffer.capacity() {
                let capacity = size.min(4 * buffer.len()).max(READ_BUFFER_BYTES);
                *buffer = copy_with_capacity(buffer, capacity);
            }
            return Ok(None);
        }
        // A body must not keep a much larger buffer alive, and an idle connection must not keep a large one.
        let body = if size < READ_BUFFER_BYTES {
            let body = Bytes::copy_from_slice(&buffer[HEADER_BYTES..size]);
            buffer.advance(size);
            body
        } else {
            let rest = copy_with_capacity(&buffer[size..], READ_BUFFER_BYTES);
            std::mem::replace(buffer, rest).freeze().slice(HEADER_BYTES..size)
        };
        Ok(Some(Frame { kind, method, timeout_ms, id, body }))
    }
}

fn copy_with_capacity(bytes: &[u8], capacity: usize) -> BytesMut {
    let mut copy = BytesMut::with_capacity(capacity);
    copy.extend_from_slice(bytes);
    copy
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn announced_length_is_not_preallocated() {
        let mut header = Frame::new(Kind::Call, 1, Bytes::new()).header();
        header[..4].copy_from_slice(&(64u32 << 20).to_be_bytes());
        let mut buffer = BytesMut::from(&header[..]);
        assert!(FrameDecoder::new(64 << 20).decode(&mut buffer).unwrap().is_none());
        assert!(buffer.capacity() <= READ_BUFFER_BYTES);
        assert!(FrameDecoder::new(1 << 20).decode(&mut buffer).is_err());
    }

    proptest! {
        #[test]
        fn frames_survive_any_segmentation(
            shapes in prop::collection::vec((0..Kind::ALL.len(), prop_oneof![0..50usize, 0..99_000usize]), 0..6),
            segment in 1..50_000usize,
        ) {
            let frame = |&(kind, length): &(usize, usize)| {
                let body = vec![kind as u8; length].into();
                Frame { kind: Kind::ALL[kind], method: 3, timeout_ms: 9, id: length as u64, body }
            };
            let frames: Vec<_> = shapes.iter().map(frame).collect();
            let encoded: Vec<_> = frames.iter().map(|frame| [&frame.header()[..], &frame.body].concat()).collect();
            let mut decoder = FrameDecoder::new(1 << 20);
            let mut buffer = BytesMut::new();
            let mut decoded = Vec::new();
            for segment in encoded.concat().chunks(segment) {
                buffer.extend_from_slice(segment);
                decoded.extend(std::iter::from_fn(|| decoder.decode(&mut buffer).unwrap()));
            }
            prop_assert_eq!(decoded, frames);
        }
    }
}
