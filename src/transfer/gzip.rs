//! Compressed files. A gzip file is a sequence of independent *members* (RFC 1952, section 2.2), so a writer can cut
//! it back to the end of any member and continue.

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use std::io::{self, Read, Write as _};

/// The first bytes of a member.
pub const MAGIC: &[u8] = &[0x1f, 0x8b];
/// A low level, because workers reclaim no disk space until the backup ends.
const LEVEL: Compression = Compression::new(3);

/// Compresses `bytes` into one member.
pub fn member(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), LEVEL);
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Decompresses all members. Truncation and corruption are reported as [`io::ErrorKind::InvalidData`].
pub struct Decoder<R>(MultiGzDecoder<R>);

impl<R: Read> Decoder<R> {
    pub fn new(reader: R) -> Decoder<R> {
        Decoder(MultiGzDecoder::new(reader))
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => {
                let reason = format!("its gzip data is truncated or damaged ({error})");
                io::Error::new(io::ErrorKind::InvalidData, reason)
            }
        })
    }
}
