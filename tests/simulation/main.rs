//! Deterministic simulation of entire clusters.
//!
//! Masters and worker groups run the production replication code on virtual time, with a simulated network
//! and disks that lose unsynced writes. All randomness derives from one seed, so every failure can be
//! replayed.
//!
//! ```text
//! make qualify SUITES=simulate SEEDS=10000                    # many new seeds
//! make qualify SUITES=simulate SEED=1234                      # replay one seed
//! make qualify SUITES=injected-bugs BUG=ExpireImported   # one injected bug
//! ```
//!
//! - `system` holds the event queue. An event is a closure that receives the `world`.
//! - `node` hosts the production code; `worker`, `operator` and `migrator` stand in for the server around it.
//! - `client` sends the transactions of `workload` through the production dispatcher.
//! - `collection_workload`, `collection_model`, `collection_rows` and `scripts` cover the other data types,
//!   blocking commands and Lua.
//! - `databases` covers size limits, eviction and the moves of databases.
//! - `upgrade` mixes members of two builds, and raises the cluster version.
//! - `routes` checks that every worker reaches every database after those moves.
//! - `faults` injects failures according to the seed's entry in `profiles`. `rollback` restores old disks.
//! - `history`, `serializability`, `model` and `final_checks` verify the guarantees.
//! - `watcher` follows changes through `watch_feed`, and `change_history` checks the delivered events.
//! - `bootstrap` is a separate, smaller simulation of servers that create a cluster.
//! - `injected_bugs` tests the simulator itself: it must detect each deliberately introduced bug.

mod bootstrap;
mod bug_hooks;
mod change_history;
mod checker_comparison;
mod client;
mod collection_model;
mod collection_rows;
mod collection_workload;
mod databases;
mod faults;
mod final_checks;
mod history;
mod injected_bugs;
mod instrumented;
mod keys;
mod migrator;
mod model;
mod node;
mod operator;
mod outgoing_leader;
mod profiles;
mod rollback;
mod routes;
mod runner;
mod scripts;
mod serializability;
mod snapshot_transfer;
mod system;
mod ttl_renewal;
mod upgrade;
mod upload;
mod watch_feed;
mod watcher;
mod worker;
mod workload;
mod world;
