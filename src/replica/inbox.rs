//! The way into the replica thread: commands and reads of callers, messages of other members, and what other threads
//! finished. What waits is bounded; callers are told when it is too much, members send again.

use super::machine::Machine;
use super::shared::Shared;
use crate::cluster::membership::DesiredMembership;
use crate::error::{Error, ErrorCode, Result};
use crate::store::gc::Relocation;
use crate::store::state::State;
use crate::system::scale_to_memory;
use raft::eraftpb::Message;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// At most so many commands and reads wait.
pub(super) const INBOX: usize = 16384;
/// At most so many bytes of commands wait, where there is plenty of memory.
const COMMAND_BYTES: usize = 128 << 20;
/// The same for messages of other members.
const MESSAGE_BYTES: usize = 96 << 20;

/// A command and who waits for its reply.
pub(super) struct Submitted<M: Machine> {
    pub(super) command: M::Command,
    pub(super) size: u64,
    pub(super) deadline: Instant,
    pub(super) reply: oneshot::Sender<Result<M::Reply>>,
}

/// Commands that wait for the thread.
pub(super) struct Commands<M: Machine> {
    /// None once the thread has ended.
    pub(super) submitted: Option<Vec<Submitted<M>>>,
    /// True if the thread has nothing to do before the next one comes. While an entry is on its way, they gather and wake nobody.
    pub(super) wanted: bool,
}

impl<M: Machine> Default for Commands<M> {
    fn default() -> Self {
        Commands { submitted: Some(Vec::new()), wanted: false }
    }
}

/// What the thread is given. `S` is what a close gives back, `B` what a fetch builds.
pub(super) enum Job<S, B> {
    /// Commands wait.
    Commands,
    Read(oneshot::Sender<Result<()>>),
    /// What member `from` sent when it had committed `commit`.
    Messages {
        from: u64,
        commit: u64,
        messages: Vec<Message>,
        bytes: u64,
    },
    Unreachable(u64),
    SnapshotUsed {
        id: u64,
        peer: u64,
    },
    Fetched(u64, Option<B>),
    /// How a flush of that generation ended: up to which index all is in tables.
    Flushed(Weak<dyn State>, Result<u64>),
    /// Values were written anew; the sender is told once rows name them there.
    Relocate(Vec<Relocation>, Sender<()>),
    Want(DesiredMembership),
    /// Hand over what can be; the sender is told when nothing is left to hand over.
    Leave(Sender<()>),
    Close(Sender<S>),
}

/// The way in. All clones lead to the same thread.
pub struct Inbox<M: Machine, S, B> {
    pub(super) jobs: Sender<Job<S, B>>,
    pub(super) shared: Arc<Shared<M>>,
}

impl<M: Machine, S, B> Clone for Inbox<M, S, B> {
    fn clone(&self) -> Self {
        Inbox { jobs: self.jobs.clone(), shared: self.shared.clone() }
    }
}

impl<M: Machine, S, B> Inbox<M, S, B> {
    /// Puts a command into the inbox; its reply arrives at the receiver, which is dropped without one only if the
    /// thread died: an unknown outcome.
    ///
    /// Errors: `Overloaded`, `Closed`, `StorageFailure`: certainly not written.
    pub fn send(
        &self,
        command: M::Command,
        deadline: Instant,
    ) -> Result<oneshot::Receiver<Result<M::Reply>>> {
        self.shared.check_open()?;
        let (size, what) = (M::size(&command) as u64, "writes are waiting for the disk");
        reserve(&self.shared.command_bytes, size, scale_to_memory(COMMAND_BYTES), what)?;
        reserve(&self.shared.waiting, 1, INBOX, what).inspect_err(|_| {
            self.shared.command_bytes.fetch_sub(size, Ordering::Relaxed);
        })?;
        let (reply, receiver) = oneshot::channel();
        let mut commands = self.shared.commands.lock();
        let Some(submitted) = &mut commands.submitted else { return Err(self.shared.closed_error()) };
        submitted.push(Submitted { command, size, deadline, reply });
        let wanted = std::mem::take(&mut commands.wanted);
        drop(commands);
        if wanted {
            self.post(Job::Commands);
        }
        Ok(receiver)
    }

    /// Asks for the right to one read: `Ok` once every write that was acknowledged before is applied here.
    /// Errors: `Overloaded`, `Closed`, `StorageFailure`; at the receiver also `Moved`.
    pub fn confirm_read(&self) -> Result<oneshot::Receiver<Result<()>>> {
        self.shared.check_open()?;
        reserve(&self.shared.waiting, 1, INBOX, "reads are waiting for a quorum")?;
        let (reply, receiver) = oneshot::channel();
        self.jobs.send(Job::Read(reply)).map_err(|_| self.shared.closed_error())?;
        Ok(receiver)
    }

    /// Messages that member `from` sent when it had committed `commit`; `bytes` is their size. They are dropped, with
    /// `Overloaded`, while too many wait.
    pub fn receive(&self, from: u64, commit: u64, messages: Vec<Message>, bytes: usize) -> Result<()> {
        self.shared.check_open()?;
        let bytes = bytes as u64;
        let waiting = &self.shared.message_bytes;
        reserve(waiting, bytes, scale_to_memory(MESSAGE_BYTES), "messages from other members are queued")?;
        self.post(Job::Messages { from, commit, messages, bytes });
        Ok(())
    }

    /// A job for a thread that may have ended.
    pub(super) fn post(&self, job: Job<S, B>) {
        let _ = self.jobs.send(job);
    }

    /// Hands over what can be; returns when that is done, or after `patience`.
    pub fn leave(&self, patience: Duration) {
        let (sender, receiver) = channel();
        self.post(Job::Leave(sender));
        // Without an answer in time the others elect somebody.
        let _ = receiver.recv_timeout(patience);
    }

    /// Lets the thread finish what was accepted before this call and end; waits for what it gives back. None if it had ended by
    /// itself. Errors: `StorageFailure` if it still runs after `patience`.
    pub fn close(&self, patience: Duration) -> Result<Option<S>> {
        let (sender, receiver) = channel();
        self.post(Job::Close(sender));
        match receiver.recv_timeout(patience) {
            Ok(given) => Ok(Some(given)),
            Err(RecvTimeoutError::Disconnected) => Ok(None),
            Err(RecvTimeoutError::Timeout) => {
                Err(Error::new(ErrorCode::StorageFailure, "timed out waiting for the replica to stop"))
            }
        }
    }
}

/// Counts `amount` to what waits, unless that is more than `limit` then. What comes alone may be larger.
fn reserve(waiting: &AtomicU64, amount: u64, limit: usize, what: &str) -> Result<()> {
    let before = waiting.fetch_add(amount, Ordering::Relaxed);
    if before > 0 && before + amount > limit as u64 {
        waiting.fetch_sub(amount, Ordering::Relaxed);
        return Err(overloaded(what));
    }
    Ok(())
}

/// Too many `what`.
pub(super) fn overloaded(what: &str) -> Error {
    Error::new(ErrorCode::Overloaded, format!("too many {what}")).hint("retry later")
}
