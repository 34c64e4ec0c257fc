//! Replays one database of a group, or some of its keys, and pauses at chosen entries.

use super::catalog::{Catalog, Chain};
use super::route::{ChainReader, Footprint, Sink, scratch_error};
use super::window::{Stretch, is_same_log};
use crate::error::Result;
use crate::kv::Snapshot;
use crate::kv::history::replay::{BaseRange, DatabaseRows, Missing, Replay};

/// Its snapshots must not outlive it.
pub(super) struct Playback<'a> {
    reader: ChainReader<'a>,
    database: u8,
    /// The entries that have yet to be applied.
    rest: Stretch<'a>,
    replay: Replay,
    /// The replays that have turned out to lack rows. Snapshots may still read them.
    superseded: Vec<Replay>,
}

impl<'a> Playback<'a> {
    /// Returns the state of at least these `rows` before `stretch`.
    pub fn before(
        reader: ChainReader<'a>,
        stretch: &Stretch<'a>,
        rows: &DatabaseRows,
    ) -> Result<Playback<'a>> {
        reader.read(&newest_chain(reader.catalog, stretch), stretch.after, || {
            let replay = Replay::of_database(reader.scratch, rows.clone())?;
            Ok(Playback { reader, database: rows.database(), rest: *stretch, replay, superseded: Vec::new() })
        })
    }

    pub fn snapshot(&mut self) -> Result<Snapshot> {
        self.replay.peek().map_err(scratch_error)
    }

    /// Applies the next entry.
    pub fn apply(&mut self, payload: &[u8]) -> Result<()> {
        while let Some(missing) = self.replay.prepare(payload)? {
            let wider = match missing {
                Missing::OtherKeys => {
                    Playback::before(self.reader, &self.rest, &DatabaseRows::new(self.database))?.replay
                }
                Missing::Sources => self.replay_with_sources()?,
            };
            self.superseded.push(std::mem::replace(&mut self.replay, wider));
        }
        self.rest.after += 1;
        self.replay.apply(payload).map_err(scratch_error)
    }

    /// Applies the next entry, which must end with a commit. Returns the states before and after that commit,
    /// both at its time.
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
        self.reader.read(&chain, self.rest.after, || Replay::of_database(self.reader.scratch, rows.clone()))
    }
}

impl Sink for Playback<'_> {
    const VERB: &'static str = "replaying";

    fn begin(&mut self, base_index: u64) {
        self.rest.after = base_index;
        self.rest.chain = newest_chain(self.reader.catalog, &self.rest);
    }

    fn next_ranges(&mut self) -> Vec<BaseRange> {
        self.replay.next_ranges()
    }

    fn footprint(&self) -> Footprint {
        self.replay.footprint()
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

/// Returns the state of at least these `rows` after the entry `last` of `chain`.
pub(super) fn replay_rows(
    reader: ChainReader<'_>,
    chain: &Chain<'_>,
    last: u64,
    rows: &DatabaseRows,
) -> Result<Replay> {
    Ok(Playback::before(reader, &Stretch { chain: *chain, after: last, last }, rows)?.replay)
}
