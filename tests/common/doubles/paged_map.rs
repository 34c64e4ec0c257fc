//! An ordered map that is cheap to clone, because clones share all pages that neither has modified.

use bytes::Bytes;
use std::sync::Arc;

const MAX_PAGE_ENTRIES: usize = 24;

type Page = Vec<(Bytes, Bytes)>;

/// Sorted pages, none of which is empty.
#[derive(Clone, Default)]
pub(super) struct PagedMap(Arc<Vec<Arc<Page>>>);

fn search(page: &Page, key: &[u8]) -> Result<usize, usize> {
    page.binary_search_by(|(other, _)| other[..].cmp(key))
}

impl PagedMap {
    /// The position of the page that holds `key`, or would hold it.
    fn page_of(&self, key: &[u8]) -> usize {
        self.0.partition_point(|page| page[0].0[..] <= *key).saturating_sub(1)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let page = self.0.get(self.page_of(key))?;
        search(page, key).ok().map(|position| &page[position].1[..])
    }

    /// Sets the value of `key`, or removes it. Returns the previous value.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<Bytes> {
        let (number, pages) = (self.page_of(key), Arc::make_mut(&mut self.0));
        if pages.is_empty() {
            pages.push(Arc::default());
        }
        let page = Arc::make_mut(&mut pages[number]);
        let previous = match (search(page, key), value.map(Bytes::copy_from_slice)) {
            (Ok(position), Some(value)) => Some(std::mem::replace(&mut page[position].1, value)),
            (Ok(position), None) => Some(page.remove(position).1),
            (Err(position), Some(value)) => {
                page.insert(position, (Bytes::copy_from_slice(key), value));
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

    /// The entries with `from <= key < to`.
    pub(super) fn range<'a>(
        &'a self,
        from: &'a [u8],
        to: &'a [u8],
    ) -> impl DoubleEndedIterator<Item = &'a (Bytes, Bytes)> {
        let pages = self.0.get(self.page_of(from)..=self.page_of(to)).unwrap_or_default();
        pages.iter().flat_map(|page| page.iter()).filter(move |(key, _)| (from..to).contains(&&key[..]))
    }
}
