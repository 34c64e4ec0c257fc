//! Decides whether a key of a backup or of an import has expired.

use crate::api::Item;
use crate::kv::types::cursor::Fragment;
use crate::kv::types::items::Element;

/// Follows the fragments of one value. It has expired if its TTL has passed, or the TTLs of all its fields.
/// Writing it would only delete the key that has its name now.
#[derive(Debug)]
pub(super) struct Liveness {
    now_ms: u64,
    is_key_expired: bool,
    has_expired_items: bool,
    has_live_items: bool,
}

impl Liveness {
    /// Both times are in Unix milliseconds.
    pub fn new(expires_at_ms: Option<u64>, now_ms: u64) -> Liveness {
        let is_key_expired = expires_at_ms.is_some_and(|at| at <= now_ms);
        Liveness { now_ms, is_key_expired, has_expired_items: false, has_live_items: false }
    }

    /// Returns what is left of the next fragment.
    pub fn filter(&mut self, mut fragment: Fragment) -> Option<Fragment> {
        if self.is_key_expired {
            return None;
        }
        if let Fragment::Items(items) = &mut fragment {
            let count = items.len();
            items.retain(|Element(item)| {
                !matches!(item, Item::Field { expires_at_ms: Some(at), .. } if *at <= self.now_ms)
            });
            self.has_expired_items |= items.len() < count;
            self.has_live_items |= !items.is_empty();
        }
        Some(fragment)
    }

    /// Returns whether the value has expired, judging by the fragments so far.
    pub fn is_expired(&self) -> bool {
        self.is_key_expired || self.has_expired_items && !self.has_live_items
    }
}
