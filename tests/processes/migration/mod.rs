//! Moving slots between groups.

mod chains;
mod delayed;
mod expiry;
mod failover;
mod placement;
mod scaling;
mod under_load;
mod whole;
