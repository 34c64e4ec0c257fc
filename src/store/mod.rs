//! The storage engine: a node's Raft log, its values, and a LevelDB index over them.
//!
//! # Design
//!
//! The Raft log is both the write-ahead log and the value log. Keys and values are separated as in WiscKey
//! (Lu et al., "WiscKey: Separating Keys from Values in SSD-conscious Storage", FAST 2016): a large value
//! stays where the log wrote it, and LevelDB stores only a pointer to it. A write therefore costs one fsync,
//! and LevelDB compactions do not rewrite large values. In exchange, the space of overwritten values has to
//! be reclaimed separately ([`gc`]).
//!
//! This module does not interpret commands or decide when entries are committed; [`crate::replica`] does. No
//! other module depends on LevelDB.
//!
//! # Terms
//!
//! - **Segment**: one file of the Raft log ([`log`]).
//! - **Frame**: the checksummed unit that one log write appends to a segment.
//! - **State**, or **index**: the ordered key-value map that results from applying the log ([`state`]).
//! - **Row**: one entry of the state. As a variable name, `row` is the entry's encoded key ([`keys`]), as
//!   opposed to `key`, the client's key.
//! - **Record**: the contents of a client key's row: metadata, and the value or a pointer to it ([`record`]).
//! - **Value log**: the files that pointers refer to, namely segments and value files ([`value_log`]).
//! - **Generation**: one LevelDB instance that holds a complete state. Exactly one is *live*
//!   ([`generation`]).
//! - **Table**: one of LevelDB's immutable sorted files. To *flush* is to make the state durable in tables.
//! - **Latch**: to remember a storage error and fail every later write.
//!
//! # Data directory
//!
//! | Path | Contents |
//! |---|---|
//! | `identity.json` | The node's identity and start counter ([`identity`]) |
//! | `DAMAGED` | Exists only if the rows were found to differ from those of the group |
//! | `log/` | Segments, value files, and the recorded end of the log |
//! | `state/NNNNNN/` | One LevelDB per generation |
//!
//! [`data_dir`] locks and opens the directory. [`inspect`] reads a closed one without modifying it.
//!
//! # Data flow
//!
//! - **Write**: the replica appends entries to the [`log::RaftLog`] in one synced write. Once they are
//!   committed, it applies them as one unsynced [`state::WriteBatch`] that contains the records, the counters, and
//!   the applied index and term.
//! - **Read**: lookups and scans run on the caller's thread, usually on a point-in-time [`state::View`] that
//!   merges the [`memtable`] with LevelDB. Large values take a second read, from the value log. Callers that must
//!   not wait for the disk [`prefetch`] their keys first.
//! - **Snapshot**: the leader reads a point-in-time [`state::View`]. The follower fills a
//!   [`state::GenerationBuilder`] next to its live generation, then switches to it with one log frame.
//!
//! # Invariants
//!
//! - The state and its applied index change in the same batch.
//! - The log is compacted only up to an index that is known to be in tables.
//! - After a write error, the affected log or state is never written again.
//! - A scan never mistakes an iterator error for the end of the data, and never returns a stale row that such
//!   an error has exposed.
//! - Once corruption is detected in a directory, it is detected again on the next start.
//!
//! # Crash recovery
//!
//! **The state** is written without fsync. LevelDB's own write-ahead logs cannot be used to recover it:
//! LevelDB switches to a new log without syncing the old one, so a power loss can keep newer writes and lose
//! older ones. Two rules apply, regardless of how the previous run ended:
//!
//! 1. LevelDB's write-ahead logs are deleted before it is opened. The remaining tables hold a prefix of the
//!    history, and the rest is replayed from the Raft log. A clean shutdown flushes first.
//! 2. The Raft log is compacted only after a flush. After every 32 MiB of entries, the replica notes its
//!    applied index and calls [`state::State::flush`]. The flush is complete once a synced write has
//!    succeeded and LevelDB has deleted the memtable's write-ahead log, which it does only after recording
//!    the new table in a synced manifest.
//!
//! **The log.** A frame is written only after the previous one is synced, so a crash can tear only the last
//! frame. Recovery reads up to the first invalid frame. If a valid frame follows it, or the state has applied
//! later entries, the log is corrupt. The same holds if the file `log/end`, which is updated ten times a second,
//! says that the frame was synced. Otherwise the frame is a torn write and is discarded.
//!
//! After a failed fsync, the page cache may return data that never reached the disk. Only the last frame can
//! be affected, so recovery rewrites it in place and syncs it before relying on it.
//!
//! **Snapshot installation.** The new generation is made durable first. A single synced frame then makes it
//! live and resets the log to the snapshot's index and membership, keeping the term and vote. A crash leaves
//! either the old state and log or the new ones. Startup deletes all generations but the live one.
//!
//! # Startup checks
//!
//! Before a node serves requests, it takes these steps in order:
//!
//! 1. Verify the checksum of `identity.json`, and that the directory belongs to this node.
//! 2. Durably increment the start counter (see below).
//! 3. Check that the log reaches both the state's applied index and its own commit index.
//! 4. Check that the log contains the last applied entry with the same term, and that all later entries are
//!    readable.
//!
//! If step 3 or 4 fails, the directory is corrupt: the node exits with code 5 and names the file if it is
//! known.
//!
//! The start counter detects stale copies of a data directory, which are unsafe because they may be missing
//! Raft votes. Before contacting a master, a worker increments the counter and picks a random run ID. It
//! reuses both on later starts until a master confirms the run. The master rejects a UUID that is active
//! elsewhere, a counter below the last one it saw, and an equal counter with a different run ID. Incrementing
//! on every start would let a rejected copy catch up by restarting repeatedly, and without the run ID an
//! interrupted start would look like a copy. A directory that has never registered has no votes to lose. Its
//! counter is incremented on every start, so that if the directory was copied, only one copy is accepted.
//!
//! # Testing
//!
//! The simulator runs the real log on an in-memory disk that loses unsynced writes, and replaces LevelDB with
//! an in-memory state (`doubles`). One test suite covers both implementations.

mod block_sums;
pub mod disk;
#[cfg(feature = "internals")]
pub mod doubles;
mod fs_util;
pub(crate) use fs_util::CORRUPTION_HINT;
pub use fs_util::{read_checksummed, verify_checksummed, volume_size, write_checksummed};
pub(crate) mod bloom;
pub mod data_dir;
pub mod gc;
pub mod generation;
pub mod identity;
pub mod inspect;
pub mod keys;
pub mod leveldb;
pub mod log;
pub mod memtable;
pub mod page_cache;
mod pins;
pub mod prefetch;
pub mod record;
pub mod repair;
mod runs;
pub mod scratch;
pub mod state;
#[cfg(test)]
mod tests;
pub mod value_log;
