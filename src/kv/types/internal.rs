//! Commands that nodes issue internally. They require the admin role.

use crate::kv::migration;
use crate::kv::model::entry::Instruction;
use crate::kv::model::{Failure, Reply, WholeUse};
use crate::kv::txn::Txn;
use crate::kv::txn::reclaim::cleanup;
use serde::{Deserialize, Serialize};

/// A command that performs maintenance on a group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum InternalCommand {
    /// Removes a bounded number of expired keys, old sessions and unreferenced chunks. Replies `OK`.
    Cleanup,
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
}

impl InternalCommand {
    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            InternalCommand::Cleanup => cleanup::run(txn)?,
            InternalCommand::Digest { id, members } => {
                txn.push_instruction(Instruction::Digest { id: *id, members: members.clone() });
            }
            InternalCommand::MarkWhole(example) => txn.mark_whole(WholeUse::clone(example))?,
            InternalCommand::Migration(step) => return migration::execute(step, txn),
        }
        Ok(Reply::Ok)
    }
}
