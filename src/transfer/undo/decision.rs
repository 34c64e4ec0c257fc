//! The table by which an undo decides. It is the same for a key and for an element of a collection.

/// The offset of a group's clock changes slightly with its leader, and so does the wall-clock time of every deadline.
const DEADLINE_TOLERANCE_MS: u64 = 1000;

/// A key or an element that exists.
#[derive(Debug, Clone, Copy)]
pub struct State {
    /// Identifies the value. `None` is unknown, and differs from every value.
    pub digest: Option<u128>,
    /// In Unix milliseconds.
    pub deadline: Option<u64>,
}

impl State {
    fn has_value_of(self, other: State) -> bool {
        self.digest.is_some() && self.digest == other.digest
    }

    fn has_deadline_of(self, other: State) -> bool {
        match (self.deadline, other.deadline) {
            (Some(one), Some(other)) => one.abs_diff(other) <= DEADLINE_TOLERANCE_MS,
            (one, other) => one == other,
        }
    }

    pub fn has_expired(self, time: u64) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= time)
    }
}

/// Returns whether two states differ in their value or in their deadline.
pub fn differ(before: Option<State>, after: Option<State>) -> bool {
    match (before, after) {
        (Some(before), Some(after)) => !before.has_value_of(after) || !before.has_deadline_of(after),
        _ => before.is_some() != after.is_some(),
    }
}

/// What the cluster holds.
#[derive(Debug, Clone, Copy)]
pub enum Now {
    Present(State),
    /// Another key with the same name, which a client has created since the window.
    Recreated(State),
    /// Nothing, and no later write is known.
    Absent,
    /// Nothing, but a client has written to it since the window.
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Keep,
    /// Write the earlier value, with this deadline.
    Put(Option<u64>),
    /// Only set this deadline.
    Expire(Option<u64>),
    Delete,
    Conflict,
}

/// Decides how to undo the change from `before` to `after`, at `time` in Unix milliseconds.
pub fn decide(before: Option<State>, after: Option<State>, now: Now, time: u64) -> Decision {
    // What would have expired anyway stays absent.
    let wanted = before.filter(|before| !before.has_expired(time));
    let now = match (now, wanted) {
        (Now::Present(now), _) => now,
        (Now::Absent | Now::Removed | Now::Recreated(_), None) => return Decision::Keep,
        (Now::Recreated(now), Some(wanted)) if wanted.has_value_of(now) => return Decision::Keep,
        (Now::Absent, Some(wanted)) if after.is_none_or(|after| after.has_expired(time)) => {
            return Decision::Put(wanted.deadline);
        }
        (Now::Absent | Now::Removed | Now::Recreated(_), Some(_)) => return Decision::Conflict,
    };

    // Only the value that the window left is ever written over.
    let is_as_before = before.is_some_and(|before| before.has_value_of(now));
    let has_no_effect_left = wanted.is_none() && after.is_none();
    let Some(after) = after.filter(|after| after.has_value_of(now)) else {
        return if is_as_before || has_no_effect_left { Decision::Keep } else { Decision::Conflict };
    };

    // A deadline that was set since the window is a later write, and stays.
    if before.is_some() && !now.has_deadline_of(after) {
        if is_as_before {
            return Decision::Keep;
        }
        // If the earlier deadline has passed, nothing tells whether that write would have come in time.
        return if wanted.is_some() { Decision::Put(now.deadline) } else { Decision::Conflict };
    }
    if !differ(before, Some(now)) {
        return Decision::Keep;
    }
    match wanted {
        None => Decision::Delete,
        Some(wanted) if is_as_before => Decision::Expire(wanted.deadline),
        Some(wanted) => Decision::Put(wanted.deadline),
    }
}

/// Returns the deadline to decide by. A migration shifts deadlines, so one that nobody has set since is still
/// that of the window.
pub fn effective_deadline(after: Option<u64>, now: Option<u64>, may_be_new: bool) -> Option<u64> {
    if may_be_new { now } else { now.and(after).or(now) }
}

/// Like [`decide`], for the deadline of a collection whose elements are decided one by one.
pub fn decide_deadline(before: Option<u64>, after: Option<u64>, now: Option<u64>, time: u64) -> Decision {
    let state = |deadline| State { digest: Some(0), deadline };
    decide(Some(state(before)), Some(state(after)), Now::Present(state(now)), time)
}

#[cfg(test)]
mod tests {
    use super::Decision::{Conflict, Delete, Expire, Keep, Put};
    use super::Now::{Absent, Present, Recreated, Removed};
    use super::*;

    const PAST: u64 = 10_000;
    const TIME: u64 = 20_000;
    const SOON: u64 = 30_000;
    const LATE: u64 = 40_000;
    const GOOD: State = State { digest: Some(1), deadline: None };
    const BAD: State = State { digest: Some(2), deadline: None };
    const NEWER: State = State { digest: Some(3), deadline: None };
    const UNKNOWN: State = State { digest: None, deadline: None };

    fn until(state: State, deadline: u64) -> State {
        State { deadline: Some(deadline), ..state }
    }

    fn check(rows: &[(Option<State>, Option<State>, Now, Decision)]) {
        for (number, &(before, after, now, expected)) in rows.iter().enumerate() {
            assert_eq!(decide(before, after, now, TIME), expected, "row {number}");
        }
    }

    #[test]
    fn values_are_put_back_unless_they_have_changed_again() {
        check(&[
            (Some(GOOD), Some(BAD), Present(GOOD), Keep),
            (Some(GOOD), Some(BAD), Present(BAD), Put(None)),
            (Some(GOOD), Some(BAD), Present(NEWER), Conflict),
            (Some(GOOD), Some(UNKNOWN), Present(UNKNOWN), Conflict),
            (Some(GOOD), Some(BAD), Absent, Conflict),
            (Some(GOOD), None, Absent, Put(None)),
            (Some(GOOD), None, Removed, Conflict),
            (Some(GOOD), None, Present(NEWER), Conflict),
            (None, Some(BAD), Present(BAD), Delete),
            (None, Some(BAD), Present(NEWER), Conflict),
            (None, Some(BAD), Removed, Keep),
            (None, Some(BAD), Recreated(BAD), Keep),
            (Some(GOOD), Some(BAD), Recreated(BAD), Conflict),
            (Some(GOOD), None, Recreated(GOOD), Keep),
        ]);
    }

    #[test]
    fn deadlines_are_put_back_unless_they_have_changed_again() {
        check(&[
            (Some(GOOD), Some(until(GOOD, SOON)), Present(until(GOOD, SOON + 5)), Expire(None)),
            (Some(until(GOOD, LATE)), Some(until(GOOD, PAST)), Absent, Put(Some(LATE))),
            (Some(GOOD), Some(until(GOOD, PAST)), Removed, Conflict),
            (Some(GOOD), Some(until(GOOD, SOON)), Present(until(GOOD, LATE)), Keep),
            (Some(GOOD), Some(BAD), Present(until(BAD, LATE)), Put(Some(LATE))),
            (None, Some(BAD), Present(until(BAD, LATE)), Delete),
        ]);
    }

    #[test]
    fn what_would_have_expired_does_not_return() {
        let expired = Some(until(GOOD, PAST));
        check(&[
            (expired, None, Absent, Keep),
            (expired, None, Present(NEWER), Keep),
            (expired, Some(BAD), Present(BAD), Delete),
            (expired, Some(BAD), Present(until(BAD, LATE)), Conflict),
            (expired, Some(until(GOOD, SOON)), Present(until(GOOD, LATE)), Keep),
        ]);
    }

    #[test]
    fn no_newer_value_is_overwritten_and_a_second_run_does_nothing() {
        let mut states = vec![None];
        for value in [GOOD, BAD, NEWER] {
            states.extend([value, until(value, PAST), until(value, SOON), until(value, LATE)].map(Some));
        }
        for &before in &states {
            for &after in &states {
                for &now in states.iter().filter(|now| now.is_none_or(|now| !now.has_expired(TIME))) {
                    let result = match decide(before, after, now.map_or(Absent, Present), TIME) {
                        Keep | Conflict => continue,
                        Put(deadline) => Present(State { deadline, ..before.unwrap() }),
                        Expire(deadline) => Present(State { deadline, ..now.unwrap() }),
                        Delete => Absent,
                    };
                    assert!(now.is_none_or(|now| now.has_value_of(after.unwrap())));
                    assert_eq!(decide(before, after, result, TIME), Keep, "{before:?} {after:?} {now:?}");
                }
            }
        }
    }
}
