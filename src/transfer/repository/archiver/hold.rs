//! Renews the hold of a group.

use super::{Archiver, RENEWAL_INTERVAL, Stream};
use crate::client::Client;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::ArchiveHold;
use crate::kv::dump::replay::ArchiveRequest;
use crate::kv::types::archive::{HoldAction, HoldCommand, HoldReply};
use crate::transfer::repository::log_reader::{self, ROLLED_BACK};
use std::sync::atomic::Ordering;

/// Returns `None` if the group has diverged.
pub(super) fn send(client: &Client, group: u32, command: HoldCommand) -> Result<Option<ArchiveHold>> {
    match log_reader::decode(
        client.archive_group(group, &log_reader::encode(&ArchiveRequest::Hold { group, command }))?,
    )? {
        HoldReply::Done(hold) => Ok(Some(hold)),
        HoldReply::Diverged => Ok(None),
        HoldReply::Busy => {
            Err(Error::new(ErrorCode::Conflict, "another archiver is running for this cluster")
                .hint("stop it first"))
        }
    }
}

impl Archiver<'_> {
    pub(super) fn send(&self, group: u32, action: HoldAction) -> Result<Option<ArchiveHold>> {
        match send(self.settings.client, group, HoldCommand { archiver: self.id, action }) {
            Err(error) if error.code() == ErrorCode::Conflict && !self.leased.lock().contains(&group) => {
                Err(Error::new(ErrorCode::Locked, "the lease of the previous archiver has not expired yet"))
            }
            reply => reply.inspect(|_| self.leased.lock().extend([group])),
        }
    }

    pub(super) fn renew(&self, group: u32, stream: &Stream) {
        while !stream.has_ended.load(Ordering::Relaxed) && !self.group(group).members.is_empty() {
            let progress = *stream.progress.lock();
            // The last archived entry is retained, so that it can be compared after a restart.
            let action = progress.map_or(HoldAction::Renew, |progress| HoldAction::Advance {
                seen: progress.seen,
                released: progress.archived.saturating_sub(1),
                restorable: progress.base.filter(|(time, ..)| *time < progress.until).map(|_| progress.until),
            });
            match self.send(group, action) {
                Ok(Some(_)) => {}
                Ok(None) => {
                    progress.iter().for_each(|progress| stream.break_off(progress.timeline, ROLLED_BACK))
                }
                Err(error) => self.handle(&format!("group {group}"), error),
            }
            stream.advanced.wait_for(&mut stream.progress.lock(), RENEWAL_INTERVAL);
        }
        if self.failure.lock().is_none() && !self.group(group).members.is_empty() {
            // The lease would also expire.
            let _ = self.send(group, HoldAction::Pause);
        }
    }
}
