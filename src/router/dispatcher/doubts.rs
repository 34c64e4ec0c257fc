//! The writes whose outcome this node has reported as unknown, and which may still take effect.
//!
//! A client that gets such an error reads the key, to learn whether it must repeat the write. A write that took effect
//! after that read would then be applied twice. So a node sends a group nothing else of the same application until it
//! has *settled* its doubts, by [resolving](crate::kv::receipts) those requests. That waits for the entries in flight,
//! and keeps a request that is still on its way from taking effect.
//!
//! The doubts belong to the node, because a client's next command may use another connection of its pool.

use crate::access::Caller;
use crate::kv::receipts::ReceiptId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The most requests that one attempt resolves.
const MAX_CLAIMED: usize = 1024;

/// A group, and the database of the application's tokens.
type Scope = (u32, Option<u8>);

/// The doubts of a process. No write joins them while they are open, so they are as many as were in flight at once.
#[derive(Debug, Default)]
pub struct Doubts(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Whether `scopes` has an entry. Every request looks here.
    exist: AtomicBool,
    scopes: Mutex<BTreeMap<Scope, Unsettled>>,
}

#[derive(Debug, Default)]
struct Unsettled {
    requests: Vec<ReceiptId>,
    is_claimed: bool,
}

/// Whether a request may be sent to a group.
pub(super) enum Gate {
    Open,
    /// The caller must first resolve these requests.
    Claimed(Claim),
    /// Another request is settling the doubts.
    Busy,
}

impl Doubts {
    /// Records that the request `id` of `caller` may still take effect in `group`.
    pub(super) fn record(&self, group: u32, caller: &Caller, id: ReceiptId) {
        let mut scopes = self.0.scopes.lock();
        scopes.entry((group, caller.own_database())).or_default().requests.push(id);
        self.0.exist.store(true, Ordering::SeqCst);
    }

    /// Returns whether no group has a doubt.
    #[inline]
    pub(in crate::router) fn is_empty(&self) -> bool {
        !self.0.exist.load(Ordering::SeqCst)
    }

    /// Returns whether the requests of `caller` to `group` have to wait.
    pub(in crate::router) fn concern(&self, group: u32, caller: &Caller) -> bool {
        self.0.scopes.lock().contains_key(&(group, caller.own_database()))
    }

    pub(super) fn gate(&self, group: u32, caller: &Caller) -> Gate {
        if self.is_empty() {
            return Gate::Open;
        }
        let scope = (group, caller.own_database());
        match self.0.scopes.lock().get_mut(&scope) {
            None => Gate::Open,
            Some(unsettled) if unsettled.is_claimed => Gate::Busy,
            Some(unsettled) => {
                unsettled.is_claimed = true;
                let requests = unsettled.requests.iter().take(MAX_CLAIMED).copied().collect();
                Gate::Claimed(Claim { shared: Arc::clone(&self.0), scope, requests, settled: 0 })
            }
        }
    }
}

/// The right to settle some doubts. Dropping it leaves the rest to the next request.
#[derive(Debug)]
pub(super) struct Claim {
    shared: Arc<Shared>,
    scope: Scope,
    pub requests: Vec<ReceiptId>,
    /// How many of the leading requests the group has resolved.
    pub settled: usize,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut scopes = self.shared.scopes.lock();
        let Some(unsettled) = scopes.get_mut(&self.scope) else { return };
        unsettled.is_claimed = false;
        unsettled.requests.drain(..self.settled.min(self.requests.len()));
        if unsettled.requests.is_empty() {
            scopes.remove(&self.scope);
            self.shared.exist.store(!scopes.is_empty(), Ordering::SeqCst);
        }
    }
}
