//! Evaluates requests: batches on the leader, reads on a snapshot, and the state machine that applies the entries.

mod batch;
mod blocking;
mod execute;
mod machine;
mod pending;
mod read;
mod request;
mod request_ids;
mod response;
mod rows;
mod waiters;

pub use batch::{Batch, too_expensive_for_a_reader};
pub use machine::{Keyspace, Snapshot, initial_rows};
pub use read::{ReadBudget, ReadProgress, inspect, read, read_piece, read_until_cancelled};
pub use request::{Atomicity, Expected, Precondition, Request, SharedSources, Transaction, Wait};
pub use response::{Publications, Response, Stop};
pub(super) use rows::{decode_slots, linked_record};
