//! Plain data: keys, replies, errors, counters, and the format of log entries.

mod counters;
pub mod entry;
mod failure;
pub mod glob;
mod key;
mod limits;
mod message;
pub mod migrations;
pub mod number;
mod reply;
mod summary;

pub use counters::{Bucket, Counters, DatabaseCounts, KeyCount, KeyCounts, MAX_CLOCK_STEP_MS, add_owned};
pub use failure::{Failure, migrating, not_owner};
pub use key::{Key, Keys, MAX_KEY_LEN};
pub use limits::{
    MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS, MAX_VALUE_SIZE, check_value_size, too_many_bytes,
    too_many_keys,
};
pub use message::{
    MAX_CHANNEL_BYTES, MAX_CHANNEL_LEN, MAX_PAYLOAD_LEN, MIN_CHANNEL_COST, Message, check_channel,
};
pub use reply::{ChunkLease, ChunkPin, ChunkedValue, CommandError, Outcome, Reply, Value, ValueData};
pub use summary::{GroupCounts, Head, ListEntry, Page};
