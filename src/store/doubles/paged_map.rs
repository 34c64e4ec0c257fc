//! An ordered map that is cheap to clone, because clones share each page until it is modified.

use std::cmp::Ordering;
use std::sync::Arc;

const MAX_PAGE_ENTRIES: usize = 24;

/// A key and its value in one allocation.
#[derive(Clone)]
pub(super) struct Entry {
    /// See [`prefix`].
    prefix: u64,
    key_len: usize,
    bytes: Arc<[u8]>,
}

/// Returns the first bytes of `key` as a number, which is enough to decide most comparisons.
fn prefix(key: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|position| key.get(position).copied().unwrap_or(0)))
}

impl Entry {
    fn new(key: &[u8], value: &[u8]) -> Entry {
        Entry { prefix: prefix(key), key_len: key.len(), bytes: [key, value].concat().into() }
    }

    fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len]
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.bytes[self.key_len..]
    }
}

/// Returns a function that compares the key of an entry with `key`.
fn compare_with(key: &[u8]) -> impl Fn(&Entry) -> Ordering {
    let prefix = prefix(key);
    move |entry| entry.prefix.cmp(&prefix).then_with(|| entry.key().cmp(key))
}

type Page = Vec<Entry>;

/// An ordered map, stored as a sorted list of non-empty pages.
#[derive(Clone, Default)]
pub(super) struct PagedMap(Arc<Vec<Arc<Page>>>);

fn search(page: &Page, key: &[u8]) -> Result<usize, usize> {
    page.binary_search_by(compare_with(key))
}

impl PagedMap {
    /// Returns the position of the page that holds `key`, or would hold it.
    fn page_of(&self, key: &[u8]) -> usize {
        let compare = compare_with(key);
        self.0.partition_point(|page| compare(&page[0]).is_le()).saturating_sub(1)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let page = self.0.get(self.page_of(key))?;
        search(page, key).ok().map(|position| page[position].value())
    }

    /// Sets the value of `key`, or removes it. Returns the previous entry.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<Entry> {
        let number = self.page_of(key);
        let pages = Arc::make_mut(&mut self.0);
        if pages.is_empty() {
            pages.push(Arc::default());
        }
        let page = Arc::make_mut(&mut pages[number]);
        let previous = match (search(page, key), value.map(|value| Entry::new(key, value))) {
            (Ok(position), Some(entry)) => Some(std::mem::replace(&mut page[position], entry)),
            (Ok(position), None) => Some(page.remove(position)),
            (Err(position), Some(entry)) => {
                page.insert(position, entry);
                None
            }
            (Err(_), None) => None,
        };
        if page.len() > MAX_PAGE_ENTRIES {
            let upper = page.split_off(MAX_PAGE_ENTRIES / 2);
            pages.insert(number + 1, Arc::new(upper));
        } else if page.is_empty() {
            pages.remove(number);
        }
        previous
    }

    /// Returns the entries with `from <= key < to`.
    pub(super) fn range<'a>(
        &'a self,
        from: &'a [u8],
        to: &'a [u8],
    ) -> impl DoubleEndedIterator<Item = (&'a [u8], &'a [u8])> {
        let pages = self.0.get(self.page_of(from)..=self.page_of(to)).unwrap_or_default();
        let from = compare_with(from);
        let to = compare_with(to);
        let entries = pages.iter().flat_map(|page| page.iter());
        entries
            .filter(move |entry| from(entry).is_ge() && to(entry).is_lt())
            .map(|entry| (entry.key(), entry.value()))
    }
}
