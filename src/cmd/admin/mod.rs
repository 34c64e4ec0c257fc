//! The subcommands that inspect and change a cluster.

pub mod activity;
mod authority;
pub mod database;
mod database_table;
pub mod maintenance;
mod member;
pub mod rebalance;
pub mod status;
pub mod token;
pub mod verify;
