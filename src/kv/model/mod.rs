//! Plain data: keys, replies, errors, counters, and the format of log entries.

mod archive;
mod command_error;
mod control;
mod cost;
mod counters;
mod database;
pub(super) mod delta;
pub mod entry;
mod failure;
pub mod glob;
mod key;
pub mod libraries;
mod limits;
mod lock;
mod message;
pub mod migrations;
mod notification;
pub mod number;
mod reply;
mod selection;
mod summary;
mod whole_use;

pub use archive::ArchiveHold;
pub use command_error::{CommandError, CommandErrorKind};
pub use control::ControlState;
pub use cost::{Cost, Work};
pub use counters::{
    Counters, DatabaseCounts, KeyCount, KeyCounts, MAX_CLOCK_STEP_MS, first_slot, owns_part_of,
};
pub use database::{DatabaseState, Floor, GroupSettings};
pub use failure::{Failure, cross_slot, malformed, migrating, not_owner};
pub use key::{Key, Keys, MAX_KEY_LEN, STAGING_INFIX, is_staging_key};
pub use limits::{MAX_VALUE_SIZE, RequestLimits, TransactionLimits, check_value_size};
pub use lock::{Lock, LockClaim};
pub use message::{MAX_CHANNEL_BYTES, MAX_CHANNEL_LEN, MIN_CHANNEL_COST, Message, check_channel};
pub use notification::{NOTIFICATION_CHANNELS, Notification, NotifyFlags};
pub use reply::{ChunkedValue, Outcome, Pin, PinGuard, PinLease, Reply, Value, ValueData};
pub use selection::{Order, Selection, StreamedReply};
pub use summary::{GroupCounts, GroupUploads, GroupUsage, Head, ListEntry, Page};
pub use whole_use::{UseKind, WholeUse};
