//! Features that bring their own operations and their own checks.
//!
//! `bootstrap` is a separate, smaller simulation of servers that create a cluster. The others are part of every run.

pub mod bootstrap;
pub mod databases;
pub mod routes;
pub mod subscribers;
pub mod ttl_renewal;
pub mod upgrade;
