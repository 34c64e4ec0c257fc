//! Moves slots from one group, the *source*, to another, the *target*, while the source keeps serving them.
//!
//! Each group stores its side of the protocol in `Migrations`, and changes it by evaluating [`Step`]s.
//! The source's leader runs a [`Migrator`], which decides on the next step. A group takes part in at most one
//! migration at a time. It remembers the last one in each direction, so a late or repeated step has no effect.
//!
//! | Step | Group | Effect |
//! |---|---|---|
//! | `Begin` | source | From now on, the name of each changed row of these slots is appended to the *outbox*. |
//! | `Import` | target | Stores a chunk if it starts at the target's transfer position. The initial copy is sent in key order, followed by the rows listed in the outbox. The reply contains the next position, which is all that a new source leader needs. |
//! | `Throttle` | source | Limits writes to these slots if they outrun the copy, or if the target is not catching up with the outbox. |
//! | `Freeze` | source | Requests for these slots wait and cleanup skips them, so the outbox is final. |
//! | last `Import` | target | Takes ownership, and raises its version counter to the source's. |
//! | `Finish` | source | Gives up the slots, after the target has reported that it owns them. |
//! | `Abort` | target | Promises never to take the slots in this migration, unless it already has. |
//! | `Cancel` | source | Serves the slots again, after the target has reported that it aborted. |
//! | `Purge` | either | Deletes some obsolete outbox entries, and some rows of slots that the group does not own. A slot cannot migrate back until all its rows are gone. |
//! | `Adopt` | either | After a forced promotion, takes the slot assignment and the policies from the masters. |
//!
//! A frozen database keeps its policy. The last `Import` carries the source's policies, and the newer one wins.
//!
//! # The outbox holds names, not contents
//!
//! A row is read when it is sent, so it is at least as new as the change that added it to the outbox. Any later
//! change gets a higher number and causes the row to be sent again. The copy therefore needs no long-lived
//! snapshot: rows that change after `Begin` are sent after the copy. A chunk from a deposed leader is ignored
//! unless it starts at the current transfer position, in which case its rows are at least as new as the outbox
//! entries that it covers.
//!
//! # The target's log determines the outcome
//!
//! The outcome depends on which step the target applies first: the last `Import`, or `Abort`. The source stays
//! frozen until it has learned the outcome, and never decides based on a timeout. After five seconds, or if
//! anything is inconsistent, it requests an `Abort`, and the masters start another migration. The masters learn of
//! a change of ownership from the heartbeats of either group. Until then, the source redirects requests to the new
//! owner.
//!
//! # Database 0
//!
//! The source cancels a migration that would split database 0 while it must stay whole, and ignores its
//! `Freeze`. If all of the database moves, the last `Import` carries its mark.
//!
//! # Corrupt values
//!
//! A value that fails its checksum is never sent. The migration waits until it has been repaired from another
//! replica, or aborts if the slots are already frozen.
//!
//! # Forced promotion
//!
//! A group that restarts from an old replica, or with no data, may have lost the last steps of a migration. It does
//! not serve any slots until it has adopted the masters' assignment; see `Migrations::awaits_slots`.

mod migrator;
mod outbox;
mod rows;
mod steps;
#[cfg(test)]
mod tests;
mod transfer;

pub use migrator::{FREEZE_TIMEOUT_MS, Inputs, Migrator, MigratorAction};
pub use outbox::record_changes;
pub use steps::{Adopt, Import, SKIPPED_VERSIONS, Step, execute};
pub use transfer::{CHUNK_BYTES, MigratedRow, TransferChunk, read_chunk};
