//! Records what clients observe, and turns it into a history of atomic operations for [`serializability`].
//!
//! A transaction that returned an outcome enters the history as the client saw it. One that returned a definite
//! error is left out, so any effect that it had makes the check fail. If its outcome is unknown, the [`Journal`]
//! tells whether it was committed.

use crate::checks::collection_model::is_timeout;
use crate::checks::model::{ExpiryTolerance, UNKNOWN_COUNT};
use crate::checks::serializability::{self, Operation};
use crate::cluster::instrumented::{Execution, Journal};
use crate::system::System;
use catstore::internals::kv::{Atomicity, Command, Gather, Key, Outcome, Reply, StringCommand, Transaction};
use catstore_client::error::{ErrorCode, Result};
use std::collections::BTreeMap;

/// A pipeline as its client saw it.
pub struct Pipeline {
    pub id: u64,
    pub invoked: u64,
    /// The pipeline's reads and writes. The writes are distinct, and at most one may be split across groups.
    pub transactions: Vec<Transaction>,
    /// The results so far, and when they were delivered.
    pub results: Vec<(u64, Result<Outcome>)>,
    /// For the last step of an upload, the `SET` that is equivalent to the whole upload.
    pub equivalent: Option<Transaction>,
    /// Whether the router split a transaction. Only a split transaction may take effect non-atomically.
    pub was_split: bool,
    /// Whether the router contacted several groups. If so, ordering is guaranteed only within each slot.
    pub spans_groups: bool,
}

/// Everything that the clients observed.
#[derive(Default)]
pub struct History {
    pub pipelines: Vec<Pipeline>,
    last_id: u64,
    /// The checksum of each value, by key and version.
    checksums: BTreeMap<(Key, u64), u32>,
    /// Transactions with unique request IDs, and their original outcomes.
    pub replayable: Vec<(Transaction, Outcome)>,
}

impl History {
    /// Returns a new, unique number.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Checks that a version of a key always has the same value. This also covers stale reads.
    pub fn observe_value(&mut self, sys: &mut System, command: &Command, reply: &Reply) {
        let (key, version, checksum) = match (command, reply) {
            (Command::String(StringCommand::Set(set)), Reply::Stored { version, .. }) => {
                (&set.key, *version, set.checksum)
            }
            (_, Reply::Value(value)) => (command.keys()[0], value.meta.version, value.meta.checksum),
            _ => return,
        };
        if *self.checksums.entry((key.clone(), version)).or_insert(checksum) != checksum {
            sys.fail(format!("version {version} of {key:?} has two different values"));
        }
    }

    /// Checks that the history is strictly serializable.
    pub fn check(&self, journal: &Journal, tolerance: ExpiryTolerance) -> Result<(), String> {
        let mut operations = Vec::new();
        for pipeline in &self.pipelines {
            pipeline.add_operations(journal.executions(pipeline.id), &mut operations);
        }
        serializability::check(&operations, tolerance).map_err(|rejection| rejection.to_string())
    }
}

impl Pipeline {
    fn add_operations(&self, executions: &[Execution], history: &mut Vec<Operation>) {
        // The operations of this pipeline that its later transactions must follow.
        let mut ordered: Vec<usize> = Vec::new();
        for (position, transaction) in self.transactions.iter().enumerate() {
            let (returned, parts) = match self.results.get(position) {
                Some((returned, Ok(outcome))) => {
                    (*returned, self.atomic_parts(transaction, outcome, executions))
                }
                Some((_, Err(error))) if error.code() != ErrorCode::UnknownOutcome => continue,
                _ => (u64::MAX, self.committed_parts(transaction, executions)),
            };
            let first = history.len();
            for (part, outcome, sequence) in parts {
                let shares_slot = |earlier: &Transaction| {
                    earlier.keys().any(|key| part.keys().any(|other| key.slot() == other.slot()))
                };
                let precedes =
                    |earlier: &usize| !self.spans_groups || shares_slot(&history[*earlier].transaction);
                let predecessors = ordered.iter().copied().filter(precedes).collect();
                let transaction = self.equivalent.clone().unwrap_or(part);
                history.push(Operation {
                    transaction,
                    outcome,
                    invoked: self.invoked,
                    returned,
                    predecessors,
                    sequence,
                });
            }
            // A write with an unknown outcome may still be in flight while the pipeline continues.
            if returned != u64::MAX {
                ordered.extend(first..history.len());
            }
        }
    }

    fn is_fragment(&self, execution: &Execution) -> bool {
        !self.transactions.contains(&execution.transaction)
    }

    /// Returns the parts of a completed transaction that must each be atomic, with their outcomes and sequence
    /// numbers.
    fn atomic_parts(
        &self,
        transaction: &Transaction,
        outcome: &Outcome,
        executions: &[Execution],
    ) -> Vec<(Transaction, Outcome, u64)> {
        let is_read = transaction.is_read_only();
        let sequence_of = |matches: &dyn Fn(&Execution) -> bool| {
            let mut matching = executions.iter().filter(|execution| matches(execution));
            // The reply to a read comes from its last attempt, whereas a retried write takes effect on its
            // first execution.
            let found = if is_read {
                matching.next_back()
            } else {
                matching.min_by_key(|execution| !execution.is_committed)
            };
            found.map(|execution| execution.sequence)
        };
        let whole =
            sequence_of(&|execution| execution.transaction == *transaction && execution.outcome == *outcome);
        let may_be_split =
            self.was_split && transaction.atomicity == Atomicity::PerGroup && transaction.id.is_none();
        let (Outcome::Executed(replies), true, None) = (outcome, may_be_split, whole) else {
            return vec![(transaction.clone(), outcome.clone(), whole.unwrap_or(u64::MAX))];
        };
        let mut by_slot: BTreeMap<u16, (Vec<Command>, Vec<Reply>)> = BTreeMap::new();
        for (command, reply) in
            transaction.commands.iter().zip(replies).flat_map(|(command, reply)| scatter(command, reply))
        {
            let (commands, replies) = by_slot.entry(command.keys()[0].slot()).or_default();
            commands.push(command);
            replies.push(reply);
        }
        let to_part = |(commands, replies): (Vec<Command>, Vec<Reply>)| {
            let sequence = sequence_of(&|execution| execution.transaction.commands.contains(&commands[0]));
            (Transaction::atomic(commands), Outcome::Executed(replies.into()), sequence.unwrap_or(u64::MAX))
        };
        by_slot.into_values().map(to_part).collect()
    }

    /// Returns the committed parts of a transaction whose outcome the client does not know.
    fn committed_parts(
        &self,
        transaction: &Transaction,
        executions: &[Execution],
    ) -> Vec<(Transaction, Outcome, u64)> {
        if transaction.is_read_only() {
            return Vec::new();
        }
        let committed = || {
            executions
                .iter()
                .filter(|execution| execution.is_committed && !execution.transaction.is_read_only())
        };
        let fragments = committed()
            .filter(|execution| transaction.atomicity == Atomicity::PerGroup && self.is_fragment(execution));
        // A retry must not take effect again, so only the first execution counts.
        let whole = committed().find(|execution| {
            execution.transaction == *transaction && !is_timeout(transaction, &execution.outcome)
        });
        let to_part = |execution: &Execution| {
            (execution.transaction.clone(), execution.outcome.clone(), execution.sequence)
        };
        fragments.chain(whole).map(to_part).collect()
    }
}

/// Splits a command and its reply by key.
fn scatter(command: &Command, reply: &Reply) -> Vec<(Command, Reply)> {
    let Some((commands, gather)) = command.scatter() else { return vec![(command.clone(), reply.clone())] };
    let count = commands.len();
    let share = |position: usize| match (gather, reply) {
        (Gather::Concatenate, Reply::Array(all)) if all.len() == count => {
            Reply::Array(vec![all[position].clone()])
        }
        (Gather::Sum, Reply::Integer(sum)) if *sum == count as i64 => Reply::Integer(1),
        (Gather::Sum, Reply::Integer(sum)) if (1..count as i64).contains(sum) => UNKNOWN_COUNT,
        _ => reply.clone(),
    };
    commands.into_iter().enumerate().map(|(position, command)| (command, share(position))).collect()
}
