//! A linearizability checker for the history of a single key.
//!
//! It uses the algorithm of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993) with the
//! memoization of Lowe ("Testing for Linearizability", 2017): a depth-first search of all orders consistent
//! with real time that never revisits the same combination of linearized operations and state.
//!
//! The state of a key is the *stamp* of its value, a number unique to each write, or `None` if the key is
//! absent. An operation that never returned may take effect at any time after its invocation, or not at all.
//!
//! `tests/simulation/checks/checker_comparison.rs` tests this checker against an independent implementation.

use std::collections::HashSet;

/// What must hold when an operation takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    /// Any state.
    Any,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key holds the value with this stamp.
    Equals(u64),
    /// The key is absent or holds a value with another stamp.
    NotEquals(u64),
}

/// How an operation changes the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Leaves the state unchanged.
    Keep,
    /// Stores the value with this stamp.
    Set(u64),
    /// Deletes the key.
    Remove,
}

/// An operation on one key. Times may be in any unit, but must come from the same clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Op {
    /// When the request was sent.
    pub invoked: u64,
    /// When the reply arrived, or `None` if the outcome is unknown. In that case the operation has no effect
    /// unless its precondition holds.
    pub returned: Option<u64>,
    /// What the reply implies about the state before the operation.
    pub precondition: Precondition,
    /// What the reply implies about the state after the operation.
    pub effect: Effect,
}

/// The result of [`check`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Some order of the operations is consistent with every reply.
    Linearizable,
    /// No such order exists.
    NotLinearizable,
    /// The search reached its step limit.
    Inconclusive,
}

/// Bounds the search, which is exponential in the worst case.
const MAX_STEPS: u64 = 20_000_000;

/// Checks the operations on one initially absent key. `history` may be in any order.
pub fn check(history: &[Op]) -> Verdict {
    let mut ops = history.to_vec();
    // Try operations in the order in which they returned, and those with an unknown outcome last.
    ops.sort_by_key(|op| (op.returned.unwrap_or(u64::MAX), op.invoked));
    let completed = ops.iter().take_while(|op| op.returned.is_some()).count();
    let hashes = (0..ops.len() as u64).map(hash_of).collect();
    Search { ops, completed, hashes, seen: HashSet::new(), steps: 0 }.run()
}

struct Search {
    ops: Vec<Op>,
    /// The number of operations that returned. They form a prefix of `ops`.
    completed: usize,
    /// A hash for each operation. The hash of a set is the XOR of its members' hashes (Zobrist hashing).
    hashes: Vec<u128>,
    /// Hashes of the visited (operation set, state) pairs. With 128 bits, collisions are negligible.
    seen: HashSet<u128>,
    steps: u64,
}

/// A frame of the search stack.
struct Level {
    state: Option<u64>,
    /// The operation that was linearized to reach this state.
    chosen: usize,
    /// The next operation to try from this state.
    next: usize,
}

impl Search {
    fn run(mut self) -> Verdict {
        let mut linearized = vec![0u64; self.ops.len().div_ceil(64)];
        let mut first = 0;
        let mut hash = 0;
        let mut levels = vec![Level { state: None, chosen: usize::MAX, next: 0 }];
        loop {
            first = self.first_pending(&linearized, first);
            if first >= self.completed {
                return Verdict::Linearizable;
            }
            self.steps += 1;
            if self.steps > MAX_STEPS {
                return Verdict::Inconclusive;
            }
            let Some(level) = levels.last_mut() else { return Verdict::NotLinearizable };
            match self.step(level, first, &linearized) {
                Some((position, state)) => {
                    let next = hash ^ self.hashes[position];
                    // Stamps and positions are both small integers, so complement the stamp to prevent their
                    // hashes from colliding.
                    if self.seen.insert(next ^ state.map_or(0, |stamp| hash_of(!stamp))) {
                        set(&mut linearized, position);
                        hash = next;
                        levels.push(Level { state, chosen: position, next: first });
                    }
                }
                None => {
                    let Some(level) = levels.pop().filter(|level| level.chosen != usize::MAX) else {
                        return Verdict::NotLinearizable;
                    };
                    unset(&mut linearized, level.chosen);
                    hash ^= self.hashes[level.chosen];
                    first = first.min(level.chosen);
                }
            }
        }
    }

    /// Returns the earliest-returning operation that has not been linearized yet.
    fn first_pending(&self, linearized: &[u64], from: usize) -> usize {
        (from..self.ops.len()).find(|position| !is_set(linearized, *position)).unwrap_or(self.ops.len())
    }

    /// Finds the next candidate: an operation whose precondition holds and that was invoked before any other
    /// pending operation returned. Returns its position and the resulting state.
    fn step(&self, level: &mut Level, first: usize, linearized: &[u64]) -> Option<(usize, Option<u64>)> {
        let limit = self.ops[first].returned.unwrap_or(u64::MAX);
        level.next = level.next.max(first);
        while level.next < self.ops.len() {
            let position = level.next;
            level.next += 1;
            let op = &self.ops[position];
            if is_set(linearized, position) || op.invoked > limit {
                continue;
            }
            if let Some(state) = apply(op, level.state) {
                return Some((position, state));
            }
        }
        None
    }
}

/// Returns the state after `op`, or `None` if its precondition does not hold in `state`.
pub fn apply(op: &Op, state: Option<u64>) -> Option<Option<u64>> {
    let holds = match op.precondition {
        Precondition::Any => true,
        Precondition::Absent => state.is_none(),
        Precondition::Present => state.is_some(),
        Precondition::Equals(stamp) => state == Some(stamp),
        Precondition::NotEquals(stamp) => state != Some(stamp),
    };
    holds.then_some(match op.effect {
        Effect::Keep => state,
        Effect::Set(stamp) => Some(stamp),
        Effect::Remove => None,
    })
}

/// Returns a deterministic 128-bit hash of `number`, made of two SplitMix64 outputs.
fn hash_of(number: u64) -> u128 {
    let half = |number: u64| {
        let mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    };
    u128::from(half(number)) << 64 | u128::from(half(number ^ 0x5555_5555_5555_5555))
}

fn is_set(bits: &[u64], position: usize) -> bool {
    bits[position / 64] >> (position % 64) & 1 == 1
}

fn set(bits: &mut [u64], position: usize) {
    bits[position / 64] |= 1 << (position % 64);
}

fn unset(bits: &mut [u64], position: usize) {
    bits[position / 64] &= !(1 << (position % 64));
}
