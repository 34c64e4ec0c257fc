//! Integration tests that run the `catstore` binary as real processes, and kill, pause, partition and restart
//! them.
//!
//! The modules form one test binary, so that it is linked only once and all tests share one thread pool. To
//! run a single module: `cargo test --test processes replica_failures`.

// Helper functions may panic too.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;

mod access_control;
mod address_changes;
mod authentication;
mod authorization;
mod backup_restore;
mod block_strings;
mod blocked_log_output;
mod ca_reload;
mod certificate_validation;
mod cgroup_memory_limit;
mod clear_command;
mod cli_interrupt;
mod cli_operations;
mod client_isolation;
mod clone_under_load;
mod close_and_open;
mod cluster_scaling;
mod cluster_status;
mod cold_reads;
mod command_line;
mod computed_values;
mod connection_limits;
mod copied_cluster_isolation;
mod crash_durability;
mod cross_site_requests;
mod data_corruption;
mod delayed_migration;
mod delete_prefix;
mod exactly_once;
mod expiry_during_migration;
mod extreme_requests;
mod file_transfer;
mod forced_promotion;
mod format_compatibility;
mod full_disk;
mod full_disk_replica;
mod graceful_shutdown;
mod group_commit;
mod health_checks;
mod http_api;
mod http_collections;
mod http_limits;
mod http_protocol;
mod huge_collections;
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
mod peer_protocol;
mod port_mapping;
mod put_file_secrets;
mod quick_start;
mod quorum_loss;
mod readme;
mod redis_blocking;
mod redis_differential;
mod redis_import;
mod redis_keyspace;
mod redis_limits;
mod redis_linearizability;
mod redis_malformed_requests;
mod redis_pubsub;
mod redis_scripts;
mod redis_transactions;
mod replica_failures;
mod resource_exhaustion;
mod restart_cost;
mod rolling_restart;
mod rolling_upgrade;
mod shared_values;
mod space_reclamation;
mod stale_data_dir;
mod tenant_isolation;
mod tls_connections;
mod unresponsive_owner;
mod upload_atomicity;
mod verify_and_repair;
mod wall_clock_jumps;
mod watch_clients;
mod watch_failover;
mod watch_http;
mod watch_liveness;
mod watch_resets;
mod watch_resources;
mod wrong_data_dir;

/// `catstore demo` uses ports starting at 3000 if they are free, so only one test may run it at a time.
static DEMO_PORTS: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
