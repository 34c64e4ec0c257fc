//! Counts creations, changes and deletions by time and by prefix. It reads only the segments of its window.

use super::changes::{Omissions, make_id};
use super::window::{Owners, Reader, Subject};
use crate::api::slots::{slots_in, split_database};
use crate::error::Result;
use crate::kv::history::events::{Effect, Event, KeyEvent};
use crate::kv::{Flush, FlushCause};
use foldhash::HashMap;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{AddAssign, Range};

/// A window is divided into at most this many steps. Their bounds are round times, which can add a bucket.
const MAX_STEPS: u64 = 30;
const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// With more prefixes than this, the less frequent half is forgotten. Their counts are then lower bounds.
const MAX_PREFIXES: usize = 10_000;
/// The number of flushes of each database, the last ones, that are listed.
const MAX_FLUSHES: usize = 5;
/// A count stands out if it exceeds the median by this many standard deviations of a Poisson distribution.
const MIN_DEVIATIONS: f64 = 3.0;

/// A burst of deletions is located to within this fraction of a step, but no finer than [`MIN_SLICE_MS`].
const SLICES_PER_STEP: u64 = 1200;
const MIN_SLICE_MS: u64 = 100;

/// Where changes or deletions stand out most.
#[derive(Debug, PartialEq, Eq)]
pub struct Peak {
    pub database: u8,
    /// In Unix milliseconds.
    pub window: Range<u64>,
    pub has_changes: bool,
    /// The part of the window that has the deletions, if those stand out.
    pub deletions: Option<Range<u64>>,
}

/// Numbers of writes. A key counts once for each transaction that has written it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    pub created: u64,
    pub changed: u64,
    pub deleted: u64,
}

impl Counts {
    pub fn columns(self) -> [u64; 3] {
        [self.created, self.changed, self.deleted]
    }

    pub fn sum(self) -> u64 {
        self.created + self.changed + self.deleted
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.created += other.created;
        self.changed += other.changed;
        self.deleted += other.deleted;
    }
}

#[derive(Debug, Default)]
pub struct Bucket {
    /// In Unix milliseconds.
    pub window: Range<u64>,
    pub counts: Counts,
    databases: BTreeMap<u8, Counts>,
}

impl Bucket {
    fn add(&mut self, database: u8, counts: Counts) {
        self.counts += counts;
        *self.databases.entry(database).or_default() += counts;
    }
}

/// A flush or a drop of one database in one group.
#[derive(Debug, Clone)]
pub struct FlushRecord {
    /// For `catstore undo --flush`.
    pub id: u64,
    /// In Unix milliseconds.
    pub time: u64,
    pub database: u8,
    pub keys: u64,
    /// What the database was called, if this is its drop.
    pub dropped_name: Option<String>,
    /// Whether an undo of this flush has written something.
    pub is_undone: bool,
}

#[derive(Debug)]
pub struct Chart {
    /// In Unix milliseconds.
    pub window: Range<u64>,
    /// Whether the window is from before the cluster was restored.
    pub precedes_restore: bool,
    pub step_ms: u64,
    pub buckets: Vec<Bucket>,
    /// Oldest first. The names of their keys are unknown, so they count as deleted only if no prefix is selected.
    pub flushes: Vec<FlushRecord>,
    /// The number of earlier flushes.
    pub unlisted_flushes: u64,
    pub omissions: Omissions,
    subject: Subject,
    prefix: Vec<u8>,
    /// By the stored form of the prefix.
    prefixes: HashMap<Vec<u8>, Counts>,
    /// The number of deletions by database and by the start of a slice of time.
    deletions: BTreeMap<(u8, u64), u64>,
    /// What has happened since the last commit.
    pending: Bucket,
    pending_flushes: Vec<Flush>,
}

impl Chart {
    /// Counts the writes to keys with `prefix`, by default in all databases and in the last hour.
    ///
    /// # Errors
    ///
    /// `Conflict` if the window has a gap or nothing of it is archived, and `Corrupt` if an object is damaged.
    pub fn read(
        reader: Reader<'_>,
        subject: Subject,
        prefix: &[u8],
        from: Option<u64>,
        to: Option<u64>,
    ) -> Result<Chart> {
        let slots = slots_in(subject.number());
        let (catalog, window) = reader.archived_part(from, to, &slots)?;
        let mut chart = Chart::new(window.clone(), subject, prefix);
        chart.precedes_restore = reader.precedes_restore(&catalog);
        let at_start = reader.owners(&catalog, subject, window.start);
        for stretch in reader.stretches(&catalog, &window, &slots)? {
            let mut owners = at_start.clone();
            reader.read_events(&stretch, &mut |_, event| chart.add(event, &mut owners))?;
        }
        chart.flushes.sort_by_key(|flush| flush.id);
        for flush in &mut chart.flushes {
            if let Some(name) = &mut flush.dropped_name
                && let Ok(saved) = catalog.read_settings(reader.objects, flush.time)
                && let Some(recorded) = saved.of(flush.database).name
            {
                *name = recorded;
            }
        }
        Ok(chart)
    }

    fn new(window: Range<u64>, subject: Subject, prefix: &[u8]) -> Chart {
        let step_ms = round_step((window.end - window.start).div_ceil(MAX_STEPS));
        let first = window.start / step_ms;
        let buckets = (first..window.end.div_ceil(step_ms).max(first + 1)).map(|number| Bucket {
            window: window.start.max(number * step_ms)..window.end.min((number + 1) * step_ms),
            ..Bucket::default()
        });
        Chart {
            buckets: buckets.collect(),
            window,
            precedes_restore: false,
            step_ms,
            flushes: Vec::new(),
            unlisted_flushes: 0,
            omissions: Omissions::default(),
            subject,
            prefix: prefix.to_vec(),
            prefixes: HashMap::default(),
            deletions: BTreeMap::new(),
            pending: Bucket::default(),
            pending_flushes: Vec::new(),
        }
    }

    fn add(&mut self, event: Event<'_>, owners: &mut Owners) -> Result<()> {
        match event {
            Event::Key(event) if owners.includes(split_database(event.key).0) => self.add_write(event),
            Event::Flush(mut flush) => {
                // A dropped database has no present owner, but its drop is what the reader may be looking for.
                let lists_drop = flush.cause == FlushCause::Drop && self.subject == Subject::All;
                flush.counts.retain(|(database, _)| lists_drop || owners.includes(*database));
                self.pending_flushes.push(flush);
            }
            Event::LibrariesChanged(owner) => {
                self.omissions.has_library_changes |=
                    owner.map_or(self.subject == Subject::All, |owner| owners.includes(owner));
            }
            Event::Control(row) => owners.follow(row)?,
            Event::Commit(time) => self.commit(time),
            Event::Key(_) | Event::UndoneElement { .. } | Event::Withdrawn(_) => {}
        }
        Ok(())
    }

    fn add_write(&mut self, event: KeyEvent<'_>) {
        let (database, name) = split_database(event.key);
        if let Some(undo) = event.undo {
            for flush in &mut self.flushes {
                flush.is_undone |= flush.database == database && flush.time == undo.since;
            }
        }
        let Some(rest) = name.strip_prefix(&self.prefix[..]) else { return };
        let mut counts = Counts::default();
        match event.effect {
            Effect::Created => counts.created = 1,
            Effect::Changed | Effect::Replaced => counts.changed = 1,
            Effect::Deleted | Effect::Emptied => counts.deleted = 1,
            Effect::Evicted => return self.omissions.evictions += 1,
            Effect::Expired | Effect::FieldsExpired => return,
        }
        self.pending.add(database, counts);

        // As in `catstore du`, a prefix ends at the first separator after the selected one.
        let beyond = rest.iter().position(|byte| b":/".contains(byte)).map_or(0, |at| rest.len() - at - 1);
        let prefix = &event.key[..event.key.len() - beyond];
        if let Some(known) = self.prefixes.get_mut(prefix) {
            *known += counts;
            return;
        }
        if self.prefixes.len() >= MAX_PREFIXES {
            let mut sums: Vec<u64> = self.prefixes.values().map(|counts| counts.sum()).collect();
            let median = *sums.select_nth_unstable(MAX_PREFIXES / 2).1;
            self.prefixes.retain(|_, counts| counts.sum() > median);
        }
        self.prefixes.insert(prefix.to_vec(), counts);
    }

    fn commit(&mut self, time: u64) {
        // The time is outside the window if a clock has been set back.
        let position = self.buckets.partition_point(|bucket| bucket.window.start <= time).saturating_sub(1);
        for (database, counts) in std::mem::take(&mut self.pending).databases {
            self.buckets[position].add(database, counts);
            if counts.deleted > 0 {
                *self.deletions.entry((database, time - time % self.slice_ms())).or_default() +=
                    counts.deleted;
            }
        }
        for flush in std::mem::take(&mut self.pending_flushes) {
            let is_drop = flush.cause == FlushCause::Drop;
            for (database, keys) in flush.counts {
                if self.prefix.is_empty() && !is_drop {
                    // A flush has a line of its own, and must not hide another mistake behind its peak.
                    self.buckets[position].counts.deleted += keys;
                }
                let id = make_id(time, database, flush.version);
                self.list_flush(FlushRecord {
                    id,
                    time,
                    database,
                    keys,
                    dropped_name: is_drop.then(|| database.to_string()),
                    is_undone: false,
                });
            }
        }
    }

    /// A cache that is cleared all the time must not push the flush of another database off the list.
    fn list_flush(&mut self, flush: FlushRecord) {
        let database = flush.database;
        self.flushes.push(flush);
        let listed = self.flushes.iter().filter(|flush| flush.database == database);
        if listed.clone().count() > MAX_FLUSHES {
            let oldest = listed.map(|flush| flush.id).min();
            self.flushes.retain(|flush| Some(flush.id) != oldest);
            self.unlisted_flushes += 1;
        }
    }

    /// Returns the databases that have been written or flushed.
    pub fn databases(&self) -> BTreeSet<u8> {
        let written = self.buckets.iter().flat_map(|bucket| bucket.databases.keys().copied());
        let flushed = self.flushes.iter().filter(|flush| flush.dropped_name.is_none());
        written.chain(flushed.map(|flush| flush.database)).collect()
    }

    pub fn total(&self) -> Counts {
        let mut total = Counts::default();
        for bucket in &self.buckets {
            total += bucket.counts;
        }
        total
    }

    /// Returns the `limit` prefixes with most writes, in their stored form.
    pub fn top_prefixes(&self, limit: usize) -> Vec<(&[u8], Counts)> {
        let mut prefixes: Vec<_> =
            self.prefixes.iter().map(|(prefix, counts)| (&prefix[..], *counts)).collect();
        prefixes.sort_unstable_by_key(|(prefix, counts)| (Reverse(counts.sum()), *prefix));
        prefixes.truncate(limit);
        prefixes
    }

    pub fn peak(&self) -> Option<Peak> {
        let peaks = self.databases().into_iter().filter_map(|database| self.peak_of(database));
        peaks.max_by(|(_, left), (_, right)| left.total_cmp(right)).map(|(peak, _)| peak)
    }

    /// Returns the adjacent buckets that stand out most in `database`, and their highest deviation.
    fn peak_of(&self, database: u8) -> Option<(Peak, f64)> {
        let counts: Vec<Counts> = self
            .buckets
            .iter()
            .map(|bucket| bucket.databases.get(&database).copied().unwrap_or_default())
            .collect();
        let deletions: Vec<u64> = counts.iter().map(|counts| counts.deleted).collect();
        let changes: Vec<u64> = counts.iter().map(|counts| counts.changed).collect();
        let changed = deviations(&changes);
        let deleted = deviations(&deletions);
        let scores: Vec<f64> =
            changed.iter().zip(&deleted).map(|(changed, deleted)| changed.max(*deleted)).collect();
        let (top, highest) = scores.iter().enumerate().max_by(|left, right| left.1.total_cmp(right.1))?;
        let is_ordinary = |score: &f64| *score < MIN_DEVIATIONS;
        if is_ordinary(highest) {
            return None;
        }
        // The first and the last changes of a burst may be few. Where there are usually none, any belongs to it.
        let is_quiet = median(&changes) == 0.0 && !is_ordinary(&changed[top]);
        let is_outside =
            |position: &usize| is_ordinary(&scores[*position]) && !(is_quiet && changes[*position] > 0);
        let first = (0..top).rfind(is_outside).map_or(0, |position| position + 1);
        let end = (top..scores.len()).find(is_outside).unwrap_or(scores.len());
        let window = self.buckets[first].window.start..self.buckets[end - 1].window.end;
        let has_deletions = !deleted[first..end].iter().all(is_ordinary);
        let usual_per_ms = median(&deletions) / self.step_ms as f64;
        let peak = Peak {
            database,
            has_changes: !changed[first..end].iter().all(is_ordinary),
            deletions: has_deletions.then(|| self.locate_deletions(database, &window, usual_per_ms)),
            window,
        };
        Some((peak, *highest))
    }

    fn slice_ms(&self) -> u64 {
        MIN_SLICE_MS.max(self.step_ms / SLICES_PER_STEP)
    }

    /// Narrows `window` to its burst of deletions, so that undoing those logs nobody in who has logged out
    /// shortly before.
    fn locate_deletions(&self, database: u8, window: &Range<u64>, usual_per_ms: f64) -> Range<u64> {
        let slice_ms = self.slice_ms();
        let usual = usual_per_ms * slice_ms as f64;
        let slices =
            self.deletions.range((database, window.start - window.start % slice_ms)..(database, window.end));
        let (starts, counts): (Vec<u64>, Vec<u64>) =
            slices.map(|((_, start), count)| (*start, *count)).unzip();
        let stands_out = |count: &u64| deviation(*count, usual) >= MIN_DEVIATIONS;
        let (Some(first), Some(last)) =
            (counts.iter().position(stands_out), counts.iter().rposition(stands_out))
        else {
            return window.clone();
        };

        // A slow deletion stands out only here and there, and needs the whole window.
        let inside: u64 = counts[first..=last].iter().sum();
        let outside = counts.iter().sum::<u64>() - inside;
        let is_unusual =
            deviation(outside, usual_per_ms * (window.end - window.start) as f64) >= MIN_DEVIATIONS;
        if is_unusual && outside > inside / 4 {
            return window.clone();
        }
        // The first and the last deletions may be too few to stand out.
        let start = starts[first].saturating_sub(slice_ms).max(self.window.start);
        start..self.window.end.min(starts[last] + 2 * slice_ms)
    }
}

/// Returns the shortest round duration of at least `millis`.
fn round_step(millis: u64) -> u64 {
    let fractions = [1, 2, 5, 10, 20, 50, 100, 200, 500];
    let sixtieths =
        [SECOND, MINUTE].into_iter().flat_map(|unit| [1, 2, 5, 10, 15, 30].map(|count| count * unit));
    let hours = [1, 2, 3, 6, 12].map(|count| count * HOUR);
    let mut steps = fractions.into_iter().chain(sixtieths).chain(hours);
    steps.find(|step| *step >= millis).unwrap_or(millis.next_multiple_of(DAY))
}

/// `counts` must not be empty.
fn median(counts: &[u64]) -> f64 {
    let mut sorted = counts.to_vec();
    sorted.sort_unstable();
    sorted[(sorted.len() - 1) / 2] as f64
}

/// See [`MIN_DEVIATIONS`].
fn deviation(count: u64, usual: f64) -> f64 {
    (count as f64 - usual) / (usual + 1.0).sqrt()
}

fn deviations(counts: &[u64]) -> Vec<f64> {
    let usual = median(counts);
    counts.iter().map(|count| deviation(*count, usual)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::slots::stored_key;

    #[test]
    fn a_burst_stands_out_from_traffic_with_countless_prefixes() {
        let mut chart = Chart::new(0..HOUR, Subject::All, b"");
        let event = KeyEvent {
            key: b"user:7",
            key_type: crate::api::KeyType::String,
            effect: Effect::Deleted,
            may_set_deadline: false,
            version: 1,
            undo: None,
            is_partial: false,
        };
        for time in (0..HOUR).step_by(100) {
            let key = &stored_key(2, time.to_string().as_bytes());
            chart.add_write(KeyEvent { key, effect: Effect::Changed, ..event });
            if time.abs_diff(10 * MINUTE) < 5 * SECOND {
                chart.add_write(event);
            }
            chart.commit(time);
        }
        assert_eq!(chart.peak().unwrap().deletions, Some(8 * MINUTE..12 * MINUTE));
        assert_eq!(chart.top_prefixes(1), [(&b"user:"[..], Counts { deleted: 99, ..Counts::default() })]);
        assert!(chart.prefixes.len() <= MAX_PREFIXES);

        // A fast one is located more exactly than the chart shows it.
        (0..1000).for_each(|_| chart.add_write(event));
        chart.commit(31 * MINUTE);
        assert_eq!(chart.peak().unwrap().deletions, Some(31 * MINUTE - 100..31 * MINUTE + 200));
    }
}
