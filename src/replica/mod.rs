//! One member of one Raft group.
//!
//! The way of a write: a handler gives a command to `submit` of its [`handle`], which puts it into a bounded inbox.
//! The replica thread ([`driver`]) drains the inbox, folds what waits into one entry and hands it to the
//! [`member`], which proposes it to the Raft [`core`], writes the log with one sync, applies what is committed to
//! its [`machine`], and returns the replies. The way of a read: `reader` of the same on the handler's own thread.
//!
//! Invariants: nothing is acknowledged before it is in the synced log and applied; the core and the machines do no
//! I/O of their own and know no clock and no thread; after any error of the disk the member stops.
//!
//! Left out: HTTP (`server`), what lies on disk (`store`).
//!
//! # Snapshots
//!
//! A new member, or one that was away for too long, lacks more of the log than its leader has. Raft asks for a snapshot;
//! the leader takes a view of its state as it is applied now and names it in Raft's message: a random id, index and term.
//! The rows travel apart:
//!
//! 1. The member pulls them (`GET /internal/snapshot/ID/PEER?after=ROW`) in chunks of 6 MiB, each with a checksum, in the
//!    order of rows; each value is checked against its own before it leaves. Whoever loses the connection goes on behind
//!    the last row it has. The leader reads one chunk ahead, and two wait here while one is written: the memory is bounded,
//!    whatever the size.
//! 2. They fill a new generation: values go to the log's segments, rows to a LevelDB that nobody reads yet. While it is made durable the leader hears every 3 seconds that its snapshot is needed.
//!    One that nobody pulls from for 15 seconds is given up, and Raft hears that it failed.
//! 3. Only then Raft gets the message that named the snapshot, as if the *current* leader had sent it: it holds committed
//!    entries only, so another leader in between costs nothing. Until then the message counted as a heartbeat.
//! 4. One frame of the log makes the new generation live (`store`).
//!
//! A snapshot is the whole state: records, counters, request ids. Rows that belong to one folder stay there.
//!
//! **Copying yields to serving.** Threads that read, pull, write or digest a copy have a lower priority (niceness 10). Tables
//! are written in pieces of 1 MiB, and after each the disk is left alone for an eighth of the time that it took for the piece: a
//! sync of a log on the same disk meets one piece at most. The next piece goes to the system's memory meanwhile. Without
//! waits writers beside a copy waited ten times as long.
//!
//! **A copy uses little CPU.** On few cores a copy and those who write share them, so
//! what a copy spends is time that writers wait. Rows stay in the chunk that brought them until they stand in a table;
//! LevelDB's checksums are made by the processor's own instruction.
//!
//! **The log counts as cut behind its first entry.** What a group was founded with (its slots; for masters the id of the
//! cluster) is in no entry. So a member that begins with nothing is never fed from the log alone: it gets a snapshot.
//!
//! **How long the log is kept.** After each flush a lone member cuts up to it. A leader keeps what a member
//! that was heard of in the last 15 seconds still lacks; everybody keeps what one more flush back would have cut, because
//! the next leader may have others to serve. Beyond a quarter of the disk's free bytes (between 512 MiB and 4 GiB, or the size of the
//! rows if that is more, up to 16 GiB), or four million entries, none of that counts: who is further behind gets a snapshot. It must be that
//! much, because who has made a copy of all rows needs what was written meanwhile: with less, a copy under load never ends. It must not be
//! more, because a start reads all of it. Where the disk is so full that commands are refused, a long log is flushed and cut at once.
//!
//! **Digests.** A new clone, once it has caught up, asks the leader to write an entry that orders a digest: it and the
//! leader take a BLAKE3 of all their rows as that entry left them, and the clone compares. For a value its checksum stands there: a copy compares
//! each value with that before it writes it. The entry is what makes the two
//! comparable while writes go on. A copy that differs ends with exit code 5 and never says that it is ready.
//!
//! # Changes of members
//!
//! What the topology wants and what Raft's configuration is are compared by the leader at every tick, and one
//! step is taken: a learner joins or leaves, or voters change. Voters change from odd to odd in one joint configuration,
//! which is left by an entry of its own; whoever leads and finds one leaves it, and a leader that is not among the new voters hands over
//! inside it. One that inherits the entry which removes it steps down when it applies it: raft-rs
//! leaves it in its role, where it would take the word of nobody for that of a majority. A configuration is synced to the log's store before it takes effect, and replay skips what
//! is synced already: a membership that only an unsynced state remembers could elect two leaders in one term.
//!
//! **Leaving.** A drained member is removed in the topology first, and from Raft's configuration after. In between its group counts on
//! it: the answer to its heartbeat lets it go once the newest configuration that live members tell of has no place for it, a majority
//! of those who vote there (of both halves, if it is joint) say that they have applied one without it, and none of them that is alive
//! names it still. Until then its address stays in the routes (`former`), who stands by forwards to it if it leads, and if it is
//! restarted its registration is answered with `no_majority` instead of a refusal: it then serves as one that finds no master does. Raft keeps that safe: a configuration
//! without a member is in force only after its own majority has it. That is not enough for the others to go on: a voter that holds
//! the entry and has not heard that it is committed goes by the joint configuration, and cannot be elected without the vote of who
//! leaves. (The simulation found that: worker 3 led, left the joint configuration, said so, and was let go before worker 2, the only voter
//! now, had heard of it; nobody could lead for ever.) Once a majority has applied it, whoever has not is told by raft-rs with a vote, also after a
//! restart: a member takes the entry that made its membership for committed.
//!
//! **Handing over.** A member that is about to stop or close transfers the lead to a voter that has caught up; a lone voter
//! makes a live learner the voter first. Meanwhile it proposes nothing (`moved`, nothing written: the handlers ask the next
//! leader). It stops when another one leads and its own entries are decided, or after a few
//! seconds all the same.

pub mod backup;
pub mod blob;
pub mod bootstrap;
mod change;
mod changes;
mod churn;
mod clock;
pub mod command;
mod compaction;
pub mod core;
pub mod digest;
pub mod driver;
pub mod envelope;
pub mod fetch;
pub mod handle;
pub mod inbox;
pub mod keyspace;
pub mod lease;
pub mod machine;
pub mod member;
pub mod migrations;
pub mod migrator;
pub mod operation;
pub mod outputs;
pub mod reader;
pub mod sessions;
pub mod shared;
pub mod snapshot;
mod space;
pub mod storage;
pub mod tenant;
pub mod topology;
pub mod transport;
mod verifying;
pub mod waiting_reads;
mod watchdog;

pub use bootstrap::{
    bootstrap_master, bootstrap_worker, holds_stores, join_master, promote_worker, read_topology,
    recover_master, save_topology,
};

pub use crate::store::clock::wall_clock_ms;
pub use crate::store::data_dir::DataDir;
pub use crate::store::identity::{Identity, Role};
pub use crate::store::inspect;
pub use crate::store::keys::{DATABASE_COUNT, database_prefix};
pub use crate::store::record::{CHUNK_SIZE, ChunkLayout, Meta, Record, checksum};

/// Compares what a test saw with `tests/golden/NAME.txt`; `UPDATE_GOLDEN=1 cargo test --lib golden` writes the files anew.
#[cfg(test)]
fn golden(name: &str, text: &str) {
    let path = format!("{}/tests/golden/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    if std::env::var("UPDATE_GOLDEN").is_ok_and(|value| value == "1") {
        std::fs::write(&path, text).unwrap();
    }
    assert!(std::fs::read_to_string(&path).unwrap() == text, "{path} would be:\n{text}");
}
