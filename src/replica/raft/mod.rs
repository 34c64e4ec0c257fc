//! The deterministic core of a member. It uses no threads, clocks or sockets, so the simulator runs it unchanged.

pub mod accounts;
pub mod change;
pub mod churn;
pub mod claims;
pub mod clock;
pub mod core;
pub mod envelope;
pub mod handover;
pub mod history;
pub mod lease;
mod lineage;
pub mod mandate;
pub mod member;
pub mod outputs;
pub mod queue;
pub mod read_index;
mod second_copy;
pub mod snapshot;
pub mod space;
pub mod storage;
pub mod task;
