//! Crashes, partitions, slow nodes and the loss of a quorum.

mod exactly_once;
mod forced_promotion;
mod graceful_shutdown;
mod leader_failures;
mod master_outage;
mod master_recovery;
mod network_partition;
mod one_address;
mod quorum_loss;
mod replica_failures;
mod rolling_restart;
mod shared_connection;
mod slow_nodes;
mod unknown_outcome;
mod unresponsive_owner;
mod wall_clock_jumps;
