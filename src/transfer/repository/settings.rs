//! The history of the settings and the tokens of the databases. The archiver adds a *record* whenever it sees a change.

use super::format;
use super::objects::{Objects, damaged};
use crate::clock::wall_clock_ms;
use crate::cluster::topology::SavedDatabases;
use crate::error::{ErrorCode, Result};

const DIRECTORY: &str = "databases/";

/// What the name of a record says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    /// Counted from 1, so that neither a gap nor a clock that is set back goes unnoticed.
    pub number: u32,
    /// When the archiver saw the settings, in Unix milliseconds.
    pub time: u64,
    pub session: u32,
}

impl Record {
    pub fn parse(path: &str) -> Option<Record> {
        let name = path.strip_prefix(DIRECTORY)?.strip_suffix(".json")?;
        let [number, time, session] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        Some(Record {
            session: u32::from_str_radix(session, 16).ok()?,
            number: number.parse().ok()?,
            time: time.parse().ok()?,
        })
    }

    pub fn path(&self) -> String {
        format!("{DIRECTORY}{:06}-{}-{:08x}.json", self.number, self.time, self.session)
    }

    pub fn read(&self, objects: &Objects) -> Result<SavedDatabases> {
        format::unseal(&self.path(), &objects.get(&self.path())?)
    }
}

/// Returns the position in the sorted `records` of the one that applies at `time`.
pub(super) fn position_at(records: &[Record], time: u64) -> usize {
    records.iter().rposition(|record| record.time <= time).unwrap_or(0)
}

/// Reads the settings at `time`. Fails with [`ErrorCode::Corrupt`] if their record may be missing, or is damaged.
pub(super) fn read_at(records: &[Record], time: u64, objects: &Objects) -> Result<SavedDatabases> {
    match &records[position_at(records, time)..] {
        [last] => last.read(objects),
        [record, next, ..] if next.number - record.number <= 1 => record.read(objects),
        _ => Err(damaged(&format!("with the settings in {DIRECTORY}"), "is missing")),
    }
}

/// Returns the number of the first record that the moments from `time` on need.
pub(super) fn first_needed(records: &[Record], time: u64) -> u32 {
    records.get(position_at(records, time)).map_or(0, |record| record.number)
}

/// Adds records to a repository.
pub(super) struct Recorder {
    last: Record,
    /// What `last` holds, if it is intact.
    saved: Option<SavedDatabases>,
}

impl Recorder {
    /// Each session begins with a record of its own, so that the sessions before it can expire.
    pub fn new(session: u32, records: &[Record]) -> Recorder {
        let number = records.last().map_or(0, |record| record.number);
        Recorder { last: Record { number, time: 0, session }, saved: None }
    }

    /// Reads the last record again, so that the next update replaces a lost one.
    pub fn verify(&mut self, objects: &Objects) -> Result<()> {
        self.saved = match self.last.read(objects) {
            Err(error) if error.code() == ErrorCode::Corrupt => None,
            saved => Some(saved?),
        };
        Ok(())
    }

    /// Adds a record if the topology at `version` has other settings than the last one.
    pub fn update(
        &mut self,
        objects: &Objects,
        version: (u64, u64),
        fetch: impl FnOnce() -> Result<SavedDatabases>,
    ) -> Result<()> {
        if self.saved.as_ref().is_some_and(|saved| saved.version >= version) {
            return Ok(());
        }
        let current = fetch()?;
        if let Some(saved) = &mut self.saved {
            // The node that has answered may lag behind.
            let is_stale = current.version < saved.version;
            if is_stale
                || (current.settings == saved.settings
                    && current.generations == saved.generations
                    && current.tokens == saved.tokens
                    && current.cluster == saved.cluster)
            {
                saved.version = saved.version.max(current.version);
                return Ok(());
            }
        }
        let record =
            Record { number: self.last.number.saturating_add(1), time: wall_clock_ms(), ..self.last };
        objects.put(&record.path(), format::seal(&record.path(), &current))?;
        *self = Recorder { last: record, saved: Some(current) };
        Ok(())
    }
}
