//! Records in a temporary file. It has no name, so it disappears however the process ends.

use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

const READ_BUFFER_BYTES: u64 = 16 << 10;

/// The offsets of consecutive records of one type.
pub type Extent = Range<u64>;

pub struct Spool {
    file: BufWriter<File>,
    end: u64,
}

impl Spool {
    pub fn new() -> Result<Spool> {
        Ok(Spool { file: BufWriter::new(tempfile::tempfile().map_err(spool_error)?), end: 0 })
    }

    /// Returns the offset of the next record.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn push(&mut self, record: &impl Serialize) -> Result<()> {
        let bytes = codec::encode(record).map_err(io::Error::other).map_err(spool_error)?;
        for part in [&bytes.len().to_ne_bytes()[..], &bytes] {
            self.file.write_all(part).map_err(spool_error)?;
            self.end += part.len() as u64;
        }
        Ok(())
    }

    /// Makes the records readable.
    pub fn flush(&mut self) -> Result<()> {
        self.file.flush().map_err(spool_error)
    }

    pub fn read<T: DeserializeOwned>(&self, extent: Extent) -> impl Iterator<Item = Result<T>> {
        let length = extent.end - extent.start;
        let cursor = FileCursor { file: self.file.get_ref(), offset: extent.start };
        let mut records =
            BufReader::with_capacity(length.min(READ_BUFFER_BYTES) as usize, cursor).take(length);
        std::iter::from_fn(move || {
            (records.limit() > 0).then(|| read_record(&mut records).map_err(spool_error))
        })
    }
}

/// Reads a file independently of its other readers.
struct FileCursor<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for FileCursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

fn read_record<T: DeserializeOwned>(records: &mut impl Read) -> io::Result<T> {
    let mut length = [0; size_of::<usize>()];
    records.read_exact(&mut length)?;
    let mut bytes = vec![0; usize::from_ne_bytes(length)];
    records.read_exact(&mut bytes)?;
    codec::decode(&bytes.into()).map_err(io::Error::other)
}

fn spool_error(error: io::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot keep the earlier values in a temporary file")
        .cause(error)
        .hint("set TMPDIR to a directory with more free space")
}
