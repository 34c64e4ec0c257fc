//! The cluster model: data placement, membership and the messages that describe them.
//!
//! Each key hashes to a *slot* ([`crate::api::slots`]), each slot is owned by a *group*, and each group is a Raft group
//! of workers that replicate the same data. The masters replicate this mapping as the [`topology`]. Nodes and
//! clients route requests with a [view](crate::api::ClusterView) derived from it.
//!
//! Workers report their state in heartbeats. [`overview`] combines these reports with the topology for
//! operators, [`planning`] uses them to schedule slot migrations, and [`membership`] tells a group's leader
//! which Raft configuration change to propose next. [`founding`] decides when servers create a cluster, and
//! [`leaders`] which groups should be led from another host. [`shards`] is what cluster clients see.
//!
//! # Invariants
//!
//! - A slot has at most one owner.
//! - A node index is never reused, and a UUID maps to exactly one index.
//! - A removed worker never rejoins.
//! - Membership changes keep the number of voters odd.
//!
//! This module performs no I/O. Replication and persistence are in `replica`; transport is in `rpc` and
//! `client`.

pub mod database_status;
pub mod founding;
pub mod leaders;
pub mod membership;
pub mod messages;
pub mod overview;
pub mod planning;
pub mod provisioning;
pub mod reports;
pub mod shards;
pub mod topology;
pub mod waiting;
