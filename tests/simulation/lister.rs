//! A client that repeatedly lists all keys while slots migrate.
//!
//! It requests a page from every group and accepts the pages only if they cover each slot exactly once. It
//! then merges them and continues after the smallest key at which a page was truncated.

use crate::node::{Node, at};
use crate::system::{Endpoint, MS, SECOND, System};
use crate::world::World;
use catstore::cluster::slot_migration::SlotSet;
use catstore::cluster::slots::{SLOT_COUNT, slot};
use catstore::replica::keyspace::{Keyspace, expired};
use catstore::store::keys::{self, record_key};
use catstore::store::record::decode_meta;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The lister's network endpoint.
const LISTER: Endpoint = Endpoint::Client(u64::MAX - 1);

#[derive(Default)]
pub struct Lister {
    /// Start time of the current listing.
    started_at: u64,
    listed: Vec<Vec<u8>>,
    after: Vec<u8>,
    /// The pages received in this round, by group.
    pages: BTreeMap<u32, Page>,
    round: u64,
    /// Time at which the last listing completed.
    last_completed: u64,
}

struct Page {
    keys: Vec<Vec<u8>>,
    /// Whether the page was truncated.
    more: bool,
    /// The slots that the page covers.
    slots: SlotSet,
}

impl Lister {
    /// Checks that a listing completed recently.
    pub fn check_liveness(&self, now: u64) -> Result<(), String> {
        match self.last_completed + 10 * SECOND < now {
            true => Err(format!("no listing completed for {} ms", (now - self.last_completed) / MS)),
            false => Ok(()),
        }
    }
}

impl Node<Keyspace> {
    /// Returns up to `limit` keys after `after`, or `None` if the node cannot serve a lease read.
    fn page(&self, sys: &System, after: &[u8], limit: usize) -> Option<Page> {
        let process = self
            .process
            .as_ref()
            .filter(|process| process.lease > self.clock.ms(sys.now) && !process.slots_changing)?;
        let (state, published) = &process.live;
        let mut page = Page { keys: Vec::new(), more: false, slots: published.slots.assigned_slots() };
        let from = [&keys::record(after)[..], &[0]].concat();
        let scanned = state.scan(&from, keys::RECORDS.1, &mut |row, value| {
            let meta = decode_meta(value).map(|(meta, _)| meta).unwrap_or_default();
            let key = record_key(row).filter(|key| published.slots.owner(slot(key)).is_some());
            page.more = page.keys.len() == limit;
            if page.more {
                return ControlFlow::Break(());
            }
            page.keys.extend(key.filter(|_| !expired(&meta, published.counters.clock)).map(<[u8]>::to_vec));
            ControlFlow::Continue(())
        });
        (scanned.is_ok() && !published.migrations.freezes_any()).then_some(page)
    }
}

impl World {
    /// Requests a page from every group that has not replied in this round.
    pub fn list(&mut self) {
        let delay = self.sys.between(20, 300) * MS;
        self.sys.after(delay, World::list);
        let (round, after) = (self.lister.round, self.lister.after.clone());
        let groups = self.workers.groups();
        if groups.iter().all(|group| self.lister.pages.contains_key(group)) {
            // The only group that had not replied was dissolved.
            self.lister.pages.clear();
        }
        for group in groups {
            let leader = self.workers.leader(group).map(|(node, _)| node.id).filter(|_| !self.sys.one_in(8));
            let worker = leader.or_else(|| self.sys.pick(&self.workers.member_ids(group)));
            let Some(worker) = worker.filter(|_| !self.lister.pages.contains_key(&group)) else { continue };
            let limit = self.sys.between(1, 6) as usize;
            let Some(delay) = self.sys.send(LISTER, Endpoint::Worker(worker)).first().copied() else {
                continue;
            };
            let after = after.clone();
            at::<Keyspace>(&mut self.sys, worker, delay, move |node, sys| {
                if let Some(page) = node.page(sys, &after, limit)
                    && let Some(delay) = sys.send(Endpoint::Worker(worker), LISTER).first()
                {
                    sys.after(*delay, move |world| world.on_page(round, group, page));
                }
            });
        }
    }

    /// Stores a page, and merges the round's pages once every group has replied.
    fn on_page(&mut self, round: u64, group: u32, page: Page) {
        let (groups, now, lister) = (self.workers.groups(), self.sys.now, &mut self.lister);
        if round != lister.round {
            return;
        }
        lister.pages.insert(group, page);
        if groups.iter().any(|group| !lister.pages.contains_key(group)) {
            return;
        }
        lister.round += 1;
        let pages = std::mem::take(&mut lister.pages);
        let covered: u64 = pages.values().map(|page| u64::from(page.slots.count())).sum();
        let union = pages.values().fold(SlotSet::default(), |all, page| all.union(&page.slots));
        if covered != u64::from(SLOT_COUNT) || union.count() != SLOT_COUNT {
            return self.sys.count("inconsistent list pages");
        }
        let ends = pages.values().filter(|page| page.more).filter_map(|page| page.keys.last());
        let end = ends.min().cloned();
        let keys = pages.values().flat_map(|page| &page.keys);
        lister.listed.extend(keys.filter(|key| end.as_ref().is_none_or(|end| *key <= end)).cloned());
        if let Some(end) = end {
            lister.after = end;
            return;
        }
        self.sys.count("listing completed");
        let mut listed = std::mem::take(&mut lister.listed);
        let count = listed.len();
        listed.sort();
        listed.dedup();
        if listed.len() < count {
            self.sys.fail(format!("listing contains a duplicate key: {listed:?}"));
        }
        self.history.lists.push((lister.started_at, now, listed));
        *lister = Lister { started_at: now, round: lister.round, last_completed: now, ..Lister::default() };
    }
}
