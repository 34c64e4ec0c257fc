//! The simulated clients, and the commands that they send.
//!
//! `client` sends the transactions of `workload` and `collection_workload` through the production dispatcher.
//! `watcher` follows the changes that they make.

pub mod client;
pub mod collection_workload;
pub mod keys;
pub mod scripts;
pub mod upload;
pub mod watcher;
pub mod workload;
