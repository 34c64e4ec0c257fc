//! Checks the invariants of a stored tree.

use super::Root;
use super::page::{LeafCell, Overflow, Page, Separator, Total};
use crate::error::{Error, ErrorCode, Result};
use bytes::Bytes;

/// Checks the levels, totals, keys and separators of a tree, and that its overflow rows match their cells. Returns the
/// total of the tree, and the number of its rows.
///
/// `read_page` returns a page if it exists. `describe_overflow` returns the size and the checksum of an overflow row if
/// it exists. No value is read, so keys that differ only in their overflow rows are not compared.
///
/// # Errors
///
/// [`ErrorCode::ValueUnrecoverable`] if an invariant is violated, and any error of the two functions.
pub fn check(
    root: &Root,
    read_page: &dyn Fn(u64) -> Result<Option<Bytes>>,
    describe_overflow: &dyn Fn(u64) -> Result<Option<(u64, u32)>>,
) -> Result<(Total, u64)> {
    let last_number = root.last_number;
    let mut checker = Checker { read_page, describe_overflow, last_number, previous: None, rows: 0 };
    let page = root.page().map_err(|_| violation(0, "is malformed"))?;
    Ok((checker.check_page(0, &page, None)?, checker.rows))
}

/// The root has number 0.
fn violation(page: u64, what: &str) -> Error {
    Error::new(ErrorCode::ValueUnrecoverable, format!("page {page} of the value {what}"))
}

struct Checker<'a> {
    read_page: &'a dyn Fn(u64) -> Result<Option<Bytes>>,
    describe_overflow: &'a dyn Fn(u64) -> Result<Option<(u64, u32)>>,
    last_number: u64,
    /// The key in the previous leaf cell, and whether it is whole.
    previous: Option<(Vec<u8>, bool)>,
    rows: u64,
}

impl Checker<'_> {
    /// `separator` divides the page from the previous one.
    fn check_page(&mut self, number: u64, page: &Page, separator: Option<Separator<'_>>) -> Result<Total> {
        let malformed = |_| violation(number, "is malformed");
        for index in 0..page.len() {
            if page.level() == 0 {
                let cell = page.leaf_cell(index).map_err(malformed)?;
                let separator = if index == 0 { separator } else { None };
                if !self.is_in_order(&cell, separator) {
                    return Err(violation(number, "has a key that is out of order"));
                }
                self.previous = Some((cell.key.to_vec(), cell.has_whole_key()));
                cell.overflow.map_or(Ok(()), |overflow| self.check_overflow(number, overflow))?;
                continue;
            }
            let cell = page.branch_cell(index).map_err(malformed)?;
            let is_at_end = index == 0 || index + 1 == page.len();
            if cell.is_lifted && !(number == 0 && page.level() > 1 && is_at_end) {
                return Err(violation(number, "has a leaf at the wrong level"));
            }
            let stored = if cell.page <= self.last_number { (self.read_page)(cell.page)? } else { None };
            let child = Page::parse(stored.ok_or_else(|| violation(cell.page, "is missing"))?).ok();
            let child =
                child.filter(|child| Some(child.level()) == cell.level_below(page) && child.len() > 0);
            let child = child.ok_or_else(|| violation(cell.page, "is malformed"))?;
            self.rows += 1;
            let separator = if index == 0 { separator } else { Some(cell.separator) };
            if self.check_page(cell.page, &child, separator)? != cell.total {
                return Err(violation(number, "has a wrong count for one of its children"));
            }
        }
        page.total().map_err(malformed)
    }

    fn is_in_order(&self, cell: &LeafCell<'_>, separator: Option<Separator<'_>>) -> bool {
        let Some((previous, is_whole)) = &self.previous else { return true };
        // The elements of a list have no keys.
        let is_undecided = (!is_whole || previous.is_empty()) && cell.key.starts_with(previous)
            || !cell.has_whole_key() && previous.starts_with(cell.key);
        let is_separated = separator.is_none_or(|Separator { key, is_partial }| {
            (key <= cell.key || !cell.has_whole_key() && key.starts_with(cell.key))
                && (previous[..] < *key || is_partial && previous.starts_with(key))
        });
        is_separated && (is_undecided || previous[..] < *cell.key)
    }

    fn check_overflow(&mut self, page: u64, overflow: Overflow) -> Result<()> {
        self.rows += 1;
        let found = (self.describe_overflow)(overflow.number)?;
        if overflow.number > self.last_number || found != Some((overflow.size(), overflow.checksum)) {
            return Err(violation(page, "refers to an element that is missing or different"));
        }
        Ok(())
    }
}
