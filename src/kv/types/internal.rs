//! Commands that nodes issue internally. They require the admin role.

use crate::kv::migration;
use crate::kv::model::entry::Instruction;
use crate::kv::model::{Failure, GroupSettings, Reply, WholeUse};
use crate::kv::txn::Txn;
use crate::kv::txn::reclaim::cleanup;
use serde::{Deserialize, Serialize};

/// A command that performs maintenance on a group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum InternalCommand {
    /// Removes a bounded number of old sessions, and logs the clock now and then. Replies whether more remain.
    Cleanup,
    /// Removes a bounded number of the expired, evicted and unreferenced rows of a database. Replies whether
    /// more remain.
    CleanDatabase {
        database: u8,
        /// The database that pays for the step: the parent of a sub-database, or else the same.
        payer: u8,
    },
    /// Records the current time in the log. Replies `OK`.
    LogClock,
    /// Makes replicas compute a digest of their rows as of this entry. Replies `OK`.
    Digest {
        /// Identifies the digest.
        id: u64,
        /// The Raft IDs of the replicas.
        members: Vec<u64>,
    },
    /// A step of a slot migration.
    Migration(Box<migration::Step>),
    /// Marks database 0 on behalf of a read. Replies `OK`.
    MarkWhole(Box<WholeUse>),
    /// Takes over the cluster version and the policies of databases, where they are newer. Replies `OK`.
    Configure(GroupSettings),
}

impl InternalCommand {
    /// Returns whether the command needs a log entry of its own.
    pub(crate) fn is_exclusive(&self) -> bool {
        match self {
            InternalCommand::Cleanup | InternalCommand::CleanDatabase { .. } | InternalCommand::LogClock => {
                false
            }
            InternalCommand::Digest { .. }
            | InternalCommand::Migration(_)
            | InternalCommand::MarkWhole(_)
            | InternalCommand::Configure(_) => true,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            InternalCommand::Cleanup => return cleanup::clean_group(txn).map(Reply::from_bool),
            InternalCommand::CleanDatabase { database, .. } => {
                return cleanup::clean_database(txn, *database).map(Reply::from_bool);
            }
            InternalCommand::LogClock => txn.log_clock(),
            InternalCommand::Digest { id, members } => {
                txn.push_instruction(Instruction::Digest { id: *id, members: members.clone() });
            }
            InternalCommand::MarkWhole(example) => txn.mark_whole(WholeUse::clone(example))?,
            InternalCommand::Configure(settings) => txn.configure(settings)?,
            InternalCommand::Migration(step) => return migration::execute(step, txn),
        }
        Ok(Reply::Ok)
    }
}
