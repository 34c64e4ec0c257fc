//! Checks the repository, and deletes what has expired.

use super::{Archiver, Progress, Stream};
use crate::api::SlotSet;
use crate::clock::wall_clock_ms;
use crate::encoding::text::{format_time, pluralize};
use crate::error::Result;
use crate::kv::types::archive::HoldAction;
use crate::transfer::repository::branches::{ArchiverSession, Inventory, write_marker};
use crate::transfer::repository::catalog::{Catalog, MAX_CLOCK_STEP_MS};
use crate::transfer::repository::format::Cause;
use crate::transfer::repository::retention::{Expiry, MAX_SILENCE_MS};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The subject of the problem that a copy of the cluster is archived to the same repository.
const SECOND_WRITER: &str = "the repository has a second writer";

impl Archiver<'_> {
    /// Checks that the repository has what was written to it, reports a gap before a period that starts after
    /// `last_period`, and deletes what has expired.
    pub(super) fn inspect(
        &self,
        written: Vec<(&Arc<Stream>, Progress)>,
        last_period: &mut u64,
    ) -> Result<()> {
        let inventory = self.read_inventory()?;
        let catalog = inventory.catalog(&self.session, self.settings.objects)?;
        let chains = catalog.chains();
        for (stream, Progress { timeline, archived, until, base, .. }) in written {
            let is_whole = chains.iter().any(|chain| chain.timeline == timeline && chain.last() >= archived);
            if base.is_some() && until > 0 && !is_whole {
                stream.break_off(timeline, Cause::Damage);
            }
        }
        if let [.., before, last] = &catalog.periods(&SlotSet::all())[..]
            && std::mem::replace(last_period, *last.start()) < *last.start()
        {
            let [from, to] = [before.end(), last.start()].map(|time| format_time(*time));
            (self.settings.report)(&format!("the moments between {from} and {to} cannot be restored"));
            // No follower notices if, for example, a group was drained before its last entries were archived.
            if !self.has_counted_gap.swap(false, Ordering::Relaxed)
                && let Some(group) = self.settings.client.cached_view().slots.owner(0)
            {
                self.send(group, HoldAction::CountGap)?;
            }
        }
        let tips = inventory.tips(Some(self.session.id), self.settings.objects)?;
        let mut others = inventory.with_sources(&tips);
        others.retain(|other| other.id != self.session.id);
        self.report_second_writer(&inventory, &others);
        self.expire(&inventory, &catalog, &others, &tips)
    }

    /// Reads the inventory, and writes the marker and the sessions of this branch again if they have been lost.
    fn read_inventory(&self) -> Result<Inventory> {
        let objects = self.settings.objects;
        let mut inventory = Inventory::read(objects)?;
        if inventory.marker_problem.is_some() {
            write_marker(objects)?;
        }
        inventory.sessions.entry(self.session.id).or_default();
        for session in self.ancestors.iter().chain([&self.session]) {
            if let Some(found) = inventory.sessions.get_mut(&session.id).filter(|found| found.is_lost()) {
                session.write(objects)?;
                *found = session.clone();
            }
        }
        Ok(inventory)
    }

    fn report_second_writer(&self, inventory: &Inventory, others: &[&ArchiverSession]) {
        let last_times = inventory.last_times();
        let since = wall_clock_ms()
            .saturating_sub(MAX_SILENCE_MS)
            .max(self.session.time)
            .max(self.session.start.moment);
        let Some(other) = others.iter().find(|other| last_times[&other.id] > since + MAX_CLOCK_STEP_MS)
        else {
            return self.resolve(SECOND_WRITER);
        };
        let text = format!(
            "this cluster is branch {:08x}, and its copy or original is branch {:08x}; give the copy \
             another repository",
            self.session.id, other.id
        );
        if self.problems.lock().insert(SECOND_WRITER.to_owned(), text.clone()).is_none() {
            (self.settings.report)(&format!("{SECOND_WRITER}: {text}"));
        }
        self.needs_inspection.store(true, Ordering::Relaxed);
    }

    fn expire(
        &self,
        inventory: &Inventory,
        catalog: &Catalog,
        others: &[&ArchiverSession],
        tips: &[&ArchiverSession],
    ) -> Result<()> {
        let streams = self.streams.lock();
        let ended = streams.iter().filter(|(_, stream)| stream.has_ended.load(Ordering::Relaxed));
        let ended: Vec<u32> = ended.map(|(group, _)| *group).collect();
        drop(streams);
        // Every stream ends when the archiver does.
        if self.is_stopping() {
            return Ok(());
        }
        let others: Vec<Catalog> = others
            .iter()
            .map(|other| inventory.catalog(other, self.settings.objects))
            .collect::<Result<_>>()?;
        let expiry = Expiry {
            inventory,
            session: &self.session,
            catalog,
            others: &others,
            tips,
            ended: &ended,
            now: wall_clock_ms(),
        };
        let expired = expiry.paths();
        if !expired.manifests.is_empty() {
            (self.settings.report)(&format!(
                "deleting {}",
                pluralize(expired.manifests.len() as u64, "expired chain")
            ));
        }
        self.settings.objects.delete(expired.manifests)?;
        self.settings.objects.delete(expired.contents)?;
        self.settings.objects.delete(expired.sessions)
    }
}
