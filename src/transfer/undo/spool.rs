//! Records in a temporary file. It has no name, so it disappears however the process ends.

use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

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

    pub fn read<T: DeserializeOwned>(&self, mut extent: Extent) -> impl Iterator<Item = Result<T>> {
        std::iter::from_fn(move || {
            if extent.is_empty() {
                return None;
            }
            Some(self.read_next(&mut extent.start).map_err(spool_error))
        })
    }

    fn read_next<T: DeserializeOwned>(&self, offset: &mut u64) -> io::Result<T> {
        let file = self.file.get_ref();
        let mut length = [0; size_of::<usize>()];
        file.read_exact_at(&mut length, *offset)?;
        *offset += length.len() as u64;
        let mut bytes = vec![0; usize::from_ne_bytes(length)];
        file.read_exact_at(&mut bytes, *offset)?;
        *offset += bytes.len() as u64;
        codec::decode(&bytes.into()).map_err(io::Error::other)
    }
}

fn spool_error(error: io::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot keep the earlier values in a temporary file")
        .cause(error)
        .hint("set TMPDIR to a directory with more free space")
}
