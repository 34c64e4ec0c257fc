//! Records in a temporary file.

use crate::encoding::codec;
use crate::error::{Error, Result};
use crate::transfer::temp_file::{TempFile, cannot_keep};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, BufReader, BufWriter, Read, Write as _};
use std::ops::Range;

const WRITE_BUFFER_BYTES: usize = 256 << 10;
const READ_BUFFER_BYTES: u64 = 16 << 10;

/// The offsets of consecutive records of one type.
pub type Extent = Range<u64>;

pub struct Spool {
    file: BufWriter<TempFile>,
    end: u64,
}

impl Spool {
    pub fn new() -> Result<Spool> {
        Ok(Spool {
            file: BufWriter::with_capacity(WRITE_BUFFER_BYTES, TempFile::new().map_err(spool_error)?),
            end: 0,
        })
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
        let cursor = self.file.get_ref().reader(extent);
        let mut records =
            BufReader::with_capacity(length.min(READ_BUFFER_BYTES) as usize, cursor).take(length);
        std::iter::from_fn(move || {
            (records.limit() > 0).then(|| read_record(&mut records).map_err(spool_error))
        })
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
    cannot_keep("the earlier values", error)
}
