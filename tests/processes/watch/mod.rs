//! The change feed.

mod clients;
mod failover;
mod http;
mod liveness;
mod resets;
mod resources;
