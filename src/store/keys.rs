//! The key layout of the state store. All LevelDB keys are encoded here.
//!
//! Prefixes are in hexadecimal. Integers in keys are big-endian, so that they sort numerically.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | counters | `01 63` ("c") | the state machine's counters |
//! | topology | `01 64` ("d") | the cluster topology, on masters |
//! | catalog stamp | `01 66` ("f"), owner u8 | the version and the hash of a catalog |
//! | key count | `01 6b` ("k"), slot u16 | number of keys, and of keys with a TTL; in a database's first slot, also its size |
//! | lineage | `01 6c` ("l") | the index and the term of the first entry of each recent term |
//! | flush marker | `01 6d` ("m") | empty; local to this replica |
//! | receipt bytes | `01 70` ("p"), database u8 | size of its receipt parts if it has a limit, u64 little-endian |
//! | session count | `01 72` ("r"), tenant u64 | number of sessions, u64 little-endian |
//! | owned slots | `01 73` ("s") | slot ranges |
//! | upload count | `01 75` ("u"), tenant u64 | number of unfinished uploads, u64 little-endian |
//! | control | `01 76` ("v") | the group's migrations, policies, locks and archive hold |
//! | cleanup cursor | `01 77` ("w"), row prefix u8, database u8 | where the cleanup of its uploads or garbage resumes |
//! | record | `02`, user key | a [record](super::record) |
//! | chunk | `03`, slot u16, upload u64, number u32 | a record that holds one chunk of a large value |
//! | upload | `04`, slot u16, 16-byte name | an upload in progress |
//! | garbage | `05`, slot u16, ID u64, part u64 | marks an upload's chunks, or rows of a collection, for deletion |
//! | receipt part | `06`, session ID, number u32 | a record that holds part of the results of a forwarded request |
//! | session | `07`, 16-byte ID | the session's last request |
//! | expiry | `08`, database u8, milliseconds u64, user key | empty |
//! | session age | `0a`, clock u64, session ID | empty |
//! | outbox | `0b`, sequence number u64 | the row that changed |
//! | member | `0d`, slot u16, table u64, subkey | a record that holds the value of a hash field |
//! | member index | `0e`, slot u16, table u64, subkey | a small value that the data type defines |
//! | page | `0f`, slot u16, tree u64, number u48 | a page of a tree |
//! | overflow | `10`, slot u16, tree u64, number u48 | a record that holds a large element of a tree |
//! | subkey tail | `11`, slot u16, table u64, BLAKE3 hash of the subkey | a record that holds the rest of a long subkey |
//! | catalog | `12`, owner u8 | the libraries of functions of a database's tokens, or for `ff` of the cluster |
//!
//! A table of members ends with a [`guard`]. The records of members, overflow rows and tails may have chunks.
//!
//! Records sort by user key, so a key prefix maps to a contiguous range of rows. [`ROW_KINDS`] defines how
//! each kind of row is treated. All ranges in this module are half-open: `from <= row < to`.

use crate::api::SlotSet;
use crate::api::slots::{self, DATABASE_COUNT, DATABASE_MARKER};

/// The prefix of the state machine's metadata rows.
const META: u8 = 1;
const KEY_COUNT: u8 = b'k';
const RECORD: u8 = 2;
const CHUNK: u8 = 3;
const UPLOAD: u8 = 4;
const GARBAGE: u8 = 5;
const RECEIPT_PART: u8 = 6;
const SESSION: u8 = 7;
const EXPIRY: u8 = 8;
const SESSION_AGE: u8 = 10;
const OUTBOX: u8 = 11;
const MEMBER: u8 = 13;
const MEMBER_INDEX: u8 = 14;
const PAGE: u8 = 15;
const OVERFLOW: u8 = 16;
const TAIL: u8 = 17;
const CATALOG: u8 = 18;
const CATALOG_STAMP: u8 = b'f';
/// Follows [`META`] in the key of a session count row.
const SESSION_COUNT: u8 = b'r';
const RECEIPT_BYTES: u8 = b'p';
const UPLOAD_COUNT: u8 = b'u';
const CLEANUP_CURSOR: u8 = b'w';

/// The row that holds the state machine's counters.
pub const COUNTERS_ROW: [u8; 2] = [META, b'c'];
/// The row that holds the slots that the group owns.
pub const SLOTS_ROW: [u8; 2] = [META, b's'];
/// The row that holds the topology.
pub const TOPOLOGY_ROW: [u8; 2] = [META, b'd'];
/// The row that holds the terms of the applied entries.
pub const LINEAGE_ROW: [u8; 2] = [META, b'l'];
/// The row that holds the group's migrations, policies, locks and archive hold.
pub const CONTROL_ROW: [u8; 2] = [META, b'v'];
/// A local row, written with fsync after a flush to verify that LevelDB still accepts writes.
pub const FLUSH_ROW: [u8; 2] = [META, b'm'];

/// A half-open range of rows.
pub type RowRange = (&'static [u8], &'static [u8]);
/// Like [`RowRange`], with bounds that are computed.
pub type OwnedRange = (Vec<u8>, Vec<u8>);

/// An upper bound that sorts after every row.
pub const END: &[u8] = &[0xff];
/// All rows.
pub const ALL: RowRange = (&[], END);
/// The state machine's metadata.
pub const METADATA: RowRange = (&[META], &[META + 1]);
/// Key counts.
pub const KEY_COUNTS: RowRange = (&[META, KEY_COUNT], &[META, KEY_COUNT + 1]);
/// Records.
pub const RECORDS: RowRange = (&[RECORD], &[RECORD + 1]);
/// Uploads in progress.
pub const UPLOADS: RowRange = (&[UPLOAD], &[UPLOAD + 1]);
/// Markers for chunks and collection rows that no longer belong to a value.
pub const GARBAGE_ROWS: RowRange = (&[GARBAGE], &[GARBAGE + 1]);
/// Catalogs of libraries.
pub const CATALOGS: RowRange = (&[CATALOG], &[CATALOG + 1]);

/// Describes how the slot of a row is determined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotSource {
    /// The row belongs to the group as a whole.
    None,
    /// The row's key contains a user key, which hashes to the slot.
    UserKey,
    /// The slot follows the kind's prefix in the row's key.
    RowKey,
    /// The state machine stores the slots in the row's value.
    Value,
}

/// The properties of all rows that share a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowKind {
    /// The name used in the module documentation.
    pub name: &'static str,
    /// The rows of this kind. The lower bound is their common prefix.
    pub range: RowRange,
    /// The value is a [record](super::record), so it may point into the value log.
    pub holds_value: bool,
    /// How the row's slot is determined.
    pub slot: SlotSource,
    /// The row is copied when its slot migrates. Rows that are derived from others are rebuilt instead.
    pub migrates: bool,
    /// The row is deleted when the group purges a slot that it does not own.
    pub purged: bool,
    /// The row is local to one replica. Snapshots and digests skip it.
    pub local: bool,
}

impl RowKind {
    /// Creates a kind for replicated rows that belong to the group as a whole.
    const fn group(name: &'static str, range: RowRange) -> RowKind {
        RowKind {
            name,
            range,
            holds_value: false,
            slot: SlotSource::None,
            migrates: false,
            purged: false,
            local: false,
        }
    }

    /// Creates a kind for rows that migrate with their slot.
    const fn slotted(name: &'static str, range: RowRange, slot: SlotSource) -> RowKind {
        RowKind { slot, migrates: true, purged: true, ..RowKind::group(name, range) }
    }

    /// Creates a kind for rows that hold client data.
    const fn data(name: &'static str, range: RowRange, slot: SlotSource) -> RowKind {
        RowKind { holds_value: true, ..RowKind::slotted(name, range, slot) }
    }
}

/// Expands to the range of rows that start with the given bytes.
macro_rules! prefixed {
    ($first:expr) => {
        (&[$first], &[$first + 1])
    };
    ($first:expr, $second:expr) => {
        (&[$first, $second], &[$first, $second + 1])
    };
}

/// Every kind of row, in key order. Value-log GC, migration, purging and digests select their
/// rows from this table, so a new kind needs only an entry here.
pub static ROW_KINDS: [RowKind; 27] = [
    RowKind::group("counters", prefixed!(META, COUNTERS_ROW[1])),
    RowKind::group("topology", prefixed!(META, TOPOLOGY_ROW[1])),
    RowKind::group("catalog stamp", prefixed!(META, CATALOG_STAMP)),
    RowKind { slot: SlotSource::RowKey, ..RowKind::group("key count", KEY_COUNTS) },
    RowKind::group("lineage", prefixed!(META, LINEAGE_ROW[1])),
    RowKind { local: true, ..RowKind::group("flush marker", prefixed!(META, FLUSH_ROW[1])) },
    RowKind::group("receipt bytes", prefixed!(META, RECEIPT_BYTES)),
    RowKind::group("session count", prefixed!(META, SESSION_COUNT)),
    RowKind::group("owned slots", prefixed!(META, SLOTS_ROW[1])),
    RowKind::group("upload count", prefixed!(META, UPLOAD_COUNT)),
    RowKind::group("control", prefixed!(META, CONTROL_ROW[1])),
    RowKind::group("cleanup cursor", prefixed!(META, CLEANUP_CURSOR)),
    RowKind::data("record", RECORDS, SlotSource::UserKey),
    RowKind::data("chunk", prefixed!(CHUNK), SlotSource::RowKey),
    RowKind::slotted("upload", UPLOADS, SlotSource::RowKey),
    RowKind::slotted("garbage", GARBAGE_ROWS, SlotSource::RowKey),
    RowKind { holds_value: true, ..RowKind::group("receipt part", prefixed!(RECEIPT_PART)) },
    RowKind { purged: false, ..RowKind::slotted("session", prefixed!(SESSION), SlotSource::Value) },
    RowKind { slot: SlotSource::UserKey, ..RowKind::group("expiry", prefixed!(EXPIRY)) },
    RowKind::group("session age", prefixed!(SESSION_AGE)),
    RowKind::group("outbox", prefixed!(OUTBOX)),
    RowKind::data("member", prefixed!(MEMBER), SlotSource::RowKey),
    RowKind::slotted("member index", prefixed!(MEMBER_INDEX), SlotSource::RowKey),
    RowKind::slotted("page", prefixed!(PAGE), SlotSource::RowKey),
    RowKind::data("overflow", prefixed!(OVERFLOW), SlotSource::RowKey),
    RowKind::data("subkey tail", prefixed!(TAIL), SlotSource::RowKey),
    RowKind { migrates: true, ..RowKind::group("catalog", CATALOGS) },
];

/// Selects kinds of rows, for example `|kind| kind.migrates`.
pub type KindFilter = fn(&RowKind) -> bool;

/// Returns the kind of `row`, or `None` if its prefix is unknown.
pub fn kind_of(row: &[u8]) -> Option<&'static RowKind> {
    let first = row.first()?;
    ROW_KINDS.iter().find(|kind| match kind.range.0 {
        [prefix] => prefix == first,
        prefix => *first == META && row.starts_with(prefix),
    })
}

/// Returns the ranges of the kinds that match `filter`, in ascending order. Adjacent ranges are merged.
pub fn ranges(filter: KindFilter) -> Vec<RowRange> {
    let mut ranges: Vec<RowRange> = Vec::new();
    for kind in ROW_KINDS.iter().filter(|kind| filter(kind)) {
        match ranges.last_mut() {
            Some((_, end)) if *end == kind.range.0 => *end = kind.range.1,
            _ => ranges.push(kind.range),
        }
    }
    ranges
}

/// Returns the ranges, in ascending order, in which the kinds that match `filter` can have rows of `slots`.
/// The records of database 0 are not ordered by slot, so they are included together.
pub fn slot_ranges(filter: KindFilter, slots: &SlotSet) -> Vec<OwnedRange> {
    let mut ranges = Vec::new();
    for kind in ROW_KINDS.iter().filter(|kind| filter(kind)) {
        if kind.slot == SlotSource::RowKey {
            let first_row = |slot: u16| [kind.range.0, &slot.to_be_bytes()].concat();
            ranges.extend(slots.spans().iter().map(|span| (first_row(span.first), first_row(span.last + 1))));
        } else if kind.range == RECORDS {
            ranges.extend(slots::databases_of(slots).into_iter().flat_map(database_ranges));
        } else if kind.range == CATALOGS {
            for database in slots::databases_of(slots) {
                ranges.push((vec![CATALOG, database], vec![CATALOG, database + 1]));
            }
            ranges.push((catalog(None), CATALOGS.1.to_vec()));
        } else {
            ranges.push((kind.range.0.to_vec(), kind.range.1.to_vec()));
        }
    }
    ranges.sort();
    // Each range costs a seek, so adjacent ones are merged.
    let mut merged: Vec<OwnedRange> = Vec::new();
    for (from, to) in ranges {
        match merged.last_mut() {
            Some((_, end)) if *end == from => *end = to,
            _ => merged.push((from, to)),
        }
    }
    merged
}

/// Returns the slot of a row, if its key determines one.
pub fn slot_of(row: &[u8]) -> Option<u16> {
    match kind_of(row)?.slot {
        SlotSource::UserKey => record_key(row).or_else(|| Some(decode_expiry(row)?.1)).map(slots::slot),
        SlotSource::RowKey => decode_slot(row),
        SlotSource::None | SlotSource::Value => None,
    }
}

/// Returns whether `row` is local to this replica. Snapshots and digests skip such rows.
pub fn is_local(row: &[u8]) -> bool {
    kind_of(row).is_some_and(|kind| kind.local)
}

/// Decodes the (index, term) of the last applied entry: the two little-endian `u64`s at the start of the value
/// of [`COUNTERS_ROW`]. The remaining bytes belong to the state machine.
///
/// # Errors
///
/// [`crate::error::ErrorCode::Corrupt`] if `counters` is shorter than 16 bytes.
pub fn decode_applied(counters: &[u8]) -> crate::error::Result<(u64, u64)> {
    let applied = counters.split_first_chunk::<8>().and_then(|(index, rest)| {
        Some((u64::from_le_bytes(*index), u64::from_le_bytes(*rest.first_chunk::<8>()?)))
    });
    applied.ok_or_else(|| {
        crate::error::Error::new(crate::error::ErrorCode::Corrupt, "the state's counters row is truncated")
    })
}

/// Returns the row that holds the record for `key`.
pub fn record(key: &[u8]) -> Vec<u8> {
    with_prefix(RECORD, &[key])
}

/// The key of a row. A short one is stored inline, which saves an allocation, and a cache miss in hash tables.
pub type RowKey = smallvec::SmallVec<u8, 32>;

/// Like [`record`], for the path of a request.
pub fn record_inline(key: &[u8]) -> RowKey {
    let mut row = [RECORD; 32];
    match row.get_mut(1..=key.len()) {
        Some(rest) => rest.copy_from_slice(key),
        None => return record(key).into(),
    }
    RowKey::inline_with_length(row, 1 + key.len())
}

/// Extracts the user key from a record row.
pub fn record_key(row: &[u8]) -> Option<&[u8]> {
    row.strip_prefix(&[RECORD])
}

/// Returns whether `row` uses the record format, and so may point into the value log.
pub fn holds_value(row: &[u8]) -> bool {
    kind_of(row).is_some_and(|kind| kind.holds_value)
}

/// Returns the row of an upload's chunk. Chunks are numbered from 0.
pub fn chunk(slot: u16, upload: u64, number: u32) -> Vec<u8> {
    with_prefix(CHUNK, &[&slot.to_be_bytes(), &upload.to_be_bytes(), &number.to_be_bytes()])
}

/// Returns the range of the chunks of an upload.
pub fn chunks(slot: u16, upload: u64) -> OwnedRange {
    rows_with_id(CHUNK, slot, upload)
}

fn rows_with_id(kind: u8, slot: u16, id: u64) -> OwnedRange {
    [id, id.saturating_add(1)].map(|id| with_prefix(kind, &[&slot.to_be_bytes(), &id.to_be_bytes()])).into()
}

/// Decodes a chunk, or a part of a collection, into its slot and the ID of its upload, table or tree.
pub fn decode_id(row: &[u8]) -> Option<(u16, u64)> {
    let [CHUNK | MEMBER | MEMBER_INDEX | PAGE | OVERFLOW | TAIL, rest @ ..] = row else { return None };
    let (slot, rest) = rest.split_first_chunk::<2>()?;
    Some((u16::from_be_bytes(*slot), u64::from_be_bytes(*rest.first_chunk()?)))
}

/// Decodes a chunk row into (slot, upload).
#[cfg(feature = "internals")]
pub fn decode_chunk(row: &[u8]) -> Option<(u16, u64)> {
    let (slot, rest) = row.strip_prefix(&[CHUNK])?.split_first_chunk::<2>()?;
    Some((u16::from_be_bytes(*slot), u64::from_be_bytes(*rest.first_chunk()?)))
}

/// The two kinds of rows that hold the members of a collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Space {
    /// Rows in the record format, whose values have a checksum and may be in the value log.
    Values,
    /// Rows with a small, plain value.
    Index,
}

impl Space {
    fn prefix(self) -> u8 {
        match self {
            Space::Values => MEMBER,
            Space::Index => MEMBER_INDEX,
        }
    }
}

/// The number of bytes that precede the subkey in a member's row.
pub const MEMBER_PREFIX_LEN: usize = 1 + 2 + 8;

/// A member's row holds this much of its subkey. The rest is in a row of its own, the *tail*.
pub const MAX_INLINE_SUBKEY_LEN: usize = 1024;

/// Returns the row for `subkey`, which must not be empty, in table `id`. A subkey that has a tail is cut off, and is
/// followed by the hash of all of it and by the length of the tail.
pub fn member(space: Space, slot: u16, id: u64, subkey: &[u8]) -> Vec<u8> {
    let (head, tail) = subkey.split_at(subkey.len().min(MAX_INLINE_SUBKEY_LEN));
    let mut row = with_prefix(space.prefix(), &[&slot.to_be_bytes(), &id.to_be_bytes(), head]);
    if !tail.is_empty() {
        row.extend_from_slice(blake3::hash(subkey).as_bytes());
        row.extend_from_slice(&(tail.len() as u32).to_be_bytes());
    }
    row
}

/// Returns the row that the member in `row` would have in table `id` of `slot`.
pub fn moved_member(row: &[u8], slot: u16, id: u64) -> Vec<u8> {
    with_prefix(row[0], &[&slot.to_be_bytes(), &id.to_be_bytes(), &row[MEMBER_PREFIX_LEN..]])
}

/// Returns the row and the length of the tail of the member in `row`, if it has one.
pub fn tail_of(row: &[u8]) -> Option<(Vec<u8>, u64)> {
    let (hash, length) = row.get(MEMBER_PREFIX_LEN + MAX_INLINE_SUBKEY_LEN..)?.split_last_chunk()?;
    Some((with_prefix(TAIL, &[&row[1..MEMBER_PREFIX_LEN], hash]), u32::from_be_bytes(*length).into()))
}

/// Returns the range of the tails of table `id`.
pub fn tails(slot: u16, id: u64) -> OwnedRange {
    rows_with_id(TAIL, slot, id)
}

/// Returns the length of the subkey of the member in `row`, including its tail.
pub fn subkey_len(row: &[u8]) -> u64 {
    tail_of(row)
        .map_or((row.len() - MEMBER_PREFIX_LEN) as u64, |(_, tail)| MAX_INLINE_SUBKEY_LEN as u64 + tail)
}

/// Returns the row that follows all members of table `id`: the empty subkey of the next ID. If the index
/// lacks this row, it has none of the table, so a scan of a new collection needs no seek.
pub fn guard(space: Space, slot: u16, id: u64) -> Vec<u8> {
    member(space, slot, id.saturating_add(1), &[])
}

/// Returns the range of the members of table `id` from the subkey `from` on. It ends at the guard.
pub fn table_range(space: Space, slot: u16, id: u64, from: &[u8]) -> OwnedRange {
    (member(space, slot, id, from.max(&[0])), guard(space, slot, id))
}

/// Decodes the row of a member into (space, slot, table ID). Returns `None` for a guard.
pub fn decode_member(row: &[u8]) -> Option<(Space, u16, u64)> {
    let (prefix, rest) = row.split_first()?;
    let space = [Space::Values, Space::Index].into_iter().find(|space| space.prefix() == *prefix)?;
    let (slot, rest) = rest.split_first_chunk::<2>()?;
    let (id, _) = rest.split_first_chunk::<8>().filter(|(_, subkey)| !subkey.is_empty())?;
    Some((space, u16::from_be_bytes(*slot), u64::from_be_bytes(*id)))
}

/// Returns the row of a page of tree `id`.
pub fn page(slot: u16, id: u64, number: u64) -> RowKey {
    tree_row(PAGE, slot, id, number)
}

/// Returns the row of a large element of tree `id`.
pub fn overflow(slot: u16, id: u64, number: u64) -> RowKey {
    tree_row(OVERFLOW, slot, id, number)
}

/// Returns the ranges of the pages and of the large elements of tree `id`.
pub fn tree_ranges(slot: u16, id: u64) -> [OwnedRange; 2] {
    [PAGE, OVERFLOW].map(|kind| rows_with_id(kind, slot, id))
}

fn tree_row(kind: u8, slot: u16, id: u64, number: u64) -> RowKey {
    let mut row = [kind; 32];
    row[1..3].copy_from_slice(&slot.to_be_bytes());
    row[3..11].copy_from_slice(&id.to_be_bytes());
    row[11..17].copy_from_slice(&number.to_be_bytes()[2..]);
    RowKey::inline_with_length(row, 17)
}

/// Returns whether `row` is a member, a guard, a tail, a page or an overflow row.
pub fn is_part_of_collection(row: &[u8]) -> bool {
    matches!(row, [MEMBER | MEMBER_INDEX | PAGE | OVERFLOW | TAIL, ..])
}

/// Returns the row of an upload in progress. The client chooses `name`.
pub fn upload(slot: u16, name: &[u8; 16]) -> Vec<u8> {
    with_prefix(UPLOAD, &[&slot.to_be_bytes(), name])
}

/// Extracts the name from an upload row.
pub fn upload_name(row: &[u8]) -> Option<&[u8; 16]> {
    row.strip_prefix(&[UPLOAD])?.last_chunk()
}

/// Returns the row that counts the unfinished uploads of `tenant`.
pub fn upload_count(tenant: u64) -> Vec<u8> {
    with_prefix(META, &[&[UPLOAD_COUNT], &tenant.to_be_bytes()])
}

/// Returns the row that counts the sessions of `tenant`.
pub fn session_count(tenant: u64) -> Vec<u8> {
    with_prefix(META, &[&[SESSION_COUNT], &tenant.to_be_bytes()])
}

/// Returns the row that adds up the receipt parts of `database`.
pub fn receipt_bytes(database: u8) -> Vec<u8> {
    vec![META, RECEIPT_BYTES, database]
}

/// Returns the row that stores the position at which the next cleanup pass over the `rows` of `database` resumes.
pub fn cleanup_cursor(rows: RowRange, database: u8) -> Vec<u8> {
    with_prefix(META, &[&[CLEANUP_CURSOR], rows.0, &[database]])
}

/// Returns the part of `rows` that belongs to `database`. Their kind must have [`SlotSource::RowKey`].
pub fn rows_of_database(rows: RowRange, database: u8) -> OwnedRange {
    let (first, end) =
        slots::database_slot(database).map_or((0, slots::HASH_SLOT_COUNT), |slot| (slot, slot + 1));
    [first, end].map(|slot| [rows.0, &slot.to_be_bytes()].concat()).into()
}

/// Returns whether `row` is an upload row.
pub fn is_upload(row: &[u8]) -> bool {
    row.first() == Some(&UPLOAD)
}

/// Returns a row that marks the rows of an upload, a table or a tree for deletion. `part` distinguishes the garbage
/// rows of one tree.
pub fn garbage(slot: u16, id: u64, part: u64) -> Vec<u8> {
    with_prefix(GARBAGE, &[&slot.to_be_bytes(), &id.to_be_bytes(), &part.to_be_bytes()])
}

/// Decodes a garbage row into (slot, ID).
pub fn decode_garbage(row: &[u8]) -> Option<(u16, u64)> {
    let (slot, rest) = row.strip_prefix(&[GARBAGE])?.split_first_chunk::<2>()?;
    Some((u16::from_be_bytes(*slot), u64::from_be_bytes(*rest.first_chunk()?)))
}

/// Extracts the slot from a row whose kind has [`SlotSource::RowKey`], such as a chunk.
pub fn decode_slot(row: &[u8]) -> Option<u16> {
    let kind = kind_of(row).filter(|kind| kind.slot == SlotSource::RowKey)?;
    row[kind.range.0.len()..].first_chunk().map(|slot| u16::from_be_bytes(*slot))
}

/// Returns the row that counts the keys in `slot`.
pub fn key_count(slot: u16) -> Vec<u8> {
    with_prefix(META, &[&[KEY_COUNT], &slot.to_be_bytes()])
}

/// Extracts the slot from a key count row.
pub fn decode_key_count(row: &[u8]) -> Option<u16> {
    let [META, KEY_COUNT, high, low] = *row else { return None };
    Some(u16::from_be_bytes([high, low]))
}

/// Returns the ranges of record rows that make up Redis database `database` (0 to 254).
pub fn database_ranges(database: u8) -> Vec<OwnedRange> {
    let first = |database: u8| with_prefix(RECORD, &[&DATABASE_MARKER, &[database]]);
    match database {
        0 => vec![(vec![RECORD], first(1)), (first(DATABASE_COUNT), vec![RECORD + 1])],
        _ => vec![(first(database), first(database + 1))],
    }
}

/// Returns the range that has only the record of `key`.
pub fn record_range(key: &[u8]) -> OwnedRange {
    (record(key), with_prefix(RECORD, &[key, &[0]]))
}

/// Returns the range of record rows whose user key starts with `prefix`.
pub fn records_with_prefix(prefix: &[u8]) -> OwnedRange {
    let from = record(prefix);
    let mut to = from.clone();
    while to.last() == Some(&0xff) {
        to.pop();
    }
    if let Some(last) = to.last_mut() {
        *last += 1;
    }
    (from, to)
}

/// Returns the row that schedules `key` to expire at `milliseconds` on the group's clock.
pub fn expiry(milliseconds: u64, key: &[u8]) -> Vec<u8> {
    with_prefix(EXPIRY, &[&[slots::split_database(key).0], &milliseconds.to_be_bytes(), key])
}

/// Returns the position before the expiry rows of `database` from `milliseconds` on.
pub fn expiries_from(database: u8, milliseconds: u64) -> Vec<u8> {
    with_prefix(EXPIRY, &[&[database], &milliseconds.to_be_bytes()])
}

/// Returns the database of a row or a position in the expiry index.
#[inline]
pub fn expiry_database(row: &[u8]) -> Option<u8> {
    let [EXPIRY, database, ..] = *row else { return None };
    Some(database)
}

/// Decodes an expiry row into (milliseconds, user key). Returns `None` for a guard.
pub fn decode_expiry(row: &[u8]) -> Option<(u64, &[u8])> {
    let [EXPIRY, _database, rest @ ..] = row else { return None };
    let (time, key) = rest.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*time), key))
}

/// Returns the row that stores the last request of `session`.
pub fn session(session: &[u8; 16]) -> Vec<u8> {
    with_prefix(SESSION, &[session])
}

/// Returns a row that holds part of the results of the last request of `session`. Parts are numbered from 0.
pub fn receipt_part(session: &[u8; 16], number: u32) -> Vec<u8> {
    with_prefix(RECEIPT_PART, &[session, &number.to_be_bytes()])
}

/// Returns the row that orders sessions by age. `clock` is the time of the session's first request or, if an
/// expiry check has visited the session since, the time of the most recent such check.
pub fn session_age(clock: u64, session: &[u8; 16]) -> Vec<u8> {
    with_prefix(SESSION_AGE, &[&clock.to_be_bytes(), session])
}

/// Decodes a session age row into (clock, session).
pub fn decode_session_age(row: &[u8]) -> Option<(u64, [u8; 16])> {
    let (clock, session) = row.strip_prefix(&[SESSION_AGE])?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*clock), session.try_into().ok()?))
}

/// Returns the range of session age rows up to and including `clock`.
pub fn session_ages_until(clock: u64) -> OwnedRange {
    (vec![SESSION_AGE], upper_bound(SESSION_AGE, clock))
}

/// Returns the row of the libraries of a database's tokens, or of the cluster.
pub fn catalog(database: Option<u8>) -> Vec<u8> {
    vec![CATALOG, database.unwrap_or(DATABASE_COUNT)]
}

/// Returns the argument of [`catalog`], if `row` is a catalog.
pub fn decode_catalog(row: &[u8]) -> Option<Option<u8>> {
    let [CATALOG, owner] = *row else { return None };
    Some((owner < DATABASE_COUNT).then_some(owner))
}

/// Returns whether `row` is a catalog that the owner of `slots` needs.
pub fn is_catalog_for(row: &[u8], slots: &SlotSet) -> bool {
    decode_catalog(row).is_some_and(|database| slots.overlaps(&slots::slots_in(database)))
}

/// Returns the row that identifies the contents of a [`catalog`].
pub fn catalog_stamp(database: Option<u8>) -> [u8; 3] {
    [META, CATALOG_STAMP, database.unwrap_or(DATABASE_COUNT)]
}

/// Returns the outbox row with sequence number `number`.
pub fn outbox(number: u64) -> Vec<u8> {
    with_prefix(OUTBOX, &[&number.to_be_bytes()])
}

/// Extracts the sequence number from an outbox row.
pub fn decode_outbox(row: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(row.strip_prefix(&[OUTBOX])?.try_into().ok()?))
}

/// Extracts the session ID from a session row.
pub fn decode_session(row: &[u8]) -> Option<[u8; 16]> {
    row.strip_prefix(&[SESSION])?.try_into().ok()
}

fn upper_bound(kind: u8, time: u64) -> Vec<u8> {
    match time.checked_add(1) {
        Some(next) => with_prefix(kind, &[&next.to_be_bytes()]),
        None => vec![kind + 1],
    }
}

fn with_prefix(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut row = Vec::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    row.push(kind);
    for part in parts {
        row.extend_from_slice(part);
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden_rows() {
        assert_eq!(COUNTERS_ROW, [0x01, 0x63]);
        assert_eq!(SLOTS_ROW, [0x01, 0x73]);
        assert_eq!(TOPOLOGY_ROW, [0x01, 0x64]);
        assert_eq!(FLUSH_ROW, [0x01, 0x6d]);
        assert_eq!(CONTROL_ROW, [0x01, 0x76]);
        assert_eq!(key_count(259), [0x01, 0x6b, 1, 3]);
        assert_eq!(record(b"A"), [0x02, 0x41]);
        assert_eq!(record(b""), [0x02]);
        assert_eq!(RECORDS, (&[0x02][..], &[0x03][..]));
        assert_eq!(records_with_prefix(b"a"), (vec![0x02, 0x61], vec![0x02, 0x62]));
        assert_eq!(records_with_prefix(b""), (vec![0x02], vec![0x03]));
        assert_eq!(records_with_prefix(&[0xff, 0xff]), (vec![0x02, 0xff, 0xff], vec![0x03]));
        assert_eq!(chunk(259, 258, 5), [0x03, 1, 3, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 5]);
        assert_eq!(upload(259, b"0123456789abcdef"), b"\x04\x01\x030123456789abcdef");
        assert_eq!(garbage(259, 258, 7), [0x05, 1, 3, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 7]);
        let session_id = *b"0123456789abcdef";
        assert_eq!(session(&session_id), b"\x070123456789abcdef");
        assert_eq!(expiry(258, b"k"), [0x08, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0x6b]);
        assert_eq!(session_age(258, &session_id), b"\x0a\0\0\0\0\0\0\x01\x020123456789abcdef");
        assert_eq!(session_ages_until(u64::MAX), (vec![0x0a], vec![0x0b]));
        assert_eq!(outbox(258), [0x0b, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(member(Space::Values, 259, 258, b"a"), [0x0d, 1, 3, 0, 0, 0, 0, 0, 0, 1, 2, 0x61]);
        assert_eq!(member(Space::Index, 259, 258, b""), [0x0e, 1, 3, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(session_count(258), [0x01, 0x72, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(upload_count(258), [0x01, 0x75, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(cleanup_cursor(UPLOADS, 5), [0x01, 0x77, 0x04, 5]);
        assert_eq!(decode_applied(&[7, 1, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 9]).unwrap(), (263, 2));
        assert!(decode_applied(&[0; 15]).is_err());
        for row in [chunk(259, 1, 2), upload(259, &[0; 16]), garbage(259, 7, 0)] {
            assert_eq!(decode_slot(&row), Some(259));
        }
        assert_eq!((decode_slot(&record(b"AB")), decode_slot(&session(&session_id))), (None, None));
    }

    #[test]
    fn row_kinds_are_sorted_and_cover_every_row() {
        assert!(ROW_KINDS.windows(2).all(|pair| pair[0].range.1 <= pair[1].range.0));
        let id = [7; 16];
        let rows = [
            COUNTERS_ROW.to_vec(),
            TOPOLOGY_ROW.to_vec(),
            catalog_stamp(None).to_vec(),
            key_count(259),
            LINEAGE_ROW.to_vec(),
            FLUSH_ROW.to_vec(),
            receipt_bytes(1),
            session_count(1),
            SLOTS_ROW.to_vec(),
            upload_count(1),
            CONTROL_ROW.to_vec(),
            cleanup_cursor(UPLOADS, 1),
            record(b"k"),
            chunk(259, 1, 2),
            upload(259, &id),
            garbage(259, 1, 0),
            receipt_part(&id, 1),
            session(&id),
            expiry(1, b"k"),
            session_age(1, &id),
            outbox(1),
            member(Space::Values, 259, 1, b"a"),
            member(Space::Index, 259, 1, b"a"),
            page(259, 1, 2).to_vec(),
            overflow(259, 1, 2).to_vec(),
            tail_of(&member(Space::Index, 259, 1, &[0; 2000])).unwrap().0,
            catalog(Some(1)),
        ];
        assert_eq!(rows.len(), ROW_KINDS.len());
        for (row, kind) in rows.iter().zip(&ROW_KINDS) {
            assert_eq!(kind_of(row), Some(kind));
            let slot = match kind.slot {
                SlotSource::UserKey => Some(slots::slot(b"k")),
                SlotSource::RowKey => Some(259),
                SlotSource::None | SlotSource::Value => None,
            };
            assert_eq!(slot_of(row), slot, "{}", kind.name);
        }
        assert_eq!(ranges(|kind| kind.migrates), [(&[2][..], &[6][..]), (&[7], &[8]), (&[13], &[19])]);
    }

    #[test]
    fn slot_ranges_hold_the_rows_of_one_database_only() {
        let databases = [0, 1, 2, DATABASE_COUNT - 1];
        for moved in databases {
            let ranges = slot_ranges(|kind| kind.migrates, &slots::database_slots(moved));
            let is_read = |row: &Vec<u8>| ranges.iter().any(|(from, to)| (from..to).contains(&row));
            assert!(is_read(&session(&[7; 16])) && is_read(&catalog(None)));
            for database in databases {
                assert_eq!(is_read(&catalog(Some(database))), database == moved);
                for name in [&b""[..], b"a", b"\xff\xff"] {
                    let key = slots::stored_key(database, name);
                    let slot = slots::slot(&key);
                    for row in [record(&key), chunk(slot, 1, 2), guard(Space::Index, slot, u64::MAX)] {
                        assert_eq!(is_read(&row), database == moved, "{row:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn each_key_belongs_to_exactly_one_database() {
        let databases_containing = |key: &[u8]| -> Vec<u8> {
            let within = |(from, to): &(Vec<u8>, Vec<u8>)| *from <= record(key) && record(key) < *to;
            (0..DATABASE_COUNT).filter(|number| database_ranges(*number).iter().any(within)).collect()
        };
        for (key, number) in [
            (&b"A"[..], 0),
            (b"\xff", 0),
            (b"\xff\xdb", 0),
            (b"\xff\xdb\x00A", 0),
            (b"\xff\xdb\x01", 1),
            (b"\xff\xdb\x09A", 9),
            (b"\xff\xdb\x0f\xff", 15),
            (b"\xff\xdb\xff", 0),
            (b"\xff\xff", 0),
        ] {
            assert_eq!(databases_containing(key), [number], "{key:?}");
            assert_eq!(slots::split_database(key).0, number, "{key:?}");
        }
    }

    proptest! {
        #[test]
        fn rows_round_trip(time: u64, slot: u16, key: Vec<u8>, session: [u8; 16]) {
            let record = record(&key);
            let expiry = expiry(time, &key);
            prop_assert_eq!(record_key(&record), Some(&key[..]));
            prop_assert_eq!(decode_expiry(&expiry), Some((time, &key[..])));
            prop_assert_eq!(decode_session_age(&session_age(time, &session)), Some((time, session)));
            prop_assert_eq!(decode_session(&super::session(&session)), Some(session));
            prop_assert_eq!(decode_outbox(&outbox(time)), Some(time));
            prop_assert_eq!(decode_garbage(&garbage(slot, time, 0)), Some((slot, time)));
        }

        #[test]
        fn arbitrary_rows_never_panic(row: Vec<u8>) {
            let _ = (record_key(&row), decode_expiry(&row), decode_session_age(&row));
            let _ = (decode_session(&row), decode_outbox(&row));
            let _ = (decode_slot(&row), decode_garbage(&row));
        }

        #[test]
        fn prefix_range_contains_exactly_the_matching_keys(prefix: Vec<u8>, key: Vec<u8>) {
            let (from, to) = records_with_prefix(&prefix);
            let row = record(&key);
            prop_assert_eq!(from <= row && row < to, key.starts_with(&prefix));
        }
    }
}
