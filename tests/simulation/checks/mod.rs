//! The checks of the guarantees.
//!
//! `history` records what clients saw, and `serializability` searches for an order of it that `model` allows.
//! `change_history` checks the events of watchers, and `final_checks` the state at the end of a run.

pub mod change_history;
pub mod checker_comparison;
pub mod collection_model;
pub mod collection_rows;
pub mod final_checks;
pub mod history;
pub mod model;
pub mod serializability;
