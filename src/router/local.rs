//! Executes requests on this node's own replica.
//!
//! Reads run on a snapshot: on the calling thread if they are small, and otherwise on the blocking pool. Read-only
//! scripts have [dedicated threads](super::script_threads). Everything else is submitted to the replica, which
//! evaluates it and commits its effects.

use super::Router;
use super::compile::needs_compiler;
use super::dispatcher::result_size;
use crate::access::Tenant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{
    self, Command, Keyspace, KeyspaceCommand, Outcome, ReadBudget, ReadProgress, Request, Response, Snapshot,
    Stop, Transaction,
};
use crate::limits::{GaugeGuard, Reservation, UNCHARGED_BYTES, blocking, pools};
use crate::replica::Replica;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A pipeline of read-only scripts releases its thread after running for this long.
const SCRIPT_TURN: Duration = Duration::from_millis(10);

impl Router {
    /// Returns the results of the leading read-only transactions that can be served without waiting. The result is
    /// empty unless this node is the leader and holds its lease.
    pub fn read_now(&self, request: &Request) -> Vec<Result<Outcome>> {
        let try_read = || {
            let replica = self.host.replica()?.ok()?;
            let snapshot = replica.leased_snapshot().ok()??;
            let mut response = Response::default();
            read(&replica, &snapshot, request, &mut response, ReadBudget::Small).ok()?;
            charge_response(request.caller.tenant(), &mut response, true).ok()?;
            Some(response.results)
        };
        if request.stale || !starts_with_read(request) {
            return Vec::new();
        }
        try_read().unwrap_or_default()
    }

    /// Prefetches the keys of `request`, if that is due and [`Router::read_now`] is likely to serve it. Deducts the
    /// time spent from `timeout`.
    pub(super) async fn prefetch_for_read_now(&self, request: &Request, timeout: &mut Duration) {
        if !request.stale
            && starts_with_read(request)
            && self.should_prefetch()
            && let Some(Ok(replica)) = self.host.replica()
            && replica.has_lease()
        {
            let started = Instant::now();
            Box::pin(self.prefetch(&replica, request, *timeout)).await;
            *timeout = timeout.saturating_sub(started.elapsed());
        }
    }

    /// Executes a prefix of `request`. This node must be the leader, unless the request allows stale reads.
    pub(super) async fn execute_locally(&self, mut request: Request, deadline: Instant) -> Result<Response> {
        let replica = self.replica()?;
        // The reason to stop after the last transaction of `request`.
        let mut final_stop = None;
        if needs_compiler(&request) {
            let ready = Box::pin(self.compile_scripts(&replica, &request, deadline)).await?;
            final_stop = (ready < request.transactions.len()).then_some(Stop::Yield);
            request.transactions.truncate(ready);
        }
        // Blocking commands must be queued in the order in which they arrive.
        if self.should_prefetch() && request.as_blocking().is_none() {
            let timeout = deadline.saturating_duration_since(Instant::now());
            Box::pin(self.prefetch(&replica, &request, timeout)).await;
        }
        let mut response = Response::default();
        // Reads that are followed by a write do not need a read-index round: the log entry confirms them.
        if starts_with_read(&request) && (request.stale || replica.has_lease() || request.is_read_only()) {
            let mut progress = {
                let snapshot = snapshot_for(&replica, request.stale, &mut response, deadline).await?;
                read(&replica, &snapshot, &request, &mut response, ReadBudget::Small)?
            };
            if matches!(progress, ReadProgress::OutOfBudget) && response.results.is_empty() {
                // Boxed because it is rare, and would make every request's future larger.
                (request, response, progress) =
                    Box::pin(self.read_large(&replica, request, deadline)).await?;
            }
            match progress {
                ReadProgress::Done => return Ok(Response { stop: response.stop.or(final_stop), ..response }),
                ReadProgress::OutOfBudget => return Ok(Response { stop: Some(Stop::Yield), ..response }),
                ReadProgress::NeedsLog => drop(request.transactions.drain(..response.results.len())),
            }
        }
        request.stale = false;
        // Shutdown waits for this gauge, and must not wait for parked requests.
        let _submitting = request.as_blocking().is_none().then(|| GaugeGuard::new(&self.submitting));
        let mut committed = replica.submit(request, deadline).await?;
        if !committed.publications.messages.is_empty() {
            Box::pin(self.publish_committed(&mut committed)).await;
        }
        committed.results.splice(..0, response.results);
        Ok(Response { lag_ms: response.lag_ms.or(Some(0)), stop: committed.stop.or(final_stop), ..committed })
    }

    async fn read_large(
        &self,
        replica: &Arc<Replica<Keyspace>>,
        request: Request,
        deadline: Instant,
    ) -> Result<(Request, Response, ReadProgress)> {
        let budget = ReadBudget::escalated(&request);
        let permit = self.admit_large_read(&request, deadline).await?;
        // Snapshots pin storage, so this one is taken only after the wait.
        let mut response = Response::default();
        let snapshot = snapshot_for(replica, request.stale, &mut response, deadline).await?;
        let replica = Arc::clone(replica);
        let work = move || {
            let (_permit, started) = (permit, Instant::now());
            loop {
                let progress = read(&replica, &snapshot, &request, &mut response, budget)?;
                let has_more = progress == ReadProgress::OutOfBudget && budget == ReadBudget::Script;
                if !has_more || started.elapsed() >= SCRIPT_TURN {
                    return Ok((request, response, progress));
                }
            }
        };
        if budget == ReadBudget::Script { self.script_threads.run(work).await } else { blocking(work).await }
    }

    /// Waits until the caller's reply budget has room, and then acquires a permit.
    async fn admit_large_read(&self, request: &Request, deadline: Instant) -> Result<Reservation> {
        let first_command = request.transactions.first().and_then(|transaction| transaction.commands.first());
        let is_page = matches!(first_command, Some(Command::Keyspace(KeyspaceCommand::List(_))));
        let admit = async {
            let tenant = request.caller.tenant();
            let pool = match ReadBudget::escalated(request) {
                ReadBudget::Script => &pools::SCRIPT_THREADS,
                ReadBudget::Small | ReadBudget::Large if is_page => {
                    return pools::PAGE_READS.acquire(tenant, 1).await;
                }
                ReadBudget::Small | ReadBudget::Large => &pools::LARGE_READS,
            };
            drop(pools::REPLIES.acquire(tenant, 1).await);
            pool.acquire(tenant, 1).await
        };
        let permit = tokio::time::timeout_at(deadline.into(), admit).await;
        permit
            .map_err(|_| Error::new(ErrorCode::Overloaded, "too many large reads or scripts are in progress"))
    }
}

/// Makes [`Response::memory`] cover the replies, unless they are small.
///
/// The replies to writes are charged regardless of the limit, because they cannot be produced again. They were
/// admitted before the commit; see [`Request::small_replies_only`]. The response to a read-only request is
/// truncated instead. Fails with `Overloaded` if not even the first reply fits.
pub(super) fn charge_response(tenant: Tenant, response: &mut Response, is_read_only: bool) -> Result<()> {
    let bytes: usize = response.results.iter().map(result_size).sum();
    if bytes <= UNCHARGED_BYTES {
        response.memory = None;
        return Ok(());
    }
    let memory = response.memory.get_or_insert_with(|| pools::REPLIES.empty(tenant));
    if !is_read_only || memory.amount() > 0 {
        memory.set_unchecked(bytes);
    } else if let Err(error) = memory.grow_or_overdraw(bytes) {
        let mut kept_bytes = 0;
        let fits = |result: &&Result<Outcome>| {
            kept_bytes += result_size(result);
            kept_bytes <= UNCHARGED_BYTES
        };
        let kept = response.results.iter().take_while(fits).count();
        if kept == 0 {
            return Err(error);
        }
        response.results.truncate(kept);
        response.stop = Some(Stop::Yield);
    }
    Ok(())
}

fn starts_with_read(request: &Request) -> bool {
    request.transactions.first().is_some_and(Transaction::is_read_only) && request.as_blocking().is_none()
}

/// Returns a snapshot that a read may use, and records its lag in `response`.
async fn snapshot_for(
    replica: &Replica<Keyspace>,
    stale: bool,
    response: &mut Response,
    deadline: Instant,
) -> Result<Arc<Snapshot>> {
    if !stale {
        response.lag_ms = Some(0);
        return match replica.leased_snapshot()? {
            Some(snapshot) => Ok(snapshot),
            None => replica.confirmed_snapshot(deadline).await,
        };
    }
    let (snapshot, lag_ms) = replica.stale_snapshot()?;
    if snapshot.published.slots.ranges().is_empty() && replica.stats().voters.is_empty() {
        return Err(Error::new(ErrorCode::Moved, "this replica has not received the group's data yet"));
    }
    response.lag_ms = lag_ms;
    Ok(snapshot)
}

fn read(
    replica: &Replica<Keyspace>,
    snapshot: &Snapshot,
    request: &Request,
    response: &mut Response,
    budget: ReadBudget,
) -> Result<ReadProgress> {
    let started = Instant::now();
    let elapsed_us = &|| started.elapsed().as_micros() as u64;
    let progress = kv::read(snapshot, request, response, replica.clock(), budget, elapsed_us);
    progress.map_err(|error| replica.report_failure(snapshot, &error))
}
