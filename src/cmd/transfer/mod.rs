//! The commands that move data into and out of a cluster.

pub mod backup;
pub mod import;
pub mod restore;
