//! Confirms a read in one round trip, without a clock and without the replica threads. No I/O.
//!
//! A leader may have been replaced without knowing it, for example while its virtual machine was paused. Before it
//! answers a read, it therefore asks the other voters for their terms:
//!
//! ```text
//! a read arrives at A, which leads A, B and C in term 7
//! A asks B, and B answers 7: A and B are a quorum, so A reads from its snapshot
//! ```
//!
//! A later leader needs the vote of somebody in every quorum, and a member publishes a term before it sends anything in
//! that term. So if a quorum is still in the leader's term after the read has begun, no later leader had acknowledged a
//! write by then.
//!
//! Both the [`Mandate`] and each [`TermAnswer`] must be taken after the client has sent the read, and after the
//! client's earlier requests have taken effect.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The term that a member was in at some moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermAnswer {
    /// The member's Raft ID.
    pub member: u64,
    pub term: u64,
}

/// The term and the voters of a leader whose published snapshot has every entry of the earlier terms. A leader has none
/// while its voters change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mandate {
    pub term: u64,
    /// The Raft IDs of the voters, other than the leader.
    pub followers: SmallVec<u64, 4>,
}

impl Mandate {
    /// Returns how many followers form a quorum with the leader.
    pub fn needed_followers(&self) -> usize {
        self.followers.len().div_ceil(2)
    }

    /// Returns whether `answer` is from a follower in the leader's term.
    pub fn is_supported_by(&self, answer: TermAnswer) -> bool {
        answer.term == self.term && self.followers.contains(&answer.member)
    }

    /// Returns whether `answers` complete a quorum. A member that has answered twice counts once.
    pub fn is_confirmed_by(&self, answers: &[TermAnswer]) -> bool {
        let has_agreed = |member: &&u64| answers.contains(&TermAnswer { member: **member, term: self.term });
        self.followers.iter().filter(has_agreed).count() >= self.needed_followers()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_confirmed(followers: &[u64], answers: &[(u64, u64)]) -> bool {
        let answers: Vec<_> = answers.iter().map(|&(member, term)| TermAnswer { member, term }).collect();
        Mandate { term: 7, followers: followers.into() }.is_confirmed_by(&answers)
    }

    #[test]
    fn quorum_needs_distinct_voters_in_exactly_the_term() {
        assert!(is_confirmed(&[], &[]));
        assert!(is_confirmed(&[2, 3], &[(3, 7)]) && !is_confirmed(&[2, 3], &[]));
        assert!(!is_confirmed(&[2, 3], &[(2, 6), (3, 8), (1, 7), (4, 7)]));
        assert!(is_confirmed(&[2, 3, 4, 5], &[(2, 7), (5, 7)]));
        assert!(!is_confirmed(&[2, 3, 4, 5], &[(2, 7), (2, 7)]));
        assert!(!is_confirmed(&[2, 3, 4], &[(2, 7)]), "two of four voters are no majority");
    }
}
