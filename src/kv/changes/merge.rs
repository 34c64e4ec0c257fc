//! Merges the records of the groups that hold a database into the feed of one watcher.

use super::cursor::{GroupProgress, WatchCursor, hash};
use super::listing::Cut;
use super::log::{FeedRecord, RecordPage};
use super::{Event, EventKind, FeedPosition, ResetReason};
use crate::api::slots::slots_in;
use crate::error::Result;
use crate::kv::model::Head;
use crate::kv::model::migrations::SourceEntry;
use std::collections::BTreeMap;

/// What a [`Merge`] needs from a group to continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// The group's [`Head`], which must be read linearizably. It is needed when the group is new to this watcher.
    Head,
    /// The group's records.
    Changes {
        /// The incarnation that `from` belongs to.
        incarnation: u64,
        /// The next position.
        from: FeedPosition,
    },
}

/// Orders the records of all groups, so that each key's changes are delivered once and in order.
///
/// It buffers nothing. Records that cannot be delivered yet are dropped, and requested again later.
#[derive(Debug, Clone)]
pub struct Merge {
    cursor: WatchCursor,
    /// The groups that have stopped at [`FeedRecord::Acquired`], and the entry that each waits for.
    waiting: BTreeMap<u32, SourceEntry>,
    /// The entries that must be passed before [`EventKind::Synced`] is emitted.
    sync_at: Option<Vec<SourceEntry>>,
    outlives_flushes: bool,
}

impl Merge {
    /// Starts a merge after a confirmed `cut`. If `initial` is true, the feed cannot be resumed from any cursor
    /// issued before [`EventKind::Synced`].
    pub fn start(cluster: &str, cut: &Cut, initial: bool) -> Merge {
        let groups = cut.heads.iter().map(|(group, head)| GroupProgress {
            group: *group,
            incarnation: head.incarnation,
            position: FeedPosition::after_entry(head.index),
            ..GroupProgress::default()
        });
        let cluster = hash(cluster);
        let reset_reason = initial.then_some(ResetReason::Unsynced);
        Merge::at(WatchCursor { cluster, database: cut.database, reset_reason, groups: groups.collect() })
    }

    /// Resumes a merge after the event that `cursor` belongs to.
    ///
    /// # Errors
    ///
    /// `CursorExpired` if the cursor is from another cluster, from an initial listing, or from a reset.
    pub fn resume(cluster: &str, cursor: WatchCursor) -> Result<Merge> {
        if cursor.cluster != hash(cluster) {
            return Err(ResetReason::OtherCluster.into_error());
        }
        match cursor.reset_reason {
            Some(reason) => Err(reason.into_error()),
            None => Ok(Merge::at(cursor)),
        }
    }

    fn at(cursor: WatchCursor) -> Merge {
        Merge { cursor, waiting: BTreeMap::new(), sync_at: None, outlives_flushes: false }
    }

    /// Makes a flush an event instead of a reset.
    pub fn outlive_flushes(&mut self) {
        self.outlives_flushes = true;
    }

    /// Returns the database whose groups are followed, or `None` for all of them.
    pub fn database(&self) -> Option<u8> {
        self.cursor.database
    }

    /// Returns whether changes can be missed while `group` is out of reach. That ends when the database has left it.
    pub fn depends_on(&self, group: u32) -> bool {
        !self.progress(group).is_some_and(GroupProgress::is_exhausted) || self.awaited_index(group).is_some()
    }

    /// Returns why the feed has ended, if it has.
    pub fn ended(&self) -> Option<ResetReason> {
        self.cursor.reset_reason.filter(|reason| *reason != ResetReason::Unsynced)
    }

    /// Returns the groups that can advance, and what is needed from each.
    pub fn needs(&self) -> Vec<(u32, Need)> {
        if self.ended().is_some() {
            return Vec::new();
        }
        // A group that is waiting for a removed group must still be read, so that the end of the feed is detected.
        let is_pending = |entry: &SourceEntry| !self.has_passed(entry) && !self.is_group_removed(entry.group);
        let is_waiting = |progress: &GroupProgress| self.waiting.get(&progress.group).is_some_and(is_pending);
        self.cursor
            .groups
            .iter()
            .filter(|progress| !progress.is_removed && !is_waiting(progress))
            .map(|progress| match progress.incarnation {
                0 => (progress.group, Need::Head),
                incarnation => (progress.group, Need::Changes { incarnation, from: progress.position }),
            })
            .collect()
    }

    /// Returns whether `group` has been removed, and will not be needed again.
    pub fn is_group_removed(&self, group: u32) -> bool {
        self.progress(group).is_some_and(|progress| progress.is_removed)
    }

    /// Returns every group that the cursor names, and whether it has been removed.
    pub fn groups(&self) -> impl Iterator<Item = (u32, bool)> {
        self.cursor.groups.iter().map(|progress| (progress.group, progress.is_removed))
    }

    /// Returns the index of the next entry of `group` that another group or [`EventKind::Synced`] waits for. The
    /// batch that advances past this index must be given to the merge, even if it contains no records.
    pub fn awaited_index(&self, group: u32) -> Option<u64> {
        let entries = self.waiting.values().chain(self.sync_at.iter().flatten());
        entries.filter(|entry| entry.group == group && !self.has_passed(entry)).map(|entry| entry.index).min()
    }

    /// Returns the approximate memory usage in bytes of the cursor in each event, including its text form.
    pub fn cursor_weight(&self) -> usize {
        const TEXT_BYTES_PER_GROUP: usize = 32;
        self.cursor.groups.len() * (size_of::<GroupProgress>() + TEXT_BYTES_PER_GROUP)
    }

    /// Returns an event with the current cursor.
    pub fn event(&self, kind: EventKind) -> Event {
        Event { kind, cursor: self.cursor.clone() }
    }

    /// Handles the reply to a current or earlier [`Need::Changes`].
    pub fn on_batch(&mut self, group: u32, batch: RecordPage, events: &mut Vec<Event>) {
        let is_started = |progress: &&GroupProgress| progress.incarnation != 0 && self.ended().is_none();
        let Some(from) = self.progress(group).filter(is_started).map(|progress| progress.position) else {
            return;
        };
        for (position, record) in batch.records.into_iter().filter(|(position, _)| *position >= from) {
            self.progress_mut(group).position = position;
            match self.process_record(group, record) {
                Ok(Some(kind)) => {
                    self.progress_mut(group).position = position.successor();
                    events.push(self.event(kind));
                }
                Ok(None) => return self.check_synced(events),
                Err(reason) => return self.reset(reason, events),
            }
        }
        let progress = self.progress_mut(group);
        progress.position = progress.position.max(batch.next);
        self.check_synced(events);
    }

    /// Handles the reply to [`Need::Head`].
    pub fn on_head(&mut self, group: u32, head: &Head, events: &mut Vec<Event>) {
        let Some(progress) = self.progress(group).filter(|progress| progress.incarnation == 0) else {
            return;
        };
        let period = head.period_of(self.database());
        if period.migration > progress.first_migration {
            // The group has since released all of its slots and acquired new ones.
            return self.reset(ResetReason::TooOld, events);
        }
        let progress = self.progress_mut(group);
        progress.incarnation = head.incarnation;
        progress.first_migration = period.migration;
        progress.position = FeedPosition { index: period.index, offset: 0 };
    }

    /// Records that `group` has been dissolved, and that none of its former members responds.
    pub fn on_removed(&mut self, group: u32, events: &mut Vec<Event>) {
        match self.progress(group) {
            Some(progress) if progress.is_exhausted() => {
                self.progress_mut(group).is_removed = true;
                self.check_synced(events);
            }
            Some(_) => self.reset(ResetReason::GroupRemoved, events),
            None => {}
        }
    }

    /// Ends the feed.
    pub fn reset(&mut self, reason: ResetReason, events: &mut Vec<Event>) {
        if self.ended().is_none() {
            self.cursor.reset_reason = Some(reason);
            self.sync_at = None;
            events.push(self.event(EventKind::Reset(reason)));
        }
    }

    /// Schedules [`EventKind::Synced`]. `cut` must be taken after the last page of the listing, so that it includes
    /// the changes of all keys that the listing has left out.
    pub fn sync_at(&mut self, cut: &Cut, events: &mut Vec<Event>) {
        let entries = cut.heads.iter().map(|(&group, head)| SourceEntry {
            group,
            incarnation: head.incarnation,
            index: head.index,
        });
        self.sync_at = self.ended().is_none().then(|| entries.collect());
        self.check_synced(events);
    }

    /// Returns the event for `record`, or `None` if it has to wait for another group.
    fn process_record(&mut self, group: u32, record: FeedRecord) -> Result<Option<EventKind>, ResetReason> {
        match record {
            FeedRecord::Change(change) => return Ok(Some(EventKind::Change(change))),
            FeedRecord::Notification(notification) => {
                return Ok(Some(EventKind::Notification { group, notification }));
            }
            FeedRecord::Flushed(databases) if self.outlives_flushes => {
                return Ok(Some(EventKind::Flushed(databases)));
            }
            FeedRecord::Flushed(_) => return Err(ResetReason::Cleared),
            FeedRecord::Reset(reason) => return Err(reason),
            FeedRecord::Acquired { slots, .. } | FeedRecord::Released { slots, .. }
                if !slots.overlaps(&slots_in(self.database())) => {}
            FeedRecord::Acquired { migration, source, .. } => {
                let from = *self.follow(source.group, migration)?;
                if ![0, source.incarnation].contains(&from.incarnation) {
                    return Err(ResetReason::Promoted);
                }
                if !self.has_passed(&source) {
                    self.waiting.insert(group, source);
                    return if from.is_removed { Err(ResetReason::GroupRemoved) } else { Ok(None) };
                }
                let progress = self.progress_mut(group);
                progress.acquired = migration;
                progress.is_empty = false;
            }
            FeedRecord::Released { migration, to, kept, .. } => {
                let target = self.follow(to, migration)?;
                target.promised = target.promised.max(migration);
                if target.is_removed && !target.is_exhausted() {
                    return Err(ResetReason::GroupRemoved);
                }
                self.progress_mut(group).is_empty = !kept.overlaps(&slots_in(self.database()));
            }
        }
        // Emit a new cursor, because earlier ones depend on the source group, which may soon be removed.
        Ok(Some(EventKind::Progress))
    }

    /// Ensures that the changes of `group` are delivered, starting no later than `migration`.
    fn follow(&mut self, group: u32, migration: u64) -> Result<&mut GroupProgress, ResetReason> {
        let is_new = self.progress(group).is_none();
        let progress = self.progress_mut(group);
        if is_new || progress.incarnation == 0 && migration < progress.first_migration {
            progress.first_migration = migration;
        }
        if migration < progress.first_migration { Err(ResetReason::TooOld) } else { Ok(progress) }
    }

    /// Returns whether the progress of `entry.group` has advanced past `entry.index`.
    fn has_passed(&self, entry: &SourceEntry) -> bool {
        self.progress(entry.group)
            .is_some_and(|progress| progress.incarnation != 0 && progress.position.index > entry.index)
    }

    fn check_synced(&mut self, events: &mut Vec<Event>) {
        let is_reached = |entry: &SourceEntry| {
            self.progress(entry.group).is_some_and(|progress| progress.incarnation == entry.incarnation)
                && (self.has_passed(entry) || self.is_group_removed(entry.group))
        };
        if self.sync_at.as_ref().is_some_and(|entries| entries.iter().all(is_reached)) {
            self.cursor.reset_reason = None;
            self.sync_at = None;
            events.push(self.event(EventKind::Synced));
        }
    }

    fn progress(&self, group: u32) -> Option<&GroupProgress> {
        let groups = &self.cursor.groups;
        groups.get(groups.binary_search_by_key(&group, |progress| progress.group).ok()?)
    }

    /// Returns the progress of `group`, creating it if necessary.
    fn progress_mut(&mut self, group: u32) -> &mut GroupProgress {
        let groups = &mut self.cursor.groups;
        let at = groups.binary_search_by_key(&group, |progress| progress.group).unwrap_or_else(|at| {
            groups.insert(at, GroupProgress { group, ..GroupProgress::default() });
            at
        });
        &mut groups[at]
    }
}
