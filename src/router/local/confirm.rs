//! Shows that this node still leads its group, before it answers a read. See `replica/raft/mandate.rs` for the rule.
//!
//! The reads that arrive together on a network thread share one *question*, and several questions may be in flight. A
//! question goes to the followers that were quickest to answer, and to the others if that does not settle it in time.
//! If no quorum answers, or the leader has no mandate, the read waits for a round of heartbeats instead, which also
//! finds out why.

use crate::clock::{self, Instant};
use crate::cluster::membership::index_of;
use crate::error::Result;
use crate::kv::{Keyspace, Request};
use crate::replica::{Mandate, Replica, TermAnswer};
use crate::router::dispatcher::routes::address_of;
use crate::router::endpoints::AskTerm;
use crate::router::{Host, Router};
use crate::rpc;
use crate::version::TERM_QUESTIONS;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use smallvec::SmallVec;
use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::SetOnce;

/// After this long, the reads of a question wait for a round of heartbeats.
const QUESTION_TIMEOUT: Duration = Duration::from_millis(300);
/// An answer is late after this time, plus twice what the last question to all followers took.
const MIN_PATIENCE: Duration = Duration::from_millis(2);
/// How often all followers are asked, to find the quickest.
const RANKING_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// The latest question of this thread.
    static QUESTION: RefCell<Weak<Question>> = const { RefCell::new(Weak::new()) };
    static RANKING: RefCell<Option<Ranking>> = const { RefCell::new(None) };
}

/// What shows that this node has led its group since a request was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::router) enum Proof {
    Missing,
    /// The answer of the member that has forwarded the request.
    Answer(TermAnswer),
    /// Every snapshot from now on has the writes that were acknowledged before the request.
    Complete,
}

struct Question {
    replica: Arc<Replica<Keyspace>>,
    /// A read that arrives after this is set needs another question.
    is_closed: AtomicBool,
    is_confirmed: SetOnce<bool>,
}

/// The outcome of the last question to all followers.
#[derive(Clone)]
struct Ranking {
    /// The followers that completed the quorum.
    quickest: SmallVec<u64, 4>,
    asked_at: Instant,
    took: Duration,
}

impl Router {
    /// Completes `proof`.
    ///
    /// # Errors
    ///
    /// Those of [`Replica::confirmed_snapshot`].
    pub(super) async fn prove(
        &self,
        replica: &Arc<Replica<Keyspace>>,
        proof: Proof,
        deadline: Instant,
    ) -> Result<()> {
        if self.try_to_prove(replica, proof).await != Proof::Complete {
            replica.confirmed_snapshot(deadline).await?;
        }
        Ok(())
    }

    /// Completes `proof` if at most one question is enough for that.
    pub(in crate::router) async fn try_to_prove(
        &self,
        replica: &Arc<Replica<Keyspace>>,
        proof: Proof,
    ) -> Proof {
        let is_complete = match proof {
            Proof::Complete => true,
            Proof::Answer(answer) => {
                replica.mandate().is_some_and(|mandate| mandate.is_confirmed_by(&[answer]))
            }
            Proof::Missing => false,
        };
        if is_complete || replica.may_read_alone() || *self.join_question(replica).is_confirmed.wait().await {
            Proof::Complete
        } else {
            Proof::Missing
        }
    }

    /// Returns this node's answer for a `request` that it is about to send to another member of `group`.
    pub(in crate::router) fn answer_for(&self, group: u32, request: &Request) -> Option<TermAnswer> {
        if !super::starts_with_read(request) || self.host.identity()?.group != group {
            return None;
        }
        self.replica().ok()?.term_answer()
    }

    /// Returns a question that has not been sent yet.
    fn join_question(&self, replica: &Arc<Replica<Keyspace>>) -> Arc<Question> {
        if let Some(question) = QUESTION.with_borrow(Weak::upgrade)
            && Arc::ptr_eq(&question.replica, replica)
            && !question.is_closed.load(SeqCst)
        {
            return question;
        }
        let question = Arc::new(Question {
            replica: Arc::clone(replica),
            is_closed: AtomicBool::new(false),
            is_confirmed: SetOnce::new(),
        });
        QUESTION.set(Arc::downgrade(&question));
        // The task runs after the connections that are ready now.
        tokio::spawn(settle(Arc::clone(&question), Arc::clone(&self.host), self.client.clone()));
        question
    }
}

async fn settle(question: Arc<Question>, host: Arc<dyn Host>, client: rpc::Client) {
    question.is_closed.store(true, SeqCst);
    let is_confirmed = match question.replica.mandate() {
        Some(mandate) => ask_followers(&mandate, &*host, &client).await,
        None => false,
    };
    // Only this task sets it.
    let _ = question.is_confirmed.set(is_confirmed);
}

/// Returns whether a quorum is in the term of `mandate`.
async fn ask_followers(mandate: &Mandate, host: &dyn Host, client: &rpc::Client) -> bool {
    let view = host.view();
    let Some(identity) = host.identity() else { return false };
    if view.cluster_version < TERM_QUESTIONS {
        return false;
    }
    let asked_at = Instant::now();
    let ask = async |member: u64| {
        let address = address_of(&view, identity.group, index_of(member)?)?;
        client.call::<AskTerm>(address, &(), asked_at + QUESTION_TIMEOUT).await.ok()?
    };
    let mut calls = FuturesUnordered::new();
    let mut answers = SmallVec::<TermAnswer, 4>::new();

    // The quickest followers are enough, unless one of them is late or disagrees.
    let ranking =
        RANKING.with_borrow(Clone::clone).filter(|ranking| asked_at < ranking.asked_at + RANKING_INTERVAL);
    let mut others = mandate.followers.clone();
    if let Some(Ranking { quickest, took, .. }) = ranking {
        others.retain(|member| !quickest.contains(member));
        calls.extend(quickest.into_iter().map(&ask));
        let late_at = asked_at + MIN_PATIENCE + 2 * took;
        while let Ok(Some(Some(answer))) = clock::timeout_at(late_at, calls.next()).await
            && mandate.is_supported_by(answer)
        {
            answers.push(answer);
            if mandate.is_confirmed_by(&answers) {
                return true;
            }
        }
    }

    // Ask the rest, and remember who completes the quorum.
    calls.extend(others.into_iter().map(&ask));
    while !mandate.is_confirmed_by(&answers) {
        let Some(answer) = calls.next().await else { return false };
        answers.extend(answer.filter(|answer| mandate.is_supported_by(*answer)));
    }
    let quickest = answers.iter().map(|answer| answer.member).collect();
    RANKING.set(Some(Ranking { quickest, asked_at, took: asked_at.elapsed() }));
    true
}
