//! Reads the keys of several groups as they were at one moment.
//!
//! Suppose that a client sets `data` and then `ready`, which are in different groups. An `MGET` that simply asked
//! both groups could read `data` before the first write, and `ready` after the second. So it reads each key with its
//! version, and then has each group check that its keys are unchanged, as `WATCH` does. If all are, they had those
//! values between the last read and the first check. Otherwise it starts again.
//!
//! A key that is written all the time would fail every check. So the share that has changed is *busy*: the next pass
//! reads it after the others and before their check. That read is then the moment, and needs no check itself.

use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::{
    Command, Expected, Key, KeyCommand, Outcome, Precondition, Reply, StringCommand, Transaction,
};
use crate::router::errors::unexpected_reply;
use std::time::Duration;

/// The most keys in a share. The check of a missing key runs among the writes, where a read token has a small budget.
pub(super) const MAX_SHARE_KEYS: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// `MGET`.
    Values,
    /// `EXISTS` and `TOUCH`.
    Count,
    /// `WATCH`, and the keys that a client caches.
    Versions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    ReadQuiet,
    ReadBusy,
    Check,
}

/// What follows once all shares of a stage have finished.
pub(super) enum Step {
    /// Execute shares for the keys with these indices.
    Shares(Vec<usize>),
    Finished(Result<Outcome>),
}

/// The progress of a read whose keys belong to several groups.
#[derive(Debug)]
pub(super) struct SpreadRead {
    /// The position of the transaction in its pipeline.
    pub position: usize,
    kind: Kind,
    keys: Vec<Key>,
    /// For each key, its value if that is wanted, and its element of the reply to [`KeyCommand::Versions`].
    values: Vec<Reply>,
    versions: Vec<Reply>,
    stage: Stage,
    finished_shares: usize,
    /// The indices of the busy keys, in ascending order.
    busy: Vec<usize>,
    /// The indices of a share that has failed its check in this pass.
    changed: Option<Vec<usize>>,
    error: Option<Error>,
    bytes: usize,
    max_bytes: usize,
    /// No further pass begins after this time.
    deadline: Duration,
}

impl SpreadRead {
    /// Returns `None` if `transaction` cannot span groups. The first stage has all keys.
    pub(super) fn new(
        transaction: &Transaction,
        position: usize,
        max_bytes: usize,
        deadline: Duration,
    ) -> Option<SpreadRead> {
        let (kind, keys) = match &transaction.commands[..] {
            _ if !transaction.atomicity.allows_split() || transaction.id.is_some() => return None,
            [Command::String(StringCommand::GetMany(keys))] => (Kind::Values, keys),
            [Command::Key(KeyCommand::Exists(keys))] => (Kind::Count, keys),
            [Command::Key(KeyCommand::Versions(keys))] => (Kind::Versions, keys),
            _ => return None,
        };
        Some(SpreadRead {
            position,
            kind,
            keys: keys.clone(),
            values: vec![Reply::Nil; keys.len()],
            versions: vec![Reply::Nil; keys.len()],
            stage: Stage::ReadQuiet,
            finished_shares: 0,
            busy: Vec::new(),
            changed: None,
            error: None,
            bytes: 0,
            max_bytes,
            deadline,
        })
    }

    pub(super) fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// Returns the size of the values that it holds.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the transaction of the current stage for the keys with these `indices`.
    pub(super) fn share(&self, indices: &[usize]) -> Transaction {
        let mut share = Transaction::default().without_mark();
        let keys: Vec<Key> = indices.iter().map(|index| self.keys[*index].clone()).collect();
        if self.stage == Stage::Check {
            let expected = indices.iter().filter_map(|index| self.expected(*index));
            share.preconditions = keys
                .into_iter()
                .zip(expected)
                .map(|(key, expected)| Precondition { key, expected })
                .collect();
            return share;
        }
        share.commands.push(KeyCommand::Versions(keys.clone()).into());
        match self.kind {
            Kind::Values => share.commands.push(StringCommand::GetMany(keys).into()),
            // The versions tell which keys exist, but reading them does not count as a use.
            Kind::Count => share.commands.push(KeyCommand::Exists(keys).into()),
            Kind::Versions => {}
        }
        share
    }

    fn expected(&self, index: usize) -> Option<Expected> {
        Expected::from_versions_reply(&self.versions[index])
    }

    /// Records the result of the share with these `indices`.
    pub(super) fn finish_share(&mut self, indices: &[usize], result: Result<Outcome>) {
        self.finished_shares += 1;
        if self.error.is_some() {
            return;
        }
        match result {
            Ok(Outcome::PreconditionFailed { .. }) => self.changed = Some(indices.to_vec()),
            Ok(Outcome::Executed(_)) if self.stage == Stage::Check => {}
            Ok(Outcome::Executed(replies)) => self.error = self.store(indices, replies).err(),
            Err(error) => self.error = Some(error),
        }
    }

    fn store(&mut self, indices: &[usize], replies: impl IntoIterator<Item = Reply>) -> Result<()> {
        let mut replies = replies.into_iter();
        for (index, version) in indices.iter().zip(elements(replies.next(), indices.len())?) {
            self.versions[*index] = version;
            self.expected(*index).ok_or_else(unexpected_reply)?;
        }
        if self.kind != Kind::Values {
            return Ok(());
        }
        for (index, value) in indices.iter().zip(elements(replies.next(), indices.len())?) {
            self.bytes += value.size();
            self.values[*index] = value;
        }
        if self.bytes > self.max_bytes {
            let limit = self.max_bytes >> 20;
            let detail = format!("the values read by a command or transaction are limited to {limit} MiB");
            let error = Error::new(ErrorCode::RequestTooLarge, detail);
            return Err(error.hint("read fewer keys at a time, or use HTTP"));
        }
        Ok(())
    }

    /// Ends the current stage, whose shares have all finished.
    pub(super) fn advance(&mut self, now: Duration) -> Step {
        if let Some(error) = self.error.take() {
            return Step::Finished(Err(error));
        }
        let finished_shares = std::mem::take(&mut self.finished_shares);
        match (self.stage, self.changed.take()) {
            (Stage::ReadQuiet, _) if !self.busy.is_empty() => {
                self.stage = Stage::ReadBusy;
                Step::Shares(self.busy.clone())
            }
            (Stage::ReadQuiet | Stage::ReadBusy, _) => {
                // After a migration, the busy keys were not read at one moment either.
                if finished_shares > 1 {
                    self.busy.clear();
                }
                self.stage = Stage::Check;
                Step::Shares(self.quiet())
            }
            (Stage::Check, None) => self.finish(),
            (Stage::Check, Some(_)) if now >= self.deadline => Step::Finished(Err(never_at_rest())),
            (Stage::Check, Some(changed)) => {
                self.busy = changed;
                self.values.fill(Reply::Nil);
                self.bytes = 0;
                self.stage = Stage::ReadQuiet;
                Step::Shares(self.quiet())
            }
        }
    }

    fn quiet(&self) -> Vec<usize> {
        (0..self.keys.len()).filter(|index| self.busy.binary_search(index).is_err()).collect()
    }

    fn finish(&mut self) -> Step {
        let reply = match self.kind {
            Kind::Values => Reply::Array(std::mem::take(&mut self.values)),
            Kind::Versions => Reply::Array(std::mem::take(&mut self.versions)),
            Kind::Count => {
                let states = (0..self.keys.len()).map(|index| self.expected(index));
                Reply::Integer(
                    states.filter(|state| matches!(state, Some(Expected::Version(_)))).count() as i64
                )
            }
        };
        Step::Finished(Ok(Outcome::Executed([reply].into())))
    }
}

/// Returns the elements of `reply`, which must be an array of this `length`.
fn elements(reply: Option<Reply>, length: usize) -> Result<Vec<Reply>> {
    match reply {
        Some(Reply::Array(elements)) if elements.len() == length => Ok(elements),
        _ => Err(unexpected_reply()),
    }
}

fn never_at_rest() -> Error {
    Error::new(
        ErrorCode::Overloaded,
        "the keys belong to several groups, and kept changing while they were read",
    )
    .outcome(ErrorOutcome::NothingWritten)
    .hint("give the keys a common {hash tag}, or run `catstore database set 0 --whole`")
}
