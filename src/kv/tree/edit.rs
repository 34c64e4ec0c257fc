//! Insertion and removal. Each rewrites the pages between the root and the leaves that it changes, because they all
//! hold counts.

use super::page::{BranchCell, End, LeafCell, Overflow, Page, Separator, Total};
use super::{PageStore, Tree, locate_rank};
use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, malformed};
use crate::store::record::checksum;
use smallvec::SmallVec;
use std::ops::Range;

/// Where an element is written.
#[derive(Clone, Copy)]
enum Target<'a> {
    /// Before the element with this rank.
    Before(u64),
    /// In place of the element with this rank.
    At(u64),
    /// In place of the element with this key, or where that key belongs.
    Key(&'a [u8]),
}

/// Whether a page or an element is the first or the last one of its level.
#[derive(Clone, Copy)]
struct Edges {
    first: bool,
    last: bool,
}

impl Edges {
    const BOTH: Edges = Edges { first: true, last: true };

    fn end(self) -> Option<End> {
        match self {
            Edges { last: true, .. } => Some(End::Last),
            Edges { first: true, .. } => Some(End::First),
            Edges { .. } => None,
        }
    }

    /// Returns the edges of the cell at `index` of `page`.
    fn of_cell(self, page: &Page, index: usize) -> Edges {
        Edges { first: self.first && index == 0, last: self.last && index + 1 == page.len() }
    }
}

/// A page after an element was written below it. It may have to be split.
struct Written {
    page: Page,
    /// The element that was overwritten, if any.
    replaced: Total,
    /// Where the new element is.
    edges: Edges,
}

impl Tree {
    /// Inserts an element without a key, so that it has `rank`.
    pub fn insert(&mut self, store: &dyn PageStore, rank: u64, value: Blob) -> Result<(), Failure> {
        self.write(store, Target::Before(rank), &[], value)
    }

    /// Overwrites the element at `rank`, which has no key.
    pub fn replace(&mut self, store: &dyn PageStore, rank: u64, value: Blob) -> Result<(), Failure> {
        self.write(store, Target::At(rank), &[], value)
    }

    /// Adds an element whose key is greater than all others.
    pub fn append(&mut self, store: &dyn PageStore, key: &[u8], value: Blob) -> Result<(), Failure> {
        self.write(store, Target::Before(self.len), key, value)
    }

    /// Like [`Tree::append`] for each key and value, but fills a leaf at a time.
    pub fn append_all<K: AsRef<[u8]>>(
        &mut self,
        store: &dyn PageStore,
        elements: &[(K, Blob)],
    ) -> Result<(), Failure> {
        let mut rest = elements;
        while let Some(((key, value), after)) = rest.split_first() {
            // This element may begin a new leaf.
            self.append(store, key.as_ref(), value.clone())?;
            if after.is_empty() {
                break;
            }
            let mut room =
                self.sizes.page.saturating_sub(self.at(store, self.len - 1, |last| Ok(last.page.size()))?);
            let cells =
                after.iter().map(|(key, value)| LeafCell { key: key.as_ref(), value, overflow: None });
            let cells = Vec::from_iter(cells.take_while(|cell| {
                let fits = cell.size_in_page() <= room && cell.total().bytes <= self.sizes.element as u64;
                room = room.saturating_sub(cell.size_in_page());
                fits
            }));
            if !cells.is_empty() {
                self.write_cells(store, Target::Before(self.len), &cells)?;
            }
            rest = &after[cells.len()..];
        }
        Ok(())
    }

    /// Adds or overwrites the element with `key`.
    pub fn put(&mut self, store: &dyn PageStore, key: &[u8], value: Blob) -> Result<(), Failure> {
        self.write(store, Target::Key(key), key, value)
    }

    /// Removes the element with `key`, and returns whether it existed.
    pub fn remove(&mut self, store: &dyn PageStore, key: &[u8]) -> Result<bool, Failure> {
        let Ok(rank) = self.search(store, key)? else { return Ok(false) };
        self.remove_range(store, rank..rank + 1).map(|()| true)
    }

    /// Removes the elements at `ranks`, which must exist. This visits O(log n) pages however many there are.
    pub fn remove_range(&mut self, store: &dyn PageStore, ranks: Range<u64>) -> Result<(), Failure> {
        if ranks.is_empty() {
            return Ok(());
        }
        let old = std::mem::take(&mut self.root);
        let (root, removed) = self.cut(store, (&old, self.len), ranks.clone(), Edges::BOTH)?;
        if cfg!(expensive_checks) {
            assert_eq!(removed.count, ranks.end - ranks.start, "a cut removes other elements than it should");
        }
        let edges = Edges { first: ranks.start == 0, last: ranks.end == self.len };
        self.len -= removed.count;
        self.set_root(store, &old, if root.len() == 0 { Page::default() } else { root }, edges.end())
    }

    fn write(
        &mut self,
        store: &dyn PageStore,
        target: Target<'_>,
        key: &[u8],
        value: Blob,
    ) -> Result<(), Failure> {
        let cell = if key.len() + value.len() <= self.sizes.element {
            LeafCell { key, value: &value, overflow: None }
        } else {
            let (prefix, rest) = key.split_at(key.len().min(self.sizes.key_prefix));
            let key_bytes = rest.len() as u32;
            let value_bytes = value.len() as u32;
            let row = if rest.is_empty() { value } else { [rest, &value].concat().into() };
            let overflow =
                Overflow { number: self.allocate(), key_bytes, value_bytes, checksum: checksum(&row) };
            self.unsaved_bytes += overflow.size();
            self.changes.overflow.insert(overflow.number, (row, overflow.checksum));
            LeafCell { key: prefix, value: &[], overflow: Some(overflow) }
        };
        self.write_cells(store, target, &[cell])
    }

    /// Several `cells` must fit into their leaf.
    fn write_cells(
        &mut self,
        store: &dyn PageStore,
        target: Target<'_>,
        cells: &[LeafCell<'_>],
    ) -> Result<(), Failure> {
        self.changes.has_new_elements = true;
        let old = std::mem::take(&mut self.root);
        let written = self.write_below(store, (&old, self.len), target, cells, Edges::BOTH)?;
        self.len += cells.len() as u64 - written.replaced.count;
        self.set_root(store, &old, written.page, written.edges.end())
    }

    fn write_below(
        &mut self,
        store: &dyn PageStore,
        (page, count): (&Page, u64),
        target: Target<'_>,
        cells: &[LeafCell<'_>],
        edges: Edges,
    ) -> Result<Written, Failure> {
        if page.level() == 0 {
            let range = match target {
                Target::Before(rank) => rank as usize..rank as usize,
                Target::At(rank) => rank as usize..rank as usize + 1,
                Target::Key(key) => match self.search_leaf(store, page, key)? {
                    Ok(index) => index..index + 1,
                    Err(index) => index..index,
                },
            };
            let replaced = self.release_cells(page, range.clone())?;
            let page = page.splice(range.clone(), cells);
            return Ok(Written {
                edges: edges.of_cell(&page, range.start + cells.len() - 1),
                page,
                replaced,
            });
        }
        let (index, target) = match target {
            Target::Before(rank) => {
                locate_rank(page, count, rank).map(|(index, first)| (index, Target::Before(rank - first)))?
            }
            Target::At(rank) => {
                locate_rank(page, count, rank).map(|(index, first)| (index, Target::At(rank - first)))?
            }
            Target::Key(key) => (self.locate_key(store, page, key)?, target),
        };
        let child = page.branch_cell(index)?;
        let loaded = self.load(store, page, &child)?;
        let edges = edges.of_cell(page, index);
        let written = self.write_below(store, (&loaded, child.total.count), target, cells, edges)?;
        let total = cells.iter().fold(child.total, |total, cell| total + cell.total()) - written.replaced;
        let page = self.store_child(
            (page, index..index + 1),
            BranchCell { total, ..child },
            written.page,
            written.edges.end(),
        )?;
        Ok(Written { page, ..written })
    }

    /// Stores the page of `child`, and splits it if necessary. Returns a copy of `parent` with the resulting cells
    /// in place of `range`.
    pub(super) fn store_child(
        &mut self,
        (parent, range): (&Page, Range<usize>),
        child: BranchCell<'_>,
        page: Page,
        inserted_at: Option<End>,
    ) -> Result<Page, Failure> {
        if cfg!(expensive_checks) {
            assert_eq!(page.total().ok(), Some(child.total), "a cell miscounts its child");
        }
        // Halving a branch must leave two children on each side, or the tree would degenerate.
        let min_cells = if page.level() == 0 { 2 } else { 4 };
        if page.size() <= self.sizes.page || page.len() < min_cells {
            self.set_page(child.page, Some(page));
            return Ok(parent.splice(range, &[child]));
        }
        // A tree that grows at one end leaves full pages behind.
        let middle = match inserted_at {
            Some(End::Last) => page.len() - 1,
            Some(End::First) => 1,
            None => page.len() / 2,
        };
        let separator = match page.level() {
            0 => Separator::between(
                &page.leaf_cell(middle - 1)?,
                &page.leaf_cell(middle)?,
                self.sizes.key_prefix,
            ),
            _ => page.branch_cell(middle)?.separator,
        };
        let right = BranchCell {
            total: page.total_of(middle..page.len())?,
            page: self.allocate(),
            separator,
            ..child
        };
        self.set_page(child.page, Some(page.without(middle..page.len())));
        self.set_page(right.page, Some(page.without(0..middle)));
        Ok(parent.splice(range, &[BranchCell { total: child.total - right.total, ..child }, right]))
    }

    /// Removes `ranks` from a page of `count` elements. Returns the new page, and what was removed.
    fn cut(
        &mut self,
        store: &dyn PageStore,
        (page, count): (&Page, u64),
        ranks: Range<u64>,
        edges: Edges,
    ) -> Result<(Page, Total), Failure> {
        if page.level() == 0 {
            let range = ranks.start as usize..ranks.end as usize;
            let removed = self.release_cells(page, range.clone())?;
            return Ok((page.without(range), removed));
        }
        let (start, mut first) = locate_rank(page, count, ranks.start)?;
        let mut end = start;
        let mut kept = SmallVec::<BranchCell<'_>, 2>::new();
        let mut removed = Total::default();
        while first < ranks.end {
            let child = page.branch_cell(end)?;
            let within = ranks.start.saturating_sub(first)..child.total.count.min(ranks.end - first);
            if within == (0..child.total.count) {
                self.changes.detached.push(child.page);
                self.changes.detached_total = self.changes.detached_total + child.total;
                removed = removed + child.total;
            } else {
                let loaded = self.load(store, page, &child)?;
                let (rest, cut) =
                    self.cut(store, (&loaded, child.total.count), within, edges.of_cell(page, end))?;
                if cfg!(expensive_checks) {
                    assert_eq!(rest.total().ok(), Some(child.total - cut), "a cell miscounts its child");
                }
                self.set_page(child.page, Some(rest));
                kept.push(BranchCell { total: child.total - cut, ..child });
                removed = removed + cut;
            }
            first += child.total.count;
            end += 1;
        }
        let mut page = page.splice(start..end, &kept);
        for index in (start..start + kept.len()).rev() {
            // The page at the head of a queue is about to become empty anyway.
            if let Edges { first: false, last: false } = edges.of_cell(&page, index) {
                page = self.merge_if_sparse(store, page, index)?;
            }
        }
        Ok((page, removed))
    }

    /// Merges a child that is less than a quarter full with a neighbor, if one has room. Returns the new branch.
    fn merge_if_sparse(
        &mut self,
        store: &dyn PageStore,
        branch: Page,
        index: usize,
    ) -> Result<Page, Failure> {
        let load = |tree: &Tree, index| tree.load(store, &branch, &branch.branch_cell(index)?);
        if load(self, index)?.size() >= self.sizes.page / 4 {
            return Ok(branch);
        }
        for index in index.saturating_sub(1)..(index + 1).min(branch.len() - 1) {
            if branch.is_lifted(index) || branch.is_lifted(index + 1) {
                continue;
            }
            let left = load(self, index)?;
            let right = load(self, index + 1)?;
            if left.size() + right.size() > self.sizes.page / 4 * 3 {
                continue;
            }
            let kept = branch.branch_cell(index)?;
            let merged = branch.branch_cell(index + 1)?;
            let mut page = left.splice(left.len()..left.len(), &right.cells(0..right.len()));
            if page.level() > 0 {
                page = page.with_separator(left.len(), merged.separator)?;
            }
            self.set_page(kept.page, Some(page));
            self.set_page(merged.page, None);
            let cell = BranchCell { total: kept.total + merged.total, ..kept };
            return Ok(branch.splice(index..index + 2, &[cell]));
        }
        Ok(branch)
    }

    /// Deletes the overflow rows of the cells in `range`, and adds the cells up.
    fn release_cells(&mut self, leaf: &Page, range: Range<usize>) -> Result<Total, Failure> {
        if range.end > leaf.len() {
            return Err(malformed());
        }
        let mut total = Total::default();
        for index in range {
            let cell = leaf.leaf_cell(index)?;
            total = total + cell.total();
            match cell.overflow {
                Some(overflow) if overflow.number > self.last_stored_number => {
                    self.changes.overflow.remove(&overflow.number);
                    self.unsaved_bytes -= overflow.size();
                }
                Some(overflow) => self.changes.released.push(overflow),
                None => {}
            }
        }
        Ok(total)
    }

    pub(super) fn set_page(&mut self, number: u64, page: Option<Page>) {
        assert!((1..=self.last_number).contains(&number), "page {number} was never allocated");
        assert!(page.as_ref().is_none_or(|page| page.len() > 0), "page {number} is empty");
        self.unsaved_bytes += page.as_ref().map_or(0, Page::size) as u64;
        let replaced = match page {
            None if number > self.last_stored_number => self.changes.pages.remove(&number),
            page => self.changes.pages.insert(number, page),
        };
        self.unsaved_bytes -= replaced.flatten().as_ref().map_or(0, Page::size) as u64;
    }

    pub(super) fn allocate(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}
