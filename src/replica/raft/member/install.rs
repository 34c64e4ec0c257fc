//! Offers Raft snapshots to other members, and installs those that this member has received.

use super::{IncomingSnapshot, Lineage, Member, Progress};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::StateMachine;
use crate::replica::raft::snapshot::{Fetch, Offer, SnapshotName};
use crate::store::log::{Membership, Position, RaftLog};
use crate::store::state::{GenerationBuilder, Generations};
use raft::eraftpb::{Message, Snapshot};

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Expires unused offers, and takes a view of the applied state if Raft has requested a snapshot.
    pub(super) fn offer_if_requested(&mut self, now: u64) -> Result<()> {
        let is_leader = self.core.status().leader == self.core.id();
        let expired = if is_leader { self.offers.expire_held(now) } else { self.offers.clear() };
        if !expired.is_empty() {
            self.core.node.mut_store().offered = None;
            self.outputs.released.extend(expired);
        }
        if self.applying.is_some() || !self.core.node.store().requested.take() || !is_leader {
            return Ok(());
        }
        let at = self.machine.position();
        self.last_offer =
            self.last_offer.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
        let name = SnapshotName { id: self.last_offer, index: at.index, term: at.term };
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = at.index;
        meta.term = at.term;
        *meta.mut_conf_state() = self.core.membership().clone();
        snapshot.data = name.encode().into();
        self.offers.hold(name.id, now);
        self.core.node.mut_store().offered = Some(snapshot);
        let view = self.state.view()?;
        let state = self.state.clone();
        let bytes = self.machine.size_of_state();
        self.outputs.offers.push(Offer { name, view, state, bytes, published: None });
        Ok(())
    }

    /// Stores a snapshot message and asks the host to fetch its rows, unless that transfer is already in
    /// progress.
    pub(super) fn begin_fetch(&mut self, now: u64, message: Message) {
        let status = self.core.status();
        let Some(name) = SnapshotName::of(&message) else { return };
        if status.leader != message.from || status.term != message.term {
            return;
        }
        if let Some(incoming) = self.incoming.as_mut().filter(|incoming| incoming.name == name) {
            incoming.message = message;
            return;
        }
        if name.index <= self.machine.position().index {
            // The snapshot is obsolete, which Raft reports to the leader.
            self.core.step(now, message);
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
        self.outputs.installed = true;
        self.resolve_after_install(now, at);
        Ok(at)
    }
}
