//! The retry and timeout policy for blocking commands.
//!
//! The wait is divided into attempts of at most [`MAX_ATTEMPT_WAIT`], so a leader that hangs is noticed, and a
//! waiter whose router is gone does not stay parked. Each attempt carries the rank that the leader assigned to the
//! first attempt, so the command keeps its place in the queue.
//!
//! An attempt without a reply may have popped an element, or may still do so. It is resolved like any other write, even
//! if the wait has ended meanwhile.

use super::{DispatchOptions, Dispatcher, Purpose, REPLY_MARGIN};
use crate::access::Caller;
use crate::kv::{Command, Outcome, Reply, Transaction, Wait};
use std::time::Duration;

/// Maximum time that a single attempt stays parked.
const MAX_ATTEMPT_WAIT: Duration = Duration::from_secs(5);
/// Maximum time that an attempt stays parked if the previous one failed. It is short so that a response soon
/// confirms that the group has recovered.
const MAX_RETRY_WAIT: Duration = Duration::from_millis(250);
/// How long an unavailable group is retried, if the command's own timeout permits.
const MAX_OUTAGE: Duration = Duration::from_secs(30);
/// The backoff before retrying a group when none of its members replies.
pub(super) const OUTAGE_BACKOFF: Duration = Duration::from_millis(50);

/// The progress of a wait.
#[derive(Debug)]
pub(super) struct WaitState {
    /// The command's timeout, or `None` to wait indefinitely.
    timeout: Option<Duration>,
    /// When the first attempt was prepared.
    started: Option<Duration>,
    /// See [`Wait::rank`].
    rank: u64,
}

impl WaitState {
    fn remaining(&mut self, now: Duration) -> Duration {
        let elapsed = now.saturating_sub(*self.started.get_or_insert(now));
        self.timeout.map_or(Duration::MAX, |timeout| timeout.saturating_sub(elapsed))
    }
}

impl Dispatcher {
    /// Creates a dispatcher for a transaction whose only command has a [`Command::block_timeout_ms`]. A wait that
    /// times out delivers [`Reply::NilArray`].
    pub fn blocking(caller: Caller, transaction: Transaction, options: DispatchOptions) -> Dispatcher {
        let timeout_ms = transaction.commands.first().and_then(Command::block_timeout_ms);
        let timeout = timeout_ms.filter(|timeout| *timeout != 0).map(Duration::from_millis);
        let waiting = Some(WaitState { timeout, started: None, rank: 0 });
        Dispatcher { waiting, ..Dispatcher::new(caller, vec![transaction], options) }
    }

    /// Ends the wait as if it had timed out. The driver must have cancelled the outstanding attempt, if there is
    /// one, and must not complete it.
    pub fn interrupt(&mut self) {
        let Some(waiting) = &mut self.waiting else { return };
        waiting.timeout = Some(Duration::ZERO);
        self.deadline = None;
        if self.round.iter().any(|attempt| attempt.result.is_none())
            && let Some(attempt) = self.round.pop()
        {
            self.lanes.clear();
            if let Purpose::Write(Some(id)) = attempt.purpose {
                self.await_receipt(&attempt, id);
            }
        }
    }

    /// Prepares the next attempt of a blocking command. Returns `false` if the command has timed out instead.
    pub(super) fn plan_wait(&mut self, now: Duration) -> bool {
        let (Some(waiting), Some(part)) = (&mut self.waiting, self.parts.front_mut()) else { return true };
        let remaining = waiting.remaining(now);
        if remaining.is_zero() && waiting.rank != 0 {
            self.finish(0, Ok(Outcome::Executed([Reply::NilArray].into())));
            return false;
        }
        let limit = if self.deadline.is_some() { MAX_RETRY_WAIT } else { MAX_ATTEMPT_WAIT };
        // The leader's clock counts whole milliseconds, and must not end the wait early.
        let timeout_ms = remaining.min(limit).as_millis() as u32 + 2 * u32::from(!remaining.is_zero());
        part.transaction.wait = Some(Wait { timeout_ms, rank: waiting.rank });
        // Allow for two timeouts: one for an attempt that hangs, and one for the retry.
        self.deadline.get_or_insert(now + remaining.min(MAX_OUTAGE) + 2 * self.options.timeout);
        true
    }

    /// Returns whether to keep retrying a group after an ordinary command would have failed.
    pub(super) fn retries_during_outage(&self, now: Duration, deadline: Duration) -> bool {
        self.waiting.is_some() && now + self.options.timeout.max(2 * REPLY_MARGIN) < deadline
    }

    /// Records that the command was still blocked when its attempt ended.
    pub(super) fn continue_wait(&mut self, rank: u64, resolved: Option<Box<Command>>) {
        let (Some(waiting), Some(part)) = (&mut self.waiting, self.parts.front_mut()) else { return };
        waiting.rank = rank;
        self.deadline = None;
        self.lanes.clear();
        if let Some(command) = resolved {
            part.transaction.commands = [*command].into();
        }
    }
}
