//! Replays one database of a group, and pauses at chosen entries.

use super::catalog::{Catalog, Chain};
use super::route::{ChainReader, Sink, scratch_error};
use super::window::{Reader, Stretch, is_same_log};
use crate::error::Result;
use crate::kv::Snapshot;
use crate::kv::dump::replay::{DatabaseRows, Replay};
use std::path::Path;

/// Its snapshots must not outlive it.
pub(super) struct Playback<'a> {
    reader: ChainReader<'a>,
    scratch: &'a Path,
    database: u8,
    /// The entries that have yet to be applied.
    rest: Stretch<'a>,
    replay: Replay,
    /// The replay that has met a link to another database. Snapshots may still read it.
    _superseded: Option<Replay>,
}

impl<'a> Playback<'a> {
    /// Returns the state before `stretch`.
    pub fn before(
        reader: Reader<'a>,
        catalog: &'a Catalog,
        stretch: &Stretch<'a>,
        database: u8,
    ) -> Result<Playback<'a>> {
        Playback::start(reader.chain_reader(catalog), reader.scratch, stretch, database)
    }

    fn start(
        reader: ChainReader<'a>,
        scratch: &'a Path,
        stretch: &Stretch<'a>,
        database: u8,
    ) -> Result<Playback<'a>> {
        reader.read(&newest_chain(reader.catalog, stretch), stretch.after, || {
            let replay = Replay::of_database(scratch, DatabaseRows::new(database))?;
            Ok(Playback { reader, scratch, database, rest: *stretch, replay, _superseded: None })
        })
    }

    pub fn snapshot(&mut self) -> Result<Snapshot> {
        self.replay.peek().map_err(scratch_error)
    }

    /// Applies the next entry.
    pub fn apply(&mut self, payload: &[u8]) -> Result<()> {
        if self.replay.lacks_sources(payload)? {
            let replay = self.replay_with_sources()?;
            self._superseded = Some(std::mem::replace(&mut self.replay, replay));
        }
        self.rest.after += 1;
        self.replay.apply(payload).map_err(scratch_error)
    }

    /// Applies the next entry, which must end with a commit. Returns the states before and after that commit, both at its time.
    pub fn step(&mut self, payload: &[u8]) -> Result<[Snapshot; 2]> {
        let mut before = self.snapshot()?;
        self.apply(payload)?;
        let after = self.snapshot()?;
        before.published.counters = after.published.counters;
        Ok([before, after])
    }

    /// Repeats the replay so far, with the rows of other databases that any entry links to.
    fn replay_with_sources(&self) -> Result<Replay> {
        let chain = self.rest.chain;
        let all = Stretch { after: chain.base.index, ..self.rest };
        let backward: Vec<_> = all.segments().iter().rev().collect();
        let mut rows = DatabaseRows::new(self.database);
        self.reader.objects.get_each(
            &backward,
            |segment| (segment.path(chain.timeline), segment.size),
            |segment, object| {
                let entries = segment.decode(chain.timeline, &object)?.entries;
                entries.iter().rev().try_for_each(|payload| rows.add_sources(payload))
            },
        )?;
        self.reader.read(&chain, self.rest.after, || Replay::of_database(self.scratch, rows.clone()))
    }
}

impl Sink for Playback<'_> {
    const VERB: &'static str = "replaying";

    fn begin(&mut self, base_index: u64) {
        self.rest.after = base_index;
        self.rest.chain = newest_chain(self.reader.catalog, &self.rest);
    }

    fn load(&mut self, chunk: &[u8]) -> Result<()> {
        self.replay.load(chunk).map_err(scratch_error)
    }

    fn apply(&mut self, payload: &[u8]) -> Result<()> {
        Playback::apply(self, payload)
    }
}

/// Returns the chain with the last base before `stretch`.
fn newest_chain<'a>(catalog: &'a Catalog, stretch: &Stretch<'a>) -> Chain<'a> {
    let leads_to_it =
        |chain: &Chain<'_>| is_same_log(chain, &stretch.chain) && chain.base.index <= stretch.after;
    catalog.chains().into_iter().rfind(leads_to_it).unwrap_or(stretch.chain)
}

/// Returns the rows of `database` after the entry `last` of `chain`.
pub(super) fn replay_database(
    reader: ChainReader<'_>,
    scratch: &Path,
    chain: &Chain<'_>,
    last: u64,
    database: u8,
) -> Result<Replay> {
    Ok(Playback::start(reader, scratch, &Stretch { chain: *chain, after: last, last }, database)?.replay)
}
