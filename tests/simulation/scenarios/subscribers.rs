//! A subscriber gets every message, or loses its connection.
//!
//! Some workers publish, and each of them has one subscriber, which reconnects at once. They share the
//! network, the pauses, the crashes and the elections of the run. The production [`Lookout`] decides when to
//! disconnect. The links and the rounds, which are asynchronous code, are modeled here.

use crate::faults::injected_bugs::Bug;
use crate::system::{Endpoint, MS, SECOND};
use crate::world::World;
use catstore::internals::push::lookout::{Lookout, MAX_ABSENCE, Mark, Marks, Report, Sighting, Standing};
use catstore_client::api::RaftRole;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const MAX_NODES: usize = 4;
const ROUND: u64 = 250 * MS;
/// A subscriber that has lost a message must be disconnected within this many rounds of its node.
const MAX_ROUNDS: u64 = MAX_ABSENCE.as_micros() as u64 / ROUND + 8;

/// A worker's Raft ID, and the generation of its process.
type ProcessId = (u64, u64);

#[derive(Clone, Copy)]
struct Parcel {
    sequence: u64,
    standing: Option<Standing>,
    /// An index into [`Subscribers::messages`].
    message: Option<usize>,
}

struct Message {
    sender: ProcessId,
    published_at: u64,
    /// Whether it has been acknowledged, or its transaction has committed.
    is_due: bool,
}

#[derive(Default)]
struct Process {
    started_at: u64,
    sent: Mark,
    witnessed: u64,
    open_end: Option<u64>,
    has_finished: bool,
    /// The messages that wait for a witness, with their sequence numbers.
    unacknowledged: Vec<(u64, usize)>,
    links: BTreeMap<u64, Vec<Parcel>>,
    received: Marks,
    lookout: Option<Lookout>,
    round: BTreeMap<String, Sighting>,
    subscribed_at: Option<u64>,
    delivered: BTreeSet<usize>,
    /// For how many rounds the subscriber has lacked a message whose sender has ended.
    rounds_with_loss: u64,
}

#[derive(Default)]
pub struct Subscribers {
    /// The workers that take part.
    nodes: BTreeSet<u64>,
    processes: BTreeMap<ProcessId, Process>,
    messages: Vec<Message>,
    last_gap_at: u64,
}

fn number_of((node, generation): ProcessId) -> u64 {
    node << 32 | generation
}

impl World {
    /// Lets workers take part, and starts the rounds of their new processes.
    pub fn admit_subscribers(&mut self) {
        self.sys.after(SECOND / 10, World::admit_subscribers);
        let is_kept =
            |id: &u64| self.workers.0.get(id).is_some_and(|node| !node.removed || node.process.is_some());
        self.subscribers.nodes.retain(is_kept);
        for id in self.workers.0.keys().copied().collect::<Vec<_>>() {
            let Some(process) = self.running(id) else { continue };
            let Subscribers { nodes, processes, .. } = &mut self.subscribers;
            if nodes.len() < MAX_NODES {
                nodes.insert(id);
            }
            if nodes.contains(&id) && !processes.contains_key(&process) {
                processes.insert(process, Process { started_at: self.sys.now, ..Process::default() });
                self.begin_round(process);
            }
        }
    }

    /// Checks that subscribers stay connected in a cluster that has recovered.
    pub fn check_subscribers(&self) -> Result<(), String> {
        let calm = self.sys.now - self.subscribers.last_gap_at;
        if calm < 2 * SECOND { Err("subscribers are still being disconnected".into()) } else { Ok(()) }
    }

    fn running(&self, id: u64) -> Option<ProcessId> {
        self.workers.process(id).map(|(node, _)| (id, node.generation))
    }

    fn pubsub(&mut self, process: ProcessId) -> &mut Process {
        self.subscribers.processes.get_mut(&process).expect("the process takes part")
    }

    fn other_nodes(&self, process: ProcessId) -> Vec<u64> {
        self.subscribers.nodes.iter().copied().filter(|id| *id != process.0).collect()
    }

    fn acts_alone(&self, process: ProcessId) -> bool {
        let mandate = self.workers.process(process.0).and_then(|(_, running)| running.mandate.as_ref());
        let leads_alone = mandate.is_some_and(|mandate| mandate.followers.is_empty());
        leads_alone && !self.subscribers.processes[&process].has_finished
            || self.other_nodes(process).is_empty()
    }

    fn has_few_voters(&self, process: ProcessId) -> bool {
        let running = self.workers.process(process.0).map(|(_, running)| running);
        running.is_some_and(|running| matches!(running.member.core().membership().voters.len(), 1 | 2))
    }

    /// Runs `event` after `delay`, or after the pause of `process`, unless that has ended.
    fn in_process(&mut self, process: ProcessId, delay: u64, event: impl FnOnce(&mut World) + 'static) {
        self.sys.after(delay, move |world| {
            if world.running(process.0) != Some(process) {
                return;
            }
            match world.workers.0[&process.0].paused_until.saturating_sub(world.sys.now) {
                0 => event(world),
                pause => world.in_process(process, pause, event),
            }
        });
    }

    fn passes(&mut self, from: u64, to: u64) -> bool {
        let is_awake = self.workers.0.get(&to).is_none_or(|node| node.paused_until <= self.sys.now);
        is_awake && !self.sys.send(Endpoint::Worker(from), Endpoint::Worker(to)).is_empty()
    }

    /// Returns the process of worker `id`, if it takes part already.
    fn listening(&self, id: u64) -> Option<ProcessId> {
        self.running(id).filter(|process| self.subscribers.processes.contains_key(process))
    }

    fn begin_round(&mut self, process: ProcessId) {
        for peer in self.other_nodes(process) {
            let delay = self.sys.between(0, ROUND - 1);
            self.pubsub(process).round.insert(peer.to_string(), Sighting::Silent);
            self.in_process(process, delay, move |world| world.survey(process, peer));
        }
        let delay = self.sys.between(0, ROUND);
        self.in_process(process, delay, move |world| world.publish(process));
        self.in_process(process, ROUND, move |world| world.end_round(process));
    }

    fn survey(&mut self, process: ProcessId, peer: u64) {
        if !self.passes(process.0, peer) || !self.passes(peer, process.0) {
            return;
        }
        let sighting = match self.listening(peer) {
            Some(other) => {
                let state = &self.subscribers.processes[&other];
                let mut marks = state.received.clone();
                marks.insert(number_of(other), state.sent);
                let uptime = Duration::from_micros(self.sys.now - state.started_at);
                Sighting::Answered(Report {
                    process: number_of(other),
                    uptime,
                    may_act_alone: self.acts_alone(other) || self.has_few_voters(other),
                    marks,
                })
            }
            // A machine without power refuses no connection.
            None if self.workers.0.get(&peer).is_some_and(|node| node.generation % 4 == 0) => return,
            None => Sighting::Gone,
        };
        self.pubsub(process).round.insert(peer.to_string(), sighting);
    }

    fn end_round(&mut self, process: ProcessId) {
        let now = self.sys.now;
        let state = self.pubsub(process);
        let round = std::mem::take(&mut state.round);
        let has_gap = state.lookout.get_or_insert_with(|| Lookout::new(number_of(process))).review(
            Duration::from_micros(now),
            &round,
            &state.received,
        );
        state.subscribed_at.get_or_insert(now);
        if has_gap && self.sys.bug != Bug::GapIgnored {
            self.sys.count("subscriber disconnected");
            self.subscribers.last_gap_at = now;
            let state = self.pubsub(process);
            state.subscribed_at = Some(now);
            state.rounds_with_loss = 0;
        }
        self.check_subscriber(process);
        self.begin_round(process);
    }

    fn check_subscriber(&mut self, process: ProcessId) {
        let Subscribers { processes, messages, .. } = &self.subscribers;
        let state = &processes[&process];
        let recent = messages.iter().enumerate().rev();
        let mut awaited = recent.take_while(|(_, message)| Some(message.published_at) > state.subscribed_at);
        let lost = awaited.find(|(index, message)| {
            message.is_due
                && !state.delivered.contains(index)
                && self.running(message.sender.0) != Some(message.sender)
        });
        let Some((_, &Message { sender, published_at, .. })) = lost else { return };
        self.sys.count("published message lost");
        self.pubsub(process).rounds_with_loss += 1;
        if self.pubsub(process).rounds_with_loss > MAX_ROUNDS {
            let at = published_at / MS;
            self.sys
                .fail(format!("the subscriber on {process:?} misses what {sender:?} published at {at} ms"));
        }
    }

    /// Publishes a message, alone or in a transaction, or says farewell.
    fn publish(&mut self, process: ProcessId) {
        let Some((_, running)) = self.workers.process(process.0) else { return };
        let leads = running.status.role == RaftRole::Leader;
        if running.leaving && !leads {
            self.pubsub(process).has_finished = true;
            self.post(process, Some(Standing::Finished), None);
        } else if leads && process.1 % 4 == 1 {
            self.commit_message(process);
        } else if self.sys.one_in(2) {
            let message = self.new_message(process, false);
            let sequence = self.post(process, None, Some(message));
            self.pubsub(process).unacknowledged.push((sequence, message));
        }
        self.ship(process);
    }

    fn commit_message(&mut self, process: ProcessId) {
        if self.pubsub(process).has_finished {
            return;
        }
        if self.sys.bug != Bug::OpenEndUnannounced {
            let announced = match self.pubsub(process).open_end {
                Some(sequence) => sequence,
                None => self.post(process, Some(Standing::OpenEnded), None),
            };
            self.pubsub(process).open_end = Some(announced);
            if !self.is_witnessed(process, announced) {
                return;
            }
        }
        let message = self.new_message(process, true);
        let delay = self.sys.between(0, ROUND / 2);
        self.in_process(process, delay, move |world| {
            world.post(process, None, Some(message));
            world.ship(process);
        });
    }

    fn is_witnessed(&self, process: ProcessId, sequence: u64) -> bool {
        self.subscribers.processes[&process].witnessed >= sequence
            || self.acts_alone(process)
            || self.sys.bug == Bug::NoWitness
    }

    fn new_message(&mut self, sender: ProcessId, is_due: bool) -> usize {
        self.subscribers.messages.push(Message { sender, published_at: self.sys.now, is_due });
        self.subscribers.messages.len() - 1
    }

    fn post(&mut self, process: ProcessId, standing: Option<Standing>, message: Option<usize>) -> u64 {
        let peers = self.other_nodes(process);
        let state = self.pubsub(process);
        let sequence = state.sent.sequence + 1;
        state.sent.advance(sequence, standing);
        state.delivered.extend(message);
        for peer in peers {
            state.links.entry(peer).or_default().push(Parcel { sequence, standing, message });
        }
        sequence
    }

    /// Sends what the links hold, and acknowledges the messages that have a witness.
    fn ship(&mut self, process: ProcessId) {
        for peer in self.other_nodes(process) {
            let Some(other) = self.listening(peer) else { continue };
            if !self.passes(process.0, peer) {
                continue;
            }
            let parcels = self.pubsub(process).links.get(&peer).cloned().unwrap_or_default();
            let receiver = self.pubsub(other);
            for parcel in &parcels {
                let mark = receiver.received.entry(number_of(process)).or_default();
                if parcel.sequence > mark.sequence {
                    mark.advance(parcel.sequence, parcel.standing);
                    receiver.delivered.extend(parcel.message);
                }
            }
            if let Some(last) = parcels.last()
                && self.passes(peer, process.0)
            {
                let state = self.pubsub(process);
                state.witnessed = state.witnessed.max(last.sequence);
                state.links.remove(&peer);
            }
        }
        for (sequence, message) in std::mem::take(&mut self.pubsub(process).unacknowledged) {
            if self.is_witnessed(process, sequence) {
                self.subscribers.messages[message].is_due = true;
            } else {
                self.pubsub(process).unacknowledged.push((sequence, message));
            }
        }
    }
}
