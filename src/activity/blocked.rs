//! The clients of this process that are waiting in a blocking command.

use crate::access::{Caller, Role, Tenant};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::{oneshot, watch};

/// The blocked clients, keyed by client ID.
static BLOCKED: Mutex<BTreeMap<i64, BlockedClient>> = Mutex::new(BTreeMap::new());

struct BlockedClient {
    tenant: Tenant,
    interrupt: oneshot::Sender<Unblock>,
    wait: Wait,
}

/// The wait of a client that has been unblocked. It can still take an element until the leader has canceled it.
#[derive(Clone)]
pub struct Wait(watch::Receiver<()>);

impl Wait {
    pub async fn ended(mut self) {
        let _ = self.0.changed().await;
    }
}

/// How `CLIENT UNBLOCK` ends a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Unblock {
    Timeout,
    Error,
}

/// A guard that lists a client as blocked until the guard is dropped.
pub struct Registration {
    client: i64,
    /// Completes on `CLIENT UNBLOCK`.
    pub unblocked: oneshot::Receiver<Unblock>,
    _waiting: watch::Sender<()>,
}

impl Registration {
    pub fn new(client: i64, caller: &Caller) -> Registration {
        let (interrupt, unblocked) = oneshot::channel();
        let (_waiting, wait) = watch::channel(());
        BLOCKED.lock().insert(client, BlockedClient { tenant: caller.tenant(), interrupt, wait: Wait(wait) });
        Registration { client, unblocked, _waiting }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        BLOCKED.lock().remove(&self.client);
    }
}

/// The number of blocked clients.
pub fn count() -> usize {
    BLOCKED.lock().len()
}

pub fn count_of(tenant: Tenant) -> usize {
    BLOCKED.lock().values().filter(|client| client.tenant == tenant).count()
}

/// Unblocks `client` if `caller` is an admin or uses the same token. Returns `None` if it was not unblocked.
pub fn unblock(caller: &Caller, client: i64, how: Unblock) -> Option<Wait> {
    let mut blocked = BLOCKED.lock();
    blocked.get(&client).filter(|entry| caller.role == Role::Admin || entry.tenant == caller.tenant())?;
    let BlockedClient { interrupt, wait, .. } = blocked.remove(&client)?;
    interrupt.send(how).ok().map(|()| wait)
}
