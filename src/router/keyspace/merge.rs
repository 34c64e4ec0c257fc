//! Merges the pages that several groups return for a list request.

use crate::api::SlotSet;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{Departure, ListEntry, Page};

/// The slots that a set of replies covers.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    covered: SlotSet,
    repeated: SlotSet,
    /// The slots that the groups gave away last. Their new owners may be missing from the routes.
    pub departures: Vec<Departure>,
}

impl Coverage {
    pub(in crate::router) fn add(&mut self, slots: &SlotSet, departure: Option<Departure>) -> Result<()> {
        if slots.validate().is_err() {
            return Err(Error::new(ErrorCode::Unreachable, "a group reported invalid slots"));
        }
        self.repeated = self.repeated.union(&self.covered.intersection(slots));
        self.covered = self.covered.union(slots);
        self.departures.extend(departure);
        Ok(())
    }

    /// Returns whether each of `slots` is covered exactly once.
    pub(super) fn is_exact(&self, slots: &SlotSet) -> bool {
        !self.repeated.overlaps(slots) && self.covered.intersection(slots) == *slots
    }
}

/// Merges two pages into one that is limited to `max_keys` keys and `max_bytes` bytes. The first key is included
/// even if it exceeds these limits.
///
/// A page holds every key of its group up to its `after`, and says nothing about later ones. The merged page
/// therefore ends at the smaller `after`, and has the same property for both groups together.
pub(super) fn merge_pages(left: Page, right: Page, max_keys: usize, max_bytes: usize) -> Page {
    let end = left.after.into_iter().chain(right.after).min();
    let is_before_end = |entry: &ListEntry| end.as_ref().is_none_or(|end| entry.key <= *end);
    let mut left = left.entries.into_iter().peekable();
    let mut right = right.entries.into_iter().peekable();
    let mut entries = Vec::<ListEntry>::new();
    let mut bytes = 0;
    let is_full = loop {
        let source = match (left.peek(), right.peek()) {
            (Some(first), Some(second)) if first.key <= second.key => &mut left,
            (Some(_), None) => &mut left,
            _ => &mut right,
        };
        let Some(entry) = source.next_if(is_before_end) else { break false };
        bytes += entry.weight();
        if !entries.is_empty() && (entries.len() >= max_keys || bytes > max_bytes) {
            break true;
        }
        entries.push(entry);
    };
    let after = if is_full { entries.last().map(|entry| entry.key.clone()) } else { end };
    Page { entries, after, ..Page::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::SlotSpan;
    use crate::api::slots::SLOT_COUNT;
    use crate::encoding::codec::Blob;
    use proptest::prelude::*;

    fn entry(key: u8) -> ListEntry {
        ListEntry { key: vec![key].into(), ..ListEntry::default() }
    }

    fn page(keys: &str, after: Option<u8>) -> Page {
        let after = after.map(|after| vec![after].into());
        Page { entries: keys.bytes().map(entry).collect(), after, ..Page::default() }
    }

    #[test]
    fn merged_page_ends_at_the_earlier_page_boundary_or_at_the_limit() {
        let weight = entry(0).weight();
        for (left, right, max_keys, max_bytes, expected) in [
            (page("ac", None), page("bd", None), 4, usize::MAX, page("abcd", None)),
            (page("ac", Some(b'c')), page("bd", None), 9, usize::MAX, page("abc", Some(b'c'))),
            (page("", Some(b'b')), page("ac", None), 9, usize::MAX, page("a", Some(b'b'))),
            (page("ac", None), page("bd", None), 3, usize::MAX, page("abc", Some(b'c'))),
            (page("ac", None), page("b", None), 9, 1, page("a", Some(b'a'))),
            (page("ac", None), page("b", None), 9, 2 * weight, page("ab", Some(b'b'))),
        ] {
            assert_eq!(merge_pages(left.clone(), right.clone(), max_keys, max_bytes), expected);
            assert_eq!(merge_pages(right, left, max_keys, max_bytes), expected);
        }
    }

    #[test]
    fn gaps_and_overlaps_are_detected() {
        let is_exact = |spans: &[(u16, u16)]| {
            let mut coverage = Coverage::default();
            for &(first, last) in spans {
                coverage.add(&SlotSet::from_spans([SlotSpan { first, last }]), None).unwrap();
            }
            coverage.is_exact(&SlotSet::all())
        };
        let last = SLOT_COUNT - 1;
        assert!(is_exact(&[(10, last), (0, 9)]));
        assert!(!is_exact(&[(0, 9), (11, last)]) && !is_exact(&[(0, 10), (10, last)]));
        assert!(!is_exact(&[(0, 10), (10, last - 1)]) && !is_exact(&[]));
    }

    proptest! {
        #[test]
        fn paging_over_groups_lists_every_key_once(
            owners in prop::collection::btree_map(1..=255u8, 0..4usize, 0..60),
            scanned in prop::collection::vec(1..20usize, 4),
            limit in 1..20usize,
        ) {
            // Every fourth key has expired: it is scanned, but not listed.
            let is_live = |key: &u8| !key.is_multiple_of(4);
            let mut listed = Vec::new();
            let mut after = Some(Blob::from(vec![0]));
            while let Some(start) = after {
                let mut merged = Page::default();
                for (group, count) in scanned.iter().enumerate() {
                    let own = owners.iter().filter(|(key, owner)| **owner == group && **key > start[0]);
                    let keys: Vec<u8> = own.map(|(key, _)| *key).collect();
                    let entries = keys.iter().copied().take(*count).filter(is_live).map(entry).collect();
                    let after = (keys.len() > *count).then(|| vec![keys[count - 1]].into());
                    merged = merge_pages(merged, Page { entries, after, ..Page::default() }, limit, usize::MAX);
                }
                prop_assert!(merged.entries.len() <= limit);
                prop_assert!(merged.after.as_ref().is_none_or(|after| *after > start));
                listed.extend(merged.entries.iter().map(|entry| entry.key[0]));
                after = merged.after;
            }
            prop_assert_eq!(listed, owners.into_keys().filter(is_live).collect::<Vec<_>>());
        }
    }
}
