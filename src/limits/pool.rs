//! The accountant for every resource that tenants share, and the rule for their shares.

use crate::access::Tenant;
use crate::error::{Error, ErrorCode, Result};
use crate::system::{scale_to_machine, scale_to_memory};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::oneshot;

/// A tenant may hold this many times the amount that remains free, so three quarters of an otherwise unused resource.
const SHARE_RATIO: usize = 3;

/// Returns whether `tenant`, which holds `own` of a resource that has `free` left, may take `more`.
///
/// The share depends on what remains free, so something remains however many tenants take all that they can. This is
/// the dynamic threshold of Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches",
/// 1998. Administrators have no share, and a tenant that holds nothing may take the last unit.
pub fn is_within_share(tenant: Tenant, own: usize, more: usize, free: usize) -> bool {
    let is_exempt = tenant == Tenant::ADMIN || own + more <= 1;
    free.checked_sub(more).is_some_and(|left| is_exempt || own + more <= SHARE_RATIO * left)
}

/// Returns how much a tenant may hold of a resource of this size if no other tenant uses it.
pub fn full_share(size: usize) -> usize {
    size / (SHARE_RATIO + 1) * SHARE_RATIO
}

/// The capacity of a [`Pool`].
#[derive(Debug, Clone, Copy)]
pub enum Capacity {
    /// This many bytes on a node with at least 2 GiB of memory, and proportionally fewer on a smaller one.
    Bytes(usize),
    /// This many items, scaled in the same way.
    Items(usize),
    /// This many tasks at a time for every four CPUs; see [`scale_to_machine`].
    Tasks(usize),
    /// This many items on every node.
    Fixed(usize),
}

/// A limited resource of this process.
#[derive(Debug)]
pub struct Pool {
    /// What holds the resource, as a plural noun.
    pub(super) holders: &'static str,
    pub(super) capacity: Capacity,
    /// The sum of [`Ledger::held`], readable without the lock.
    held: AtomicUsize,
    ledger: Mutex<Ledger>,
}

#[derive(Debug)]
struct Ledger {
    held: BTreeMap<Tenant, usize>,
    /// The tenants that are waiting, in the order in which they take turns. No queue is empty.
    waiting: VecDeque<(Tenant, VecDeque<Waiter>)>,
}

type Waiter = (usize, oneshot::Sender<Reservation>);

/// An amount that a tenant holds of a [`Pool`], until the reservation is dropped. Keep it next to what it pays for.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    pool: &'static Pool,
    tenant: Tenant,
    amount: usize,
}

impl Pool {
    pub const fn new(holders: &'static str, capacity: Capacity) -> Pool {
        let ledger = Ledger { held: BTreeMap::new(), waiting: VecDeque::new() };
        Pool { holders, capacity, held: AtomicUsize::new(0), ledger: Mutex::new(ledger) }
    }

    pub fn limit(&self) -> usize {
        match self.capacity {
            Capacity::Bytes(full) | Capacity::Items(full) => scale_to_memory(full).max(1),
            Capacity::Tasks(base) => scale_to_machine(base).max(1),
            Capacity::Fixed(limit) => limit,
        }
    }

    /// Returns the amount that all tenants hold together.
    pub fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    /// Returns the number of requests that are waiting in [`Pool::acquire`].
    pub fn waiting(&self) -> usize {
        let ledger = self.ledger.lock();
        ledger.waiting.iter().flat_map(|(_, queue)| queue).filter(|(_, waiter)| !waiter.is_closed()).count()
    }

    /// Returns whether so little is held that the resource can be spent on optimizations such as prefetching.
    pub fn is_idle(&self) -> bool {
        self.held() < self.limit() / 8
    }

    /// Returns whether at least half of the pool is free.
    pub fn is_half_free(&self) -> bool {
        self.held() <= self.limit() / 2
    }

    /// Returns whether [`Reservation::grow_or_overdraw`] would currently succeed.
    pub fn admits(&self, tenant: Tenant, amount: usize) -> bool {
        self.is_idle() || self.fits(&self.ledger.lock().held, tenant, amount)
    }

    /// Returns the tenant that holds the most.
    pub fn largest_holder(&self) -> Option<Tenant> {
        self.ledger.lock().held.iter().max_by_key(|(_, held)| **held).map(|(tenant, _)| *tenant)
    }

    /// Returns a reservation that holds nothing yet.
    pub fn empty(&'static self, tenant: Tenant) -> Reservation {
        Reservation { pool: self, tenant, amount: 0 }
    }

    /// Reserves `amount`, or fails like [`Reservation::grow`].
    pub fn reserve(&'static self, tenant: Tenant, amount: usize) -> Result<Reservation> {
        let mut reservation = self.empty(tenant);
        reservation.grow(amount).map(|()| reservation)
    }

    /// Waits until `amount` can be reserved. Waiting tenants take turns.
    pub async fn acquire(&'static self, tenant: Tenant, amount: usize) -> Reservation {
        let granted = {
            let Ledger { held, waiting } = &mut *self.ledger.lock();
            let position = waiting.iter().position(|(waiting, _)| *waiting == tenant);
            if position.is_none() && self.fits(held, tenant, amount) {
                self.add(held, tenant, amount);
                return Reservation { pool: self, tenant, amount };
            }
            let position = position.unwrap_or_else(|| {
                waiting.push_back((tenant, VecDeque::new()));
                waiting.len() - 1
            });
            let (sender, granted) = oneshot::channel();
            let (_, queue) = &mut waiting[position];
            if queue.len() == queue.capacity() {
                queue.retain(|(_, waiter)| !waiter.is_closed());
            }
            queue.push_back((amount, sender));
            granted
        };
        // The waiters ahead of this one may have given up.
        self.release(tenant, 0);
        granted.await.unwrap_or_else(|_| self.empty(tenant))
    }

    fn fits(&self, held: &BTreeMap<Tenant, usize>, tenant: Tenant, more: usize) -> bool {
        let own = held.get(&tenant).copied().unwrap_or(0);
        let Some(free) = self.limit().checked_sub(self.held() - self.overdraft_of_others(held, tenant))
        else {
            return false;
        };
        // The last unit is for a database that has none, so one with two tenants cannot take all of a small pool.
        let has_sibling =
            || tenant.sibling().is_some_and(|sibling| held.get(&sibling).is_some_and(|held| *held > 0));
        is_within_share(tenant, own, more, free) && !(more == free && has_sibling())
    }

    /// Returns how much other tenants hold beyond a full share. One item that is larger than the pool must
    /// not keep everyone else from using it.
    fn overdraft_of_others(&self, held: &BTreeMap<Tenant, usize>, tenant: Tenant) -> usize {
        let share = full_share(self.limit());
        if self.held() <= share || !matches!(self.capacity, Capacity::Bytes(_)) {
            return 0;
        }
        let others = held.iter().filter(|(other, _)| ![tenant, Tenant::ADMIN].contains(other));
        others.map(|(_, held)| held.saturating_sub(share)).max().unwrap_or(0)
    }

    fn add(&self, held: &mut BTreeMap<Tenant, usize>, tenant: Tenant, amount: usize) {
        *held.entry(tenant).or_default() += amount;
        self.held.fetch_add(amount, Relaxed);
    }

    fn release(&'static self, tenant: Tenant, amount: usize) {
        // Sent after the lock is released, because a grant that cannot be delivered is dropped.
        let mut grants = Vec::new();
        {
            let Ledger { held, waiting } = &mut *self.ledger.lock();
            held.entry(tenant).and_modify(|held| *held -= amount);
            self.held.fetch_sub(amount, Relaxed);
            let mut position = 0;
            while let Some((tenant, queue)) = waiting.get_mut(position) {
                let tenant = *tenant;
                let is_abandoned = queue[0].1.is_closed();
                if !is_abandoned && !self.fits(held, tenant, queue[0].0) {
                    position += 1;
                    continue;
                }
                if let Some((amount, waiter)) = queue.pop_front()
                    && !is_abandoned
                {
                    self.add(held, tenant, amount);
                    grants.push((waiter, Reservation { pool: self, tenant, amount }));
                }
                let turn = waiting.remove(position);
                waiting.extend(turn.filter(|(_, queue)| !queue.is_empty()));
            }
        }
        grants.into_iter().for_each(|(waiter, reservation)| drop(waiter.send(reservation)));
    }

    /// Returns the error for a request that has not got `amount`.
    pub fn exhausted(&self, amount: usize) -> Error {
        let holders = self.holders;
        let is_full = self.held() + amount > self.limit();
        let detail = match (self.capacity, is_full) {
            (Capacity::Bytes(_), true) => format!("{holders} hold too much of this node's memory"),
            (Capacity::Bytes(_), false) => {
                format!("this token has used up its share of the memory for {holders}")
            }
            (Capacity::Items(_) | Capacity::Tasks(_) | Capacity::Fixed(_), true) => {
                format!("this node has too many {holders}")
            }
            (Capacity::Items(_) | Capacity::Tasks(_) | Capacity::Fixed(_), false) => {
                format!("this token has too many {holders}")
            }
        };
        Error::new(ErrorCode::Overloaded, detail).hint("retry in a moment, with fewer or smaller ones")
    }
}

impl Reservation {
    /// Reserves `more`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Overloaded`], and reserves nothing, if that exceeds the pool or the tenant's share.
    pub fn grow(&mut self, more: usize) -> Result<()> {
        let held = &mut self.pool.ledger.lock().held;
        if !self.pool.fits(held, self.tenant, more) {
            return Err(self.pool.exhausted(more));
        }
        self.pool.add(held, self.tenant, more);
        self.amount += more;
        Ok(())
    }

    /// Like [`Reservation::grow`], but an idle pool admits any amount, so that the largest item is never rejected.
    pub fn grow_or_overdraw(&mut self, more: usize) -> Result<()> {
        if !self.pool.is_idle() {
            return self.grow(more);
        }
        self.set_unchecked(self.amount + more);
        Ok(())
    }

    /// Changes the reservation to `amount`. Fails like [`Reservation::grow`], also if the tenant is still
    /// over its share.
    pub fn resize(&mut self, amount: usize) -> Result<()> {
        self.set_unchecked(amount.min(self.amount));
        self.grow(amount - self.amount)
    }

    /// Changes the reservation to `amount` regardless of the limits, for memory that is already allocated.
    pub fn set_unchecked(&mut self, amount: usize) {
        match std::mem::replace(&mut self.amount, amount) {
            before if before > amount => self.pool.release(self.tenant, before - amount),
            before if before < amount => {
                self.pool.add(&mut self.pool.ledger.lock().held, self.tenant, amount - before);
            }
            _ => {}
        }
    }

    pub fn amount(&self) -> usize {
        self.amount
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set_unchecked(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn tenants_that_take_all_they_can_leave_something_for_the_next() {
        static POOL: Pool = Pool::new("things", Capacity::Fixed(10_000));
        let take_all = |tenant| std::iter::from_fn(|| POOL.reserve(tenant, 10).ok()).collect::<Vec<_>>();
        let held = [Tenant(7), Tenant(8), Tenant(9), Tenant::ADMIN].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [750, 187, 47, 16]);
        assert_eq!(POOL.largest_holder(), Some(Tenant(7)));
        drop(held);
        assert_eq!(POOL.held(), 0);
    }

    #[test]
    fn readers_and_writers_of_one_database_leave_the_last_unit_to_another() {
        static POOL: Pool = Pool::new("things", Capacity::Fixed(2));
        let writers = crate::access::Caller::writer_of(1).tenant();
        let _held = POOL.reserve(writers, 1).unwrap();
        assert!(POOL.reserve(writers.sibling().unwrap(), 1).is_err());
        assert!(POOL.reserve(crate::access::Caller::writer_of(2).tenant(), 1).is_ok());
    }

    #[test]
    fn one_item_that_overdraws_the_pool_leaves_room_for_other_tenants() {
        static POOL: Pool = Pool::new("things", Capacity::Bytes(1 << 20));
        let mut large = POOL.empty(Tenant(1));
        large.grow_or_overdraw(2 * POOL.limit()).unwrap();
        assert!(POOL.reserve(Tenant(1), 2).is_err());
        assert!(POOL.reserve(Tenant(2), POOL.limit() / 8).is_ok());
        assert!(POOL.reserve(Tenant(2), POOL.limit() / 4).is_err());
    }

    #[test]
    fn waiting_tenants_take_turns() {
        static POOL: Pool = Pool::new("things", Capacity::Fixed(1));
        let mut held = POOL.acquire(Tenant(7), 1).now_or_never();
        let mut waiters = [7, 7, 7, 8].map(|tenant| Some(Box::pin(POOL.acquire(Tenant(tenant), 1))));
        assert!(waiters.iter_mut().flatten().all(|waiter| waiter.now_or_never().is_none()));
        waiters[1] = None;
        assert_eq!(POOL.waiting(), 3);
        for next in [0, 3, 2] {
            drop(held);
            held = waiters[next].take().unwrap().now_or_never();
            assert!(held.is_some(), "waiter {next}");
        }
    }
}
