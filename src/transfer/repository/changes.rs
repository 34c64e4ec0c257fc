//! What an undo needs from a repository: each key that a window has changed, its states before and after, and whether anything
//! has touched it since.
//!
//! The entries of the window name the keys. The database is then replayed in the group that had a key at the start of the
//! window, and in the one that had it at the end. At most two groups are open at a time.

use super::catalog::{Catalog, Cut, LATEST};
use super::log_reader::{LogReader, Read};
use super::playback::Playback;
use super::route::scratch_error;
use super::window::{Reader, Selection, Stretch, check_order, is_same_log};
use crate::api::slots::database_slots;
use crate::api::{ClusterView, SlotSet, find_database};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::codec::Blob;
use crate::encoding::text::format_time;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Snapshot;
use crate::kv::dump::events::{Event, EventReader};
use crate::kv::dump::marks::Marks;
use crate::system::random_u64;
use indicatif::ProgressStyle;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// The ID of an undo consists of an archived moment before its first write, its database, and random bits.
const RUN_TIME_SHIFT: u32 = 20;
const RUN_DATABASE_SHIFT: u32 = 12;
/// How long a group may be unavailable while its log is followed, and how often it is asked meanwhile.
const LIVE_TIMEOUT: Duration = Duration::from_secs(60);
const LIVE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A page of a live log that has at least this many bytes may have been cut short.
const FULL_PAGE_BYTES: usize = 1 << 20;

/// The writes to look at.
#[derive(Debug, Clone, Copy)]
pub enum Window {
    /// Those with `from <= time < to`, in Unix milliseconds.
    Period { from: u64, to: u64 },
    /// Those of the undo with this ID.
    Run(u64),
}

/// Returns the database of the undo with this ID.
pub fn database_of_run(id: u64) -> u8 {
    (id >> RUN_DATABASE_SHIFT) as u8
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

type Visitor<'a> = dyn FnMut(Changed<'_>) -> Result<()> + 'a;

/// Visits each selected key once for a period, or once for each transaction of a run that has written it.
///
/// # Errors
///
/// [`ErrorCode::Conflict`] if the window is not archived without a gap, or belongs to another cluster or to a database that has
/// been dropped. [`ErrorCode::NotFound`] for an unknown run, and [`ErrorCode::Corrupt`] if an object is damaged.
pub fn for_each_change<'a>(
    reader: Reader<'a>,
    selection: &Selection,
    window: Window,
    visit: &mut Visitor<'_>,
) -> Result<Later<'a>> {
    let slots = database_slots(selection.database);
    let (catalog, period) = match window {
        Window::Period { from, to } => {
            check_order(&(from..to))?;
            (reader.catalog(Some(to), &slots)?, from..to)
        }
        Window::Run(id) => {
            let catalog = reader.catalog(Some(wall_clock_ms()), &slots)?;
            let period = id >> RUN_TIME_SHIFT..archived_until(&catalog, &slots);
            (catalog, period)
        }
    };
    let view = reader.client.map(Client::cached_view);
    if let Some(view) = &view {
        check_cluster(reader, &catalog, view)?;
    }
    if matches!(window, Window::Run(_))
        && !catalog.periods(&slots).iter().any(|known| known.contains(&period.start))
    {
        return Err(unknown_run(reader));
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
        start: period.start,
        generation: saved.generations.get(&selection.database).copied().unwrap_or(0),
        marks: Marks::new(reader.scratch).map_err(scratch_error)?,
        archived_until: period.end,
        owners: BTreeSet::new(),
        cursors: BTreeMap::new(),
        has_gap: false,
    };
    if let Some(view) = &view {
        later.check_database(view)?;
    }
    let mut search = Search { reader, catalog: &catalog, selection, slots: &slots, marks: &mut later.marks };
    match window {
        Window::Period { .. } => search.visit_period(&period, visit)?,
        Window::Run(id) => search.visit_run(id, period.start, visit)?,
    }
    later.read_archive(&catalog)?;
    later.catch_up()?;
    if matches!(window, Window::Run(_)) && later.marks.count(&slots) == 0 {
        return Err(unknown_run(reader));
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

fn unknown_run(reader: Reader<'_>) -> Error {
    Error::new(ErrorCode::NotFound, format!("{} has no writes of an undo with this ID", reader.objects.name))
        .hint("check the ID; `catstore history --key KEY` shows which undo has written a key")
}

/// The search for the changes of a window.
struct Search<'a> {
    reader: Reader<'a>,
    catalog: &'a Catalog,
    selection: &'a Selection,
    slots: &'a SlotSet,
    marks: &'a mut Marks,
}

impl Search<'_> {
    fn visit_period(&mut self, period: &Range<u64>, visit: &mut Visitor<'_>) -> Result<()> {
        let Search { reader, catalog, selection, slots, .. } = *self;
        let stretches = reader.stretches(catalog, period, slots)?;
        for stretch in &stretches {
            reader.read_events(stretch, &mut |_, event| {
                match event {
                    Event::Key(event) if selection.contains(event.key) => {
                        self.marks.add(event).map_err(scratch_error)?
                    }
                    Event::Flush(flush) => self.marks.add_flush(&flush),
                    Event::Key(_) | Event::UndoneElement { .. } | Event::Commit(_) => {}
                }
                Ok(())
            })?;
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
            let mut playback =
                Playback::before(reader, catalog, stretch_of(&first_owner)?, selection.database)?;
            let before = playback.snapshot()?;
            self.marks
                .add_flushed_keys(&before, &first_owner.slots, |key| selection.contains(key))
                .map_err(scratch_error)?;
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
                    let mut other = Playback::before(reader, catalog, &end, selection.database)?;
                    self.visit_keys(&shared, &before, &other.snapshot()?, visit)?;
                }
            }
        }
        Ok(())
    }

    fn visit_keys(
        &self,
        slots: &SlotSet,
        before: &Snapshot,
        after: &Snapshot,
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        // A key can have any size, so even a few of them get a bar.
        let style = ProgressStyle::with_template("{prefix}: [{bar:30}] {pos} of {len} keys, {eta} left");
        let bar =
            (self.reader.progress)("comparing", u64::MAX).with_style(style.expect("the template is valid"));
        bar.set_length(self.marks.count(slots));
        self.marks.for_each(slots, |key| {
            bar.inc(1);
            visit(Changed { key, before, after, elements: None })
        })
    }

    fn visit_run(&mut self, id: u64, start: u64, visit: &mut Visitor<'_>) -> Result<()> {
        let Search { reader, catalog, selection, slots, .. } = *self;
        for stretch in reader.stretches(catalog, &(start..LATEST), slots)? {
            // Find where the run ends in this group.
            let mut last = None;
            let mut is_in_run = false;
            reader.read_events(&stretch, &mut |index, event| {
                match event {
                    Event::Key(event) if event.undo == Some(id) && selection.contains(event.key) => {
                        is_in_run = true;
                        self.marks.add(event).map_err(scratch_error)?;
                    }
                    Event::Commit(_) if is_in_run => {
                        is_in_run = false;
                        last = Some(index);
                    }
                    Event::Key(_) | Event::Commit(_) | Event::Flush(_) | Event::UndoneElement { .. } => {}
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
    fn visit_transactions(&self, id: u64, stretch: &Stretch<'_>, visit: &mut Visitor<'_>) -> Result<()> {
        let mut playback = Playback::before(self.reader, self.catalog, stretch, self.selection.database)?;
        let mut events = EventReader::default();
        let mut keys = BTreeSet::new();
        let mut elements: BTreeMap<Vec<u8>, Vec<Blob>> = BTreeMap::new();
        self.reader.read_entries(stretch, "replaying", &mut |_, payload| {
            let mut is_committed = false;
            events.read(payload, &mut |event| {
                match event {
                    Event::Key(event) if event.undo == Some(id) && self.selection.contains(event.key) => {
                        keys.insert(event.key.to_vec());
                    }
                    Event::UndoneElement { key, name } => {
                        elements.entry(key.to_vec()).or_default().push(name)
                    }
                    Event::Commit(_) => is_committed = true,
                    Event::Key(_) | Event::Flush(_) => {}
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
                visit(Changed { key: &key, before: &before, after: &after, elements })?;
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

/// What has happened to the changed keys since the window. It follows the logs through the repository, and on into the cluster.
pub struct Later<'a> {
    reader: Reader<'a>,
    selection: Selection,
    window: Window,
    /// When the window starts, and the generation of the database then.
    start: u64,
    generation: u32,
    marks: Marks,
    /// The last moment that has been read from the repository, and the groups that had the database then.
    archived_until: u64,
    owners: BTreeSet<u32>,
    cursors: BTreeMap<u32, Cursor>,
    has_gap: bool,
}

impl Later<'_> {
    /// Returns whether a client, other than an undo, may have written a visited key between the window and the last
    /// [`Later::catch_up`].
    pub fn touches(&self, key: &[u8]) -> Result<bool> {
        Ok(self.has_gap || self.marks.is_touched_later(key).map_err(scratch_error)?)
    }

    /// Returns an ID for an undo that has not written anything yet.
    pub fn new_run(&self) -> Result<u64> {
        let random = random_u64()?;
        let database = u64::from(self.selection.database) << RUN_DATABASE_SHIFT;
        Ok((self.archived_until << RUN_TIME_SHIFT) | database | (random % (1 << RUN_DATABASE_SHIFT)))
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
        let time = format_time(self.start);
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
                "warning: some writes after the window are not archived, so absent keys count as conflicts; \
                 `catstore restore --if-absent` brings them back regardless",
            );
        }
    }

    fn read_archive(&mut self, catalog: &Catalog) -> Result<()> {
        let reader = self.reader;
        let slots = database_slots(self.selection.database);
        let from = match self.window {
            Window::Period { to, .. } => to,
            Window::Run(_) => self.start,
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
        match event {
            Event::Key(event) if self.selection.contains(event.key) => {
                if let Window::Run(id) = self.window
                    && event.undo == Some(id)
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
            Event::Key(_) | Event::UndoneElement { .. } | Event::Commit(_) => {}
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
