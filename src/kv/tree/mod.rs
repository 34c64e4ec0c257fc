//! A counted B+-tree whose pages are rows. It stores lists, the order of sorted sets, and streams.
//!
//! An *element* is a key and a value, either of which may be empty. Every branch records how many elements each of its
//! children holds, so an element can be found by its *rank* as well as by its key, in O(log n) pages (Tatham, "Counted
//! B-Trees", 2004). Pages are fetched by number, so deleted rows never slow a tree down.
//!
//! - The root is stored in the header of the collection. Once it outgrows that place, the header holds a branch with a
//!   single child.
//! - The first and the last leaf can hang directly from the root, so a write at either end changes one page.
//! - A large element is stored in an *overflow row*. Its cell keeps the start of the key, the lengths and a checksum.
//! - Removing a range *detaches* the subtrees that it covers without visiting them.
//!
//! A [`Tree`] reads through a [`PageStore`], and keeps its changes in memory until [`Tree::finish`] returns them.
//! It must be discarded if a change fails.

mod check;
mod edit;
mod page;
mod root;
#[cfg(test)]
mod tests;

pub use check::check;
pub use page::{Overflow, Page, Reference, Total};

use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, Order, malformed};
use page::{BranchCell, LeafCell};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// The sizes that shape a tree, in bytes. They may change between writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// A larger page is split.
    pub page: usize,
    /// The largest leaf that the header holds. A branch gets a quarter of this.
    pub root: usize,
    /// A larger element gets an overflow row.
    pub element: usize,
    /// The longest separator, and the longest part of a key that stays in the cell of a large element.
    pub key_prefix: usize,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes { page: 1024, root: 256, element: 256, key_prefix: 64 }
    }
}

/// Identifies the rows of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreeId {
    pub slot: u16,
    /// Unique within the slot. It is 0 until the tree needs its first row.
    pub number: u64,
}

/// The rows of all trees.
pub trait PageStore {
    /// Reads a page, which must exist.
    fn page(&self, tree: TreeId, number: u64) -> Result<Cow<'_, Page>, Failure>;

    /// Reads an overflow row, which must exist.
    fn overflow(&self, tree: TreeId, number: u64) -> Result<Blob, Failure>;

    /// Accounts for a step of work on a tree whose changes take `unsaved_bytes` so far.
    fn charge(&self, unsaved_bytes: u64) -> Result<(), Failure>;
}

/// The part of a tree that the header of its collection holds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Root {
    /// See [`TreeId::number`].
    pub id: u64,
    /// The number that was last given to a page or an overflow row.
    last_number: u64,
    /// Empty if the tree is.
    page: Blob,
}

impl Root {
    /// Returns the root page.
    pub fn page(&self) -> Result<Page, Failure> {
        if self.page.is_empty() { Ok(Page::default()) } else { Page::parse(self.page.0.clone()) }
    }
}

/// The rows that a [`Tree`] has changed. `None` deletes a row.
#[derive(Debug, Default)]
pub struct Changes {
    pub pages: BTreeMap<u64, Option<Page>>,
    /// The values of the new overflow rows, with their checksums.
    pub overflow: BTreeMap<u64, (Blob, u32)>,
    /// The overflow rows to delete.
    pub released: Vec<Overflow>,
    /// The pages at the top of the subtrees that were removed. The caller must delete all rows of these subtrees,
    /// after it has applied the other changes.
    pub detached: Vec<u64>,
    pub detached_total: Total,
    /// Whether an element was added or overwritten.
    pub has_new_elements: bool,
}

/// An open tree.
#[derive(Debug)]
pub struct Tree {
    id: TreeId,
    sizes: Sizes,
    root: Page,
    len: u64,
    last_number: u64,
    /// The rows with greater numbers have never been stored.
    last_stored_number: u64,
    changes: Changes,
    unsaved_bytes: u64,
    is_changed: bool,
}

/// An element of a [`Tree`]. An overflow row is read only when it is needed.
pub struct Element<'a> {
    tree: &'a Tree,
    store: &'a dyn PageStore,
    page: &'a Page,
    cell: LeafCell<'a>,
}

impl Element<'_> {
    pub fn key(&self) -> Result<Blob, Failure> {
        match self.cell.overflow.filter(|overflow| overflow.key_bytes > 0) {
            None => Ok(Blob(self.page.bytes().slice_ref(self.cell.key))),
            Some(overflow) => {
                Ok([self.cell.key, &self.read(overflow)?[..overflow.key_bytes as usize]].concat().into())
            }
        }
    }

    pub fn value(&self) -> Result<Blob, Failure> {
        match self.cell.overflow.filter(|overflow| overflow.value_bytes > 0) {
            None => Ok(Blob(self.page.bytes().slice_ref(self.cell.value))),
            Some(overflow) => Ok(Blob(self.read(overflow)?.0.slice(overflow.key_bytes as usize..))),
        }
    }

    /// Returns whether an element without a key has `value`, whose CRC-32 is `checksum`.
    pub fn has_value(&self, value: &[u8], checksum: u32) -> Result<bool, Failure> {
        match self.cell.overflow {
            None => Ok(self.cell.value == value),
            Some(overflow) => Ok((overflow.size(), overflow.checksum) == (value.len() as u64, checksum)
                && *self.read(overflow)? == *value),
        }
    }

    fn compare(&self, key: &[u8]) -> Result<Ordering, Failure> {
        if self.cell.has_whole_key() || !key.starts_with(self.cell.key) {
            return Ok(self.cell.key.cmp(key));
        }
        Ok(self.key()?[..].cmp(key))
    }

    fn read(&self, overflow: Overflow) -> Result<Blob, Failure> {
        let value = match self.tree.changes.overflow.get(&overflow.number) {
            Some((unsaved, _)) => unsaved.clone(),
            None => self.store.overflow(self.tree.id, overflow.number)?,
        };
        if value.len() as u64 == overflow.size() { Ok(value) } else { Err(malformed()) }
    }
}

/// The index of a key in a leaf, or the index that it would have.
type Found = Result<usize, usize>;

type Visitor<'a> = dyn FnMut(&Element<'_>) -> Result<ControlFlow<()>, Failure> + 'a;

impl Tree {
    pub fn empty(slot: u16, sizes: Sizes) -> Tree {
        Tree {
            id: TreeId { slot, number: 0 },
            sizes,
            root: Page::default(),
            len: 0,
            last_number: 0,
            last_stored_number: 0,
            changes: Changes::default(),
            unsaved_bytes: 0,
            is_changed: false,
        }
    }

    pub fn open(slot: u16, root: &Root, sizes: Sizes) -> Result<Tree, Failure> {
        let page = root.page()?;
        Ok(Tree {
            id: TreeId { slot, number: root.id },
            len: if page.level() == 0 { page.len() as u64 } else { page.total()?.count },
            root: page,
            last_number: root.last_number,
            last_stored_number: root.last_number,
            ..Tree::empty(slot, sizes)
        })
    }

    /// Returns the new root and the changed rows. If the tree needs rows and has no ID yet, `new_id` supplies one.
    pub fn finish(self, new_id: impl FnOnce() -> u64) -> (Root, Changes) {
        let has_rows = !self.changes.pages.is_empty() || !self.changes.overflow.is_empty();
        let id = if self.id.number == 0 && has_rows { new_id() } else { self.id.number };
        let page = if self.len == 0 { Blob::default() } else { Blob(self.root.into_bytes()) };
        (Root { id, last_number: self.last_number, page }, self.changes)
    }

    /// Returns the number of elements.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns the total size of the keys and values in bytes.
    pub fn size(&self) -> Result<u64, Failure> {
        Ok(self.root.total()?.bytes)
    }

    /// Returns whether the tree was changed since it was opened.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Keeps the changes so far from counting as [new elements](Changes::has_new_elements), unless one is large.
    pub fn excuse_small_elements(&mut self) {
        self.changes.has_new_elements = !self.changes.overflow.is_empty();
    }

    /// Returns the rank of `key` like [`slice::binary_search`]: the error is the rank that it would have.
    pub fn search(&self, store: &dyn PageStore, key: &[u8]) -> Result<Result<u64, u64>, Failure> {
        let (_, first, found) = self.descend(store, key)?;
        Ok(found.map(|index| first + index as u64).map_err(|index| first + index as u64))
    }

    /// Returns the number of keys that are less than `key`.
    pub fn lower_bound(&self, store: &dyn PageStore, key: &[u8]) -> Result<u64, Failure> {
        Ok(self.search(store, key)?.unwrap_or_else(|rank| rank))
    }

    /// Returns the rank and the value of `key`.
    pub fn find(&self, store: &dyn PageStore, key: &[u8]) -> Result<Option<(u64, Blob)>, Failure> {
        let (page, first, Ok(index)) = self.descend(store, key)? else { return Ok(None) };
        Ok(Some((first + index as u64, self.element(store, &page, index)?.value()?)))
    }

    /// Calls `read` for the element at `rank`, which must exist.
    pub fn at<T>(
        &self,
        store: &dyn PageStore,
        rank: u64,
        read: impl Fn(&Element<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut found = None;
        self.scan(store, rank..rank.saturating_add(1), Order::Ascending, |element| {
            found = Some(read(element)?);
            Ok(ControlFlow::Break(()))
        })?;
        found.ok_or_else(malformed)
    }

    /// Visits the elements at `ranks`.
    pub fn scan(
        &self,
        store: &dyn PageStore,
        ranks: Range<u64>,
        order: Order,
        mut visit: impl FnMut(&Element<'_>) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        match ranks.start..ranks.end.min(self.len) {
            ranks if ranks.is_empty() => Ok(()),
            ranks => {
                self.scan_page(store, (&self.root, self.len), (ranks, order), |_| true, &mut visit).map(drop)
            }
        }
    }

    /// Returns the first key that consists of `skipped` bytes and then `suffix`. This looks at every element.
    pub fn find_suffix(
        &self,
        store: &dyn PageStore,
        skipped: usize,
        suffix: &[u8],
    ) -> Result<Option<Blob>, Failure> {
        let length = skipped + suffix.len();
        // Similar names tend to differ at the end.
        let may_match = |cell: &LeafCell<'_>| match cell.overflow {
            Some(overflow) if !cell.has_whole_key() => cell.key.len() + overflow.key_bytes as usize == length,
            _ => {
                cell.key.len() == length
                    && cell.key[skipped..].last() == suffix.last()
                    && cell.key.ends_with(suffix)
            }
        };
        let mut found = None;
        let mut visit = |element: &Element<'_>| {
            found = Some(element.key()?).filter(|key| key.ends_with(suffix));
            Ok(if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        };
        if self.len > 0 {
            let _ = self.scan_page(
                store,
                (&self.root, self.len),
                (0..self.len, Order::Ascending),
                may_match,
                &mut visit,
            )?;
        }
        Ok(found)
    }

    /// `ranks` is relative to the page, which has `count` elements, and is not empty. Only `wanted` cells are visited.
    fn scan_page(
        &self,
        store: &dyn PageStore,
        (page, count): (&Page, u64),
        (mut ranks, order): (Range<u64>, Order),
        wanted: impl Fn(&LeafCell<'_>) -> bool + Copy,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>, Failure> {
        if page.level() == 0 {
            store.charge(self.unsaved_bytes)?;
            while let Some(rank) = order.next(&mut ranks) {
                let cell = page.leaf_cell(rank as usize)?;
                if wanted(&cell) && visit(&Element { tree: self, store, page, cell })?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            return Ok(ControlFlow::Continue(()));
        }
        let next_rank = if order == Order::Ascending { ranks.start } else { ranks.end - 1 };
        let (mut index, mut first) = locate_rank(page, count, next_rank)?;
        loop {
            let child = page.branch_cell(index)?;
            let end = first + child.total.count;
            let within = ranks.start.saturating_sub(first)..ranks.end.min(end) - first;
            let loaded = self.load(store, page, &child)?;
            let flow = self.scan_page(store, (&loaded, child.total.count), (within, order), wanted, visit)?;
            match order {
                Order::Ascending if flow.is_continue() && end < ranks.end => {
                    index += 1;
                    first = end;
                }
                Order::Descending if flow.is_continue() && first > ranks.start => {
                    index = index.checked_sub(1).ok_or_else(malformed)?;
                    first = first.saturating_sub(page.count_of_child(index)?);
                }
                Order::Ascending | Order::Descending => return Ok(flow),
            }
        }
    }

    /// Returns the leaf in which `key` belongs, the rank of its first element, and the result of searching it.
    fn descend<'a>(
        &'a self,
        store: &'a dyn PageStore,
        key: &[u8],
    ) -> Result<(Cow<'a, Page>, u64, Found), Failure> {
        store.charge(self.unsaved_bytes)?;
        let mut page = Cow::Borrowed(&self.root);
        let mut count = self.len;
        let mut first = 0;
        while page.level() > 0 {
            let index = self.locate_key(store, &page, key)?;
            let sum = |children: Range<usize>| {
                children.map(|index| page.count_of_child(index)).sum::<Result<u64, Failure>>()
            };
            first += if index <= page.len() / 2 {
                sum(0..index)?
            } else {
                sum(index..page.len()).map(|rest: u64| count.saturating_sub(rest))?
            };
            let child = page.branch_cell(index)?;
            count = child.total.count;
            page = self.load(store, &page, &child)?;
        }
        let found = self.search_leaf(store, &page, key)?;
        Ok((page, first, found))
    }

    fn search_leaf(&self, store: &dyn PageStore, leaf: &Page, key: &[u8]) -> Result<Found, Failure> {
        let mut low = 0;
        let mut high = leaf.len();
        while low < high {
            let middle = low.midpoint(high);
            match self.element(store, leaf, middle)?.compare(key)? {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(Ok(middle)),
                Ordering::Greater => high = middle,
            }
        }
        Ok(Err(low))
    }

    /// Returns the index of the child in which `key` belongs.
    fn locate_key(&self, store: &dyn PageStore, branch: &Page, key: &[u8]) -> Result<usize, Failure> {
        let mut low = 0;
        let mut high = branch.len();
        while low + 1 < high {
            let middle = low.midpoint(high);
            let child = branch.branch_cell(middle)?;
            let is_right = if child.separator.is_partial && key.starts_with(child.separator.key) {
                let mut page = self.load(store, branch, &child)?;
                while page.level() > 0 {
                    page = self.load(store, &page, &page.branch_cell(0)?)?;
                }
                self.element(store, &page, 0)?.compare(key)?.is_le()
            } else {
                child.separator.key <= key
            };
            *(if is_right { &mut low } else { &mut high }) = middle;
        }
        Ok(low)
    }

    #[inline(always)]
    fn element<'a>(
        &'a self,
        store: &'a dyn PageStore,
        page: &'a Page,
        index: usize,
    ) -> Result<Element<'a>, Failure> {
        Ok(Element { tree: self, store, page, cell: page.leaf_cell(index)? })
    }

    /// Reads a child of `parent`.
    fn load<'s>(
        &self,
        store: &'s dyn PageStore,
        parent: &Page,
        child: &BranchCell<'_>,
    ) -> Result<Cow<'s, Page>, Failure> {
        let page = match self.changes.pages.get(&child.page) {
            Some(unsaved) => Cow::Owned(unsaved.clone().ok_or_else(malformed)?),
            None => store.page(self.id, child.page)?,
        };
        // This rules out cycles.
        if child.level_below(parent) == Some(page.level()) { Ok(page) } else { Err(malformed()) }
    }
}

/// Returns the index of the child that holds `rank`, and the rank of that child's first element. The branch has `count`
/// elements, and a rank of `count` selects the last child.
fn locate_rank(branch: &Page, count: u64, rank: u64) -> Result<(usize, u64), Failure> {
    if rank < count / 2 {
        let mut first = 0;
        for index in 0..branch.len() {
            let end = first + branch.count_of_child(index)?;
            if rank < end {
                return Ok((index, first));
            }
            first = end;
        }
    } else {
        let mut first = count;
        for index in (0..branch.len()).rev() {
            first = first.saturating_sub(branch.count_of_child(index)?);
            if rank >= first {
                return Ok((index, first));
            }
        }
    }
    Err(malformed())
}
