//! Archives a cluster until it is stopped.
//!
//! Each group has two threads. One reads its log and starts uploads. The other renews the
//! [hold](crate::kv::ArchiveHold) with what has been written, so a slow repository does not cost the lease.
//! One more thread takes bases, inspects the repository and deletes expired chains, and another records the
//! settings of the databases. Nothing is spooled: what cannot be written waits in the replicas' logs.

mod base;
mod batch;
mod follower;
mod hold;
mod inspect;
mod session;
mod start;
mod timeline;
mod uploads;

pub use hold::{flush, repository_of, session_of};
pub use start::{archive, end, hand_over};

use super::branches::ArchiverSession;
use super::catalog::Catalog;
use super::format::{Cause, TimelineId};
use super::objects::Objects;
use super::settings::Recorder;
use super::share::Share;
use crate::api::{ClusterView, GroupView};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::encoding::text::format_time;
use crate::error::{Error, ErrorCode, Result};
use bytes::Bytes;
use indicatif::ProgressBar;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How often the log is read, unless there is a backlog.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
// Otherwise another archiver could take over between two renewals.
const _: () = assert!(crate::kv::types::archive::LEASE_MS as u128 > RENEWAL_INTERVAL.as_millis());
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often an idle group writes a segment to a bucket, which makes 1,440 requests a day.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
// Otherwise the archiver of an idle group would be taken for stopped.
const _: () = assert!(super::retention::MAX_SILENCE_MS as u128 > IDLE_INTERVAL.as_millis());
/// How often a problem is reported while it lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The subject of problems with the [`Recorder`].
const SETTINGS: &str = "the settings of the databases";

/// The settings of an archiver.
#[derive(Clone, Copy)]
pub struct Settings<'a> {
    pub client: &'a Client,
    /// Connects to whichever cluster is at the addresses of `client` now.
    pub reconnect: &'a (dyn Fn() -> Result<Client> + Sync),
    pub objects: &'a Objects,
    /// How far back moments stay restorable, unless that is to stay as the repository records it.
    pub keep: Option<Duration>,
    /// Fails unless the operator agrees. It is given what needs consent, and the question.
    pub confirm: &'a (dyn Fn(&str, &str) -> Result<()> + Sync),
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
    /// A later time up to which the data has not changed, or 0.
    unchanged_until: u64,
    /// The time of the last segment that may have changed the data.
    changed_at: u64,
    base: Option<LastBase>,
    /// The size of the segments after the last base.
    chain_bytes: u64,
    /// Why the timeline must end.
    fault: Option<Cause>,
}

/// What decides when a group needs its next base.
#[derive(Debug, Clone, Copy)]
struct LastBase {
    time: u64,
    size: u64,
    /// The cluster version that it was written with.
    version: u32,
}

impl LastBase {
    fn of(base: &super::format::Base) -> LastBase {
        LastBase { time: base.time, size: base.size(), version: base.version }
    }
}

/// What the threads of one group share.
#[derive(Default)]
struct Stream {
    progress: Mutex<Option<Progress>>,
    advanced: Condvar,
    has_ended: AtomicBool,
    /// Whether it has ended with the whole log in the repository.
    is_complete: AtomicBool,
    /// Asks for a segment, even if the group is idle.
    is_awaited: AtomicBool,
    /// How many bytes of the last base were written or about to be, if it found no room.
    rejected_base_bytes: AtomicU64,
}

impl Stream {
    /// Makes the follower begin another timeline, unless it has left this one already.
    fn break_off(&self, timeline: TimelineId, reason: Cause) {
        if let Some(progress) = self.progress.lock().as_mut().filter(|progress| progress.timeline == timeline)
        {
            progress.fault = Some(reason);
        }
    }
}

struct Archiver<'a> {
    settings: Settings<'a>,
    id: u64,
    session: ArchiverSession,
    /// The sessions before it, so that their records can be repaired.
    ancestors: Vec<ArchiverSession>,
    /// The groups whose lease it has had. That of another may still belong to a predecessor.
    leased: Mutex<BTreeSet<u32>>,
    /// Whether a follower has counted a gap that no inspection has seen yet.
    has_counted_gap: AtomicBool,
    streams: Mutex<BTreeMap<u32, Arc<Stream>>>,
    failure: Mutex<Option<Error>>,
    /// The subjects whose last attempt has failed, with its error.
    problems: Mutex<BTreeMap<String, String>>,
    /// When the problems with each subject were last reported.
    reported: Mutex<BTreeMap<String, Instant>>,
    /// The size of the objects that are being uploaded.
    upload_bytes: AtomicU64,
    /// Whether data has been written since the last successful inspection.
    needs_inspection: AtomicBool,
    share: Share,
    /// Whether to give up the entries that wait in the groups' logs, and begin new timelines.
    skips_backlog: bool,
}

/// Returns the longest time between two segments of a group.
pub(super) fn idle_interval(objects: &Objects) -> Duration {
    if objects.is_remote() { IDLE_INTERVAL } else { batch::SEGMENT_INTERVAL }
}

impl Archiver<'_> {
    fn keep(&self) -> Duration {
        Duration::from_millis(self.session.keep_ms)
    }

    /// Fetches the current view, which must be of the same cluster.
    fn view(&self) -> Result<ClusterView> {
        let view = self.settings.client.cluster()?;
        let is_failing = !self.problems.lock().is_empty() && !self.is_stopping();
        if view.cluster != self.session.cluster || is_failing && self.has_successor() {
            return Err(Error::new(ErrorCode::Conflict, "another cluster has taken the place of this one")
                .hint("start the archiver again to continue with it"));
        }
        Ok(view)
    }

    /// Returns whether a cluster that was restored from this branch has opened at the same addresses. To the
    /// archiver's own client, its nodes only seem to be down.
    fn has_successor(&self) -> bool {
        let Ok(client) = (self.settings.reconnect)() else { return false };
        let view = client.cached_view();
        // The restore may run in the archiver's container, which must not end before it.
        if view.cluster == self.session.cluster || view.awaits_restore {
            return false;
        }
        let Ok(Some(source)) = session_of(&client) else { return false };
        self.ancestors.iter().chain([&self.session]).any(|session| session.id == source)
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
        let recorder = Mutex::new(Recorder::new(self.session.id, &catalog.records));
        self.persist(SETTINGS, || self.repair_settings(&mut recorder.lock()));
        std::thread::scope(|scope| {
            scope.spawn(|| self.maintain(catalog, &recorder));
            scope.spawn(|| {
                while !self.is_stopping() {
                    self.pause(POLL_INTERVAL);
                    self.observe(SETTINGS, self.record_settings(&mut recorder.lock()));
                }
            });
            // A last round finds the groups that have just appeared.
            let mut is_last_round = false;
            while !is_last_round && self.failure.lock().is_none() {
                is_last_round = self.is_stopping();
                if let Some(view) = self.observe("the cluster", self.view()) {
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
                self.pause(RETRY_DELAY);
            }
        });
    }

    /// Fails unless the repository can restore every write that was acknowledged before the archiver was told to stop.
    fn outcome(&self) -> Result<()> {
        if let Some(error) = self.failure.lock().take() {
            return Err(error);
        }
        for (group, stream) in self.streams.lock().iter() {
            let progress = *stream.progress.lock();
            let is_complete = stream.is_complete.load(Ordering::Relaxed);
            let state = match progress {
                None if self.group(*group).members.is_empty() => continue,
                Some(Progress { base: Some(_), .. }) if is_complete => continue,
                Some(Progress { base: Some(base), until, unchanged_until, .. }) => {
                    format!(
                        "may have unarchived writes after {}",
                        format_time(base.time.max(until).max(unchanged_until))
                    )
                }
                _ => "has no complete base".to_owned(),
            };
            let mut detail = format!("the archiver has stopped, but group {group} {state}");
            detail.extend(self.problem().map(|problem| format!(" ({problem})")));
            return Err(Error::new(ErrorCode::Interrupted, detail).hint("start it again, and it continues"));
        }
        Ok(())
    }

    /// Writes rows or log entries to the repository, if it has room.
    fn put(&self, path: &str, object: &Bytes) -> Result<()> {
        self.share.check_room(self.settings.objects, self.keep(), object.len() as u64)?;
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

    /// Records how an attempt has ended. An error shows in the status until `subject` succeeds, and is
    /// printed from time to time. It stops the archiver if waiting cannot help.
    fn observe<T>(&self, subject: &str, result: Result<T>) -> Option<T> {
        match &result {
            Ok(_) => self.resolve(subject),
            Err(error) => self.record_problem(subject, error),
        }
        result.ok()
    }

    fn resolve(&self, subject: &str) {
        self.problems.lock().remove(subject);
    }

    fn record_problem(&self, subject: &str, error: &Error) {
        self.problems.lock().insert(subject.to_owned(), error.to_string());
        if matches!(
            error.code(),
            ErrorCode::Conflict
                | ErrorCode::Unauthorized
                | ErrorCode::Forbidden
                | ErrorCode::IncompatibleDataDir
        ) {
            return self.fail(error.clone());
        }
        let mut reported = self.reported.lock();
        if !self.is_stopping() && reported.get(subject).is_none_or(|at| at.elapsed() > REPORT_INTERVAL) {
            reported.insert(subject.to_owned(), Instant::now());
            (self.settings.report)(&format!("{subject}: {error}; retrying"));
        }
    }

    /// Describes one of the things that are failing.
    fn problem(&self) -> Option<String> {
        let problems = self.problems.lock();
        let first = problems.first_key_value().map(|(subject, error)| format!("{subject}: {error}"));
        self.settings.objects.trouble().or(first)
    }

    /// Repeats `attempt` until it succeeds. Returns `None` if the archiver stops first.
    fn persist<T>(&self, subject: &str, mut attempt: impl FnMut() -> Result<T>) -> Option<T> {
        loop {
            if let Some(value) = self.observe(subject, attempt()) {
                return Some(value);
            }
            self.pause(RETRY_DELAY);
            if self.is_stopping() {
                return None;
            }
        }
    }

    fn cluster_version(&self) -> u32 {
        self.settings.client.cached_view().cluster_version
    }

    fn group(&self, group: u32) -> GroupView {
        self.settings.client.cached_view().group(group).cloned().unwrap_or_default()
    }
}
