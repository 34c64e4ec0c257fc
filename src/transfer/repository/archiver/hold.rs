//! Renews the *hold* of a group: a replicated record that gives one archiver the lease, and makes the replicas keep
//! the entries that it has not stored yet. Other commands learn from it where the repository is.

use super::{Archiver, RENEWAL_INTERVAL, Stream};
use crate::api::SlotSet;
use crate::client::Client;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::ArchiveHold;
use crate::kv::history::replay::ArchiveRequest;
use crate::kv::types::archive::{HoldAction, HoldCommand, HoldReply, MAX_REPORT_BYTES};
use crate::transfer::repository::format::Cause;
use crate::transfer::repository::log_reader;
use crate::version::KEPT_VERSIONS;
use std::sync::atomic::Ordering;

/// Asks the archiver to write a segment. It is the only request that needs no lease, so readers
/// of the hold send it too.
const HURRY: HoldCommand = HoldCommand { archiver: 0, action: HoldAction::Flush };

/// Returns `None` if the group has diverged.
pub(super) fn send(client: &Client, group: u32, command: HoldCommand) -> Result<Option<ArchiveHold>> {
    match log_reader::decode(
        client.archive_group(group, &log_reader::encode(&ArchiveRequest::Hold { group, command }))?,
    )? {
        HoldReply::Done(hold) => Ok(Some(hold)),
        HoldReply::Diverged => Ok(None),
        HoldReply::Busy => {
            Err(Error::new(ErrorCode::Conflict, "another archiver is running for this cluster")
                .hint("stop it first, or let a service manager restart this one until it can take over"))
        }
    }
}

/// Asks the archiver to write what it has of the groups that own any of `slots`.
pub fn flush(client: &Client, slots: &SlotSet) -> Result<()> {
    let view = client.cached_view();
    for group in view.groups.iter().filter(|group| view.slots.slots_of(group.group).overlaps(slots)) {
        send(client, group.group, HURRY)?;
    }
    Ok(())
}

/// Returns the absolute path or the URL of the repository that the cluster is archived to.
///
/// # Errors
///
/// Fails if a group is unavailable, and no other one knows the repository.
pub fn repository_of(client: &Client) -> Result<Option<String>> {
    Ok(find_hold(client)?.and_then(|hold| hold.repository))
}

/// Returns the cluster's branch in its repository. Fails like [`repository_of`].
pub fn session_of(client: &Client) -> Result<Option<u32>> {
    Ok(find_hold(client)?.and_then(|hold| hold.session))
}

/// Returns the hold of the first group that knows the repository.
pub(super) fn find_hold(client: &Client) -> Result<Option<ArchiveHold>> {
    let mut outcome = Ok(None);
    for group in client.cached_view().groups.iter().filter(|group| !group.members.is_empty()) {
        match send(client, group.group, HURRY) {
            Ok(Some(hold)) if hold.session.is_some() => return Ok(Some(hold)),
            Ok(_) => {}
            Err(error) => outcome = Err(error),
        }
    }
    outcome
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
        let subject = format!("the lease of group {group}");
        let mut flushes = 0;
        let mut has_noted_versions = false;
        while !stream.has_ended.load(Ordering::Relaxed) && !self.group(group).members.is_empty() {
            let progress = *stream.progress.lock();
            // The last archived entry is retained, so that it can be compared after a restart.
            let action = progress.map_or(HoldAction::Renew, |progress| HoldAction::Advance {
                seen: progress.seen,
                released: progress.archived.saturating_sub(1),
                restorable: progress
                    .base
                    .filter(|base| base.time < progress.until)
                    .map(|_| progress.until.max(progress.unchanged_until)),
            });
            match self.observe(&subject, self.send(group, action)) {
                Some(Some(hold)) => {
                    if std::mem::replace(&mut flushes, hold.flushes) != hold.flushes {
                        stream.is_awaited.store(true, Ordering::Relaxed);
                    }
                    self.observe(&subject, self.publish(group, &hold));
                    if !has_noted_versions && self.can_note_versions(&hold) {
                        has_noted_versions = self.send(group, HoldAction::NoteVersions).is_ok();
                    }
                }
                // The group has diverged.
                Some(None) => {
                    progress.iter().for_each(|progress| stream.break_off(progress.timeline, Cause::Rollback))
                }
                None => {}
            }
            stream.advanced.wait_for(&mut stream.progress.lock(), RENEWAL_INTERVAL);
        }
        self.resolve(&subject);

        let is_displaced =
            self.failure.lock().as_ref().is_some_and(|error| error.code() == ErrorCode::Conflict);
        if is_displaced || self.group(group).members.is_empty() {
            return;
        }
        // The status keeps the reason for a failure. The lease would also expire.
        let _ =
            self.publish(group, &ArchiveHold::default()).and_then(|()| self.send(group, HoldAction::Pause));
    }

    fn can_note_versions(&self, hold: &ArchiveHold) -> bool {
        self.settings.objects.keeps_versions()
            && hold.session == Some(self.session.id)
            && self.settings.client.cached_view().cluster_version >= KEPT_VERSIONS
    }

    /// Tells the group where the repository is and what is failing, unless its `hold` says so already.
    fn publish(&self, group: u32, hold: &ArchiveHold) -> Result<()> {
        let repository = self.settings.objects.absolute_name();
        let mut problem = self.problem();
        if let Some(text) = &mut problem {
            text.truncate(text.floor_char_boundary(MAX_REPORT_BYTES));
        }
        let session = self.session.id;
        if hold.session != Some(session) || hold.problem != problem {
            self.send(group, HoldAction::Report { repository, session, problem })?;
        }
        Ok(())
    }
}
