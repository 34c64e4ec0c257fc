//! The encoding of pages.
//!
//! | Field | Type | Notes |
//! |---|---|---|
//! | level | u8 | 0 for a leaf |
//! | number of cells | u16 | little-endian, like the offsets |
//! | end offsets | one u16 per cell | relative to the first cell |
//! | cells | | a [`LeafCell`] or a [`BranchCell`] each |
//!
//! A cell consists of its fields in order. Numbers are LEB128, and a byte string follows its length. This is written by
//! hand, because serde was the largest cost in profiles.

use crate::kv::model::{Failure, malformed};
use bytes::Bytes;
use std::ops::{Add, Range, Sub};

const HEADER_BYTES: usize = 3;

/// The flags in the last byte of a [`BranchCell`].
const PARTIAL: u8 = 1;
const LIFTED: u8 = 2;

/// One of the two ends of a page or a tree.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    First,
    Last,
}

impl End {
    /// Returns the index of the cell at this end of `page`.
    pub(super) fn index_in(self, page: &Page) -> usize {
        match self {
            End::First => 0,
            End::Last => page.len().saturating_sub(1),
        }
    }
}

/// The number of elements in a subtree, and the size of their keys and values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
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
#[derive(Debug, Clone, Copy)]
pub struct LeafCell<'a> {
    /// The key, or a prefix of it if there is an overflow row.
    pub key: &'a [u8],
    /// Empty if there is an overflow row.
    pub value: &'a [u8],
    pub overflow: Option<Overflow>,
}

/// Describes a row that holds the rest of an element's key, followed by its value.
#[derive(Debug, Clone, Copy)]
pub struct Overflow {
    pub number: u64,
    pub key_bytes: u32,
    pub value_bytes: u32,
    /// The CRC-32 of the row's value, stored as four little-endian bytes.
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

    /// Returns the bytes that the cell adds to a page.
    pub fn size_in_page(&self) -> usize {
        let mut count = ByteCount(size_of::<u16>());
        self.encode(&mut count);
        count.0
    }

    pub fn has_whole_key(&self) -> bool {
        self.overflow.is_none_or(|overflow| overflow.key_bytes == 0)
    }
}

/// A child of a branch.
#[derive(Debug, Clone, Copy)]
pub struct BranchCell<'a> {
    pub total: Total,
    pub page: u64,
    /// Meaningless in the first cell of a page.
    pub separator: Separator<'a>,
    /// Whether the child is a leaf that [hangs directly from the root](super::root).
    pub is_lifted: bool,
}

impl BranchCell<'_> {
    /// Returns the level that the child must have.
    pub(super) fn level_below(&self, parent: &Page) -> Option<u8> {
        let level = parent.level().checked_sub(1)?;
        Some(if self.is_lifted { 0 } else { level })
    }
}

/// Divides the keys of two adjacent subtrees.
#[derive(Debug, Clone, Copy, Default)]
pub struct Separator<'a> {
    /// No key on the right is less than this. No key on the left is greater, unless it starts with this.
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

/// Receives the fields of a cell.
pub(super) trait Output {
    fn raw(&mut self, bytes: &[u8]);

    fn number(&mut self, number: u64);

    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.raw(bytes);
    }
}

impl Output for Vec<u8> {
    #[inline]
    fn raw(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.extend_from_slice(bytes);
        }
    }

    #[inline]
    fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.push(number as u8);
    }
}

/// Counts bytes, so that a page can be allocated with its exact size.
struct ByteCount(usize);

impl Output for ByteCount {
    #[inline]
    fn raw(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }

    #[inline]
    fn number(&mut self, number: u64) {
        self.0 += (number | 1).ilog2() as usize / 7 + 1;
    }
}

/// A cell that can be written into a page.
pub(super) trait Encode {
    fn encode(&self, output: &mut impl Output);
}

/// A cell that is encoded already.
impl Encode for &[u8] {
    fn encode(&self, output: &mut impl Output) {
        output.raw(self);
    }
}

impl Encode for LeafCell<'_> {
    fn encode(&self, output: &mut impl Output) {
        output.bytes(self.key);
        output.bytes(self.value);
        output.number(self.overflow.is_some().into());
        if let Some(overflow) = self.overflow {
            output.number(overflow.number);
            output.number(overflow.key_bytes.into());
            output.number(overflow.value_bytes.into());
            output.raw(&overflow.checksum.to_le_bytes());
        }
    }
}

impl Encode for BranchCell<'_> {
    fn encode(&self, output: &mut impl Output) {
        output.number(self.total.count);
        output.number(self.total.bytes);
        output.number(self.page);
        output.bytes(self.separator.key);
        let partial = if self.separator.is_partial { PARTIAL } else { 0 };
        let lifted = if self.is_lifted { LIFTED } else { 0 };
        output.number((partial | lifted).into());
    }
}

/// The rest of an encoded cell.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    #[inline(always)]
    fn number(&mut self) -> Option<u64> {
        let mut byte = *self.0.split_off_first()?;
        let mut number = u64::from(byte & 0x7f);
        let mut shift = 0;
        while byte >= 0x80 {
            byte = *self.0.split_off_first()?;
            shift += 7;
            number |= u64::from(byte & 0x7f).checked_shl(shift)?;
        }
        Some(number)
    }

    #[inline(always)]
    fn total(&mut self) -> Option<Total> {
        Some(Total { count: self.number()?, bytes: self.number()? })
    }

    #[inline(always)]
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
        let total = self.total()?;
        let page = self.number()?;
        let key = self.bytes()?;
        let flags = *self.0.first()?;
        let separator = Separator { key, is_partial: flags & PARTIAL != 0 };
        Some(BranchCell { total, page, separator, is_lifted: flags & LIFTED != 0 })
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

    pub(super) fn empty(level: u8) -> Page {
        Page(Bytes::copy_from_slice(&[level, 0, 0]))
    }

    pub(super) fn of_cells(level: u8, cells: &[impl Encode]) -> Page {
        Page::empty(level).splice(0..0, cells)
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub(super) fn into_bytes(self) -> Bytes {
        self.0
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

    /// Returns the encoded cells in `range`.
    pub(super) fn cells(&self, range: Range<usize>) -> Vec<&[u8]> {
        range.map(|index| self.cell(index)).collect()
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

    /// Returns whether there is a lifted leaf at `index`, without decoding the rest of its cell.
    #[inline]
    pub(super) fn is_lifted(&self, index: usize) -> bool {
        self.level() > 1 && self.cell(index).last().is_some_and(|flags| flags & LIFTED != 0)
    }

    /// Returns the size of a page that has only the cells in `range`.
    pub(super) fn size_with_only(&self, range: Range<usize>) -> usize {
        HEADER_BYTES + 2 * range.len() + self.offset(range.end) - self.offset(range.start)
    }

    /// Adds up the cells in `range`.
    pub(super) fn total_of(&self, range: Range<usize>) -> Result<Total, Failure> {
        let data = &self.0[self.cells_start()..];
        let is_leaf = self.level() == 0;
        let mut start = self.offset(range.start);
        let mut sum = Total::default();
        for end in &self.ends()[range] {
            let end = usize::from(u16::from_le_bytes(*end));
            let mut fields = Fields(&data[start..end]);
            let total = if is_leaf { fields.leaf_cell().map(|cell| cell.total()) } else { fields.total() };
            sum = sum + total.ok_or_else(malformed)?;
            start = end;
        }
        Ok(sum)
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

    /// Returns a copy of a branch in which the child at `index` has `separator`.
    pub(super) fn with_separator(&self, index: usize, separator: Separator<'_>) -> Result<Page, Failure> {
        Ok(self.splice(index..index + 1, &[BranchCell { separator, ..self.branch_cell(index)? }]))
    }

    /// Returns a copy without the cells in `range`.
    pub(super) fn without(&self, range: Range<usize>) -> Page {
        self.splice::<&[u8]>(range, &[])
    }

    /// Returns a copy in which `cells` replace the cells in `range`.
    pub(super) fn splice<C: Encode>(&self, range: Range<usize>, cells: &[C]) -> Page {
        let ends = self.ends();
        let data = &self.0[self.cells_start()..];
        let start = self.offset(range.start);
        let end = self.offset(range.end);
        let mut added = ByteCount(0);
        for cell in cells {
            cell.encode(&mut added);
        }
        let count = ends.len() - range.len() + cells.len();
        let size = HEADER_BYTES + 2 * count + data.len() - (end - start) + added.0;
        assert!(size <= usize::from(u16::MAX), "a page of {size} bytes overflows its offsets");

        // Write the header and the offsets. Those after the new cells move by the change in size.
        let mut page = Vec::with_capacity(size);
        page.push(self.level());
        page.raw(&(count as u16).to_le_bytes());
        page.raw(ends[..range.start].as_flattened());
        let mut offset = ByteCount(start);
        for cell in cells {
            cell.encode(&mut offset);
            page.raw(&(offset.0 as u16).to_le_bytes());
        }
        let moved_from = page.len();
        page.raw(ends[range.end..].as_flattened());
        let shift = (offset.0 as u16).wrapping_sub(end as u16);
        if shift != 0 {
            for end in page[moved_from..].as_chunks_mut().0 {
                *end = u16::from_le_bytes(*end).wrapping_add(shift).to_le_bytes();
            }
        }

        page.raw(&data[..start]);
        for cell in cells {
            cell.encode(&mut page);
        }
        page.raw(&data[end..]);
        Page(page.into())
    }
}
