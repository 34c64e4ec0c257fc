//! What an undo needs from a repository: each key that a window has changed, its states before and after, and
//! what has happened to it since.
//!
//! The entries of the window name the keys. For a whole period, they are then replayed in the group that had
//! a key at the start, and in the one that had it at the end. At most two groups are open at a time. For
//! deletions, each group is replayed up to each of them.

use super::catalog::{Catalog, Cut, LATEST};
use super::log_reader::{FULL_PAGE_BYTES, LogReader, Read};
use super::playback::Playback;
use super::route::scratch_error;
use super::window::{NeededKeys, Reader, Selection, Stretch, check_order, is_same_log};
use crate::api::slots::{SlotTable, database_slots, slot};
use crate::api::{ClusterView, Item, KeyType, SlotSet, find_database};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::codec::Blob;
use crate::encoding::text::format_time;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Snapshot;
use crate::kv::history::events::{Effect, Event, EventReader};
use crate::kv::history::marks::{Deletion, Doubt, DoubtCause, Marks, Since, Withdrawn};
use crate::kv::history::state::{Found, find, for_each_key};
use crate::kv::types::undo::Guard;
use crate::kv::{Flush, ReadUpTo, UndoTag, parse_double};
use crate::system::random_u64;
use crate::version::WITHDRAWALS;
use indicatif::{ProgressBar, ProgressStyle};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::time::Duration;

/// An ID consists of a time, a database and 12 further bits. An undo has an archived moment before its first
/// write, and random bits. A flush has the time of its entry, and the end of its version.
const ID_TIME_SHIFT: u32 = 20;
const ID_DATABASE_SHIFT: u32 = 12;
/// How long a group may be unavailable while its log is followed, and how often it is asked meanwhile.
const LIVE_TIMEOUT: Duration = Duration::from_secs(60);
const LIVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The writes to look at.
#[derive(Debug, Clone, Copy)]
pub enum Window {
    /// Those with `from <= time < to`, in Unix milliseconds.
    Period { from: u64, to: u64 },
    /// The deletions and flushes among those.
    Deletions { from: u64, to: u64 },
    /// The flush with this ID.
    Flush(u64),
    /// Those of the undo with this ID.
    Run(u64),
}

impl Window {
    /// Returns when it begins, in Unix milliseconds.
    pub fn start(self) -> u64 {
        match self {
            Window::Period { from, .. } | Window::Deletions { from, .. } => from,
            Window::Flush(id) | Window::Run(id) => id >> ID_TIME_SHIFT,
        }
    }

    /// Returns the tag of the undo `id` that reverts this window.
    fn tag(self, id: u64) -> UndoTag {
        let is_of_deletions = match self {
            Window::Deletions { .. } | Window::Flush(_) => true,
            Window::Period { .. } | Window::Run(_) => false,
        };
        UndoTag { id, since: self.start(), is_of_deletions }
    }
}

pub(super) fn make_id(time: u64, database: u8, rest: u64) -> u64 {
    (time << ID_TIME_SHIFT) | (u64::from(database) << ID_DATABASE_SHIFT) | (rest % (1 << ID_DATABASE_SHIFT))
}

/// Returns the database of the undo or the flush with this ID.
pub fn database_of_id(id: u64) -> u8 {
    (id >> ID_DATABASE_SHIFT) as u8
}

/// What has happened in a window that no undo reverts.
#[derive(Debug, Clone, Copy, Default)]
pub struct Omissions {
    pub evictions: u64,
    pub has_library_changes: bool,
}

/// A key that a client has written. It may be equal in both snapshots, or absent from both.
pub struct Changed<'a> {
    /// In its stored form.
    pub key: &'a [u8],
    pub before: &'a Snapshot,
    pub after: &'a Snapshot,
    /// The names of the elements, if an undo has written single ones.
    pub elements: Option<&'a [Blob]>,
}

/// Receives what a window has done.
pub trait Visitor {
    fn add_change(&mut self, changed: Changed<'_>) -> Result<()>;
    /// Receives a key as it was before it was deleted or flushed. If the window consists of deletions, `time` says
    /// when, in Unix milliseconds.
    fn add_removal(&mut self, key: Found<'_>, time: Option<u64>) -> Result<()>;
    /// Receives a key whose deletion is not reverted, but reported.
    fn add_doubt(&mut self, key: &[u8], doubt: Doubt) -> Result<()>;
}

/// Visits each selected key once, or once for each transaction of a run that has written it.
///
/// # Errors
///
/// [`ErrorCode::Conflict`] if the window is not archived without a gap, or belongs to another cluster or to a
/// database that has been dropped. [`ErrorCode::NotFound`] for an unknown ID, and [`ErrorCode::Corrupt`] if
/// an object is damaged.
pub fn for_each_change<'a>(
    reader: Reader<'a>,
    selection: &Selection,
    window: Window,
    visit: &mut dyn Visitor,
) -> Result<Later<'a>> {
    let slots = database_slots(selection.database);
    let start = window.start();
    let (catalog, period) = match window {
        Window::Flush(_) => (reader.catalog(Some(start + 1), &slots)?, start..start + 1),
        Window::Period { from, to } | Window::Deletions { from, to } => {
            check_order(&(from..to))?;
            (reader.catalog(Some(to), &slots)?, from..to)
        }
        Window::Run(_) => {
            let catalog = reader.catalog(Some(wall_clock_ms()), &slots)?;
            let period = start..archived_until(&catalog, &slots);
            (catalog, period)
        }
    };
    let view = reader.client.map(Client::cached_view);
    if let Some(view) = &view {
        check_cluster(reader, &catalog, view)?;
    }
    if matches!(window, Window::Run(_) | Window::Flush(_))
        && !catalog.periods(&slots).iter().any(|known| known.contains(&period.start))
    {
        return Err(unknown_id(reader, window));
    }
    reader.check(&catalog, &period, &slots)?;

    let saved = catalog.read_settings(reader.objects, period.start)?;
    if let Some(view) = &view
        && let name = view.database_label(selection.database)
        && find_database(&saved.settings, &name).is_ok_and(|earlier| earlier != selection.database)
    {
        (reader.report)(&format!(
            "warning: another database was named {name} then; to get its keys back, run \
             `catstore restore --at {} --db {name} --into-db {name}`",
            format_time(period.start)
        ));
    }
    let mut later = Later {
        reader,
        selection: selection.clone(),
        window,
        omissions: Omissions::default(),
        own_run: None,
        generation: saved.generations.get(&selection.database).copied().unwrap_or(0),
        marks: Marks::new(reader.scratch, window.tag(0)).map_err(scratch_error)?,
        archived_until: period.end,
        owners: BTreeSet::new(),
        cursors: BTreeMap::new(),
        withdrawing: None,
        has_gap: false,
    };
    if let Some(view) = &view {
        later.check_database(view)?;
    }
    let mut search = Search {
        reader,
        catalog: &catalog,
        selection,
        slots: &slots,
        marks: &mut later.marks,
        omissions: &mut later.omissions,
        needed: NeededKeys::default(),
    };
    match window {
        Window::Period { .. } => search.visit_period(&period, visit)?,
        Window::Deletions { .. } => search.visit_deletions(&period, visit)?,
        Window::Flush(id) => {
            if !search.visit_flush(id, &period, visit)? {
                return Err(unknown_id(reader, window));
            }
        }
        Window::Run(id) => search.visit_run(id, start, visit)?,
    }
    later.read_archive(&catalog)?;
    later.catch_up()?;
    if matches!(window, Window::Run(_)) && later.marks.count(&slots) == 0 {
        return Err(unknown_id(reader, window));
    }
    Ok(later)
}

fn archived_until(catalog: &Catalog, slots: &SlotSet) -> u64 {
    catalog.periods(slots).last().map_or(0, |period| *period.end())
}

fn check_cluster(reader: Reader<'_>, catalog: &Catalog, view: &ClusterView) -> Result<()> {
    let owner = catalog.cluster.as_deref().unwrap_or_default();
    if owner == view.cluster {
        return Ok(());
    }
    let detail = format!(
        "that window of {} belongs to another cluster: {owner}, not {}",
        reader.objects.name, view.cluster
    );
    Err(Error::new(ErrorCode::Conflict, detail)
        .hint("check --master, or use `catstore restore` to copy keys between clusters"))
}

fn unknown_id(reader: Reader<'_>, window: Window) -> Error {
    let (what, hint) = match window {
        Window::Flush(_) => ("flush", "check the ID; `catstore history` lists the flushes"),
        _ => (
            "writes of an undo",
            "check the ID; `catstore history --key KEY` shows which undo has written a key",
        ),
    };
    Error::new(ErrorCode::NotFound, format!("{} has no {what} with this ID", reader.objects.name)).hint(hint)
}

impl Omissions {
    fn add(&mut self, event: &Event<'_>, selection: &Selection) {
        match event {
            Event::Key(event) if event.effect == Effect::Evicted && selection.contains(event.key) => {
                self.evictions += 1
            }
            Event::LibrariesChanged(owner) => {
                self.has_library_changes |= owner.unwrap_or(0) == selection.database
            }
            _ => {}
        }
    }
}

/// The deletions since the last commit.
#[derive(Default)]
struct PendingDeletions {
    /// The selected keys that have been written.
    written: HashSet<Vec<u8>>,
    keys: Vec<DeletedKey>,
    flushes: Vec<Flush>,
}

struct DeletedKey {
    key: Vec<u8>,
    key_type: KeyType,
    version: u64,
    doubt: Option<DoubtCause>,
}

impl PendingDeletions {
    fn add(&mut self, event: Event<'_>, selection: &Selection) {
        match event {
            Event::Key(event) if event.effect.is_requested() && selection.contains(event.key) => {
                let is_first_write = self.written.insert(event.key.to_vec());
                let doubt = match event.effect {
                    Effect::Emptied => Some(DoubtCause::Emptied),
                    Effect::Deleted => (!is_first_write).then_some(DoubtCause::WrittenInSameEntry),
                    _ => return,
                };
                self.keys.push(DeletedKey {
                    key: event.key.to_vec(),
                    key_type: event.key_type,
                    version: event.version,
                    doubt,
                });
            }
            Event::Flush(flush)
                if flush.counts.iter().any(|(database, _)| *database == selection.database) =>
            {
                self.flushes.push(flush);
            }
            _ => {}
        }
    }
}

/// The search for the changes of a window.
struct Search<'a> {
    reader: Reader<'a>,
    catalog: &'a Catalog,
    selection: &'a Selection,
    slots: &'a SlotSet,
    marks: &'a mut Marks,
    omissions: &'a mut Omissions,
    needed: NeededKeys,
}

impl<'a> Search<'a> {
    /// Returns the state of the needed keys before `stretch`.
    fn play_before(&self, stretch: &Stretch<'a>) -> Result<Playback<'a>> {
        Playback::before(self.reader.chain_reader(self.catalog), stretch, &self.needed.rows(self.selection))
    }

    fn visit_period(&mut self, period: &Range<u64>, visit: &mut dyn Visitor) -> Result<()> {
        let Search { reader, catalog, selection, slots, .. } = *self;
        let stretches = reader.stretches(catalog, period, slots)?;
        for stretch in &stretches {
            reader.read_events(stretch, &mut |_, event| {
                self.omissions.add(&event, selection);
                match event {
                    Event::Key(event) if selection.contains(event.key) => {
                        if event.effect.is_requested() {
                            self.needed.add(event.key);
                        }
                        self.marks.add(event).map_err(scratch_error)?
                    }
                    Event::Flush(flush) => self.marks.add_flush(&flush),
                    _ => {}
                }
                Ok(())
            })?;
        }
        if self.marks.has_flush(slots) {
            self.needed.add_all();
        }

        let stretch_of = |cut: &Cut<'_>| {
            let found = stretches.iter().find(|stretch| is_same_log(&stretch.chain, &cut.chain));
            found.ok_or_else(|| Error::new(ErrorCode::Internal, "the owner of a slot has no log"))
        };
        let last_owners = catalog.choose(period.end, slots)?;
        for first_owner in catalog.choose(period.start, slots)? {
            if self.marks.count(&first_owner.slots) == 0 && !self.marks.has_flush(&first_owner.slots) {
                continue;
            }
            let mut playback = self.play_before(stretch_of(&first_owner)?)?;
            let before = playback.snapshot()?;
            self.visit_flushed_keys(&first_owner.slots, &before, visit)?;
            for last_owner in &last_owners {
                let shared = first_owner.slots.intersection(&last_owner.slots);
                if self.marks.count(&shared) == 0 {
                    continue;
                }
                let stretch = stretch_of(last_owner)?;
                if is_same_log(&first_owner.chain, &last_owner.chain) {
                    reader.read_entries(stretch, "replaying", &mut |_, payload| playback.apply(payload))?;
                    self.visit_keys(&shared, &before, &playback.snapshot()?, visit)?;
                } else {
                    let end = Stretch { after: stretch.last, ..*stretch };
                    let mut other = self.play_before(&end)?;
                    self.visit_keys(&shared, &before, &other.snapshot()?, visit)?;
                }
            }
        }
        Ok(())
    }

    /// Visits the keys of `slots` that a period has flushed, and has done nothing else to.
    fn visit_flushed_keys(
        &mut self,
        slots: &SlotSet,
        before: &Snapshot,
        visit: &mut dyn Visitor,
    ) -> Result<()> {
        if !self.marks.has_flush(slots) {
            return Ok(());
        }
        let bar = self.keys_bar("{prefix}: {pos} flushed keys");
        for_each_key(before, slots, |found| {
            if self.selection.contains(found.key())
                && self.marks.add_flushed_key(found.key()).map_err(scratch_error)?
            {
                bar.inc(1);
                visit.add_removal(found, None)?;
            }
            Ok(())
        })?;
        self.marks.end_flushed_keys().map_err(scratch_error)
    }

    /// A key can have any size, so even a few of them get a bar.
    fn keys_bar(&self, template: &str) -> ProgressBar {
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        (self.reader.progress)("comparing", u64::MAX).with_style(style)
    }

    fn visit_keys(
        &self,
        slots: &SlotSet,
        before: &Snapshot,
        after: &Snapshot,
        visit: &mut dyn Visitor,
    ) -> Result<()> {
        let bar = self.keys_bar("{prefix}: [{bar:30}] {pos} of {len} keys, {eta} left");
        bar.set_length(self.marks.count(slots));
        self.marks.for_each(slots, |key, is_flushed| {
            bar.inc(1);
            if is_flushed {
                return find(before, key, |found| visit.add_removal(found, None)).map(drop);
            }
            visit.add_change(Changed { key, before, after, elements: None })
        })
    }

    fn visit_deletions(&mut self, period: &Range<u64>, visit: &mut dyn Visitor) -> Result<()> {
        let Search { reader, catalog, selection, slots, .. } = *self;
        // A key may have been created in one group, and deleted in another.
        let mut stretches = Vec::new();
        for stretch in reader.stretches(catalog, period, slots)? {
            let mut has_deletions = false;
            reader.read_events(&stretch, &mut |_, event| {
                self.omissions.add(&event, selection);
                match event {
                    Event::Key(event) if selection.contains(event.key) => {
                        if event.effect.is_deletion() {
                            has_deletions = true;
                            self.needed.add(event.key);
                        }
                        if event.effect == Effect::Created {
                            self.marks.add_creation(event).map_err(scratch_error)?;
                        }
                    }
                    Event::Flush(flush) if flush.emptied_slots().overlaps(slots) => {
                        has_deletions = true;
                        self.needed.add_all();
                    }
                    _ => {}
                }
                Ok(())
            })?;
            stretches.extend(has_deletions.then_some(stretch));
        }
        for stretch in &stretches {
            self.replay_deletions(stretch, None, visit)?;
        }
        self.marks.for_each_doubt(|key, doubt| visit.add_doubt(key, doubt))
    }

    /// Returns whether the flush with this ID exists.
    fn visit_flush(&mut self, id: u64, period: &Range<u64>, visit: &mut dyn Visitor) -> Result<bool> {
        let Search { reader, catalog, selection, slots, .. } = *self;
        self.needed.add_all();
        // The flushes of two groups can have the same ID.
        let mut exists = false;
        for stretch in reader.stretches(catalog, period, slots)? {
            let mut found = None;
            reader.read_events(&stretch, &mut |_, event| {
                if let Event::Flush(flush) = event
                    && flush.emptied_slots().overlaps(slots)
                    && make_id(period.start, selection.database, flush.version) == id
                {
                    found = Some(flush.version);
                }
                Ok(())
            })?;
            if found.is_some() {
                self.replay_deletions(&stretch, found, visit)?;
                exists = true;
            }
        }
        Ok(exists)
    }

    /// Visits the state before each deletion in `stretch`, or only that before the flush with this version.
    fn replay_deletions(
        &mut self,
        stretch: &Stretch<'a>,
        only_flush: Option<u64>,
        visit: &mut dyn Visitor,
    ) -> Result<()> {
        let Search { reader, selection, .. } = *self;
        let mut playback = self.play_before(stretch)?;
        let mut events = EventReader::default();
        let mut pending = PendingDeletions::default();
        reader.read_entries(stretch, "replaying", &mut |_, payload| {
            let mut committed_at = None;
            events.read(payload, &mut |event| {
                match event {
                    Event::Commit(time) => committed_at = Some(time),
                    event => pending.add(event, selection),
                }
                Ok(())
            })?;
            let Some(time) = committed_at else { return playback.apply(payload) };
            let mut deletions = std::mem::take(&mut pending);
            if let Some(version) = only_flush {
                deletions.keys.clear();
                deletions.flushes.retain(|flush| flush.version == version);
            }
            if deletions.keys.is_empty() && deletions.flushes.is_empty() {
                return playback.apply(payload);
            }
            let [before, _] = playback.step(payload)?;
            self.add_deletions(deletions, &before, time, visit)
        })
    }

    fn add_deletions(
        &mut self,
        deletions: PendingDeletions,
        before: &Snapshot,
        time: u64,
        visit: &mut dyn Visitor,
    ) -> Result<()> {
        // A flush comes before any other write to its database in an entry, so what follows deletes only new keys.
        for flush in deletions.flushes.iter().take(1) {
            for_each_key(before, &flush.emptied_slots(), |found| {
                let deletion = Deletion { key_type: found.key_type(), time, doubt: None };
                if self.selection.contains(found.key())
                    && self
                        .marks
                        .add_flush_as_deletion(found.key(), flush.version, deletion)
                        .map_err(scratch_error)?
                {
                    visit.add_removal(found, Some(time))?;
                }
                Ok(())
            })?;
            self.marks.end_flushed_keys().map_err(scratch_error)?;
        }
        for DeletedKey { key, key_type, version, doubt } in deletions.keys {
            if self
                .marks
                .add_deletion(&key, version, Deletion { key_type, time, doubt })
                .map_err(scratch_error)?
            {
                find(before, &key, |found| visit.add_removal(found, Some(time)))?;
            }
        }
        Ok(())
    }

    fn visit_run(&mut self, id: u64, start: u64, visit: &mut dyn Visitor) -> Result<()> {
        let Search { reader, catalog, selection, slots, .. } = *self;
        for stretch in reader.stretches(catalog, &(start..LATEST), slots)? {
            // Find where the run ends in this group.
            let mut last = None;
            let mut is_in_run = false;
            reader.read_events(&stretch, &mut |index, event| {
                match event {
                    Event::Key(event)
                        if event.undo.is_some_and(|undo| undo.id == id) && selection.contains(event.key) =>
                    {
                        is_in_run = true;
                        self.needed.add(event.key);
                        self.marks.add(event).map_err(scratch_error)?;
                    }
                    Event::Commit(_) if is_in_run => {
                        is_in_run = false;
                        last = Some(index);
                    }
                    _ => {}
                }
                Ok(())
            })?;
            if let Some(last) = last {
                self.visit_transactions(id, &Stretch { last, ..stretch }, visit)?;
            }
        }
        Ok(())
    }

    /// Each transaction of an undo has a commit of its own, so the states around it differ by nothing else.
    fn visit_transactions(&self, id: u64, stretch: &Stretch<'a>, visit: &mut dyn Visitor) -> Result<()> {
        let mut playback = self.play_before(stretch)?;
        let mut events = EventReader::default();
        let mut keys = BTreeSet::new();
        let mut elements: BTreeMap<Vec<u8>, Vec<Blob>> = BTreeMap::new();
        self.reader.read_entries(stretch, "replaying", &mut |_, payload| {
            let mut is_committed = false;
            events.read(payload, &mut |event| {
                match event {
                    Event::Key(event)
                        if event.undo.is_some_and(|undo| undo.id == id)
                            && self.selection.contains(event.key) =>
                    {
                        keys.insert(event.key.to_vec());
                    }
                    Event::UndoneElement { key, name, .. } => {
                        elements.entry(key.to_vec()).or_default().push(name)
                    }
                    Event::Commit(_) => is_committed = true,
                    _ => {}
                }
                Ok(())
            })?;
            if !is_committed {
                return playback.apply(payload);
            }
            let elements = std::mem::take(&mut elements);
            if keys.is_empty() {
                return playback.apply(payload);
            }
            let [before, after] = playback.step(payload)?;
            for key in std::mem::take(&mut keys) {
                let elements = elements.get(&key).map(Vec::as_slice);
                visit.add_change(Changed { key: &key, before: &before, after: &after, elements })?;
            }
            Ok(())
        })
    }
}

/// How far the log of a group has been read.
struct Cursor {
    log: LogReader,
    events: EventReader,
}

/// What has happened to the changed keys since the window. It follows the logs through the repository, and on
/// into the cluster.
pub struct Later<'a> {
    reader: Reader<'a>,
    selection: Selection,
    window: Window,
    pub omissions: Omissions,
    /// The ID of the undo that this process runs. It comes to each key only once, so its writes need no marks.
    own_run: Option<u64>,
    /// The generation of the database when the window starts.
    generation: u32,
    marks: Marks,
    /// The last moment that has been read from the repository, and the groups that had the database then.
    archived_until: u64,
    owners: BTreeSet<u32>,
    cursors: BTreeMap<u32, Cursor>,
    /// The owners of the slots at the last [`Later::catch_up`], if their logs have withdrawals.
    withdrawing: Option<SlotTable>,
    has_gap: bool,
}

impl Later<'_> {
    /// Returns what may have happened to a visited key between the window and the last [`Later::catch_up`].
    pub fn since(&self, key: &[u8]) -> Result<Since> {
        let mut since = self.marks.since(key).map_err(scratch_error)?;
        for unknown in
            [&mut since.is_written, &mut since.has_new_deadline, &mut since.is_touched, &mut since.is_deleted]
        {
            *unknown |= self.has_gap;
        }
        Ok(since)
    }

    /// Returns whether some writes since the window are unknown.
    pub fn has_gap(&self) -> bool {
        self.has_gap
    }

    /// Returns whether an earlier undo of this window has written the element `name` of `key`.
    pub fn is_undone(&self, key: &[u8], name: &[u8]) -> bool {
        self.marks.is_undone(key, name)
    }

    /// Returns whether a client has asked to remove the element `item` of `key`, up to the last [`Later::catch_up`].
    pub fn is_withdrawn(&self, key: &[u8], item: &Item) -> Result<bool> {
        let since = self.since(key)?;
        if since.withdrawn != Withdrawn::SomeElements {
            return Ok(since.withdrawn == Withdrawn::Everything);
        }
        let (name, score) = match item {
            Item::Scored { member, score } => (member, parse_double(score.as_bytes())),
            Item::Value(name) | Item::Field { field: name, .. } => (name, None),
            _ => return Ok(false),
        };
        self.marks.is_withdrawn(key, &name.0, score).map_err(scratch_error)
    }

    /// Makes `guard` also respect what clients withdraw after the last [`Later::catch_up`].
    pub fn unless_withdrawn(&self, key: &[u8], guard: Guard) -> Guard {
        let group = self.withdrawing.as_ref().and_then(|slots| slots.owner(slot(key)));
        match group.and_then(|group| self.cursors.get_key_value(&group)) {
            Some((&group, Cursor { log, events })) if !self.has_gap => Guard::Unwithdrawn(
                Box::new(guard),
                ReadUpTo { group, index: log.last, version: events.version },
            ),
            _ => guard,
        }
    }

    /// Returns the tag for an undo that has not written anything yet.
    pub fn begin_run(&mut self) -> Result<UndoTag> {
        let id = make_id(self.archived_until, self.selection.database, random_u64()?);
        self.own_run = Some(id);
        Ok(self.window.tag(id))
    }

    /// Reads the writes that the cluster has acknowledged since the last call.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if the database has been dropped, and the error of a group that stays unavailable.
    pub fn catch_up(&mut self) -> Result<()> {
        let Some(client) = self.reader.client else { return Ok(()) };
        let database = self.selection.database;
        let mut backoff = Backoff::up_to(LIVE_RETRY_DELAY).within(LIVE_TIMEOUT);
        loop {
            let view = client.cluster()?;
            self.check_database(&view)?;
            self.withdrawing = (view.cluster_version >= WITHDRAWALS).then(|| view.slots.clone());
            if self.has_gap {
                return Ok(());
            }
            match self.read_live(client, &view)? {
                Live::Complete => return Ok(()),
                Live::Unavailable(error) => {
                    if !backoff.sleep() {
                        return Err(error);
                    }
                }
                Live::Elsewhere => {
                    let known = self.archived_until;
                    self.read_archive(
                        &self.reader.catalog(Some(wall_clock_ms()), &database_slots(database))?,
                    )?;
                    if self.archived_until == known || !backoff.sleep() {
                        self.note_gap();
                    }
                }
            }
        }
    }

    fn check_database(&self, view: &ClusterView) -> Result<()> {
        let number = self.selection.database;
        let settings = view.databases.get(&number).cloned().unwrap_or_default();
        if settings.policy.generation == self.generation && !settings.policy.dropping {
            return Ok(());
        }
        let time = format_time(self.window.start());
        let hint = format!(
            "to get its keys back, run `catstore restore {} --at {time} --db {number} --into-db DATABASE`",
            self.reader.objects.name
        );
        Err(Error::new(ErrorCode::Conflict, format!("database {number} has been dropped since {time}"))
            .hint(hint))
    }

    fn note_gap(&mut self) {
        if !std::mem::replace(&mut self.has_gap, true) {
            (self.reader.report)(
                "warning: some writes after the window are not archived, so absent keys and keys that were \
                 written since count as conflicts; \
                 `catstore restore --if-absent` brings absent keys back regardless",
            );
        }
    }

    fn read_archive(&mut self, catalog: &Catalog) -> Result<()> {
        let reader = self.reader;
        let slots = database_slots(self.selection.database);
        let from = match self.window {
            Window::Period { to, .. } => to,
            Window::Deletions { .. } | Window::Flush(_) | Window::Run(_) => self.window.start(),
        };
        self.archived_until = archived_until(catalog, &slots);
        if reader.check(catalog, &(from..self.archived_until), &slots).is_err() {
            self.note_gap();
            return Ok(());
        }
        self.owners =
            catalog.choose(self.archived_until, &slots)?.iter().map(|cut| cut.chain.timeline.group).collect();
        for stretch in reader.stretches(catalog, &(from..self.archived_until), &slots)? {
            let chain = stretch.chain;
            let Some(segment) = chain.segments.last() else { continue };
            if self.cursors.get(&stretch.group()).is_some_and(|cursor| cursor.log.last >= segment.last) {
                continue;
            }
            let (after, mut events) = match self.cursors.remove(&stretch.group()) {
                Some(cursor) => (cursor.log.last, cursor.events),
                None => (stretch.after, EventReader::default()),
            };
            let unread = Stretch { chain, after, last: segment.last };
            reader.read_entries(&unread, "reading later writes of", &mut |_, payload| {
                events.read(payload, &mut |event| self.add(event))
            })?;
            let contents =
                segment.decode(chain.timeline, &reader.objects.get(&segment.path(chain.timeline))?)?;
            let log = LogReader::after(contents.incarnation, segment.last, contents.entries.last());
            self.cursors.insert(stretch.group(), Cursor { log, events });
        }
        Ok(())
    }

    fn read_live(&mut self, client: &Client, view: &ClusterView) -> Result<Live> {
        let owners = view.slots.owners_of(self.selection.database);
        if owners != self.owners {
            return Ok(Live::Elsewhere);
        }
        for group in owners {
            let Some(mut cursor) = self.cursors.remove(&group) else { return Ok(Live::Elsewhere) };
            let members = view.group(group).cloned().unwrap_or_default();
            // A single small page may have ended before a large entry.
            let mut small_pages = 0;
            let outcome = loop {
                let entries = match cursor.log.read(client, &members) {
                    Read::Entries(entries) => entries,
                    Read::Broken(_) => break Live::Elsewhere,
                    Read::Unavailable(error) => break Live::Unavailable(error),
                };
                for payload in &entries {
                    cursor.events.read(payload, &mut |event| self.add(event))?;
                }
                let bytes: usize = entries.iter().map(|payload| payload.len()).sum();
                small_pages = if bytes < FULL_PAGE_BYTES { small_pages + 1 } else { 0 };
                if small_pages == 2 {
                    break Live::Complete;
                }
            };
            self.cursors.insert(group, cursor);
            if !matches!(outcome, Live::Complete) {
                return Ok(outcome);
            }
        }
        Ok(Live::Complete)
    }

    fn add(&mut self, event: Event<'_>) -> Result<()> {
        let is_own = |undo: UndoTag| Some(undo.id) == self.own_run;
        match event {
            Event::Key(event) if self.selection.contains(event.key) && !event.undo.is_some_and(is_own) => {
                if let Window::Run(id) = self.window
                    && event.undo.is_some_and(|undo| undo.id == id)
                    && event.effect.is_requested()
                    && !self.marks.covers(event).map_err(scratch_error)?
                {
                    return Err(Error::new(
                        ErrorCode::Conflict,
                        "some writes of that undo are not archived yet",
                    )
                    .hint("wait until it has ended, and check the backup with `catstore status`"));
                }
                self.marks.add_later(event).map_err(scratch_error)?;
            }
            Event::Flush(flush) => self.marks.add_later_flush(&flush),
            Event::UndoneElement { undo, key, name } => {
                // The run that is being reverted has not repaired its own writes.
                let is_reverted = matches!(self.window, Window::Run(id) if id == undo.id);
                if self.selection.contains(&key) && !is_reverted {
                    self.marks.add_undone_element(undo, &key, &name);
                }
            }
            Event::Withdrawn(withdrawal) => {
                // Within a period, it may be a part of the mistake.
                let is_early = match self.window {
                    Window::Period { to, .. } | Window::Deletions { to, .. } => withdrawal.time < to,
                    Window::Flush(_) | Window::Run(_) => false,
                };
                if !is_early {
                    self.marks.add_withdrawal(&withdrawal).map_err(scratch_error)?;
                }
            }
            Event::Key(_) | Event::LibrariesChanged(_) | Event::Control(_) | Event::Commit(_) => {}
        }
        Ok(())
    }
}

/// How far the logs in the cluster could be followed.
enum Live {
    Complete,
    /// The next entries have been discarded, or the database has migrated. The repository should have them.
    Elsewhere,
    Unavailable(Error),
}
