//! Checks that a history of multi-key transactions is strictly serializable.
//!
//! The keyspace is treated as one object, which makes this a linearizability check. Like `linearizability`, it
//! uses the search algorithm of Wing and Gong (1993) with the memoization of Lowe (2017). A valid serial order must
//! respect both real-time order and the order within each pipeline.
//!
//! The search tries transactions in the order in which the simulator saw them execute. This makes the running
//! time nearly linear for a correct history, but does not affect which orders are accepted.

use crate::checks::collection_model::is_timeout;
use crate::checks::model::{ExpiryTolerance, Model};
use catstore::internals::kv::{Outcome, Transaction};
use foldhash::HashSet;
use std::hash::BuildHasher;

/// The maximum number of search steps. A correct history takes little more than one step per operation.
const MAX_STEPS: usize = 500_000;

/// A transaction that took effect atomically.
#[derive(Debug, Clone)]
pub struct Operation {
    pub transaction: Transaction,
    pub outcome: Outcome,
    pub invoked: u64,
    /// When the client received the outcome, or `u64::MAX` if it never did.
    pub returned: u64,
    /// The positions in the history of the operations that must come first because of pipeline order.
    pub predecessors: Vec<usize>,
    /// The order in which the simulator saw the operation execute, or `u64::MAX` if unknown. The search tries lower
    /// values first.
    pub sequence: u64,
}

/// Why a history was not accepted. Each variant describes where the longest valid prefix cannot be extended.
#[derive(Debug)]
pub enum Rejection {
    /// No serial order exists.
    Violation(String),
    /// The search reached [`MAX_STEPS`], so a serial order may or may not exist.
    Inconclusive(String),
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Rejection::Violation(detail) => {
                write!(formatter, "no serial order explains the history; {detail}")
            }
            Rejection::Inconclusive(detail) => {
                write!(formatter, "inconclusive: the checker gave up after {MAX_STEPS} steps; {detail}")
            }
        }
    }
}

/// An operation that can come next, and the state after it.
type Move = (usize, Model);

struct Search<'a> {
    history: &'a [Operation],
    /// Positions in the history, by invocation time.
    by_invocation: Vec<usize>,
    /// The lowest sequence number in each suffix of `by_invocation`, including the empty one.
    lowest_sequences: Vec<u64>,
    is_done: Vec<bool>,
    /// For each operation that never returned, those that have it as a predecessor.
    successors: Vec<Vec<usize>>,
    tolerance: ExpiryTolerance,
    /// Whether to assume first that a key whose TTL has elapsed has expired, rather than that it still exists.
    prefers_expiry: bool,
    hasher: foldhash::quality::FixedState,
}

/// A node of the search tree.
struct Level {
    state: Model,
    /// The operation that was chosen to reach this node.
    chosen: Option<usize>,
    /// The XOR of the hashes of all chosen operations.
    done_hash: u64,
    /// The operations that may come next, sorted by sequence number. Each was invoked before any remaining
    /// operation returned.
    candidates: Vec<usize>,
    /// The number of leading entries of [`Search::by_invocation`] that have been added to the candidates.
    admitted: usize,
    /// How many of the candidates have been expanded into `moves`.
    expanded: usize,
    moves: Vec<Move>,
}

/// Searches for a serial order of `history` that explains every outcome.
pub fn check(history: &[Operation], tolerance: ExpiryTolerance) -> Result<(), Rejection> {
    // A wrong guess may not be contradicted until hundreds of operations later, which is too far to backtrack. The
    // remaining searches avoid the two common causes: operations that never returned, and expiry.
    let verdict = search(history, tolerance, false);
    if !matches!(verdict, Err(Rejection::Inconclusive(_))) {
        return verdict;
    }
    let constrained = with_estimated_returns(history);
    if [false, true].into_iter().any(|prefers_expiry| search(&constrained, tolerance, prefers_expiry).is_ok())
    {
        return Ok(());
    }
    search(history, tolerance, true)
}

/// Gives each operation that never returned the earliest return time of the writes that executed after it. This
/// only adds constraints, so an order that is valid for the result is also valid for `history`.
fn with_estimated_returns(history: &[Operation]) -> Vec<Operation> {
    // The sequence number of a read can come from a duplicate that executed after the client had received the reply.
    let is_write = |other: &&Operation| !other.transaction.is_read_only() && other.sequence != u64::MAX;
    let mut constrained = history.to_vec();
    for operation in constrained.iter_mut().filter(|operation| operation.returned == u64::MAX) {
        let later = history.iter().filter(is_write).filter(|other| other.sequence > operation.sequence);
        let earliest = later.map(|other| other.returned).min();
        operation.returned = earliest.unwrap_or(u64::MAX).max(operation.invoked);
    }
    constrained
}

fn search(history: &[Operation], tolerance: ExpiryTolerance, prefers_expiry: bool) -> Result<(), Rejection> {
    let mut by_invocation: Vec<usize> = (0..history.len()).collect();
    by_invocation.sort_by_key(|position| history[*position].invoked);
    let mut lowest_sequences = vec![u64::MAX; history.len() + 1];
    for (rank, position) in by_invocation.iter().enumerate().rev() {
        lowest_sequences[rank] = lowest_sequences[rank + 1].min(history[*position].sequence);
    }
    let mut successors = vec![Vec::new(); history.len()];
    for (position, operation) in history.iter().enumerate() {
        for &earlier in
            operation.predecessors.iter().filter(|earlier| history[**earlier].returned == u64::MAX)
        {
            successors[earlier].push(position);
        }
    }
    let mut search = Search {
        successors,
        history,
        by_invocation,
        lowest_sequences,
        is_done: vec![false; history.len()],
        tolerance,
        prefers_expiry,
        hasher: Default::default(),
    };
    let mut levels = vec![search.level(Model::default(), None, 0, Vec::new(), 0)];
    let mut seen = HashSet::default();
    let mut deepest = (0, Model::default(), Vec::new());
    for _ in 0..MAX_STEPS {
        let depth = levels.len();
        let Some(level) = levels.last_mut() else { break };
        if level.candidates.is_empty() {
            return Ok(());
        }
        let Some((chosen, state)) = search.next_move(level) else {
            if depth > deepest.0 {
                deepest = (depth, level.state.clone(), level.candidates.clone());
            }
            level.chosen.inspect(|chosen| search.is_done[*chosen] = false);
            levels.pop();
            continue;
        };
        let done_hash = level.done_hash ^ search.hasher.hash_one(chosen);
        if seen.insert((done_hash, search.hasher.hash_one(&state))) {
            search.is_done[chosen] = true;
            let candidates = level.candidates.iter().copied().filter(|other| *other != chosen).collect();
            let next = search.level(state, Some(chosen), done_hash, candidates, level.admitted);
            levels.push(next);
        }
    }
    let (depth, state, candidates) = deepest;
    let detail =
        format!("after {depth} transactions, none of these fits:\n{}", search.describe(&state, &candidates));
    Err(if levels.is_empty() { Rejection::Violation(detail) } else { Rejection::Inconclusive(detail) })
}

impl Search<'_> {
    fn level(
        &self,
        state: Model,
        chosen: Option<usize>,
        done_hash: u64,
        mut candidates: Vec<usize>,
        mut admitted: usize,
    ) -> Level {
        let returns = candidates.iter().map(|position| self.history[*position].returned);
        let mut first_return = returns.min().unwrap_or(u64::MAX);
        while let Some(&position) = self.by_invocation.get(admitted)
            && self.history[position].invoked <= first_return
        {
            first_return = first_return.min(self.history[position].returned);
            candidates.push(position);
            admitted += 1;
        }
        // Try an unanswered operation last if an operation that executed before it is not a candidate yet. If that
        // one is also unanswered, the search would not detect the wrong order until the end of the history.
        candidates.sort_by_key(|position| {
            let Operation { returned, sequence, .. } = self.history[*position];
            (returned == u64::MAX && sequence > self.lowest_sequences[admitted], sequence)
        });
        let mut level =
            Level { state, chosen, done_hash, candidates, admitted, expanded: 0, moves: Vec::new() };
        // A read that leaves the state unchanged can always be ordered next, so skip the alternatives.
        let is_ready_noop = |position: &&usize| {
            let Operation { transaction, outcome, invoked, .. } = &self.history[**position];
            (transaction.is_read_only() || is_timeout(transaction, outcome)) && self.is_ready(**position) && {
                let mut state = level.state.clone();
                state.execute(transaction, outcome, *invoked) && state == level.state
            }
        };
        if let Some(&position) = level.candidates.iter().find(is_ready_noop) {
            level.moves.push((position, level.state.clone()));
            level.expanded = level.candidates.len();
        }
        level
    }

    fn is_ready(&self, position: usize) -> bool {
        self.history[position].predecessors.iter().all(|predecessor| self.is_done[*predecessor])
    }

    fn next_move(&self, level: &mut Level) -> Option<Move> {
        while level.moves.is_empty() {
            let position = *level.candidates.get(level.expanded)?;
            level.expanded += 1;
            // A request that is resolved can still arrive and be evaluated, as long as it has no effect.
            let may_follow =
                |earlier: &usize| self.is_done[*earlier] || !self.successors[*earlier].is_empty();
            if !self.history[position].predecessors.iter().all(may_follow) {
                continue;
            }
            let is_overtaken = self.successors[position].iter().any(|later| self.is_done[*later]);
            // Expiry is invisible until a key is accessed, so try each subset of the keys that may have expired.
            let Operation { transaction, outcome, invoked, returned, .. } = &self.history[position];
            let latest = self.tolerance.latest_expiry_at(*returned);
            let expirable = level.state.expirable_keys(transaction, latest);
            let mut first_subset = 0;
            if self.prefers_expiry {
                let due = level.state.expirable_keys(transaction, *invoked);
                let bits = expirable.iter().enumerate().filter(|(_, number)| due.contains(number));
                first_subset = bits.map(|(bit, _)| 1 << bit).sum();
            }
            for subset in (0..1usize << expirable.len()).rev().map(|subset| subset ^ first_subset) {
                let mut state = level.state.clone();
                let expired = expirable.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1);
                expired.for_each(|(_, number)| state.expire(*number));
                let before = is_overtaken.then(|| state.clone());
                if state.execute(transaction, outcome, *invoked)
                    && before.is_none_or(|before| before.has_data_of(&state))
                {
                    level.moves.push((position, state));
                }
            }
        }
        level.moves.pop()
    }

    fn describe(&self, state: &Model, candidates: &[usize]) -> String {
        let describe = |position: &usize| {
            let operation = &self.history[*position];
            format!("{position}: {operation:?}\n    with {}\n", state.describe(&operation.transaction))
        };
        candidates.iter().map(describe).collect()
    }
}

mod tests {
    use super::*;
    use crate::clients::keys::key;
    use catstore::internals::kv::{KeyCommand, Reply, StringCommand};

    fn operation(
        command: impl Into<catstore::internals::kv::Command>,
        reply: Reply,
        times: (u64, u64),
    ) -> Operation {
        let transaction = Transaction::single(command);
        let outcome = Outcome::Executed([reply].into());
        Operation {
            transaction,
            outcome,
            invoked: times.0,
            returned: times.1,
            predecessors: Vec::new(),
            sequence: 0,
        }
    }

    /// Calls the function under test and asserts that its verdict is conclusive.
    fn check(history: &[Operation]) -> Result<(), Rejection> {
        super::check(history, ExpiryTolerance::EXACT)
            .inspect_err(|error| assert!(matches!(error, Rejection::Violation(_))))
    }

    fn set_both(times: (u64, u64)) -> Operation {
        operation(StringCommand::SetMany(vec![(key(0), "1".into()), (key(1), "1".into())]), Reply::Ok, times)
    }

    fn count_both(count: i64, times: (u64, u64)) -> Operation {
        operation(KeyCommand::Exists(vec![key(0), key(1)]), Reply::Integer(count), times)
    }

    #[test]
    fn concurrent_read_never_sees_a_partial_write() {
        let verdicts = [0, 1, 2].map(|count| check(&[set_both((0, 9)), count_both(count, (1, 2))]).is_ok());
        assert_eq!(verdicts, [true, false, true]);
    }

    #[test]
    fn order_respects_real_time_and_pipelines() {
        assert!(check(&[set_both((0, 1)), count_both(0, (2, 3))]).is_err());
        assert!(check(&[set_both((0, 9)), count_both(2, (1, 2)), count_both(0, (3, 4))]).is_err());
        assert!(
            check(&[set_both((0, 9)), Operation { predecessors: vec![0], ..count_both(0, (0, 9)) }]).is_err()
        );
    }
}
