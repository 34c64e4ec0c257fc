//! Keys that consist of many rows: hashes, lists, sets, sorted sets, streams, and strings stored as blocks.
//!
//! The key's record is the collection's *header*. Its [`CollectionMeta`] holds the ID and the counts, and its value
//! is the [`HeaderState`] of the data type. Members are rows under `space | slot | ID | subkey`. The ID is a version
//! number, so it is never reused within a slot, even after a migration.
//!
//! Because rows are addressed by ID, removing the header deletes a collection atomically. The rows of a small
//! collection are deleted in the same log entry. Otherwise, a garbage row schedules them for background deletion.
//!
//! LevelDB iterators have no upper bound, so the step after the last live row can visit any number of tombstones.
//! The header counts the rows exactly, which lets scans stop before that step. A scan that starts in the middle
//! cannot know which row is the last, and steps into the next collection. A large collection therefore begins with
//! a *guard*, a row with an empty subkey in each space, which ends that step before it reaches any tombstone. The
//! guards are not counted or visited, and outlive the other rows until a compaction has had time to run.

use super::Txn;
use super::chunks::Garbage;
use super::records::KeyEntry;
use crate::codec::{self, Blob};
use crate::error::{Error, ErrorCode};
use crate::kv::model::entry::{Change, encoding_error};
use crate::kv::model::{CommandError, Failure, Key, Reply, check_value_size};
use crate::store::keys;
use crate::store::record::{self, CollectionMeta, Meta, ValueType, checksum};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::{Bound, ControlFlow};

use crate::store::keys::Space;

/// Maximum length of a hash field, or of a member of a set or sorted set. These are part of a row's key.
pub const MAX_MEMBER_LEN: usize = 256 << 10;
/// Maximum length of a hash value, list element or stream entry. This ensures that any row fits into one step of a
/// migration.
pub const MAX_ELEMENT_LEN: usize = 4 << 20;
/// Leaves space for the tags, hashes and scores that precede a member.
const MAX_SUBKEY_LEN: usize = MAX_MEMBER_LEN + 1024;

/// Inline deletions may grow a transaction to this many bytes. Beyond that, rows are deleted in the background.
const MAX_INLINE_DELETE_BYTES: u64 = 256 << 10;
/// One cleanup step deletes rows whose keys add up to about this many bytes.
const MAX_CLEANUP_BYTES: u64 = 2 << 20;
/// Deleting a collection of this size triggers compaction and value-log GC.
const MIN_COMPACTION_BYTES: u64 = 64 << 20;
/// Deleting a collection after this many row insertions also triggers compaction and value-log GC.
const MIN_COMPACTION_ROWS: u64 = 1 << 20;
/// Guards are added to a collection after this many row insertions. Below this threshold, skipping its tombstones
/// takes only a few milliseconds.
pub const MIN_GUARDED_ROWS: u64 = 1 << 14;
/// Once this many rows of a collection have been deleted, a scan that may cross them needs the full budget.
pub const MAX_CHEAP_TOMBSTONES: u64 = 1 << 12;
/// How long the guards remain after the last other row is deleted, in milliseconds.
pub const GUARD_RETENTION_MS: u64 = 300_000;
/// The smallest subkey that does not belong to a guard.
const FIRST_SUBKEY: &[u8] = &[0];
/// A cleanup cursor is truncated to this length. Resuming from an earlier key only rescans some tombstones.
const MAX_CURSOR_LEN: usize = 64;

/// The lower and upper bound of a range of subkeys.
pub type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);
const UNBOUNDED: Bounds<'static> = (Bound::Unbounded, Bound::Unbounded);

/// The part of a header that is specific to a data type. It is rewritten by every change, so it should be small.
pub trait HeaderState: Default + Serialize + DeserializeOwned {
    /// The type of the key.
    const TYPE: ValueType;
    /// Whether the key continues to exist when its length is zero.
    const KEEP_EMPTY: bool = false;
}

/// The direction of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// From the lower bound to the upper bound.
    Ascending,
    /// From the upper bound to the lower bound.
    Descending,
}

/// A row of a collection. Its value is read and verified on demand.
#[derive(Debug, Clone)]
pub struct Row {
    /// The part of the row's key that follows the collection ID.
    pub subkey: Blob,
    space: Space,
    size: u64,
    /// The whole key of the row, and its encoded contents.
    key: Bytes,
    contents: Bytes,
}

impl Row {
    fn decode(txn: &Txn<'_>, space: Space, key: &[u8], contents: &[u8]) -> Result<Row, Failure> {
        txn.budget.charge_work((key.len() + contents.len()) as u64)?;
        let size = match space {
            Space::Values => record::decode_meta(contents)?.0.size,
            Space::Index => contents.len() as u64,
        };
        let mut bytes = Bytes::from([key, contents].concat());
        let key = bytes.split_to(key.len());
        Ok(Row { subkey: Blob(key.slice(keys::MEMBER_PREFIX_LEN..)), space, size, key, contents: bytes })
    }

    /// Returns the size of the value in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn value(&self, txn: &Txn<'_>) -> Result<Blob, Failure> {
        if self.space == Space::Index {
            return Ok(Blob(self.contents.clone()));
        }
        let (meta, offset) = record::decode_meta(&self.contents)?;
        if !meta.indirect {
            record::verify_checksum(&self.contents, &meta, offset)?;
            return Ok(Blob(self.contents.slice(offset..)));
        }
        txn.budget.charge_work(self.size)?;
        let resolved = txn.view().value_log().resolve(&self.key, &self.contents)?;
        Ok(Blob(Bytes::from(resolved.into_owned()).slice(offset..)))
    }

    /// Returns the value as a reply, and charges the budget for it.
    pub(crate) fn reply(&self, txn: &Txn<'_>) -> Result<Reply, Failure> {
        txn.charge_reply(self.size + size_of::<Reply>() as u64)?;
        self.value(txn).map(Reply::Bytes)
    }
}

/// The rows of one collection, whatever its type.
#[derive(Debug, Clone, Copy)]
struct Rows {
    slot: u16,
    meta: CollectionMeta,
}

impl Rows {
    fn key(&self, space: Space, subkey: &[u8]) -> Vec<u8> {
        keys::member(space, self.slot, self.meta.id, subkey)
    }

    fn count(&self, space: Space) -> u64 {
        self.meta.rows[space as usize]
    }

    fn expect_tombstones(&self, txn: &Txn<'_>) -> Result<(), Failure> {
        let deleted = self.meta.inserted.saturating_sub(self.meta.rows.iter().sum());
        if deleted > MAX_CHEAP_TOMBSTONES { txn.require_full_budget() } else { Ok(()) }
    }

    fn scan(
        &self,
        txn: &Txn<'_>,
        space: Space,
        (lower, upper): Bounds<'_>,
        order: Order,
        visit: &mut dyn FnMut(Row) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        let mut remaining = self.count(space);
        if remaining == 0 {
            return Ok(());
        }
        // Queues track the bounds of their live rows. A scan without an upper bound may cross deleted rows.
        if upper == Bound::Unbounded {
            self.expect_tombstones(txn)?;
        }
        let successor = |subkey| [&self.key(space, subkey)[..], &[0]].concat();
        let from = match lower {
            Bound::Included([]) | Bound::Unbounded => self.key(space, FIRST_SUBKEY),
            Bound::Included(subkey) => self.key(space, subkey),
            Bound::Excluded(subkey) => successor(subkey),
        };
        let to = match upper {
            Bound::Included(subkey) => successor(subkey),
            Bound::Excluded(subkey) => self.key(space, subkey),
            Bound::Unbounded => keys::member(space, self.slot, self.meta.id + 1, &[]),
        };
        let last = if order == Order::Ascending { upper } else { lower };
        // A seek is charged as one row even if it finds nothing.
        txn.budget.charge_row()?;
        let visit_row = |key: &[u8], contents: &[u8]| {
            let row = Row::decode(txn, space, key, contents)?;
            remaining -= 1;
            let is_last = remaining == 0 || last == Bound::Included(&row.subkey[..]);
            visit(row).map(|flow| if is_last { ControlFlow::Break(()) } else { flow })
        };
        match order {
            Order::Ascending => txn.scan(&from, &to, visit_row),
            Order::Descending => txn.scan_reverse(&from, &to, visit_row),
        }
    }

    fn range(
        &self,
        txn: &Txn<'_>,
        space: Space,
        bounds: Bounds<'_>,
        order: Order,
        limit: u64,
    ) -> Result<Vec<Row>, Failure> {
        let mut rows = Vec::new();
        if limit > 0 {
            self.scan(txn, space, bounds, order, &mut |row| {
                rows.push(row);
                Ok(if (rows.len() as u64) < limit {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                })
            })?;
        }
        Ok(rows)
    }

    fn all(&self, txn: &Txn<'_>, space: Space) -> Result<Vec<Row>, Failure> {
        self.range(txn, space, UNBOUNDED, Order::Ascending, u64::MAX)
    }

    fn insert(&mut self, txn: &mut Txn<'_>, space: Space, subkey: &[u8], value: Blob) -> Result<(), Failure> {
        if self.meta.id == 0 {
            self.meta.id = txn.next_version();
        }
        self.meta.rows[space as usize] += 1;
        self.meta.inserted += 1;
        if self.meta.inserted == MIN_GUARDED_ROWS {
            let meta = Meta { checksum: checksum(&[]), ..Meta::default() };
            txn.put_value(&self.key(Space::Values, &[]), &meta, Blob::default())?;
            txn.put(&self.key(Space::Index, &[]), Vec::new())?;
        }
        self.meta.bytes += subkey.len() as u64;
        self.write(txn, space, subkey, 0, value)
    }

    fn write(
        &mut self,
        txn: &mut Txn<'_>,
        space: Space,
        subkey: &[u8],
        old_size: u64,
        value: Blob,
    ) -> Result<(), Failure> {
        if subkey.len() > MAX_SUBKEY_LEN || (space == Space::Index && value.len() > MAX_SUBKEY_LEN) {
            return Err(member_too_long());
        }
        txn.budget.charge_row()?;
        txn.budget.charge_work(subkey.len() as u64)?;
        txn.require_disk_space();
        self.meta.bytes = (self.meta.bytes + value.len() as u64).saturating_sub(old_size);
        if space == Space::Index {
            txn.budget.charge_work(value.len() as u64)?;
            return txn.put(&self.key(space, subkey), value.to_vec());
        }
        check_element(txn, &value)?;
        txn.put_value(
            &self.key(space, subkey),
            &Meta { checksum: checksum(&value), ..Meta::default() },
            value,
        )
    }
}

/// An open collection. At most one may be open per key, and its changes must be saved with `save`.
#[derive(Debug)]
pub struct Collection<'k, S> {
    /// The number of elements, which the data type maintains. For a block string, the number of bytes.
    pub len: u64,
    /// The part of the header that is specific to the data type.
    pub state: S,
    /// The expiry time on the group clock.
    pub expires: Option<u64>,
    entry: KeyEntry<'k>,
    exists: bool,
    rows: Rows,
}

impl<'k, S: HeaderState> Collection<'k, S> {
    /// Opens a key. Returns `None` if it does not exist, and fails if it has another type.
    pub(crate) fn open(txn: &mut Txn<'_>, key: &'k Key) -> Result<Option<Self>, Failure> {
        Ok(Some(Self::open_or_new(txn, key)?).filter(Self::exists))
    }

    /// Like [`Collection::open`], but returns an empty collection for an absent key. Nothing is written yet.
    pub(crate) fn open_or_new(txn: &mut Txn<'_>, key: &'k Key) -> Result<Self, Failure> {
        Self::from_entry(txn.lookup(key)?)
    }

    /// Returns an empty collection without a TTL. Saving it replaces the key's value, whatever its type.
    pub(crate) fn replace(txn: &mut Txn<'_>, key: &'k Key) -> Result<Self, Failure> {
        txn.lookup(key).map(Self::replacing)
    }

    /// Like [`Collection::open_or_new`], but for a key that has already been looked up.
    pub(crate) fn from_entry(entry: KeyEntry<'k>) -> Result<Self, Failure> {
        let Some(meta) = entry.meta() else { return Ok(Self::replacing(entry)) };
        if meta.value_type != S::TYPE {
            return Err(CommandError::WRONG_TYPE.into());
        }
        let rows = Rows { slot: entry.slot(), meta: meta.collection.ok_or_else(malformed)? };
        let state = codec::decode(&entry.collection_state()?.0).map_err(|_| malformed())?;
        Ok(Collection { len: rows.meta.length, state, expires: meta.expires, entry, exists: true, rows })
    }

    /// Like [`Collection::replace`], but for a key that has already been looked up.
    pub(crate) fn replacing(entry: KeyEntry<'k>) -> Self {
        let rows = Rows { slot: entry.slot(), meta: CollectionMeta::default() };
        Collection { len: 0, state: S::default(), expires: None, entry, exists: false, rows }
    }

    /// Returns whether the collection already existed when it was opened.
    pub fn exists(&self) -> bool {
        self.exists
    }

    /// Returns the total size of the subkeys and values of all rows, in bytes.
    pub fn size(&self) -> u64 {
        self.rows.meta.bytes
    }

    /// Returns the number of rows in `space`.
    pub fn rows(&self, space: Space) -> u64 {
        self.rows.count(space)
    }

    pub(crate) fn get(&self, txn: &Txn<'_>, space: Space, subkey: &[u8]) -> Result<Option<Row>, Failure> {
        if self.rows(space) == 0 {
            return txn.budget.charge_row().map(|()| None);
        }
        let key = self.rows.key(space, subkey);
        txn.get(&key)?.map(|contents| Row::decode(txn, space, &key, &contents)).transpose()
    }

    /// Call this before a scan that may cross deleted rows. If there may be many, the transaction is deferred until
    /// it can run with the full budget, because a single step of an iterator cannot be interrupted.
    pub(crate) fn expect_tombstones(&self, txn: &Txn<'_>) -> Result<(), Failure> {
        self.rows.expect_tombstones(txn)
    }

    /// Visits the rows within `bounds`. The scan does not step past a row that equals an included bound.
    pub(crate) fn scan(
        &self,
        txn: &Txn<'_>,
        space: Space,
        bounds: Bounds<'_>,
        order: Order,
        mut visit: impl FnMut(Row) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        self.rows.scan(txn, space, bounds, order, &mut visit)
    }

    /// Returns the first `limit` rows that [`Collection::scan`] would visit.
    pub(crate) fn range(
        &self,
        txn: &Txn<'_>,
        space: Space,
        bounds: Bounds<'_>,
        order: Order,
        limit: u64,
    ) -> Result<Vec<Row>, Failure> {
        self.rows.range(txn, space, bounds, order, limit)
    }

    /// Adds a row, which must not exist. The subkey must not be empty.
    pub(crate) fn insert(
        &mut self,
        txn: &mut Txn<'_>,
        space: Space,
        subkey: &[u8],
        value: Blob,
    ) -> Result<(), Failure> {
        self.rows.insert(txn, space, subkey, value)
    }

    /// Overwrites a row, which must exist and have a value of `old_size` bytes.
    pub(crate) fn update(
        &mut self,
        txn: &mut Txn<'_>,
        space: Space,
        subkey: &[u8],
        old_size: u64,
        value: Blob,
    ) -> Result<(), Failure> {
        self.rows.write(txn, space, subkey, old_size, value)
    }

    /// Removes a row, which must exist and have a value of `old_size` bytes.
    pub(crate) fn remove(
        &mut self,
        txn: &mut Txn<'_>,
        space: Space,
        subkey: &[u8],
        old_size: u64,
    ) -> Result<(), Failure> {
        txn.budget.charge_row()?;
        let meta = &mut self.rows.meta;
        meta.rows[space as usize] = meta.rows[space as usize].checked_sub(1).ok_or_else(malformed)?;
        meta.bytes = meta.bytes.saturating_sub(subkey.len() as u64 + old_size);
        txn.delete_row(&self.rows.key(space, subkey))
    }

    /// Removes a row that has not changed since it was read.
    pub(crate) fn remove_row(&mut self, txn: &mut Txn<'_>, row: &Row) -> Result<(), Failure> {
        self.remove(txn, row.space, &row.subkey, row.size)
    }

    /// Adds or overwrites a row. Returns whether it is new.
    pub(crate) fn put(
        &mut self,
        txn: &mut Txn<'_>,
        space: Space,
        subkey: &[u8],
        value: Blob,
    ) -> Result<bool, Failure> {
        match self.get(txn, space, subkey)? {
            Some(old) => self.update(txn, space, subkey, old.size, value).map(|()| false),
            None => self.insert(txn, space, subkey, value).map(|()| true),
        }
    }

    /// Removes a row if it exists. Returns whether a row was removed.
    pub(crate) fn delete(&mut self, txn: &mut Txn<'_>, space: Space, subkey: &[u8]) -> Result<bool, Failure> {
        let Some(row) = self.get(txn, space, subkey)? else { return Ok(false) };
        self.remove_row(txn, &row).map(|()| true)
    }

    /// Writes the header with a new version, or deletes the key if the collection is empty.
    pub(crate) fn save(self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        if self.len == 0 && !S::KEEP_EMPTY {
            return self.destroy(txn);
        }
        let state = Blob::from(codec::encode(&self.state).map_err(encoding_error)?);
        if !self.exists {
            txn.require_disk_space();
        }
        let size = match S::TYPE {
            ValueType::BlockString => self.len,
            _ => self.size() + state.len() as u64,
        };
        let meta = Meta {
            value_type: S::TYPE,
            expires: self.expires,
            checksum: checksum(&state),
            size,
            collection: Some(CollectionMeta { length: self.len, ..self.rows.meta }),
            ..Meta::default()
        };
        txn.store_header(&self.entry, meta, state, Change::Set)
    }

    /// Deletes the key and all of its rows.
    pub(crate) fn destroy(mut self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        // The counts in the stored header predate the changes made through this handle.
        if self.exists {
            self.entry.detach_members();
        }
        txn.delete(&self.entry, Change::Delete)?;
        txn.release_members(self.rows.slot, self.rows.meta)
    }
}

/// Checks the length of a name that becomes part of a subkey.
pub(crate) fn check_member(member: &[u8]) -> Result<(), Failure> {
    if member.len() <= MAX_MEMBER_LEN { Ok(()) } else { Err(member_too_long()) }
}

/// Checks the length of a value that is stored in a collection.
pub(crate) fn check_element(txn: &Txn<'_>, value: &[u8]) -> Result<(), Failure> {
    if value.len() > MAX_ELEMENT_LEN {
        let limit = MAX_ELEMENT_LEN >> 20;
        let text =
            format!("ERR an element of a collection is limited to {limit} MiB; store it in a string key");
        return Err(CommandError::from(text).into());
    }
    Ok(check_value_size(value.len() as u64, txn.config().max_value)?)
}

fn member_too_long() -> Failure {
    CommandError::from(format!("ERR a member or field name is limited to {} KiB", MAX_MEMBER_LEN >> 10))
        .into()
}

/// Returns the failure for a header or row that violates the invariants of its data type.
pub(crate) fn malformed() -> Failure {
    let error = Error::new(ErrorCode::Internal, "a collection is inconsistent; nothing was written");
    Failure::Abort(error.hint("this is a bug in catstore; please report it, and delete the key"))
}

/// The progress of deleting the rows of a collection whose header has been removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedMembers {
    /// The remaining rows of each space.
    rows: [u64; 2],
    /// The subkey at which deletion resumes in the first space that still has rows.
    cursor: Blob,
    /// Whether to reclaim the space as soon as all rows are deleted.
    compact: bool,
    guards: Guards,
}

/// The state of the guards of a dropped collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Guards {
    Absent,
    Present,
    /// The guards have been the only remaining rows since this time on the group clock.
    OnlyRemainingSince(u64),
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

    /// Deletes the rows of a collection that no header refers to any more, either immediately or in the background.
    pub fn release_members(&mut self, slot: u16, meta: CollectionMeta) -> Result<(), Failure> {
        let guards = if meta.inserted >= MIN_GUARDED_ROWS { Guards::Present } else { Guards::Absent };
        if meta.rows == [0, 0] && guards == Guards::Absent {
            return Ok(());
        }
        let is_small = meta.inserted <= self.config().max_inline_delete_rows
            && self.overlay.pending_bytes() + meta.bytes <= MAX_INLINE_DELETE_BYTES;
        if !is_small {
            let compact = meta.bytes >= MIN_COMPACTION_BYTES || meta.inserted >= MIN_COMPACTION_ROWS;
            let members = Some(DroppedMembers { rows: meta.rows, cursor: Blob::default(), compact, guards });
            return Garbage { bytes: meta.bytes, members, ..Garbage::default() }.create(self, slot, meta.id);
        }
        for space in Space::ALL {
            for row in (Rows { slot, meta }).all(self, space)? {
                self.delete_row(&row.key)?;
            }
        }
        Ok(())
    }

    /// Writes a copy of a collection's rows under a new ID in slot `to`, and returns the copy's metadata.
    pub fn copy_members(
        &mut self,
        from: u16,
        meta: CollectionMeta,
        to: u16,
    ) -> Result<CollectionMeta, Failure> {
        let limits = self.config().full;
        // Each row is read and written.
        if meta.bytes > limits.written_bytes || 2 * (meta.rows[0] + meta.rows[1]) > limits.rows {
            let detail = "the value is too large to be copied, or moved to another slot, in one transaction";
            let hint = "copy it in pieces; RENAME has no limit if both keys have the same {hash tag}";
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint(hint).into());
        }
        self.check_work(meta.bytes)?;
        let mut copy = Rows { slot: to, meta: CollectionMeta { length: meta.length, ..Default::default() } };
        for space in Space::ALL {
            for row in (Rows { slot: from, meta }).all(self, space)? {
                let value = row.value(self)?;
                copy.insert(self, space, &row.subkey, value)?;
            }
        }
        Ok(copy.meta)
    }
}

impl DroppedMembers {
    pub fn is_done(&self) -> bool {
        self.rows == [0, 0] && self.guards == Guards::Absent
    }

    /// Deletes at most `allowance` rows, and decreases `allowance` accordingly. Returns the size of the deleted
    /// rows.
    pub fn delete_some(
        &mut self,
        txn: &mut Txn<'_>,
        (slot, id): (u16, u64),
        allowance: &mut u32,
    ) -> Result<u64, Failure> {
        let mut freed = 0;
        for space in Space::ALL {
            if *allowance == 0 {
                break;
            }
            let rows = Rows { slot, meta: CollectionMeta { id, rows: self.rows, ..Default::default() } };
            let (mut batch, mut bytes) = (Vec::new(), txn.overlay.pending_bytes());
            let bounds = (Bound::Included(&self.cursor[..]), Bound::Unbounded);
            rows.scan(txn, space, bounds, Order::Ascending, &mut |row| {
                bytes += row.key.len() as u64;
                freed += row.subkey.len() as u64 + row.size;
                batch.push(row.key.to_vec());
                *allowance = if bytes < MAX_CLEANUP_BYTES { *allowance - 1 } else { 0 };
                Ok(if *allowance == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            batch.iter().try_for_each(|key| txn.delete_row(key))?;
            let remaining = &mut self.rows[space as usize];
            match batch.last() {
                Some(last) if *allowance == 0 && (batch.len() as u64) < *remaining => {
                    *remaining -= batch.len() as u64;
                    let subkey = &last[keys::MEMBER_PREFIX_LEN..];
                    self.cursor = subkey[..subkey.len().min(MAX_CURSOR_LEN)].to_vec().into();
                }
                _ if *remaining > 0 => (*remaining, self.cursor) = (0, Blob::default()),
                _ => {}
            }
        }
        if self.rows == [0, 0] {
            self.finish(txn, slot, id)?;
        }
        Ok(freed)
    }

    /// Requests a compaction if one is needed, and deletes the guards once their retention period has passed.
    fn finish(&mut self, txn: &mut Txn<'_>, slot: u16, id: u64) -> Result<(), Failure> {
        if std::mem::take(&mut self.compact) {
            txn.request_compaction();
        }
        match self.guards {
            Guards::Present => self.guards = Guards::OnlyRemainingSince(txn.now()),
            // After a migration, the time is on the clock of another group, which may be ahead.
            Guards::OnlyRemainingSince(time) if txn.now().abs_diff(time) >= GUARD_RETENTION_MS => {
                for space in Space::ALL {
                    txn.delete_row(&keys::member(space, slot, id, &[]))?;
                }
                self.guards = Guards::Absent;
            }
            Guards::Absent | Guards::OnlyRemainingSince(_) => {}
        }
        Ok(())
    }
}
