//! Keys that consist of many rows: hashes, lists, sets, sorted sets, streams, and strings stored as blocks.
//!
//! The key's record is the collection's *header*. Its value is the [`Layout`], followed by the [`HeaderState`] of the
//! data type. The layout refers to [`Members`], which are rows that are addressed by name, and to a [`Tree`], which
//! keeps elements in order. A data type may use either or both.
//!
//! All rows are addressed by IDs in the header, so removing the header deletes a collection atomically. The rows of a
//! small collection are deleted in the same log entry, and others as [garbage](super::reclaim::garbage).

mod deadlines;
pub(in crate::kv) mod dictionary;
mod elements;
pub mod hashed;
pub(in crate::kv) mod members;
mod packed;
mod trees;

use super::Txn;
use super::overlay::PageLogging;
use super::records::KeyEntry;
use crate::encoding::codec::EncodeError;
use crate::encoding::codec::{self, Blob};
use crate::kv::model::entry::{Change, encoding_error};
use crate::kv::model::{CommandError, Failure, Key, NotifyFlags, Reply, malformed};
use crate::kv::tree::{Root, Sizes, Tree};
use crate::store::keys::Space;
use crate::store::record::{CollectionMeta, FieldExpiry, Meta, ValueType, checksum};
use bytes::Bytes;
use members::{Members, Tables};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The part of a header that is specific to a data type. It is rewritten by every change, so it should be small.
pub trait HeaderState: Default + HeaderEncoding {
    /// The type of the key.
    const TYPE: ValueType;
    /// Whether the key continues to exist when its length is zero.
    const KEEP_EMPTY: bool = false;

    /// Returns the number of elements, or the number of bytes in a string.
    fn len(collection: &Collection<'_, Self>) -> u64;
}

/// How a [`HeaderState`] is stored.
pub trait HeaderEncoding: Sized {
    /// Decodes the value of a header. Returns `None` if it is malformed.
    fn decode_header(header: &Bytes) -> Option<(Layout, Self)>;

    /// Appends the state to an encoded [`Layout`].
    fn append_to(&self, header: Vec<u8>) -> Result<Vec<u8>, EncodeError>;
}

impl<S: Serialize + DeserializeOwned> HeaderEncoding for S {
    #[inline]
    fn decode_header(header: &Bytes) -> Option<(Layout, S)> {
        codec::decode(header).ok()
    }

    fn append_to(&self, header: Vec<u8>) -> Result<Vec<u8>, EncodeError> {
        codec::encode_into(self, header)
    }
}

/// Locates the rows of a collection.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Layout {
    pub tables: Tables,
    pub root: Root,
}

impl Layout {
    /// Decodes the start of a header's value. Also returns the encoded state of the data type.
    pub fn decode(header: &[u8]) -> Option<(Layout, &[u8])> {
        postcard::take_from_bytes(header).ok()
    }
}

/// Returns where the members of a data type are stored.
pub fn space_of(value_type: ValueType) -> Space {
    if value_type == ValueType::Hash { Space::Values } else { Space::Index }
}

/// An open collection. At most one may be open per key, and its changes must be saved with `save`.
#[derive(Debug)]
pub struct Collection<'k, S> {
    /// The part of the header that is specific to the data type.
    pub state: S,
    pub members: Members,
    pub tree: Tree,
    /// The expiry time on the group clock.
    pub expires: Option<u64>,
    pub(super) field_expiry: Option<Box<FieldExpiry>>,
    entry: KeyEntry<'k>,
    slot: u16,
    exists: bool,
    /// What saving it is logged as.
    change: Change,
}

impl<'k, S: HeaderState> Collection<'k, S> {
    /// Opens a key. Returns `None` if it does not exist, and fails if it has another type.
    pub(crate) fn open(txn: &mut Txn<'_>, key: &'k Key) -> Result<Option<Self>, Failure> {
        let entry = txn.lookup(key)?;
        if entry.exists() { Self::from_entry(txn, entry).map(Some) } else { Ok(None) }
    }

    /// Like [`Collection::open`], but returns an empty collection for an absent key. Nothing is written yet.
    pub(crate) fn open_or_new(txn: &mut Txn<'_>, key: &'k Key) -> Result<Self, Failure> {
        txn.lookup(key).and_then(|entry| Self::from_entry(txn, entry))
    }

    /// Returns an empty collection without a TTL. Saving it replaces the key's value, whatever its type.
    pub(crate) fn replace(txn: &mut Txn<'_>, key: &'k Key) -> Result<Self, Failure> {
        txn.lookup(key).map(|entry| Self::replacing(txn, entry))
    }

    /// Like [`Collection::open_or_new`], but for a key that has already been looked up.
    pub(crate) fn from_entry(txn: &Txn<'_>, mut entry: KeyEntry<'k>) -> Result<Self, Failure> {
        let Some(&Meta { value_type, expires, .. }) = entry.meta() else {
            return Ok(Self::replacing(txn, entry));
        };
        if value_type != S::TYPE {
            return Err(CommandError::WRONG_TYPE.into());
        }
        let (Layout { tables, root }, state) =
            S::decode_header(&entry.collection_state()?.0).ok_or_else(malformed)?;
        let slot = entry.slot();
        let members = Members::open(slot, space_of(S::TYPE), tables);
        let tree = Tree::open(slot, &root, Self::sizes(txn))?;
        let field_expiry = entry.meta().and_then(|meta| meta.field_expiry.clone());
        entry.keep_rows();
        Ok(Collection {
            state,
            members,
            tree,
            expires,
            field_expiry,
            entry,
            slot,
            exists: true,
            change: Change::Set,
        })
    }

    /// Like [`Collection::replace`], but for a key that has already been looked up.
    pub(crate) fn replacing(txn: &Txn<'_>, entry: KeyEntry<'k>) -> Self {
        let slot = entry.slot();
        let members = Members::open(slot, space_of(S::TYPE), Tables::default());
        let tree = Tree::empty(slot, Self::sizes(txn));
        Collection {
            state: S::default(),
            members,
            tree,
            expires: None,
            field_expiry: None,
            entry,
            slot,
            exists: false,
            change: Change::Set,
        }
    }

    /// A sorted set is written at random places, so its writes rarely share the pages that they log.
    fn sizes(txn: &Txn<'_>) -> Sizes {
        let sizes = txn.config().tree;
        if S::TYPE == ValueType::SortedSet { Sizes { page: sizes.page / 2, ..sizes } } else { sizes }
    }

    /// Changing the TTL of a field changes a few bytes in each page on three paths through the tree.
    fn page_logging() -> PageLogging {
        if S::TYPE == ValueType::Hash { PageLogging::Delta } else { PageLogging::Whole }
    }

    /// Returns whether the collection already existed when it was opened.
    pub fn exists(&self) -> bool {
        self.exists
    }

    /// Returns the size up to which this command leaves the members without rows of their own. Many collections are
    /// written once and then only read, so the command that creates one packs more.
    pub fn packing_limit(&self, txn: &Txn<'_>) -> usize {
        if self.exists { txn.config().max_packed_bytes } else { txn.config().max_compact_bytes }
    }

    pub fn key(&self) -> &'k Key {
        self.entry.key()
    }

    /// See [`HeaderState::len`].
    pub fn len(&self) -> u64 {
        S::len(self)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Writes the header with a new version, or deletes the key if the collection is empty.
    pub(crate) fn save(self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        let length = self.len();
        if length == 0 && !S::KEEP_EMPTY {
            return self.destroy(txn);
        }
        if !self.exists {
            txn.require_disk_space();
        }
        let bytes = self.members.size() + self.tree.size()?;
        let root = txn.save_tree(self.slot, self.tree, Self::page_logging())?;
        let layout = Layout { tables: self.members.finish(txn)?, root };
        let header = codec::encode(&layout).map_err(encoding_error)?;
        let layout_bytes = header.len();
        let header = self.state.append_to(header).map_err(encoding_error)?;
        let bytes = bytes + (header.len() - layout_bytes) as u64;
        let meta = Meta {
            value_type: S::TYPE,
            expires: self.expires,
            field_expiry: self.field_expiry,
            checksum: checksum(&header),
            size: if S::TYPE == ValueType::BlockString { length } else { bytes },
            collection: Some(CollectionMeta { length, bytes }),
            ..Meta::default()
        };
        txn.store_header(&self.entry, meta, &header, self.change).map(drop)
    }

    /// Like [`Collection::save`], but also reports `event`. If the key is deleted, that is reported afterwards.
    pub(crate) fn save_as(self, txn: &mut Txn<'_>, event: &'static str) -> Result<(), Failure> {
        let class = match S::TYPE {
            ValueType::String | ValueType::BlockString => NotifyFlags::STRING,
            ValueType::Hash => NotifyFlags::HASH,
            ValueType::List => NotifyFlags::LIST,
            ValueType::Set => NotifyFlags::SET,
            ValueType::SortedSet => NotifyFlags::SORTED_SET,
            ValueType::Stream => NotifyFlags::STREAM,
        };
        let key = self.key();
        if S::KEEP_EMPTY || !self.is_empty() {
            return self.save(txn).and_then(|()| txn.notify(class, event, key));
        }
        if self.exists {
            txn.notify(class, event, key)?;
        }
        self.destroy(txn)
    }

    /// Deletes the key and all of its rows, because no element is left.
    pub(crate) fn destroy(mut self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        txn.delete(&self.entry, Change::Emptied)?;
        let root = txn.save_tree(self.slot, self.tree, Self::page_logging())?;
        txn.drop_tree(self.slot, &root)?;
        self.members.clear(txn)
    }
}

impl Txn<'_> {
    /// Returns `bytes` as an element of a reply, and charges the budget for it.
    pub(crate) fn bulk(&self, bytes: Blob) -> Result<Reply, Failure> {
        self.charge_reply((bytes.len() + size_of::<Reply>()) as u64).map(|()| Reply::Bytes(bytes))
    }

    /// Charges the budget as if `count` rows had been visited.
    pub(crate) fn charge_rows(&self, count: u64) -> Result<(), Failure> {
        self.budget.charge_rows(count)
    }

    /// Deletes the rows of a collection whose `header` is being removed. A damaged header does not fail this.
    pub(super) fn release_collection(
        &mut self,
        slot: u16,
        meta: &Meta,
        header: &[u8],
    ) -> Result<(), Failure> {
        let Some((Layout { tables, root }, _)) = Layout::decode(header) else { return Ok(()) };
        self.drop_tree(slot, &root)?;
        Members::open(slot, space_of(meta.value_type), tables).clear(self)
    }

    /// Copies the rows of a collection from one slot to another or the same, and returns the header of the copy.
    pub(super) fn copy_collection(
        &mut self,
        meta: &Meta,
        header: &[u8],
        (from, to): (u16, u16),
    ) -> Result<Blob, Failure> {
        let (Layout { tables, mut root }, state) = Layout::decode(header).ok_or_else(malformed)?;
        self.copy_tree(&mut root, from, to)?;
        let tables = Members::open(from, space_of(meta.value_type), tables).copy_to(self, to)?;
        let layout = codec::encode(&Layout { tables, root }).map_err(encoding_error)?;
        Ok([&layout, state].concat().into())
    }
}
