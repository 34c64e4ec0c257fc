//! What any layer records for the operator.

pub mod audit;
pub mod latency;
pub mod stderr;
