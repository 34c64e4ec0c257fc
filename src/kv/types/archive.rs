//! Commands on the [hold](ArchiveHold) of a continuous backup.

use crate::access::Role;
use crate::encoding::codec;
use crate::encoding::text::shell_quote;
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{ArchiveHold, Failure, Reply};
use crate::kv::txn::Txn;
use crate::version::KEPT_VERSIONS;
use serde::{Deserialize, Serialize};

/// How long after its last renewal an archiver keeps others out, in milliseconds.
pub const LEASE_MS: u64 = 5000;
/// The longest text in a hold, in bytes. Every renewal logs it again.
pub const MAX_REPORT_BYTES: usize = 1024;

/// A command of the archiver with this ID. It replies with an encoded [`HoldReply`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldCommand {
    pub archiver: u64,
    pub action: HoldAction,
}

/// The first five create the hold if necessary, and renew the lease. That logs an entry, which tells the
/// archiver the time even if the group is idle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldAction {
    Renew,
    /// Reports progress. `seen` is the last entry that the archiver has read.
    Advance {
        seen: u64,
        released: u64,
        restorable: Option<u64>,
    },
    /// Releases all entries so far, because a new base is going to replace them.
    Restart,
    CountGap,
    /// Texts of more than [`MAX_REPORT_BYTES`] are left out.
    Report {
        repository: String,
        session: u32,
        problem: Option<String>,
    },
    /// Asks the archiver to write what it has, even if the group is idle. This needs no lease.
    Flush,
    /// Gives up the lease.
    Pause,
    /// Removes the hold.
    End,
    /// Records where the cluster was restored from, unless the group has a backup already.
    Inherit {
        repository: String,
        session: u32,
    },
    /// Records that the bucket keeps deleted objects, until another session reports. It needs the cluster version
    /// [`KEPT_VERSIONS`].
    NoteVersions,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldReply {
    Done(ArchiveHold),
    /// Another archiver has the lease.
    Busy,
    /// The log is shorter than what the archiver has seen, so the group has been rolled back.
    Diverged,
}

impl HoldCommand {
    pub(super) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        txn.caller().check_role(Role::Admin)?;
        let reply = self.update(txn);
        txn.bulk(codec::encode(&reply).map_err(encoding_error)?.into())
    }

    fn update(&self, txn: &mut Txn<'_>) -> HoldReply {
        let index = txn.counters().index;
        let old = txn.control().archive.clone().unwrap_or_else(|| txn.new_archive_hold());
        let is_taken = ![0, self.archiver].contains(&old.archiver) && txn.now() < old.renewed + LEASE_MS;
        if is_taken && self.action != HoldAction::Flush {
            return HoldReply::Busy;
        }
        let renewed = ArchiveHold { archiver: self.archiver, renewed: txn.now(), ..old.clone() };
        let fits = |text: &String| text.len() <= MAX_REPORT_BYTES;
        let new = match self.action.clone() {
            HoldAction::Advance { seen, .. } if seen > index => return HoldReply::Diverged,
            HoldAction::Renew => Some(renewed),
            HoldAction::Advance { released, restorable, .. } => Some(ArchiveHold {
                released: old.released.max(released),
                is_from_empty: old.is_from_empty && released <= old.released,
                restorable: restorable.or(old.restorable),
                ..renewed
            }),
            HoldAction::Restart => Some(ArchiveHold { released: index, is_from_empty: false, ..renewed }),
            HoldAction::CountGap => Some(ArchiveHold { gaps: old.gaps + 1, ..renewed }),
            HoldAction::Report { repository, session, problem } => Some(ArchiveHold {
                repository: Some(repository).filter(fits),
                session: Some(session),
                is_restored: false,
                problem: problem.filter(fits),
                keeps_versions: old.keeps_versions && old.session == Some(session),
                ..renewed
            }),
            HoldAction::NoteVersions => {
                Some(ArchiveHold { keeps_versions: txn.control().supports(KEPT_VERSIONS), ..renewed })
            }
            HoldAction::Flush => {
                txn.control().archive.clone().map(|old| ArchiveHold { flushes: old.flushes + 1, ..old })
            }
            HoldAction::Pause => txn.control().archive.clone().map(|old| ArchiveHold { archiver: 0, ..old }),
            HoldAction::End => None,
            HoldAction::Inherit { .. } if old.restorable.is_some() => Some(old),
            HoldAction::Inherit { repository, session } => {
                let problem = format!(
                    "there has been no backup since the restore; start the service catstore-backup, or run \
                     `catstore backup --follow {}`, or `catstore backup end` if this is a drill",
                    shell_quote(&repository)
                );
                Some(ArchiveHold {
                    repository: Some(repository).filter(fits),
                    session: Some(session),
                    is_restored: true,
                    problem: Some(problem).filter(fits),
                    is_from_empty: false,
                    ..txn.new_archive_hold()
                })
            }
        };
        txn.control_mut().archive = new.clone();
        HoldReply::Done(new.unwrap_or_default())
    }
}
