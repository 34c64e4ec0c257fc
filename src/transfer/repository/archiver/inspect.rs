//! Lists the repository from time to time, to compare it with what the archiver believes, and to delete what has
//! expired.
//!
//! Suppose that the archiver has written entries 1 to 900 of group 0, and somebody deletes the segment with entries
//! 400 to 500. The next inspection finds a chain that ends at 399, so it breaks the timeline off, and the group starts
//! another one with a new base. The inspection after that finds a new restorable period, and reports the gap before it.
//!
//! Now suppose that a copy of the cluster is archived to the same repository. Its sessions form another
//! [branch](crate::transfer::repository::branches). While that grows, it is reported as a second writer. Nothing that
//! it needs is deleted.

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
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The subject of the problem that a copy of the cluster is archived to the same repository.
const SECOND_WRITER: &str = "the repository has a second writer";

/// What one inspection remembers for the next.
pub(super) struct Inspector {
    /// When the last restorable period starts, in Unix milliseconds. A gap before it has been reported.
    last_period_start: u64,
}

impl Inspector {
    pub fn new(catalog: &Catalog) -> Inspector {
        Inspector {
            last_period_start: catalog.periods(&SlotSet::all()).last().map_or(0, |period| *period.start()),
        }
    }

    /// Returns the time between the last two periods of `catalog`, unless an earlier call has returned it.
    fn find_new_gap(&mut self, catalog: &Catalog) -> Option<Range<u64>> {
        let [.., before, last] = &catalog.periods(&SlotSet::all())[..] else { return None };
        let known_start = std::mem::replace(&mut self.last_period_start, *last.start());
        (known_start < *last.start()).then_some(*before.end()..*last.start())
    }
}

/// The branches of a repository, each as its last session.
struct Branches<'a> {
    /// Those that no session continues, including the archiver's own.
    tips: Vec<&'a ArchiverSession>,
    /// Those of other clusters: a copy, an original, or the cluster that this one was restored from.
    others: Vec<&'a ArchiverSession>,
}

impl Archiver<'_> {
    /// Inspects the repository. `written` has the progress of each group's stream, from before the listing.
    pub(super) fn inspect(
        &self,
        inspector: &mut Inspector,
        written: Vec<(&Arc<Stream>, Progress)>,
    ) -> Result<()> {
        let inventory = self.read_inventory()?;
        let catalog = inventory.catalog(&self.session, self.settings.objects)?;

        // A stream that has written a base and a segment must find a chain up to its last entry.
        let chains = catalog.chains();
        for (stream, Progress { timeline, archived, until, base, .. }) in written {
            let is_whole = chains.iter().any(|chain| chain.timeline == timeline && chain.last() >= archived);
            if base.is_some() && until > 0 && !is_whole {
                stream.break_off(timeline, Cause::Damage);
            }
        }
        if let Some(gap) = inspector.find_new_gap(&catalog) {
            self.report_gap(gap)?;
        }

        // Other branches matter as a mistake of the operator, and for what they still need.
        let tips = inventory.tips(Some(self.session.id), self.settings.objects)?;
        let mut others = inventory.with_sources(&tips);
        others.retain(|other| other.id != self.session.id);
        self.report_second_writer(&inventory, &others);
        self.expire(&inventory, &catalog, &Branches { tips, others })
    }

    /// Prints `gap`, and counts it in the cluster's metrics unless the stream of a group has done so. None has if, for
    /// example, a group was drained before its last entries were archived.
    fn report_gap(&self, gap: Range<u64>) -> Result<()> {
        let [from, to] = [gap.start, gap.end].map(format_time);
        (self.settings.report)(&format!("the moments between {from} and {to} cannot be restored"));
        if !self.has_counted_gap.swap(false, Ordering::Relaxed)
            && let Some(group) = self.settings.client.cached_view().slots.owner(0)
        {
            self.send(group, HoldAction::CountGap)?;
        }
        Ok(())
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

    /// Reports another branch that has written recently, and since this session began. Otherwise it withdraws
    /// the report.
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

    /// Deletes the objects that no branch needs any more. Manifests go first, so that no base is listed
    /// without its parts.
    fn expire(&self, inventory: &Inventory, catalog: &Catalog, branches: &Branches<'_>) -> Result<()> {
        let Branches { tips, others } = branches;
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
