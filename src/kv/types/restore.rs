//! The commands with which a restore prepares a group. They require the admin role.

use super::keyspace::clear;
use crate::access::Role;
use crate::api::SlotSet;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode};
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{Failure, Reply};
use crate::kv::txn::Txn;
use serde::{Deserialize, Serialize};

/// The limit of [`RestoreCommand::RaiseVersion`]. JavaScript would round higher versions.
pub const MAX_RAISED_VERSION: u64 = 1 << 53;

/// A command for the group that owns `slot`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreCommand {
    /// Replies with an encoded [`GroupSummary`].
    Describe { slot: u16 },
    /// Gives all later writes a version above this one.
    RaiseVersion { slot: u16, version: u64 },
    /// Removes all keys, unless the group has reached the version `fence`.
    Clear { slot: u16, fence: u64 },
    /// Makes its transaction fail if the group has reached this version.
    Fence(u64),
}

/// What a restore needs to know about a group.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupSummary {
    pub slots: SlotSet,
    /// The version of the last write.
    pub version: u64,
    pub keys: u64,
    /// The bytes of flushed and deleted values that cleanup has yet to remove.
    pub garbage_bytes: u64,
}

impl RestoreCommand {
    /// Returns the slot that the command is routed by.
    pub(crate) fn slot(&self) -> Option<u16> {
        match *self {
            Self::Describe { slot } | Self::RaiseVersion { slot, .. } | Self::Clear { slot, .. } => {
                Some(slot)
            }
            Self::Fence(_) => None,
        }
    }

    pub(super) fn is_read(&self) -> bool {
        match self {
            Self::Describe { .. } | Self::Fence(_) => true,
            Self::RaiseVersion { .. } | Self::Clear { .. } => false,
        }
    }

    pub(super) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        txn.caller().check_role(Role::Admin)?;
        if let Some(slot) = self.slot() {
            if txn.slots().owner(slot).is_none() {
                return Err(Failure::NotOwner(slot));
            }
            // The new owner of frozen slots has received their keys and the version already.
            txn.check_unfrozen(&SlotSet::all())?;
        }
        let current = txn.counters().version;
        match *self {
            Self::Describe { .. } => {
                let total = txn.database_counts().total();
                let summary = GroupSummary {
                    slots: txn.slots().assigned_slots(),
                    version: current,
                    keys: total.keys.unsigned_abs(),
                    garbage_bytes: total.garbage.unsigned_abs(),
                };
                return txn.bulk(codec::encode(&summary).map_err(encoding_error)?.into());
            }
            Self::RaiseVersion { version, .. } => {
                if version > MAX_RAISED_VERSION {
                    return Err(Error::new(ErrorCode::BadRequest, "the version is too high").into());
                }
                txn.counters_mut().version = current.max(version);
            }
            Self::Clear { fence, .. } => {
                check_fence(current, fence)?;
                clear(txn)?;
            }
            Self::Fence(fence) => check_fence(current, fence)?,
        }
        Ok(Reply::Ok)
    }
}

/// Fails with [`ErrorCode::Locked`] if a group's `version` has reached the `fence` of a restore.
pub fn check_fence(version: u64, fence: u64) -> Result<(), Error> {
    if version < fence {
        return Ok(());
    }
    Err(Error::new(ErrorCode::Locked, "another restore has taken over, or a group has been promoted")
        .hint("`catstore status` shows whether the cluster still awaits a restore"))
}
