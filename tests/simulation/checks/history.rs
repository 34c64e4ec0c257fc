//! Records what clients observe, and turns it into a history of atomic operations for [`serializability`].
//!
//! A transaction that returned an outcome enters the history as the client saw it. One that returned a definite
//! error is left out, so any effect that it had makes the check fail. If its outcome is unknown, the [`Journal`]
//! tells whether it was committed. If so, it precedes whatever its client does with those slots afterwards.

use crate::checks::collection_model::is_timeout;
use crate::checks::model::ExpiryTolerance;
use crate::checks::serializability::{self, Operation};
use crate::cluster::instrumented::{Execution, Journal};
use crate::system::System;
use catstore::internals::kv::{
    Atomicity, Command, Key, KeyCommand, Outcome, Reply, StringCommand, Transaction,
};
use catstore_client::error::{ErrorCode, Result};
use std::collections::BTreeMap;

/// A pipeline as its client saw it.
pub struct Pipeline {
    pub id: u64,
    pub client: u64,
    pub invoked: u64,
    /// The pipeline's reads and writes. The writes are distinct.
    pub transactions: Vec<Transaction>,
    /// The results so far, and when they were delivered.
    pub results: Vec<(u64, Result<Outcome>)>,
    /// For the last step of an upload, the `SET` that is equivalent to the whole upload.
    pub equivalent: Option<Transaction>,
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
        let mut in_doubt = BTreeMap::new();
        for pipeline in &self.pipelines {
            let in_doubt = in_doubt.entry(pipeline.client).or_default();
            pipeline.add_operations(journal.executions(pipeline.id), in_doubt, &mut operations);
        }
        serializability::check(&operations, tolerance).map_err(|rejection| rejection.to_string())
    }
}

impl Pipeline {
    /// `in_doubt` has the positions in `history` of the client's writes whose outcome it was not told.
    fn add_operations(
        &self,
        executions: &[Execution],
        in_doubt: &mut Vec<usize>,
        history: &mut Vec<Operation>,
    ) {
        // The operations of this pipeline that its later transactions must follow.
        let mut ordered: Vec<usize> = Vec::new();
        for (position, transaction) in self.transactions.iter().enumerate() {
            let mut predecessors = ordered.clone();
            let (returned, outcome, sequence) = match self.results.get(position) {
                Some((returned, Ok(outcome))) => {
                    let settled = in_doubt
                        .iter()
                        .filter(|earlier| share_a_slot(&history[**earlier].transaction, transaction));
                    predecessors.extend(settled);
                    ordered.push(history.len());
                    (*returned, outcome.clone(), sequence_of(transaction, outcome, executions))
                }
                Some((_, Err(error))) if error.code() != ErrorCode::UnknownOutcome => continue,
                _ => {
                    let Some(execution) = commit_of(transaction, executions) else { continue };
                    in_doubt.push(history.len());
                    (u64::MAX, execution.outcome.clone(), execution.sequence)
                }
            };
            let transaction = self.equivalent.as_ref().unwrap_or(transaction).clone();
            history.push(Operation {
                transaction,
                outcome,
                invoked: self.invoked,
                returned,
                predecessors,
                sequence,
            });
        }
    }
}

fn share_a_slot(first: &Transaction, second: &Transaction) -> bool {
    first.keys().any(|key| second.keys().any(|other| key.slot() == other.slot()))
}

/// Returns the sequence number of the execution that gave `transaction` its `outcome`, or `u64::MAX`.
fn sequence_of(transaction: &Transaction, outcome: &Outcome, executions: &[Execution]) -> u64 {
    let mut matching = executions
        .iter()
        .filter(|execution| execution.transaction == *transaction && execution.outcome == *outcome);
    // The reply to a read comes from its last attempt, whereas a retried write takes effect on its first execution.
    let mut found = if transaction.is_read_only() {
        matching.next_back()
    } else {
        matching.min_by_key(|execution| !execution.is_committed)
    };
    // A read that spans groups takes effect with the last of its shares that reads.
    if found.is_none() && transaction.atomicity == Atomicity::PerGroup {
        found = executions.iter().rfind(|execution| {
            let share = &execution.transaction;
            matches!(share.commands.first(), Some(Command::Key(KeyCommand::Versions(_))))
                && share.keys().all(|key| transaction.keys().any(|other| other == key))
        });
    }
    found.map_or(u64::MAX, |execution| execution.sequence)
}

/// Returns the committed execution of a transaction whose outcome the client does not know.
fn commit_of<'a>(transaction: &Transaction, executions: &'a [Execution]) -> Option<&'a Execution> {
    // A retry must not take effect again, so only the first execution counts.
    executions.iter().find(|execution| {
        execution.is_committed
            && !transaction.is_read_only()
            && execution.transaction == *transaction
            && !is_timeout(transaction, &execution.outcome)
    })
}
