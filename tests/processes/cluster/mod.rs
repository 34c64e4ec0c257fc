//! Forming, inspecting and changing a cluster.

mod address_changes;
mod clone_under_load;
mod copied_cluster_isolation;
mod diagnosis;
mod fleet;
mod health_checks;
mod interrupted_clone;
mod late_routing_table;
mod node_replacement;
mod one_clone;
mod opening;
mod peer_protocol;
mod port_mapping;
mod rolling_upgrade;
mod servers;
mod stale_data_dir;
mod status;
mod wrong_data_dir;
