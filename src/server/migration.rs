//! The thread that drives this group's migration of slots to another group, while this worker leads. What to do next is decided
//! by the [`Migrator`]; here are its clock, its reads, and its calls.
//!
//! The other side of the wire is here too: `POST /internal/move`, by which the leader of the target is asked to propose a
//! step. Strangers (another cluster, another group, an older incarnation of either) are refused.

use super::node::{Node, Wakeup};
use super::proxy::{does_not_lead, starting};
use super::route::Call;
use super::worker::{Registered, Worker};
use super::{body, respond, runtime, spawn};
use crate::cluster::slot_migration::{MigrationPhase, MigrationProgress};
use crate::cluster::view::ClusterView;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::command::{Command, Reply, Request};
use crate::replica::envelope;
use crate::replica::handle::{KeyspaceHandle, Lead};
use crate::replica::keyspace::{Keyspace, Published, read_chunk};
use crate::replica::migrations::{MigrationStep, TargetWord};
use crate::replica::migrator::{Act, CHUNK_BYTES, Migrator, Sight};
use crate::replica::shared::Live;
use actix_web::HttpResponse;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// How often a worker that has no migration to drive looks again.
const LOOK: Duration = Duration::from_millis(100);
/// How long one question to a member of the target's group may take.
const CALL: Duration = Duration::from_secs(5);
/// How long a majority may take to confirm that this worker leads.
const CONFIRM: Duration = Duration::from_secs(1);

/// A step that another group is asked for.
#[derive(Debug, Serialize, Deserialize)]
struct Question {
    cluster: String,
    /// The source's group and its incarnation.
    from: (u32, u64),
    /// The target's group and its incarnation, as far as the source knows.
    to: (u32, u64),
    step: MigrationStep,
}

/// What others see of the thread.
#[derive(Default)]
pub struct Migration {
    /// Woken when a migration was ordered, called off, or noted as done.
    pub wakeup: Wakeup,
    facts: Mutex<Option<MigrationProgress>>,
}

impl Migration {
    /// Starts the thread.
    pub fn spawn(&self, node: Arc<Node>) -> Result<()> {
        let runtime = runtime()?;
        spawn("migrator", move || run(&node, &runtime)).map(drop)
    }

    /// How far the migration is that this worker drives.
    pub fn facts(&self) -> Option<MigrationProgress> {
        self.facts.lock().clone()
    }
}

fn run(node: &Node, runtime: &Runtime) {
    let Some(worker) = node.as_worker() else { return };
    let began = Instant::now();
    let (mut migrator, mut term, mut fails) = (Migrator::default(), 0, false);
    while !*node.stopping.borrow() {
        let pause = match MigrationDriver::new(node, worker, runtime, began) {
            Some(driver) => {
                // What was heard in another term may be of the past.
                if std::mem::replace(&mut term, driver.term) != driver.term {
                    migrator = Migrator::default();
                }
                let outcome = driver.step(&mut migrator);
                if let Err(error) = &outcome {
                    migrator.failed(&driver.sight());
                    if !fails {
                        log::warn!("slot migration is not making progress: {error}");
                    }
                }
                // One that rests may do so because it failed.
                fails = outcome.as_ref().map_or(true, |pause| fails && !pause.is_zero());
                outcome.unwrap_or_default()
            }
            None => {
                migrator = Migrator::default();
                *worker.migration.facts.lock() = None;
                LOOK
            }
        };
        if !pause.is_zero() {
            worker.migration.wakeup.pause(pause.min(LOOK));
        }
    }
}

/// What one step of the migration needs.
struct MigrationDriver<'a> {
    node: &'a Node,
    worker: &'a Worker,
    runtime: &'a Runtime,
    began: Instant,
    replica: KeyspaceHandle,
    term: u64,
    applied: Live<Keyspace>,
    view: Arc<ClusterView>,
}

impl<'a> MigrationDriver<'a> {
    /// None unless this worker leads its group, and everything is applied that was proposed before it led.
    fn new(
        node: &'a Node,
        worker: &'a Worker,
        runtime: &'a Runtime,
        began: Instant,
    ) -> Option<MigrationDriver<'a>> {
        let replica = worker.store.replica().ok()?;
        let (Lead::Here, term) = (replica.lead(), replica.term()) else { return None };
        // While members change there is no lease: then a majority is asked.
        let asked = || runtime.block_on(replica.reader_confirmed(Instant::now() + CONFIRM)).is_ok();
        if !replica.may_read() && !asked() {
            return None;
        }
        let applied = replica.applied().ok()?;
        Some(MigrationDriver { node, worker, runtime, began, replica, term, applied, view: node.view() })
    }

    /// Does what is next; returns how long to wait after it.
    fn step(&self, migrator: &mut Migrator) -> Result<Duration> {
        let act = migrator.next(&self.sight());
        self.note(migrator);
        match act {
            Act::Rest(until) => return Ok(Duration::from_millis(until.saturating_sub(self.now()).max(1))),
            Act::Propose(step) => {
                self.propose(step)?;
                migrator.proposed();
            }
            Act::Ask(to, step) => {
                let word = self.ask(to, step)?;
                migrator.heard(&self.sight(), word);
            }
            Act::Send(out, at) => {
                let chunk = read_chunk(&*self.applied.state, &out, &at, CHUNK_BYTES)?;
                let to = out.to;
                let step = migrator.import(&self.sight(), out, at, chunk);
                let word = self.ask(to, step)?;
                migrator.heard(&self.sight(), word);
            }
        }
        Ok(Duration::ZERO)
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn sight(&self) -> Sight<'_> {
        let Published { counters, migrations, .. } = &self.applied.published;
        let (group, incarnation) = (self.worker.group().unwrap_or_default(), self.replica.incarnation());
        let knows = self.view.group(group).is_some_and(|group| group.incarnation >= incarnation);
        Sight {
            now: self.now(),
            group,
            incarnation,
            began: self.replica.began(),
            migrations,
            version: counters.version,
            order: self.view.migrations.iter().find(|order| order.from == group),
            takes: self.view.migrations.iter().find(|order| order.to == group),
            next_migration: self.view.next_migration_id,
            slots: knows.then_some(&self.view.slots),
            rate: self.view.move_rate,
        }
    }

    /// Notes how far it is; the masters hear at once of what they wait for.
    fn note(&self, migrator: &Migrator) {
        let Published { counters, migrations, slots, .. } = &self.applied.published;
        let moving = migrations.outgoing.as_ref().map_or(0, |out| u64::from(out.slots.count()));
        let owned = u64::from(slots.assigned_slots().count());
        let facts = migrator.facts(migrations, counters.bytes * moving / owned.max(moving).max(1));
        let phase = |facts: &Option<MigrationProgress>| facts.as_ref().map(|facts| (facts.id, facts.phase));
        let (now, before) =
            (phase(&facts), std::mem::replace(&mut *self.worker.migration.facts.lock(), facts));
        if let Some((id, step)) = now.filter(|_| now != phase(&before)) {
            log::info!("migration {id} entered the {step:?} phase");
            if matches!(step, MigrationPhase::Release | MigrationPhase::Done) {
                self.worker.heartbeat.wake();
            }
        }
    }

    fn propose(&self, step: MigrationStep) -> Result<()> {
        let adopts = matches!(step, MigrationStep::Adopt(_));
        let request = Request { id: None, command: Command::Migration(step) };
        match self.runtime.block_on(self.replica.submit(request, Instant::now() + CALL))? {
            Reply::MigrationNoted | Reply::MigrationTarget(_) if adopts => self.worker.follow(self.node),
            Reply::MigrationNoted | Reply::MigrationTarget(_) => {}
            reply => return Err(unfit(ErrorCode::Internal, &reply)),
        }
        Ok(())
    }

    /// Asks the leader of `to`; returns its word.
    fn ask(&self, to: u32, step: MigrationStep) -> Result<TargetWord> {
        let Registered { cluster, group, .. } = self.worker.registered().ok_or_else(starting)?;
        let incarnation = self.view.group(to).map_or(1, |group| group.incarnation);
        let (cluster, from) = (cluster.clone(), (*group, self.replica.incarnation()));
        let body = postcard::to_allocvec(&Question { cluster, from, to: (to, incarnation), step }).map_err(
            |error| Error::new(ErrorCode::Internal, "cannot encode a migration step").cause(error),
        )?;
        let mut tried = Vec::new();
        let mut why = Error::new(ErrorCode::Unreachable, format!("group {to} has no known members"));
        while let Some(peer) = self.node.next_member(to, &tried) {
            tried.push(peer.index);
            match self.node.wire.post_bytes(&peer.address, "/internal/migrate", &body, CALL) {
                Ok(answer) => {
                    return serde_json::from_slice(&answer).map_err(|error| {
                        Error::new(ErrorCode::Unreachable, "cannot decode the reply of the migration target")
                            .cause(error)
                    });
                }
                Err(error) => {
                    if error.code() == ErrorCode::Unreachable {
                        self.node.avoid(peer.index);
                    }
                    // What the one that leads refuses says more than that the others do not lead.
                    if why.code().is_misdirected() || why.code() == ErrorCode::Unreachable {
                        why = error;
                    }
                }
            }
        }
        Err(why)
    }
}

fn unfit(kind: ErrorCode, reply: &Reply) -> Error {
    Error::new(kind, format!("unexpected reply to a migration step: {reply:?}"))
}

/// `POST /internal/move`, at the member that leads the target.
pub async fn take(it: Call<'_>) -> Result<HttpResponse> {
    let node = it.context.node;
    let worker = node.worker()?;
    let body = body::read(it.context, envelope::LARGEST).await?;
    let Question { cluster, from, to, step } = postcard::from_bytes(&body.bytes).map_err(|error| {
        Error::new(ErrorCode::BadRequest, "the request body is not a migration step").cause(error)
    })?;
    let replica = worker.store.replica()?;
    let registered = worker.registered().ok_or_else(starting)?;
    let own = (registered.group, replica.incarnation());
    let known = node.view().group(from.0).map_or(0, |group| group.incarnation);
    if cluster != registered.cluster || to != own || from.1 < known {
        let detail =
            format!("the migration step is not addressed to group {} in incarnation {}", own.0, own.1);
        return Err(Error::new(ErrorCode::Conflict, detail));
    }
    if !step.is_of_target() {
        return Err(Error::new(
            ErrorCode::BadRequest,
            "this migration step cannot be executed by the target group",
        ));
    }
    if replica.lead() != Lead::Here {
        return Err(does_not_lead());
    }
    let request = Request { id: None, command: Command::Migration(step) };
    match replica.submit(request, it.context.deadline()?).await? {
        Reply::MigrationTarget(word) => Ok(respond::json(&word, false)),
        reply => Err(unfit(ErrorCode::UnknownOutcome, &reply)),
    }
}
