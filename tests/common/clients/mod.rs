//! Strict, minimal clients of each protocol.

pub mod http_client;
pub mod redis_client;
pub mod watcher;
