//! Copies the log of a group into segments.

use super::{Archiver, POLL_INTERVAL, Stream};
use crate::encoding::codec::Blob;
use crate::error::Error;
use crate::kv::dump::replay;
use crate::transfer::repository::catalog::Catalog;
use crate::transfer::repository::format::{self, Segment, SegmentContents, TimelineId};
use crate::transfer::repository::log_reader::{LogReader, Read};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A segment is written after this long, or at this size.
const SEGMENT_INTERVAL: Duration = Duration::from_secs(2);
const SEGMENT_BYTES: usize = 8 << 20;
/// A read of this many bytes is followed by the next at once.
const BACKLOG_BYTES: usize = 1 << 20;

impl Archiver<'_> {
    pub(super) fn follow(&self, group: u32, stream: &Stream, catalog: &Catalog) {
        let mut follower = Follower {
            archiver: self,
            stream,
            subject: format!("group {group}"),
            timeline: catalog.timelines.keys().rfind(|id| id.group == group).copied().unwrap_or(TimelineId {
                cluster: format::cluster_tag(&self.cluster),
                group,
                number: 0,
            }),
            reader: LogReader::after(0, 0, None),
            previous: 0,
            entries: Vec::new(),
        };
        // It returns `None` when the archiver stops or the group is gone.
        follower.run(catalog);
        if !self.is_stopping() {
            self.resolve(&follower.subject);
        }
        stream.has_ended.store(true, Ordering::Relaxed);
        stream.advanced.notify_all();
    }
}

/// Copies the log of one group. Its methods return `None` once there is nothing more to do.
pub(super) struct Follower<'a> {
    pub archiver: &'a Archiver<'a>,
    pub stream: &'a Stream,
    pub subject: String,
    pub timeline: TimelineId,
    pub reader: LogReader,
    /// The hash of the last segment.
    pub previous: u64,
    /// The entries that were read after it.
    entries: Vec<Blob>,
}

impl Follower<'_> {
    fn run(&mut self, catalog: &Catalog) -> Option<()> {
        if !self.resume(catalog)? {
            self.begin_timeline(None)?;
        }
        let mut written_at = Instant::now();
        loop {
            let is_stopping = self.archiver.is_stopping();
            let group = self.archiver.group(self.timeline.group);
            let fault = self.stream.progress.lock().and_then(|progress| progress.fault);
            let read =
                fault.map_or_else(|| self.reader.read(self.archiver.settings.client, &group), Read::Broken);
            let bytes = match read {
                Read::Entries(entries) => {
                    self.archiver.resolve(&self.subject);
                    self.add(entries)
                }
                Read::Broken(reason) => {
                    self.write_segment()?;
                    self.begin_timeline(Some(reason))?;
                    continue;
                }
                Read::Unavailable(_) if group.members.is_empty() => 0,
                Read::Unavailable(error) => {
                    self.archiver.record_problem(&self.subject, &error);
                    0
                }
            };
            if is_stopping && bytes < BACKLOG_BYTES || group.members.is_empty() && bytes == 0 {
                return self.write_segment();
            }
            if written_at.elapsed() >= SEGMENT_INTERVAL || payload_bytes(&self.entries) >= SEGMENT_BYTES {
                written_at = Instant::now();
                self.write_segment()?;
                if is_stopping {
                    return None;
                }
            }
            if bytes < BACKLOG_BYTES {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Returns the size of `entries`.
    fn add(&mut self, entries: Vec<Blob>) -> usize {
        let bytes = payload_bytes(&entries);
        self.entries.extend(entries);
        self.stream.progress.lock().iter_mut().for_each(|progress| progress.seen = self.reader.last);
        bytes
    }

    fn write_segment(&mut self) -> Option<()> {
        if self.entries.is_empty() {
            return Some(());
        }
        let contents = SegmentContents {
            incarnation: self.reader.incarnation,
            entries: std::mem::take(&mut self.entries),
        };
        let last = self.reader.last;
        let first = last + 1 - contents.entries.len() as u64;
        let mut segment =
            Segment { first, last, until: 0, previous: self.previous, hash: 0, has_handover: false, size: 0 };
        for payload in &contents.entries {
            let fail = |error: Error| {
                self.archiver.fail(error.hint("run the archiver with the same release as the nodes"))
            };
            let summary = replay::summarize(payload).map_err(fail).ok()?;
            segment.until = summary.time.unwrap_or(segment.until);
            segment.has_handover |= summary.handover.is_some();
        }
        let object = segment.encode(self.timeline, &contents);
        drop(contents);
        self.archiver
            .persist("the repository", || self.archiver.put(&segment.path(self.timeline), &object))?;
        self.previous = segment.hash;
        for progress in self.stream.progress.lock().iter_mut() {
            progress.archived = last;
            progress.until = if segment.until > 0 { segment.until } else { progress.until };
            progress.chain_bytes += segment.size;
        }
        self.stream.advanced.notify_all();
        Some(())
    }
}

fn payload_bytes(entries: &[Blob]) -> usize {
    entries.iter().map(|payload| payload.len()).sum()
}
