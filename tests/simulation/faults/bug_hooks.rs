//! Implements injected bugs from outside the production code, by withholding disk writes and by tampering
//! with Raft messages and migration steps.

use crate::checks::collection_rows;
use crate::clients::keys;
use crate::faults::injected_bugs::Bug;
use crate::world::World;
use bytes::Bytes;
use catstore::internals::kv::migration::{Import, MigratedRow, Step};
use catstore::internals::kv::{
    self, Failure, InternalCommand, KeyCommand, Reply, ScriptScope, Transaction,
    TransferPosition as Position, Txn,
};
use catstore::internals::replica::Mandate;
use catstore::internals::replica::StateMachine;
use catstore::internals::replica::raft::core::Core;
use catstore::internals::replica::raft::member::{Member, Part};
use catstore::internals::store::doubles::MemoryGenerations;
use catstore::internals::store::keys::{RECORDS, chunk, is_part_of_collection, record_key};
use catstore::internals::store::log::{LogWrite, RaftLog, SegmentLog};
use catstore::internals::store::record::decode_meta;
use catstore::internals::store::state::{State, WriteBatch};
use catstore_client::api::slots::{SLOT_COUNT, slot};
use catstore_client::api::{SlotSet, SlotSpan};
use raft::eraftpb::{ConfState, Message, MessageType};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Returns a log's last index, hard state and membership.
pub fn log_metadata(log: &dyn RaftLog) -> (u64, LogWrite) {
    let hard_state = Some(log.hard_state());
    let membership = Some(log.membership());
    (log.last_index(), LogWrite { hard_state, membership, ..LogWrite::default() })
}

/// [`Bug::SendBeforeTerm`] and [`Bug::UnsyncedMembership`]: records the log metadata as it was `before` a round,
/// so that the node can roll back to it when it restarts.
pub fn record_unsynced(
    bug: Bug,
    unsynced: &mut LogWrite,
    (last, before): (u64, LogWrite),
    log: &dyn RaftLog,
    installed: bool,
) {
    let (now_last, now) = log_metadata(log);
    match bug {
        Bug::SendBeforeTerm if now_last != last => unsynced.hard_state = None,
        Bug::SendBeforeTerm if now.hard_state != before.hard_state => {
            unsynced.hard_state = unsynced.hard_state.take().or(before.hard_state);
        }
        Bug::UnsyncedMembership if installed => unsynced.membership = None,
        Bug::UnsyncedMembership if now.membership != before.membership => {
            unsynced.membership = unsynced.membership.take().or(before.membership);
        }
        _ => {}
    }
}

/// Returns the messages to deliver in place of `message`.
///
/// [`Bug::LearnerCounts`] and [`Bug::HalfJoint`] forge acknowledgements from members that sent none. The
/// commit index in heartbeats is capped because those members may lack the entries.
pub fn forge_messages(bug: Bug, membership: &ConfState, last: u64, mut message: Message) -> Vec<Message> {
    let counted = match bug {
        Bug::LearnerCounts if membership.learners.contains(&message.from) => membership.voters.clone(),
        Bug::HalfJoint if membership.voters.contains(&message.from) => {
            let outgoing = membership.voters_outgoing.iter();
            outgoing.filter(|id| !membership.voters.contains(id)).copied().collect()
        }
        Bug::LearnerCounts | Bug::HalfJoint => Vec::new(),
        _ => return vec![message],
    };
    if message.get_msg_type() == MessageType::MsgHeartbeat {
        message.commit = message.commit.min(last);
        message.log_term = 0;
    }
    let acknowledges = message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject;
    let others = counted.into_iter().filter(|id| acknowledges && ![message.from, message.to].contains(id));
    let forged: Vec<Message> = others.map(|from| Message { from, ..message.clone() }).collect();
    [vec![message], forged].concat()
}

/// Alters the floors in a reader's snapshot, or makes its group appear to serve every slot.
pub fn tamper_with_snapshot(bug: Bug, group: u32, snapshot: &mut kv::Snapshot) {
    if matches!(bug, Bug::FloorTooLow | Bug::FloorTooHigh) {
        for floor in Arc::make_mut(&mut snapshot.published.control).floors.values_mut() {
            floor.version = floor.version.saturating_add_signed(if bug == Bug::FloorTooLow { -3 } else { 2 });
        }
    }
    if bug == Bug::ReadMigratedSlot {
        let all = SlotSet::from_spans([SlotSpan { first: 0, last: SLOT_COUNT - 1 }]);
        Arc::make_mut(&mut snapshot.published.slots).assign(&all, group);
        snapshot.published.control = Arc::default();
    }
}

/// Drops some of the changes that an entry makes to the rows of collections.
pub fn tamper_with_rows(bug: Bug, state: &dyn State, rows: &mut WriteBatch) {
    rows.changes.retain(|(row, value)| match (bug, value) {
        (Bug::MembersLeaked, None) => !collection_rows::is_dropped(state, row),
        (Bug::PageLeaked, None) => !collection_rows::is_page(row),
        (Bug::StaleCount, Some(value)) => !collection_rows::only_changes_counts(state, row, value),
        _ => true,
    });
}

/// [`Bug::PartAppliedEarly`]: writes the rows of the last committed entry if it is a part that is waiting for the rest.
pub fn apply_part_early<M: StateMachine>(
    member: &Member<M, SegmentLog, MemoryGenerations>,
    config: &M::Config,
) -> Option<()> {
    let commit = member.core().commit();
    let state = member.state();
    let entry = member.core().log().entries(commit, commit + 1, u64::MAX).ok()?.pop()?;
    Part::of(&entry).filter(|part| !part.is_last() && member.has_applied_committed())?;
    let mut machine = M::load(&*state, config).ok()?;
    let applied = machine.apply(&*state, machine.position(), &entry.data.to_vec().into()).ok()?;
    state.write(&applied.rows).ok()
}

/// [`Bug::ScriptWriteLost`]: executes a command issued by a script, but turns `SET` into a no-op.
pub fn call_without_sets(
    txn: &mut Txn<'_>,
    scope: &mut ScriptScope,
    arguments: &[Bytes],
) -> Result<Reply, Failure> {
    match &arguments[0][..] {
        b"SET" => Ok(Reply::Ok),
        _ => kv::execute_script_call(txn, scope, arguments),
    }
}

/// Alters an import before it reaches the target. `sent` holds the rows of the copy phase by migration ID.
pub fn tamper_with_import(bug: Bug, sent: &mut BTreeMap<u64, Vec<MigratedRow>>, import: &mut Import) {
    let catching_up = matches!(import.at, Position::Changes(_));
    let sent = sent.entry(import.id).or_default();
    match bug {
        Bug::OutboxTailDropped if catching_up => drop(import.rows.pop()),
        Bug::MemberChangesNotMigrated if catching_up => {
            import.rows.retain(|migrated| !is_part_of_collection(&migrated.row))
        }
        Bug::PolicyNotMigrated => import.databases.clear(),
        Bug::VersionRestarts => import.last = import.last.map(|_| 0),
        Bug::LateChunk if catching_up => import.rows.extend(sent.iter().cloned()),
        Bug::LateChunk => sent.extend(import.rows.iter().cloned()),
        Bug::VersionsReassigned if catching_up => import.rows.iter_mut().for_each(reassign_version),
        _ => {}
    }
}

/// Changes the version of a migrated record.
fn reassign_version(migrated: &mut MigratedRow) {
    let is_record = record_key(&migrated.row).is_some();
    // The version is stored after the format and the type.
    if let Some(value) = migrated.value.as_mut().filter(|value| is_record && value.len() > 10) {
        let mut forged = value.to_vec();
        forged[2] = forged[2].wrapping_add(1);
        *value = forged.into();
    }
}

impl World {
    /// [`Bug::ActivateTwice`]: sends the import to a third group as well.
    pub fn import_into_third_group(&mut self, from: u32, import: &Import) {
        let third = self.workers.groups().into_iter().find(|group| ![from, import.to].contains(group));
        if self.sys.bug == Bug::ActivateTwice
            && let Some(to) = third
            && let Some(leader) = self.workers.leader(to).map(|(node, _)| node.id)
        {
            let step = Box::new(Step::Import(Import { to, ..import.clone() }));
            self.write(leader, Transaction::single(InternalCommand::Migration(step)));
        }
    }

    /// [`Bug::ExpireImported`]: the target deletes each chunked value whose imported copy has expired.
    /// The deletions are prepended to the next batch of imported rows.
    pub fn expire_imported(&self, import: &mut Import) {
        if self.sys.bug != Bug::ExpireImported {
            return;
        }
        let Some((_, target)) = self.workers.leader(import.to) else { return };
        let view = &target.live.view;
        let published = &target.live.published;
        let mut deleted = Vec::new();
        // A failed scan only means that the bug is not triggered this time.
        let _ = view.scan(RECORDS.0, RECORDS.1, &mut |row, value| {
            if let (Some(slot), Ok((meta, _))) = (record_key(row).map(slot), decode_meta(value))
                && import.slots.contains(slot)
                && meta.expires.is_some_and(|time| time <= published.counters.clock)
                && let Some(chunks) = meta.chunks
            {
                let count = meta.size.div_ceil(chunks.chunk_size.into()) as u32;
                deleted.push(row.to_vec());
                deleted.extend((0..count).map(|number| chunk(slot, chunks.upload, number)));
            }
            ControlFlow::Continue(())
        });
        import.rows.splice(..0, deleted.into_iter().map(|row| MigratedRow { row, value: None }));
    }

    /// [`Bug::ReleaseOwned`]: deletes a key in a slot that was migrated away and has since returned.
    pub fn release_owned_key(&mut self, id: u64) {
        if self.sys.bug != Bug::ReleaseOwned || !self.sys.one_in(50) {
            return;
        }
        let Some((_, process)) = self.workers.process(id) else { return };
        let published = &process.live.published;
        let Some(departure) = published.control.migrations.departure() else { return };
        let is_reacquired = |slot| departure.slots.contains(slot) && published.check_serves(slot).is_ok();
        let Some(key) = (0..keys::KEY_COUNT).map(keys::key).find(|key| is_reacquired(slot(key))) else {
            return;
        };
        self.write(id, Transaction::single(KeyCommand::Delete(vec![key])));
    }
}

/// [`Bug::MandateBeforeOwnEntry`]: returns the mandate of a leader that may not have applied the entries of
/// earlier terms.
pub fn early_mandate<L: RaftLog>(core: &Core<L>) -> Mandate {
    let followers = core.membership().voters.iter().copied().filter(|id| *id != core.id()).collect();
    Mandate { term: core.term(), followers }
}
