//! The retry state for one group: which members were tried, and how long to back off.
//!
//! A lane tries each member at most once per *cycle*, and backs off between cycles. It is discarded when its
//! group makes progress.

use super::routes::{Routes, address_of};
use super::{Destination, REPLY_MARGIN};
use crate::error::{Error, ErrorCode};
use crate::replica::Leader;
use crate::router::errors::{NO_QUORUM_HINT, moved, no_leader};
use smallvec::SmallVec;
use std::time::Duration;

const BACKOFF_STEP: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(50);
/// How long a member may show no sign of life before another one is tried.
pub(in crate::router) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
// Otherwise a request would time out on a silent member before another one is tried.
const _: () = assert!(crate::router::DEFAULT_TIMEOUT.as_millis() > FAILOVER_TIMEOUT.as_millis());
/// If no member of a group replies, the request fails after this many cycles (about a second). That leaves time
/// to refresh the routes, in case the members have changed their addresses.
const MAX_UNREACHABLE_CYCLES: u32 = 25;

/// What to do with a group's portion in this round.
pub(super) enum Choice {
    Send {
        destination: Destination,
        relay: bool,
    },
    /// Back off until this time.
    Wait(Duration),
    Fail(Error),
}

#[derive(Debug, Default)]
pub(super) struct Lane {
    group: u32,
    /// The members that were tried in this cycle.
    tried: SmallVec<u32, 4>,
    /// Whether a member has replied in this cycle.
    has_reply: bool,
    unreachable_cycles: u32,
    backoffs: u32,
    /// Redirects from this group since the pipeline last made progress.
    redirects: u32,
    resume_at: Duration,
    /// Why the last attempt failed.
    last_error: Option<Error>,
    /// Whether the last attempt finished a transaction.
    has_progressed: bool,
    is_expired: bool,
    needs_route_refresh: bool,
}

impl Lane {
    pub(super) fn new(group: u32) -> Lane {
        Lane { group, ..Lane::default() }
    }

    pub(super) fn group(&self) -> u32 {
        self.group
    }

    pub(super) fn take_needs_route_refresh(&mut self) -> bool {
        std::mem::take(&mut self.needs_route_refresh)
    }

    pub(super) fn choose(
        &mut self,
        now: Duration,
        deadline: Duration,
        routes: &Routes<'_>,
        stale: bool,
    ) -> Choice {
        self.has_progressed = false;
        if self.is_expired {
            return Choice::Fail(self.final_error());
        }
        if now < self.resume_at {
            return Choice::Wait(self.resume_at);
        }

        // Try the next member of this cycle, if its reply can arrive in time.
        if let Some((index, destination, relay)) = self.next_member(now, routes, stale) {
            let margin = if destination == Destination::Local { Duration::ZERO } else { REPLY_MARGIN };
            if now + margin >= deadline {
                return Choice::Fail(self.final_error());
            }
            self.tried.push(index);
            return Choice::Send { destination, relay };
        }

        // No member is left. Count the cycles in which none could be reached, and pause before the next.
        let has_usable_local_replica = routes.member_of(self.group).is_some_and(|local| !local.is_stuck);
        if self.has_reply || has_usable_local_replica {
            self.unreachable_cycles = 0;
        } else if routes.view.group(self.group).is_none() {
            // The group is newer than the view.
            self.last_error = Some(moved());
            self.needs_route_refresh = true;
        } else {
            self.unreachable_cycles += 1;
            self.needs_route_refresh = true;
        }
        self.end_cycle(now, deadline);
        if self.is_expired || self.unreachable_cycles > MAX_UNREACHABLE_CYCLES {
            return Choice::Fail(self.final_error());
        }
        Choice::Wait(self.resume_at)
    }

    /// Returns the index of the next member to try, how to reach it, and whether it should relay.
    fn next_member(
        &self,
        now: Duration,
        routes: &Routes<'_>,
        stale: bool,
    ) -> Option<(u32, Destination, bool)> {
        if let Some(local) = routes.member_of(self.group) {
            let own = local.identity.index;
            if stale && !self.tried.contains(&own) {
                return Some((own, Destination::Local, false));
            }
            if !stale && !local.is_stuck {
                let (index, destination) = match local.leader {
                    Leader::Local => (own, Destination::Local),
                    Leader::Remote(index) => {
                        address_of(routes.view, self.group, index)?;
                        (index, Destination::Remote(index))
                    }
                    Leader::Unknown => return None,
                };
                return (!self.tried.contains(&index)).then_some((index, destination, false));
            }
        }
        let candidate = routes.next_member(self.group, &self.tried, now)?;
        // An unresponsive member would probably use up the time. Responsive members can relay to it, or will elect
        // another leader.
        if candidate.is_silent && self.has_reply && !stale {
            return None;
        }
        let index = candidate.member.index;
        Some((index, Destination::Remote(index), candidate.relay && !stale))
    }

    /// Returns the [`Attempt::max_silence`](super::Attempt::max_silence) for a group that has other members.
    pub(super) fn max_silence(&self, remaining: Duration) -> Duration {
        // After a failure, there may be no better member, so allow this one half of the remaining time.
        if self.last_error.is_some() { FAILOVER_TIMEOUT.max(remaining / 2) } else { FAILOVER_TIMEOUT }
    }

    fn end_cycle(&mut self, now: Duration, deadline: Duration) {
        self.backoffs += 1;
        self.resume_at = now + MAX_BACKOFF.min(BACKOFF_STEP * self.backoffs);
        self.is_expired |= self.resume_at + REPLY_MARGIN >= deadline;
        self.tried.clear();
        self.has_reply = false;
    }

    /// Records that the member is down. The next one is tried immediately.
    pub(super) fn unreachable(&mut self, error: Error) {
        self.last_error = Some(error);
    }

    /// Records that the member is up but cannot serve the request. The next one is tried immediately.
    pub(super) fn rejected(&mut self, error: Error) {
        self.has_reply = true;
        // An earlier failure explains why the time ran out, so it is the more useful one to report.
        let has_earlier_failure = self.last_error.is_some() || self.backoffs > 0;
        if error.code() != ErrorCode::DeadlineExceeded || !has_earlier_failure {
            self.last_error = Some(error);
        }
    }

    /// Records that the member is not the leader. With `may_relay`, it is asked again if the leader it named
    /// turns out to be unreachable from this node.
    pub(super) fn not_leader(
        &mut self,
        member: Destination,
        may_relay: bool,
        now: Duration,
        routes: &Routes<'_>,
    ) {
        self.rejected(no_leader(self.group));
        let has_usable_local_replica = routes.member_of(self.group).is_some_and(|local| !local.is_stuck);
        if let Destination::Remote(index) = member
            && may_relay
            && !has_usable_local_replica
            && routes.next_member(self.group, &[], now).is_some_and(|candidate| candidate.relay)
        {
            self.tried.retain(|tried| *tried != index);
        }
    }

    /// Records that the same member can serve the request later.
    pub(super) fn back_off(&mut self, error: Error, now: Duration, deadline: Duration) {
        self.last_error = Some(error);
        self.unreachable_cycles = 0;
        self.end_cycle(now, deadline);
    }

    /// Records a redirect. Backs off if it recurs, because two groups may briefly redirect to each other.
    pub(super) fn redirected(&mut self, now: Duration, deadline: Duration) {
        self.redirects += 1;
        if self.redirects > 1 {
            return self.back_off(moved(), now, deadline);
        }
        self.last_error = Some(moved());
        self.tried.clear();
    }

    pub(super) fn reset_redirects(&mut self) {
        self.redirects = 0;
    }

    pub(super) fn mark_progress(&mut self) {
        self.has_progressed = true;
    }

    /// Gives up on the group, unless its last attempt made progress.
    pub(super) fn expire_if_failing(&mut self) {
        self.is_expired |= !self.has_progressed;
    }

    /// Returns the error to report if the group is not tried again.
    pub(super) fn final_error(&self) -> Error {
        match &self.last_error {
            // Clients are told about the group, not about one of its members.
            Some(error) if error.code() == ErrorCode::Unreachable => {
                let detail = format!("cannot reach the leader of group {}: {}", self.group, error.detail());
                Error::new(ErrorCode::NoQuorum, detail).outcome(error.stated_outcome()).hint(NO_QUORUM_HINT)
            }
            Some(error) => error.clone(),
            None if self.backoffs > 0 => no_leader(self.group),
            None => Error::new(
                ErrorCode::DeadlineExceeded,
                "the deadline passed before the request could be forwarded",
            )
            .hint("retry with a longer deadline"),
        }
    }
}
