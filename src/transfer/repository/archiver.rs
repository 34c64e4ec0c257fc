//! Archives a cluster until it is stopped.
//!
//! Each group has two threads. One reads its log and writes segments. The other renews the [hold](crate::kv::ArchiveHold)
//! with what has been written, so a slow repository does not cost the lease. One more thread takes bases, inspects the
//! repository and deletes expired chains, and another records the settings of the databases.
//! Nothing is spooled: what cannot be written waits in the replicas' logs.

use super::catalog::{Catalog, MAX_CLOCK_STEP_MS, read_owner};
use super::format::{
    self, Base, FORMAT, MANIFEST_NAME, MARKER_PATH, Marker, Part, Segment, SegmentContents, TimelineId,
};
use super::log_reader::{self, LogReader, ROLLED_BACK, Read};
use super::objects::Objects;
use super::settings::Recorder;
use super::share::Share;
use crate::api::{BackupView, GroupView, SlotSet};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::codec::Blob;
use crate::encoding::text::{format_bytes, format_seconds, format_time, pluralize};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::ArchiveHold;
use crate::kv::dump::replay::{self, ArchiveRequest};
use crate::kv::types::archive::{HoldAction, HoldCommand, HoldReply, LEASE_MS};
use bytes::Bytes;
use indicatif::ProgressBar;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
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
/// Inspections take at most a hundredth of the time, within these intervals.
const MIN_INSPECTION_INTERVAL: Duration = Duration::from_secs(15);
const MAX_INSPECTION_INTERVAL: Duration = Duration::from_secs(3600);
/// How often a problem is reported while it lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The subject of problems with the [`Recorder`].
const SETTINGS: &str = "the settings of the databases";

/// The settings of an archiver.
#[derive(Clone, Copy)]
pub struct Settings<'a> {
    pub client: &'a Client,
    pub objects: &'a Objects,
    /// How far back moments stay restorable.
    pub keep: Duration,
    /// Whether to take bases even of the groups whose chains can be continued.
    pub takes_new_bases: bool,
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
    /// The time of the last segment that has one.
    until: u64,
    /// The time, the size and the cluster version of the last base, and the size of the segments after it.
    base: Option<(u64, u64, u32)>,
    chain_bytes: u64,
    /// Why the timeline must end.
    fault: Option<&'static str>,
}

/// What the threads of one group share.
#[derive(Default)]
struct Stream {
    progress: Mutex<Option<Progress>>,
    advanced: Condvar,
    has_ended: AtomicBool,
    /// How many bytes of the last base were written or about to be, if it found no room.
    rejected_base_bytes: AtomicU64,
}

impl Stream {
    /// Makes the follower begin another timeline, unless it has left this one already.
    fn break_off(&self, timeline: TimelineId, reason: &'static str) {
        if let Some(progress) = self.progress.lock().as_mut().filter(|progress| progress.timeline == timeline)
        {
            progress.fault = Some(reason);
        }
    }
}

struct Archiver<'a> {
    settings: Settings<'a>,
    id: u64,
    cluster: String,
    /// The groups whose lease it has had. That of another may still belong to a predecessor.
    leased: Mutex<BTreeSet<u32>>,
    /// Whether a follower has counted a gap that no inspection has seen yet.
    has_counted_gap: AtomicBool,
    streams: Mutex<BTreeMap<u32, Arc<Stream>>>,
    failure: Mutex<Option<Error>>,
    /// When the problems with each subject were last reported.
    reported: Mutex<BTreeMap<String, Instant>>,
    share: Share,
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
    let view = client.cluster()?;
    let first =
        view.slots.owner(0).ok_or_else(|| Error::new(ErrorCode::NoWorkers, "the cluster has no workers"))?;
    let archiver = Archiver {
        settings,
        id,
        cluster: view.cluster.clone(),
        leased: Mutex::new([first].into()),
        has_counted_gap: AtomicBool::new(false),
        streams: Mutex::default(),
        failure: Mutex::default(),
        reported: Mutex::default(),
        share: Share::default(),
    };
    // Nothing is written by a second archiver, and nothing is held for one that cannot write.
    archiver.claim(|| take_lease(client, first, HoldCommand { archiver: id, action: HoldAction::Pause }))?;
    take_lease(client, first, HoldCommand { archiver: id, action: HoldAction::Renew })?;
    let catalog = Catalog::read(objects)?;
    catalog.problems.iter().for_each(|problem| (settings.report)(&format!("warning: {problem}")));
    (settings.report)(&format!(
        "archiving cluster {} to {}{}, and keeping {}",
        view.cluster,
        if catalog.timelines.is_empty() { "the new repository " } else { "" },
        objects.name,
        format_seconds(settings.keep.as_secs())
    ));
    archiver.run(&catalog);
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
    /// Fails if the repository is another cluster's. Marks it if it is nobody's, after `before_writing` has succeeded.
    fn claim(&self, before_writing: impl FnOnce() -> Result<()>) -> Result<()> {
        let objects = self.settings.objects;
        let foreign = |owner: &str| {
            let detail = format!("{} is the repository of {owner}, not of {}", objects.name, self.cluster);
            Err(Error::new(ErrorCode::Conflict, detail)
                .hint("give each cluster a directory or a prefix of its own"))
        };
        match read_owner(objects) {
            Ok(owner) if owner == self.cluster => return Ok(()),
            Ok(owner) => return foreign(&format!("cluster {owner}")),
            Err(error) if error.code() == ErrorCode::Corrupt => {}
            Err(error) => return Err(error),
        }
        let own = format::cluster_tag(&self.cluster);
        let mut is_foreign = false;
        objects.list(|path, _| {
            is_foreign |= TimelineId::parse(path).is_some_and(|(id, ..)| id.cluster != own)
        })?;
        if is_foreign {
            return foreign("another cluster");
        }
        before_writing()?;
        objects.put(
            MARKER_PATH,
            format::seal(MARKER_PATH, &Marker { format: FORMAT, cluster: self.cluster.clone() }),
        )
    }

    fn record_settings(&self, recorder: &mut Recorder) -> Result<()> {
        let Settings { client, objects, .. } = self.settings;
        recorder.update(objects, client.cached_view().version(), || client.save_databases())
    }

    /// Records the settings again if the repository has lost them.
    fn repair_settings(&self, recorder: &mut Recorder) -> Result<()> {
        recorder.verify(self.settings.objects)?;
        self.record_settings(recorder)
    }

    fn run(&self, catalog: &Catalog) {
        // No moment may become restorable before its settings are.
        let recorder = Mutex::new(Recorder::new(&self.cluster, &catalog.records));
        self.persist(SETTINGS, || self.repair_settings(&mut recorder.lock()));
        std::thread::scope(|scope| {
            scope.spawn(|| self.maintain(catalog, &recorder));
            scope.spawn(|| {
                while !self.is_stopping() {
                    self.pause(POLL_INTERVAL);
                    if let Err(error) = self.record_settings(&mut recorder.lock()) {
                        self.handle(SETTINGS, error);
                    }
                }
            });
            while !self.is_stopping() {
                match self.settings.client.cluster() {
                    Ok(view) if view.cluster != self.cluster => self.fail(Error::new(
                        ErrorCode::Conflict,
                        "another cluster has taken the place of this one",
                    )),
                    Ok(view) => {
                        self.share.refresh(self.settings.objects, self.settings.client);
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
                                let reading = Arc::clone(&stream);
                                let renewing = Arc::clone(&stream);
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

    /// Writes rows or log entries to the repository, if it has room.
    fn put(&self, path: &str, object: &Bytes) -> Result<()> {
        self.share.check_room(self.settings.objects, self.settings.keep, object.len() as u64)?;
        self.settings.objects.put(path, object.clone())?;
        self.share.add(object.len() as u64);
        Ok(())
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
        match send(self.settings.client, group, HoldCommand { archiver: self.id, action }) {
            Err(error) if error.code() == ErrorCode::Conflict && !self.leased.lock().contains(&group) => {
                Err(Error::new(ErrorCode::Locked, "the lease of the previous archiver has not expired yet"))
            }
            reply => reply.inspect(|_| self.leased.lock().extend([group])),
        }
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
            match self.send(group, action) {
                Ok(Some(_)) => {}
                Ok(None) => {
                    progress.iter().for_each(|progress| stream.break_off(progress.timeline, ROLLED_BACK))
                }
                Err(error) => self.handle(&format!("group {group}"), error),
            }
            stream.advanced.wait_for(&mut stream.progress.lock(), RENEWAL_INTERVAL);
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
        stream.has_ended.store(true, Ordering::Relaxed);
        stream.advanced.notify_all();
    }

    /// Takes the bases that are due, and inspects the repository from time to time.
    fn maintain(&self, initial: &Catalog, recorder: &Mutex<Recorder>) {
        let keep = self.settings.keep;
        let mut inspect_at = Instant::now();
        let mut last_period = initial.periods(&SlotSet::all()).last().map_or(0, |period| *period.start());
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
                    let is_set_back = (1..time.saturating_sub(MAX_CLOCK_STEP_MS)).contains(&progress.until);
                    is_set_back
                        || version < self.cluster_version()
                        || Duration::from_millis(progress.until.saturating_sub(time)) > keep.min(MAX_BASE_AGE)
                        || progress.chain_bytes > MIN_CHAIN_BYTES.max(2 * size)
                });
                if is_due && let Err(error) = self.take_base(stream, progress) {
                    self.handle(&format!("the base of group {}", progress.timeline.group), error);
                }
            }
            if open().count() == streams.len() && !streams.is_empty() && Instant::now() >= inspect_at {
                let started = Instant::now();
                if let Err(error) = self.inspect(open().collect(), &mut last_period) {
                    self.handle("the repository", error);
                }
                if let Err(error) = self.repair_settings(&mut recorder.lock()) {
                    self.handle(SETTINGS, error);
                }
                let interval =
                    (100 * started.elapsed()).clamp(MIN_INSPECTION_INTERVAL, MAX_INSPECTION_INTERVAL);
                inspect_at = Instant::now() + interval.min(keep / 4);
            }
            self.pause(POLL_INTERVAL);
        }
    }

    /// Checks that the repository has what was written to it, reports a gap before a period that starts after `last_period`,
    /// and deletes what has expired.
    fn inspect(&self, written: Vec<(&Arc<Stream>, Progress)>, last_period: &mut u64) -> Result<()> {
        self.claim(|| Ok(()))?;
        let catalog = Catalog::read(self.settings.objects)?;
        let chains = catalog.chains();
        for (stream, Progress { timeline, archived, until, base, .. }) in written {
            let is_whole = chains.iter().any(|chain| chain.timeline == timeline && chain.last() >= archived);
            if base.is_some() && until > 0 && !is_whole {
                stream.break_off(timeline, "objects are missing from the repository");
            }
        }
        if let [.., before, last] = &catalog.periods(&SlotSet::all())[..]
            && std::mem::replace(last_period, *last.start()) < *last.start()
        {
            let [from, to] = [before.end(), last.start()].map(|time| format_time(*time));
            (self.settings.report)(&format!("the moments between {from} and {to} cannot be restored"));
            // No follower notices if, for example, a group was drained before its last entries were archived.
            if !self.has_counted_gap.swap(false, Ordering::Relaxed)
                && let Some(group) = self.settings.client.cached_view().slots.owner(0)
            {
                self.send(group, HoldAction::CountGap)?;
            }
        }
        self.expire(&catalog)
    }

    fn expire(&self, catalog: &Catalog) -> Result<()> {
        let streams = self.streams.lock();
        let has_ended =
            |group| streams.get(&group).is_some_and(|stream| stream.has_ended.load(Ordering::Relaxed));
        let last: BTreeMap<u32, TimelineId> = catalog.timelines.keys().map(|id| (id.group, *id)).collect();
        let open: Vec<TimelineId> = last.into_values().filter(|id| !has_ended(id.group)).collect();
        drop(streams);
        // Every timeline ends when the archiver does.
        if self.is_stopping() {
            return Ok(());
        }
        let expired = catalog.expired(wall_clock_ms(), self.settings.keep.as_millis() as u64, &open);
        if !expired[0].is_empty() {
            (self.settings.report)(&format!(
                "deleting {}",
                pluralize(expired[0].len() as u64, "expired chain")
            ));
        }
        expired.into_iter().try_for_each(|paths| self.settings.objects.delete(paths))
    }

    fn take_base(&self, stream: &Stream, Progress { timeline, incarnation, .. }: Progress) -> Result<()> {
        let Settings { client, objects, .. } = self.settings;
        self.share.check_room(
            self.settings.objects,
            self.settings.keep,
            stream.rejected_base_bytes.load(Ordering::Relaxed),
        )?;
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
        let had_no_room = copied.as_ref().is_err_and(|error| error.code() == ErrorCode::DiskFull);
        stream.rejected_base_bytes.store(if had_no_room { base.size() } else { 0 }, Ordering::Relaxed);
        // Once a later entry has been archived, the base is known to be from the history of this timeline.
        let is_confirmed = || match *stream.progress.lock() {
            Some(progress) if progress.timeline == timeline && snapshot.incarnation == incarnation => {
                let is_followed = progress.archived > base.index;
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
        let Settings { client, progress, .. } = self.settings;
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
            parts.push(part);
            let may_pass = |error: &Error| error.code() != ErrorCode::DiskFull && !self.is_stopping();
            patience().retry(may_pass, || self.put(&path, &object))?;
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
            let fault = self.stream.progress.lock().and_then(|progress| progress.fault);
            let read =
                fault.map_or_else(|| self.reader.read(self.archiver.settings.client, &group), Read::Broken);
            let bytes = match read {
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
        let chain = if self.archiver.settings.takes_new_bases {
            None
        } else {
            catalog
                .chains()
                .into_iter()
                .rfind(|chain| chain.timeline == timeline && chain.segments.last() == Some(last))
        };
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
        let send = |action| archiver.persist(subject, || archiver.send(group, action))?;
        if let Some(reason) = gap {
            let after = until.map(|until| format!(" after {}", format_time(until))).unwrap_or_default();
            (archiver.settings.report)(&format!(
                "{subject}: there is a gap{after}, because {reason}; taking a new base"
            ));
            send(HoldAction::CountGap)?;
            archiver.has_counted_gap.store(true, Ordering::Relaxed);
        }
        let hold = match send(HoldAction::Renew)? {
            hold if hold.is_from_empty && gap.is_none() => hold,
            _ => send(HoldAction::Restart)?,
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
            fault: None,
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
