//! What goes wrong in a run: the failures of `nemesis`, as often as the seed's entry in `profiles` says.
//!
//! `injected_bugs` tests the simulator itself, which must detect each bug that is introduced on purpose.

pub mod bug_hooks;
pub mod injected_bugs;
pub mod nemesis;
pub mod outgoing_leader;
pub mod profiles;
pub mod rollback;
