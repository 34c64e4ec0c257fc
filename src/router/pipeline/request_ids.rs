//! Request IDs that the router adds to writes automatically, so that it can retry the writes after a failover.
//!
//! Job queues treat an error reply as a failed job, and the Redis protocol gives them no way to retry safely. The
//! router therefore retries the writes that they depend on: blocking pops, scripts and `MULTI`. Other writes get no
//! ID, because remembering a reply costs about as much as a small write.

use crate::kv::Transaction;
use crate::replica::Leader;
use crate::router::Router;
use parking_lot::Mutex;

/// Pipelines longer than this get no request IDs, because each transaction would need its own session.
pub const MAX_RETRIED_PIPELINE_LEN: usize = 128;
/// Once this many sessions are in use, only blocking pops are given a session. Each session counts against a quota
/// in every group.
const MAX_BUSY_SESSIONS: u64 = 4096;

/// A pool of numbered sessions. A session serves one transaction at a time and is then reused, so short-lived
/// connections do not fill the groups' session tables.
pub(in crate::router) struct Sessions {
    /// Unique to this process.
    prefix: u64,
    pool: Mutex<SessionPool>,
}

#[derive(Default)]
struct SessionPool {
    created: u64,
    /// The idle sessions, each with the number of its last request.
    idle: Vec<(u64, u64)>,
}

/// A request ID. Dropping it makes its session available again.
pub(super) struct RequestId<'a> {
    sessions: &'a Sessions,
    session: u64,
    number: u64,
}

impl Sessions {
    pub(in crate::router) fn new(prefix: u64) -> Sessions {
        Sessions { prefix, pool: Mutex::default() }
    }

    pub(super) fn next_request(&self) -> RequestId<'_> {
        let mut pool = self.pool.lock();
        let (session, last) = pool.idle.pop().unwrap_or_else(|| {
            pool.created += 1;
            (pool.created, 0)
        });
        RequestId { sessions: self, session, number: last + 1 }
    }

    fn busy(&self) -> u64 {
        let pool = self.pool.lock();
        pool.created - pool.idle.len() as u64
    }
}

impl std::fmt::Display for RequestId<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:016x}{:016x}:{}", self.sessions.prefix, self.session, self.number)
    }
}

impl Drop for RequestId<'_> {
    fn drop(&mut self) {
        self.sessions.pool.lock().idle.push((self.session, self.number));
    }
}

impl Router {
    /// Adds request IDs to a pipeline of scripts and multi-command transactions that will be forwarded to a
    /// replicated group. The caller must keep the returned IDs until the pipeline has finished.
    ///
    /// A pipeline is retried as a whole or not at all, so it is left unchanged if it contains any other kind of
    /// transaction.
    pub(super) fn add_request_ids(&self, transactions: &mut [Transaction]) -> Vec<RequestId<'_>> {
        let is_eligible = |transaction: &Transaction| {
            (transaction.commands.len() > 1 || transaction.has_script())
                && transaction.id.is_none()
                && !transaction.atomicity.allows_split()
                && !transaction.is_read_only()
        };
        if transactions.len() > MAX_RETRIED_PIPELINE_LEN
            || !transactions.iter().all(is_eligible)
            || !transactions.iter().any(|transaction| self.is_forwarded_to_replicated_group(transaction))
            || self.sessions.busy() >= MAX_BUSY_SESSIONS
        {
            return Vec::new();
        }
        let add = |transaction: &mut Transaction| {
            let id = self.sessions.next_request();
            transaction.id = Some(id.to_string());
            id
        };
        transactions.iter_mut().map(add).collect()
    }

    /// Returns whether `transaction` will be forwarded to a group that can fail over to another member.
    fn is_forwarded_to_replicated_group(&self, transaction: &Transaction) -> bool {
        self.with_routes(&self.host.view(), |routes, _| {
            let Some(group) = routes.owner(transaction.slots().next().unwrap_or(0)) else { return false };
            routes.view.group(group).is_some_and(|group| group.members.len() > 1)
                && !routes.member_of(group).is_some_and(|local| matches!(local.leader, Leader::Local))
        })
    }
}
