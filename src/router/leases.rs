//! Keeps chunked values readable for the node that forwarded a request.
//!
//! Evaluation pins a chunked value, but a pin cannot cross the network. The serving node therefore keeps the pins
//! of a response under a *lease*. The forwarding node releases the lease when it drops the last of those values. If
//! it never does, the lease expires. Chunks can still be read afterwards, unless their value has been replaced.

use super::Router;
use super::endpoints::ReleaseChunks;
use crate::kv::{ChunkLease, ChunkedValue, Response};
use crate::rpc;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a lease lasts without a read.
const LEASE_TTL: Duration = Duration::from_secs(120);
/// Maximum number of pinned values. When it is exceeded, the oldest leases are released early.
const MAX_LEASED_VALUES: usize = 100_000;

/// The leases that this node has granted.
#[derive(Default)]
pub(super) struct Leases {
    /// IDs increase, so the first lease is the oldest.
    by_id: BTreeMap<u64, PinLease>,
    next_id: u64,
    values: usize,
}

struct PinLease {
    /// Keeps the values pinned. If the request was relayed, this keeps the lease on the leader alive instead.
    values: Vec<ChunkedValue>,
    expires: Duration,
}

impl Leases {
    fn grant(&mut self, values: Vec<ChunkedValue>, now: Duration) -> u64 {
        while self.values + values.len() > MAX_LEASED_VALUES
            && let Some(oldest) = self.by_id.keys().next().copied()
        {
            self.release(oldest);
        }
        if self.next_id == 0 {
            // Avoids reusing the lease IDs of an earlier process, whose holders may still release them.
            self.next_id = crate::clock::wall_clock_ms() << 20;
        }
        self.next_id += 1;
        self.values += values.len();
        self.by_id.insert(self.next_id, PinLease { values, expires: now + LEASE_TTL });
        self.next_id
    }

    /// Extends a lease. If the request was relayed, returns the corresponding lease on the leader.
    pub(super) fn renew(&mut self, id: u64, now: Duration) -> Option<ChunkLease> {
        let lease = self.by_id.get_mut(&id)?;
        lease.expires = now + LEASE_TTL;
        lease.values.first()?.lease.clone()
    }

    pub(super) fn release(&mut self, id: u64) {
        if let Some(lease) = self.by_id.remove(&id) {
            self.values -= lease.values.len();
        }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.by_id.retain(|_, lease| now < lease.expires);
        self.values = self.by_id.values().map(|lease| lease.values.len()).sum();
    }
}

/// A guard that releases a lease on another node when dropped.
struct HeldLease {
    client: rpc::Client,
    lease: ChunkLease,
}

impl Drop for HeldLease {
    fn drop(&mut self) {
        self.client.notify::<ReleaseChunks>(&self.lease.address, &self.lease.id, None);
    }
}

impl Router {
    /// Keeps the chunked values of a response pinned after it has been sent. Returns `None` if there are
    /// none.
    pub(super) fn grant_lease(&self, response: &mut Response) -> Option<u64> {
        let mut values = Vec::new();
        for_each_chunked(response, |value| values.push(value.clone()));
        (!values.is_empty()).then(|| self.leases.lock().grant(values, self.now()))
    }

    /// Ties the chunked values of a response from `address` to the lease `id`.
    pub(super) fn adopt_lease(&self, address: &str, id: u64, response: &mut Response) {
        let lease = ChunkLease { address: address.to_owned(), id };
        let held = Arc::new(HeldLease { client: self.client.clone(), lease: lease.clone() });
        for_each_chunked(response, |value| {
            value.lease = Some(lease.clone());
            value.pin = Some(held.clone());
        });
    }
}

fn for_each_chunked(response: &mut Response, mut visit: impl FnMut(&mut ChunkedValue)) {
    response.results.iter_mut().flatten().for_each(|outcome| outcome.for_each_chunked(&mut visit));
}
