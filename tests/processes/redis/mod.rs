//! The Redis protocol.

mod block_strings;
mod blocking;
mod caching;
mod cluster_port;
mod computed_values;
mod differential;
mod field_expiry;
mod functions;
mod keyspace;
mod limits;
mod linearizability;
mod long_transactions;
mod malformed_requests;
mod pubsub;
mod scripts;
mod spread_database;
mod tools;
mod topology;
mod transactions;
