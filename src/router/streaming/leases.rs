//! Keeps chunked values and streamed replies readable for the node that forwarded a request.
//!
//! Evaluation pins their rows, but a pin cannot cross the network. The serving node therefore keeps the pins
//! of a response under a *lease*. The forwarding node releases the lease when it drops the last of those pins. If
//! it never does, the lease expires. Chunks can still be read afterwards, unless their value has been replaced.

use crate::clock::Instant;
use crate::kv::{Pin, PinLease, Response};
use crate::router::endpoints::ReleasePins;
use crate::rpc;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long the client of a download may accept nothing. A proxy in front of a reader of 20 kB a second has
/// buffers of several MB, and keeps its window closed for over a minute at a time.
pub const DOWNLOAD_TIMEOUT_MS: u32 = 300_000;
/// How long a lease lasts without a read. It outlasts the longest pause of a download.
const LEASE_TTL: Duration = Duration::from_millis(DOWNLOAD_TIMEOUT_MS as u64 + 30_000);
/// Maximum number of pinned values. When it is exceeded, the oldest leases are released early.
const MAX_LEASED_VALUES: usize = 100_000;

/// The leases that this node grants and holds.
pub(in crate::router) struct Leases {
    client: rpc::Client,
    granted: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// IDs increase, so the first lease is the oldest.
    by_id: BTreeMap<u64, Granted>,
    next_id: u64,
    values: usize,
}

struct Granted {
    /// Keeps the values pinned. If the request was relayed, this keeps the lease on the leader alive instead.
    values: Arc<[Pin]>,
    expires: Instant,
}

impl Table {
    fn insert(&mut self, values: Vec<Pin>) -> u64 {
        while self.values + values.len() > MAX_LEASED_VALUES
            && let Some(oldest) = self.by_id.keys().next().copied()
        {
            self.remove(oldest);
        }
        if self.next_id == 0 {
            // Avoids reusing the lease IDs of an earlier process, whose holders may still release them.
            self.next_id = crate::clock::wall_clock_ms() << 20;
        }
        self.next_id += 1;
        self.values += values.len();
        self.by_id
            .insert(self.next_id, Granted { values: values.into(), expires: Instant::now() + LEASE_TTL });
        self.next_id
    }

    fn remove(&mut self, id: u64) {
        if let Some(lease) = self.by_id.remove(&id) {
            self.values -= lease.values.len();
        }
    }
}

/// A guard that releases a lease on another node when dropped.
struct HeldLease {
    client: rpc::Client,
    lease: PinLease,
}

impl Drop for HeldLease {
    fn drop(&mut self) {
        self.client.notify::<ReleasePins>(&self.lease.address, &self.lease.id, None);
    }
}

impl Leases {
    pub(super) fn new(client: rpc::Client) -> Leases {
        Leases { client, granted: Mutex::default() }
    }

    /// Extends a lease, and returns its pins. There are none if it has expired.
    pub(super) fn renew(&self, id: u64) -> Arc<[Pin]> {
        let mut granted = self.granted.lock();
        let Some(lease) = granted.by_id.get_mut(&id) else { return Arc::default() };
        lease.expires = Instant::now() + LEASE_TTL;
        Arc::clone(&lease.values)
    }

    pub fn release(&self, id: u64) {
        self.granted.lock().remove(id);
    }

    /// Releases the leases that have not been renewed in time.
    pub fn expire(&self, now: Instant) {
        let mut granted = self.granted.lock();
        granted.by_id.retain(|_, lease| now < lease.expires);
        granted.values = granted.by_id.values().map(|lease| lease.values.len()).sum();
    }

    /// Keeps the pins of a response after it has been sent. Returns `None` if there are
    /// none.
    pub fn grant(&self, response: &mut Response) -> Option<u64> {
        let mut values = Vec::new();
        response.for_each_pin(|pin, _| values.push(pin.clone()));
        (!values.is_empty()).then(|| self.granted.lock().insert(values))
    }

    /// Ties the pins of a response from `address` to the lease `id`.
    pub fn adopt(&self, address: &str, id: u64, response: &mut Response) {
        let lease = PinLease { address: address.to_owned(), id };
        let held = Arc::new(HeldLease { client: self.client.clone(), lease: lease.clone() });
        response.for_each_pin(|pin, _| *pin = Pin { guard: Some(held.clone()), lease: Some(lease.clone()) });
    }
}
