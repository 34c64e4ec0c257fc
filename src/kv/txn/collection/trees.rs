//! Stores the rows of [trees](crate::kv::tree) in a transaction.

use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, malformed};
use crate::kv::tree::{Page, PageStore, Reference, Root, Total, Tree, TreeId};
use crate::kv::txn::Txn;
use crate::kv::txn::overlay::PageLogging;
use crate::kv::txn::reclaim::garbage::Dropped;
use crate::store::keys;
use crate::store::record::Meta;
use std::borrow::Cow;

impl PageStore for Txn<'_> {
    fn page(&self, tree: TreeId, number: u64) -> Result<Cow<'_, Page>, Failure> {
        self.find_page(tree, number)?.ok_or_else(malformed)
    }

    fn overflow(&self, tree: TreeId, number: u64) -> Result<Blob, Failure> {
        self.load_row_value(&keys::overflow(tree.slot, tree.number, number))
    }

    fn charge(&self, unsaved_bytes: u64) -> Result<(), Failure> {
        self.budget.charge_row()?;
        self.check_written(unsaved_bytes)
    }
}

impl Txn<'_> {
    /// Returns `None` if the page is missing or malformed.
    fn find_page(&self, tree: TreeId, number: u64) -> Result<Option<Cow<'_, Page>>, Failure> {
        let row = keys::page(tree.slot, tree.number, number);
        if let Some(written) = self.overlay.page(&row) {
            return Ok(written.map(Cow::Borrowed));
        }
        self.budget.charge_row()?;
        Ok(self.view().get_shared(&row)?.and_then(|bytes| Page::parse(bytes).ok()).map(Cow::Owned))
    }

    fn put_page(
        &mut self,
        tree: TreeId,
        number: u64,
        page: Option<Page>,
        logging: PageLogging,
    ) -> Result<(), Failure> {
        self.overlay.write_page(keys::page(tree.slot, tree.number, number), page, logging);
        self.check_written(0)
    }

    /// Writes the changes of a tree in `slot`, and returns its root.
    pub(super) fn save_tree(&mut self, slot: u16, tree: Tree, logging: PageLogging) -> Result<Root, Failure> {
        let (root, changes) = tree.finish(|| self.next_version());
        let tree = TreeId { slot, number: root.id };
        if changes.has_new_elements {
            self.require_disk_space();
        }
        for (number, page) in changes.pages {
            self.put_page(tree, number, page, logging)?;
        }
        for overflow in changes.released {
            self.budget.charge_row()?;
            self.delete_element(&keys::overflow(slot, root.id, overflow.number), overflow.size())?;
        }
        for (number, (value, checksum)) in changes.overflow {
            self.budget.charge_row()?;
            self.put_element(
                &keys::overflow(slot, root.id, number),
                Meta { checksum, ..Meta::default() },
                value,
            )?;
        }
        self.drop_subtrees(tree, changes.detached, changes.detached_total)?;
        Ok(root)
    }

    /// Deletes all rows of a tree in `slot`, in the background if there are many.
    pub(super) fn drop_tree(&mut self, slot: u16, root: &Root) -> Result<(), Failure> {
        if root.id == 0 {
            return Ok(());
        }
        let Ok(page) = root.page() else { return Ok(()) };
        let tree = TreeId { slot, number: root.id };
        let mut children = Vec::new();
        self.release_references(tree, &page, &mut children)?;
        self.drop_subtrees(tree, children, page.total().unwrap_or_default())
    }

    fn drop_subtrees(&mut self, tree: TreeId, pages: Vec<u64>, total: Total) -> Result<(), Failure> {
        if pages.is_empty() {
            return Ok(());
        }
        self.drop_rows((tree.slot, tree.number), Dropped::Subtrees(pages), total.count, total.bytes)
    }

    /// Deletes a page with its overflow rows, and adds its children to `stack`. Returns the number of those rows
    /// and their chunks, and the size of the elements. A damaged page does not fail this, so that its key can
    /// still be deleted.
    pub(in crate::kv::txn) fn delete_page(
        &mut self,
        tree: TreeId,
        number: u64,
        stack: &mut Vec<u64>,
    ) -> Result<(u32, u64), Failure> {
        let page = self.find_page(tree, number)?.unwrap_or_default().into_owned();
        self.put_page(tree, number, None, PageLogging::Whole)?;
        let bytes = if page.level() == 0 { page.total().unwrap_or_default().bytes } else { 0 };
        Ok((self.release_references(tree, &page, stack)?, bytes))
    }

    /// Deletes the overflow rows of `page` and returns their number, or adds its children to `stack`.
    fn release_references(
        &mut self,
        tree: TreeId,
        page: &Page,
        stack: &mut Vec<u64>,
    ) -> Result<u32, Failure> {
        let mut deleted = 0;
        for reference in page.references().unwrap_or_default() {
            match reference {
                Reference::Page(child) => stack.push(child),
                Reference::Overflow(overflow) => {
                    let row = keys::overflow(tree.slot, tree.number, overflow.number);
                    deleted += 1 + self.delete_element(&row, overflow.size())?;
                }
            }
        }
        Ok(deleted)
    }

    /// Copies the rows of a tree in slot `from` to slot `to`, and updates `root` to refer to the copy.
    pub(super) fn copy_tree(&mut self, root: &mut Root, from: u16, to: u16) -> Result<(), Failure> {
        if root.id == 0 {
            return Ok(());
        }
        let source = TreeId { slot: from, number: root.id };
        let copy = TreeId { slot: to, number: self.next_version() };
        root.id = copy.number;
        let mut stack = root.page()?.references()?;
        while let Some(reference) = stack.pop() {
            match reference {
                Reference::Page(number) => {
                    let page = self.page(source, number)?.into_owned();
                    stack.extend(page.references()?);
                    self.put_page(copy, number, Some(page), PageLogging::Whole)?;
                }
                Reference::Overflow(overflow) => {
                    let row = |tree: TreeId| keys::overflow(tree.slot, tree.number, overflow.number);
                    self.copy_element(&row(source), &row(copy), overflow.size())?;
                }
            }
        }
        Ok(())
    }
}
