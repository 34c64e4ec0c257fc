//! Offers Raft snapshots to other members, and installs those that this member has received.

use super::{Lineage, Member, Progress};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::StateMachine;
use crate::replica::raft::snapshot::{Fetch, Offer, PEER_IDLE_MS, SnapshotName};
use crate::store::log::{Membership, Position, RaftLog};
use crate::store::state::{GenerationBuilder, Generations};
use raft::eraftpb::{Message, Snapshot};

/// A refusal is reported for this long. The leader repeats its offer several times meanwhile, if the member
/// still needs it.
const REFUSAL_MS: u64 = 4 * PEER_IDLE_MS;

/// A Raft snapshot that is being transferred to this member.
pub(super) struct IncomingSnapshot<B> {
    pub(super) name: SnapshotName,
    message: Message,
    pub(super) built: Option<B>,
}

/// What a member knows about the disk space that a snapshot takes.
#[derive(Debug, Default)]
pub(super) struct SnapshotSpace {
    /// How much of a snapshot had arrived when the disk was nearly exhausted, and the leader's estimate for all of it.
    received_bytes: u64,
    estimated_bytes: u64,
    /// When a snapshot was last refused, and how many bytes were missing.
    refusal: Option<(u64, u64)>,
}

impl SnapshotSpace {
    /// Returns how many free bytes the snapshot `name` needs. That includes a margin, because a copy that
    /// just fails to fit has wasted hours.
    fn needed_for(&self, name: SnapshotName, has_old_state: bool) -> u64 {
        let shrunk = self.estimated_bytes.saturating_sub(name.bytes);
        let measured = self.received_bytes.saturating_sub(shrunk);
        // The estimate may be too high. An empty member has nothing that it could give up, so it tries once
        // in any case.
        let bytes = if has_old_state { measured.max(name.bytes) } else { measured };
        bytes.saturating_add(bytes / 8)
    }
}

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Records that the Raft snapshot or the backup `id` is still being read.
    pub fn snapshot_used(&mut self, now: u64, id: u64) {
        self.offers.used(id, now);
    }

    /// Releases the Raft snapshot or the backup `id`. A member that needs a snapshot is offered a new one.
    pub fn release_offer(&mut self, id: u64) {
        self.core.node.mut_store().offered = None;
        self.offers.release(id);
        self.outputs.released.push(id);
    }

    /// Releases all Raft snapshots and backups. Their readers have to start again.
    pub fn release_offers(&mut self) {
        self.core.node.mut_store().offered = None;
        self.outputs.released.extend(self.offers.release_all());
    }

    /// Completes a [`Fetch`] with the finished generation, or with `None` if it failed.
    pub fn fetched(&mut self, id: u64, built: Option<G::Builder>) {
        // After a failure, the leader times out and offers another snapshot.
        if let (Some(incoming), Some(built)) =
            (self.incoming.take_if(|incoming| incoming.name.id == id), built)
        {
            self.incoming = Some(IncomingSnapshot { built: Some(built), ..incoming });
        }
    }

    /// Records that the disk is nearly exhausted after `received_bytes` of the snapshot in progress. Should
    /// the transfer fail, the next one waits for more space.
    pub fn snapshot_fills_disk(&mut self, received_bytes: u64) {
        if let Some(incoming) = &self.incoming {
            self.snapshot_space =
                SnapshotSpace { received_bytes, estimated_bytes: incoming.name.bytes, refusal: None };
        }
    }

    /// Returns how many bytes of free space are missing, if this member needs a snapshot and has no room for it.
    pub fn snapshot_shortage(&self, now: u64) -> Option<u64> {
        let (at, missing_bytes) = self.snapshot_space.refusal?;
        (now < at + REFUSAL_MS).then_some(missing_bytes)
    }

    /// Expires unused offers, and takes a view of the applied state if Raft has requested a snapshot.
    pub(super) fn offer_if_requested(&mut self, now: u64) -> Result<()> {
        // An offer has only committed entries, so it outlasts the leadership.
        let expired = self.offers.expire_held(now);
        if !expired.is_empty() {
            self.core.node.mut_store().offered = None;
            self.outputs.released.extend(expired);
        }
        let is_leader = self.core.status().leader == self.core.id();
        if self.applying.is_some() || !self.core.node.store().requested.take() || !is_leader {
            return Ok(());
        }
        let at = self.machine.position();
        self.last_offer =
            self.last_offer.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
        let bytes = self.machine.size_of_snapshot();
        let name = SnapshotName { id: self.last_offer, index: at.index, term: at.term, bytes };
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = at.index;
        meta.term = at.term;
        *meta.mut_conf_state() = self.core.membership().clone();
        snapshot.data = name.encode().into();
        self.offers.hold(name, now);
        self.core.node.mut_store().offered = Some(snapshot);
        let view = self.state.view()?;
        let state = self.state.clone();
        self.outputs.offers.push(Offer { name, view, state, published: None });
        Ok(())
    }

    /// Stores a snapshot message and asks the host to fetch its rows, unless a transfer is in progress or the
    /// disk has no room for them.
    pub(super) fn begin_fetch(&mut self, now: u64, message: Message) {
        let status = self.core.status();
        let Some(name) = SnapshotName::of(&message) else { return };
        if status.leader != message.from || status.term != message.term {
            return;
        }
        // The snapshot of an earlier leader is as good as this one. Its transfer fails if it makes no progress.
        if self.incoming.is_some() {
            return;
        }
        if name.index <= self.machine.position().index {
            // The snapshot is obsolete, which Raft reports to the leader.
            self.core.step(now, message);
            return;
        }
        // The old state is never dropped to make room, because it may be all that a promotion has.
        let needed = self.snapshot_space.needed_for(name, self.machine.position().index > 0);
        let missing_bytes = needed.saturating_sub(self.space.room_for_snapshot());
        if missing_bytes > 0 && self.snapshot_shortage(now).is_none() {
            log::error!(
                "this replica needs a new copy of its group's data, and {} MiB more disk space for it; see \
                 `catstore status`",
                missing_bytes.div_ceil(1 << 20)
            );
        }
        self.snapshot_space.refusal = (missing_bytes > 0).then_some((now, missing_bytes));
        if missing_bytes > 0 {
            return;
        }
        match self.generations.begin() {
            Ok(builder) => {
                self.outputs.fetch = Some(Fetch { from: message.from, name, builder });
                self.incoming = Some(IncomingSnapshot { name, message, built: None });
            }
            Err(error) => log::error!("cannot build a snapshot: {error}"),
        }
    }

    /// Passes a completed snapshot to Raft as if the current leader had sent it. This is safe because a snapshot
    /// holds only committed entries.
    pub(super) fn deliver_snapshot(&mut self, now: u64) {
        let status = self.core.status();
        let Some(incoming) = self.incoming.as_mut().filter(|incoming| incoming.built.is_some()) else {
            return;
        };
        if status.leader == 0 || status.leader == self.core.id() {
            return;
        }
        let mut message = incoming.message.clone();
        message.from = status.leader;
        message.term = status.term;
        self.core.step(now, message);
    }

    /// Makes the generation built from `snapshot` live and resets the log to its position, in one log write.
    pub(super) fn install(&mut self, now: u64, snapshot: &Snapshot) -> Result<Position> {
        let meta = snapshot.get_metadata();
        let at = Position { index: meta.index, term: meta.term };
        assert!(!self.is_applying(), "a snapshot replaces the state while a task writes to it");
        let built = self.incoming.take().filter(|incoming| incoming.name.index == at.index);
        let Some(mut built) = built.and_then(|incoming| incoming.built) else {
            return Err(Error::new(
                ErrorCode::StorageFailure,
                format!("no snapshot is being built for entry {}", at.index),
            ));
        };
        let membership = Membership { config: meta.get_conf_state().clone(), index: at.index };
        self.core.log_mut().reset(at, membership, built.persist())?;
        self.snapshot = None;
        self.state = self.config.with_memtable(self.generations.activate(built), self.core.log(), at.index);
        let former = std::mem::replace(&mut self.machine, M::load(&*self.state, &self.machine_config)?);
        self.machine.inherit_local_state(&former);
        if self.machine.position() != at {
            let found = self.machine.position();
            let detail =
                format!("the snapshot for entry {} contains the state at entry {}", at.index, found.index);
            return Err(Error::new(ErrorCode::Corrupt, detail));
        }
        self.lineage = Lineage::load(&*self.state)?;
        self.core.installed(at);
        self.progress = Progress::at(at.index);
        self.unflushed = 0;
        self.snapshot_space = SnapshotSpace::default();
        self.outputs.installed = true;
        self.resolve_after_install(now, at);
        Ok(at)
    }
}
