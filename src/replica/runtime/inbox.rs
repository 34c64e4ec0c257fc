//! The input of the replica thread: requests and reads from callers, messages from peers, and the results of
//! background tasks. All queues are bounded. When a queue is full, callers get `Overloaded` and peers must resend
//! their messages.

use super::shared::Shared;
use crate::access::Tenant;
use crate::clock::Instant;
use crate::cluster::membership::DesiredMembership;
use crate::error::{Error, ErrorCode, Result};
use crate::limits::is_within_share;
use crate::replica::machine::{RequestClass, Snapshot, StateMachine};
use crate::replica::raft::envelope::{Header, Run};
use crate::replica::raft::queue::{MAX_WAITING_REQUESTS, QueueLimits, overloaded};
use crate::store::gc::Relocation;
use crate::store::log::LogRead;
use crate::store::state::State;
use crate::system::scale_to_memory;
use raft::eraftpb::Message;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;

/// The maximum size of queued peer messages on a machine with enough memory.
const MAX_MESSAGE_BYTES: usize = 96 << 20;

pub struct Submitted<M: StateMachine> {
    pub request: Arc<M::Request>,
    pub class: RequestClass,
    pub deadline: Instant,
    pub caller: Caller<M>,
}

/// The channels to the caller of a request.
pub struct Caller<M: StateMachine> {
    pub responder: oneshot::Sender<Result<M::Response>>,
    /// Receives the term once the request has been [proposed](crate::replica::raft::outputs::Outputs::proposed).
    pub on_proposal: Option<oneshot::Sender<u64>>,
}

/// Relates a request to the previous and the next one of its caller, who does not wait for the response in between.
pub struct Link {
    /// The term in which the previous request was proposed, if that request is still in flight.
    pub term: Option<u64>,
    pub on_proposal: oneshot::Sender<u64>,
}

/// A request for applied entries. See [`super::handle::Replica::read_log`].
pub struct LogReader<M: StateMachine> {
    pub from: u64,
    pub max_bytes: u64,
    /// When to respond even if the entry has not been applied.
    pub deadline: Instant,
    pub responder: oneshot::Sender<(Arc<Snapshot<M>>, Option<LogRead>)>,
}

/// Requests that the thread has not moved to the member's queue yet. They bypass the job channel so that they
/// do not wake the thread while an entry is in flight.
pub struct Submissions<M: StateMachine> {
    pub requests: Vec<Submitted<M>>,
    pub log_readers: Vec<LogReader<M>>,
    small_bytes: usize,
    /// The size of each large request. They are counted separately, so that they cannot crowd out small ones.
    large: Vec<(Tenant, usize)>,
    limits: QueueLimits,
    /// Whether the next request must wake the thread.
    pub wake: bool,
    /// Whether the thread has exited.
    pub closed: bool,
}

impl<M: StateMachine> Submissions<M> {
    pub fn new(limits: QueueLimits) -> Submissions<M> {
        Submissions {
            requests: Vec::new(),
            log_readers: Vec::new(),
            small_bytes: 0,
            large: Vec::new(),
            limits,
            wake: false,
            closed: false,
        }
    }

    fn reserve(&mut self, tenant: Tenant, bytes: usize) -> Result<()> {
        let is_small = bytes <= self.limits.small_request_bytes;
        let fits = if is_small {
            self.small_bytes == 0 || self.small_bytes + bytes <= self.limits.max_light_bytes
        } else {
            let total: usize = self.large.iter().map(|(_, bytes)| bytes).sum();
            let own = self.large.iter().filter(|(owner, _)| *owner == tenant).map(|(_, bytes)| bytes).sum();
            total == 0
                || is_within_share(tenant, own, bytes, self.limits.max_heavy_bytes.saturating_sub(total))
        };
        if !fits || self.requests.len() >= self.limits.max_requests {
            return Err(overloaded("writes are waiting for the disk"));
        }
        if is_small {
            self.small_bytes += bytes;
        } else {
            self.large.push((tenant, bytes));
        }
        Ok(())
    }

    /// Moves all requests into `empty` by swapping the buffers, so that its allocation is reused.
    pub fn take_into(&mut self, empty: &mut Vec<Submitted<M>>) {
        self.small_bytes = 0;
        self.large.clear();
        std::mem::swap(&mut self.requests, empty);
    }
}

/// Work for the replica thread. `S` is the type of the stores, and `B` is the type of the generation builder.
pub enum Job<S, B> {
    /// Requests were submitted.
    Wake,
    Read(oneshot::Sender<Result<()>>),
    /// Messages that member `from` sent with `header`.
    Messages {
        from: u64,
        header: Box<Header>,
        messages: Vec<Message>,
        bytes: u64,
    },
    Unreachable(u64),
    /// The Raft snapshot or the backup with this ID is still being read.
    SnapshotUsed(u64),
    /// It has a damaged value that was overwritten since, so that no repair can complete it.
    SnapshotSpoiled(u64),
    Fetched(u64, Option<B>),
    /// The result of flushing a generation: the index up to which it is durable.
    Flushed(Weak<dyn State>, Result<u64>),
    /// Values were copied. The sender is notified once the rows point to the copies.
    Relocate(Vec<Relocation>, Sender<()>),
    SetMembership(DesiredMembership),
    SetRegisteredRuns(std::collections::BTreeMap<u64, Run>),
    /// The disk may be an old copy.
    Suspect,
    /// Transfers leadership, and then notifies the sender.
    Leave(Sender<()>),
    Close(Sender<S>),
}

pub type Responded<M> = oneshot::Receiver<Result<<M as StateMachine>::Response>>;
type Accepted<'a, M, S, B> = (Responded<M>, Option<Doorbell<'a, S, B>>);

/// Wakes the replica thread when it is dropped.
pub struct Doorbell<'a, S, B>(&'a Sender<Job<S, B>>);

impl<S, B> Drop for Doorbell<'_, S, B> {
    fn drop(&mut self) {
        let _ = self.0.send(Job::Wake);
    }
}

/// The sending side of the replica thread's queues.
pub struct Inbox<M: StateMachine, S, B> {
    pub jobs: Sender<Job<S, B>>,
    pub shared: Arc<Shared<M>>,
}

impl<M: StateMachine, S, B> Clone for Inbox<M, S, B> {
    fn clone(&self) -> Self {
        Inbox { jobs: self.jobs.clone(), shared: self.shared.clone() }
    }
}

impl<M: StateMachine, S, B> Inbox<M, S, B> {
    /// Submits a request. An error means that nothing was written. If the channel closes without a response,
    /// the outcome is unknown.
    pub fn submit(&self, request: M::Request, deadline: Instant) -> Result<Responded<M>> {
        self.submit_quietly(Arc::new(request), deadline, None).map(|(receiver, _)| receiver)
    }

    /// Like [`Inbox::submit`], but an idle thread is not woken until the [`Doorbell`] is dropped. Only the first of the
    /// requests that arrive meanwhile gets one.
    pub fn submit_quietly(
        &self,
        request: Arc<M::Request>,
        deadline: Instant,
        link: Option<Link>,
    ) -> Result<Accepted<'_, M, S, B>> {
        self.shared.check_open()?;
        let class = RequestClass { term: link.as_ref().and_then(|link| link.term), ..M::classify(&request) };
        let (responder, receiver) = oneshot::channel();
        let caller = Caller { responder, on_proposal: link.map(|link| link.on_proposal) };
        let mut submissions = self.shared.submissions.lock();
        if submissions.closed {
            return Err(self.shared.closed_error());
        }
        submissions.reserve(class.tenant, class.bytes)?;
        submissions.requests.push(Submitted { request, class, deadline, caller });
        Ok((receiver, std::mem::take(&mut submissions.wake).then(|| Doorbell(&self.jobs))))
    }

    /// Requests a read-index round. The channel yields `Ok` once every write that was acknowledged before
    /// this call is published.
    pub fn confirm_read(&self) -> Result<oneshot::Receiver<Result<()>>> {
        self.shared.check_open()?;
        reserve(&self.shared.queued_reads, 1, MAX_WAITING_REQUESTS, "reads are waiting for a quorum")?;
        let (responder, receiver) = oneshot::channel();
        self.jobs.send(Job::Read(responder)).map_err(|_| self.shared.closed_error())?;
        Ok(receiver)
    }

    /// Queues a read of the log.
    pub fn read_log(&self, reader: LogReader<M>) -> Result<()> {
        self.shared.check_open()?;
        let from = reader.from;
        let is_due = reader.deadline <= Instant::now();
        let mut submissions = self.shared.submissions.lock();
        if submissions.closed {
            return Err(self.shared.closed_error());
        }
        if submissions.log_readers.len() >= MAX_WAITING_REQUESTS {
            return Err(overloaded("log reads are queued"));
        }
        submissions.log_readers.push(reader);
        drop(submissions);
        // The thread checks for waiting readers after it publishes a new applied index, so it needs to be woken
        // only if this reader can already be served.
        if is_due || from <= self.shared.stats.lock().applied {
            self.post(Job::Wake);
        }
        Ok(())
    }

    /// Queues messages that member `from` sent with `header`. `bytes` is their total size.
    pub fn receive(&self, from: u64, header: Header, messages: Vec<Message>, bytes: usize) -> Result<()> {
        self.shared.check_open()?;
        let bytes = bytes as u64;
        let limit = scale_to_memory(MAX_MESSAGE_BYTES);
        reserve(&self.shared.message_bytes, bytes, limit, "messages from other members are queued")?;
        self.post(Job::Messages { from, header: Box::new(header), messages, bytes });
        Ok(())
    }

    /// Queues a job, or drops it if the thread has exited.
    pub fn post(&self, job: Job<S, B>) {
        let _ = self.jobs.send(job);
    }

    /// Transfers leadership, and waits for at most `timeout`.
    pub fn leave(&self, timeout: Duration) {
        let (sender, receiver) = channel();
        self.post(Job::Leave(sender));
        // After a timeout the group falls back to an election.
        let _ = receiver.recv_timeout(timeout);
    }

    /// Stops the thread once it has finished the work that it has accepted. Returns the stores, or `None` if the
    /// thread had already failed.
    pub fn close(&self, timeout: Duration) -> Result<Option<S>> {
        let (sender, receiver) = channel();
        self.post(Job::Close(sender));
        match receiver.recv_timeout(timeout) {
            Ok(stores) => Ok(Some(stores)),
            Err(RecvTimeoutError::Disconnected) => Ok(None),
            Err(RecvTimeoutError::Timeout) => {
                Err(Error::new(ErrorCode::StorageFailure, "timed out waiting for the replica to stop"))
            }
        }
    }
}

/// Adds `amount` to `used` unless the sum exceeds `limit`. If `used` is zero, a single item may exceed the limit.
fn reserve(used: &AtomicU64, amount: u64, limit: usize, what: &str) -> Result<()> {
    let before = used.fetch_add(amount, Ordering::Relaxed);
    if before > 0 && before + amount > limit as u64 {
        used.fetch_sub(amount, Ordering::Relaxed);
        return Err(overloaded(what));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tenant_cannot_fill_the_inbox_with_large_requests() {
        let mut submissions = Submissions::<crate::kv::Keyspace>::new(QueueLimits::default());
        while submissions.reserve(Tenant::WRITERS, 1 << 20).is_ok() {}
        assert!(submissions.reserve(Tenant::READERS, 1 << 20).is_ok());
    }
}
