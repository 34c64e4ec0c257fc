//! `PUBLISH` inside a transaction or script.
//!
//! Messages are not stored. They are collected next to the transaction's writes, rolled back with them, and
//! returned in its [`Response`](crate::kv::eval::Response), so the leader's router sends them only after the commit.

use crate::access::{Caller, DatabaseId, Role};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};

/// Maximum length of a channel name in bytes.
pub const MAX_CHANNEL_LEN: usize = 1024;

/// Maximum total length of the channel names that one transaction publishes to before it becomes a long one. Delivery
/// takes one round trip per 2 KiB of names.
pub const MAX_CHANNEL_BYTES: u64 = 128 << 10;
/// The minimum number of bytes charged for a channel name. This bounds the number of messages in a transaction.
pub const MIN_CHANNEL_COST: u64 = 16;

/// A pub/sub message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The name of the channel.
    pub channel: Blob,
    /// The contents.
    pub payload: Blob,
    /// Whether the channel is one of `SPUBLISH`. Those have names of their own, but are delivered in the same way.
    pub is_sharded: bool,
    /// The database that owns the channel. The tokens of a database have channels of their own, and all other clients
    /// share theirs, whichever database they have selected. See [`Message::among`].
    pub database: Option<DatabaseId>,
    /// For a keyspace notification, the group that has changed the key. Those messages never leave their node.
    #[serde(skip)]
    pub group: Option<u32>,
}

impl Message {
    /// Creates a message on a shared channel of `PUBLISH`.
    pub fn new(channel: Blob, payload: Blob) -> Message {
        Message { channel, payload, is_sharded: false, database: None, group: None }
    }

    /// Moves the message to the channels that `caller` uses.
    pub fn among(self, caller: &Caller) -> Message {
        Message { database: caller.database_id(), ..self }
    }

    /// The approximate memory usage in bytes.
    pub fn size(&self) -> usize {
        size_of::<Message>() + self.channel.len() + self.payload.len()
    }

    /// Returns the number of bytes that the message counts toward [`MAX_CHANNEL_BYTES`].
    pub fn channel_cost(&self) -> u64 {
        MIN_CHANNEL_COST.max(self.channel.len() as u64)
    }

    /// Checks that `caller` may publish the message.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Forbidden`] or [`ErrorCode::RequestTooLarge`].
    pub fn check(&self, caller: &Caller) -> Result<()> {
        caller.check_role(Role::Write)?;
        check_channel(&self.channel)
    }
}

/// Checks that `channel` is a valid name.
///
/// # Errors
///
/// [`ErrorCode::RequestTooLarge`].
pub fn check_channel(channel: &[u8]) -> Result<()> {
    if channel.len() > MAX_CHANNEL_LEN {
        let detail = format!("a channel name is limited to {MAX_CHANNEL_LEN} bytes");
        return Err(Error::new(ErrorCode::RequestTooLarge, detail));
    }
    Ok(())
}
