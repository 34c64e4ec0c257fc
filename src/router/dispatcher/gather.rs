//! Reassembles the replies of a transaction that was scattered over several groups.

use crate::error::{Error, ErrorCode, Result};
use crate::kv::{Command, CommandError, Gather, Outcome, Reply};
use crate::router::errors::{cross_slot, unexpected_reply};

/// The state of a scattered transaction.
#[derive(Debug)]
pub(super) struct GatherState {
    /// For each original command that was scattered, how to merge its replies and how many there are.
    merges: Vec<Option<(Gather, usize)>>,
    /// One reply for each command after scattering. Unused once there is an error.
    replies: Vec<Reply>,
    bytes: usize,
    max_bytes: usize,
    unfinished_shares: usize,
    has_written: bool,
    error: Option<Error>,
}

impl GatherState {
    /// Replaces each command that can be scattered with one command per key. Initially, all commands belong to a
    /// single share.
    pub(super) fn scatter(commands: &mut Vec<Command>, max_bytes: usize) -> GatherState {
        let mut merges = Vec::with_capacity(commands.len());
        for command in std::mem::take(commands) {
            match command.scatter() {
                Some((per_key, gather)) => {
                    merges.push(Some((gather, per_key.len())));
                    commands.extend(per_key);
                }
                None => {
                    merges.push(None);
                    commands.push(command);
                }
            }
        }
        let replies = vec![Reply::Nil; commands.len()];
        GatherState {
            merges,
            replies,
            bytes: 0,
            max_bytes,
            unfinished_shares: 1,
            has_written: false,
            error: None,
        }
    }

    /// Records that one share was split into `count` shares.
    pub(super) fn split_share(&mut self, count: usize) {
        self.unfinished_shares = self.unfinished_shares + count - 1;
    }

    /// Fails one command whose keys span groups. Like any command error, this does not affect the others.
    pub(super) fn reject_spanning(&mut self, reply_index: usize) {
        if let Some(reply) = self.replies.get_mut(reply_index) {
            *reply = Reply::Error(CommandError::from(format!("CROSSSLOT {}", cross_slot().detail())));
        }
    }

    pub(super) fn finish_share(
        &mut self,
        reply_indices: &[usize],
        is_read_only: bool,
        result: Result<Outcome>,
    ) {
        self.unfinished_shares -= 1;
        self.has_written |= result.is_ok() && !is_read_only;
        match result {
            Err(error) => self.fail(error),
            Ok(_) if self.error.is_some() => {}
            Ok(Outcome::Executed(replies)) if replies.len() == reply_indices.len() => {
                for (index, reply) in reply_indices.iter().zip(replies) {
                    self.bytes += reply.size();
                    self.replies[*index] = reply;
                }
                if self.bytes > self.max_bytes {
                    let limit = self.max_bytes >> 20;
                    let detail =
                        format!("the values read by a command or transaction are limited to {limit} MiB");
                    let error = Error::new(ErrorCode::RequestTooLarge, detail);
                    self.fail(error.hint("read fewer keys at a time, or use HTTP"));
                }
            }
            Ok(_) => self.fail(unexpected_reply()),
        }
    }

    fn fail(&mut self, error: Error) {
        if self.error.is_none() || error.code() == ErrorCode::UnknownOutcome {
            self.error = Some(error);
        }
        self.replies = Vec::new();
        self.bytes = 0;
    }

    pub(super) fn is_complete(&self) -> bool {
        self.unfinished_shares == 0
    }

    /// Returns the size of the replies so far.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn into_result(self) -> Result<Outcome> {
        if let Some(error) = self.error {
            let is_partial = self.has_written && error.code() != ErrorCode::UnknownOutcome;
            return Err(if is_partial { partially_applied(&error) } else { error });
        }
        let mut replies = self.replies.into_iter();
        let merged = self.merges.into_iter().map(|merge| match merge {
            // Collected first, because `merge` stops at an error and would leave replies for the next
            // command.
            Some((gather, count)) => gather.merge(replies.by_ref().take(count).collect::<Vec<_>>()),
            None => replies.next().unwrap_or(Reply::Nil),
        });
        Ok(Outcome::Executed(merged.collect()))
    }
}

fn partially_applied(error: &Error) -> Error {
    // The outcome of `error` is left out, because it holds only for the group that failed.
    let cause = error.detail();
    let detail =
        format!("partially applied: other groups may have written their keys, but one failed ({cause})");
    Error::new(ErrorCode::UnknownOutcome, detail).hint("read the keys to check which writes were applied")
}
