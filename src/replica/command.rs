//! Commands to the keyspace and their replies, and how entries carry them.

use super::blob::Blob;
use super::keyspace::GroupCounts;
use super::migrations::{MigrationStep, TargetWord};
use super::operation::{Operations, Outcome};
use crate::cluster::slot_migration::SlotSet;
pub use crate::cluster::view::Condition;
use serde::{Deserialize, Serialize};

/// One write as a client means it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Stores a value.
    Put(Put),
    /// Removes a key.
    Delete {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// What must hold.
        condition: Condition,
    },
    /// All or nothing, within one slot.
    Batch(Vec<BatchCommand>),
    /// Removes every key of the group.
    Clear,
    /// Removes records that have expired, request ids that are too old, and parts that belong to no value; a bounded number of each.
    Sweep(Sweep),
    /// Changes nothing: members take a digest of their rows as this entry leaves them.
    Digest {
        /// Tells it from others.
        id: u64,
        /// The Raft ids of the members that take it.
        members: Vec<u64>,
    },
    /// A step of a migration of slots, at its source or at its target.
    Migration(MigrationStep),
    /// Stores a part of a value.
    PutPart(PutPart),
    /// Makes a value of the parts that came.
    FinishUpload(FinishUpload),
    /// Nothing comes of an upload.
    EndUpload {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// The upload.
        upload: UploadName,
    },
    /// Operations on strings, in any slots of the group.
    Operate(Operations),
    /// Empties a Redis database if the group can do so in one bounded step; see [`Reply::Flushed`].
    Flush {
        /// The database, or `None` for all of them.
        database: Option<u8>,
    },
}

impl Command {
    /// True for what clients ask for; the others are the group's own.
    pub fn is_of_client(&self) -> bool {
        !matches!(self, Command::Sweep(_) | Command::Digest { .. } | Command::Migration(_))
    }
}

/// The arguments of a put.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The value.
    pub value: Blob,
    /// CRC-32 of the value, made where the client's bytes arrived.
    pub checksum: u32,
    /// Its content type; empty if none.
    pub content_type: String,
    /// Milliseconds to live.
    pub ttl: Option<u64>,
    /// What must hold.
    pub condition: Condition,
}

/// Which upload of a key: 8 bytes for its tenant, and 8 of a hash of the key and of the name that its client gave.
pub type UploadName = [u8; 16];

/// A part of a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutPart {
    /// The key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The upload.
    pub upload: UploadName,
    /// The number of the part, from 0.
    pub number: u32,
    /// Its bytes, at least one.
    pub value: Blob,
    /// CRC-32 of them, made where the client's bytes arrived.
    pub checksum: u32,
}

/// The end of an upload: the arguments of a put, but for the value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishUpload {
    /// The key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The upload.
    pub upload: UploadName,
    /// Bytes of the value.
    pub size: u64,
    /// CRC-32 of the value, if its client says it.
    pub checksum: Option<u32>,
    /// Its content type; empty if none.
    pub content_type: String,
    /// Milliseconds to live.
    pub ttl: Option<u64>,
    /// What must hold.
    pub condition: Condition,
}

/// What a sweep may remove of parts that belong to no value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sweep {
    /// Only what was noted up to this version.
    pub noted: u64,
    /// Not those of these uploads: this leader sends them to somebody.
    pub read: Vec<u64>,
    /// The row of the expiry index at which to resume; empty for the first row.
    #[serde(with = "serde_bytes")]
    pub expiry_cursor: Vec<u8>,
}

/// One operation of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchCommand {
    /// Stores a value.
    Put(Put),
    /// Removes a key; no error if it does not exist.
    Delete {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
    },
    /// Requires a condition.
    Check {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// What must hold.
        condition: Condition,
    },
}

/// A command with its request id, as submitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Scoped by [`super::tenant::Tenant::scope_request_id`]; a repeat of the same id on a key of the same slot gets the first reply for 10 minutes. A numbered
    /// one (`super::repeats`) does until a later request of its session is executed.
    pub id: Option<String>,
    /// The command.
    pub command: Command,
}

/// The keyspace's reply to one command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Stored.
    Stored {
        /// The new version.
        version: u64,
        /// True if the key did not exist before.
        created: bool,
    },
    /// Removed.
    Deleted {
        /// The version that the deletion took.
        version: u64,
    },
    /// A delete of a key that does not exist.
    Absent,
    /// The condition did not hold; nothing was written.
    ConditionFailed {
        /// The version that the key has, if it exists.
        current: Option<u64>,
        /// For a batch, the position of the operation that failed.
        op: Option<u32>,
    },
    /// A batch was applied: the version of each put, in order of operations.
    Batch(Vec<Option<u64>>),
    /// The group was cleared of so many keys.
    Cleared {
        /// How many keys it held.
        keys: u64,
    },
    /// A sweep removed so many rows.
    Swept {
        /// How many rows.
        rows: u64,
    },
    /// The group does not own the slot; nothing was written.
    NotOwner {
        /// The slot.
        slot: u16,
    },
    /// The part of an upload is there, or nothing is left of the upload that was ended.
    PartStored,
    /// The part, or the end of the upload, does not fit what came before; nothing was written.
    PartRefused {
        /// The part that comes next.
        next: u32,
    },
    /// There is no such upload; nothing was written.
    NoUpload,
    /// The parts have another checksum than their client says, or do not have one length: the upload is over, and nothing was written.
    UploadDiffers,
    /// Too many uploads are under way; nothing was written.
    TooManyUploads,
    /// Too many request ids are remembered; nothing was written.
    TooManyRequestIds,
    /// The request id belongs to another command of the last ten minutes; nothing was written.
    RequestIdReused,
    /// Members were told to take a digest.
    DigestOrdered,
    /// The slot is on its way to another group: ask again in a moment; nothing was written.
    Frozen {
        /// The slot.
        slot: u16,
    },
    /// A migration touches the group: it cannot be cleared now; nothing was written.
    Migrating {
        /// The migration.
        id: u64,
    },
    /// A step of a migration was taken at its source, or came too late to matter.
    MigrationNoted,
    /// How the target stands to the migration.
    MigrationTarget(TargetWord),
    /// What came of each operation; none if a watched key had changed, and nothing was done.
    Operated(Option<Vec<Outcome>>),
    /// A later request of the same session was executed. Nothing was written now; whether the request was executed
    /// before is not known any more.
    RequestIdPassed,
    /// The flushed database has no keys in these slots. The caller must delete the keys of all other slots.
    Flushed(SlotSet),
    /// The key counts of the group. This answers a read and never results from a log entry.
    Counted(Box<GroupCounts>),
}

impl Reply {
    /// True if a part, or the end of an upload, was refused. Such replies are not remembered: the same request may succeed after its
    /// client sent the parts again.
    pub fn refuses_an_upload(&self) -> bool {
        matches!(
            self,
            Reply::PartRefused { .. } | Reply::NoUpload | Reply::UploadDiffers | Reply::TooManyUploads
        )
    }
}
