//! Archives a cluster until it is stopped.
//!
//! Each group has two threads. One reads its log and writes segments. The other renews the [hold](crate::kv::ArchiveHold)
//! with what has been written, so a slow repository does not cost the lease. One more thread takes bases and deletes expired
//! chains. Nothing is spooled: what cannot be written waits in the replicas' logs.

use super::catalog::Catalog;
use super::format::{
    self, Base, FORMAT, MANIFEST_NAME, MARKER_PATH, Marker, Part, Segment, SegmentContents, TimelineId,
};
use super::log_reader::{self, LogReader, ROLLED_BACK, Read};
use super::objects::Objects;
use crate::api::{BackupView, GroupView};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::ArchiveHold;
use crate::kv::dump::replay::{self, ArchiveRequest};
use crate::kv::types::archive::{HoldAction, HoldCommand, HoldReply, LEASE_MS};
use crate::text::{format_bytes, format_time};
use indicatif::ProgressBar;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A segment is written after this long, or at this size.
const SEGMENT_INTERVAL: Duration = Duration::from_secs(2);
const SEGMENT_BYTES: usize = 8 << 20;
/// How often the log is read, unless a read returns at least this many bytes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const BACKLOG_BYTES: usize = 1 << 20;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const ROWS_TIMEOUT: Duration = Duration::from_secs(30);
/// A new base bounds the time of a replay. It is taken once the segments after the last are twice its size, and at least
/// this large, or once that is this old.
const MIN_CHAIN_BYTES: u64 = 1 << 30;
const MAX_BASE_AGE: Duration = Duration::from_secs(24 * 3600);
const MAX_EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
/// How far a leader's clock is believed if it is ahead of this one, in milliseconds. A segment from the far future would
/// otherwise end the replay of every later moment.
const MAX_CLOCK_LEAD_MS: u64 = 60_000;
/// How often a problem is reported while it lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The settings of an archiver.
#[derive(Clone, Copy)]
pub struct Settings<'a> {
    pub client: &'a Client,
    pub objects: &'a Objects,
    /// How far back moments stay restorable.
    pub keep: Duration,
    /// Stops the archiver when it is set.
    pub stop: &'a AtomicBool,
    /// Creates a progress bar from a label and a number of bytes.
    pub progress: fn(&str, u64) -> ProgressBar,
    /// Prints a line.
    pub report: fn(&str),
}

/// How far the open timeline of a group has got.
#[derive(Debug, Clone, Copy)]
struct Progress {
    timeline: TimelineId,
    incarnation: u64,
    /// The last entry that was read, and the last one that is in the repository.
    seen: u64,
    archived: u64,
    /// The latest time of a segment.
    until: u64,
    /// The time, the size and the cluster version of the last base, and the size of the segments after it.
    base: Option<(u64, u64, u32)>,
    chain_bytes: u64,
    has_diverged: bool,
}

/// What the threads of one group share.
#[derive(Default)]
struct Stream {
    progress: Mutex<Option<Progress>>,
    advanced: Condvar,
    has_ended: AtomicBool,
}

struct Archiver<'a> {
    settings: Settings<'a>,
    id: u64,
    streams: Mutex<BTreeMap<u32, Arc<Stream>>>,
    failure: Mutex<Option<Error>>,
    /// When the problems with each subject were last reported.
    reported: Mutex<BTreeMap<String, Instant>>,
}

/// Returns once `stop` is set and the last entries have been written.
///
/// # Errors
///
/// [`ErrorCode::Conflict`] if the repository is another cluster's, or another archiver is running. Later problems are reported
/// and waited out, unless the token is rejected or the cluster is replaced.
pub fn archive(settings: Settings<'_>) -> Result<()> {
    let Settings { client, objects, .. } = settings;
    let id =
        getrandom::u64().map_err(|error| Error::new(ErrorCode::Io, format!("no random numbers: {error}")))?;
    let archiver = Archiver {
        settings,
        id,
        streams: Mutex::default(),
        failure: Mutex::default(),
        reported: Mutex::default(),
    };
    let view = client.cluster()?;
    let catalog = Catalog::read(objects)?;
    if let Some(other) = catalog.cluster.as_ref().filter(|cluster| **cluster != view.cluster) {
        let detail =
            format!("{} is the repository of cluster {other}, not of {}", objects.name, view.cluster);
        return Err(Error::new(ErrorCode::Conflict, detail)
            .hint("give each cluster a directory or a prefix of its own"));
    }
    let first =
        view.slots.owner(0).ok_or_else(|| Error::new(ErrorCode::NoWorkers, "the cluster has no workers"))?;
    // Nothing is released by a second archiver, or by one that cannot write.
    take_lease(client, first, HoldCommand { archiver: id, action: HoldAction::Pause })?;
    if catalog.cluster.is_none() {
        objects.put(
            MARKER_PATH,
            format::seal(MARKER_PATH, &Marker { format: FORMAT, cluster: view.cluster.clone() }),
        )?;
    }
    take_lease(client, first, HoldCommand { archiver: id, action: HoldAction::Renew })?;
    catalog.problems.iter().for_each(|problem| (settings.report)(&format!("warning: {problem}")));
    (settings.report)(&format!("archiving cluster {} to {}", view.cluster, objects.name));
    archiver.run(&catalog, &view.cluster);
    archiver.failure.into_inner().map_or(Ok(()), Err)
}

/// Removes the holds of all groups, so that they no longer retain entries or report a backup.
pub fn end(client: &Client) -> Result<()> {
    let view = client.cluster()?;
    let mut groups = view.groups.iter().filter(|group| !group.members.is_empty());
    groups.try_for_each(|group| {
        take_lease(client, group.group, HoldCommand { archiver: 0, action: HoldAction::End })
    })
}

/// Executes `command`, after waiting for the lease of an archiver that has been killed.
fn take_lease(client: &Client, group: u32, command: HoldCommand) -> Result<()> {
    let backoff = Backoff::up_to(POLL_INTERVAL).within(Duration::from_millis(LEASE_MS) + RENEWAL_INTERVAL);
    backoff.retry(|error| error.code() == ErrorCode::Conflict, || send(client, group, command).map(drop))
}

/// Returns `None` if the group has diverged.
fn send(client: &Client, group: u32, command: HoldCommand) -> Result<Option<ArchiveHold>> {
    match log_reader::decode(
        client.archive_group(group, &log_reader::encode(&ArchiveRequest::Hold { group, command }))?,
    )? {
        HoldReply::Done(hold) => Ok(Some(hold)),
        HoldReply::Diverged => Ok(None),
        HoldReply::Busy => {
            Err(Error::new(ErrorCode::Conflict, "another archiver is running for this cluster")
                .hint("stop it first"))
        }
    }
}

impl Archiver<'_> {
    fn run(&self, catalog: &Catalog, cluster: &str) {
        std::thread::scope(|scope| {
            scope.spawn(|| self.maintain());
            while !self.is_stopping() {
                match self.settings.client.cluster() {
                    Ok(view) if view.cluster != cluster => self.fail(Error::new(
                        ErrorCode::Conflict,
                        "another cluster has taken the place of this one",
                    )),
                    Ok(view) => {
                        let is_archived =
                            |group: &GroupView| catalog.timelines.keys().any(|id| id.group == group.group);
                        for group in view
                            .groups
                            .iter()
                            .filter(|group| !group.members.is_empty() || is_archived(group))
                            .map(|group| group.group)
                        {
                            self.streams.lock().entry(group).or_insert_with(|| {
                                let stream = Arc::<Stream>::default();
                                let [reading, renewing] = [Arc::clone(&stream), Arc::clone(&stream)];
                                scope.spawn(move || self.follow(group, &reading, catalog));
                                scope.spawn(move || self.renew(group, &renewing));
                                stream
                            });
                        }
                    }
                    Err(error) => self.handle("the cluster", error),
                }
                self.pause(RETRY_DELAY);
            }
        });
    }

    fn is_stopping(&self) -> bool {
        self.settings.stop.load(Ordering::Relaxed)
    }

    fn pause(&self, duration: Duration) {
        Backoff::up_to(POLL_INTERVAL).within(duration).wait_for(|| self.is_stopping());
    }

    fn fail(&self, error: Error) {
        self.failure.lock().get_or_insert(error);
        self.settings.stop.store(true, Ordering::Relaxed);
    }

    /// Stops the archiver if waiting cannot help, and otherwise reports `error` from time to time.
    fn handle(&self, subject: &str, error: Error) {
        if matches!(
            error.code(),
            ErrorCode::Conflict
                | ErrorCode::Unauthorized
                | ErrorCode::Forbidden
                | ErrorCode::IncompatibleDataDir
        ) {
            return self.fail(error);
        }
        let mut reported = self.reported.lock();
        if !self.is_stopping() && reported.get(subject).is_none_or(|at| at.elapsed() > REPORT_INTERVAL) {
            reported.insert(subject.to_owned(), Instant::now());
            (self.settings.report)(&format!("{subject}: {error}; retrying"));
        }
    }

    /// Repeats `attempt` until it succeeds. Returns `None` if the archiver stops first.
    fn persist<T>(&self, subject: &str, mut attempt: impl FnMut() -> Result<T>) -> Option<T> {
        loop {
            match attempt() {
                Ok(value) => return Some(value),
                Err(error) => self.handle(subject, error),
            }
            self.pause(RETRY_DELAY);
            if self.is_stopping() {
                return None;
            }
        }
    }

    fn send(&self, group: u32, action: HoldAction) -> Result<Option<ArchiveHold>> {
        send(self.settings.client, group, HoldCommand { archiver: self.id, action })
    }

    fn cluster_version(&self) -> u32 {
        self.settings.client.cached_view().cluster_version
    }

    fn group(&self, group: u32) -> GroupView {
        self.settings.client.cached_view().group(group).cloned().unwrap_or_default()
    }

    fn renew(&self, group: u32, stream: &Stream) {
        while !stream.has_ended.load(Ordering::Relaxed) && !self.group(group).members.is_empty() {
            let progress = *stream.progress.lock();
            // The last archived entry is retained, so that it can be compared after a restart.
            let action = progress.map_or(HoldAction::Renew, |progress| HoldAction::Advance {
                seen: progress.seen,
                released: progress.archived.saturating_sub(1),
                restorable: progress.base.filter(|(time, ..)| *time < progress.until).map(|_| progress.until),
            });
            let reply = self.send(group, action);
            let mut current = stream.progress.lock();
            match reply {
                Ok(Some(_)) => {}
                Ok(None) => {
                    let is_same = |current: &&mut Progress| {
                        progress.is_some_and(|progress| progress.timeline == current.timeline)
                    };
                    current.iter_mut().filter(is_same).for_each(|current| current.has_diverged = true);
                }
                Err(error) => self.handle(&format!("group {group}"), error),
            }
            stream.advanced.wait_for(&mut current, RENEWAL_INTERVAL);
        }
        if self.failure.lock().is_none() && !self.group(group).members.is_empty() {
            // The lease would also expire.
            let _ = self.send(group, HoldAction::Pause);
        }
    }

    fn follow(&self, group: u32, stream: &Stream, catalog: &Catalog) {
        let mut follower = Follower {
            archiver: self,
            stream,
            subject: format!("group {group}"),
            timeline: catalog
                .timelines
                .keys()
                .rfind(|id| id.group == group)
                .copied()
                .unwrap_or(TimelineId { group, number: 0 }),
            reader: LogReader::after(0, 0, None),
            previous: 0,
            entries: Vec::new(),
        };
        // It returns `None` when the archiver stops or the group is gone.
        follower.run(catalog);
        stream.has_ended.store(true, Ordering::Relaxed);
        stream.advanced.notify_all();
    }

    /// Takes the bases that are due, and deletes what has expired.
    fn maintain(&self) {
        let keep = self.settings.keep;
        let mut expired_at = None::<Instant>;
        while !self.is_stopping() {
            let streams: Vec<_> = self
                .streams
                .lock()
                .values()
                .filter(|stream| !stream.has_ended.load(Ordering::Relaxed))
                .cloned()
                .collect();
            let open = || streams.iter().filter_map(|stream| Some((stream, (*stream.progress.lock())?)));
            for (stream, progress) in open() {
                let is_due = progress.base.is_none_or(|(time, size, version)| {
                    version < self.cluster_version()
                        || Duration::from_millis(progress.until.saturating_sub(time)) > keep.min(MAX_BASE_AGE)
                        || progress.chain_bytes > MIN_CHAIN_BYTES.max(2 * size)
                });
                if is_due && let Err(error) = self.take_base(stream, progress) {
                    self.handle(&format!("the base of group {}", progress.timeline.group), error);
                }
            }
            if open().count() == streams.len()
                && !streams.is_empty()
                && expired_at.is_none_or(|at| at.elapsed() > MAX_EXPIRY_INTERVAL.min(keep / 4))
            {
                expired_at = Some(Instant::now());
                if let Err(error) = self.expire() {
                    self.handle("expiry", error);
                }
            }
            self.pause(POLL_INTERVAL);
        }
    }

    fn expire(&self) -> Result<()> {
        let catalog = Catalog::read(self.settings.objects)?;
        let streams = self.streams.lock();
        let has_ended =
            |group| streams.get(&group).is_some_and(|stream| stream.has_ended.load(Ordering::Relaxed));
        let last: BTreeMap<u32, TimelineId> = catalog.timelines.keys().map(|id| (id.group, *id)).collect();
        let open: Vec<TimelineId> = last.into_values().filter(|id| !has_ended(id.group)).collect();
        drop(streams);
        let cutoff = wall_clock_ms().saturating_sub(self.settings.keep.as_millis() as u64);
        // Every timeline ends when the archiver does.
        if self.is_stopping() {
            return Ok(());
        }
        catalog.expired(cutoff, &open).into_iter().try_for_each(|paths| self.settings.objects.delete(paths))
    }

    fn take_base(&self, stream: &Stream, Progress { timeline, incarnation, .. }: Progress) -> Result<()> {
        let Settings { client, objects, .. } = self.settings;
        let snapshot = client.begin_backup(timeline.group)?;
        let mut base = Base {
            index: snapshot.index,
            time: snapshot.time,
            slots: snapshot.slots.clone(),
            parts: Vec::new(),
            version: client.cluster()?.cluster_version,
        };
        let bytes_before = stream.progress.lock().map_or(0, |progress| progress.chain_bytes);
        let copied = self.copy_rows(timeline, &snapshot, &mut base.parts);
        client.end_backup(&snapshot);
        // Once a later entry has been archived, the base is known to be from the history of this timeline.
        let is_confirmed = || match *stream.progress.lock() {
            Some(progress) if progress.timeline == timeline && snapshot.incarnation == incarnation => {
                let is_followed = progress.archived > base.index && progress.until > base.time;
                (is_followed || stream.has_ended.load(Ordering::Relaxed)).then_some(is_followed)
            }
            _ => Some(false),
        };
        if copied.is_err() || Backoff::up_to(POLL_INTERVAL / 5).poll(is_confirmed) != Some(true) {
            // What remains is deleted by the next expiry.
            let _ = objects
                .delete((0..base.parts.len()).map(|number| timeline.part_path(base.index, number)).collect());
            self.pause(RETRY_DELAY);
            return copied;
        }
        self.write_manifest(timeline, &base)?;
        for progress in stream.progress.lock().iter_mut().filter(|progress| progress.timeline == timeline) {
            progress.base = Some((base.time, base.size(), base.version));
            progress.chain_bytes -= bytes_before;
        }
        stream.advanced.notify_all();
        let size = format_bytes(base.size());
        (self.settings.report)(&format!(
            "group {}: a chain starts at {} with a base of {size}",
            timeline.group,
            format_time(base.time + 1)
        ));
        Ok(())
    }

    fn copy_rows(&self, timeline: TimelineId, snapshot: &BackupView, parts: &mut Vec<Part>) -> Result<()> {
        let Settings { client, objects, progress, .. } = self.settings;
        let bar = progress(&format!("base of group {}", timeline.group), snapshot.bytes);
        // The leader keeps its snapshot for a minute.
        let patience = || Backoff::up_to(RETRY_DELAY).within(ROWS_TIMEOUT / 2);
        let mut next = Some(Vec::new());
        while let Some(after) = next {
            if self.is_stopping() {
                return Err(Error::new(ErrorCode::Closed, "the archiver is stopping"));
            }
            let request =
                log_reader::encode(&ArchiveRequest::ReadRows { backup: snapshot.id, after: after.into() });
            let is_busy =
                |error: &Error| matches!(error.code(), ErrorCode::Repairing | ErrorCode::Overloaded);
            let chunk =
                patience().retry(is_busy, || client.archive_node(&snapshot.node, &request, ROWS_TIMEOUT))?;
            next = replay::next_chunk(&chunk)?;
            let path = timeline.part_path(snapshot.index, parts.len());
            let (part, object) = Part::encode(&path, &chunk);
            patience().retry(|_| !self.is_stopping(), || objects.put(&path, object.clone()))?;
            parts.push(part);
            bar.inc(chunk.len() as u64);
        }
        Ok(())
    }

    fn write_manifest(&self, timeline: TimelineId, base: &Base) -> Result<()> {
        let path = timeline.base_path(base.index, MANIFEST_NAME);
        self.settings.objects.put(&path, format::seal(&path, base))
    }
}

/// Copies the log of one group. Its methods return `None` once there is nothing more to do.
struct Follower<'a> {
    archiver: &'a Archiver<'a>,
    stream: &'a Stream,
    subject: String,
    timeline: TimelineId,
    reader: LogReader,
    /// The hash of the last segment.
    previous: u64,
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
            let has_diverged = self.stream.progress.lock().is_some_and(|progress| progress.has_diverged);
            let bytes = match if has_diverged {
                Read::Broken(ROLLED_BACK)
            } else {
                self.reader.read(self.archiver.settings.client, &group)
            } {
                Read::Entries(entries) => self.add(entries),
                Read::Broken(reason) => {
                    self.write_segment()?;
                    self.begin_timeline(Some(reason))?;
                    continue;
                }
                Read::Unavailable(_) if group.members.is_empty() => 0,
                Read::Unavailable(error) => {
                    self.archiver.handle(&self.subject, error);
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

    /// Continues the last timeline of the group, and returns whether there is one that can be continued.
    fn resume(&mut self, catalog: &Catalog) -> Option<bool> {
        let timeline = self.timeline;
        let Some(last) = catalog.timelines.get(&timeline).and_then(|found| found.segments.last()) else {
            return Some(false);
        };
        let contents = self.archiver.persist(&self.subject, || {
            match self
                .archiver
                .settings
                .objects
                .get(&last.path(timeline))
                .and_then(|object| last.decode(timeline, &object))
            {
                Err(error) if error.code() != ErrorCode::Corrupt => Err(error),
                contents => Ok(contents),
            }
        })?;
        let Ok(SegmentContents { incarnation, entries }) = contents else {
            return self.begin_timeline(Some("its last segment is damaged")).map(|()| true);
        };
        let chain = catalog
            .chains()
            .into_iter()
            .rfind(|chain| chain.timeline == timeline && chain.segments.last() == Some(last));
        self.reader = LogReader::after(incarnation, last.last, entries.last());
        self.previous = last.hash;
        *self.stream.progress.lock() = Some(Progress {
            until: chain.map_or(0, |chain| chain.until),
            base: chain.map(|chain| (chain.base.time, chain.base.size(), chain.base.version)),
            chain_bytes: chain.iter().flat_map(|chain| chain.segments).map(|segment| segment.size).sum(),
            ..self.start()
        });
        Some(true)
    }

    /// Starts a timeline at the end of the log, or at its start in a group that is new. `gap` says why the last one has ended.
    fn begin_timeline(&mut self, gap: Option<&str>) -> Option<()> {
        let Follower { archiver, subject, .. } = &*self;
        let group = self.timeline.group;
        let until =
            self.stream.progress.lock().take().map(|progress| progress.until).filter(|until| *until > 0);
        if archiver.group(group).members.is_empty() {
            return None;
        }
        if let Some(reason) = gap {
            let after = until.map(|until| format!(" after {}", format_time(until))).unwrap_or_default();
            (archiver.settings.report)(&format!(
                "{subject}: there is a gap{after}, because {reason}; taking a new base"
            ));
        }
        let send = |action| archiver.persist(subject, || archiver.send(group, action))?;
        let hold = match send(HoldAction::Renew)? {
            hold if hold.is_from_empty && gap.is_none() => hold,
            _ => send(HoldAction::Restart { is_gap: gap.is_some() })?,
        };
        let incarnation =
            archiver.persist(subject, || archiver.settings.client.cluster())?.group(group)?.incarnation;
        self.timeline.number += 1;
        self.reader = LogReader::after(incarnation.max(1), hold.released, None);
        self.previous = 0;
        let mut progress = self.start();
        if hold.is_from_empty {
            let base = Base {
                index: hold.released,
                time: hold.since,
                version: self.archiver.cluster_version(),
                ..Base::default()
            };
            self.archiver.persist(&self.subject, || self.archiver.write_manifest(self.timeline, &base))?;
            progress.base = Some((base.time, 0, base.version));
        }
        *self.stream.progress.lock() = Some(progress);
        Some(())
    }

    fn start(&self) -> Progress {
        Progress {
            timeline: self.timeline,
            incarnation: self.reader.incarnation,
            seen: self.reader.last,
            archived: self.reader.last,
            until: 0,
            base: None,
            chain_bytes: 0,
            has_diverged: false,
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
            let summary = replay::summarize(payload).map_err(|error| self.archiver.fail(error)).ok()?;
            segment.until =
                segment.until.max(summary.time.unwrap_or(0).min(wall_clock_ms() + MAX_CLOCK_LEAD_MS));
            segment.has_handover |= summary.handover.is_some();
        }
        let object = segment.encode(self.timeline, &contents);
        drop(contents);
        self.archiver.persist("the repository", || {
            self.archiver.settings.objects.put(&segment.path(self.timeline), object.clone())
        })?;
        self.previous = segment.hash;
        for progress in self.stream.progress.lock().iter_mut() {
            progress.archived = last;
            progress.until = progress.until.max(segment.until);
            progress.chain_bytes += segment.size;
        }
        self.stream.advanced.notify_all();
        Some(())
    }
}

fn payload_bytes(entries: &[Blob]) -> usize {
    entries.iter().map(|payload| payload.len()).sum()
}
