//! Takes bases, and schedules the inspections between them.

use super::inspect::Inspector;
use super::uploads::Uploads;
use super::{Archiver, LastBase, POLL_INTERVAL, Progress, RETRY_DELAY, Settings, Stream};
use crate::api::BackupView;
use crate::backoff::Backoff;
use crate::encoding::codec::Blob;
use crate::encoding::text::{format_bytes, format_time};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::export::SNAPSHOT_LIFETIME;
use crate::kv::history::replay::{self, ArchiveRequest};
use crate::transfer::backup::while_held;
use crate::transfer::repository::catalog::{Catalog, MAX_CLOCK_STEP_MS};
use crate::transfer::repository::format::{self, Base, Part, TimelineId};
use crate::transfer::repository::log_reader;
use crate::transfer::repository::settings::Recorder;
use crate::transfer::repository::share::Share;
use parking_lot::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const ROWS_TIMEOUT: Duration = Duration::from_secs(30);
/// A slow disk makes chunks small. They are combined, which keeps the manifest small.
const MIN_PART_BYTES: usize = 4 << 20;
/// A new base bounds the time of a replay. It is taken once the segments after the last are twice its size,
/// and at least this large, or once that is this old.
const MIN_CHAIN_BYTES: u64 = 1 << 30;
const MAX_BASE_AGE: Duration = Duration::from_secs(24 * 3600);
/// Inspections take at most a hundredth of the time, within these intervals.
const MIN_INSPECTION_INTERVAL: Duration = Duration::from_secs(15);
const MAX_INSPECTION_INTERVAL: Duration = Duration::from_secs(3600);
/// The interval for a bucket to which no data has been written since the last one.
const IDLE_INSPECTION_INTERVAL: Duration = Duration::from_secs(12 * 3600);

impl Archiver<'_> {
    /// Takes the bases that are due, and inspects the repository from time to time.
    pub(super) fn maintain(&self, initial: &Catalog, recorder: &Mutex<Recorder>) {
        let keep = self.keep();
        let mut inspect_at = Instant::now();
        let mut idle_inspect_at = inspect_at;
        let mut inspector = Inspector::new(initial);
        while !self.is_stopping() {
            let streams: Vec<_> = self
                .streams
                .lock()
                .values()
                .filter(|stream| !stream.has_ended.load(Ordering::Relaxed))
                .cloned()
                .collect();
            let open = || streams.iter().filter_map(|stream| Some((stream, (*stream.progress.lock())?)));
            let mut outcome = Ok(());
            // A base can take hours, and a group without one cannot be restored.
            let mut by_need: Vec<_> = open().collect();
            by_need.sort_by_key(|(_, progress)| progress.base.is_some());
            for (stream, progress) in by_need {
                let is_due = progress.base.is_none_or(|LastBase { time, size, version }| {
                    let is_set_back = (1..time.saturating_sub(MAX_CLOCK_STEP_MS)).contains(&progress.until);
                    // An idle group needs a base only so that its segments can expire.
                    let max_age = if progress.changed_at >= time { keep.min(MAX_BASE_AGE) } else { keep };
                    is_set_back
                        || version < self.cluster_version()
                        || Duration::from_millis(progress.until.saturating_sub(time)) > max_age
                        || progress.chain_bytes > MIN_CHAIN_BYTES.max(2 * size)
                });
                if is_due {
                    // One group does not keep the others from getting a base.
                    let taken = self.take_base(stream, progress);
                    outcome = outcome.and(
                        taken.map_err(|error| error.context(&format!("group {}", progress.timeline.group))),
                    );
                }
            }
            if self.is_stopping() {
                return;
            }
            self.observe("taking a base", outcome);

            let is_idle = self.settings.objects.is_remote() && !self.needs_inspection.load(Ordering::Relaxed);
            let due_at = if is_idle { idle_inspect_at } else { inspect_at };
            if open().count() == streams.len() && !streams.is_empty() && Instant::now() >= due_at {
                self.needs_inspection.store(false, Ordering::Relaxed);
                let started = Instant::now();
                let inspected = self.inspect(&mut inspector, open().collect());
                let repaired = self.repair_settings(&mut recorder.lock());
                if self.observe("checking and expiring objects", inspected.and(repaired)).is_none() {
                    self.needs_inspection.store(true, Ordering::Relaxed);
                }
                let interval =
                    (100 * started.elapsed()).clamp(MIN_INSPECTION_INTERVAL, MAX_INSPECTION_INTERVAL);
                inspect_at = Instant::now() + interval.min(keep / 4);
                idle_inspect_at = Instant::now() + IDLE_INSPECTION_INTERVAL.min(keep / 4);
            }
            self.pause(POLL_INTERVAL);
        }
    }

    fn take_base(&self, stream: &Stream, Progress { timeline, incarnation, .. }: Progress) -> Result<()> {
        let Settings { client, objects, .. } = self.settings;
        self.share.check_room(
            self.settings.objects,
            self.keep(),
            stream.rejected_base_bytes.load(Ordering::Relaxed),
        )?;
        self.needs_inspection.store(true, Ordering::Relaxed);
        let snapshot = client.begin_backup(timeline.group)?;
        let mut base = Base {
            index: snapshot.index,
            time: snapshot.time,
            slots: snapshot.slots.clone(),
            parts: Vec::new(),
            version: client.cluster()?.cluster_version,
            session: self.session.id,
        };
        let bytes_before = stream.progress.lock().map_or(0, |progress| progress.chain_bytes);
        let copied = while_held(client, &snapshot, || self.copy_rows(timeline, &snapshot, &mut base.parts));
        client.end_backup(&snapshot);
        let had_no_room = copied.as_ref().is_err_and(|error| error.code() == ErrorCode::DiskFull);
        stream.rejected_base_bytes.store(if had_no_room { base.size() } else { 0 }, Ordering::Relaxed);

        // The base counts only once its manifest exists, so it can still be given up.
        let is_kept = copied.is_ok()
            && snapshot.incarnation == incarnation
            && await_later_entry(stream, &self.share, timeline, base.index);
        if !is_kept {
            // What remains is deleted by the next expiry.
            let _ = objects
                .delete((0..base.parts.len()).map(|number| timeline.part_path(&base, number)).collect());
            self.pause(RETRY_DELAY);
            return copied;
        }
        self.write_manifest(timeline, &base)?;
        for progress in stream.progress.lock().iter_mut().filter(|progress| progress.timeline == timeline) {
            progress.base = Some(LastBase::of(&base));
            progress.chain_bytes -= bytes_before;
        }
        stream.advanced.notify_all();
        self.report_base(timeline, &base);
        Ok(())
    }

    pub(super) fn report_base(&self, timeline: TimelineId, base: &Base) {
        let size = format_bytes(base.size());
        (self.settings.report)(&format!(
            "group {}: a chain starts at {} with a base of {size}",
            timeline.group,
            format_time(base.time + 1)
        ));
    }

    fn copy_rows(&self, timeline: TimelineId, snapshot: &BackupView, parts: &mut Vec<Part>) -> Result<()> {
        let bar = (self.settings.progress)(&format!("base of group {}", timeline.group), snapshot.bytes);
        std::thread::scope(|scope| {
            let mut uploads = Uploads::<Result<()>>::new(scope, self);
            let mut next = Some(Vec::new());
            while next.is_some() {
                let mut chunks = Vec::new();
                let mut bytes = 0;
                while let Some(after) = next.take_if(|_| bytes < MIN_PART_BYTES) {
                    let chunk = self.read_chunk(snapshot, after)?;
                    next = replay::next_chunk(&chunk)?;
                    bytes += chunk.len();
                    chunks.push(Blob::from(chunk));
                }
                let path = timeline.base_path(snapshot.index, self.session.id, Some(parts.len()));
                let (part, object) = Part::encode(&path, &chunks, next.as_deref());
                while let Some(result) = uploads.make_room() {
                    result?;
                }
                uploads.start(part.size, move || self.put(&path, &object));
                parts.push(part);
                bar.inc(bytes as u64);
            }
            std::iter::from_fn(|| uploads.wait()).collect()
        })
    }

    fn read_chunk(&self, snapshot: &BackupView, after: Vec<u8>) -> Result<Vec<u8>> {
        let request =
            log_reader::encode(&ArchiveRequest::ReadRows { backup: snapshot.id, after: after.into() });
        let may_pass = |error: &Error| error.is_transient() && !self.is_stopping();
        Backoff::up_to(RETRY_DELAY).retry_outages(SNAPSHOT_LIFETIME, may_pass, || {
            if self.is_stopping() {
                return Err(Error::new(ErrorCode::Closed, "the archiver is stopping"));
            }
            self.settings.client.archive_node(&snapshot.node, &request, ROWS_TIMEOUT)
        })
    }

    pub(super) fn write_manifest(&self, timeline: TimelineId, base: &Base) -> Result<()> {
        let path = timeline.base_path(base.index, base.session, None);
        self.settings.objects.put(&path, format::seal(&path, base))
    }
}

/// Waits until an entry after `index` has been archived, which shows that a base at `index` is from the
/// history of `timeline`. Returns false if the timeline or the stream ends first, or if there is no room:
/// nothing expires during this wait.
fn await_later_entry(stream: &Stream, share: &Share, timeline: TimelineId, index: u64) -> bool {
    let is_followed = Backoff::up_to(POLL_INTERVAL / 5).poll(|| match *stream.progress.lock() {
        Some(progress) if progress.timeline != timeline => Some(false),
        Some(progress) if progress.archived > index => Some(true),
        Some(_) => {
            stream.is_awaited.store(true, Ordering::Relaxed);
            (stream.has_ended.load(Ordering::Relaxed) || share.is_exhausted()).then_some(false)
        }
        None => Some(false),
    });
    is_followed == Some(true)
}
