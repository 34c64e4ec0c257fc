//! Finds and reads the entries of a *window*: those with `from <= time < to`, in Unix milliseconds.

use super::branches::session_path;
use super::catalog::{Catalog, Chain, LATEST, plan};
use super::format::Segment;
use super::objects::Objects;
use super::route::{ChainReader, last_before};
use super::{archiver, recent};
use crate::access::DatabaseId;
use crate::api::slots::{split_database, stored_key};
use crate::api::{SlotSet, find_database};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::text::format_time;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::history::events::{Event, EventReader, generations};
use crate::kv::history::replay::DatabaseRows;
use crate::transfer::volume::{FREE_MARGIN, reserve_of_workers};
use indicatif::ProgressBar;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// The two sides of a migration are archived separately, so a gap that is younger than this may yet close.
const SETTLING_MS: u64 = 5000;
const SETTLING_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How much history is shown unless a start is given.
const DEFAULT_LENGTH_MS: u64 = 3_600_000;
/// If a window has changed more keys, all that are selected are replayed.
const MAX_NAMED_KEYS: usize = 1000;

/// Some keys of a database.
#[derive(Debug, Clone)]
pub struct Selection {
    pub database: u8,
    /// The start of their names within the database.
    pub prefix: Vec<u8>,
    /// Whether `prefix` is the whole name.
    pub is_exact: bool,
}

impl Selection {
    pub(super) fn contains(&self, stored_key: &[u8]) -> bool {
        let (database, name) = split_database(stored_key);
        database == self.database
            && if self.is_exact { name == self.prefix } else { name.starts_with(&self.prefix) }
    }

    /// Returns the rows that a replay of these keys needs.
    pub(super) fn rows(&self) -> DatabaseRows {
        let start = stored_key(self.database, &self.prefix);
        if self.is_exact {
            DatabaseRows::of_keys(self.database, [start.as_slice()])
        } else if self.prefix.is_empty() {
            DatabaseRows::new(self.database)
        } else {
            DatabaseRows::with_prefix(self.database, &start)
        }
    }
}

/// Collects the selected keys that an undo has to look at, as long as they are few.
#[derive(Debug, Default)]
pub(super) struct NeededKeys {
    keys: BTreeSet<Vec<u8>>,
    needs_all: bool,
}

impl NeededKeys {
    pub fn add(&mut self, stored_key: &[u8]) {
        if self.keys.len() < MAX_NAMED_KEYS {
            self.keys.insert(stored_key.to_vec());
        } else {
            self.add_all();
        }
    }

    /// Adds the keys of a flush, which does not name them.
    pub fn add_all(&mut self) {
        self.needs_all = true;
    }

    pub fn rows(&self, selection: &Selection) -> DatabaseRows {
        if self.needs_all {
            return selection.rows();
        }
        DatabaseRows::of_keys(selection.database, self.keys.iter().map(Vec::as_slice))
    }
}

/// Whose history is shown. A number passes to a new owner after a drop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The present owners of all numbers.
    All,
    /// The present owner of this number.
    Current(u8),
    /// A database that is known only to the repository.
    Earlier(DatabaseId),
}

impl Subject {
    pub fn number(self) -> Option<u8> {
        match self {
            Subject::All => None,
            Subject::Current(number) | Subject::Earlier(DatabaseId { number, .. }) => Some(number),
        }
    }
}

/// Follows the events of one group, and tells which of them belong to a [`Subject`].
#[derive(Debug, Clone)]
pub(super) struct Owners {
    subject: Subject,
    /// The generations of the subject, and those at the present position in the log. A missing one is 0.
    wanted: BTreeMap<u8, u32>,
    current: BTreeMap<u8, u32>,
}

impl Owners {
    pub fn follow(&mut self, control_row: &[u8]) -> Result<()> {
        self.current.extend(generations(control_row)?);
        Ok(())
    }

    pub fn includes(&self, database: u8) -> bool {
        let [wanted, current] =
            [&self.wanted, &self.current].map(|known| known.get(&database).copied().unwrap_or(0));
        self.subject.number().is_none_or(|only| only == database) && wanted == current
    }
}

/// Consecutive entries of one group.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stretch<'a> {
    pub chain: Chain<'a>,
    /// The entry before the first.
    pub after: u64,
    pub last: u64,
}

impl<'a> Stretch<'a> {
    pub fn group(&self) -> u32 {
        self.chain.timeline.group
    }

    pub fn segments(&self) -> &'a [Segment] {
        if self.after >= self.last {
            return &[];
        }
        let segments = self.chain.segments;
        let segments = &segments[..segments.partition_point(|segment| segment.first <= self.last)];
        &segments[segments.partition_point(|segment| segment.last <= self.after)..]
    }

    /// Returns the size of its segments in bytes.
    pub fn size(&self) -> u64 {
        self.segments().iter().map(|segment| segment.size).sum()
    }
}

/// Returns whether two chains differ at most in their bases.
pub(super) fn is_same_log(left: &Chain<'_>, right: &Chain<'_>) -> bool {
    left.timeline == right.timeline && left.last() == right.last()
}

/// What reading a repository takes.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub objects: &'a Objects,
    /// The cluster that is archived to it.
    pub client: Option<&'a Client>,
    /// A directory for temporary files.
    pub scratch: &'a Path,
    /// Creates a progress bar from a label and a number of bytes.
    pub progress: fn(&str, u64) -> ProgressBar,
    /// Prints a line.
    pub report: fn(&str),
}

impl<'a> Reader<'a> {
    /// Forgets the cluster, unless it is known to be archived to this repository.
    pub fn without_foreign_cluster(self) -> Result<Reader<'a>> {
        let session = self.client.and_then(|client| archiver::session_of(client).ok().flatten());
        match session.map(|id| self.objects.get(&session_path(id))) {
            Some(Ok(_)) => Ok(self),
            Some(Err(error)) if error.code() != ErrorCode::Corrupt => Err(error),
            Some(Err(_)) | None => Ok(Reader { client: None, ..self }),
        }
    }

    /// Returns whether `catalog` is of the cluster that this one was restored from, whose writes cannot be undone.
    pub(super) fn precedes_restore(&self, catalog: &Catalog) -> bool {
        let both = self.client.zip(catalog.cluster.as_ref());
        both.is_some_and(|(client, cluster)| client.cached_view().cluster != *cluster)
    }

    pub(super) fn chain_reader(self, catalog: &'a Catalog) -> ChainReader<'a> {
        let Reader { objects, client, scratch, progress, report } = self;
        let volume = client.zip(std::fs::metadata(scratch).ok());
        let reserve = match volume.and_then(|(client, directory)| reserve_of_workers(client, &directory)) {
            None | Some(0) => 0,
            Some(reserve) => reserve.saturating_add(FREE_MARGIN),
        };
        ChainReader { objects, catalog, scratch, reserve, progress, report }
    }

    /// Reads the catalog. If `until` is recent, it first waits briefly until `slots` are archived up to then.
    pub(super) fn catalog(&self, until: Option<u64>, slots: &SlotSet) -> Result<Catalog> {
        let branch = self.client.map(archiver::session_of).transpose()?.flatten();
        loop {
            let catalog = recent::read_catalog(self.objects, branch, self.client, until, slots, self.report)?;
            match &catalog.periods(slots)[..] {
                [_, .., last] if wall_clock_ms().abs_diff(*last.start()) < SETTLING_MS => {
                    std::thread::sleep(SETTLING_POLL_INTERVAL);
                }
                _ => return Ok(catalog),
            }
        }
    }

    /// Returns the database with this name or number, or else the last one that had the name.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::NotFound`] if there is none.
    pub fn find_database(&self, text: &str) -> Result<Subject> {
        let current = self.client.map(|client| client.cached_view().databases.clone()).unwrap_or_default();
        let unknown = match find_database(&current, text) {
            Ok(number) => return Ok(Subject::Current(number)),
            Err(unknown) => unknown,
        };
        for record in self.catalog(None, &SlotSet::all())?.records.iter().rev() {
            let saved = record.read(self.objects)?;
            if let Ok(number) = find_database(&saved.settings, text) {
                return Ok(Subject::Earlier(DatabaseId {
                    number,
                    generation: saved.of(number).policy.generation,
                }));
            }
        }
        Err(unknown)
    }

    /// Returns the filter for the events of `subject` in a window that begins at `start`.
    pub(super) fn owners(&self, catalog: &Catalog, subject: Subject, start: u64) -> Owners {
        // Without its settings, a history shows too much rather than nothing.
        let recorded = |time| catalog.read_settings(self.objects, time).map(|saved| saved.generations);
        let mut wanted = recorded(LATEST).unwrap_or_default();
        if let Some(client) = self.client
            && !self.precedes_restore(catalog)
        {
            let view = client.cached_view();
            wanted = view
                .databases
                .iter()
                .map(|(number, settings)| (*number, settings.policy.generation))
                .collect();
        }
        if let Subject::Earlier(database) = subject {
            wanted.insert(database.number, database.generation);
        }
        Owners { subject, current: recorded(start).unwrap_or_else(|_| wanted.clone()), wanted }
    }

    /// Returns the catalog, and the archived part of a window whose bounds are optional. It must not have a gap.
    pub(super) fn archived_part(
        &self,
        from: Option<u64>,
        to: Option<u64>,
        slots: &SlotSet,
    ) -> Result<(Catalog, Range<u64>)> {
        check_order(&(from.unwrap_or(0)..to.unwrap_or(LATEST)))?;
        let now = wall_clock_ms();
        let until = if self.client.is_some() { Some(to.unwrap_or(now).min(now)) } else { to };
        let catalog = self.catalog(until, slots)?;
        let mut periods = catalog.periods(slots);
        periods.retain(|period| from.unwrap_or(0) < *period.end() && *period.start() < to.unwrap_or(LATEST));
        let Some((first, last)) = periods.first().zip(periods.last()) else {
            return Err(self.not_covered(&catalog, "that time", slots));
        };
        let end = to.unwrap_or(LATEST).min(*last.end());
        let start = match from {
            Some(from) => from.max(*first.start()),
            None => end.saturating_sub(DEFAULT_LENGTH_MS).max(*last.start()),
        };
        self.check(&catalog, &(start..end), slots)?;
        if from.is_some_and(|from| from < start) {
            (self.report)(&format!("note: the history starts at {}", format_time(start)));
        }
        if catalog.restored_from.is_some() && from.is_some_and(|from| from < start) {
            (self.report)("note: a --to before this cluster was restored shows the history of its source");
        }
        if to.unwrap_or(now) > end + SETTLING_MS {
            (self.report)(&format!("note: the history ends at {}", format_time(end)));
        }
        Ok((catalog, start..end))
    }

    /// Checks that the repository has the states of `slots` at both ends of `window`, and every entry between them.
    pub(super) fn check(&self, catalog: &Catalog, window: &Range<u64>, slots: &SlotSet) -> Result<()> {
        catalog.check_window(window.start, window.end, slots)?;
        let periods = catalog.periods(slots);
        let [start, end] =
            [window.start, window.end].map(|time| periods.iter().position(|period| period.contains(&time)));
        let logs = logs(catalog, window, slots);
        let is_broken = logs.windows(2).any(|pair| pair[0].timeline.group == pair[1].timeline.group);
        let subject = match (start, end) {
            (None, _) => format_time(window.start),
            (_, None) => format_time(window.end),
            (Some(start), Some(end)) if start == end && !is_broken => return Ok(()),
            (Some(_), Some(_)) => {
                format!("{} to {} without a gap", format_time(window.start), format_time(window.end))
            }
        };
        Err(self.not_covered(catalog, &subject, slots))
    }

    fn not_covered(&self, catalog: &Catalog, subject: &str, slots: &SlotSet) -> Error {
        let name = &self.objects.name;
        let hint = match catalog.periods(slots).last() {
            None => "nothing is archived yet; `catstore status` shows the state of the backup".to_owned(),
            Some(last) => format!(
                "its last period is from {} to {}; `catstore restore list {name}` shows all",
                format_time(*last.start()),
                format_time(*last.end())
            ),
        };
        Error::new(ErrorCode::Conflict, format!("no chain in {name} covers {subject}")).hint(hint)
    }

    /// Returns the entries of `window` in each group that may have had some of `slots`.
    pub(super) fn stretches<'c>(
        &self,
        catalog: &'c Catalog,
        window: &Range<u64>,
        slots: &SlotSet,
    ) -> Result<Vec<Stretch<'c>>> {
        let mut stretches = Vec::new();
        for chain in logs(catalog, window, slots) {
            let after = self.position(catalog, chain, window.start, slots)?;
            let last = self.position(catalog, chain, window.end, slots)?.max(after);
            stretches.push(Stretch { chain, after, last });
        }
        Ok(stretches)
    }

    /// Returns the last entry of `chain` that a restore of `slots` at `time` would apply.
    fn position(&self, catalog: &Catalog, chain: Chain<'_>, time: u64, slots: &SlotSet) -> Result<u64> {
        if time <= chain.base.time {
            return Ok(chain.base.index);
        }
        let cuts = plan(&catalog.chains(), time, slots).unwrap_or_default();
        let own = cuts.iter().find(|cut| is_same_log(&cut.chain, &chain));
        let min_index = own.map_or(chain.base.index, |cut| cut.min_index);
        Ok(last_before(self.objects, &chain, time)?.max(min_index))
    }

    /// Visits the index and the payload of each entry.
    pub(super) fn read_entries(
        &self,
        stretch: &Stretch<'_>,
        verb: &str,
        visit: &mut dyn FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let timeline = stretch.chain.timeline;
        let bar = (self.progress)(&format!("{verb} group {}", stretch.group()), stretch.size());
        self.objects.get_each(
            stretch.segments(),
            |segment| (segment.path(timeline), segment.size),
            |segment, object| {
                for (index, payload) in
                    (segment.first..=stretch.last).zip(segment.decode(timeline, &object)?.entries)
                {
                    if index > stretch.after {
                        visit(index, &payload)?;
                    }
                }
                bar.inc(segment.size);
                Ok(())
            },
        )
    }

    pub(super) fn read_events(
        &self,
        stretch: &Stretch<'_>,
        visit: &mut dyn FnMut(u64, Event<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut events = EventReader::default();
        self.read_entries(stretch, "reading", &mut |index, payload| {
            events.read(payload, &mut |event| visit(index, event))
        })
    }
}

pub(super) fn check_order(window: &Range<u64>) -> Result<()> {
    if window.is_empty() {
        return Err(Error::new(ErrorCode::Usage, "--from must be before --to"));
    }
    Ok(())
}

/// Returns the longest chain of each log that can have entries of `slots` in `window`, by group.
fn logs<'c>(catalog: &'c Catalog, window: &Range<u64>, slots: &SlotSet) -> Vec<Chain<'c>> {
    let mut chains = catalog.chains();
    chains
        .retain(|chain| chain.base.time < window.end && window.start <= chain.until && chain.may_hold(slots));
    chains.dedup_by(|later, earlier| is_same_log(later, earlier));
    chains
}
