//! Reads a value of any type and size in fragments. A backup, an undo and `DUMP` all read through it.

use super::export::PageQuery;
use super::items::Element;
use crate::api::Item;
use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, malformed};
use crate::kv::txn::{KeyEntry, Txn};
use crate::store::record::CHUNK_SIZE;
use serde::{Deserialize, Serialize};

/// The maximum number of items in a fragment.
const FRAGMENT_ITEMS: usize = 10_000;

/// A part of a value: about 1 MiB, or one larger item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fragment {
    /// The next bytes of a string.
    Bytes(Blob),
    /// The next items of a collection.
    Items(Vec<Element>),
}

impl Fragment {
    pub fn items(items: Vec<Item>) -> Fragment {
        Fragment::Items(items.into_iter().map(Element).collect())
    }

    /// Returns the length of the names and values in bytes.
    pub fn content_bytes(&self) -> usize {
        match self {
            Fragment::Bytes(bytes) => bytes.len(),
            Fragment::Items(items) => items.iter().flat_map(|Element(item)| item.lengths()).sum(),
        }
    }

    /// Returns the memory that the fragment takes, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Fragment::Bytes(bytes) => bytes.len(),
            Fragment::Items(items) => items.iter().map(|Element(item)| item.size()).sum(),
        }
    }
}

/// Where a fragment starts. The default is the start of the value, which must not change between its fragments.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueCursor {
    /// The number of bytes of a string, or of items of a collection, that come before the fragment.
    pub offset: u64,
    /// See [`PageQuery::cursor`].
    page: Option<String>,
}

impl ValueCursor {
    /// Returns a fragment of the value of `entry`, which must exist, and where the next one starts, if there is one.
    pub fn read(
        self,
        txn: &mut Txn<'_>,
        entry: &KeyEntry<'_>,
    ) -> Result<(Fragment, Option<ValueCursor>), Failure> {
        if !entry.is_other_than_string() {
            let end = entry.size().min(self.offset.saturating_add(CHUNK_SIZE as u64));
            let bytes = txn.read_range(entry, self.offset..end)?;
            let next = (end < entry.size()).then_some(ValueCursor { offset: end, page: None });
            return Ok((Fragment::Bytes(bytes), next));
        }
        let query = PageQuery {
            key: entry.key().clone(),
            cursor: self.page,
            limit: FRAGMENT_ITEMS,
            with_state: true,
        };
        let page = txn.with_scratch_memory(|txn| query.read(txn))?.ok_or_else(malformed)?;
        let offset = self.offset.saturating_add(page.items.len() as u64);
        let next = page.cursor.map(|cursor| ValueCursor { offset, page: Some(cursor) });
        Ok((Fragment::items(page.items), next))
    }
}
