//! Copies the log of a group into segments.

use super::batch::Batcher;
use super::uploads::Uploads;
use super::{Archiver, POLL_INTERVAL, Stream, idle_interval};
use crate::encoding::codec::Blob;
use crate::error::Error;
use crate::kv::history::replay;
use crate::transfer::repository::catalog::Catalog;
use crate::transfer::repository::format::{Cause, Segment, SegmentContents, TimelineId};
use crate::transfer::repository::log_reader::{FULL_PAGE_BYTES, LogReader, Read};
use crate::transfer::repository::objects::STOP_GRACE;
use std::sync::atomic::Ordering;
use std::time::Instant;

impl Archiver<'_> {
    pub(super) fn follow(&self, group: u32, stream: &Stream, catalog: &Catalog) {
        let mut follower = Follower {
            archiver: self,
            stream,
            subject: format!("group {group}"),
            timeline: catalog.timelines.keys().rfind(|id| id.group == group).copied().unwrap_or(TimelineId {
                group,
                number: 0,
                cause: Cause::Start,
            }),
            reader: LogReader::after(0, 0, None),
            previous: 0,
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
}

/// Each upload returns its segment, or `None` if the archiver has stopped first.
type SegmentUploads<'scope, 'env> = Uploads<'scope, 'env, Option<Segment>>;

impl<'a> Follower<'a> {
    fn run(&mut self, catalog: &Catalog) -> Option<()> {
        if !self.resume(catalog)? {
            self.begin_timeline(Cause::Start)?;
        }
        let archiver = self.archiver;
        loop {
            let reason = std::thread::scope(|scope| self.copy(&mut Uploads::new(scope, archiver)))?;
            self.begin_timeline(reason)?;
        }
    }

    /// Copies entries until the timeline ends, and returns why it has.
    fn copy<'scope>(&mut self, uploads: &mut SegmentUploads<'scope, '_>) -> Option<Cause>
    where
        'a: 'scope,
    {
        let archiver = self.archiver;
        // Bases and expiry go by the times of segments.
        let idle_interval = idle_interval(archiver.settings.objects).min(archiver.keep() / 4);
        let mut batcher = Batcher::new(idle_interval, Instant::now());
        let mut stopped_at = None;
        // One short read does not prove that the log has ended, because the next entry may be too large for its page.
        let mut short_reads = 0;
        loop {
            if archiver.is_stopping() {
                stopped_at.get_or_insert_with(Instant::now);
            }
            let group = archiver.group(self.timeline.group);
            let fault = self.stream.progress.lock().and_then(|progress| progress.fault);
            let read = fault.map_or_else(|| self.reader.read(archiver.settings.client, &group), Read::Broken);
            let entries = match read {
                Read::Entries(entries) => Ok(entries),
                Read::Broken(reason) => return self.finish(&mut batcher, uploads).map(|()| reason),
                Read::Unavailable(_) if group.members.is_empty() => Ok(Vec::new()),
                Read::Unavailable(error) => Err(error),
            };
            let entries = archiver.observe(&self.subject, entries);
            let is_available = entries.is_some();
            let bytes = self.add(&mut batcher, entries.unwrap_or_default())?;

            let is_short = is_available && bytes < FULL_PAGE_BYTES;
            short_reads = if is_short && stopped_at.is_some() { short_reads + 1 } else { 0 };
            let is_complete = short_reads == 2 || group.members.is_empty() && bytes == 0;
            if is_complete || stopped_at.is_some_and(|at| !is_available || at.elapsed() > STOP_GRACE) {
                self.finish(&mut batcher, uploads)?;
                self.stream.is_complete.store(is_complete, Ordering::Relaxed);
                return None;
            }

            if self.stream.is_awaited.swap(false, Ordering::Relaxed) {
                batcher.wake(Instant::now());
            }
            if batcher.is_due(Instant::now()) {
                self.start_upload(&mut batcher, uploads)?;
            }
            self.make_room(uploads)?;
            if let Some(progress) = self.stream.progress.lock().as_mut()
                && uploads.is_empty()
            {
                progress.unchanged_until = progress.unchanged_until.max(batcher.unchanged_until());
            }
            if bytes < FULL_PAGE_BYTES && stopped_at.is_none() {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Returns the size of `entries`.
    fn add(&mut self, batcher: &mut Batcher, entries: Vec<Blob>) -> Option<usize> {
        let bytes = entries.iter().map(|payload| payload.len()).sum();
        let now = Instant::now();
        for payload in entries {
            let fail = |error: Error| {
                self.archiver.fail(error.hint("run the archiver with the same release as the nodes"))
            };
            let summary = replay::summarize(&payload).map_err(fail).ok()?;
            batcher.add(payload, &summary, now);
        }
        self.stream.progress.lock().iter_mut().for_each(|progress| progress.seen = self.reader.last);
        Some(bytes)
    }

    fn start_upload<'scope>(
        &mut self,
        batcher: &mut Batcher,
        uploads: &mut SegmentUploads<'scope, '_>,
    ) -> Option<()>
    where
        'a: 'scope,
    {
        self.make_room(uploads)?;
        let Some(batch) = batcher.take(Instant::now()) else { return Some(()) };
        let archiver = self.archiver;
        let archived = self.stream.progress.lock().as_ref()?.archived;
        if batch.has_changes {
            archiver.needs_inspection.store(true, Ordering::Relaxed);
            self.stream.progress.lock().as_mut()?.changed_at = batch.until;
        }

        let first = self.reader.last + 1 - batch.entries.len() as u64;
        let mut segment = Segment {
            first,
            last: self.reader.last,
            until: batch.until,
            previous: self.previous,
            hash: 0,
            session: archiver.session.id,
            pending: first - 1 - archived,
            has_handover: batch.has_handover,
            size: 0,
        };
        let timeline = self.timeline;
        let contents = SegmentContents { incarnation: self.reader.incarnation, entries: batch.entries };
        let object = segment.encode(timeline, &contents);
        self.previous = segment.hash;
        uploads.start(segment.size, move || {
            let subject = format!("the log of group {}", timeline.group);
            archiver.persist(&subject, || archiver.put(&segment.path(timeline), &object))?;
            Some(segment)
        });
        Some(())
    }

    fn make_room(&self, uploads: &mut SegmentUploads<'_, '_>) -> Option<()> {
        while let Some(segment) = uploads.make_room() {
            self.advance(segment?);
        }
        Some(())
    }

    /// Writes all entries that have been read.
    fn finish<'scope>(
        &mut self,
        batcher: &mut Batcher,
        uploads: &mut SegmentUploads<'scope, '_>,
    ) -> Option<()>
    where
        'a: 'scope,
    {
        self.start_upload(batcher, uploads)?;
        while let Some(segment) = uploads.wait() {
            self.advance(segment?);
        }
        Some(())
    }

    /// Records that `segment` and all before it are in the repository.
    fn advance(&self, segment: Segment) {
        if let Some(progress) = self.stream.progress.lock().as_mut() {
            progress.archived = segment.last;
            progress.chain_bytes += segment.size;
            if segment.until > 0 {
                progress.until = segment.until;
                progress.unchanged_until = 0;
            }
        }
        self.stream.advanced.notify_all();
    }
}
