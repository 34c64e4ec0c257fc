//! Verification: everything that this member holds is read once, and each value is compared with its checksum. One that is damaged is
//! waited for, because another member may give it. Rows are read a page at a time, so that nobody waits long for it to let go.

use super::handle::Replica;
use super::keyspace::Keyspace;
use crate::cluster::verification::VerificationStats;
use crate::error::Result;
use crate::store::record::Record;
use crate::store::{inspect, keys};
use crate::system::lower_thread_priority;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// A page has so many rows.
const PAGE_ROWS: usize = 2000;
/// How long a value that another member is asked for is waited for, and how often it is looked whether it is here.
const PATIENCE: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(50);

impl Replica<Keyspace> {
    /// Reads everything. Blocks, for as long as it takes, at a low priority. Errors: `Corrupt` for an index that is not as it was
    /// written; `Closed`, `StorageFailure`.
    pub fn verify(&self, findings: &Mutex<VerificationStats>) -> Result<()> {
        lower_thread_priority();
        self.applied()?.state.value_log().clear_unrecoverable();
        let (first, to) = keys::RECORDS;
        let mut from = first.to_vec();
        loop {
            let rows = self.applied()?.state.scan_keys(&from, to, PAGE_ROWS)?;
            for key in rows.iter().filter_map(|row| keys::record_key(row)) {
                inspect::verify_value(key, &mut |row| self.read_whole(row, findings), findings)?;
            }
            let Some(last) = rows.last() else { return Ok(()) };
            from = [&last[..], &[0]].concat();
        }
    }

    /// Reads a row with its value; where that is damaged, once another member has given it.
    fn read_whole(&self, row: &[u8], findings: &Mutex<VerificationStats>) -> Result<Option<Record>> {
        let (began, mut waited) = (Instant::now(), false);
        loop {
            let read = self.applied()?.state.record_at(row);
            if !read.as_ref().is_err_and(|error| error.code().is_data_in_transit())
                || began.elapsed() > PATIENCE
            {
                findings.lock().repaired += u64::from(waited && matches!(read, Ok(Some(_))));
                return read;
            }
            waited = true;
            std::thread::sleep(LOOK);
        }
    }
}
