//! Compares trees of tiny pages with a `Vec` and a `BTreeMap`.

use super::*;
use crate::store::record::checksum;
use proptest::prelude::*;
use std::cell::Cell;

const TINY: Sizes = Sizes { page: 64, root: 32, element: 12, key_prefix: 4 };

/// The rows of one tree.
#[derive(Default)]
struct Rows {
    root: Root,
    pages: BTreeMap<u64, Page>,
    overflow: BTreeMap<u64, Blob>,
    reads: Cell<u64>,
}

impl PageStore for Rows {
    fn page(&self, _: TreeId, number: u64) -> Result<Cow<'_, Page>, Failure> {
        self.reads.set(self.reads.get() + 1);
        Ok(Cow::Borrowed(&self.pages[&number]))
    }

    fn overflow(&self, _: TreeId, number: u64) -> Result<Blob, Failure> {
        Ok(self.overflow[&number].clone())
    }

    fn charge(&self, _: u64) -> Result<(), Failure> {
        Ok(())
    }
}

impl Rows {
    fn open(&self, sizes: Sizes) -> Tree {
        Tree::open(0, &self.root, sizes).unwrap()
    }

    fn save(&mut self, tree: Tree) {
        let (root, mut changes) = tree.finish(|| 1);
        self.root = root;
        for (number, page) in changes.pages {
            match page {
                Some(page) => drop(self.pages.insert(number, page)),
                None => drop(self.pages.remove(&number).unwrap()),
            }
        }
        self.overflow.extend(changes.overflow.into_iter().map(|(number, (value, _))| (number, value)));
        changes.released.iter().for_each(|overflow| drop(self.overflow.remove(&overflow.number).unwrap()));
        while let Some(number) = changes.detached.pop() {
            for reference in self.pages.remove(&number).unwrap().references().unwrap() {
                match reference {
                    Reference::Page(child) => changes.detached.push(child),
                    Reference::Overflow(overflow) => drop(self.overflow.remove(&overflow.number).unwrap()),
                }
            }
        }
    }

    /// Checks the invariants, and that no row has leaked.
    fn check(&self) -> crate::error::Result<Total> {
        let page = |number| Ok(self.pages.get(&number).map(|page| page.bytes().clone()));
        let overflow = |number| Ok(self.overflow.get(&number).map(|row| (row.len() as u64, checksum(row))));
        let (total, rows) = check(&self.root, &page, &overflow)?;
        assert_eq!(rows as usize, self.pages.len() + self.overflow.len());
        Ok(total)
    }

    fn elements(&self, tree: &Tree, ranks: Range<u64>, order: Order) -> Vec<(Blob, Blob)> {
        let mut elements = Vec::new();
        let visit = |element: &Element<'_>| {
            elements.push((element.key()?, element.value()?));
            Ok(ControlFlow::Continue(()))
        };
        tree.scan(self, ranks, order, visit).unwrap();
        elements
    }

    /// Compares all elements and a range of them with `expected`.
    fn compare(&self, tree: &Tree, expected: &[(Blob, Blob)], ranks: Range<usize>) {
        assert_eq!(self.elements(tree, 0..tree.len(), Order::Ascending), expected);
        let mut found = self.elements(tree, ranks.start as u64..ranks.end as u64, Order::Descending);
        found.reverse();
        assert_eq!(found, expected[ranks]);
        let bytes: usize = expected.iter().map(|(key, value)| key.len() + value.len()).sum();
        assert_eq!(tree.size().unwrap(), bytes as u64);
    }
}

/// An operation: its kind, two numbers that select ranks, some bytes, and whether the tree is saved afterwards.
type Step = (u8, usize, usize, Vec<u8>, bool);

/// The alphabet is small, so that many keys have a common prefix that is longer than a separator.
fn steps() -> impl Strategy<Value = Vec<Step>> {
    let bytes = prop::collection::vec(prop_oneof![6 => Just(7u8), 1 => 6..9u8], 0..20);
    prop::collection::vec((0..40u8, any::<usize>(), any::<usize>(), bytes, any::<bool>()), 0..600)
}

fn range_within(len: usize, start: usize, count: usize) -> Range<usize> {
    let start = start % (len + 1);
    start..start + count % (len - start + 1)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    #[ignore = "make test-all"]
    fn tree_without_keys_behaves_like_a_vector(steps in steps()) {
        let mut rows = Rows::default();
        let mut model = Vec::new();
        let mut tree = rows.open(TINY);
        for (kind, start, count, bytes, saves) in steps {
            let value = Blob::from(bytes);
            let range = range_within(model.len(), start, count);
            let rank = match kind {
                0..8 => 0,
                8..16 => model.len(),
                _ => range.start,
            };
            match kind {
                15 => {
                    let values = (0..count % 40).map(|index| Blob::from(value[..index.min(value.len())].to_vec()));
                    let elements = Vec::from_iter(values.map(|value| (Blob::default(), value)));
                    tree.append_all(&rows, &elements).unwrap();
                    model.extend(elements);
                }
                0..28 => {
                    tree.insert(&rows, rank as u64, value.clone()).unwrap();
                    model.insert(rank, (Blob::default(), value));
                }
                28..31 if rank < model.len() => {
                    tree.replace(&rows, rank as u64, value.clone()).unwrap();
                    let has_value = |element: &Element<'_>| element.has_value(&value, checksum(&value));
                    prop_assert!(tree.at(&rows, rank as u64, has_value).unwrap());
                    model[rank].1 = value;
                }
                _ => {
                    let end = if kind == 39 { range.end } else { range.end.min(rank + 2) };
                    tree.remove_range(&rows, rank as u64..end as u64).unwrap();
                    model.drain(rank..end);
                }
            }
            rows.compare(&tree, &model, range_within(model.len(), count, start));
            if saves {
                rows.save(tree);
                prop_assert_eq!(rows.check().unwrap().count, model.len() as u64);
                tree = rows.open(TINY);
            }
        }
    }

    #[test]
    #[ignore = "make test-all"]
    fn tree_with_keys_behaves_like_a_map(steps in steps()) {
        let mut rows = Rows::default();
        let mut model = BTreeMap::<Blob, Blob>::new();
        let mut tree = rows.open(TINY);
        for (kind, start, count, bytes, saves) in steps {
            let key = Blob::from(bytes);
            let value = Blob::from(vec![kind; count % 8]);
            let keys: Vec<Blob> = model.keys().cloned().collect();
            let found = keys.binary_search(&key).map(|rank| rank as u64).map_err(|rank| rank as u64);
            prop_assert_eq!(tree.search(&rows, &key).unwrap(), found);
            prop_assert_eq!(tree.find(&rows, &key).unwrap(), found.ok().zip(model.get(&key).cloned()));
            match kind {
                0..3 => {
                    let key = Blob::from([&keys.last().unwrap_or(&key)[..], &[1]].concat());
                    tree.append(&rows, &key, value.clone()).unwrap();
                    model.insert(key, value);
                }
                3 => {
                    let last = keys.last().unwrap_or(&key);
                    let element = |index| (Blob::from([&last[..], &[index]].concat()), value.clone());
                    let elements = Vec::from_iter((0..count as u8 % 40).map(element));
                    tree.append_all(&rows, &elements).unwrap();
                    model.extend(elements);
                }
                4..30 => {
                    tree.put(&rows, &key, value.clone()).unwrap();
                    model.insert(key, value);
                }
                30..39 => {
                    let key = keys.get(start % (keys.len() + 1)).unwrap_or(&key);
                    prop_assert_eq!(tree.remove(&rows, key).unwrap(), model.remove(key).is_some());
                }
                _ => {
                    let range = range_within(keys.len(), start, count);
                    tree.remove_range(&rows, range.start as u64..range.end as u64).unwrap();
                    keys[range].iter().for_each(|key| drop(model.remove(key)));
                }
            }
            let expected: Vec<_> = model.clone().into_iter().collect();
            rows.compare(&tree, &expected, range_within(expected.len(), count, start));
            if saves {
                rows.save(tree);
                prop_assert_eq!(rows.check().unwrap().count, model.len() as u64);
                tree = rows.open(TINY);
            }
        }
    }

    /// Runs of writes at one end lift and lower leaves, while the tree grows and shrinks by several levels.
    #[test]
    fn tree_that_is_written_at_its_ends_finds_its_keys(
        runs in prop::collection::vec((0..6u8, 1..40usize), 0..24),
        root in 0..160usize,
        key_prefix in 3..5usize,
    ) {
        let sizes = Sizes { root, key_prefix, ..TINY };
        let mut rows = Rows::default();
        let mut model = Vec::<u32>::new();
        for (kind, count) in runs {
            for _ in 0..count {
                let mut tree = rows.open(sizes);
                let len = model.len();
                if kind < 3 || len == 0 {
                    let key = match kind {
                        0 => model.first().map(|first| first - 50),
                        1 => model.last().map(|last| last + 50),
                        _ => model.get(count % (len + 1)).map(|key| key - 1),
                    };
                    let key = key.unwrap_or(1 << 20);
                    tree.put(&rows, &key.to_be_bytes(), Blob::from("12345678")).unwrap();
                    if let Err(rank) = model.binary_search(&key) {
                        model.insert(rank, key);
                    }
                } else {
                    let rank = [0, len - 1, len / 2][usize::from(kind - 3)];
                    prop_assert!(tree.remove(&rows, &model.remove(rank).to_be_bytes()).unwrap());
                }
                rows.save(tree);
                prop_assert_eq!(rows.check().unwrap().count, model.len() as u64);
            }
            let tree = rows.open(sizes);
            for (rank, key) in (0..).zip(&model) {
                prop_assert_eq!(tree.search(&rows, &key.to_be_bytes()).unwrap(), Ok(rank));
            }
        }
    }
}

fn numbered(count: u64, sizes: Sizes) -> Rows {
    let mut rows = Rows::default();
    let mut tree = rows.open(sizes);
    (0..count).for_each(|number| tree.append(&rows, &number.to_be_bytes(), Blob::default()).unwrap());
    rows.save(tree);
    rows
}

#[test]
#[ignore = "make test-all"]
fn lookups_and_range_removals_read_few_pages() {
    let mut rows = numbered(200_000, Sizes::default());
    let mut tree = rows.open(Sizes::default());
    assert_eq!(tree.search(&rows, &123_456u64.to_be_bytes()).unwrap(), Ok(123_456));
    assert_eq!(rows.reads.take(), 3);
    tree.remove_range(&rows, 1000..190_000).unwrap();
    assert!(rows.reads.take() <= 10);
    rows.save(tree);
    assert_eq!(rows.check().unwrap().count, 11_000);
}

#[test]
fn a_long_queue_reads_and_writes_about_one_page_at_each_end() {
    let mut rows = numbered(20_000, Sizes::default());
    let mut written = 0;
    for number in 20_000..21_000u64 {
        let mut tree = rows.open(Sizes::default());
        tree.append(&rows, &number.to_be_bytes(), Blob::default()).unwrap();
        tree.remove_range(&rows, 0..1).unwrap();
        written += tree.changes.pages.len();
        rows.save(tree);
    }
    let read = rows.reads.get();
    assert!(read < 2100 && written < 2100, "{read} pages were read, and {written} written");
    assert_eq!(rows.check().unwrap().count, 20_000);
}

#[test]
fn sparse_pages_are_merged() {
    let mut rows = numbered(20_000, Sizes::default());
    let mut tree = rows.open(Sizes::default());
    let full = rows.pages.len();
    (0..20_000u64).filter(|number| number % 50 != 0).for_each(|number| {
        assert!(tree.remove(&rows, &number.to_be_bytes()).unwrap());
    });
    rows.save(tree);
    assert_eq!(rows.check().unwrap().count, 400);
    assert!(rows.pages.len() < full / 10, "{} of {full} pages are left", rows.pages.len());
}

#[test]
fn check_finds_a_stale_page_and_a_missing_one() {
    let mut rows = numbered(100, TINY);
    let before = rows.pages.clone();
    let mut tree = rows.open(TINY);
    tree.remove_range(&rows, 50..51).unwrap();
    rows.save(tree);
    let is_changed = |(number, page): &(u64, Page)| rows.pages[number].bytes() != page.bytes();
    for (number, stale) in before.into_iter().filter(is_changed).collect::<Vec<_>>() {
        let current = rows.pages.insert(number, stale).unwrap();
        assert!(rows.check().is_err());
        rows.pages.remove(&number);
        assert!(rows.check().is_err());
        rows.pages.insert(number, current);
    }
    rows.check().unwrap();
}
