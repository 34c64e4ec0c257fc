//! Restores a moment from a repository. One group at a time is replayed in a temporary directory, and then read like the
//! snapshot of a backup. Nothing is written to the cluster before every object has been verified.

use super::catalog::{Catalog, Cut, LATEST, plan};
use super::format::{Part, Segment, TimelineId, newer_format};
use super::objects::Objects;
use crate::api::slots::{DATABASE_COUNT, database_prefix, database_slot, slot};
use crate::api::{SlotSet, SlotSpan};
use crate::client::Client;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Snapshot;
use crate::kv::dump::export::{ExportPosition, read_batch};
use crate::kv::dump::replay::{Replay, summarize};
use crate::text::format_time;
use crate::transfer::backup::ValueCheck;
use crate::transfer::loader::{Incoming, Loader, Rejection};
use crate::transfer::restore::{RestoreOptions, Restored, has_expired};
use crate::version::NEWEST_VERSION;
use indicatif::ProgressBar;
use std::path::Path;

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
        let unchanged = |error: Error| error.context("nothing was restored");
        let only_slot = self.options.database.and_then(database_slot);
        let wanted = only_slot
            .map_or_else(SlotSet::all, |slot| SlotSet::from_spans([SlotSpan { first: slot, last: slot }]));
        let (time, cuts) = self.choose(time, &wanted).map_err(unchanged)?;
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
        routes
            .iter()
            .skip(1)
            .filter(|_| client.is_some())
            .try_for_each(|route| self.read(route, None))
            .map_err(unchanged)?;

        let mut loader =
            client.map(|client| Loader::new(client, &self.options.purpose(&source))).transpose()?;
        loader.iter_mut().for_each(|loader| loader.if_absent = self.options.if_absent);
        let mut restored = Restored::default();
        for route in &routes {
            let result = Replay::new(self.scratch).and_then(|mut replay| {
                self.read(route, Some(&mut replay))?;
                self.write(&route.cut, &replay.snapshot()?, loader.as_mut(), &mut restored)
            });
            result.map_err(|error| match restored.selected {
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

    fn choose(&self, time: Option<u64>, wanted: &SlotSet) -> Result<(u64, Vec<Cut<'_>>)> {
        let chains = self.catalog.chains();
        let periods = self.catalog.periods(wanted);
        let hint = match periods.last() {
            Some(last) => format!(
                "the last period that --at can restore is from {} to {}; --list shows all",
                format_time(*last.start()),
                format_time(*last.end())
            ),
            None => "no moment can be restored".to_owned(),
        };
        let problem = self.catalog.problems.last().cloned();
        // A missing object may be one of the latest.
        let candidates = match time {
            Some(time) => vec![time],
            None if problem.is_some() => Vec::new(),
            // The archives of two groups may end on either side of a handover.
            None => periods.last().map(|period| vec![LATEST, *period.end()]).unwrap_or_default(),
        };
        let chosen = candidates.into_iter().find_map(|time| Some((time, plan(&chains, time, wanted)?)));
        let lacks_base = |id: &TimelineId| {
            !chains.iter().any(|chain| chain.timeline.group == id.group && chain.timeline >= *id)
        };
        if time.is_none() && chosen.is_some() && self.catalog.timelines.keys().any(lacks_base) {
            (self.report)("warning: the repository has later changes, but no complete base for them yet");
        }
        chosen.ok_or_else(|| {
            let subject = time.map_or_else(|| "all groups".to_owned(), format_time);
            problem
                .unwrap_or_else(|| {
                    Error::new(
                        ErrorCode::Conflict,
                        format!("no chain in {} covers {subject}", self.objects.name),
                    )
                })
                .hint(hint)
        })
    }

    /// Finds the last entry with a time before the first that is too late.
    fn route<'a>(&self, cut: Cut<'a>, time: u64) -> Result<Route<'a>> {
        let chain = cut.chain;
        if chain.base.version > NEWEST_VERSION {
            return Err(newer_format());
        }
        let end =
            chain.segments.iter().position(|segment| segment.until >= time && segment.last >= cut.min_index);
        let candidates = &chain.segments[..end.map_or(chain.segments.len(), |position| position + 1)];
        let mut last = None;
        for segment in candidates.iter().rev().filter(|segment| segment.until > 0) {
            let entries =
                segment.decode(chain.timeline, &self.objects.get(&segment.path(chain.timeline))?)?.entries;
            for (index, payload) in (segment.first..).zip(entries) {
                match summarize(&payload)?.time {
                    Some(at) if at >= time && index > cut.min_index && Some(segment) == candidates.last() => {
                        break;
                    }
                    Some(_) => last = Some(index),
                    None => {}
                }
            }
            if last.is_some() {
                break;
            }
        }
        let last = last.unwrap_or(0).max(chain.base.index);
        let paths = (0..).map(|number| chain.timeline.part_path(chain.base.index, number));
        let segments = &candidates[..candidates.partition_point(|segment| segment.first <= last)];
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
                    Some(replay) => replay.load(&part.decode(path, &object)?),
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
                    .try_for_each(|(_, payload)| replay.apply(&payload))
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
        let counters = snapshot.published.counters;
        let bar = (self.progress)(&format!("restoring group {}", cut.chain.timeline.group), counters.bytes);
        let databases = match self.options.database {
            Some(database) => database..database + 1,
            // Without a prefix, a single pass covers all databases.
            None => 0..if self.options.prefix.is_empty() { 1 } else { DATABASE_COUNT },
        };
        let mut check = ValueCheck::default();
        // The value that is being read. It is `Some(None)` if it is not written.
        let mut incoming: Option<Option<Incoming>> = None;
        for database in databases {
            let mut next =
                Some(ExportPosition::start([&database_prefix(database), self.options.prefix].concat()));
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
                    if let Some((loader, value)) =
                        loader.as_mut().zip(incoming.take_if(|_| fragment.is_last).flatten())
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
