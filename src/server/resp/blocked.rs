//! The clients of this process that are waiting in a blocking command.

use crate::access::{Caller, Role, Tenant};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The blocked clients, keyed by client ID.
static BLOCKED: Mutex<BTreeMap<i64, BlockedClient>> = Mutex::new(BTreeMap::new());

struct BlockedClient {
    tenant: Tenant,
    interrupt: oneshot::Sender<Unblock>,
}

/// How `CLIENT UNBLOCK` ends a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unblock {
    Timeout,
    Error,
}

/// A guard that lists a client as blocked until the guard is dropped.
pub(super) struct Registration {
    client: i64,
    /// Completes on `CLIENT UNBLOCK`.
    pub unblocked: oneshot::Receiver<Unblock>,
}

impl Registration {
    pub(super) fn new(client: i64, caller: &Caller) -> Registration {
        let (interrupt, unblocked) = oneshot::channel();
        BLOCKED.lock().insert(client, BlockedClient { tenant: caller.tenant(), interrupt });
        Registration { client, unblocked }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        BLOCKED.lock().remove(&self.client);
    }
}

/// The number of blocked clients.
pub(super) fn count() -> usize {
    BLOCKED.lock().len()
}

/// Unblocks `client` if `caller` is an admin or uses the same token. Returns whether the client was unblocked.
pub(super) fn unblock(caller: &Caller, client: i64, how: Unblock) -> bool {
    let mut blocked = BLOCKED.lock();
    let is_allowed = |entry: &BlockedClient| caller.role == Role::Admin || entry.tenant == caller.tenant();
    blocked.get(&client).is_some_and(is_allowed)
        && blocked.remove(&client).is_some_and(|entry| entry.interrupt.send(how).is_ok())
}
