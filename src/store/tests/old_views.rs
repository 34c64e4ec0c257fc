//! Reads through old views while the store is restarted, drained, compacted and collected, and compares with a model.

use super::leveldb_context;
use crate::store::disk::SystemDisk;
use crate::store::doubles::SeededRng;
use crate::store::gc::{self, GcOptions};
use crate::store::keys::{self, Space};
use crate::store::leveldb::{LevelDbContext, LevelDbState};
use crate::store::memtable::{Memtable, SpawnFn};
use crate::store::record::{self, Meta};
use crate::store::state::{State, View, WriteBatch};
use crate::store::value_log::ValueLog;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, Weak};

const TABLES: usize = 12;
const ROWS_PER_TABLE: usize = 8;

/// The value of each row.
type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the row of a member of `table`. Every third is a long row.
fn member(table: usize, number: usize) -> Vec<u8> {
    let padding = if number.is_multiple_of(3) { 600 } else { 0 };
    keys::member(Space::Values, 1, table as u64, format!("{number}{}", "-".repeat(padding)).as_bytes())
}

/// Returns the start of the rows of `table`, and its guard.
fn bounds(table: usize) -> (Vec<u8>, Vec<u8>) {
    keys::table_range(Space::Values, 1, table as u64, &[])
}

struct Store {
    index: Arc<LevelDbState>,
    state: Arc<Memtable>,
    /// Where the loading of the filter continues.
    filter_position: Vec<u8>,
    views: Vec<(Arc<dyn View>, Model)>,
}

impl Store {
    fn open(dir: &Path, rng: &mut SeededRng) -> Store {
        let disk = Arc::new(SystemDisk::new(dir));
        let value_log = Arc::new(ValueLog::new(disk, 4 << 10, 64).unwrap());
        let context =
            LevelDbContext { value_log, cache_size: [4 << 10, 1 << 20][rng.up_to(1)], ..leveldb_context() };
        let path = dir.join("index");
        let index = LevelDbState::open_without_filter(&path, !path.exists(), &context, 1 << 20).unwrap();
        let spawners: [SpawnFn; 2] = [|work| work(), |work| drop(std::thread::spawn(work))];
        let state = Memtable::new(index.clone(), 4 << (10 + rng.up_to(6)), spawners[rng.up_to(1)]);
        Store { index, state, filter_position: Vec::new(), views: Vec::new() }
    }

    fn close(self) {
        self.state.flush().unwrap();
        let index: Weak<LevelDbState> = Arc::downgrade(&self.index);
        drop(self);
        super::eventually(|| index.strong_count() == 0);
    }

    /// Changes some members of a table, or deletes all of it.
    fn write(&self, model: &mut Model, rng: &mut SeededRng) {
        let table = rng.up_to(TABLES - 1);
        let (_, guard) = bounds(table);
        let mut changes = Vec::new();
        if rng.up_to(2) == 0 {
            changes.extend((0..ROWS_PER_TABLE).map(|number| (member(table, number), None)));
            changes.push((guard, None));
        } else {
            changes.extend((!model.contains_key(&guard)).then(|| (guard, Some(Vec::new()))));
            for _ in 0..=rng.up_to(4) {
                let value = (rng.up_to(3) > 0).then(|| rng.next_u64().to_le_bytes().repeat(rng.up_to(40)));
                changes.push((member(table, rng.up_to(ROWS_PER_TABLE - 1)), value));
            }
        }

        let mut writer = self.state.value_log().writer();
        let mut batch = WriteBatch::default();
        for (row, value) in changes {
            let stored = value.as_ref().map(|value| {
                let meta = Meta { checksum: record::checksum(value), ..Meta::default() };
                writer.separate(&row, &record::encode(&meta, value)).unwrap().into_owned()
            });
            batch.changes.push((row.clone(), stored));
            match value {
                Some(value) => model.insert(row, value),
                None => model.remove(&row),
            };
        }
        writer.sync().unwrap();
        writer.commit();
        if rng.up_to(9) == 0 { self.state.write_large(batch) } else { self.state.write_owned(batch) }
            .unwrap();
    }

    fn collect_garbage(&self) {
        let options = GcOptions {
            first_segment: 0,
            install_count: self.state.value_log().install_count(),
            garbage_allowance: 0,
            force_scan: true,
            low_disk_space: true,
            copy_budget: u64::MAX,
        };
        let mut relocate =
            |relocations: Vec<_>| self.state.write(&gc::relocation_batch(&*self.state, &relocations)?);
        gc::collect(&*self.state, options, &mut relocate, &|| false).unwrap();
        self.state.value_log().delete_unpinned(&|| false);
    }
}

fn assert_matches(view: &dyn View, model: &Model, table: usize) {
    for row in (0..ROWS_PER_TABLE).map(|number| member(table, number)) {
        let record = view.record_at(&row).unwrap();
        assert_eq!(record.as_ref().map(|record| record.value()), model.get(&row).map(Vec::as_slice));
    }
    let (start, guard) = bounds(table);
    let expected: Vec<Vec<u8>> =
        model.range(start.clone()..guard.clone()).map(|(row, _)| row.clone()).collect();
    assert!(
        view.scan_keys(&start, &guard, usize::MAX).unwrap() == expected,
        "the scan of table {table} differs"
    );
    let mut guarded = Vec::new();
    let mut visit = |row: &[u8], _: &[u8]| {
        guarded.push(row.to_vec());
        ControlFlow::Continue(())
    };
    view.scan_guarded(&start, &guard, &mut visit).unwrap();
    assert!(guarded == expected, "the guarded scan of table {table} differs");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "make test-all"]
    fn old_views_match_a_model(seed: u64) {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = SeededRng::new(seed);
        let mut model = Model::new();
        let mut store = Store::open(dir.path(), &mut rng);
        for _ in 0..600 {
            match rng.up_to(99) {
                0..45 => store.write(&mut model, &mut rng),
                45..60 => store.views.push((store.state.view().unwrap(), model.clone())),
                60..66 if !store.views.is_empty() => drop(store.views.swap_remove(rng.up_to(store.views.len() - 1))),
                60..85 => drop(store.index.load_filter(&mut store.filter_position, 2 + rng.up_to(20))),
                85..92 => store.state.flush().unwrap(),
                92..94 => store.index.compact(&[], keys::END),
                94..98 => store.collect_garbage(),
                _ => {
                    store.close();
                    store = Store::open(dir.path(), &mut rng);
                }
            }
            let table = rng.up_to(TABLES - 1);
            assert_matches(&*store.state.view().unwrap(), &model, table);
            for (view, model) in &store.views {
                assert_matches(&**view, model, table);
            }
        }
        store.close();
    }
}
