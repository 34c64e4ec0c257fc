//! Replies to commands, and the response to a request.

use super::command_error::CommandError;
use super::migrations::TargetState;
use super::selection::StreamedReply;
use super::summary::{GroupCounts, GroupUploads, GroupUsage, Page};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::store::record::{ChunkLayout, Meta};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::any::Any;
use std::borrow::Cow;
use std::sync::Arc;

/// The reply to one command. It has the same shape as the Redis reply to that command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// `OK`.
    Ok,
    /// A short status message other than `OK`.
    Status(Cow<'static, str>),
    /// A missing value.
    Nil,
    /// A missing array.
    NilArray,
    Integer(i64),
    /// A floating-point number.
    Double(f64),
    /// A byte string.
    Bytes(Blob),
    /// An ordered list.
    Array(Vec<Reply>),
    /// An unordered list without duplicates.
    Set(Vec<Reply>),
    /// Key-value pairs.
    Map(Vec<(Reply, Reply)>),
    /// An ordered list of pairs: a flat array in RESP2, and an array of two-element arrays in RESP3.
    Pairs(Vec<(Reply, Reply)>),
    /// Key-value pairs: an array of two-element arrays in RESP2, and a map in RESP3.
    PairMap(Vec<(Reply, Reply)>),
    /// The command failed and changed nothing. The other commands of the transaction still execute.
    Error(CommandError),
    /// A stored value with its metadata. Sent to Redis clients as a bulk string.
    Value(Box<Value>),
    /// A value was stored. Sent to Redis clients as `OK`.
    Stored {
        /// The key's new version.
        version: u64,
        /// Whether the key did not exist before.
        created: bool,
    },
    /// The command's condition did not hold, so nothing was changed. Sent to Redis clients as nil.
    ConditionFailed {
        /// The key's version, if it exists.
        current: Option<u64>,
    },
    /// A page of one group's keys.
    Page(Box<Page>),
    /// One group's key counts.
    Counts(Box<GroupCounts>),
    /// The state of a migration on the target group.
    Migration(TargetState),
    /// A boolean from a script. Encoded as `1` or `0` in RESP2.
    Boolean(bool),
    /// The digits of a big number from a script. Encoded as a bulk string in RESP2.
    BigNumber(String),
    /// The end of one group's log.
    Head(Box<super::summary::Head>),
    /// An aggregate that is read as it is sent.
    Streamed(Box<StreamedReply>),
    /// One group's keys and bytes by prefix.
    Usage(Box<GroupUsage>),
    /// One group's unfinished uploads.
    Uploads(Box<GroupUploads>),
}

impl Reply {
    /// Returns `1` or `0`.
    pub fn from_bool(value: bool) -> Reply {
        Reply::Integer(value.into())
    }

    /// Returns the approximate memory usage in bytes. Chunked values are not in memory and do not count.
    pub fn size(&self) -> usize {
        size_of::<Reply>()
            + match self {
                Reply::Bytes(bytes) => bytes.len(),
                Reply::BigNumber(digits) => digits.len(),
                Reply::Status(text) => text.len(),
                Reply::Error(error) => error.size(),
                Reply::Array(elements) | Reply::Set(elements) => elements.iter().map(Reply::size).sum(),
                Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::PairMap(pairs) => {
                    pairs.iter().map(|(key, value)| key.size() + value.size()).sum()
                }
                Reply::Value(value) => {
                    let inline = match &value.data {
                        ValueData::Inline(bytes) => bytes.len(),
                        ValueData::Streamed(streamed) => streamed.head.size(),
                        ValueData::Chunked(_) | ValueData::Omitted => 0,
                    };
                    size_of::<Value>() + value.meta.content_type.len() + inline
                }
                Reply::Page(page) => page.entries.iter().map(super::summary::ListEntry::weight).sum(),
                Reply::Streamed(streamed) => size_of::<StreamedReply>() + streamed.head.size(),
                Reply::Usage(usage) => usage.size(),
                Reply::Uploads(uploads) => uploads.size(),
                _ => 0,
            }
    }

    /// Calls `visit` for this reply, or for each of its elements if it is an aggregate.
    fn for_each_element(&mut self, visit: &mut impl FnMut(&mut Reply)) {
        match self {
            Reply::Array(elements) | Reply::Set(elements) => {
                elements.iter_mut().for_each(|element| element.for_each_element(visit));
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::PairMap(pairs) => {
                for (first, second) in pairs {
                    first.for_each_element(visit);
                    second.for_each_element(visit);
                }
            }
            _ => visit(self),
        }
    }

    /// Copies the short strings, which may keep a much larger page or header in memory.
    pub fn unshare(&mut self) {
        const MAX_COPIED_BYTES: usize = 1024;
        self.for_each_element(&mut |reply| {
            if let Reply::Bytes(bytes) = reply
                && bytes.len() <= MAX_COPIED_BYTES
            {
                *bytes = bytes.to_vec().into();
            }
        });
    }

    /// Returns the error for a reply whose shape does not match its command. The command may have been executed.
    pub fn unexpected(&self) -> Error {
        log::error!("unexpected reply from the replica: {:?}", std::mem::discriminant(self));
        Error::new(ErrorCode::UnknownOutcome, "the replica's reply does not match the request")
            .hint("check that the Catstore-Request-Id was not used for another request")
    }
}

/// A stored value with its metadata.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Value {
    /// The metadata. Its expiry time is measured on the group clock, so clients should use `ttl_ms` instead.
    pub meta: Meta,
    /// Milliseconds until the key expires. `None` if the key has no expiry. Also `None` for stale reads, because
    /// only the leader knows the group's current time.
    pub ttl_ms: Option<u64>,
    /// The contents.
    pub data: ValueData,
}

/// The contents of a [`Value`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ValueData {
    /// The value itself. It can exceed [`crate::store::record::CHUNK_SIZE`] bytes only if it is a string
    /// stored as blocks.
    Inline(Blob),
    /// A reference to chunks that have yet to be read.
    Chunked(ChunkedValue),
    /// The command requested only the metadata.
    Omitted,
    /// The bytes of a long string that is stored as blocks.
    Streamed(Box<StreamedReply>),
}

/// The result of a transaction that was not aborted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// One reply per command.
    Executed(SmallVec<Reply, 1>),
    /// No command was executed.
    PreconditionFailed {
        /// The position of the first precondition that did not hold.
        index: usize,
        /// The current version of the precondition's key, if the key exists.
        current: Option<u64>,
    },
}

impl Outcome {
    /// Returns the approximate memory usage in bytes.
    pub fn size(&self) -> usize {
        match self {
            Outcome::Executed(replies) => replies.iter().map(Reply::size).sum(),
            Outcome::PreconditionFailed { .. } => size_of::<Outcome>(),
        }
    }

    /// Returns the reply of a transaction with one command. A failed precondition becomes
    /// [`Reply::ConditionFailed`].
    pub fn into_reply(self) -> Reply {
        match self {
            Outcome::Executed(mut replies) => {
                replies.first_mut().map_or(Reply::Nil, |reply| std::mem::replace(reply, Reply::Nil))
            }
            Outcome::PreconditionFailed { current, .. } => Reply::ConditionFailed { current },
        }
    }

    /// Calls `visit` for the contents of each [`Reply::Value`].
    pub fn for_each_value(&mut self, visit: &mut impl FnMut(&mut ValueData)) {
        let Outcome::Executed(replies) = self else { return };
        for reply in replies {
            reply.for_each_element(&mut |reply| {
                if let Reply::Value(value) = reply {
                    visit(&mut value.data);
                }
            });
        }
    }

    /// Returns the size of the chunked values, which [`Outcome::size`] leaves out.
    pub fn chunked_bytes(&mut self) -> u64 {
        let mut bytes = 0;
        self.for_each_value(&mut |data| {
            if let ValueData::Chunked(value) = data {
                bytes += value.size;
            }
        });
        bytes
    }

    /// Calls `visit` for each part of the replies that has yet to be read, and tells it whether that part needs the
    /// snapshot.
    pub fn for_each_pin(&mut self, visit: &mut impl FnMut(&mut Pin, bool)) {
        let Outcome::Executed(replies) = self else { return };
        for reply in replies {
            reply.for_each_element(&mut |reply| match reply {
                Reply::Streamed(streamed) => visit(&mut streamed.pin, true),
                Reply::Value(value) => match &mut value.data {
                    ValueData::Chunked(chunked) => visit(&mut chunked.pin, false),
                    ValueData::Streamed(streamed) => visit(&mut streamed.pin, true),
                    ValueData::Inline(_) | ValueData::Omitted => {}
                },
                _ => {}
            });
        }
    }
}

/// Keeps rows readable until the last clone is dropped.
pub type PinGuard = Arc<dyn Any + Send + Sync>;

/// Protects the rows that a reply refers to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Pin {
    #[serde(skip)]
    pub guard: Option<PinGuard>,
    /// Identifies the guard if another node holds it.
    pub lease: Option<PinLease>,
}

/// Pins are not part of a reply's contents.
impl PartialEq for Pin {
    fn eq(&self, _: &Pin) -> bool {
        true
    }
}

/// A reference to the chunks of a value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChunkedValue {
    /// The slot of the value's key.
    pub slot: u16,
    /// Identifies the chunks.
    pub layout: ChunkLayout,
    /// The size of the value in bytes.
    pub size: u64,
    /// Protects the chunks for as long as the replica that evaluated the command is the leader.
    pub pin: Pin,
}

#[cfg(feature = "internals")]
impl ChunkedValue {
    /// Returns the number of chunks.
    pub fn chunk_count(&self) -> u32 {
        u32::try_from(self.size.div_ceil(self.layout.chunk_size.max(1).into())).unwrap_or(u32::MAX)
    }
}

/// A pin that a node holds on behalf of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinLease {
    /// The address of the node.
    pub address: String,
    /// The ID of the lease on that node.
    pub id: u64,
}
