//! Reads entries on a thread other than the one that owns the log.

use super::super::LogRead;
use super::SegmentLog;
use crate::error::{Error, ErrorCode};

impl SegmentLog {
    /// Implements [`super::RaftLog::read_detached`] for a range of retained entries.
    pub(super) fn detach(&self, low: u64, high: u64, max_bytes: u64) -> LogRead {
        if let Some(entries) = self.recent.entries(low, high, max_bytes) {
            return LogRead::Ready(entries);
        }
        let mut parts = self.plan_read(low, high, max_bytes);
        let Some(segment) = parts.first().and_then(|part| self.segment(part.segment)) else {
            return LogRead::Ready(Vec::new());
        };
        parts.retain(|part| part.segment == segment.number);
        let file = segment.file.clone();
        let secret = self.secret;
        LogRead::Deferred(Box::new(move || {
            // If the file has been recycled in the meantime, its frames fail their checksums.
            let failed = || Error::new(ErrorCode::NotFound, format!("cannot read log entry {low}"));
            let mut entries = Vec::new();
            for part in parts {
                let found = part.read(&*file, secret).map_err(|cause| failed().cause(cause))?;
                entries.extend(found.ok_or_else(failed)?);
            }
            Ok(entries)
        }))
    }
}
