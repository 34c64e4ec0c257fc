//! The *cluster version* stands for a node-to-node protocol and a data format. As in etcd, a node reads every
//! version that it supports, and writes only the one that the cluster has.
//!
//! 1. Each node registers the newest version that it supports.
//! 2. Once all support the next one, each marks its data directory with it, which older binaries then refuse,
//!    and registers again.
//! 3. Once all directories are marked, the masters raise the cluster version.
//! 4. The leader of each group records the new version in the group's log. From that entry on, the state
//!    machine may write the new rows and entries.
//!
//! The masters take steps 2 and 3 only while every group is healthy. A drained node may still vote until then.
//!
//! "Changing a format" in CONTRIBUTING.md says how to add one. Lower numbers were never released.

/// The oldest version that this build supports. A data directory has it until it belongs to a cluster.
pub const OLDEST_VERSION: u32 = 21;
/// The newest version that this build supports.
pub const NEWEST_VERSION: u32 = 22;

/// The version from which voters tell each other their terms, to confirm reads.
pub const TERM_QUESTIONS: u32 = 22;
/// The version from which nodes notice published messages that are lost with their sender.
pub const MESSAGE_WITNESSES: u32 = 22;
/// The version from which the log tells a continuous backup of removals that have found nothing.
pub const WITHDRAWALS: u32 = 22;
/// The version from which `CLIENT LIST`, `CLIENT KILL` and `CLIENT UNBLOCK` reach the other nodes.
pub const CLIENT_ORDERS: u32 = 22;
/// The version from which a blocking command that finds nothing ends the request of its pipeline.
pub const POP_ATTEMPTS: u32 = 22;
/// The version from which the hold of a continuous backup says whether its bucket keeps versions.
pub const KEPT_VERSIONS: u32 = 22;
