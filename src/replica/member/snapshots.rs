//! How a member gets the rows of others, and gives them its own: snapshots.

use super::{Arriving, Member, named};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::{Machine, Position};
use crate::replica::snapshot::{Fetch, Offer, SnapshotName};
use crate::store::log::RaftLog;
use crate::store::state::{GenerationBuilder, Generations};
use raft::eraftpb::{Message, Snapshot};

impl<M: Machine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Gives Raft the snapshot that it asked for: a view of the state as it is applied now.
    pub(super) fn offer_if_asked(&mut self, now: u64) -> Result<()> {
        let leads = self.core.status().leader == self.core.id();
        let gone = if leads { self.offers.expire_held(now) } else { self.offers.clear() };
        if !gone.is_empty() {
            self.core.node.mut_store().offered = None;
            self.outputs.released.extend(gone);
        }
        if !self.core.node.store().requested.take() || !leads {
            return Ok(());
        }
        let at = self.machine.position();
        self.last_offer =
            self.last_offer.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
        let name = SnapshotName { id: self.last_offer, index: at.index, term: at.term };
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = (at.index, at.term);
        *meta.mut_conf_state() = self.core.membership().clone();
        snapshot.data = name.encode().into();
        self.offers.hold(name.id, now);
        self.core.node.mut_store().offered = Some(snapshot);
        let (view, state, bytes) = (self.state.view()?, self.state.clone(), self.machine.size_of_state());
        self.outputs.offers.push(Offer { name, view, state, bytes });
        Ok(())
    }

    /// Keeps the message that names a snapshot and asks for its rows, unless they are on their way already.
    pub(super) fn begin_fetch(&mut self, now: u64, message: Message) {
        let status = self.core.status();
        let Some(name) = SnapshotName::of(&message) else { return };
        if status.leader != message.from || status.term != message.term {
            return;
        }
        if let Some(arriving) = self.arriving.as_mut().filter(|arriving| arriving.name == name) {
            arriving.message = message;
            return;
        }
        if name.index <= self.machine.position().index {
            // It would bring nothing new; Raft says so to the leader.
            self.core.step(now, message);
            return;
        }
        match self.generations.begin() {
            Ok(building) => {
                self.outputs.fetch = Some(Fetch { from: message.from, name, building });
                self.arriving = Some(Arriving { name, message, built: None });
            }
            Err(error) => log::error!("cannot build a snapshot: {error}"),
        }
    }

    /// A snapshot that is built goes to Raft as if the leader of now had just sent it: it holds committed entries only,
    /// whoever leads.
    pub(super) fn hand_snapshot_to_raft(&mut self, now: u64) {
        let status = self.core.status();
        let Some(arriving) = self.arriving.as_mut().filter(|arriving| arriving.built.is_some()) else {
            return;
        };
        if status.leader == 0 || status.leader == self.core.id() {
            return;
        }
        let mut message = arriving.message.clone();
        (message.from, message.term) = (status.leader, status.term);
        self.core.step(now, message);
    }

    /// Installs the generation that was built from `snapshot`: one step of the log names it, and begins where it stands.
    pub(super) fn install(&mut self, snapshot: &Snapshot) -> Result<Position> {
        let meta = snapshot.get_metadata();
        let at = Position { index: meta.index, term: meta.term };
        let built = self.arriving.take().filter(|arriving| arriving.name.index == at.index);
        let Some(mut built) = built.and_then(|arriving| arriving.built) else {
            return Err(Error::new(
                ErrorCode::StorageFailure,
                format!("no snapshot is being built for entry {}", at.index),
            ));
        };
        let membership = (meta.get_conf_state().clone(), at.index);
        self.core.log_mut().reset(at.index, at.term, membership, built.persist())?;
        self.spill.seal();
        self.state = self.setup.before(self.generations.activate(built));
        let former = std::mem::replace(&mut self.machine, M::load(&*self.state)?);
        self.machine.succeed(&former);
        if self.machine.position() != at {
            let found = self.machine.position();
            let detail =
                format!("the snapshot for entry {} contains the state at entry {}", at.index, found.index);
            return Err(Error::new(ErrorCode::Corrupt, detail));
        }
        self.core.installed(at.index, at.term);
        self.unflushed = 0;
        self.outputs.installed = true;
        let behind = self.waiting.split_off(&(at.index + 1, 0));
        for tickets in std::mem::replace(&mut self.waiting, behind).into_values() {
            let unknown = Error::new(
                ErrorCode::UnknownOutcome,
                "this member fell behind before the write was committed; the write may have been applied",
            );
            self.outputs.replies.extend(named(tickets).map(|ticket| (ticket, Err(unknown.clone()))));
        }
        self.answer_lost(at);
        Ok(at)
    }
}
