//! One member of a Raft group, generic over its [`StateMachine`].
//!
//! A write is passed to [`Replica::submit`] and waits in a fair queue. The leader evaluates a batch of requests on
//! the state at the end of its log, proposes their effects as one entry, and releases the responses when that entry is
//! applied. A read runs on the caller's thread against the published
//! [`Snapshot`].
//!
//! The modules in [`raft`] use no threads, clocks or sockets, so the simulator runs them unchanged. Nothing
//! is acknowledged before a majority has synced it and the leader has applied it. Any disk error stops the
//! member.
//!
//! # Snapshot transfer
//!
//! A member that needs entries which the leader has truncated receives a Raft snapshot. The leader takes a
//! view of its state, and sends only the view's name (a random id, the index, the term and the size) in Raft's message:
//!
//! 1. Unless its disk has no room for them, the member fetches the rows in order, in checksummed chunks of up
//!    to 6 MiB or one second. It resumes after the last row if the connection breaks. Each value is verified
//!    before it is sent. Only a few chunks are in memory at a time.
//! 2. The member writes the rows to a new *generation* (a separate LevelDB instance). Meanwhile, each of its envelopes
//!    names the snapshot. So the source keeps the view even if it is no longer the leader, and a new leader
//!    waits for the transfer. Three seconds after the last such envelope, the leader tries the log again, and
//!    then another snapshot.
//! 3. Until the generation is durable, the leader's snapshot message is treated only as a heartbeat. It is then
//!    passed to Raft, as if the *current* leader had sent it. A snapshot holds only committed entries, so a leader
//!    change does not invalidate it.
//! 4. One log frame makes the new generation live.
//!
//! Transfers and digests run at a low thread priority, so that they have little effect on client latency.
//!
//! The initial rows of a group are not in any entry. The log is therefore treated as compacted up to and
//! including its first entry, and an empty member always starts with a snapshot.
//!
//! # Log retention
//!
//! In a single-member group, the log is truncated at every flush. Otherwise each member also retains the entries
//! from the previous flush interval. That is all that a restart reads. Beyond it, every member keeps the
//! entries that another one [claims](raft::claims) because it is absent, slow or receiving a snapshot, for as
//! long as the disk has room for them.
//!
//! Every member also retains recent entries for watchers, within its [`HistoryLimits`]. That allowance shrinks
//! to nothing as the disk fills up, well before writes are rejected.
//!
//! # Digests
//!
//! After a new clone has caught up, it requests that the leader append an entry with a [`DigestInstruction`].
//! Both members hash their rows as of that entry, which makes the results comparable while writes continue. A
//! clone whose digest differs exits instead of becoming ready. `catstore verify` compares all members this way.
//!
//! # Membership changes
//!
//! At every tick the leader compares the desired membership with the Raft configuration, and takes one step:
//! it adds or removes a learner, or moves from one odd number of voters to another through a joint
//! configuration. A separate entry leaves the joint configuration. A leader that is not among the new voters
//! transfers leadership before that entry is proposed, or steps down if it inherited the entry from a previous
//! leader. A configuration is synced to the log store before it takes effect, because losing it in a crash
//! could allow two leaders to be elected in one term. Configuration changes that have already been synced are
//! skipped on replay.
//!
//! A drained member is removed from the topology first and from the configuration later. It must keep running
//! until a majority of the remaining voters (of both halves, if the configuration is joint) has *applied* a
//! configuration without it, and no live voter still lists it. It is not enough for the entry to be committed: a
//! voter that has the entry but does not know that it is committed still uses the joint configuration, and cannot
//! be elected without the departing member's vote.
//!
//! # Leadership transfer
//!
//! A leader that is shutting down transfers leadership to a voter that has caught up. A sole voter first
//! promotes a live learner. Meanwhile it rejects requests with `NotLeader`. It stops once there is a new
//! leader and it knows whether its own last entry was committed, or after a timeout.

pub mod machine;
pub mod raft;
mod runtime;
#[cfg(test)]
mod test_machine;

pub use machine::{
    Account, Applied, BatchContext, Callers, DigestInstruction, Effort, Evaluator, Payload, Proposal,
    RequestClass, Snapshot, StateMachine, Ticket, begin_payload, parse_payload,
};
pub use raft::accounts::TimeShare;
pub use raft::clock::GroupTime;
pub use raft::core::MAX_ELECTION_MS;
pub use raft::history::HistoryLimits;
pub use raft::mandate::{Mandate, TermAnswer};
pub use raft::member::BUSY_GRACE_MS;
pub use raft::outputs::Probation;
pub use raft::space::DiskAdmission;
pub use runtime::digest::{self, Digest};
pub use runtime::handle::{Leader, Replica, ReplicaOptions, Submission};
pub use runtime::shared::{HeldSnapshot, ReplicaStats};
pub use runtime::transport::PeerTransport;
