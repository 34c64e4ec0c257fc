//! The sessions within which a node numbers its requests, so that each has a [receipt](crate::kv::receipts) of its own.
//!
//! A session serves one pipeline at a time and is then reused, so a group stores only as many as were busy at once.

use crate::kv::receipts::ReceiptId;
use parking_lot::Mutex;
use std::sync::Arc;

/// The sessions of a process.
#[derive(Debug)]
pub struct Sessions(Arc<Mutex<Pool>>);

#[derive(Debug)]
struct Pool {
    /// The last session that was created. Its upper half is unique to the process.
    last_created: u128,
    /// The last request of each idle session.
    idle: Vec<ReceiptId>,
}

impl Sessions {
    /// `process_id` must differ from that of every other process in the cluster, including earlier ones.
    pub fn new(process_id: u64) -> Sessions {
        Sessions(Arc::new(Mutex::new(Pool { last_created: u128::from(process_id) << 64, idle: Vec::new() })))
    }

    pub(super) fn acquire(&self) -> PooledSession {
        let mut pool = self.0.lock();
        let last = pool.idle.pop().unwrap_or_else(|| {
            pool.last_created += 1;
            ReceiptId { session: pool.last_created.to_be_bytes(), number: 0 }
        });
        PooledSession { pool: Arc::clone(&self.0), last }
    }
}

/// A session that is in use. Dropping it makes it available again.
#[derive(Debug)]
pub(super) struct PooledSession {
    pool: Arc<Mutex<Pool>>,
    last: ReceiptId,
}

impl PooledSession {
    pub(super) fn next_id(&mut self) -> ReceiptId {
        self.last.number += 1;
        self.last
    }
}

impl Drop for PooledSession {
    fn drop(&mut self) {
        self.pool.lock().idle.push(self.last);
    }
}
