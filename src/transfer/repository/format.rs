//! The names and the contents of the objects in a repository.
//!
//! Segments and parts are compressed with LZ4. A hash is 64 bits of BLAKE3. It detects damage, not forgery.

use super::objects::{MAX_OBJECT_BYTES, damaged};
use crate::api::{JsonBytes, SlotSet};
use crate::encoding::codec::{self, Blob};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::history::replay::{BaseRange, all_rows};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

pub(super) const MARKER_PATH: &str = "repository.json";
const MANIFEST_NAME: &str = "manifest.json";
/// The version of this layout. Rows and entries have versions of their own.
pub(super) const FORMAT: u32 = 8;
const HANDOVER_SUFFIX: &str = ".handover";
/// A manifest has this much of the last row of each part. That keeps it small enough for a base of over 1 TB.
const MAX_BOUND_LEN: usize = 96;

/// Says which layout a repository has.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Marker {
    pub format: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TimelineId {
    pub group: u32,
    /// Counted from 1 within the group.
    pub number: u32,
    pub cause: Cause,
}

/// Why a timeline began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Start,
    Gap,
    Damage,
    Promotion,
    Reset,
    Rollback,
    /// A promotion of a replica that had every entry of the timeline before.
    Recovery,
}

impl Cause {
    const ALL: [Cause; 7] = [
        Cause::Start,
        Cause::Gap,
        Cause::Damage,
        Cause::Promotion,
        Cause::Reset,
        Cause::Rollback,
        Cause::Recovery,
    ];

    fn name(self) -> &'static str {
        match self {
            Cause::Start => "start",
            Cause::Gap => "gap",
            Cause::Damage => "damage",
            Cause::Promotion => "promotion",
            Cause::Reset => "reset",
            Cause::Rollback => "rollback",
            Cause::Recovery => "recovery",
        }
    }

    /// Returns whether the group may lack writes that the timeline before has.
    pub fn loses_writes(self) -> bool {
        match self {
            Cause::Start | Cause::Gap | Cause::Damage | Cause::Recovery => false,
            Cause::Promotion | Cause::Reset | Cause::Rollback => true,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Cause::Start => "its backup began",
            Cause::Gap => "its replicas discarded entries that were not archived",
            Cause::Damage => "objects of the repository were missing or damaged",
            Cause::Promotion => "one of its replicas was promoted",
            Cause::Reset => "it was reset",
            Cause::Rollback => "it was rolled back or copied",
            Cause::Recovery => "a replica that had every archived write was promoted",
        })
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "group-{}/{:06}-{}", self.group, self.number, self.cause.name())
    }
}

impl TimelineId {
    /// Splits a path into its timeline, its directory and its name.
    pub fn parse(path: &str) -> Option<(TimelineId, &str, &str)> {
        let [group, number, directory, name] =
            path.strip_prefix("group-")?.split('/').collect::<Vec<_>>().try_into().ok()?;
        let (number, cause) = number.split_once('-')?;
        let cause = Cause::ALL.into_iter().find(|known| known.name() == cause)?;
        Some((
            TimelineId { group: group.parse().ok()?, number: number.parse().ok()?, cause },
            directory,
            name,
        ))
    }

    /// Returns the path of a part of a base, or else of its manifest.
    pub fn base_path(self, index: u64, session: u32, part: Option<usize>) -> String {
        let name = part.map_or_else(|| MANIFEST_NAME.to_owned(), |number| format!("{number:06}"));
        format!("{self}/base-{index:012}-{session:08x}/{name}")
    }

    pub fn part_path(self, base: &Base, number: usize) -> String {
        self.base_path(base.index, base.session, Some(number))
    }
}

/// The manifest of a base.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Base {
    /// The last entry that it reflects, and the time of that entry in Unix milliseconds.
    pub index: u64,
    pub time: u64,
    pub slots: SlotSet,
    pub parts: Vec<Part>,
    /// The [cluster version](crate::version) just after its snapshot was taken.
    pub version: u32,
    pub session: u32,
}

/// Consecutive chunks of the rows of a base, which are sorted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Part {
    pub size: u64,
    pub hash: u64,
    /// The size without compression.
    pub row_bytes: u64,
    /// The start of its last row. No row of this part has a later start, and none of the next part an earlier one.
    pub last: JsonBytes,
}

/// The parts of a base that can have some rows.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PartChoice {
    pub numbers: BTreeSet<usize>,
    /// The rows take at least about this many bytes.
    pub row_bytes: u64,
}

impl Base {
    pub fn size(&self) -> u64 {
        self.parts.iter().map(|part| part.size).sum()
    }

    /// Returns the parts that can have rows of `ranges`.
    pub fn choose_parts(&self, ranges: &[BaseRange]) -> PartChoice {
        let mut choice = PartChoice::default();
        for (from, to) in ranges {
            let first = self.parts.partition_point(|part| *part.last.0 < *bound(from));
            let last = self.parts.partition_point(|part| part.last.0 < *to);
            let end = self.parts.len().min(last + 1);
            choice.numbers.extend(first..end);
            // The parts at both ends may consist of other rows.
            let inner = self.parts.get(first + 1..last).unwrap_or_default();
            choice.row_bytes += inner.iter().map(|part| part.row_bytes).sum::<u64>();
        }
        choice
    }
}

fn bound(row: &[u8]) -> &[u8] {
    &row[..row.len().min(MAX_BOUND_LEN)]
}

/// What the name of a segment says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Segment {
    pub first: u64,
    pub last: u64,
    /// The time of the last entry that has one, in Unix milliseconds, or else 0.
    pub until: u64,
    pub previous: u64,
    pub hash: u64,
    pub session: u32,
    /// How many of the entries before it were still being uploaded when its own upload began.
    pub pending: u64,
    /// Whether the group's slots change in it.
    pub has_handover: bool,
    pub size: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SegmentContents {
    pub incarnation: u64,
    /// The payloads of the entries.
    pub entries: Vec<Blob>,
}

impl Segment {
    pub fn parse(name: &str, size: u64) -> Option<Segment> {
        let stem = name.strip_suffix(HANDOVER_SUFFIX);
        let name = stem.unwrap_or(name);
        let (name, pending) = name.split_once('_').unwrap_or((name, "0"));
        let [first, last, until, previous, hash, session] =
            name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let [first, last, until] =
            [first, last, until].map(|digits| digits.parse::<i64>().ok().map(i64::unsigned_abs));
        let [previous, hash] = [previous, hash].map(|digits| u64::from_str_radix(digits, 16).ok());
        let has_handover = stem.is_some();
        let segment = Segment {
            first: first?,
            last: last?,
            until: until?,
            previous: previous?,
            hash: hash?,
            session: u32::from_str_radix(session, 16).ok()?,
            pending: pending.parse().ok()?,
            has_handover,
            size,
        };
        Some(segment).filter(|segment| segment.pending < segment.first && segment.first <= segment.last)
    }

    /// Returns the last entry that was known to be in the repository when its upload began.
    pub fn settled(&self) -> u64 {
        self.first - 1 - self.pending
    }

    pub fn path(&self, timeline: TimelineId) -> String {
        let Segment { first, last, until, previous, hash, session, .. } = self;
        let pending = if self.pending > 0 { format!("_{}", self.pending) } else { String::new() };
        let suffix = if self.has_handover { HANDOVER_SUFFIX } else { "" };
        format!(
            "{timeline}/log/{first:012}-{last:012}-{until}-{previous:016x}-{hash:016x}-{session:08x}{pending}{suffix}"
        )
    }

    /// Returns the object for `contents`, and sets the hash and the size.
    pub fn encode(&mut self, timeline: TimelineId, contents: &SegmentContents) -> Bytes {
        let object = compress(&codec::encode(contents).expect("postcard can represent entries"));
        self.hash = hash(&Segment { hash: 0, ..*self }.path(timeline), &object);
        self.size = object.len() as u64;
        object
    }

    pub fn verify(&self, timeline: TimelineId, object: &[u8]) -> Result<()> {
        if hash(&Segment { hash: 0, ..*self }.path(timeline), object) == self.hash {
            Ok(())
        } else {
            Err(altered(&self.path(timeline)))
        }
    }

    pub fn decode(&self, timeline: TimelineId, object: &[u8]) -> Result<SegmentContents> {
        self.verify(timeline, object)?;
        let contents =
            decompress(object).and_then(|bytes| codec::decode::<SegmentContents>(&bytes.into()).ok());
        let is_whole =
            |contents: &SegmentContents| contents.entries.len() as u64 == self.last - self.first + 1;
        contents.filter(is_whole).ok_or_else(|| altered(&self.path(timeline)))
    }
}

impl Part {
    /// Returns the object for `chunks`. `last_row` is `None` for the last part.
    pub fn encode(path: &str, chunks: &[Blob], last_row: Option<&[u8]>) -> (Part, Bytes) {
        let rows = codec::encode(&chunks).expect("postcard can represent chunks");
        let object = compress(&rows);
        let part = Part {
            size: object.len() as u64,
            hash: hash(path, &object),
            row_bytes: rows.len() as u64,
            last: JsonBytes(bound(last_row.unwrap_or(&all_rows().1)).to_vec()),
        };
        (part, object)
    }

    pub fn verify(&self, path: &str, object: &[u8]) -> Result<()> {
        if hash(path, object) == self.hash { Ok(()) } else { Err(altered(path)) }
    }

    pub fn decode(&self, path: &str, object: &[u8]) -> Result<Vec<Blob>> {
        self.verify(path, object)?;
        let chunks = decompress(object).and_then(|bytes| codec::decode(&bytes.into()).ok());
        chunks.ok_or_else(|| altered(path))
    }
}

/// Encodes `value` as a line of JSON, followed by a line with its hash.
pub(super) fn seal(path: &str, value: &impl Serialize) -> Bytes {
    let json = serde_json::to_string(value).expect("JSON can represent a manifest");
    format!("{json}\n{:016x}\n", hash(path, json.as_bytes())).into()
}

pub(super) fn unseal<T: DeserializeOwned>(path: &str, object: &[u8]) -> Result<T> {
    let lines = std::str::from_utf8(object).ok().and_then(|text| text.split_once('\n'));
    let (json, _) = lines
        .filter(|(json, rest)| *rest == format!("{:016x}\n", hash(path, json.as_bytes())))
        .ok_or_else(|| altered(path))?;
    serde_json::from_str(json).map_err(|_| newer_format())
}

pub(super) fn newer_format() -> Error {
    Error::new(ErrorCode::IncompatibleDataDir, "the repository was written by a newer catstore")
        .hint("use that version")
}

/// Covers the path too, so that an object is valid only in its place.
pub(super) fn hash(path: &str, bytes: &[u8]) -> u64 {
    let mut hash = [0; 8];
    blake3::Hasher::new().update(path.as_bytes()).update(&[0]).update(bytes).finalize_xof().fill(&mut hash);
    u64::from_le_bytes(hash)
}

fn compress(bytes: &[u8]) -> Bytes {
    lz4_flex::block::compress_prepend_size(bytes).into()
}

fn decompress(object: &[u8]) -> Option<Vec<u8>> {
    let size = u32::from_le_bytes(*object.first_chunk()?);
    (u64::from(size) <= MAX_OBJECT_BYTES).then(|| lz4_flex::block::decompress_size_prepended(object).ok())?
}

fn altered(path: &str) -> Error {
    damaged(path, "is truncated or altered")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Rows that often differ only after the bytes that a manifest has.
    fn row() -> impl Strategy<Value = Vec<u8>> {
        let few = || prop::collection::vec(0u8..3, 0..3);
        let padding = prop::sample::select(vec![0, MAX_BOUND_LEN - 2]);
        (few(), padding, few()).prop_map(|(start, padding, end)| [start, vec![1; padding], end].concat())
    }

    proptest! {
        #[test]
        fn every_part_with_a_row_of_a_range_is_chosen(
            rows in prop::collection::btree_set(row(), 1..30),
            from in row(),
            to in row(),
        ) {
            let rows = Vec::from_iter(rows);
            let parts = rows.chunks(3).map(|rows| Part::encode("", &[], rows.last().map(Vec::as_slice)).0);
            let base = Base { parts: parts.collect(), ..Base::default() };
            let choice = base.choose_parts(&[(from.clone(), to.clone())]);
            for (position, row) in rows.iter().enumerate() {
                let is_wanted = from <= *row && *row < to;
                prop_assert!(!is_wanted || choice.numbers.contains(&(position / 3)));
            }
        }
    }
}
