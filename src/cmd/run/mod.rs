//! The subcommands that run nodes, or put load on them.

pub mod bench;
pub mod demo;
pub mod nodes;
