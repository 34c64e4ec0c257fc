//! Encodes and decodes the log entries for membership changes.

use crate::cluster::membership::MembershipChange;
use crate::error::{Error, ErrorCode, Result};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Entry};

/// Converts a change to its raft-rs representation.
pub fn conf_change(change: &MembershipChange) -> ConfChangeV2 {
    let single = |kind: ConfChangeType| {
        move |id: &u64| ConfChangeSingle { change_type: kind, node_id: *id, ..ConfChangeSingle::default() }
    };
    let mut conf_change = ConfChangeV2::default();
    let changes: Vec<ConfChangeSingle> = match change {
        MembershipChange::AddLearner(id) => vec![single(ConfChangeType::AddLearnerNode)(id)],
        MembershipChange::RemoveLearner(id) => vec![single(ConfChangeType::RemoveNode)(id)],
        MembershipChange::EnterJoint { promote, demote, remove } => {
            conf_change.set_transition(ConfChangeTransition::Explicit);
            let promoted = promote.iter().map(single(ConfChangeType::AddNode));
            let demoted = demote.iter().map(single(ConfChangeType::AddLearnerNode));
            promoted.chain(demoted).chain(remove.iter().map(single(ConfChangeType::RemoveNode))).collect()
        }
        // An empty change leaves the joint configuration.
        MembershipChange::LeaveJoint | MembershipChange::TransferLeader(_) => Vec::new(),
    };
    conf_change.set_changes(changes.into());
    conf_change
}

/// Decodes a membership entry into its change and the incarnation in which it was proposed.
pub fn decode_change(entry: &Entry) -> Result<(ConfChangeV2, u64)> {
    if entry.get_entry_type() != raft::eraftpb::EntryType::EntryConfChangeV2 {
        return Err(Error::new(ErrorCode::IncompatibleDataDir, "unsupported membership entry type"));
    }
    let mut change = ConfChangeV2::default();
    change
        .merge_from_bytes(&entry.data)
        .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode a membership entry").cause(error))?;
    let incarnation = entry.context[..]
        .try_into()
        .map(u64::from_be_bytes)
        .map_err(|_| Error::new(ErrorCode::Corrupt, "a membership entry has no incarnation"))?;
    Ok((change, incarnation))
}
