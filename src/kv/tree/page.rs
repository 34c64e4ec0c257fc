//! The encoding of pages.
//!
//! | Field | Type | Notes |
//! |---|---|---|
//! | level | u8 | 0 for a leaf |
//! | number of cells | u16 | little-endian, like the offsets |
//! | end offsets | one u16 per cell | relative to the first cell |
//! | cells | | a [`LeafCell`] or a [`BranchCell`] each, in postcard |

use crate::kv::model::{Failure, malformed};
use bytes::Bytes;
use serde::Serialize;
use std::ops::{Add, Range, Sub};

const HEADER_BYTES: usize = 3;

/// The number of elements in a subtree, and the size of their keys and values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Total {
    pub count: u64,
    pub bytes: u64,
}

impl Add for Total {
    type Output = Total;

    fn add(self, other: Total) -> Total {
        Total { count: self.count.saturating_add(other.count), bytes: self.bytes.saturating_add(other.bytes) }
    }
}

impl Sub for Total {
    type Output = Total;

    fn sub(self, other: Total) -> Total {
        Total { count: self.count.saturating_sub(other.count), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

/// An element.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct LeafCell<'a> {
    /// The key, or a prefix of it if there is an overflow row.
    #[serde(with = "serde_bytes")]
    pub key: &'a [u8],
    /// Empty if there is an overflow row.
    #[serde(with = "serde_bytes")]
    pub value: &'a [u8],
    pub overflow: Option<Overflow>,
}

/// Describes a row that holds the rest of an element's key, followed by its value.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Overflow {
    pub number: u64,
    pub key_bytes: u32,
    pub value_bytes: u32,
    /// The CRC-32 of the row's value.
    #[serde(with = "postcard::fixint::le")]
    pub checksum: u32,
}

impl Overflow {
    pub fn size(&self) -> u64 {
        u64::from(self.key_bytes) + u64::from(self.value_bytes)
    }
}

impl LeafCell<'_> {
    pub fn total(&self) -> Total {
        let inline = (self.key.len() + self.value.len()) as u64;
        Total { count: 1, bytes: inline + self.overflow.map_or(0, |overflow| overflow.size()) }
    }

    pub fn has_whole_key(&self) -> bool {
        self.overflow.is_none_or(|overflow| overflow.key_bytes == 0)
    }
}

/// A child of a branch.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct BranchCell<'a> {
    pub total: Total,
    pub page: u64,
    /// Meaningless in the first cell of a page.
    pub separator: Separator<'a>,
}

/// Divides the keys of two adjacent subtrees.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Separator<'a> {
    /// No key on the right is less than this. No key on the left is greater, unless it starts with this.
    #[serde(with = "serde_bytes")]
    pub key: &'a [u8],
    /// Whether keys on the left may start with `key`. Only the first key on the right can then tell the two apart.
    pub is_partial: bool,
}

impl<'a> Separator<'a> {
    /// Returns the shortest separator between two adjacent elements, with at most `max_bytes`.
    pub fn between(left: &LeafCell<'_>, right: &LeafCell<'a>, max_bytes: usize) -> Separator<'a> {
        let common = left.key.iter().zip(right.key).take_while(|(left, right)| left == right).count();
        match right.key.get(..=common) {
            Some(key) if common < max_bytes && (common < left.key.len() || left.has_whole_key()) => {
                Separator { key, is_partial: false }
            }
            _ => Separator { key: &right.key[..common.min(max_bytes)], is_partial: true },
        }
    }
}

/// A row that a page refers to.
#[derive(Debug, Clone, Copy)]
pub enum Reference {
    Page(u64),
    Overflow(Overflow),
}

pub fn encode(cell: &impl Serialize) -> Vec<u8> {
    // Appending integers and bytes to a vector cannot fail.
    postcard::to_io(cell, Vec::with_capacity(64)).unwrap_or_default()
}

/// The rest of an encoded cell. It is decoded by hand, because serde was the largest cost in profiles of searches.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    #[inline]
    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = *self.0.split_off_first()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    #[inline]
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.number()?.try_into().ok()?;
        self.0.split_off(..length)
    }

    #[inline(always)]
    fn leaf_cell(mut self) -> Option<LeafCell<'a>> {
        let key = self.bytes()?;
        let value = self.bytes()?;
        let overflow = match self.number()? {
            0 => None,
            _ => Some(Overflow {
                number: self.number()?,
                key_bytes: self.number()?.try_into().ok()?,
                value_bytes: self.number()?.try_into().ok()?,
                checksum: u32::from_le_bytes(*self.0.first_chunk()?),
            }),
        };
        Some(LeafCell { key, value, overflow })
    }

    #[inline(always)]
    fn branch_cell(mut self) -> Option<BranchCell<'a>> {
        let total = Total { count: self.number()?, bytes: self.number()? };
        let page = self.number()?;
        Some(BranchCell {
            total,
            page,
            separator: Separator { key: self.bytes()?, is_partial: self.number()? != 0 },
        })
    }
}

/// An immutable node of a tree.
#[derive(Debug, Clone)]
pub struct Page(Bytes);

impl Default for Page {
    fn default() -> Page {
        Page(Bytes::from_static(&[0; HEADER_BYTES]))
    }
}

impl Page {
    /// Checks the offsets of an encoded page.
    pub fn parse(bytes: Bytes) -> Result<Page, Failure> {
        let page = Page(bytes);
        let is_valid = page.size() >= HEADER_BYTES
            && page.size() >= page.cells_start()
            && page.ends().iter().map(|end| u16::from_le_bytes(*end)).is_sorted()
            && page.cells_start() + page.offset(page.len()) == page.size();
        if is_valid { Ok(page) } else { Err(malformed()) }
    }

    pub fn of_cells(level: u8, cells: &[&[u8]]) -> Page {
        Page(Bytes::copy_from_slice(&[level, 0, 0])).splice(0..0, cells)
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub fn size(&self) -> usize {
        self.0.len()
    }

    /// Returns the distance from the leaves.
    pub fn level(&self) -> u8 {
        self.0[0]
    }

    /// Returns the number of cells.
    pub(super) fn len(&self) -> usize {
        u16::from_le_bytes([self.0[1], self.0[2]]).into()
    }

    fn cells_start(&self) -> usize {
        HEADER_BYTES + 2 * self.len()
    }

    fn ends(&self) -> &[[u8; 2]] {
        self.0[HEADER_BYTES..self.cells_start()].as_chunks().0
    }

    /// Returns where the cell at `index` starts, relative to the first cell.
    fn offset(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |previous| u16::from_le_bytes(self.ends()[previous]).into())
    }

    #[inline]
    pub(super) fn cell(&self, index: usize) -> &[u8] {
        let (ends, cells) = self.0[HEADER_BYTES..].split_at(2 * self.len());
        let end_of = |index: usize| Some(usize::from(u16::from_le_bytes(*ends.as_chunks().0.get(index)?)));
        end_of(index).map_or(&[], |end| &cells[end_of(index.wrapping_sub(1)).unwrap_or(0)..end])
    }

    #[inline]
    pub(super) fn leaf_cell(&self, index: usize) -> Result<LeafCell<'_>, Failure> {
        Fields(self.cell(index)).leaf_cell().ok_or_else(malformed)
    }

    #[inline]
    pub(super) fn branch_cell(&self, index: usize) -> Result<BranchCell<'_>, Failure> {
        Fields(self.cell(index)).branch_cell().ok_or_else(malformed)
    }

    /// Returns the number of elements under a child of a branch, without decoding the rest of its cell.
    #[inline]
    pub(super) fn count_of_child(&self, index: usize) -> Result<u64, Failure> {
        Fields(self.cell(index)).number().ok_or_else(malformed)
    }

    /// Adds up the cells in `range`.
    pub(super) fn total_of(&self, mut range: Range<usize>) -> Result<Total, Failure> {
        range.try_fold(Total::default(), |sum, index| match self.level() {
            0 => Ok(sum + self.leaf_cell(index)?.total()),
            _ => Ok(sum + self.branch_cell(index)?.total),
        })
    }

    pub fn total(&self) -> Result<Total, Failure> {
        self.total_of(0..self.len())
    }

    /// Returns the rows that this page refers to.
    pub fn references(&self) -> Result<Vec<Reference>, Failure> {
        let reference = |index| match self.level() {
            0 => self.leaf_cell(index).map(|cell| cell.overflow.map(Reference::Overflow)),
            _ => self.branch_cell(index).map(|cell| Some(Reference::Page(cell.page))),
        };
        (0..self.len()).map(reference).filter_map(Result::transpose).collect()
    }

    /// Returns a copy in which `cells` replace the cells in `range`.
    pub(super) fn splice(&self, range: Range<usize>, cells: &[&[u8]]) -> Page {
        let start = self.offset(range.start);
        let end = self.offset(range.end);
        let data = &self.0[self.cells_start()..];
        let count = self.len() - range.len() + cells.len();
        let added = cells.iter().map(|cell| cell.len());
        let size = HEADER_BYTES + 2 * count + data.len() - (end - start) + added.sum::<usize>();
        assert!(size <= usize::from(u16::MAX), "a page of {size} bytes overflows its offsets");
        let mut page = Vec::with_capacity(size);
        page.push(self.level());
        page.extend_from_slice(&(count as u16).to_le_bytes());
        page.extend_from_slice(self.ends()[..range.start].as_flattened());
        let mut offset = start;
        for cell in cells {
            offset += cell.len();
            page.extend_from_slice(&(offset as u16).to_le_bytes());
        }
        let moved_from = page.len();
        let shift = (offset as u16).wrapping_sub(end as u16);
        page.extend_from_slice(self.ends()[range.end..].as_flattened());
        for end in page[moved_from..].as_chunks_mut().0 {
            *end = u16::from_le_bytes(*end).wrapping_add(shift).to_le_bytes();
        }
        page.extend_from_slice(&data[..start]);
        cells.iter().for_each(|cell| page.extend_from_slice(cell));
        page.extend_from_slice(&data[end..]);
        Page(page.into())
    }
}
