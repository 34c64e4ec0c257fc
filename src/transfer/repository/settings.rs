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
    /// See [`format::cluster_tag`].
    pub cluster: u32,
    /// Counted from 1, so that neither a gap nor a clock that is set back goes unnoticed.
    number: u32,
    /// When the archiver saw the settings, in Unix milliseconds.
    time: u64,
}

impl Record {
    pub fn parse(path: &str) -> Option<Record> {
        let name = path.strip_prefix(DIRECTORY)?.strip_suffix(".json")?;
        let [number, time, cluster] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        Some(Record {
            cluster: u32::from_str_radix(cluster, 16).ok()?,
            number: number.parse().ok()?,
            time: time.parse().ok()?,
        })
    }

    fn path(&self) -> String {
        format!("{DIRECTORY}{:06}-{}-{:08x}.json", self.number, self.time, self.cluster)
    }

    fn read(&self, objects: &Objects) -> Result<SavedDatabases> {
        format::unseal(&self.path(), &objects.get(&self.path())?)
    }
}

/// Returns the position in the sorted `records` of the one that applies at `time`.
fn position_at(records: &[Record], time: u64) -> usize {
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

/// Returns the paths of the records that no moment from `time` on needs.
pub(super) fn expired(records: &[Record], time: u64) -> Vec<String> {
    records[..position_at(records, time)].iter().map(Record::path).collect()
}

/// Adds records to a repository.
pub(super) struct Recorder {
    last: Record,
    /// What `last` holds, if it is intact.
    saved: Option<SavedDatabases>,
}

impl Recorder {
    pub fn new(cluster: &str, records: &[Record]) -> Recorder {
        let none = Record { cluster: format::cluster_tag(cluster), number: 0, time: 0 };
        Recorder { last: records.last().copied().unwrap_or(none), saved: None }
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
            if is_stale || (current.settings == saved.settings && current.tokens == saved.tokens) {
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
