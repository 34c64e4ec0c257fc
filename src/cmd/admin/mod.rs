//! The subcommands that inspect and change a cluster.

pub mod activity;
mod authority;
pub mod database;
pub mod database_table;
pub mod init;
pub mod maintenance;
mod member;
pub mod rebalance;
pub mod settings;
pub mod status;
pub mod token;
pub mod verify;
