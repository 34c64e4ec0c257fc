//! The commands that move data into and out of a cluster.

pub mod backup;
mod destination;
pub mod history;
pub mod import;
mod periods;
pub mod restore;
mod restore_job;
mod source;
pub mod undo;
