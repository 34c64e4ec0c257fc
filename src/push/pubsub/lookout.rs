//! Decides whether this node's subscribers may have lost a message. No I/O.
//!
//! A publisher's node P waits only briefly for a stalled node S, and then keeps the message in memory. If P
//! ends before S is back, only a third node knows of the message. So P acknowledges a message only once
//! another node, its *witness*, has it. While S has subscribers, it asks every node in *rounds* how far it
//! has got with each sender. A sender is *lost* once its process has ended, or has been silent for
//! [`MAX_ABSENCE`]. S has a *gap* if, for a lost sender:
//!
//! 1. another node knows of a later parcel than S has received;
//! 2. no witness can tell, because the sender is [open-ended](Standing::OpenEnded) or may act alone; or
//! 3. the witness may be gone, because another node is absent too, or has restarted since the sender last answered.
//!
//! A sender that has [finished](Standing::Finished) is exempt from the last two. So neither a planned restart nor the
//! crash of one of several followers disconnects anybody whose node has kept up.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that is silent for less than this is taken to be paused, and to deliver its messages later.
pub const MAX_ABSENCE: Duration = Duration::from_secs(7);

/// What a sender may owe beyond its last parcel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// Whatever it acknowledges has a witness.
    #[default]
    Witnessed,
    /// It commits transactions that publish, and could end between a commit and its messages.
    OpenEnded,
    /// It is shutting down, and commits no more transactions that publish.
    Finished,
}

/// The last parcel of a sender, and the standing that it left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub sequence: u64,
    pub standing: Standing,
}

impl Mark {
    /// Moves to the parcel `sequence`, which may announce a `standing`.
    pub fn advance(&mut self, sequence: u64, standing: Option<Standing>) {
        if self.standing == Standing::Finished {
            self.standing = Standing::Witnessed;
        }
        *self = Mark { sequence, standing: standing.unwrap_or(self.standing) };
    }
}

/// The marks of senders, by the IDs of their processes.
pub type Marks = BTreeMap<u64, Mark>;

/// A node's answer in a round.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    pub process: u64,
    pub uptime: Duration,
    /// Whether it may acknowledge messages without a witness, as the only voter of its group or the last of two.
    pub may_act_alone: bool,
    /// What it has received, and what it has sent itself.
    pub marks: Marks,
}

/// What a round has found at an address.
#[derive(Debug, Clone)]
pub enum Sighting {
    Answered(Report),
    Silent,
    /// Nothing listens there.
    Gone,
}

/// One process at an address.
#[derive(Debug)]
struct Run {
    address: String,
    /// `None` until it answers.
    process: Option<u64>,
    heard_at: Duration,
    may_act_alone: bool,
    /// The number of the round that found it ended.
    ended_in: Option<u64>,
    lacks_witness: bool,
    /// Whether its absence has been counted as a gap.
    is_counted: bool,
}

impl Run {
    fn is_lost(&self, now: Duration) -> bool {
        self.ended_in.is_some() || now >= self.heard_at + MAX_ABSENCE
    }

    fn is_ended_by(&self, sighting: Option<&Sighting>, now: Duration) -> bool {
        match (sighting, self.process) {
            (None | Some(Sighting::Gone), _) => true,
            (Some(Sighting::Silent), _) => false,
            (Some(Sighting::Answered(report)), Some(process)) => report.process != process,
            (Some(Sighting::Answered(report)), None) => report.uptime < now - self.heard_at,
        }
    }
}

/// What the rounds have told of a sender.
#[derive(Debug, Default)]
struct Account {
    known: Mark,
    /// A node that has started since the announcement does not know this.
    was_open_ended: bool,
    /// Its parcels up to here are older than every subscriber, or have been counted as a gap.
    excused: u64,
    /// Whether it has answered, or its open end is older than every subscriber or has been counted as a gap.
    is_judged: bool,
}

/// See the module documentation. The first round finds no gap, so subscriptions must begin after it.
#[derive(Debug)]
pub struct Lookout {
    own_process: u64,
    rounds: u64,
    runs: Vec<Run>,
    accounts: BTreeMap<u64, Account>,
}

impl Lookout {
    pub fn new(own_process: u64) -> Lookout {
        Lookout { own_process, rounds: 0, runs: Vec::new(), accounts: BTreeMap::new() }
    }

    /// Returns the addresses that have answered lately. They must be asked even if they have left the cluster.
    pub fn present(&self, now: Duration) -> impl Iterator<Item = &String> {
        self.runs.iter().filter(move |run| !run.is_lost(now)).map(|run| &run.address)
    }

    /// Takes a `round` of the other nodes, by their addresses, and what this node had `received` at its end. Returns
    /// whether there is a new gap.
    pub fn review(&mut self, now: Duration, round: &BTreeMap<String, Sighting>, received: &Marks) -> bool {
        self.rounds += 1;
        self.follow_runs(now, round);
        // A parcel that an earlier round has shown has had the time to arrive.
        let mut has_gap = self.lacks_parcels(now, received);
        self.learn(round, received);
        has_gap |= self.judge_runs(now, round);
        has_gap
    }

    /// Notes which processes have answered, begun and ended, and whose witnesses may be gone.
    fn follow_runs(&mut self, now: Duration, round: &BTreeMap<String, Sighting>) {
        let mut ended = Vec::new();
        for run in self.runs.iter_mut().filter(|run| run.ended_in.is_none()) {
            if run.is_ended_by(round.get(&run.address), now) {
                run.ended_in = Some(self.rounds);
                // It may have gone on after it was counted as silent.
                run.is_counted = false;
                ended.push(run.address.clone());
            }
        }

        for (address, sighting) in round {
            let current = self.runs.iter().position(|run| run.address == *address && run.ended_in.is_none());
            let mut run = Run {
                address: address.clone(),
                process: None,
                heard_at: now,
                may_act_alone: false,
                ended_in: None,
                lacks_witness: false,
                is_counted: true,
            };
            match (sighting, current) {
                (Sighting::Answered(report), _) => {
                    run = Run {
                        process: Some(report.process),
                        may_act_alone: report.may_act_alone,
                        is_counted: false,
                        ..run
                    };
                    current.map(|index| self.runs.swap_remove(index));
                    self.runs.push(run);
                }
                (Sighting::Silent, None) => self.runs.push(run),
                (Sighting::Silent, Some(_)) | (Sighting::Gone, _) => {}
            }
        }

        let is_present = |address: &String| self.present(now).any(|present| present == address);
        let absent: Vec<&String> = round.keys().filter(|address| !is_present(address)).collect();
        for run in &mut self.runs {
            let has_other_ended = ended.iter().any(|address| *address != run.address);
            run.lacks_witness |= has_other_ended || absent.iter().any(|address| **address != run.address);
            run.is_counted &= !has_other_ended;
        }
    }

    /// Applies the first rule.
    fn lacks_parcels(&mut self, now: Duration, received: &Marks) -> bool {
        let mut has_gap = false;
        for (process, account) in &mut self.accounts {
            let run = self.runs.iter().find(|run| run.process == Some(*process));
            account.is_judged |= run.is_some();
            if run.is_some_and(|run| !run.is_lost(now)) {
                continue;
            }
            let own = received.get(process).map_or(0, |mark| mark.sequence);
            has_gap |= account.known.sequence > own.max(account.excused);
            account.excused = account.known.sequence;
            // A process may come and go between two rounds.
            if run.is_none() && account.known.standing == Standing::OpenEnded {
                has_gap |= !std::mem::replace(&mut account.is_judged, true);
            }
        }
        has_gap
    }

    fn learn(&mut self, round: &BTreeMap<String, Sighting>, received: &Marks) {
        let reported = round.values().filter_map(|sighting| match sighting {
            Sighting::Answered(report) => Some(&report.marks),
            Sighting::Silent | Sighting::Gone => None,
        });
        for (process, mark) in
            reported.chain([received]).flatten().filter(|(process, _)| **process != self.own_process)
        {
            let account = self.accounts.entry(*process).or_default();
            if mark.sequence > account.known.sequence {
                account.known = *mark;
            }
            account.was_open_ended |= mark.standing == Standing::OpenEnded;
            if account.was_open_ended && account.known.standing == Standing::Witnessed {
                account.known.standing = Standing::OpenEnded;
            }
            if self.rounds == 1 {
                account.excused = account.known.sequence;
                account.is_judged = true;
            }
        }
    }

    /// Applies the other two rules, and forgets the processes that have ended and are accounted for.
    fn judge_runs(&mut self, now: Duration, round: &BTreeMap<String, Sighting>) -> bool {
        let mut has_gap = false;
        // The witnesses of a process must have been asked after its end.
        let is_due = |run: &Run| run.is_lost(now) && run.ended_in != Some(self.rounds);
        for run in self.runs.iter_mut().filter(|run| is_due(run) && !run.is_counted) {
            let standing = run.process.map_or(Standing::OpenEnded, |process| {
                self.accounts.get(&process).map(|account| account.known.standing).unwrap_or_default()
            });
            run.is_counted = match standing {
                Standing::Witnessed => run.may_act_alone || run.lacks_witness,
                Standing::OpenEnded => true,
                Standing::Finished => false,
            };
            has_gap |= run.is_counted;
        }
        self.runs.retain(|run| {
            let awaits_witness = |(address, sighting): (&String, &Sighting)| {
                *address != run.address && matches!(sighting, Sighting::Silent)
            };
            run.ended_in.is_none() || !is_due(run) || !run.is_counted && round.iter().any(awaits_witness)
        });
        has_gap
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: u64 = 1;
    const WITNESS: u64 = 2;
    const OWN: u64 = 3;

    fn answer(process: u64, mark_of_p: Mark) -> Sighting {
        let marks = Marks::from([(P, mark_of_p), (OWN, Mark { sequence: 1, standing: Standing::OpenEnded })]);
        Sighting::Answered(Report { process, uptime: Duration::MAX, may_act_alone: false, marks })
    }

    /// Counts the gaps in 20 s, after a first round before which P had sent 5 parcels.
    fn gaps(p: &Sighting, witness: &Sighting, received: Mark) -> usize {
        let round = |p: &Sighting, witness: &Sighting| {
            BTreeMap::from([("p".to_owned(), p.clone()), ("witness".to_owned(), witness.clone())])
        };
        let mut lookout = Lookout::new(OWN);
        let first = round(&answer(P, mark(5)), &answer(WITNESS, mark(5)));
        assert!(!lookout.review(Duration::ZERO, &first, &Marks::new()));
        let received = Marks::from([(P, received)]);
        (1..20).filter(|at| lookout.review(Duration::from_secs(*at), &round(p, witness), &received)).count()
    }

    fn mark(sequence: u64) -> Mark {
        Mark { sequence, standing: Standing::Witnessed }
    }

    #[test]
    fn lost_sender_causes_one_gap_exactly_if_it_may_owe_a_message() {
        let open = Mark { sequence: 6, standing: Standing::OpenEnded };
        let finished = Mark { sequence: 6, standing: Standing::Finished };
        for p in [Sighting::Gone, Sighting::Silent, answer(9, Mark::default())] {
            for (witness, received, expected) in [
                (answer(WITNESS, mark(5)), Mark::default(), 0),
                (answer(WITNESS, mark(6)), mark(6), 0),
                (answer(WITNESS, mark(7)), mark(6), 1),
                (answer(WITNESS, open), open, 1),
                (answer(WITNESS, finished), finished, 0),
            ] {
                assert_eq!(gaps(&p, &witness, received), expected, "{p:?} {witness:?} {received:?}");
            }
            for witness in [Sighting::Gone, Sighting::Silent, answer(8, Mark::default())] {
                assert!(gaps(&p, &witness, mark(6)) > 0, "{p:?} {witness:?}");
            }
        }
        assert_eq!(gaps(&answer(P, mark(9)), &answer(WITNESS, mark(9)), mark(6)), 0, "it is only slow");
    }
}
