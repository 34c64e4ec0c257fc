//! Waits for the disk before a request runs, so that it does not block a network thread or the replica thread.
//!
//! Those threads run one request at a time. If they waited for the disk themselves, a node could serve only one
//! uncached key per disk round trip, and would delay all other requests meanwhile. Instead, a request starts the
//! reads for all of its keys and yields, so that the reads of all connections are in flight together.

use crate::clock::{self, Instant};
use crate::kv::{Command, Keyspace, Request, StringCommand};
use crate::limits::{blocking, pools};
use crate::replica::Replica;
use crate::router::Router;
use crate::store::prefetch::Prefetch;
use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Prefetching repeats lookups that are served from memory. While nothing misses the caches, a thread therefore does it
/// for only one request in this many.
const SAMPLE_INTERVAL: u64 = 32;
/// After a miss, and after it starts, a thread prefetches for this many consecutive transactions.
const TRANSACTIONS_AFTER_MISS: u64 = 1024;
/// How often a request yields before it waits on the blocking pool, which costs much more CPU time. It usually needs
/// one yield for the row and one for the value. A forwarded request needs another, because its first yield returns
/// immediately.
const MAX_YIELDS: usize = 3;
/// A request runs after this long, or after a quarter of its timeout, even if its keys have not been loaded.
const MAX_WAIT: Duration = Duration::from_millis(500);

thread_local! {
    static REQUESTS: Cell<u64> = const { Cell::new(0) };
    static TRANSACTIONS_SINCE_MISS: Cell<u64> = const { Cell::new(0) };
}

impl Router {
    /// Counts a request, and returns whether to call [`Router::prefetch`] for it.
    pub(in crate::router) fn should_prefetch(&self, request: &Request) -> bool {
        let requests = REQUESTS.replace(REQUESTS.get() + 1);
        let hits = TRANSACTIONS_SINCE_MISS.get();
        TRANSACTIONS_SINCE_MISS.set(hits + request.transactions.len() as u64);
        (hits < TRANSACTIONS_AFTER_MISS || requests.is_multiple_of(SAMPLE_INTERVAL))
            && Prefetch::is_supported()
    }

    /// Loads the keys of `request` into memory. Does not yield if they are there already.
    pub(in crate::router) async fn prefetch(
        &self,
        replica: &Replica<Keyspace>,
        request: &Request,
        timeout: Duration,
    ) {
        // Snapshots pin storage, so none is held while yielding or waiting for a permit.
        let snapshot = || replica.stale_snapshot().ok().map(|(snapshot, _)| snapshot);
        let mut prefetch = Prefetch::new(keys_of(request));
        let mut poll = || snapshot().is_none_or(|snapshot| prefetch.poll(&*snapshot.view));
        if poll() {
            return;
        }
        let deadline = Instant::now() + MAX_WAIT.min(timeout / 4);
        TRANSACTIONS_SINCE_MISS.set(0);
        self.disk_waits.fetch_add(1, Ordering::Relaxed);
        for _ in 0..MAX_YIELDS {
            tokio::task::yield_now().await;
            if poll() {
                return;
            }
        }
        let wait = async {
            let permit = pools::PREFETCHES.acquire(request.caller.tenant(), 1).await;
            let Some(snapshot) = snapshot() else { return Ok(()) };
            let work = move || {
                let _permit = permit;
                prefetch.wait(&*snapshot.view, deadline);
                Ok(())
            };
            blocking(work).await
        };
        let _ = clock::timeout_at(deadline, wait).await;
    }
}

/// Returns the valid keys of `request` that the caller may access, each with whether its value will be read.
fn keys_of(request: &Request) -> impl Iterator<Item = (&[u8], bool)> {
    let keys = request.transactions.iter().flat_map(|transaction| {
        let guarded = transaction.preconditions.iter().map(|precondition| (&precondition.key[..], false));
        let of_commands = transaction.commands.iter().flat_map(|command| {
            let reads_value = matches!(
                command,
                Command::String(StringCommand::Get(_) | StringCommand::Fetch(_) | StringCommand::GetMany(_))
            );
            command.keys().into_iter().map(move |key| (&key[..], reads_value))
        });
        guarded.chain(of_commands)
    });
    // Stop at the first invalid key, so that a request cannot make this loop expensive.
    keys.take_while(|(key, _)| request.caller.check_key(key).is_ok())
}
