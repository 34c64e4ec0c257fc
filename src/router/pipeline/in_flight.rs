//! The batches that one connection has submitted to this node's replica, without waiting for their commits in between.
//!
//! [`Window`] decides which batch may be submitted. The results are handed out in the order of submission. If
//! a batch did not simply commit, nothing more is submitted: all batches in flight get their responses, and
//! then an ordinary [`Pipeline`] finishes each in turn.

use super::window::{Admission, Shape, Window};
use super::{Pipeline, Router};
use crate::clock::Instant;
use crate::error::Result;
use crate::kv::{Cost, Keyspace, Outcome, Request, Response};
use crate::replica::{Replica, Submission};
use crate::router::Options;
use crate::router::local::{Commit, charge_response, starts_with_read};
use crate::router::scripts::compile::needs_compiler;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use tokio::sync::oneshot::Receiver;

/// See the module documentation. Dropping it cancels a batch that is still queued.
#[derive(Default)]
pub struct InFlight {
    window: Window,
    /// The oldest first.
    batches: VecDeque<Batch>,
    /// Receives the term in which the newest batch is proposed.
    proposal: Option<Receiver<u64>>,
}

struct Batch {
    replica: Arc<Replica<Keyspace>>,
    request: Arc<Request>,
    /// When its timeout began: at its submission, or once its predecessor was answered.
    started_at: Instant,
    /// `None` if the replica's queue was full, and once the response has arrived.
    submission: Option<Submission<Keyspace>>,
    /// `None` once the response has been completed.
    commit: Option<Commit>,
    response: Option<Result<Response>>,
}

/// What [`InFlight::wait`] has waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// The oldest batch has its response.
    Response,
    /// Another batch may be submitted.
    Room,
}

/// The outcome of a batch.
pub enum Finished<'a> {
    /// All its transactions have these results.
    Committed { results: Vec<Result<Outcome>>, cost: Cost },
    /// This pipeline delivers the results, and first executes whatever remains. The caller must do so before
    /// it takes the next batch, and must not submit another until all have been taken.
    Interrupted { rest: Box<Pipeline<'a>>, cost: Cost },
}

impl Batch {
    /// Waits for the response. Cancel safe.
    async fn wait(&mut self) {
        if let Some(submission) = &mut self.submission {
            self.response = Some(self.replica.response_to(submission).await);
            self.submission = None;
        }
    }

    /// Waits for the response, and publishes its messages.
    async fn complete(&mut self, router: &Router) {
        self.wait().await;
        if let Some(commit) = self.commit.take()
            && let Some(Ok(response)) = &mut self.response
        {
            router.complete(commit, &self.replica, response).await;
        }
    }
}

impl InFlight {
    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Takes the remaining transactions of `pipeline` and submits them. Returns `false`, and takes nothing,
    /// if the pipeline must execute them itself, once nothing is in flight.
    pub async fn submit(&mut self, pipeline: &mut Pipeline<'_>) -> bool {
        let (shape, replica) = self.shape_of(pipeline);
        let (Admission::Submit { term }, Some(replica)) = (self.window.admit(shape), replica) else {
            return false;
        };
        let router = pipeline.router;
        let request = pipeline.take_request();
        let started_at = Instant::now();
        if router.should_prefetch(&request) {
            Box::pin(router.prefetch(&replica, &request, pipeline.options.timeout)).await;
        }

        let commit = router.begin_commit(&replica, &request);
        let begun = replica.begin(Arc::clone(&request), term, started_at + pipeline.options.timeout).await;
        let mut batch =
            Batch { replica, request, started_at, submission: None, commit: Some(commit), response: None };
        self.proposal = None;
        match begun {
            Ok((submission, proposal)) => {
                batch.submission = Some(submission);
                self.proposal = Some(proposal);
            }
            Err(error) => batch.response = Some(Err(error)),
        }
        // Most connections never have a second batch.
        self.batches.reserve_exact(1);
        self.batches.push_back(batch);
        self.window.push();
        true
    }

    /// Classifies the remaining transactions of `pipeline`, and returns the replica that could execute them all.
    fn shape_of(&self, pipeline: &Pipeline<'_>) -> (Shape, Option<Arc<Replica<Keyspace>>>) {
        if pipeline.request.is_read_only() {
            return (Shape::OnlyReads, None);
        }
        let Some(replica) = pipeline.direct_replica().filter(|replica| pipeline.suits_one_attempt(replica))
        else {
            return (Shape::Routed, None);
        };
        // A term means nothing to a replica that has been opened again.
        if self.batches.back().is_some_and(|newest| !Arc::ptr_eq(&newest.replica, &replica)) {
            return (Shape::Routed, None);
        }
        if needs_compiler(&pipeline.request) {
            return (Shape::NeedsCompiler, None);
        }
        // Reads that had to ask a quorum would delay the writes by a round trip, and the commit confirms them anyway.
        let reads_first = starts_with_read(&pipeline.request) && replica.may_read_alone();
        let shape = if reads_first { Shape::ReadsThenWrites } else { Shape::Writes };
        (shape, Some(replica))
    }

    /// Waits until the oldest batch has its response or, if `wants_room` is set, until another batch may be
    /// submitted. A batch must be in flight. Cancel safe.
    pub async fn wait(&mut self, wants_room: bool) -> Progress {
        let InFlight { window, batches, proposal } = self;
        let mut response = pin!(batches[0].wait());
        poll_fn(|context| {
            if response.as_mut().poll(context).is_ready() {
                return Poll::Ready(Progress::Response);
            }
            // A caller that has no further input does not ask, and so is not woken before the commit.
            if !wants_room {
                return Poll::Pending;
            }
            if let Some(receiver) = proposal
                && let Poll::Ready(received) = Pin::new(receiver).poll(context)
            {
                *proposal = None;
                if let Ok(term) = received {
                    window.set_proposed(term);
                }
            }
            if window.is_open() { Poll::Ready(Progress::Room) } else { Poll::Pending }
        })
        .await
    }

    /// Waits for all responses, publishes their messages, and charges their memory. Call it before anything
    /// slow, such as waiting for the client to read.
    pub async fn complete_all(&mut self, router: &Router) {
        for batch in &mut self.batches {
            batch.complete(router).await;
            if let Some(Ok(response)) = &mut batch.response {
                // The replies to writes are charged whether or not they fit.
                let _ = charge_response(batch.request.caller.tenant(), response, false);
            }
        }
    }

    /// Removes the oldest batch, once it has its response. `options` are those of its pipeline.
    pub async fn take_oldest<'a>(&mut self, router: &'a Router, options: Options) -> Option<Finished<'a>> {
        let oldest = self.batches.front_mut()?;
        oldest.complete(router).await;
        if !matches!(oldest.response, Some(Ok(Response { stop: None, .. }))) {
            Box::pin(self.complete_all(router)).await;
        }
        let Batch { request, started_at, response, .. } = self.batches.pop_front()?;
        self.window.pop();
        if self.batches.is_empty() {
            self.proposal = None;
        }
        Some(match response? {
            Ok(Response { results, stop: None, cost, .. }) => Finished::Committed { results, cost },
            response => {
                let cost = response.as_ref().map_or_else(|_| Cost::default(), |response| response.cost);
                let mut rest = Box::new(router.pipeline(&request.caller, Vec::new(), options));
                rest.has_started = true;
                rest.fall_back(request, response, started_at + options.timeout);
                Finished::Interrupted { rest, cost }
            }
        })
    }

    /// Records that the batch which was taken last has been answered. The next one then gets the time that it
    /// would have had if it had waited for that.
    pub fn restart_timeout(&mut self) {
        if let Some(next) = self.batches.front_mut() {
            next.started_at = Instant::now();
        }
    }
}
