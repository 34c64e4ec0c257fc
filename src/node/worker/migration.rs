//! Slot migration between groups.
//!
//! On the leader of the source group, a thread performs the I/O that the [`Migrator`] decides on. The leader
//! of the target group executes the steps that it receives in [`serve_step`].
//!
//! While the target commits a chunk of the copy, the source reads the next one. Each of the two leaves half of the time
//! to its clients, if it has any.
//!
//! Every member of the target watches its disk. If the leader runs short, it aborts the migration. A follower tells the
//! masters, which cancel it.

use super::{Assignment, Wakeup, Worker};
use crate::api::{ClusterView, MigrationPhase, MigrationProgress, SlotSet};
use crate::clock::Instant;
use crate::cluster::planning::migration_floor;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::migration::{
    CHUNK_BYTES, FREEZE_TIMEOUT_MS, Inputs, Migrator, MigratorAction, Step, TransferChunk, read_chunk,
};
use crate::kv::{
    InternalCommand, Keyspace, Outgoing, Published, Reply, Request, TargetState, TransferPosition,
};
use crate::node::peers::endpoints::{Migrate, MigrateRequest};
use crate::node::shared::{not_leader_error, spawn_thread, starting_error};
use crate::node::storage::Lifecycle as _;
use crate::parallel::parallel_map_while;
use crate::replica::{Leader, Replica, Snapshot};
use crate::router::Router;
use crate::store::leveldb::without_caching;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often an idle thread checks for work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A chunk that waits makes its TTLs longer, so an older one is read again.
const MAX_CHUNK_AGE: Duration = Duration::from_millis(500);
/// A step may use up a whole freeze. A target that is alive and so slow should not get the slots yet.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// A silent member of the target is given up sooner. Its group has replaced it by then, and requests may be waiting for
/// frozen slots.
const MAX_SILENCE: Duration = Duration::from_secs(2);
// Otherwise a silent member of the target would use up the whole step, or leave a freeze no time to try another.
const _: () = assert!(STEP_TIMEOUT.as_millis() > MAX_SILENCE.as_millis());
const _: () = assert!(FREEZE_TIMEOUT_MS as u128 > 2 * MAX_SILENCE.as_millis());
/// How long a member of the target group is deprioritized after it was found to be unreachable.
const UNREACHABLE_PENALTY: Duration = Duration::from_secs(3);
/// A group has clients for this long after their last request.
const CLIENT_MEMORY: Duration = Duration::from_secs(1);
/// How long a quorum may take to confirm this worker's leadership.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long a worker refuses migrations after one has nearly filled its disk. The masters may have
/// underestimated its size, and would repeat it forever, so the time doubles until a migration succeeds.
const MIN_REFUSAL: Duration = Duration::from_secs(15);
const MAX_REFUSAL: Duration = Duration::from_secs(3600);

/// The last incoming migration for which the disk was too small.
#[derive(Clone, Copy)]
struct Shortage {
    migration: u64,
    since: Instant,
    refusal: Duration,
}

/// The state that the migration thread shares with the rest of the worker.
#[derive(Default)]
pub struct MigrationState {
    /// Signalled when the topology changes.
    pub(super) wakeup: Wakeup,
    progress: Mutex<Option<MigrationProgress>>,
    shortage: Mutex<Option<Shortage>>,
    /// When this node was last seen to serve a key.
    client_seen_at: Mutex<Option<Instant>>,
    /// Until when the clients of a target have it to themselves, if there are any.
    rests_until: Mutex<Option<Instant>>,
}

/// What the migration thread keeps from one step to the next.
#[derive(Default)]
struct Memory {
    /// The members of the target that were found to be unreachable, and when.
    unreachable: BTreeMap<u32, Instant>,
    read_ahead: Option<ReadAhead>,
}

/// A chunk of the copy that was read before the target asked for it. The outbox has every later change of its rows.
struct ReadAhead {
    migration: u64,
    at: TransferPosition,
    chunk: TransferChunk,
    read_at: Instant,
}

impl MigrationState {
    pub fn spawn(&self, worker: Arc<Worker>, router: Arc<Router>) -> Result<()> {
        spawn_thread("migrator", move || run(&worker, &router)).map(drop)
    }

    /// Returns the progress of the migration that this worker drives.
    pub fn progress(&self) -> Option<MigrationProgress> {
        self.progress.lock().clone()
    }

    fn has_clients(&self) -> bool {
        self.client_seen_at.lock().is_some_and(|at| at.elapsed() < CLIENT_MEMORY)
    }

    /// See [`WorkerReport::refuses_migrations`](crate::api::WorkerReport::refuses_migrations).
    pub fn is_refusing(&self) -> bool {
        self.shortage.lock().is_some_and(|shortage| shortage.since.elapsed() < shortage.refusal)
    }
}

/// Returns the ID of the incoming migration if it must stop, because the disk is near its reserve.
fn check_disk(worker: &Worker) -> Option<u64> {
    let replica = worker.store.replica().ok()?;
    let snapshot = replica.snapshot().ok()?;
    let migrations = &snapshot.published.control.migrations;
    if migrations.received().is_some() {
        *worker.migration.shortage.lock() = None;
    }
    let migration = migrations.active_incoming()?.id;
    let stats = replica.stats();
    if !stats.is_disk_full && stats.free_bytes? >= migration_floor(worker.store.disk_reserve()) {
        return None;
    }
    let mut shortage = worker.migration.shortage.lock();
    let refusal = match *shortage {
        Some(last) if last.migration == migration => last.refusal,
        last => {
            log::warn!("stopping migration {migration}, because the disk is near its reserve");
            worker.heartbeat.wake();
            last.map_or(MIN_REFUSAL, |last| MAX_REFUSAL.min(2 * last.refusal))
        }
    };
    *shortage = Some(Shortage { migration, since: Instant::now(), refusal });
    Some(migration)
}

fn run(worker: &Worker, router: &Router) {
    let origin = Instant::now();
    let mut memory = Memory::default();
    let mut migrator = Migrator::default();
    let mut term = 0;
    let mut is_failing = false;
    while !worker.shared.is_stopping() {
        check_disk(worker);
        if router.take_key_activity() {
            *worker.migration.client_seen_at.lock() = Some(Instant::now());
        }
        let pause = match MigrationDriver::new(router, worker, origin) {
            Some(driver) => {
                // What the target reported in an earlier term may be outdated.
                if std::mem::replace(&mut term, driver.term) != driver.term {
                    migrator = Migrator::default();
                    memory.read_ahead = None;
                }
                let outcome = driver.step(&mut migrator, &mut memory);
                if let Err(error) = &outcome {
                    migrator.on_failure(&driver.inputs());
                    if !is_failing {
                        log::warn!("slot migration is not making progress: {error}");
                    }
                }
                // A pause may be the backoff after a failure, so it does not count as progress.
                is_failing = outcome.as_ref().map_or(true, |pause| is_failing && !pause.is_zero());
                outcome.unwrap_or_default()
            }
            None => {
                migrator = Migrator::default();
                memory.read_ahead = None;
                *worker.migration.progress.lock() = None;
                POLL_INTERVAL
            }
        };
        if !pause.is_zero() {
            worker.migration.wakeup.wait(pause.min(POLL_INTERVAL));
        }
    }
}

/// The context for performing one migration step.
struct MigrationDriver<'a> {
    router: &'a Router,
    worker: &'a Worker,
    /// The zero point of the migrator's clock.
    origin: Instant,
    replica: Arc<Replica<Keyspace>>,
    term: u64,
    snapshot: Arc<Snapshot<Keyspace>>,
    view: Arc<ClusterView>,
}

impl<'a> MigrationDriver<'a> {
    /// Creates a driver. Returns `None` unless this worker is the leader and has applied all entries of earlier
    /// terms.
    fn new(router: &'a Router, worker: &'a Worker, origin: Instant) -> Option<MigrationDriver<'a>> {
        let replica = worker.store.replica().ok()?;
        let (Leader::Local, term) = (replica.leader(), replica.term()) else { return None };
        // Outside a migration, the migrator only proposes entries, which a deposed leader cannot commit.
        let is_idle = replica.has_lease() && worker.shared.view().migrations.is_empty();
        let mut snapshot = replica.snapshot().ok()?;
        if !is_idle || snapshot.published.control.migrations.active_id().is_some() {
            snapshot = replica.confirmed_snapshot_blocking(Instant::now() + CONFIRM_TIMEOUT).ok()?;
        }
        Some(MigrationDriver { router, worker, origin, replica, term, snapshot, view: worker.shared.view() })
    }

    /// Performs the next action, and returns how long to wait afterwards.
    fn step(&self, migrator: &mut Migrator, memory: &mut Memory) -> Result<Duration> {
        let action = migrator.next(&self.inputs());
        self.publish_progress(migrator);
        match action {
            MigratorAction::WaitUntil(until) => {
                return Ok(Duration::from_millis(until.saturating_sub(self.now()).max(1)));
            }
            MigratorAction::Propose(step) => {
                self.propose(step)?;
                migrator.on_applied();
            }
            MigratorAction::Configure(settings) => {
                self.submit(Request::internal(InternalCommand::Configure(settings)))?;
                // An operator is waiting for the report.
                self.worker.heartbeat.wake();
                migrator.on_applied();
            }
            MigratorAction::CallTarget(to, step) => {
                let state = self.call_target(to, step, &mut memory.unreachable)?;
                migrator.on_reply(&self.inputs(), state);
            }
            MigratorAction::Send(out, at) => {
                let state = self.send(migrator, memory, out, at)?;
                migrator.on_reply(&self.inputs(), state);
            }
        }
        Ok(Duration::ZERO)
    }

    /// Sends the chunk that starts `at`, and meanwhile reads the next one of the copy.
    fn send(
        &self,
        migrator: &mut Migrator,
        memory: &mut Memory,
        out: Outgoing,
        at: TransferPosition,
    ) -> Result<TargetState> {
        let view = &*self.snapshot.view;
        let read = |at: &TransferPosition| without_caching(|| read_chunk(view, &out, at, CHUNK_BYTES));
        let chunk = match memory.read_ahead.take() {
            Some(ahead)
                if ahead.migration == out.id && ahead.at == at && ahead.read_at.elapsed() < MAX_CHUNK_AGE =>
            {
                ahead.chunk
            }
            Some(_) | None => read(&at)?,
        };
        // Under a limit of the rate there is nothing to gain.
        let is_worthwhile = matches!(chunk.next, TransferPosition::Copy(_)) && self.view.move_rate.is_none();
        let next = Vec::from_iter(is_worthwhile.then(|| chunk.next.clone()));
        let step = migrator.import(&self.inputs(), out.clone(), at, chunk);
        let mut state = None;
        let read_at = Instant::now();
        let chunks = parallel_map_while(&next, read, || {
            state = Some(self.call_target(out.to, step, &mut memory.unreachable));
        });
        let state = state.expect("the step is sent meanwhile")?;
        if let Some((at, Ok(chunk))) = next.into_iter().zip(chunks).next() {
            memory.read_ahead = Some(ReadAhead { migration: out.id, at, chunk, read_at });
        }
        Ok(state)
    }

    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn inputs(&self) -> Inputs<'_> {
        let Published { counters, control, .. } = &self.snapshot.published;
        let group = self.worker.group().unwrap_or_default();
        let incarnation = self.replica.incarnation();
        let view_is_current = self.view.group(group).is_some_and(|group| group.incarnation >= incarnation);
        Inputs {
            now: self.now(),
            group,
            incarnation,
            promoted_incarnation: self.replica.promoted_incarnation(),
            control,
            is_whole: self.snapshot.published.slots.is_whole(0),
            version: counters.version,
            bytes: counters.bytes,
            outgoing_task: self.view.migrations.iter().find(|task| task.from == group),
            incoming_task: self.view.migrations.iter().find(|task| task.to == group),
            next_migration_id: self.view.next_migration_id,
            slots: view_is_current.then_some(&self.view.slots),
            databases: &self.view.databases,
            cluster_version: self.view.cluster_version,
            rate: self.view.move_rate,
            has_clients: self.worker.migration.has_clients(),
        }
    }

    /// Publishes the progress, and sends a heartbeat early if the masters are waiting for the new phase.
    fn publish_progress(&self, migrator: &Migrator) {
        let published = &self.snapshot.published;
        let migrations = &published.control.migrations;
        let total_bytes = migrations.active_outgoing().map_or(0, |out| bytes_in(published, &out.slots));
        let progress = migrator.progress(migrations, total_bytes);
        let phase = |progress: &Option<MigrationProgress>| {
            progress.as_ref().map(|progress| (progress.id, progress.phase))
        };
        let current = phase(&progress);
        let before = std::mem::replace(&mut *self.worker.migration.progress.lock(), progress);
        if current != phase(&before)
            && let Some((id, phase)) = current
        {
            log::info!("migration {id} entered the {phase:?} phase");
            if matches!(phase, MigrationPhase::Release | MigrationPhase::Done) {
                self.worker.heartbeat.wake();
            }
        }
    }

    fn submit(&self, request: Request) -> Result<()> {
        self.replica.submit_blocking(request, Instant::now() + STEP_TIMEOUT)?.into_reply()?;
        Ok(())
    }

    fn propose(&self, step: Step) -> Result<()> {
        let adopts_slots = matches!(step, Step::Adopt(_));
        self.submit(step_request(step))?;
        if adopts_slots {
            self.worker.apply_view();
        }
        Ok(())
    }

    /// Sends `step` to the leader of group `to`, trying each member once.
    fn call_target(
        &self,
        to: u32,
        step: Step,
        unreachable: &mut BTreeMap<u32, Instant>,
    ) -> Result<TargetState> {
        let Assignment { cluster, group, .. } = self.worker.assignment().ok_or_else(starting_error)?;
        let incarnation = self.view.group(to).map_or(1, |group| group.incarnation);
        let cluster = cluster.clone();
        let from = (*group, self.replica.incarnation());
        let request = MigrateRequest { cluster, from, to: (to, incarnation), step };
        unreachable.retain(|_, since| since.elapsed() < UNREACHABLE_PENALTY);
        let mut members = self.router.members_by_preference(to);
        members.sort_by_key(|peer| unreachable.contains_key(&peer.index));
        let mut best_error = Error::new(ErrorCode::Unreachable, format!("group {to} has no known members"));
        for peer in members {
            match self.worker.shared.peers.call_while_alive::<Migrate>(
                &peer.address,
                &request,
                STEP_TIMEOUT,
                MAX_SILENCE,
            ) {
                Ok(state) => return Ok(state),
                Err(error) => {
                    if error.code() == ErrorCode::Unreachable {
                        unreachable.insert(peer.index, Instant::now());
                    }
                    // The leader's error is more informative than a follower's `NotLeader`.
                    if best_error.code().is_misdirected() || best_error.code() == ErrorCode::Unreachable {
                        best_error = error;
                    }
                }
            }
        }
        Err(best_error)
    }
}

/// Estimates the logical size of `slots`, which the group owns.
fn bytes_in(published: &Published, slots: &SlotSet) -> u64 {
    let bytes = |database| published.databases.get(database).bytes.unsigned_abs();
    let owned = published.slots.assigned_slots().hash_count().max(1);
    bytes(0) * u64::from(slots.hash_count()) / u64::from(owned) + slots.databases().map(bytes).sum::<u64>()
}

fn step_request(step: Step) -> Request {
    Request::internal(InternalCommand::Migration(Box::new(step)))
}

/// Executes a step from the source group. The step is rejected if it comes from another cluster, is addressed to
/// another group, or names an outdated incarnation of either group.
pub async fn serve_step(worker: &Worker, request: MigrateRequest, deadline: Instant) -> Result<TargetState> {
    let MigrateRequest { cluster, from, to, step } = request;
    let replica = worker.store.replica()?;
    let assignment = worker.assignment().ok_or_else(starting_error)?;
    let local = (assignment.group, replica.incarnation());
    let known = worker.shared.view().group(from.0).map_or(0, |group| group.incarnation);
    if cluster != assignment.cluster || to != local || from.1 < known {
        let detail =
            format!("the migration step is not addressed to group {} in incarnation {}", local.0, local.1);
        return Err(Error::new(ErrorCode::Conflict, detail));
    }
    if !step.is_for_target() {
        return Err(Error::new(
            ErrorCode::BadRequest,
            "this migration step cannot be executed by the target group",
        ));
    }
    if replica.leader() != Leader::Local {
        return Err(not_leader_error());
    }
    let step = match step {
        // The last import is small, and requests are waiting for it.
        Step::Import(import) if import.last.is_none() && check_disk(worker) == Some(import.id) => {
            Step::Abort(import.id)
        }
        step => step,
    };
    let is_copy = matches!(&step, Step::Import(import) if matches!(import.at, TransferPosition::Copy(_)));
    if is_copy && worker.migration.has_clients() && worker.shared.view().move_rate.is_none() {
        // A source that pauses for its own clients has waited as long already.
        let rest = worker.migration.rests_until.lock().map_or(Duration::ZERO, |until| until.remaining());
        tokio::time::sleep(rest.min(deadline.remaining() / 2)).await;
    }
    let started = Instant::now();
    let response = replica.submit(step_request(step), deadline).await?;
    *worker.migration.rests_until.lock() = Some(Instant::now() + started.elapsed());
    match response.into_reply()? {
        Reply::Migration(state) => Ok(state),
        reply => {
            Err(Error::new(ErrorCode::Internal, format!("unexpected reply to a migration step: {reply:?}")))
        }
    }
}
