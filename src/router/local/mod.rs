//! Executes requests on this node's own replica.
//!
//! Reads run on a snapshot: on the calling thread if they are small, and otherwise on the blocking pool. Read-only
//! scripts have [dedicated threads](super::scripts::threads). Everything else is submitted to the replica, which
//! evaluates it and commits its effects.

pub(super) mod confirm;
pub(super) mod prefetch;

use super::dispatcher::result_size;
use super::scripts::compile::{compile_scripts, needs_compiler};
use super::streaming::pin_snapshot;
use super::{Router, metering};
use crate::access::{Caller, Role, Tenant};
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{
    self, Command, InternalCommand, Keyspace, KeyspaceCommand, Outcome, ReadBudget, ReadProgress, Reply,
    Request, Response, Snapshot, Stop, Transaction,
};
use crate::limits::{GaugeGuard, Pool, Reservation, UNCHARGED_BYTES, blocking, pools};
use crate::replica::{BUSY_GRACE_MS, Replica};
use confirm::Proof;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A pipeline of read-only scripts releases its thread after running for this long.
const SCRIPT_TURN: Duration = Duration::from_millis(10);

/// The evaluation time of reads that visit no more rows than this is reported as 0, which saves reading the clock.
const MAX_UNTIMED_ROWS: u64 = 4;

/// The time at which a read takes place.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Clock {
    Current,
    /// That of the last applied entry. This is linearizable if the clock was logged after the request arrived.
    Logged,
}

/// A request that waits for this node's replica. A shutdown waits until there is none.
pub(super) struct Commit {
    _submitting: Option<Arc<()>>,
    /// [`Replica::waited_us`] before the request was submitted.
    waited_us: [u64; 2],
}

/// Stops a large read when its caller has gone.
#[derive(Default)]
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Router {
    /// Returns the replica if it holds the lease of its group.
    pub(super) fn leading_replica(&self) -> Option<Arc<Replica<Keyspace>>> {
        self.host.replica()?.ok().filter(|replica| replica.has_lease())
    }

    /// Executes a prefix of `request`. This node must be the leader, unless the request allows stale reads.
    pub(super) async fn execute_locally(
        &self,
        replica: &Arc<Replica<Keyspace>>,
        mut request: Arc<Request>,
        proof: Proof,
        deadline: Instant,
    ) -> Result<Response> {
        if request.caller.role == Role::Read && request.as_blocking().is_some() {
            return Box::pin(self.wait_as_reader(replica, request, deadline)).await;
        }

        // Compile the scripts first, and leave the transactions that are not ready for a later attempt.
        // `final_stop` is the reason to stop after the last transaction of `request`.
        let mut final_stop = None;
        if needs_compiler(&request) {
            let ready = Box::pin(compile_scripts(replica, &request, deadline)).await?;
            if ready < request.transactions.len() {
                final_stop = Some(Stop::Yield);
                Arc::make_mut(&mut request).transactions.truncate(ready);
            }
        }

        // Load the rows that the request needs, so that its evaluation does not wait for the disk.
        // Blocking commands skip this, because they must be queued in the order in which they arrive.
        if self.should_prefetch(&request) && request.as_blocking().is_none() {
            let timeout = deadline.remaining();
            Box::pin(self.prefetch(replica, &request, timeout)).await;
        }

        // Answer the leading reads from a snapshot.
        let mut response = Response::default();
        // If the leadership is in doubt, reads that are followed by a write go with it, and its entry confirms them.
        if starts_with_read(&request) && (request.stale || replica.has_lease() || request.is_read_only()) {
            // Boxed because most reads do not get here, and it would make every request's future larger.
            let (reads, progress) = Box::pin(self.read_locally(replica, &request, proof, deadline)).await?;
            response = reads;
            match progress {
                ReadProgress::Done => return Ok(Response { stop: response.stop.or(final_stop), ..response }),
                ReadProgress::OutOfBudget => return Ok(Response { stop: Some(Stop::Yield), ..response }),
                ReadProgress::NeedsLog => {
                    Arc::make_mut(&mut request).transactions.drain(..response.results.len());
                }
            }
        }

        // Submit the rest to the replica thread.
        if request.stale {
            Arc::make_mut(&mut request).stale = false;
        }
        let commit = self.begin_commit(replica, &request);
        let mut committed = replica.submit(request, deadline).await?;
        self.complete(commit, replica, &mut committed).await;

        // Put the results of the leading reads in front.
        if !response.results.is_empty() {
            committed.cost += response.cost;
            committed.results.splice(..0, response.results);
        }
        Ok(Response { lag_ms: response.lag_ms.or(Some(0)), stop: committed.stop.or(final_stop), ..committed })
    }

    /// Call this just before submitting `request`, and [`Router::complete`] with its response.
    pub(super) fn begin_commit(&self, replica: &Replica<Keyspace>, request: &Request) -> Commit {
        // Shutdown must not wait for parked requests.
        let submitting = request.as_blocking().is_none().then(|| Arc::clone(&self.submitting));
        Commit { _submitting: submitting, waited_us: replica.waited_us() }
    }

    /// Notes in a committed `response` how long the replica thread has waited for it, and publishes its messages.
    pub(super) async fn complete(
        &self,
        commit: Commit,
        replica: &Replica<Keyspace>,
        response: &mut Response,
    ) {
        let [fsync_before, replication_before] = commit.waited_us;
        let [fsync_after, replication_after] = replica.waited_us();
        response.cost.fsync_us = (fsync_after - fsync_before) as u32;
        response.cost.replication_us = (replication_after - replication_before) as u32;
        if !response.publications.messages.is_empty() {
            let _slow = GaugeGuard::new(&self.slow_operations);
            Arc::clone(&self.publisher).publish_response(response).await;
        }
    }

    /// Executes a blocking command of a read token. It gets only the light budget on the replica's thread, so a larger
    /// reply is read from a snapshot.
    async fn wait_as_reader(
        &self,
        replica: &Arc<Replica<Keyspace>>,
        mut request: Arc<Request>,
        deadline: Instant,
    ) -> Result<Response> {
        let max_keys = replica.snapshot()?.published.config.light.rows as usize;
        let rejected = if request.transactions[0].keys().count() > max_keys {
            Response { results: vec![Err(kv::too_expensive_for_a_reader())], ..Response::default() }
        } else {
            replica.submit(Arc::clone(&request), deadline).await?
        };
        if !matches!(&rejected.results[..], [Err(error)] if error.code() == ErrorCode::Overloaded) {
            return Ok(rejected);
        }
        Arc::make_mut(&mut request).transactions[0].wait = None;
        let (read, _) = self.read_locally(replica, &request, Proof::Missing, deadline).await?;
        let is_empty = |replies: &[Reply]| matches!(replies, [Reply::Nil | Reply::NilArray]);
        let has_data = matches!(&read.results[..], [Ok(Outcome::Executed(replies))] if !is_empty(replies));
        Ok(if has_data { read } else { rejected })
    }

    /// Runs the leading reads of `request` on a snapshot.
    async fn read_locally(
        &self,
        replica: &Arc<Replica<Keyspace>>,
        request: &Arc<Request>,
        proof: Proof,
        deadline: Instant,
    ) -> Result<(Response, ReadProgress)> {
        if !request.stale {
            self.prove(replica, proof, deadline).await?;
        }
        let mut clock = Clock::Current;
        let mut request = Arc::clone(request);
        loop {
            let mut response = Response::default();
            let snapshot = snapshot_for(replica, request.stale, &mut response)?;
            let mut progress =
                read(replica, &snapshot, &request, &mut response, ReadBudget::Small, clock, None)?;
            drop(snapshot);
            let is_large = progress == ReadProgress::OutOfBudget && response.results.is_empty();
            if is_large {
                let (large_response, large_progress) =
                    self.read_large(replica, Arc::clone(&request), clock, deadline).await?;
                response = large_response;
                progress = large_progress;
            }
            // The mark is logged without the read, which may be too large for the replica thread.
            if let Some(example) = response.missing_mark.take() {
                let marked =
                    replica.submit(Request::internal(InternalCommand::MarkWhole(example)), deadline).await;
                match marked {
                    Ok(Response { stop: stop @ Some(_), .. }) => {
                        return Ok((Response { stop, ..Response::default() }, ReadProgress::Done));
                    }
                    // A read does not fail for lack of disk space.
                    Err(error) if error.code() != ErrorCode::DiskFull => return Err(error),
                    Ok(_) | Err(_) => {}
                }
                for transaction in &mut Arc::make_mut(&mut request).transactions {
                    transaction.leaves_no_mark = true;
                }
                continue;
            }
            let next = request.transactions.get(response.results.len());
            let is_read_stopped =
                progress == ReadProgress::NeedsLog && next.is_some_and(Transaction::is_read_only);
            let suits_the_log = !is_large && request.caller.role != Role::Read;
            if !is_read_stopped || suits_the_log || clock == Clock::Logged {
                return Ok((response, progress));
            }
            // The read may have found an expiry that is not logged yet. It would not get enough time on the replica
            // thread, so the expiry is logged without the read.
            replica.submit(Request::internal(InternalCommand::LogClock), deadline).await?;
            clock = Clock::Logged;
        }
    }

    async fn read_large(
        &self,
        replica: &Arc<Replica<Keyspace>>,
        request: Arc<Request>,
        clock: Clock,
        mut deadline: Instant,
    ) -> Result<(Response, ReadProgress)> {
        let mut share = None;
        let mut memory = None;
        loop {
            // Listings bound their own memory.
            if memory.is_none() && !is_page(&request) {
                drop(self.wait_for(&pools::REPLIES, &request, &mut deadline).await?);
            }
            match self.try_read_large(replica, Arc::clone(&request), clock, deadline, share.take()).await? {
                None => share = Some(self.wait_for(&pools::STREAMED_REPLIES, &request, &mut deadline).await?),
                Some((mut response, progress)) => {
                    let is_final = progress != ReadProgress::NeedsLog && !is_page(&request);
                    if !is_final || self.admit_read_reply(&request.caller, &mut response, &mut memory).await?
                    {
                        return Ok((response, progress));
                    }
                    deadline = deadline.max(Instant::now() + Duration::from_millis(BUSY_GRACE_MS));
                }
            }
        }
    }

    /// Charges the response to a read, using `memory` if there is any. If nothing of it fits, this empties it, waits
    /// for `memory`, and returns `false`. The read must then be repeated.
    pub(super) async fn admit_read_reply(
        &self,
        caller: &Caller,
        response: &mut Response,
        memory: &mut Option<Reservation>,
    ) -> Result<bool> {
        response.memory = memory.take();
        let Err(error) = charge_response(caller.tenant(), response, true) else { return Ok(true) };
        let bytes: usize = std::mem::take(response).results.iter().map(result_size).sum();
        let _slow = GaugeGuard::new(&self.slow_operations);
        // A reply may be larger than any share.
        let room = pools::REPLIES.acquire(caller.tenant(), bytes.min(pools::REPLIES.limit() / 3 * 2));
        *memory = Some(Box::pin(clock::timeout(self.limits.time, room)).await.map_err(|_| error)?);
        Ok(false)
    }

    /// Returns `None` if the reply has to be streamed, and there is no `share` for that.
    async fn try_read_large(
        &self,
        replica: &Arc<Replica<Keyspace>>,
        request: Arc<Request>,
        clock: Clock,
        mut deadline: Instant,
        share: Option<Reservation>,
    ) -> Result<Option<(Response, ReadProgress)>> {
        // Wait for a turn in the pool for this kind of read.
        let budget = ReadBudget::escalated(&request);
        let pool = match budget {
            ReadBudget::Script => &pools::SCRIPT_THREADS,
            ReadBudget::Small | ReadBudget::Large if is_page(&request) => &pools::PAGE_READS,
            ReadBudget::Small | ReadBudget::Large => &pools::LARGE_READS,
        };
        let permit = self.wait_for(pool, &request, &mut deadline).await?;
        let _slow = GaugeGuard::new(&self.slow_operations);
        let cancellation = CancelOnDrop::default();
        // Snapshots pin storage, so this one is taken only after the wait.
        let mut response = Response::default();
        let snapshot = snapshot_for(replica, request.stale, &mut response)?;

        // Read on another thread. Scripts keep that thread until their turn is over.
        let replica = Arc::clone(replica);
        let cancelled = Arc::clone(&cancellation.0);
        let work = move || {
            let _permit = permit;
            let started = Instant::now();
            loop {
                let progress =
                    read(&replica, &snapshot, &request, &mut response, budget, clock, Some(&cancelled))?;
                let has_more = progress == ReadProgress::OutOfBudget && budget == ReadBudget::Script;
                if !has_more || started.elapsed() >= SCRIPT_TURN {
                    let is_pinned =
                        pin_snapshot(&replica, &snapshot, (request.caller.tenant(), share), &mut response)?;
                    return Ok(is_pinned.then_some((response, progress)));
                }
            }
        };
        if budget == ReadBudget::Script { self.script_threads.run(work).await } else { blocking(work).await }
    }

    /// Acquires one unit of `pool`. Extends `deadline` for as long as the reads ahead of this one make progress.
    async fn wait_for(
        &self,
        pool: &'static Pool,
        request: &Request,
        deadline: &mut Instant,
    ) -> Result<Reservation> {
        let overloaded =
            || Error::new(ErrorCode::Overloaded, "too many large reads or scripts are in progress");
        let mut permit = pin!(pool.acquire(request.caller.tenant(), 1));
        loop {
            if let Ok(permit) = clock::timeout_at(*deadline, &mut permit).await {
                return Ok(permit);
            }
            *deadline = self.min_deadline().ok_or_else(overloaded)?;
        }
    }
}

fn is_page(request: &Request) -> bool {
    let first_command = request.transactions.first().and_then(|transaction| transaction.commands.first());
    matches!(first_command, Some(Command::Keyspace(KeyspaceCommand::List(_) | KeyspaceCommand::Usage(_))))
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

/// Returns the results of the leading read-only transactions that can be served without waiting. The [`Proof`] for
/// `request` must be complete.
pub(super) fn read_now(replica: &Replica<Keyspace>, request: &Request) -> Option<Vec<Result<Outcome>>> {
    let snapshot = replica.snapshot().ok()?;
    let mut response =
        Response { results: Vec::with_capacity(request.transactions.len()), ..Response::default() };
    read(replica, &snapshot, request, &mut response, ReadBudget::Small, Clock::Current, None).ok()?;
    charge_response(request.caller.tenant(), &mut response, true).ok()?;
    metering::charge(response.cost);
    Some(response.results).filter(|results| !results.is_empty())
}

/// Returns whether the group of `replica` owns all keys of `request`.
pub(super) fn owns_all_keys(replica: &Replica<Keyspace>, request: &Request) -> bool {
    let Ok(snapshot) = replica.snapshot() else { return false };
    let slots = &snapshot.published.slots;
    let is_owned = |transaction: &Transaction| {
        let mut needed = transaction.slots();
        slots.owner(needed.next().unwrap_or_else(|| transaction.home_slot())).is_some()
            && needed.all(|slot| slots.owner(slot).is_some())
    };
    slots.has_sole_owner() || request.transactions.iter().all(is_owned)
}

pub(super) fn starts_with_read(request: &Request) -> bool {
    request.transactions.first().is_some_and(Transaction::is_read_only) && request.as_blocking().is_none()
}

/// Returns a snapshot that a read may use, and records its lag in `response`. Unless the read may be `stale`, its
/// [`Proof`] must be complete.
fn snapshot_for(replica: &Replica<Keyspace>, stale: bool, response: &mut Response) -> Result<Arc<Snapshot>> {
    if !stale {
        response.lag_ms = Some(0);
        return replica.snapshot();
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
    clock: Clock,
    cancelled: Option<&Arc<AtomicBool>>,
) -> Result<ReadProgress> {
    let clock = if clock == Clock::Current { replica.clock() } else { 0 };
    let started = Instant::now();
    let is_cancelled = || cancelled.is_some_and(|cancelled| cancelled.load(Ordering::Relaxed));
    let elapsed_us = &|| if is_cancelled() { u64::MAX } else { started.elapsed().as_micros() as u64 };
    let progress =
        kv::read_until_cancelled(snapshot, request, response, clock, budget, (elapsed_us, cancelled));
    if budget == ReadBudget::Small && response.cost.work.rows > MAX_UNTIMED_ROWS {
        response.cost.evaluation_us = elapsed_us() as u32;
    }
    progress.map_err(|error| replica.report_failure(snapshot, &error))
}
