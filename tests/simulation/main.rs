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
//! `system` holds the event queue. An event is a closure that receives the `world`, which is the `cluster` and its
//! `clients`. `faults` disturbs them, `checks` verifies the guarantees, and `scenarios` adds single features. `runner`
//! runs the seeds.

mod checks;
mod clients;
mod cluster;
mod faults;
mod runner;
mod scenarios;
mod system;
mod world;
