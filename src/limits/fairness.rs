//! Divides a node's resources among tenants, so that one tenant's load cannot starve another.
//!
//! A [`Quota`] is for resources that are held for a long time; it rejects requests that exceed the limit. A
//! [`FairSemaphore`] is for queues: a tenant's excess requests wait in a separate queue instead of ahead of
//! other tenants' requests.

use crate::access::Tenant;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limit on a resource, with a guaranteed share for each tenant.
///
/// Any tenant may use the resource up to the limit. Once that is reached, only tenants below their guaranteed share
/// get more. The share shrinks as more tenants become active, so the excess over the limit grows only
/// logarithmically with the number of tenants.
pub struct Quota {
    limit: usize,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    /// The amount held by each tenant. Tenants that hold nothing have no entry.
    tenants: HashMap<Tenant, usize>,
}

/// An amount acquired from a [`Quota`]; released on drop.
pub struct QuotaShare {
    quota: Arc<Quota>,
    tenant: Tenant,
    amount: usize,
}

impl Quota {
    /// Creates a quota with the given limit.
    pub fn new(limit: usize) -> Arc<Quota> {
        Arc::new(Quota { limit, usage: Mutex::default() })
    }

    /// Returns the limit. Once it is reached, tenants can acquire only their guaranteed share.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the total amount held by all tenants.
    pub fn held(&self) -> usize {
        self.usage.lock().total
    }

    /// Takes `amount`, unless that exceeds the limit and `tenant` already has its guaranteed share.
    pub fn try_take(self: &Arc<Quota>, tenant: Tenant, amount: usize) -> Option<QuotaShare> {
        let mut usage = self.usage.lock();
        let shares = if tenant == Tenant::ADMIN { 4 } else { 32 + usage.tenants.len() };
        let is_guaranteed =
            usage.tenants.get(&tenant).is_none_or(|held| held + amount <= self.limit / shares);
        if usage.total + amount > self.limit && !is_guaranteed {
            return None;
        }
        usage.total += amount;
        *usage.tenants.entry(tenant).or_default() += amount;
        Some(QuotaShare { quota: Arc::clone(self), tenant, amount })
    }
}

impl Drop for QuotaShare {
    fn drop(&mut self) {
        let mut usage = self.quota.usage.lock();
        usage.total -= self.amount;
        let held = usage.tenants.entry(self.tenant).or_default();
        *held -= self.amount;
        if *held == 0 {
            usage.tenants.remove(&self.tenant);
        }
    }
}

/// Limits the number of permits that each tenant holds or waits for.
struct TenantWindows {
    size: usize,
    windows: Mutex<HashMap<Tenant, Arc<Semaphore>>>,
}

impl TenantWindows {
    fn new(size: usize) -> TenantWindows {
        TenantWindows { size: size.max(1), windows: Mutex::default() }
    }

    /// Waits for a free slot in the tenant's window. The semaphores are never closed, so this never returns `None`.
    async fn enter(&self, tenant: Tenant) -> Option<OwnedSemaphorePermit> {
        let window = {
            let mut windows = self.windows.lock();
            if !windows.contains_key(&tenant) {
                windows.retain(|_, window| Arc::strong_count(window) > 1);
            }
            Arc::clone(windows.entry(tenant).or_insert_with(|| Arc::new(Semaphore::new(self.size))))
        };
        window.acquire_owned().await.ok()
    }
}

/// A semaphore that limits each non-admin tenant to holding or waiting for at most half of the permits.
pub struct FairSemaphore {
    shared: Arc<Semaphore>,
    tenants: TenantWindows,
}

/// A permit from a [`FairSemaphore`], released when the last clone is dropped. Blocking work must own a clone,
/// because it keeps running when its client disconnects.
#[derive(Clone)]
pub struct FairPermit {
    _permits: Arc<[Option<OwnedSemaphorePermit>; 2]>,
}

impl FairSemaphore {
    /// Creates a semaphore with `permits` permits, or one if that is zero.
    pub fn new(permits: usize) -> FairSemaphore {
        FairSemaphore {
            shared: Arc::new(Semaphore::new(permits.max(1))),
            tenants: TenantWindows::new(permits / 2),
        }
    }

    /// Waits for a permit on behalf of `tenant`.
    pub async fn acquire_for(&self, tenant: Tenant) -> FairPermit {
        let own = if tenant == Tenant::ADMIN { None } else { self.tenants.enter(tenant).await };
        FairPermit { _permits: Arc::new([own, Arc::clone(&self.shared).acquire_owned().await.ok()]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn new_tenant_gets_a_share_of_an_exhausted_quota() {
        let quota = Quota::new(10_000);
        let mut shares = Vec::new();
        for tenant in (1..200).map(Tenant).chain([Tenant::ADMIN]) {
            let before = shares.len();
            shares.extend(std::iter::from_fn(|| quota.try_take(tenant, 10)));
            assert!(shares.len() >= before + 4, "{tenant:?}");
        }
        assert!(quota.held() < 35_000);
        drop(shares);
        assert_eq!((quota.held(), quota.usage.lock().tenants.len()), (0, 0));
    }

    #[test]
    fn a_tenant_queues_behind_its_own_requests() {
        let semaphore = FairSemaphore::new(2);
        let first = semaphore.acquire_for(Tenant::READERS).now_or_never().unwrap();
        let mut second = Box::pin(semaphore.acquire_for(Tenant::READERS));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(semaphore.acquire_for(Tenant::WRITERS).now_or_never().is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
