//! Loads that run during a test, and the checks of their results.

pub mod collections;
pub mod history;
pub mod library_load;
pub mod linearizability;
pub mod moves;
pub mod probes;
pub mod random_commands;
pub mod watch_workload;
pub mod workload;
pub mod writers;
