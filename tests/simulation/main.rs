//! Whole clusters on virtual time: masters and groups of workers between which slots move, the very code of production,
//! with a simulated network, disks that lose what was not synced, and clients that write down what they see. Some values
//! come in parts. Everything random comes from the seed that is printed.
//!
//!     cargo test --test simulation                    new seeds, a few
//!     SEEDS=10000 cargo test --release --test simulation every_promise
//!     SEED=1234 cargo test --release --test simulation every_promise
//!     BUG=ExpireImported cargo test --test simulation every_planted_bug
//!
//! What happens is a closure on the queue of `system`, which gets the `world`. A `node` hosts the code of production; `operator` and
//! `migrator` do what the servers do around it. `trouble` is what goes wrong, `history` and `judge` are what must hold, and `planted`
//! shows that the simulator can see: each bug that is put in on purpose is found.

mod checker;
mod client;
#[path = "../common/doubles/mod.rs"]
#[allow(dead_code)]
mod doubles;
mod forgery;
mod history;
mod judge;
mod keys;
#[path = "../common/linearizability.rs"]
mod linear;
mod lister;
mod migrator;
mod node;
mod operator;
mod outgoing;
mod planted;
mod pull;
mod renewal;
mod run;
mod system;
mod themes;
mod trouble;
mod upload;
mod worker;
mod world;
