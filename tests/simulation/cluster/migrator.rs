//! Drives slot migrations. The production [`Migrator`] on each group leader decides the next step; this
//! module performs its reads, proposals and requests to the target group over the simulated network.

use crate::cluster::instrumented::Instrumented;
use crate::cluster::node::{Node, Process, at};
use crate::faults::bug_hooks;
use crate::faults::injected_bugs::Bug;
use crate::system::{Endpoint, MS, System};
use crate::world::{Caller, Response, World};
use catstore::internals::kv::migration::{Inputs, Migrator, MigratorAction, Step, read_chunk};
use catstore::internals::kv::{InternalCommand, Reply, Request, TargetState};
use catstore::internals::replica::raft::core::TICK_MS;
use catstore_client::api::{DatabaseSettings, MigrationProgress, MigrationTask, RaftRole};
use std::collections::BTreeMap;

/// The migration assignments that a worker last received from the masters. They survive restarts.
#[derive(Debug, Clone, Default)]
pub struct Assignments {
    /// The unfinished migration in which the worker's group is the source.
    pub outgoing: Option<MigrationTask>,
    /// The unfinished migration in which the worker's group is the target.
    pub incoming: Option<MigrationTask>,
    /// The next migration ID. The masters have recorded every migration with a lower ID.
    pub next_migration: u64,
    pub databases: BTreeMap<u8, DatabaseSettings>,
    pub cluster_version: u32,
}

/// A worker's migrator and its request state.
#[derive(Default)]
pub struct MigrationDriver {
    pub assignments: Assignments,
    generation: u64,
    migrator: Migrator,
    /// ID and target group of the in-flight request. The group is `None` for a local proposal.
    pending: Option<(u64, Option<u32>)>,
    /// Last known leader of each group.
    leaders: BTreeMap<u32, u64>,
}

impl MigrationDriver {
    /// Returns the progress of the outgoing migration, if this worker is the leader.
    pub fn progress(
        &self,
        node: &Node<Instrumented>,
        process: &Process<Instrumented>,
    ) -> Option<MigrationProgress> {
        (self.generation == node.generation && process.status.role == RaftRole::Leader)
            .then(|| self.migrator.progress(&process.live.published.control.migrations, 0))?
    }
}

/// Builds the migrator's input from the worker's state.
fn input<'a>(
    sys: &System,
    node: &Node<Instrumented>,
    process: &'a Process<Instrumented>,
    assignments: &'a Assignments,
) -> Inputs<'a> {
    Inputs {
        now: node.clock.ms(sys.now),
        group: node.group,
        incarnation: 1,
        promoted_incarnation: 0,
        control: &process.live.published.control,
        is_whole: process.live.published.slots.is_whole(0),
        version: process.live.published.counters.version,
        bytes: process.live.published.counters.bytes,
        outgoing_task: assignments.outgoing.as_ref(),
        incoming_task: assignments.incoming.as_ref(),
        next_migration_id: assignments.next_migration,
        slots: None,
        databases: &assignments.databases,
        cluster_version: assignments.cluster_version,
        rate: sys.faults_enabled.then_some(4000),
        has_clients: true,
    }
}

impl World {
    /// Runs the next migration step on worker `id`, if it is the leader.
    pub fn drive_migration(&mut self, id: u64) {
        let World { sys, workers, drivers, .. } = self;
        let Some((node, process)) = workers.process(id) else { return };
        let driver = drivers.entry(id).or_default();
        if process.status.role != RaftRole::Leader || driver.generation != node.generation {
            driver.generation = node.generation;
            driver.pending = None;
            driver.migrator = Migrator::default();
        }
        if process.status.role != RaftRole::Leader || driver.pending.is_some() || node.paused_until > sys.now
        {
            return;
        }
        let input = input(sys, node, process, &driver.assignments);
        let (to, step) = match driver.migrator.next(&input) {
            MigratorAction::WaitUntil(until) => {
                let wait_ms = until.saturating_sub(input.now);
                // Longer waits are covered by the next tick.
                if wait_ms < TICK_MS {
                    sys.after((wait_ms + 1) * MS, move |world| world.drive_migration(id));
                }
                return;
            }
            MigratorAction::Propose(step) => (None, step),
            MigratorAction::Configure(settings) => {
                return self.submit_internal(id, None, InternalCommand::Configure(settings));
            }
            MigratorAction::CallTarget(to, step) => (Some(to), step),
            MigratorAction::Send(out, at) => {
                match read_chunk(&*process.live.view, &out, &at, sys.between(1, 1000) as usize) {
                    Ok(chunk) => (Some(out.to), driver.migrator.import(&input, out, at, chunk)),
                    // An injected disk fault is about to stop the process.
                    Err(_) if node.disk.fault_triggered() => return,
                    Err(error) => {
                        return sys.fail(format!("worker {id} cannot read the rows to migrate: {error}"));
                    }
                }
            }
        };
        self.step(id, to, step);
    }

    /// Submits a migration step to group `to`, or to the worker's own group if `to` is `None`.
    fn step(&mut self, id: u64, to: Option<u32>, mut step: Step) {
        let Some(from) = self.workers.0.get(&id).map(|node| node.group) else { return };
        self.sys.count(match step {
            Step::Begin { .. } => "migration started",
            Step::Finish(_) => "migration finished",
            Step::Cancel(_) => "migration aborted",
            _ => "other migration step",
        });
        if let Step::Begin { slots, .. } = &step {
            self.renew_during_migration(id, slots);
        }
        if let Step::Import(import) = &mut step {
            self.expire_imported(import);
            bug_hooks::tamper_with_import(self.sys.bug, &mut self.copied_rows, import);
            let import = import.clone();
            self.import_into_third_group(from, &import);
        }
        self.submit_internal(id, to, InternalCommand::Migration(Box::new(step)));
    }

    /// Sends `command` on behalf of the migrator of worker `id`, and reports the response or a timeout to it.
    fn submit_internal(&mut self, id: u64, to: Option<u32>, command: InternalCommand) {
        let World { sys, workers, drivers, .. } = self;
        let Some(from) = workers.0.get(&id).map(|node| node.group) else { return };
        let request_id = sys.random.next_u64();
        let driver = drivers.entry(id).or_default();
        driver.pending = Some((request_id, to));
        let timeout = if sys.one_in(4) { sys.between(20, 200) } else { sys.between(200, 2000) };
        sys.after(timeout * MS, move |world| world.on_step_response(id, request_id, None));
        let mut known = to.map_or(Some(id), |to| driver.leaders.get(&to).copied());
        if known.is_some() && sys.one_in(12) {
            known = None;
        }
        let fallback = sys.pick(&workers.member_ids(to.unwrap_or(from)));
        let Some(member) = known.or(fallback) else { return };
        for delay in sys.send(Endpoint::Worker(id), Endpoint::Worker(member)) {
            let request = Request::internal(command.clone()).into();
            at::<Instrumented>(sys, member, delay, move |node, sys| {
                node.submit(sys, Caller::Migrator(id, request_id), request);
            });
        }
    }

    /// Handles the response to a step. `None` means that the request timed out.
    pub fn on_step_response(&mut self, id: u64, request_id: u64, response: Option<Response>) {
        let World { sys, workers, drivers, .. } = self;
        let (Some((node, process)), Some(driver)) = (workers.process(id), drivers.get_mut(&id)) else {
            return;
        };
        let Some((_, target)) = driver.pending.take_if(|(pending, _)| *pending == request_id) else { return };
        let input = input(sys, node, process, &driver.assignments);
        let (reply, leader) = match response {
            Some(Response::Executed { response, .. }) => (response.into_reply().ok(), None),
            Some(Response::Rejected(_, leader)) => (None, leader),
            Some(Response::Topology(_)) | None => (None, None),
        };
        match (reply, target) {
            (Some(Reply::Migration(status)), Some(_)) => {
                let forged = sys.bug == Bug::AbortAfterCommit && status == TargetState::Owned;
                driver.migrator.on_reply(&input, if forged { TargetState::Aborted } else { status });
            }
            (Some(Reply::Ok | Reply::Migration(_)), None) => driver.migrator.on_applied(),
            (None, target) => {
                if let Some(target) = target {
                    driver.leaders.remove(&target);
                    driver.leaders.extend(leader.map(|leader| (target, leader)));
                }
                driver.migrator.on_failure(&input);
            }
            (reply, _) => sys.fail(format!("unexpected reply to a migration step: {reply:?}")),
        }
        self.drive_migration(id);
    }
}
