//! A moment of a repository, as the source of a restore. One group at a time is replayed in a temporary
//! directory, and then read like the snapshot of a backup. Nothing is written to the cluster before every
//! object has been verified.

use super::catalog::{Catalog, Cut};
use super::playback::replay_rows;
use super::route::{ChainReader, Check, Route, scratch_error};
use super::window::{Reader, Selection};
use crate::access::Databases;
use crate::api::slots::{database_slots, slot};
use crate::encoding::text::format_time;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Snapshot;
use crate::kv::dump::export::{ExportPosition, read_batch, read_catalog};
use crate::kv::history::replay::{Replay, summarize};
use crate::kv::rdb::dump_libraries;
use crate::transfer::backup::ValueCheck;
use crate::transfer::destination::Contents;
use crate::transfer::restore::{BackupReader, Outline, RestoreOptions, Sink};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The state of some slots at one time.
pub struct Moment<'a> {
    reader: ChainReader<'a>,
    /// The time up to which every group is complete, in Unix milliseconds.
    time: u64,
    /// The only keys to replay.
    selection: Option<Selection>,
    routes: Vec<Route<'a>>,
    /// The result of the first route, if that is the last one that was replayed.
    replay: Option<Replay>,
}

impl<'a> Moment<'a> {
    /// Chooses the objects that `options` need at `time`, in Unix milliseconds.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if no chain covers the time, and [`ErrorCode::Corrupt`] if an object is
    /// missing or damaged.
    pub fn find(
        reader: Reader<'a>,
        catalog: &'a Catalog,
        time: u64,
        options: &RestoreOptions<'_>,
    ) -> Result<Moment<'a>> {
        let wanted = options.slots();
        let Reader { objects, scratch, report, .. } = reader;
        for warning in catalog.warnings(time, &wanted) {
            report(&format!("warning: {warning}"));
        }
        let cuts = catalog.choose(time, &wanted).map_err(add_advice)?;
        let complete_until = cuts.iter().map(|cut| cut.chain.until).fold(time, u64::min);
        if cuts.len() > 1 {
            objects.keep_downloads(scratch);
        }
        let routes = cuts.into_iter().map(|cut| Route::find(objects, cut, time));
        let database =
            options.database.filter(|only| options.numbering.databases() == Databases::only(*only));
        let select =
            |database| Selection { database, prefix: options.prefix.to_vec(), is_exact: options.is_exact };
        Ok(Moment {
            reader: reader.chain_reader(catalog),
            time: complete_until,
            routes: routes.collect::<Result<_>>().map_err(add_advice)?,
            selection: database.map(select),
            replay: None,
        })
    }

    /// Returns the state that the first route leads to.
    fn snapshot(&mut self) -> Result<Snapshot> {
        let route = &self.routes[0];
        let replay = match (self.replay.take(), &self.selection) {
            (Some(replay), _) => Ok(replay),
            (None, Some(selection)) => {
                replay_rows(self.reader, &route.cut.chain, route.last, &selection.rows())
            }
            (None, None) => {
                self.reader.read(&route.cut.chain, route.last, || Replay::new(self.reader.scratch))
            }
        };
        self.replay.insert(replay.map_err(add_advice)?).snapshot().map_err(scratch_error)
    }

    /// Returns the highest version that the groups have reached, even after this moment.
    fn highest_version(&self) -> Result<u64> {
        let mut ends = BTreeMap::new();
        for chain in self.reader.catalog.chains() {
            if self.routes.iter().any(|route| route.cut.chain.timeline.group == chain.timeline.group)
                && let Some(segment) = chain.segments.iter().rfind(|segment| segment.until > 0)
            {
                ends.insert(chain.timeline, segment);
            }
        }
        let mut highest = 0;
        for (timeline, segment) in ends {
            let object = self.reader.objects.get(&segment.path(timeline));
            let entries = match object.and_then(|object| segment.decode(timeline, &object)) {
                // Later damage must not prevent the restore of an earlier moment.
                Err(error) if error.code() == ErrorCode::Corrupt => continue,
                contents => contents?.entries,
            };
            let version = entries.iter().rev().find_map(|payload| summarize(payload).ok()?.version);
            highest = highest.max(version.unwrap_or(0));
        }
        Ok(highest)
    }

    fn read_group(&self, cut: &Cut<'_>, snapshot: &Snapshot, sink: &mut Sink<'_>) -> Result<()> {
        let contents = contents_of(cut, snapshot);
        sink.begin_part(&contents)?;

        let mut after = None;
        while let Some((owner, catalog)) = read_catalog(snapshot, after)? {
            if cut.slots.contains(owner.home_slot()) {
                sink.add_libraries(owner, dump_libraries(catalog.sources()))?;
            }
            after = Some(owner);
        }

        let label = format!("{} group {}", sink.verb(), cut.chain.timeline.group);
        sink.bar = (self.reader.progress)(&label, contents.sizes.values().sum());
        let wall_offset = snapshot.published.counters.wall_offset;
        let mut check = ValueCheck::default();
        for database in contents.sizes.into_keys() {
            let mut next = Some(ExportPosition::start(database, sink.options.prefix));
            while let Some(position) = next {
                let export = read_batch(snapshot, position)?;
                next = export.next;
                for fragment in export.fragments {
                    if !sink.options.selects(&fragment.info.key)
                        || !cut.slots.contains(slot(&fragment.info.key))
                    {
                        continue;
                    }
                    check.add(&fragment)?;
                    let size = fragment.fragment.content_bytes() as u64;
                    sink.bar.inc(size);
                    sink.restored.index.bytes += size;
                    let expires_at_ms = fragment.expires.map(|at| at.saturating_add_signed(wall_offset));
                    sink.add_fragment(fragment.info, expires_at_ms, fragment.fragment)?;
                    if fragment.is_last {
                        sink.restored.index.keys += 1;
                        sink.end_key()?;
                    }
                }
            }
        }
        sink.bar.finish_and_clear();
        Ok(())
    }
}

impl BackupReader for Moment<'_> {
    fn describe(&self) -> String {
        let cluster = self.reader.catalog.cluster.as_deref().unwrap_or_default();
        format!("backup of cluster {cluster} at {}", format_time(self.time))
    }

    fn outline(&mut self) -> Result<Outline> {
        if self.routes.is_empty() {
            return Ok(Outline { version: 0, bytes: 0 });
        }
        // The group with the most data stands for the others.
        self.replay = None;
        self.routes.sort_by_cached_key(|route| {
            let chain = &route.cut.chain;
            Reverse(chain.base.size() + chain.segments.iter().map(|segment| segment.size).sum::<u64>())
        });
        let snapshot = self.snapshot()?;
        let bytes: u64 = contents_of(&self.routes[0].cut, &snapshot).sizes.values().sum();
        Ok(Outline {
            version: self.highest_version()?.max(snapshot.published.counters.version),
            bytes: bytes.saturating_mul(self.routes.len() as u64),
        })
    }

    fn preview(&mut self, sink: &mut Sink<'_>) -> Result<()> {
        self.read(sink)
    }

    fn check(&mut self) -> Result<()> {
        for route in self.routes.iter().skip(usize::from(self.replay.is_some())) {
            self.reader.read(&route.cut.chain, route.last, || Ok(Check::default())).map_err(add_advice)?;
        }
        Ok(())
    }

    /// Begins with the group that was replayed last, so a single one is downloaded only once.
    fn read(&mut self, sink: &mut Sink<'_>) -> Result<()> {
        for turn in 0..self.routes.len() {
            if turn > 0 {
                self.replay = None;
                self.routes.rotate_left(1);
            }
            let snapshot = self.snapshot()?;
            self.read_group(&self.routes[0].cut, &snapshot, sink)?;
        }
        Ok(())
    }
}

fn contents_of(cut: &Cut<'_>, snapshot: &Snapshot) -> Contents {
    let published = &snapshot.published;
    let selected =
        published.databases.iter().filter(|(number, _)| cut.slots.overlaps(&database_slots(*number)));
    Contents {
        sizes: selected.map(|(number, count)| (number, count.bytes.unsigned_abs())).collect(),
        is_whole: !published.control.whole_uses.is_empty(),
    }
}

fn add_advice(error: Error) -> Error {
    if error.code() != ErrorCode::Corrupt || error.hint_text().is_some() {
        return error;
    }
    error.hint("try an earlier moment; to repair later ones, restart the archiver with --new-base")
}
