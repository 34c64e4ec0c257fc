//! Finds the objects that lead to a moment of a group, and reads them.

use super::catalog::{Catalog, Chain, Cut, crossing};
use super::format::{PartChoice, newer_format};
use super::objects::Objects;
use crate::encoding::text::{format_bytes, format_time};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::history::replay::{BaseRange, Replay, all_rows, summarize};
use crate::transfer::volume::free_bytes;
use crate::version::NEWEST_VERSION;
use indicatif::ProgressBar;
use std::path::Path;

/// The way to the state of one group.
pub(super) struct Route<'a> {
    pub cut: Cut<'a>,
    /// The last entry to apply.
    pub last: u64,
}

impl<'a> Route<'a> {
    pub fn find(objects: &Objects, cut: Cut<'a>, time: u64) -> Result<Route<'a>> {
        Ok(Route { last: last_before(objects, &cut.chain, time)?.max(cut.min_index), cut })
    }
}

/// Returns the last commit of `chain` before its clock reaches `time`, or else the index of its base.
pub(super) fn last_before(objects: &Objects, chain: &Chain<'_>, time: u64) -> Result<u64> {
    if chain.base.version > NEWEST_VERSION {
        return Err(newer_format());
    }
    let mut end = chain.crossing(time);
    let candidates = &chain.segments[..end.map_or(chain.segments.len(), |end| end.position + 1)];
    for segment in candidates.iter().rev().filter(|segment| segment.until > 0) {
        let entries = segment.decode(chain.timeline, &objects.get(&segment.path(chain.timeline))?)?.entries;
        let times = entries.iter().map(|payload| Ok(summarize(payload)?.time.unwrap_or(0)));
        let mut times = times.collect::<Result<Vec<u64>>>()?;
        // Only the last candidate can have later entries.
        if let Some(found) = end.take().and_then(|end| crossing(end.previous, times.iter().copied(), time)) {
            times.truncate(found.position);
        }
        if let Some(position) = times.iter().rposition(|at| *at > 0) {
            return Ok(chain.base.index.max(segment.first + position as u64));
        }
    }
    Ok(chain.base.index)
}

/// What a [`Sink`] writes to temporary files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Footprint {
    Nothing,
    /// The rows of its ranges, and what the log adds to them.
    Ranges,
    Group,
}

/// Receives the rows of a base, and then the entries after it.
pub(super) trait Sink {
    /// Labels the progress bar.
    const VERB: &str;

    /// Is told first which base it gets.
    fn begin(&mut self, _base_index: u64) {}

    /// Returns the rows of the base that it needs next. It is asked again after their chunks, until it needs none.
    fn next_ranges(&mut self) -> Vec<BaseRange>;

    /// Returns the share of the group that it writes to temporary files.
    fn footprint(&self) -> Footprint;

    fn load(&mut self, chunk: &[u8]) -> Result<()>;

    fn apply(&mut self, payload: &[u8]) -> Result<()>;
}

impl Sink for Replay {
    const VERB: &str = "replaying";

    fn next_ranges(&mut self) -> Vec<BaseRange> {
        Replay::next_ranges(self)
    }

    fn footprint(&self) -> Footprint {
        if self.is_whole() { Footprint::Group } else { Footprint::Ranges }
    }

    fn load(&mut self, chunk: &[u8]) -> Result<()> {
        Replay::load(self, chunk).map_err(scratch_error)
    }

    fn apply(&mut self, payload: &[u8]) -> Result<()> {
        Replay::apply(self, payload).map_err(scratch_error)
    }
}

/// Discards everything, so that the objects are only verified.
#[derive(Default)]
pub(super) struct Check {
    has_begun: bool,
}

impl Sink for Check {
    const VERB: &str = "checking";

    fn next_ranges(&mut self) -> Vec<BaseRange> {
        let has_begun = std::mem::replace(&mut self.has_begun, true);
        if has_begun { Vec::new() } else { vec![all_rows()] }
    }

    fn footprint(&self) -> Footprint {
        Footprint::Nothing
    }

    fn load(&mut self, _: &[u8]) -> Result<()> {
        Ok(())
    }

    fn apply(&mut self, _: &[u8]) -> Result<()> {
        Ok(())
    }
}

#[derive(Clone, Copy)]
pub(super) struct ChainReader<'a> {
    pub objects: &'a Objects,
    pub catalog: &'a Catalog,
    /// A directory for temporary files.
    pub scratch: &'a Path,
    /// The free bytes there that are left to a worker on the same volume.
    pub reserve: u64,
    /// Creates a progress bar from a label and a number of bytes.
    pub progress: fn(&str, u64) -> ProgressBar,
    /// Prints a line.
    pub report: fn(&str),
}

impl ChainReader<'_> {
    /// Returns a sink from `create` with the state after the entry `last` of `chain`. If its base is damaged,
    /// this starts over from the older bases that lead to the same entries.
    pub fn read<S: Sink>(&self, chain: &Chain<'_>, last: u64, create: impl Fn() -> Result<S>) -> Result<S> {
        let mut older = self.catalog.chains();
        older.retain(|other| {
            other.timeline == chain.timeline && other.base.index < chain.base.index && other.last() >= last
        });
        let mut chain = *chain;
        loop {
            let needed = chain.segments.partition_point(|segment| segment.first <= last);
            chain.segments = &chain.segments[..needed];
            let mut sink = create().map_err(scratch_error)?;
            if sink.footprint() == Footprint::Group {
                self.check_room(&sink, &chain, self.size_at_end(&chain, last)?)?;
            }
            let log_bytes = chain.segments.iter().map(|segment| segment.size).sum::<u64>();
            let label = format!("{} group {}", S::VERB, chain.timeline.group);
            let bar = (self.progress)(&label, chain.base.size() + log_bytes);
            // The parts are added as they are chosen.
            bar.set_length(log_bytes);
            sink.begin(chain.base.index);
            match self.read_base(&chain, &mut sink, &bar) {
                Ok(()) => return self.read_segments(&chain, last, &mut sink, &bar).map(|()| sink),
                Err(error) if error.code() == ErrorCode::Corrupt => {
                    let Some(previous) = older.pop() else { return Err(error) };
                    chain = previous;
                    bar.finish_and_clear();
                    (self.report)(&format!(
                        "warning: {error}; using the older base of {}, which gives the same result",
                        format_time(chain.base.time + 1)
                    ));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the size of the keys and values after the entry `last`, or 0 if its segment does not say.
    fn size_at_end(&self, chain: &Chain<'_>, last: u64) -> Result<u64> {
        let Some(segment) = chain.segments.last() else { return Ok(0) };
        let contents = segment.decode(chain.timeline, &self.objects.get(&segment.path(chain.timeline))?)?;
        let Some(payload) = contents.entries.get((last - segment.first) as usize) else { return Ok(0) };
        Ok(summarize(payload)?.bytes.unwrap_or(0))
    }

    /// Fails unless `sink` can write this many more `bytes`.
    fn check_room(&self, sink: &impl Sink, chain: &Chain<'_>, bytes: u64) -> Result<()> {
        let Ok(volume) = rustix::fs::statvfs(self.scratch) else { return Ok(()) };
        let free = free_bytes(&volume);
        if sink.footprint() == Footprint::Nothing || bytes.saturating_add(self.reserve) <= free {
            return Ok(());
        }
        let amount = match bytes {
            0 => "more room".to_owned(),
            _ => format!("at least {}, and possibly {},", format_bytes(bytes), format_bytes(3 * bytes)),
        };
        let mut detail = format!(
            "replaying group {} needs {amount} in {}, which has {} free",
            chain.timeline.group,
            self.scratch.parent().unwrap_or(self.scratch).display(),
            format_bytes(free)
        );
        if self.reserve > 0 {
            detail += &format!("; {} are left to a server on that volume", format_bytes(self.reserve));
        }
        Err(scratch_error(Error::new(ErrorCode::Io, detail)))
    }

    fn read_base(&self, chain: &Chain<'_>, sink: &mut impl Sink, bar: &ProgressBar) -> Result<()> {
        loop {
            let PartChoice { numbers, row_bytes } = chain.base.choose_parts(&sink.next_ranges());
            if numbers.is_empty() {
                return Ok(());
            }
            self.check_room(sink, chain, row_bytes)?;
            let locate = |number| (chain.timeline.part_path(chain.base, number), &chain.base.parts[number]);
            let parts: Vec<_> = numbers.into_iter().map(locate).collect();
            bar.inc_length(parts.iter().map(|(_, part)| part.size).sum());
            self.objects.get_each(
                &parts,
                |(path, part)| (path.clone(), part.size),
                |(path, part), object| {
                    bar.inc(part.size);
                    self.check_room(sink, chain, 0)?;
                    part.decode(path, &object)?.iter().try_for_each(|chunk| sink.load(chunk))
                },
            )?;
        }
    }

    fn read_segments(
        &self,
        chain: &Chain<'_>,
        last: u64,
        sink: &mut impl Sink,
        bar: &ProgressBar,
    ) -> Result<()> {
        self.objects.get_each(
            chain.segments,
            |segment| (segment.path(chain.timeline), segment.size),
            |segment, object| {
                bar.inc(segment.size);
                self.check_room(sink, chain, 0)?;
                let entries = (segment.first..=last).zip(segment.decode(chain.timeline, &object)?.entries);
                entries
                    .filter(|(index, _)| *index > chain.base.index)
                    .try_for_each(|(_, payload)| sink.apply(&payload))
            },
        )
    }
}

/// Replaces the advice of the store, which is meant for a node.
pub(super) fn scratch_error(error: Error) -> Error {
    match error.code() {
        ErrorCode::Corrupt | ErrorCode::IncompatibleDataDir => error,
        _ => Error::new(ErrorCode::Io, error.detail())
            .hint("set TMPDIR to a directory with room for three times the data"),
    }
}
