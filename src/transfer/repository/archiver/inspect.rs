//! Checks the repository, and deletes what has expired.

use super::{Archiver, Progress, Stream};
use crate::api::SlotSet;
use crate::clock::wall_clock_ms;
use crate::encoding::text::{format_time, pluralize};
use crate::error::Result;
use crate::kv::types::archive::HoldAction;
use crate::transfer::repository::catalog::Catalog;
use crate::transfer::repository::format::TimelineId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Archiver<'_> {
    /// Checks that the repository has what was written to it, reports a gap before a period that starts after `last_period`,
    /// and deletes what has expired.
    pub(super) fn inspect(
        &self,
        written: Vec<(&Arc<Stream>, Progress)>,
        last_period: &mut u64,
    ) -> Result<()> {
        self.claim(|| Ok(()))?;
        let catalog = Catalog::read(self.settings.objects)?;
        let chains = catalog.chains();
        for (stream, Progress { timeline, archived, until, base, .. }) in written {
            let is_whole = chains.iter().any(|chain| chain.timeline == timeline && chain.last() >= archived);
            if base.is_some() && until > 0 && !is_whole {
                stream.break_off(timeline, "objects are missing from the repository");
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
        self.expire(&catalog)
    }

    fn expire(&self, catalog: &Catalog) -> Result<()> {
        let streams = self.streams.lock();
        let has_ended =
            |group| streams.get(&group).is_some_and(|stream| stream.has_ended.load(Ordering::Relaxed));
        let last: BTreeMap<u32, TimelineId> = catalog.timelines.keys().map(|id| (id.group, *id)).collect();
        let open: Vec<TimelineId> = last.into_values().filter(|id| !has_ended(id.group)).collect();
        drop(streams);
        // Every timeline ends when the archiver does.
        if self.is_stopping() {
            return Ok(());
        }
        let expired = catalog.expired(wall_clock_ms(), self.settings.keep.as_millis() as u64, &open);
        if !expired[0].is_empty() {
            (self.settings.report)(&format!(
                "deleting {}",
                pluralize(expired[0].len() as u64, "expired chain")
            ));
        }
        expired.into_iter().try_for_each(|paths| self.settings.objects.delete(paths))
    }
}
