//! Restores a moment from a repository. One group at a time is replayed in a temporary directory, and then read like the
//! snapshot of a backup. Nothing is written to the cluster before every object has been verified.

use super::catalog::{Catalog, Cut, LATEST, crossing, plan};
use super::format::{Part, Segment, newer_format};
use super::objects::Objects;
use crate::api::SlotSet;
use crate::api::slots::{database_slots, slot, slots_in};
use crate::client::Client;
use crate::encoding::text::format_time;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Snapshot;
use crate::kv::dump::export::{ExportPosition, read_batch, read_catalog};
use crate::kv::dump::replay::{Replay, summarize};
use crate::kv::rdb::dump_libraries;
use crate::transfer::backup::ValueCheck;
use crate::transfer::destination::Contents;
use crate::transfer::loader::{Incoming, Loader, Rejection};
use crate::transfer::restore::{RestoreOptions, Restored, has_expired};
use crate::version::NEWEST_VERSION;
use indicatif::ProgressBar;
use std::cmp::Reverse;
use std::path::Path;

const DAMAGE_HINT: &str = "try an earlier moment; to repair later ones, restart the archiver with --new-base";

pub struct Restore<'a> {
    pub objects: &'a Objects,
    pub catalog: &'a Catalog,
    pub options: &'a RestoreOptions<'a>,
    /// Where the groups are replayed.
    pub scratch: &'a Path,
    /// Creates a progress bar from a label and a number of bytes.
    pub progress: fn(&str, u64) -> ProgressBar,
    /// Prints a line.
    pub report: fn(&str),
    pub reject: fn(&Rejection),
    /// Is called with the contents of each group, before they are written.
    pub prepare: &'a dyn Fn(&Contents) -> Result<()>,
}

/// The objects that lead to the state of one group.
struct Route<'a> {
    cut: Cut<'a>,
    parts: Vec<(String, Part)>,
    segments: &'a [Segment],
    /// The last entry to apply.
    last: u64,
}

impl Restore<'_> {
    /// Restores the state at `time` in Unix milliseconds, or the latest. Without a `client`, the keys are only checked and
    /// counted.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if no chain covers the time, and [`ErrorCode::Corrupt`] if an object is missing or damaged.
    pub fn run(&self, time: Option<u64>, client: Option<&Client>) -> Result<Restored> {
        let unchanged = |error: Error| match (error.code(), error.hint_text()) {
            (ErrorCode::Corrupt, None) => error.hint(DAMAGE_HINT).context("nothing was restored"),
            _ => error.context("nothing was restored"),
        };
        let wanted = slots_in(self.options.database);
        let time = time.unwrap_or(LATEST);
        self.catalog.problems.iter().for_each(|problem| (self.report)(&format!("warning: {problem}")));
        let cuts = self.choose(time, &wanted).map_err(unchanged)?;
        let complete_until = cuts.iter().map(|cut| cut.chain.until).fold(time, u64::min);
        let source = format!(
            "backup of cluster {} at {}",
            self.catalog.cluster.as_deref().unwrap_or_default(),
            format_time(complete_until)
        );
        (self.report)(&source);
        let routes: Vec<Route<'_>> =
            cuts.into_iter().map(|cut| self.route(cut, time)).collect::<Result<_>>().map_err(unchanged)?;
        // The first group is verified as it is replayed.
        if client.is_some() {
            for route in routes.iter().skip(1) {
                self.read(route, None).map_err(unchanged)?;
            }
        }

        let mut loader =
            client.map(|client| Loader::new(client, &self.options.purpose(&source))).transpose()?;
        loader.iter_mut().for_each(|loader| loader.if_absent = self.options.if_absent);
        let mut restored = Restored::default();
        for route in &routes {
            let result = Replay::new(self.scratch).map_err(scratch_error).and_then(|mut replay| {
                self.read(route, Some(&mut replay))?;
                self.write(
                    &route.cut,
                    &replay.snapshot().map_err(scratch_error)?,
                    loader.as_mut(),
                    &mut restored,
                )
            });
            result.map_err(|error| match restored.selected + restored.libraries.selected {
                1.. if client.is_some() => error.context("the restore is incomplete, and safe to repeat"),
                _ => unchanged(error),
            })?;
        }
        restored.index.keys = restored.selected;
        Ok(loader.map_or(restored, |loader| Restored {
            written: loader.written,
            existing: loader.existing,
            ..restored
        }))
    }

    fn choose(&self, time: u64, wanted: &SlotSet) -> Result<Vec<Cut<'_>>> {
        let mut chains = self.catalog.chains();
        chains.sort_by_cached_key(|chain| Reverse(chain.crossing(time).map(|found| found.step)));
        // An earlier state must not pass for the latest.
        let is_whole =
            |cuts: &Vec<Cut<'_>>| time != LATEST || cuts.iter().all(|cut| self.catalog.ends_with(&cut.chain));
        plan(&chains, time, wanted).filter(is_whole).ok_or_else(|| {
            let code =
                if self.catalog.problems.is_empty() { ErrorCode::Conflict } else { ErrorCode::Corrupt };
            let subject =
                if time == LATEST { "the latest state of every group".to_owned() } else { format_time(time) };
            let hint =
                self.catalog.periods(wanted).last().map_or("no moment can be restored".to_owned(), |last| {
                    format!(
                        "the last period that --at can restore is from {} to {}; --list shows all",
                        format_time(*last.start()),
                        format_time(*last.end())
                    )
                });
            Error::new(code, format!("no chain in {} covers {subject}", self.objects.name)).hint(hint)
        })
    }

    /// Finds the last entry with a time before the one that reaches `time`.
    fn route<'a>(&self, cut: Cut<'a>, time: u64) -> Result<Route<'a>> {
        let chain = cut.chain;
        if chain.base.version > NEWEST_VERSION {
            return Err(newer_format());
        }
        let mut end = chain.crossing(time);
        let candidates = &chain.segments[..end.map_or(chain.segments.len(), |end| end.position + 1)];
        let mut last = cut.min_index;
        for segment in candidates.iter().rev().filter(|segment| segment.until > 0) {
            let entries =
                segment.decode(chain.timeline, &self.objects.get(&segment.path(chain.timeline))?)?.entries;
            let times = entries.iter().map(|payload| Ok(summarize(payload)?.time.unwrap_or(0)));
            let mut times = times.collect::<Result<Vec<u64>>>()?;
            if let Some(found) =
                end.take().and_then(|end| crossing(end.previous, times.iter().copied(), time))
            {
                times.truncate(found.position);
            }
            if let Some(position) = times.iter().rposition(|at| *at > 0) {
                last = last.max(segment.first + position as u64);
                break;
            }
        }
        let paths = (0..).map(|number| chain.timeline.part_path(chain.base.index, number));
        let segments = &chain.segments[..chain.segments.partition_point(|segment| segment.first <= last)];
        Ok(Route { parts: paths.zip(chain.base.parts.iter().copied()).collect(), segments, last, cut })
    }

    /// Verifies the objects of `route`, and applies them if there is a `replay`.
    fn read(&self, route: &Route<'_>, mut replay: Option<&mut Replay>) -> Result<()> {
        let chain = route.cut.chain;
        let size = chain.base.size() + route.segments.iter().map(|segment| segment.size).sum::<u64>();
        let verb = if replay.is_some() { "replaying" } else { "checking" };
        let bar = (self.progress)(&format!("{verb} group {}", chain.timeline.group), size);
        self.objects.get_each(
            &route.parts,
            |(path, part)| (path.clone(), part.size),
            |(path, part), object| {
                bar.inc(part.size);
                match &mut replay {
                    Some(replay) => replay.load(&part.decode(path, &object)?).map_err(scratch_error),
                    None => part.verify(path, &object),
                }
            },
        )?;
        self.objects.get_each(
            route.segments,
            |segment| (segment.path(chain.timeline), segment.size),
            |segment, object| {
                bar.inc(segment.size);
                let Some(replay) = &mut replay else { return segment.verify(chain.timeline, &object) };
                let entries =
                    (segment.first..=route.last).zip(segment.decode(chain.timeline, &object)?.entries);
                entries
                    .filter(|(index, _)| *index > chain.base.index)
                    .try_for_each(|(_, payload)| replay.apply(&payload).map_err(scratch_error))
            },
        )
    }

    fn write(
        &self,
        cut: &Cut<'_>,
        snapshot: &Snapshot,
        mut loader: Option<&mut Loader<'_>>,
        restored: &mut Restored,
    ) -> Result<()> {
        let published = &snapshot.published;
        let selected =
            published.databases.iter().filter(|(number, _)| cut.slots.overlaps(&database_slots(*number)));
        let contents = Contents {
            sizes: selected.map(|(number, count)| (number, count.bytes.unsigned_abs())).collect(),
            is_whole: !published.control.whole_uses.is_empty(),
        };
        (self.prepare)(&contents)?;

        let mut after = None;
        while let Some((owner, catalog)) = read_catalog(snapshot, after)? {
            if cut.slots.contains(owner.home_slot()) {
                let client = loader.as_ref().map(|loader| loader.client);
                let dump = dump_libraries(catalog.sources());
                self.options.restore_libraries(client, owner, dump, &mut restored.libraries, self.reject)?;
            }
            after = Some(owner);
        }

        let counters = published.counters;
        let verb = if loader.is_some() { "restoring" } else { "reading" };
        let bar = (self.progress)(&format!("{verb} group {}", cut.chain.timeline.group), counters.bytes);
        let mut check = ValueCheck::default();
        // The value that is being read. It is `Some(None)` if it is not written.
        let mut incoming: Option<Option<Incoming>> = None;
        for database in contents.sizes.into_keys() {
            let mut next = Some(ExportPosition::start(database, self.options.prefix));
            while let Some(position) = next {
                let export = read_batch(snapshot, position)?;
                next = export.next;
                for fragment in export.fragments {
                    if !self.options.selects(&fragment.info.key)
                        || !cut.slots.contains(slot(&fragment.info.key))
                    {
                        continue;
                    }
                    check.add(&fragment)?;
                    let size = fragment.fragment.content_bytes() as u64;
                    bar.inc(size);
                    restored.index.bytes += size;
                    let expires_at_ms =
                        fragment.expires.map(|at| at.saturating_add_signed(counters.wall_offset));
                    let value = incoming.get_or_insert_with(|| {
                        let is_live = !has_expired(expires_at_ms);
                        restored.selected += 1;
                        restored.expired += u64::from(!is_live);
                        is_live.then(|| Incoming::new(self.options.rename(fragment.info)))
                    });
                    if let Some((loader, value)) = loader.as_mut().zip(value.as_mut()) {
                        loader.write(value, fragment.fragment)?;
                    }
                    if fragment.is_last
                        && let Some(value) = incoming.take().flatten()
                        && let Some(loader) = &mut loader
                    {
                        loader.finish(value, expires_at_ms)?;
                    }
                }
                if let Some(loader) = &mut loader {
                    if next.is_none() {
                        loader.flush()?;
                    }
                    restored.rejected +=
                        bar.suspend(|| loader.rejections.drain(..).inspect(self.reject).count() as u64);
                }
            }
        }
        Ok(())
    }
}

/// Replaces the advice of the store, which is meant for a node.
fn scratch_error(error: Error) -> Error {
    match error.code() {
        ErrorCode::Corrupt | ErrorCode::IncompatibleDataDir => error,
        _ => Error::new(ErrorCode::Io, error.detail())
            .hint("set TMPDIR to a directory with room for twice the largest group"),
    }
}
