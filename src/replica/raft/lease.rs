//! The leader's lease, derived from rounds of heartbeats that a quorum has confirmed. Timestamps use the same
//! clock as [`super::core`].

use super::core::LEASE_MS;
use std::collections::VecDeque;

/// The maximum number of rounds tracked. Older rounds would yield a lease that has already expired.
const MAX_ROUNDS: usize = 64;

/// A round of heartbeats that no quorum has answered yet.
#[derive(Debug, Clone, Copy)]
struct Round {
    term: u64,
    number: u64,
    started: u64,
}

/// The rounds in flight and the current lease.
#[derive(Debug, Default)]
pub struct Lease {
    /// Oldest first.
    rounds: VecDeque<Round>,
    next: u64,
    /// The term of the lease.
    term: u64,
    /// When the lease expires, or 0.
    expiry: u64,
    /// A term in which no lease may be held.
    forfeited: Option<u64>,
}

impl Lease {
    /// Records that a round starts at `now`, and returns its number.
    pub fn begin(&mut self, term: u64, now: u64) -> u64 {
        self.next += 1;
        if self.rounds.len() >= MAX_ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back(Round { term, number: self.next, started: now });
        self.next
    }

    /// Returns the number of the last round that has started, or 0.
    pub fn last_round(&self) -> u64 {
        self.next
    }

    /// Records that a quorum has confirmed round `number`, and discards all earlier rounds.
    pub fn confirm(&mut self, term: u64, number: u64) {
        while let Some(round) = self.rounds.front().copied() {
            if round.term == term && round.number > number {
                break;
            }
            self.rounds.pop_front();
            if round.term == term && round.number == number {
                // The followers made their promises after the round had started, however late their answers arrive.
                let earlier = if self.term == term { self.expiry } else { 0 };
                self.term = term;
                self.expiry = earlier.max(round.started + LEASE_MS);
            }
        }
    }

    /// Returns the expiry time of the lease for `term`, or 0 if there is no such lease.
    pub fn until(&self, term: u64) -> u64 {
        if self.term == term && self.forfeited != Some(term) { self.expiry } else { 0 }
    }

    /// Discards the lease and all rounds, for example because the quorum has changed.
    pub fn drop_all(&mut self) {
        self.rounds.clear();
        self.expiry = 0;
    }

    /// Gives up the lease for the rest of `term`.
    pub fn forfeit(&mut self, term: u64) {
        self.forfeited = Some(term);
        self.drop_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_starts_when_the_round_is_sent_and_never_shrinks() {
        let mut lease = Lease::default();
        let one = lease.begin(3, 1000);
        let two = lease.begin(3, 1200);
        assert_eq!(lease.until(3), 0);
        lease.confirm(3, two);
        assert_eq!(lease.until(3), 1200 + LEASE_MS);
        lease.confirm(3, one);
        assert_eq!(lease.until(3), 1200 + LEASE_MS);
        assert_eq!(lease.until(4), 0, "another term");
    }

    #[test]
    fn discarded_rounds_grant_no_lease() {
        let mut lease = Lease::default();
        let round = lease.begin(3, 1000);
        lease.drop_all();
        lease.confirm(3, round);
        assert_eq!(lease.until(3), 0);
        let round = lease.begin(3, 1000);
        lease.confirm(3, round);
        lease.forfeit(3);
        assert_eq!(lease.until(3), 0);
        let round = lease.begin(3, 2000);
        lease.confirm(3, round);
        assert_eq!(lease.until(3), 0, "forfeited for the whole term");
        let round = lease.begin(4, 3000);
        lease.confirm(4, round);
        assert_eq!(lease.until(4), 3000 + LEASE_MS);
    }

    #[test]
    fn rounds_are_bounded() {
        let mut lease = Lease::default();
        for now in 0..1000 {
            lease.begin(1, now);
        }
        assert_eq!(lease.rounds.len(), MAX_ROUNDS);
    }
}
