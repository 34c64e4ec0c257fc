//! How a leader confirms a read. This module stands in for `router/local/confirm.rs`.

use crate::cluster::instrumented::Instrumented;
use crate::cluster::node::{Node, Process, at};
use crate::cluster::worker::Incoming;
use crate::faults::injected_bugs::Bug;
use crate::system::{Endpoint, MS, System};
use catstore::internals::replica::{Mandate, TermAnswer};
use std::cell::RefCell;
use std::rc::Rc;

const QUESTION_TIMEOUT: u64 = 300 * MS;

/// The answer that a forwarded request carries.
#[derive(Clone, Copy)]
pub struct Forwarded {
    pub answer: TermAnswer,
    /// The highest version that was acknowledged when the request was sent.
    pub min_version: u64,
}

/// A read that waits for the terms of the followers.
struct Question {
    mandate: Mandate,
    answers: Vec<TermAnswer>,
    /// `None` once the question is settled.
    read: Option<Incoming>,
}

impl Process<Instrumented> {
    /// Returns what this member says if it is asked for its term. The old build knows no such question.
    pub fn term_answer(&self) -> Option<TermAnswer> {
        self.status.answer(self.sender.id).take_if(|_| !self.member.machine().is_old_build())
    }
}

fn is_confirmed(bug: Bug, mandate: &Mandate, answers: &[TermAnswer]) -> bool {
    let altered = |answer: &TermAnswer| match bug {
        Bug::LaterTermConfirms => TermAnswer { term: answer.term.min(mandate.term), ..*answer },
        _ => *answer,
    };
    mandate.is_confirmed_by(&answers.iter().map(altered).collect::<Vec<_>>())
}

impl Node<Instrumented> {
    /// Serves the reads at the start of a request, once this member is known to have led after it was sent.
    pub fn confirm_and_read(&mut self, sys: &mut System, mut incoming: Incoming) {
        let Some(process) = &self.process else { return };
        let trusts_lease = sys.trusts_clocks || sys.bug == Bug::LeaseTrusted;
        let has_lease = process.lease == u64::MAX || trusts_lease && process.lease > self.clock.ms(sys.now);
        if has_lease || sys.bug == Bug::ReadWithoutLease {
            sys.count("lease read");
            return self.read(sys, incoming);
        }
        let mandate = process.mandate.clone().take_if(|_| !process.member.machine().is_old_build());
        let Some(mandate) = mandate else { return self.read_after_a_round(sys, incoming) };
        if let Some(Forwarded { answer, min_version }) = incoming.forwarded
            && is_confirmed(sys.bug, &mandate, &[answer])
        {
            sys.count("read confirmed by its sender");
            incoming.min_version = min_version;
            return self.read(sys, incoming);
        }
        if sys.journal.lock().upgrade.has_old_build() {
            return self.read_after_a_round(sys, incoming);
        }
        self.ask_followers(sys, mandate, incoming);
    }

    fn ask_followers(&self, sys: &mut System, mandate: Mandate, read: Incoming) {
        let followers = mandate.followers.clone();
        let question = Rc::new(RefCell::new(Question { mandate, answers: Vec::new(), read: Some(read) }));
        let leader = self.id;
        let generation = self.generation;
        for follower in followers {
            let Some(delay) = sys.send(self.endpoint(), Endpoint::Worker(follower)).pop() else { continue };
            let question = question.clone();
            at::<Instrumented>(sys, follower, delay, move |node, sys| {
                let Some(answer) = node.process.as_ref().and_then(Process::term_answer) else { return };
                for delay in sys.send(node.endpoint(), Endpoint::Worker(leader)) {
                    let question = question.clone();
                    at::<Instrumented>(sys, leader, delay, move |node, sys| {
                        if node.generation == generation {
                            node.take_answer(sys, &mut question.borrow_mut(), answer);
                        }
                    });
                }
            });
        }
        self.after(sys, QUESTION_TIMEOUT, move |node, sys| {
            if let Some(read) = question.borrow_mut().read.take() {
                node.read_after_a_round(sys, read);
            }
        });
    }

    fn take_answer(&mut self, sys: &mut System, question: &mut Question, answer: TermAnswer) {
        question.answers.push(answer);
        if is_confirmed(sys.bug, &question.mandate, &question.answers)
            && let Some(read) = question.read.take()
        {
            sys.count("read confirmed by a question");
            self.read(sys, read);
        }
    }

    fn read_after_a_round(&mut self, sys: &mut System, incoming: Incoming) {
        self.confirm_leadership(sys, incoming.caller, |node, sys| {
            sys.count("quorum read");
            node.read(sys, incoming);
        });
    }
}
