//! What carries a migration out: beside each worker that leads its group stands a [`Migrator`], which decides; here are its reads,
//! its proposals, and its questions to the target, which travel over the network as everything does.

use crate::forgery;
use crate::node::{Node, Up, at};
use crate::planted::Bug;
use crate::system::{MS, Place, System};
use crate::world::{Answer, Caller, World};
use catstore::cluster::slot_migration::{MigrationProgress, MigrationTask};
use catstore::replica::command::{Command, Reply, Request};
use catstore::replica::core::{RaftRole, TICK_MS};
use catstore::replica::keyspace::{Keyspace, read_chunk};
use catstore::replica::migrations::{MigrationStep, TargetWord};
use catstore::replica::migrator::{Act, Migrator, Sight};
use std::collections::BTreeMap;

/// What a worker knows from the masters about moves. It is on its disk.
#[derive(Debug, Clone, Default)]
pub struct Orders {
    /// The unfinished migration in which its group is to give.
    pub order: Option<MigrationTask>,
    /// The one in which it is to take.
    pub takes: Option<MigrationTask>,
    /// Moves below this number are known to the masters.
    pub next_migration: u64,
}

/// The migrator of one worker.
#[derive(Default)]
pub struct Carrier {
    /// What it knows from the masters.
    pub orders: Orders,
    life: u64,
    migrator: Migrator,
    /// The question that it waits for, and the group that was asked; none for a proposal.
    waits: Option<(u64, Option<u32>)>,
    /// Who leads which group, as far as it knows.
    leaders: BTreeMap<u32, u64>,
}

impl Carrier {
    /// How far the migration is that this worker's group gives slots in, if it leads.
    pub fn facts(&self, node: &Node<Keyspace>, up: &Up<Keyspace>) -> Option<MigrationProgress> {
        (self.life == node.life && up.status.role == RaftRole::Leader)
            .then(|| self.migrator.facts(&up.live.1.migrations, 0))?
    }
}

/// What the migrator of a worker knows.
fn sight<'a>(sys: &System, node: &Node<Keyspace>, up: &'a Up<Keyspace>, orders: &'a Orders) -> Sight<'a> {
    Sight {
        now: node.clock.ms(sys.now),
        group: node.group,
        incarnation: 1,
        began: 0,
        migrations: &up.live.1.migrations,
        version: up.live.1.counters.version,
        order: orders.order.as_ref(),
        takes: orders.takes.as_ref(),
        next_migration: orders.next_migration,
        slots: None,
        rate: sys.faults.then_some(1000),
    }
}

impl World {
    /// Something may have changed for this worker: does what its migration needs next, if it leads.
    pub fn carry(&mut self, id: u64) {
        let World { sys, workers, carriers, .. } = self;
        let Some((node, up)) = workers.up(id) else { return };
        let carrier = carriers.entry(id).or_default();
        if up.status.role != RaftRole::Leader || carrier.life != node.life {
            (carrier.life, carrier.waits, carrier.migrator) = (node.life, None, Migrator::default());
        }
        if up.status.role != RaftRole::Leader || carrier.waits.is_some() || node.paused_until > sys.now {
            return;
        }
        let sight = sight(sys, node, up, &carrier.orders);
        let (to, step) = match carrier.migrator.next(&sight) {
            Act::Rest(until) => {
                let rest = until.saturating_sub(sight.now);
                // Every tick looks too.
                if rest < TICK_MS {
                    sys.after((rest + 1) * MS, move |world| world.carry(id));
                }
                return;
            }
            Act::Propose(step) => (None, step),
            Act::Ask(to, step) => (Some(to), step),
            Act::Send(out, at) => match read_chunk(&*up.live.0, &out, &at, sys.between(1, 400) as usize) {
                Ok(chunk) => (Some(out.to), carrier.migrator.import(&sight, out, at, chunk)),
                // It is about to fall.
                Err(_) if node.disk.fault_triggered() => return,
                Err(error) => return sys.fail(format!("worker {id} cannot read what moves: {error}")),
            },
        };
        self.step(id, to, step);
    }

    /// Asks the group itself for a step of a migration, or another group.
    fn step(&mut self, id: u64, to: Option<u32>, mut step: MigrationStep) {
        let Some(from) = self.workers.0.get(&id).map(|node| node.group) else { return };
        self.sys.count(match step {
            MigrationStep::Begin { .. } => "migration begun",
            MigrationStep::Finish(_) => "migration finished",
            MigrationStep::Cancel(_) => "migration ended in vain",
            _ => "another step of a migration",
        });
        if let MigrationStep::Begin { slots, .. } = &step {
            self.renew_during_migration(id, slots);
        }
        if let MigrationStep::Import(import) = &mut step {
            self.expire_imported(import);
            forgery::changed(self.sys.bug, &mut self.copied, import);
            let import = import.clone();
            self.tell_a_third(from, &import);
        }
        let World { sys, workers, carriers, .. } = self;
        let number = sys.random.next_u64();
        let carrier = carriers.entry(id).or_default();
        carrier.waits = Some((number, to));
        let patience = if sys.one_in(4) { sys.between(20, 200) } else { sys.between(200, 2000) };
        sys.after(patience * MS, move |world| world.carried(id, number, None));
        let known = to.map_or(Some(id), |to| carrier.leaders.get(&to).copied()).filter(|_| !sys.one_in(12));
        let some = sys.pick(&workers.there(to.unwrap_or(from)));
        let Some(member) = known.or(some) else { return };
        for delay in sys.send(Place::Worker(id), Place::Worker(member)) {
            let request = Request { id: None, command: Command::Migration(step.clone()) };
            at::<Keyspace>(sys, member, delay, move |node, sys| {
                node.submit(sys, Caller::Migrator(id, number), request);
            });
        }
    }

    /// The source itself, or the target, answers; none if nobody did in time.
    pub fn carried(&mut self, id: u64, number: u64, answer: Option<Answer>) {
        let World { sys, workers, carriers, .. } = self;
        let (Some((node, up)), Some(carrier)) = (workers.up(id), carriers.get_mut(&id)) else { return };
        let Some((_, asked)) = carrier.waits.take_if(|(waits, _)| *waits == number) else { return };
        let sight = sight(sys, node, up, &carrier.orders);
        let leader = if let Some(Answer::Refused(_, leader)) = answer { leader } else { None };
        match (answer, asked) {
            (Some(Answer::Key(Reply::MigrationTarget(word))), Some(_)) => {
                let forged = sys.bug == Bug::WithdrawGiven && word == TargetWord::Owned;
                carrier.migrator.heard(&sight, if forged { TargetWord::Aborted } else { word });
            }
            (Some(Answer::Key(Reply::MigrationNoted | Reply::MigrationTarget(_))), None) => {
                carrier.migrator.proposed()
            }
            (None | Some(Answer::Refused(..)), asked) => {
                if let Some(asked) = asked {
                    carrier.leaders.remove(&asked);
                    carrier.leaders.extend(leader.map(|leader| (asked, leader)));
                }
                carrier.migrator.failed(&sight);
            }
            (answer, _) => sys.fail(format!("a step of a migration was answered {answer:?}")),
        }
        self.carry(id);
    }
}
