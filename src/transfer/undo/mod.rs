//! Reverts the writes of a *window*, which is a period, the deletions in it, a flush or an earlier undo,
//! while applications keep writing.
//!
//! The replay of the window yields a plan, with the states of each key *before* and *after* it. A *pass* over
//! the plan reads what the keys are *now*, decides, and writes on the condition that they still are. A
//! preview is a pass that does not write. An undo keeps no state. The log shows what an interrupted one has
//! written, so the next one skips it.

mod decision;
mod draft;
pub mod pass;
pub mod plan;
pub mod report;
mod spool;
