//! Reassembles the replies of a command that was scattered over several groups.

use crate::error::{Error, ErrorCode, Result};
use crate::kv::{Gather, Outcome, Reply};
use crate::router::errors::unexpected_reply;

/// The state of a scattered command.
#[derive(Debug)]
pub(super) struct GatherState {
    gather: Gather,
    /// One reply for each key. Unused once there is an error.
    replies: Vec<Reply>,
    bytes: usize,
    max_bytes: usize,
    unfinished_shares: usize,
    has_written: bool,
    error: Option<Error>,
}

impl GatherState {
    /// Creates the state of a command with this many `keys`. Initially, they all belong to a single share.
    pub(super) fn new(gather: Gather, keys: usize, max_bytes: usize) -> GatherState {
        GatherState {
            gather,
            replies: vec![Reply::Nil; keys],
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

    /// Records that one share has become part of another.
    pub(super) fn remove_share(&mut self) {
        self.unfinished_shares -= 1;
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
        Ok(Outcome::Executed([self.gather.merge(self.replies)].into()))
    }
}

fn partially_applied(error: &Error) -> Error {
    Error::partially_applied("other groups may have written their keys, but one failed", error)
        .hint("read the keys to check which writes were applied")
}
