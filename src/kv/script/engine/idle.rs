//! Keeps the virtual machines of a thread between calls, because building one costs as much as ten short scripts.

use crate::access::Tenant;
use crate::system::memory_limit;
use foldhash::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A machine that has grown beyond this size is not kept.
const MAX_MACHINE_BYTES: usize = 16 << 20;
/// Each thread may keep this many bytes. Beyond that, all threads together may keep a fraction of the node's memory.
const MIN_THREAD_BYTES: usize = 32 << 20;
const MEMORY_FRACTION: usize = 8;

/// The size of the idle machines of all threads.
static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

struct Entry<T> {
    machine: T,
    bytes: usize,
    /// The value of [`IdleMachines::uses`] when it was put back.
    last_use: u64,
}

/// The idle machines of one thread, at most one for each tenant.
pub(super) struct IdleMachines<T> {
    entries: HashMap<Tenant, Entry<T>>,
    bytes: usize,
    uses: u64,
}

impl<T> IdleMachines<T> {
    pub(super) fn new() -> IdleMachines<T> {
        IdleMachines { entries: HashMap::default(), bytes: 0, uses: 0 }
    }

    pub(super) fn take(&mut self, tenant: Tenant) -> Option<T> {
        let entry = self.entries.remove(&tenant)?;
        self.bytes -= entry.bytes;
        TOTAL_BYTES.fetch_sub(entry.bytes, Relaxed);
        Some(entry.machine)
    }

    /// Keeps a `machine` that takes `bytes` of memory, and drops others if there are too many.
    pub(super) fn put(&mut self, tenant: Tenant, machine: T, bytes: usize) {
        if bytes > MAX_MACHINE_BYTES {
            return;
        }
        self.uses += 1;
        self.bytes += bytes;
        TOTAL_BYTES.fetch_add(bytes, Relaxed);
        self.entries.insert(tenant, Entry { machine, bytes, last_use: self.uses });
        while self.bytes > MIN_THREAD_BYTES && TOTAL_BYTES.load(Relaxed) > memory_limit() / MEMORY_FRACTION {
            // A large machine goes sooner, so that a few of them do not push out all the others.
            let waste = |entry: &Entry<T>| (self.uses - entry.last_use) * entry.bytes as u64;
            let Some((tenant, _)) =
                self.entries.iter().max_by_key(|(tenant, entry)| (waste(entry), **tenant))
            else {
                break;
            };
            self.take(*tenant);
        }
    }
}

impl<T> Drop for IdleMachines<T> {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.bytes, Relaxed);
    }
}
