//! Moves of slots between groups: what a group knows of them, which is one row of its state, and the steps that change it.
//!
//! A group is in one migration at most. It remembers the last one in which it gave and the last one in which it took slots, so that
//! what comes late changes nothing.
//!
//! A group that goes on from a copy, or from nothing, as another incarnation may lack the end of migrations. It serves nothing
//! until it has adopted what the masters say of its slots ([`Migrations::awaits`]).
//!
//! # The steps
//!
//! | step | who applies it | what it does |
//! |---|---|---|
//! | `Begin` | source | from here on each row of these slots that an entry changes is noted in the *outbox*, in the same batch |
//! | `Import` | target | takes rows, if they are the next: first the copy in order of keys, to its end, then what the outbox names. The answer says how to go on, also to a new leader of the source |
//! | `Freeze` | source | requests for these slots wait; sweeps leave them alone: the outbox is final |
//! | `Import`, the last | target | owns the slots; its version counter rises to the source's |
//! | `Finish` | source | the target said that it owns the slots: they are not ours |
//! | `Abort` | target | never takes the slots by this migration, unless it owns them already |
//! | `Cancel` | source | the target said that it aborted: the slots are served again |
//! | `Purge` | either | removes some thousand rows of slots that are not the group's, and of the outbox; slots come back only when nothing of them is left |
//! | `Adopt` | either | a revived group takes the masters' word on its slots |
//!
//! **The outbox names rows; their bytes are read when they are sent.** What travels is an effect, a record with its version
//! and times, never a command that would be decided anew. A row is sent as it is *now*, which is at least as new as the change
//! that named it; a later change has a later number and is sent again. So the copy needs no snapshot that is held open: it
//! reads what is there behind a row, whatever it is by now, because whatever changed since `Begin` is in the outbox and
//! follows. A chunk of a leader that was deposed is either the next one, and then its rows are no older than what its
//! numbers name, or it is refused.
//!
//! **The target's log is the arbiter.** The last `Import` or `Abort`, whichever is applied first. The source unfreezes only after an
//! `Abort`, and gives away only after an `Import`; while it knows of neither it asks again, and requests for the slots wait. After five seconds
//! of that, and whenever anything is odd, it asks for an `Abort`: the masters order another migration.
//! The masters hear of the switch afterwards, in heartbeats of either side; until then the source answers `moved` and names
//! the new owner.
//!
//! **A value that does not match its checksum** is never sent: another member gives it again, and the migration waits for that. If nobody has it, the
//! copy stops there, and `/worker` says why. If the slots are frozen already, the target is asked to abort, so that they are served where they are
//! instead of waiting for ever.

use crate::cluster::slot_migration::{MigrationTask, SlotSet};
use crate::cluster::slots::SlotTable;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};

/// The layout of the row.
const LAYOUT: u8 = 3;

/// The moves of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migrations {
    /// The last migration in which it gives slots away, or was to.
    pub outgoing: Option<Outgoing>,
    /// The last migration in which it takes slots, or was to.
    pub incoming: Option<Incoming>,
    /// Slots that the group does not own and that rows may be left of. They do not come back before these are gone.
    pub purge: SlotSet,
    /// The row up to which they are gone.
    #[serde(with = "serde_bytes")]
    pub purged: Vec<u8>,
    /// The number of the next change that is noted in the outbox.
    pub noted: u64,
    /// Changes below this number are gone.
    pub swept: u64,
    /// The incarnation that began with the slots that the masters gave it; 0: none but the first.
    pub adopted: u64,
}

/// A migration at its source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outgoing {
    /// Its id.
    pub id: u64,
    /// The slots.
    pub slots: SlotSet,
    /// The target's group.
    pub to: u32,
    /// How far it is.
    pub phase: OutPhase,
    /// The number of the first change that follows the copy.
    pub first: u64,
    /// True if the source goes on from a copy: what the target has got may come from another one, and is not added to.
    pub revived: bool,
}

/// How far a migration is at its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutPhase {
    /// It serves the slots, and notes what changes.
    Following,
    /// Requests for the slots wait.
    Frozen,
    /// Over: the target owns the slots.
    Given,
    /// Over: the slots stayed.
    Cancelled,
}

/// A migration at its target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incoming {
    /// Its id.
    pub id: u64,
    /// The slots.
    pub slots: SlotSet,
    /// How far it is.
    pub phase: InPhase,
    /// What comes next.
    pub at: TransferPosition,
    /// This group's clock when the latest chunk was applied, minus the source's when it was read, in milliseconds.
    pub ahead: i64,
}

/// How far a migration is at its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InPhase {
    /// It takes what comes.
    Receiving,
    /// Over: it owns the slots.
    Owned,
    /// Over: it never takes them by this migration.
    Aborted,
}

/// A place in what the source sends: first all rows, in order, then those that changed meanwhile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferPosition {
    /// Behind this row of the copy.
    Copy(#[serde(with = "serde_bytes")] Vec<u8>),
    /// At the change with this number.
    Changes(u64),
}

impl Default for TransferPosition {
    fn default() -> TransferPosition {
        TransferPosition::Copy(Vec::new())
    }
}

/// A step of a migration, by its number. The source proposes its own, and asks the target's leader to propose `Import` and `Abort`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationStep {
    /// Source: from here on each change of these slots is noted in the outbox.
    Begin {
        /// The migration.
        id: u64,
        /// The slots.
        slots: SlotSet,
        /// The target's group.
        to: u32,
    },
    /// Source: from here on requests for the slots wait.
    Freeze(u64),
    /// Source: the target owns the slots.
    Finish(u64),
    /// Source: the target has aborted, or was never asked: the slots stay.
    Cancel(u64),
    /// Target: takes rows.
    Import(Import),
    /// Target: never takes the slots by this migration, unless it owns them already.
    Abort(u64),
    /// Either: removes some of what is left of migrations that are over.
    Purge,
    /// A group that goes on as another incarnation takes the masters' word on its slots.
    Adopt(Adopt),
}

/// Rows for the target of a migration. They change nothing unless they are the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The migration.
    pub id: u64,
    /// Its slots.
    pub slots: SlotSet,
    /// The target's group.
    pub to: u32,
    /// Where these rows begin.
    pub at: TransferPosition,
    /// Where the next ones do.
    pub next: TransferPosition,
    /// The rows, as they were when they were read.
    pub rows: Vec<MigratedRow>,
    /// The source's clock just before that.
    pub clock: u64,
    /// The source's version counter, if nothing follows: the target owns the slots from here on.
    pub last: Option<u64>,
}

/// A row on its way to another group: its key as the store has it, and its value or none if it is gone. What follows from
/// other rows does not travel and is made anew.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigratedRow {
    /// The row.
    #[serde(with = "serde_bytes")]
    pub row: Vec<u8>,
    /// Its value.
    pub value: Option<super::blob::Blob>,
}

/// What the masters say of the slots of a group that goes on as another incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adopt {
    /// The group.
    pub group: u32,
    /// The incarnation.
    pub incarnation: u64,
    /// Who owns which slot.
    pub slots: SlotTable,
    /// The unfinished migration that the group is in.
    pub order: Option<MigrationTask>,
}

/// How a target stands to a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetWord {
    /// It knows nothing of it: rows of these slots are left here, or another migration is in the way.
    Busy,
    /// It takes what begins here.
    Receiving(TransferPosition),
    /// It owns the slots.
    Owned,
    /// It never takes them by this migration.
    Aborted,
}

impl MigrationStep {
    /// True for the steps that another group may ask for.
    pub fn is_of_target(&self) -> bool {
        matches!(self, MigrationStep::Import(_) | MigrationStep::Abort(_))
    }
}

impl Outgoing {
    /// True once nothing can change its end.
    pub fn is_over(&self) -> bool {
        matches!(self.phase, OutPhase::Given | OutPhase::Cancelled)
    }
}

impl Migrations {
    /// Layout: one byte, 3, then the fields as postcard writes them.
    pub fn encode(&self) -> Result<Vec<u8>> {
        postcard::to_extend(self, vec![LAYOUT]).map_err(|error| {
            Error::new(ErrorCode::Internal, "cannot encode the migration state").cause(error)
        })
    }

    /// Errors: `Corrupt`; `IncompatibleDataDir` for a layout of another version.
    pub fn decode(row: &[u8]) -> Result<Migrations> {
        let damaged = || Error::new(ErrorCode::Corrupt, "cannot decode the migration state");
        let (layout, rest) = row.split_first().ok_or_else(damaged)?;
        if *layout != LAYOUT {
            return Err(Error::new(
                ErrorCode::IncompatibleDataDir,
                format!("unsupported migration state format {layout}"),
            )
            .hint(
                "it was written by a different catstore version; use that version with this data directory",
            ));
        }
        postcard::from_bytes(rest).map_err(|error| damaged().cause(error))
    }

    /// The migration in which the group gives slots, unless it is over.
    pub fn giving(&self) -> Option<&Outgoing> {
        self.outgoing.as_ref().filter(|out| !out.is_over())
    }

    /// The migration in which the group takes slots, unless it is over.
    pub fn taking(&self) -> Option<&Incoming> {
        self.incoming.as_ref().filter(|incoming| incoming.phase == InPhase::Receiving)
    }

    /// True if requests for `slot` wait.
    pub fn freezes(&self, slot: u16) -> bool {
        self.outgoing.as_ref().is_some_and(|out| out.phase == OutPhase::Frozen && out.slots.contains(slot))
    }

    /// True if requests for some slot wait.
    pub fn freezes_any(&self) -> bool {
        self.outgoing.as_ref().is_some_and(|out| out.phase == OutPhase::Frozen)
    }

    /// True if changes of `slot` are noted in the outbox.
    pub fn follows(&self, slot: u16) -> bool {
        self.outgoing.as_ref().is_some_and(|out| out.phase == OutPhase::Following && out.slots.contains(slot))
    }

    /// The group that `slot` was given to by the last migration, which the masters may not know to be over.
    pub fn given_to(&self, slot: u16) -> Option<u32> {
        let out = self.outgoing.as_ref()?;
        (out.phase == OutPhase::Given && out.slots.contains(slot)).then_some(out.to)
    }

    /// The migration that the group is in: it must not be cleared.
    pub fn touches(&self) -> Option<u64> {
        self.giving().map(|out| out.id).or(self.taking().map(|incoming| incoming.id))
    }

    /// True if something is left of migrations that are over.
    pub fn has_leftovers(&self) -> bool {
        !self.purge.is_empty() || self.swept < self.unneeded()
    }

    /// Changes below this number are of migrations that are over.
    pub fn unneeded(&self) -> u64 {
        self.giving().map_or(self.noted, |out| out.first)
    }

    /// What the clock of this group shows when that of the source shows `time`.
    pub fn in_own_time(&self, time: u64) -> u64 {
        self.incoming.as_ref().map_or(time, |incoming| time.saturating_add_signed(incoming.ahead).max(1))
    }

    /// True if the incarnation that began with this member ([`crate::store::identity::Identity::promoted_incarnation`]; 0: none did) has
    /// not adopted what the masters say of its slots: it serves nothing until then, and takes no other members.
    pub fn awaits(&self, began: u64) -> bool {
        self.adopted < began
    }

    /// The last migration that the group knows of; 0 if there was none. What the masters say counts only if they know it too.
    pub fn latest(&self) -> u64 {
        let out = self.outgoing.as_ref().map_or(0, |out| out.id);
        out.max(self.incoming.as_ref().map_or(0, |incoming| incoming.id))
    }

    /// The last migration that the group has done with as its source; 0 if there was none.
    pub fn done(&self) -> u64 {
        self.outgoing.as_ref().filter(|out| out.is_over()).map_or(0, |out| out.id)
    }

    /// The last migration in which the group was to take slots, if it did.
    pub fn received(&self) -> Option<u64> {
        self.incoming.as_ref().filter(|incoming| incoming.phase == InPhase::Owned).map(|incoming| incoming.id)
    }

    /// How the group stands to the migration `id` as its target.
    pub fn word(&self, id: u64) -> TargetWord {
        match self.incoming.as_ref().filter(|incoming| incoming.id == id) {
            None => TargetWord::Busy,
            Some(Incoming { phase: InPhase::Owned, .. }) => TargetWord::Owned,
            Some(Incoming { phase: InPhase::Aborted, .. }) => TargetWord::Aborted,
            Some(Incoming { at, .. }) => TargetWord::Receiving(at.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::slot_migration::SlotSpan;
    use proptest::prelude::*;

    fn migrations() -> Migrations {
        let slots = SlotSet::from_spans([SlotSpan { first: 3, last: 9 }]);
        let (phase, at) = (InPhase::Receiving, TransferPosition::Changes(300));
        let incoming = Incoming { id: 8, slots: slots.clone(), phase, at, ahead: -2 };
        let phase = OutPhase::Frozen;
        Migrations {
            outgoing: Some(Outgoing { id: 7, slots, to: 1, phase, first: 4, revived: false }),
            incoming: Some(incoming),
            purged: vec![2, 9],
            noted: 6,
            swept: 4,
            ..Migrations::default()
        }
    }

    #[test]
    fn golden_row() {
        let row = migrations().encode().unwrap();
        assert_eq!(row, [3, 1, 7, 1, 3, 9, 1, 1, 4, 0, 1, 8, 1, 3, 9, 0, 1, 172, 2, 3, 0, 2, 2, 9, 6, 4, 0]);
        assert_eq!(Migrations::decode(&row).unwrap(), migrations());
        assert_eq!(Migrations::decode(&[2]).unwrap_err().code(), ErrorCode::IncompatibleDataDir);
        assert_eq!(Migrations::decode(&row[..row.len() - 1]).unwrap_err().code(), ErrorCode::Corrupt);
    }

    #[test]
    fn a_slot_is_where_its_migration_is() {
        let mut migrations = migrations();
        assert!(
            migrations.freezes(3)
                && !migrations.freezes(10)
                && !migrations.follows(3)
                && !migrations.has_leftovers()
        );
        let set = |migrations: &mut Migrations, phase| migrations.outgoing.as_mut().unwrap().phase = phase;
        set(&mut migrations, OutPhase::Following);
        assert!(!migrations.freezes(3) && migrations.follows(3) && migrations.given_to(3).is_none());
        set(&mut migrations, OutPhase::Given);
        assert_eq!(
            (migrations.given_to(3), migrations.given_to(10), migrations.touches()),
            (Some(1), None, Some(8))
        );
        assert!(migrations.has_leftovers());
    }

    proptest! {
        #[test]
        fn arbitrary_rows_never_panic(row: Vec<u8>) {
            let _ = Migrations::decode(&row);
        }
    }
}
