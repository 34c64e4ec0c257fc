//! The tests with real processes: the built binary on free ports in temporary folders, killed with -9, stopped, cut
//! off and restarted. Each file is named after what a user fears; together they are one program, which is linked once
//! and keeps its threads busy to the end. `cargo test --test processes members_killed` runs one file.

// A test stops at the first surprise, in its helpers too.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;

mod access_control;
mod address_changes;
mod authentication;
mod authorization;
mod backup_restore;
mod blocked_log_output;
mod ca_reload;
mod certificate_validation;
mod cgroup_memory_limit;
mod clear_command;
mod cli_interrupt;
mod client_isolation;
mod clone_under_load;
mod close_and_open;
mod cluster_scaling;
mod cluster_status;
mod command_line;
mod connection_limits;
mod copied_cluster_isolation;
mod crash_durability;
mod cross_site_requests;
mod data_corruption;
mod exactly_once;
mod expiry_during_migration;
mod extreme_requests;
mod file_transfer;
mod forced_promotion;
mod full_disk;
mod full_disk_replica;
mod graceful_shutdown;
mod group_commit;
mod health_checks;
mod http_api;
mod http_limits;
mod interrupted_clone;
mod late_routing_table;
mod list_after_deletes;
mod malformed_requests;
mod malicious_archives;
mod master_outage;
mod master_recovery;
mod memory_bounds;
mod migration_failover;
mod migration_under_load;
mod network_partition;
mod node_replacement;
mod port_mapping;
mod put_file_secrets;
mod quick_start;
mod quorum_loss;
mod redis_keyspace;
mod redis_limits;
mod redis_linearizability;
mod redis_malformed_requests;
mod redis_transactions;
mod replica_failures;
mod resource_exhaustion;
mod restart_cost;
mod rolling_restart;
mod rolling_upgrade;
mod space_reclamation;
mod stale_data_dir;
mod tenant_isolation;
mod tls_connections;
mod unresponsive_owner;
mod upload_atomicity;
mod verify_and_repair;
mod wall_clock_jumps;
mod wrong_data_dir;
