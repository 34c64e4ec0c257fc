//! A client that lists all keys, again and again, while slots move: it asks every group for a page, believes the pages only
//! if each slot is covered once, merges them, and goes on behind the first place where one of them ended.

use crate::node::{Node, at};
use crate::system::{MS, Place, SECOND, System};
use crate::world::World;
use catstore::cluster::slot_migration::SlotSet;
use catstore::cluster::slots::{SLOT_COUNT, slot};
use catstore::replica::keyspace::{Keyspace, expired};
use catstore::store::keys::{self, record_key};
use catstore::store::record::decode_meta;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Where it is, for the network.
const LISTER: Place = Place::Client(u64::MAX - 1);

/// The client.
#[derive(Default)]
pub struct Lister {
    /// When the list under way began.
    began: u64,
    listed: Vec<Vec<u8>>,
    after: Vec<u8>,
    /// The pages that begin there.
    pages: BTreeMap<u32, Page>,
    round: u64,
    /// When a list was complete last.
    complete: u64,
}

/// A page of a group.
struct Page {
    keys: Vec<Vec<u8>>,
    /// True if there are more behind them.
    more: bool,
    /// The slots that the page covers.
    slots: SlotSet,
}

impl Lister {
    /// What must hold at the end: a list was complete lately.
    pub fn judge(&self, now: u64) -> Result<(), String> {
        match self.complete + 10 * SECOND < now {
            true => Err(format!("no list was complete for {} ms", (now - self.complete) / MS)),
            false => Ok(()),
        }
    }
}

impl Node<Keyspace> {
    /// So many keys at most behind this one, if it may read them by lease.
    fn page(&self, sys: &System, after: &[u8], limit: usize) -> Option<Page> {
        let up = self.up.as_ref().filter(|up| up.lease > self.clock.ms(sys.now) && !up.shifting)?;
        let (state, published) = &up.live;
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
    /// Asks every group for the page that is missing.
    pub fn list(&mut self) {
        let soon = self.sys.between(20, 300) * MS;
        self.sys.after(soon, World::list);
        let (round, after) = (self.lister.round, self.lister.after.clone());
        let groups = self.workers.groups();
        if groups.iter().all(|group| self.lister.pages.contains_key(group)) {
            // The group whose page was missing has gone.
            self.lister.pages.clear();
        }
        for group in groups {
            let leader = self.workers.leader(group).map(|(node, _)| node.id).filter(|_| !self.sys.one_in(8));
            let worker = leader.or_else(|| self.sys.pick(&self.workers.there(group)));
            let Some(worker) = worker.filter(|_| !self.lister.pages.contains_key(&group)) else { continue };
            let limit = self.sys.between(1, 6) as usize;
            let Some(delay) = self.sys.send(LISTER, Place::Worker(worker)).first().copied() else { continue };
            let after = after.clone();
            at::<Keyspace>(&mut self.sys, worker, delay, move |node, sys| {
                if let Some(page) = node.page(sys, &after, limit)
                    && let Some(delay) = sys.send(Place::Worker(worker), LISTER).first()
                {
                    sys.after(*delay, move |world| world.take_page(round, group, page));
                }
            });
        }
    }

    /// A page arrives. Once all are there they are merged, if they cover each slot once.
    fn take_page(&mut self, round: u64, group: u32, page: Page) {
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
            return self.sys.count("pages that do not fit together");
        }
        let ends = pages.values().filter(|page| page.more).filter_map(|page| page.keys.last());
        let end = ends.min().cloned();
        let keys = pages.values().flat_map(|page| &page.keys);
        lister.listed.extend(keys.filter(|key| end.as_ref().is_none_or(|end| *key <= end)).cloned());
        if let Some(end) = end {
            lister.after = end;
            return;
        }
        self.sys.count("list of keys");
        let mut listed = std::mem::take(&mut lister.listed);
        let count = listed.len();
        listed.sort();
        listed.dedup();
        if listed.len() < count {
            self.sys.fail(format!("a list holds a key twice: {listed:?}"));
        }
        self.history.lists.push((lister.began, now, listed));
        *lister = Lister { began: now, round: lister.round, complete: now, ..Lister::default() };
    }
}
