//! The subcommands that read and write keys.

pub mod delete_prefix;
pub mod get;
pub mod list;
pub mod put;
pub mod stat;
pub mod uploads;
pub mod usage;
pub mod watch;
