//! Reads entries on a thread other than the one that owns the log.

use super::super::LogRead;
use super::super::frame::{self, salt};
use super::SegmentLog;
use crate::error::{Error, ErrorCode};
use crate::store::disk::DiskFile;
use raft::eraftpb::Entry;
use std::io;

impl SegmentLog {
    /// Implements [`super::RaftLog::read_detached`] for a range of retained entries.
    pub(super) fn detach(&self, low: u64, high: u64, max_bytes: u64) -> LogRead {
        if let Some(entries) = self.recent.entries(low, high, max_bytes) {
            return LogRead::Ready(entries);
        }
        let first = self.location(low).copied();
        let segment =
            first.and_then(|first| self.segments.iter().find(|segment| segment.number == first.segment));
        let Some((first, segment)) = first.zip(segment) else { return LogRead::Ready(Vec::new()) };
        let frames: Vec<(u64, u32)> = (low..high)
            .map_while(|index| {
                let location = self.location(index).filter(|location| location.segment == first.segment)?;
                (u64::from(location.data - first.data) <= max_bytes).then_some((index, location.frame))
            })
            .collect();
        let (file, secret) = (segment.file.clone(), self.secret);
        LogRead::Deferred(Box::new(move || {
            // If the file has been recycled in the meantime, its frames fail their checksums.
            let failed = || Error::new(ErrorCode::NotFound, format!("cannot read log entry {low}"));
            let entries = read_frames(&*file, secret, first.segment, &frames);
            entries.map_err(|cause| failed().cause(cause))?.ok_or_else(failed)
        }))
    }
}

/// Reads the entries listed in `frames` as (entry index, frame offset). Returns `None` if a frame is invalid.
fn read_frames(
    file: &dyn DiskFile,
    secret: u64,
    segment: u32,
    frames: &[(u64, u32)],
) -> io::Result<Option<Vec<Entry>>> {
    let mut entries = Vec::with_capacity(frames.len());
    for wanted in frames.chunk_by(|left, right| left.1 == right.1) {
        let ((low, offset), count) = (wanted[0], wanted.len() as u64);
        let Some(frame) = frame::read(file, salt(secret, segment, offset), offset)? else { return Ok(None) };
        let Some(data) = frame.read_data(file)? else { return Ok(None) };
        let mut rest = &data[..];
        for (index, meta) in (frame.meta.first_index..).zip(&frame.meta.entries) {
            let Some(data) = rest.split_off(..meta.length as usize) else { return Ok(None) };
            if (low..low + count).contains(&index) {
                entries.extend(meta.to_entry(index, data.to_vec()));
            }
        }
    }
    Ok((entries.len() == frames.len()).then_some(entries))
}
