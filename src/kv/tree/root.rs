//! The shape of the root: its height, and the leaves that hang directly from it.
//!
//! A queue is written only at its ends. So that these writes change no branch, the leaf at an end that is written is
//! *lifted* out of its branch and becomes a child of the root, as in a finger tree (Guibas et al., "A New
//! Representation for Linear Lists", 1977). When that leaf splits, its inner half is *lowered* into the
//! branches.
//!
//! ```text
//!            root
//!      ┌──────┼──────┐
//!    leaf   branch   leaf
//!         ┌───┼───┐
//!       leaf leaf leaf
//! ```
//!
//! The other children of the root are its *body*. Only a root above level 1 has lifted leaves, and it always
//! has a body.

use super::page::{BranchCell, End, Page, Separator, Total};
use super::{PageStore, Tree};
use crate::kv::model::{Failure, malformed};
use smallvec::SmallVec;
use std::ops::Range;

/// A leaf that was taken from one end of a subtree.
struct TakenLeaf {
    page: u64,
    total: Total,
    /// The fields of the [`Separator`] between the leaf and its neighbor, once that has been found.
    boundary: Option<(SmallVec<u8, 32>, bool)>,
}

impl Tree {
    /// Completes a change that has turned `old` into `root`, and was made at `end` if it was at either.
    pub(super) fn set_root(
        &mut self,
        store: &dyn PageStore,
        old: &Page,
        mut root: Page,
        end: Option<End>,
    ) -> Result<(), Failure> {
        let is_lifted = end.is_some_and(|end| root.is_lifted(end.index_in(&root)));
        // A change within a lifted leaf leaves the shape as it is.
        if !is_lifted || root.len() != old.len() {
            let body = body_of(&root);
            if root.level() > 0 && body.is_empty() {
                root = with_level(&root, 1)?;
            } else if body.start > 1 {
                root = self.lower(store, &root, End::First)?;
            } else if body.end + 1 < root.len() {
                root = self.lower(store, &root, End::Last)?;
            } else if let Some(end) = end
                && !is_lifted
                && root.level() > 1
            {
                root = self.lift(store, &root, end)?;
            }
            root = self.add_levels(root, end)?;
            root = self.remove_levels(store, root)?;
        }
        if cfg!(expensive_checks) {
            let count = root.total().ok().map(|total| total.count);
            assert_eq!(count, Some(self.len), "the root miscounts the tree");
        }
        self.root = root;
        self.is_changed = true;
        store.charge(self.unsaved_bytes)
    }

    /// Returns whether the header can hold `root`. Lifted leaves do not count.
    fn fits(&self, root: &Page) -> bool {
        if root.level() == 0 {
            return root.size() <= self.sizes.root || root.len() == 0;
        }
        let body = body_of(root);
        body.len() == 1 || root.size_with_only(body) <= self.sizes.root / 4
    }

    /// Moves the body into new pages until the root fits into the header.
    fn add_levels(&mut self, mut root: Page, end: Option<End>) -> Result<Page, Failure> {
        while !self.fits(&root) {
            let level = root.level().checked_add(1).ok_or_else(malformed)?;
            let body = body_of(&root);
            let total = root.total_of(body.clone())?;
            let mut child = BranchCell {
                total,
                page: self.allocate(),
                separator: Separator::default(),
                is_lifted: false,
            };
            root = if body.len() == root.len() {
                self.store_child((&Page::empty(level), 0..0), child, root, end)?
            } else {
                child.separator = root.branch_cell(body.start)?.separator;
                let page = Page::of_cells(root.level(), &root.cells(body.clone()));
                self.store_child((&with_level(&root, level)?, body), child, page, end)?
            };
        }
        Ok(root)
    }

    /// Replaces a body of one page with the cells of that page, for as long as the root fits into the header.
    fn remove_levels(&mut self, store: &dyn PageStore, mut root: Page) -> Result<Page, Failure> {
        while root.level() > 0
            && let body = body_of(&root)
            && body.len() == 1
        {
            let child = root.branch_cell(body.start)?;
            let page = self.load(store, &root, &child)?;
            if !self.fits(&page) {
                break;
            }
            let lower = if root.len() == 1 {
                page.into_owned()
            } else {
                let expanded = root.splice(body.clone(), &page.cells(0..page.len()));
                with_level(&expanded.with_separator(body.start, child.separator)?, page.level())?
            };
            if !self.fits(&lower) {
                break;
            }
            self.set_page(child.page, None);
            root = lower;
        }
        Ok(root)
    }

    /// Makes the leaf at `end` a child of the root. Returns the new root.
    fn lift(&mut self, store: &dyn PageStore, root: &Page, end: End) -> Result<Page, Failure> {
        let index = end.index_in(root);
        let child = root.branch_cell(index)?;
        let taken = self.take_leaf(store, root, &child, end)?;
        let leaf = BranchCell { total: taken.total, page: taken.page, is_lifted: true, ..child };
        let Some((key, is_partial)) = &taken.boundary else {
            let root = root.splice(index..index + 1, &[leaf]);
            return if body_of(&root).is_empty() { with_level(&root, 1) } else { Ok(root) };
        };
        let separator = Separator { key, is_partial: *is_partial };
        let rest = BranchCell { total: child.total - leaf.total, ..child };
        let cells = match end {
            End::First => {
                [BranchCell { separator: Separator::default(), ..leaf }, BranchCell { separator, ..rest }]
            }
            End::Last => [rest, BranchCell { separator, ..leaf }],
        };
        Ok(root.splice(index..index + 1, &cells))
    }

    /// Takes the leaf at `end` from the subtree of `child`. If it has no neighbor there, no subtree remains.
    fn take_leaf(
        &mut self,
        store: &dyn PageStore,
        parent: &Page,
        child: &BranchCell<'_>,
        end: End,
    ) -> Result<TakenLeaf, Failure> {
        if parent.level() == 1 {
            return Ok(TakenLeaf { page: child.page, total: child.total, boundary: None });
        }
        let branch = self.load(store, parent, child)?;
        let index = end.index_in(&branch);
        let outer = branch.branch_cell(index)?;
        let mut taken = self.take_leaf(store, &branch, &outer, end)?;
        let rest = if taken.boundary.is_some() {
            Some(branch.splice(index..index + 1, &[BranchCell { total: outer.total - taken.total, ..outer }]))
        } else if branch.len() > 1 {
            // Of two neighbors, the right one holds the separator.
            let Separator { key, is_partial } = branch.branch_cell(index.max(1))?.separator;
            taken.boundary = Some((SmallVec::from(key), is_partial));
            Some(branch.without(index..index + 1))
        } else {
            None
        };
        self.set_page(child.page, rest);
        Ok(taken)
    }

    /// Moves the inner one of two lifted leaves at `end` into the body. Returns the new root.
    fn lower(&mut self, store: &dyn PageStore, root: &Page, end: End) -> Result<Page, Failure> {
        let index = if end == End::First { 1 } else { root.len() - 3 };
        let left = root.branch_cell(index)?;
        let right = root.branch_cell(index + 1)?;
        let (leaf, child) = if end == End::First { (left, right) } else { (right, left) };
        let leaf = BranchCell { separator: right.separator, is_lifted: false, ..leaf };
        let branch = self.load(store, root, &child)?;
        let branch = self.add_leaf(store, &branch, &leaf, end)?;
        let child = BranchCell { total: left.total + right.total, separator: left.separator, ..child };
        self.store_child((root, index..index + 2), child, branch, Some(end))
    }

    /// Adds `leaf` at `end` of a subtree, from which its separator divides it. Returns the new `branch`, which may have
    /// to be split.
    fn add_leaf(
        &mut self,
        store: &dyn PageStore,
        branch: &Page,
        leaf: &BranchCell<'_>,
        end: End,
    ) -> Result<Page, Failure> {
        let index = end.index_in(branch);
        let outer = branch.branch_cell(index)?;
        if branch.level() == 1 {
            let cells = match end {
                End::First => [*leaf, BranchCell { separator: leaf.separator, ..outer }],
                End::Last => [outer, *leaf],
            };
            return Ok(branch.splice(index..index + 1, &cells));
        }
        let page = self.load(store, branch, &outer)?;
        let page = self.add_leaf(store, &page, leaf, end)?;
        let outer = BranchCell { total: outer.total + leaf.total, ..outer };
        self.store_child((branch, index..index + 1), outer, page, Some(end))
    }
}

/// Returns the cells of `root` that are not lifted leaves.
fn body_of(root: &Page) -> Range<usize> {
    let mut body = 0..root.len();
    while !body.is_empty() && root.is_lifted(body.start) {
        body.start += 1;
    }
    while !body.is_empty() && root.is_lifted(body.end - 1) {
        body.end -= 1;
    }
    body
}

/// Returns a root at `level` with the cells of `root`. At level 1, lifted leaves become ordinary children.
fn with_level(root: &Page, level: u8) -> Result<Page, Failure> {
    if level != 1 {
        return Ok(Page::of_cells(level, &root.cells(0..root.len())));
    }
    let mut cells = Vec::new();
    for index in 0..root.len() {
        cells.push(BranchCell { is_lifted: false, ..root.branch_cell(index)? });
    }
    Ok(Page::of_cells(level, &cells))
}
