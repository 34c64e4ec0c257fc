//! Decides where the follower of a group starts.

use super::follower::Follower;
use super::{LastBase, POLL_INTERVAL, Progress};
use crate::backoff::Backoff;
use crate::clock::wall_clock_ms;
use crate::encoding::text::format_time;
use crate::error::ErrorCode;
use crate::kv::types::archive::HoldAction;
use crate::transfer::repository::catalog::Catalog;
use crate::transfer::repository::format::{Base, Cause, SegmentContents};
use crate::transfer::repository::log_reader::LogReader;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the other nodes may take to learn that a group has a new incarnation.
const VIEW_DELAY: Duration = Duration::from_secs(10);

impl Follower<'_> {
    /// Continues the last timeline of the group, and returns whether there is one that can be continued.
    pub(super) fn resume(&mut self, catalog: &Catalog) -> Option<bool> {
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
            return self.begin_timeline(Cause::Damage).map(|()| true);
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
            base: chain.map(|chain| LastBase::of(chain.base)),
            chain_bytes: chain.iter().flat_map(|chain| chain.segments).map(|segment| segment.size).sum(),
            fault: self.archiver.skips_backlog.then_some(Cause::Gap),
            ..self.start()
        });
        Some(true)
    }

    /// Starts a timeline at the end of the log, or at its start in a group that is new.
    pub(super) fn begin_timeline(&mut self, mut cause: Cause) -> Option<()> {
        let Follower { archiver, subject, .. } = &*self;
        let group = self.timeline.group;
        let until =
            self.stream.progress.lock().take().map(|progress| progress.until).filter(|until| *until > 0);
        if archiver.group(group).members.is_empty() {
            return None;
        }
        let send = |action: HoldAction| archiver.persist(subject, || archiver.send(group, action.clone()))?;
        let mut hold = send(HoldAction::Renew)?;

        // A new incarnation may first show as a shorter log, or as a gap.
        let mut view = archiver.persist(subject, || archiver.view())?;
        let mut backoff = Backoff::up_to(POLL_INTERVAL).within(VIEW_DELAY);
        while self.reader.is_view_behind(archiver.settings.client, view.group(group)?) && backoff.sleep() {
            view = archiver.persist(subject, || archiver.view())?;
        }
        let current = view.group(group)?;
        if (1..current.incarnation).contains(&self.reader.incarnation) {
            cause = if current.promoted.is_none() {
                Cause::Reset
            } else if self.reader.has_survived(archiver.settings.client, current) {
                Cause::Recovery
            } else {
                Cause::Promotion
            };
        }
        // A restart lets the group drop the last archived entry, so it must follow `has_survived`, which compares
        // that entry with the group's log.
        if !hold.is_from_empty || cause != Cause::Start {
            hold = send(HoldAction::Restart)?;
        }
        if cause != Cause::Start {
            let after = until.map(|until| format!(" after {}", format_time(until))).unwrap_or_default();
            (archiver.settings.report)(&format!(
                "{subject}: there is a gap{after}, because {cause}; taking a new base"
            ));
            send(HoldAction::CountGap)?;
            archiver.has_counted_gap.store(true, Ordering::Relaxed);
        }

        // A cause reaches the repository with the first segment of its timeline. If the timeline that ends here
        // has written none, the new one inherits its loss, or a restore would not know that writes are missing.
        let is_unrecorded =
            self.previous == 0 && self.timeline.cause.loses_writes() && self.reader.incarnation > 0;
        if cause.loses_writes() || !is_unrecorded {
            self.timeline.cause = cause;
        }
        self.timeline.number += 1;
        self.reader = LogReader::after(current.incarnation.max(1), hold.released, None);
        self.previous = 0;
        let mut progress = self.start();
        if hold.is_from_empty {
            let base = Base {
                index: hold.released,
                time: hold.since,
                version: self.archiver.cluster_version(),
                session: self.archiver.session.id,
                ..Base::default()
            };
            self.archiver.persist(&self.subject, || self.archiver.write_manifest(self.timeline, &base))?;
            self.archiver.report_base(self.timeline, &base);
            progress.base = Some(LastBase::of(&base));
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
            unchanged_until: 0,
            changed_at: wall_clock_ms(),
            base: None,
            chain_bytes: 0,
            fault: None,
        }
    }
}
