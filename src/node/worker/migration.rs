//! Slot migration between groups.
//!
//! On the leader of the source group, a thread performs the I/O that the [`Migrator`] decides on. The leader
//! of the target group executes the steps that it receives in [`serve_step`].

use super::{Assignment, Wakeup, Worker};
use crate::api::{ClusterView, MigrationPhase, MigrationProgress};
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::migration::{CHUNK_BYTES, Inputs, Migrator, MigratorAction, Step, read_chunk};
use crate::kv::{InternalCommand, Keyspace, Published, Reply, Request, TargetState};
use crate::node::peers::endpoints::{Migrate, MigrateRequest};
use crate::node::shared::{not_leader_error, spawn_thread, starting_error};
use crate::replica::{Leader, Replica, Snapshot};
use crate::router::Router;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often an idle thread checks for work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// A silent member of the target is given up sooner. Its group has replaced it by then, and requests may be waiting for
/// frozen slots.
const MAX_SILENCE: Duration = Duration::from_secs(2);
/// How long a member of the target group is deprioritized after it was found to be unreachable.
const UNREACHABLE_PENALTY: Duration = Duration::from_secs(3);
/// How long a quorum may take to confirm this worker's leadership.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that the migration thread shares with the rest of the worker.
#[derive(Default)]
pub struct MigrationState {
    /// Signalled when the topology changes.
    pub(super) wakeup: Wakeup,
    progress: Mutex<Option<MigrationProgress>>,
}

impl MigrationState {
    pub fn spawn(&self, worker: Arc<Worker>, router: Arc<Router>) -> Result<()> {
        spawn_thread("migrator", move || run(&worker, &router)).map(drop)
    }

    /// Returns the progress of the migration that this worker drives.
    pub fn progress(&self) -> Option<MigrationProgress> {
        self.progress.lock().clone()
    }
}

fn run(worker: &Worker, router: &Router) {
    let origin = Instant::now();
    let mut unreachable = BTreeMap::new();
    let mut migrator = Migrator::default();
    let mut term = 0;
    let mut is_failing = false;
    while !worker.shared.is_stopping() {
        let pause = match MigrationDriver::new(router, worker, origin) {
            Some(driver) => {
                // What the target reported in an earlier term may be outdated.
                if std::mem::replace(&mut term, driver.term) != driver.term {
                    migrator = Migrator::default();
                }
                let outcome = driver.step(&mut migrator, &mut unreachable);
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
        // There is no lease during a membership change.
        let snapshot = if replica.has_lease() {
            replica.snapshot().ok()?
        } else {
            replica.confirmed_snapshot_blocking(Instant::now() + CONFIRM_TIMEOUT).ok()?
        };
        Some(MigrationDriver { router, worker, origin, replica, term, snapshot, view: worker.shared.view() })
    }

    /// Performs the next action, and returns how long to wait afterwards.
    fn step(&self, migrator: &mut Migrator, unreachable: &mut BTreeMap<u32, Instant>) -> Result<Duration> {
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
            MigratorAction::CallTarget(to, step) => {
                let state = self.call_target(to, step, unreachable)?;
                migrator.on_reply(&self.inputs(), state);
            }
            MigratorAction::Send(out, at) => {
                let chunk = read_chunk(&*self.snapshot.view, &out, &at, CHUNK_BYTES)?;
                let to = out.to;
                let step = migrator.import(&self.inputs(), out, at, chunk);
                let state = self.call_target(to, step, unreachable)?;
                migrator.on_reply(&self.inputs(), state);
            }
        }
        Ok(Duration::ZERO)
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
            rate: self.view.move_rate,
        }
    }

    /// Publishes the progress, and sends a heartbeat early if the masters are waiting for the new phase.
    fn publish_progress(&self, migrator: &Migrator) {
        let Published { counters, control, slots, .. } = &self.snapshot.published;
        let moving = control.migrations.outgoing.as_ref().map_or(0, |out| u64::from(out.slots.count()));
        let owned = u64::from(slots.assigned_slots().count());
        let progress =
            migrator.progress(&control.migrations, counters.bytes * moving / owned.max(moving).max(1));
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

    fn propose(&self, step: Step) -> Result<()> {
        let adopts_slots = matches!(step, Step::Adopt(_));
        let sets_policies = matches!(step, Step::SetPolicies(_));
        self.replica.submit_blocking(step_request(step), Instant::now() + STEP_TIMEOUT)?.into_reply()?;
        if sets_policies {
            // An operator is waiting for the report.
            self.worker.heartbeat.wake();
        }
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
    match replica.submit(step_request(step), deadline).await?.into_reply()? {
        Reply::Migration(state) => Ok(state),
        reply => {
            Err(Error::new(ErrorCode::Internal, format!("unexpected reply to a migration step: {reply:?}")))
        }
    }
}
