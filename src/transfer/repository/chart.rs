//! Counts creations, changes and deletions by time and by prefix. It reads only the segments of its window.

use super::window::Reader;
use crate::api::slots::{slots_in, split_database};
use crate::error::Result;
use crate::kv::dump::events::{Effect, Event, KeyEvent};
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
/// The number of flushes, the last ones, that are listed.
const MAX_FLUSHES: usize = 10;
/// A count stands out if it exceeds the median by this many standard deviations of a Poisson distribution.
const MIN_DEVIATIONS: f64 = 3.0;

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

#[derive(Debug)]
pub struct Chart {
    /// In Unix milliseconds.
    pub window: Range<u64>,
    /// Whether the window is from before the cluster was restored.
    pub precedes_restore: bool,
    pub step_ms: u64,
    pub buckets: Vec<Bucket>,
    /// The number of keys that groups have flushed at once, by time and database. Their names are unknown, so they count as
    /// deleted only if no prefix is selected.
    pub flushes: BTreeMap<(u64, u8), u64>,
    database: Option<u8>,
    prefix: Vec<u8>,
    /// By the stored form of the prefix.
    prefixes: HashMap<Vec<u8>, Counts>,
    /// What has happened since the last commit.
    pending: Bucket,
    pending_flushes: Vec<(u8, u64)>,
}

impl Chart {
    /// Counts the writes to keys with `prefix`, by default in all databases and in the last hour.
    ///
    /// # Errors
    ///
    /// `Conflict` if the window has a gap or nothing of it is archived, and `Corrupt` if an object is damaged.
    pub fn read(
        reader: Reader<'_>,
        database: Option<u8>,
        prefix: &[u8],
        from: Option<u64>,
        to: Option<u64>,
    ) -> Result<Chart> {
        let slots = slots_in(database);
        let (catalog, window) = reader.archived_part(from, to, &slots)?;
        let mut chart = Chart::new(window.clone(), database, prefix);
        chart.precedes_restore = reader.precedes_restore(&catalog);
        for stretch in reader.stretches(&catalog, &window, &slots)? {
            reader.read_events(&stretch, &mut |_, event| {
                chart.add(event);
                Ok(())
            })?;
        }
        Ok(chart)
    }

    fn new(window: Range<u64>, database: Option<u8>, prefix: &[u8]) -> Chart {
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
            flushes: BTreeMap::new(),
            database,
            prefix: prefix.to_vec(),
            prefixes: HashMap::default(),
            pending: Bucket::default(),
            pending_flushes: Vec::new(),
        }
    }

    fn selects(&self, database: u8) -> bool {
        self.database.is_none_or(|only| only == database)
    }

    fn add(&mut self, event: Event<'_>) {
        match event {
            Event::Key(event) => self.add_write(event),
            Event::Flush(mut flush) => {
                flush.counts.retain(|(database, _)| self.selects(*database));
                self.pending_flushes.append(&mut flush.counts);
            }
            Event::Commit(time) => self.commit(time),
            Event::UndoneElement { .. } => {}
        }
    }

    fn add_write(&mut self, event: KeyEvent<'_>) {
        let (database, name) = split_database(event.key);
        let Some(rest) = name.strip_prefix(&self.prefix[..]) else { return };
        if !self.selects(database) || !event.effect.is_requested() {
            return;
        }
        let counts = Counts {
            created: (event.effect == Effect::Created).into(),
            changed: (event.effect == Effect::Changed).into(),
            deleted: (event.effect == Effect::Deleted).into(),
        };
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
        let bucket = &mut self.buckets[position];
        for (database, counts) in std::mem::take(&mut self.pending).databases {
            bucket.add(database, counts);
        }
        for (database, count) in self.pending_flushes.drain(..) {
            if self.prefix.is_empty() {
                bucket.add(database, Counts { deleted: count, ..Counts::default() });
            }
            *self.flushes.entry((time, database)).or_default() += count;
            if self.flushes.len() > MAX_FLUSHES {
                self.flushes.pop_first();
            }
        }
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

    /// Returns the window and the database in which changes or deletions stand out most.
    pub fn peak(&self) -> Option<(Range<u64>, u8)> {
        let databases: BTreeSet<u8> =
            self.buckets.iter().flat_map(|bucket| bucket.databases.keys().copied()).collect();
        let peaks = databases.into_iter().filter_map(|database| Some((self.peak_of(database)?, database)));
        let ((window, _), database) =
            peaks.max_by(|((_, left), _), ((_, right), _)| left.total_cmp(right))?;
        Some((window, database))
    }

    /// Returns the window of the adjacent buckets that stand out most in `database`, and their highest deviation.
    fn peak_of(&self, database: u8) -> Option<(Range<u64>, f64)> {
        let counts: Vec<Counts> = self
            .buckets
            .iter()
            .map(|bucket| bucket.databases.get(&database).copied().unwrap_or_default())
            .collect();
        let changed = deviations(counts.iter().map(|counts| counts.changed).collect());
        let deleted = deviations(counts.iter().map(|counts| counts.deleted).collect());
        let scores: Vec<f64> =
            changed.into_iter().zip(deleted).map(|(changed, deleted)| changed.max(deleted)).collect();
        let (top, highest) = scores.iter().enumerate().max_by(|left, right| left.1.total_cmp(right.1))?;
        let is_ordinary = |score: &f64| *score < MIN_DEVIATIONS;
        if is_ordinary(highest) {
            return None;
        }
        let first = scores[..top].iter().rposition(is_ordinary).map_or(0, |position| position + 1);
        let end = scores[top..].iter().position(is_ordinary).map_or(scores.len(), |position| top + position);
        Some((self.buckets[first].window.start..self.buckets[end - 1].window.end, *highest))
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

/// See [`MIN_DEVIATIONS`]. `counts` must not be empty.
fn deviations(counts: Vec<u64>) -> Vec<f64> {
    let mut sorted = counts.clone();
    sorted.sort_unstable();
    let median = sorted[(sorted.len() - 1) / 2] as f64;
    counts.into_iter().map(|count| (count as f64 - median) / (median + 1.0).sqrt()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::slots::stored_key;

    #[test]
    fn a_burst_stands_out_from_traffic_with_countless_prefixes() {
        let mut chart = Chart::new(0..HOUR, None, b"");
        for time in (0..HOUR).step_by(100) {
            let event = KeyEvent { key: b"user:7", effect: Effect::Deleted, version: 1, undo: None };
            chart.add(Event::Key(KeyEvent {
                key: &stored_key(2, time.to_string().as_bytes()),
                effect: Effect::Changed,
                ..event
            }));
            if time.abs_diff(10 * MINUTE) < 5 * SECOND {
                chart.add(Event::Key(event));
            }
            chart.add(Event::Commit(time));
        }
        assert_eq!(chart.peak(), Some((8 * MINUTE..12 * MINUTE, 0)));
        assert_eq!(chart.top_prefixes(1), [(&b"user:"[..], Counts { deleted: 99, ..Counts::default() })]);
        assert!(chart.prefixes.len() <= MAX_PREFIXES);
    }
}
