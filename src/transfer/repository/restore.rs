//! Restores a moment from a repository. One group at a time is replayed in a temporary directory, and then read like the
//! snapshot of a backup. Nothing is written to the cluster before every object has been verified.

use super::catalog::{Catalog, Cut, LATEST};
use super::objects::Objects;
use super::playback::replay_database;
use super::route::{ChainReader, Check, Route, scratch_error};
use crate::api::slots::{database_slots, slot, slots_in};
use crate::client::Client;
use crate::encoding::text::format_time;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Snapshot;
use crate::kv::dump::export::{ExportPosition, read_batch, read_catalog};
use crate::kv::dump::replay::Replay;
use crate::kv::rdb::dump_libraries;
use crate::transfer::backup::ValueCheck;
use crate::transfer::destination::Contents;
use crate::transfer::loader::{Incoming, Loader, Rejection};
use crate::transfer::restore::{RestoreOptions, Restored, has_expired};
use indicatif::ProgressBar;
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
        self.catalog
            .warnings(time, &wanted)
            .iter()
            .for_each(|problem| (self.report)(&format!("warning: {problem}")));
        let cuts = self.catalog.choose(time, &wanted).map_err(unchanged)?;
        let complete_until = cuts.iter().map(|cut| cut.chain.until).fold(time, u64::min);
        let source = format!(
            "backup of cluster {} at {}",
            self.catalog.cluster.as_deref().unwrap_or_default(),
            format_time(complete_until)
        );
        (self.report)(&source);
        if cuts.len() > 1 {
            self.objects.keep_downloads(self.scratch);
        }
        let routes: Vec<Route<'_>> = cuts
            .into_iter()
            .map(|cut| Route::find(self.objects, cut, time))
            .collect::<Result<_>>()
            .map_err(unchanged)?;
        let reader = ChainReader {
            objects: self.objects,
            catalog: self.catalog,
            progress: self.progress,
            report: self.report,
        };
        // The first group is verified as it is replayed.
        if client.is_some() {
            for route in routes.iter().skip(1) {
                reader.read(&route.cut.chain, route.last, || Ok(Check)).map_err(unchanged)?;
            }
        }

        let mut loader =
            client.map(|client| Loader::new(client, &self.options.purpose(&source))).transpose()?;
        loader.iter_mut().for_each(|loader| loader.if_absent = self.options.if_absent);
        let mut restored = Restored::default();
        for route in &routes {
            let replay = match self.options.database {
                Some(database) => {
                    replay_database(reader, self.scratch, &route.cut.chain, route.last, database)
                }
                None => reader.read(&route.cut.chain, route.last, || Replay::new(self.scratch)),
            };
            let result = replay.and_then(|mut replay| {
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
