//! Decides how long a sole voter waits for its learner. No I/O.
//!
//! A group of two has one voter, which commits an entry as soon as its own disk has it. If that disk were then lost, so
//! would be the write. The voter therefore *applies* an entry, which lets replies, reads and watches see it, only once
//! the learner has synced it too.
//!
//! The learner must not be able to stop the group. Once it has kept an entry waiting for [`MAX_WAIT_MS`], the
//! voter goes on alone. Under constant writes the learner is never level with the voter again, so the waiting
//! resumes as soon as the learner is close behind.

use super::history::TimedIndex;

/// How long an entry waits for the learner.
const MAX_WAIT_MS: u64 = 1000;
/// A learner that is at most this far behind is waited for again.
const MAX_REJOIN_LAG_MS: u64 = MAX_WAIT_MS / 2;

/// What a sole voter knows of its learner.
#[derive(Debug, Default)]
pub struct SecondCopy {
    /// The commit index that the learner has to reach next, and since when.
    target: TimedIndex,
    /// The last entry that the learner has synced, while the learner is waited for.
    awaited: Option<u64>,
}

impl SecondCopy {
    /// Records the last entry that the learner has `synced`. It is `None` unless this member is a sole voter with
    /// a learner.
    pub fn observe(&mut self, now: u64, synced: Option<u64>, committed: u64) {
        let Some(synced) = synced else {
            *self = SecondCopy::default();
            return;
        };
        let lag_ms = now.saturating_sub(self.target.at);
        let has_reached_target = synced >= self.target.index;
        let is_awaited = match self.awaited {
            Some(_) => has_reached_target || lag_ms < MAX_WAIT_MS,
            None => synced >= committed || synced > 0 && has_reached_target && lag_ms <= MAX_REJOIN_LAG_MS,
        };
        self.awaited = is_awaited.then_some(synced);
        if has_reached_target {
            self.target = TimedIndex { index: committed, at: now };
        }
    }

    /// Returns the last entry that may be applied.
    pub fn limit(&self) -> u64 {
        self.awaited.unwrap_or(u64::MAX)
    }

    /// Returns whether the learner has every entry up to `applied`, and is waited for.
    pub fn is_in_step(&self, applied: u64) -> bool {
        self.awaited.is_some_and(|synced| synced >= applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_learner_delays_one_entry_and_is_awaited_again_under_constant_writes() {
        let mut copy = SecondCopy::default();
        copy.observe(5000, Some(10), 10);
        copy.observe(9000, Some(10), 11);
        copy.observe(9000 + MAX_WAIT_MS - 1, Some(10), 12);
        assert_eq!((copy.limit(), copy.is_in_step(10)), (10, true));
        copy.observe(9000 + MAX_WAIT_MS, Some(10), 12);
        assert_eq!((copy.limit(), copy.is_in_step(10)), (u64::MAX, false));

        copy.observe(20_000, Some(50), 900);
        copy.observe(21_000, Some(900), 950);
        assert_eq!(copy.limit(), u64::MAX, "it is a second behind");
        copy.observe(21_100, Some(950), 955);
        assert_eq!((copy.limit(), copy.is_in_step(954)), (950, false));
        copy.observe(21_105, Some(955), 957);
        assert_eq!((copy.limit(), copy.is_in_step(955)), (955, true));

        copy.observe(21_110, None, 958);
        assert_eq!(copy.limit(), u64::MAX);
    }
}
