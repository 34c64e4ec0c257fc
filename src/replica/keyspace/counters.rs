//! What the keyspace counts, and the row that holds it.

use crate::error::{Error, ErrorCode, Result};

/// What the machine counts; one row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// Index of the last applied entry.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// Raised by every write.
    pub version: u64,
    /// The group's clock at the last applied entry, milliseconds.
    pub clock: u64,
    /// Records.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Records with a time to live.
    pub expiring: u64,
    /// Remembered request ids and sessions.
    pub requests: u64,
    /// Uploads under way, and ended ones and replaced values of which parts are left.
    pub loose: u64,
    /// Bytes of their parts, about.
    pub loose_bytes: u64,
}

impl Counters {
    /// Layout: ten u64, little-endian, in the order of the fields. The store reads the first two at start.
    pub fn encode(&self) -> Vec<u8> {
        self.clone().numbers().into_iter().flat_map(|number| number.to_le_bytes()).collect()
    }

    /// Errors: `Corrupt` if the row has another length.
    pub fn decode(row: &[u8]) -> Result<Counters> {
        let mut counters = Counters::default();
        let (numbers, []) = row.as_chunks::<8>() else { return Err(damaged()) };
        if numbers.len() != counters.numbers().len() {
            return Err(damaged());
        }
        for (number, bytes) in counters.numbers().into_iter().zip(numbers) {
            *number = u64::from_le_bytes(*bytes);
        }
        Ok(counters)
    }

    fn numbers(&mut self) -> [&mut u64; 10] {
        let Counters { index, term, version, clock, keys, bytes, expiring, requests, loose, loose_bytes } =
            self;
        [index, term, version, clock, keys, bytes, expiring, requests, loose, loose_bytes]
    }
}

fn damaged() -> Error {
    Error::new(ErrorCode::Corrupt, "the counters row is not 80 bytes long")
}
