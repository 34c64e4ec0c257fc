//! Moving slots between groups.

mod delayed;
mod expiry;
mod failover;
mod scaling;
mod under_load;
mod whole;
