//! No client can exhaust a node or delay the others.

mod blocked_log_output;
mod cgroup_memory_limit;
mod client_isolation;
mod connection_limits;
mod database_sizes;
mod disk_space;
mod extreme_requests;
mod huge_collections;
mod memory_bounds;
mod resource_exhaustion;
mod stalled_clients;
