//! When compactions run, and that they change no row. Without `patches/leveldb`, these tests fail.

use crate::error::ErrorCode;
use crate::store::leveldb::LevelDbState;
use crate::store::state::{State as _, WriteBatch};
use crate::store::tests::leveldb_context;
use leveldb::compaction::Compaction;
use leveldb::database::Database;
use leveldb::iterator::Iterable;
use leveldb::kv::KV;
use leveldb::options::{Options, ReadOptions, WriteOptions};
use leveldb::snapshots::Snapshots;
use proptest::prelude::*;
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A compaction starts a new table after this many bytes.
const TABLE_SIZE: usize = 2 << 20;
const KEYS: i32 = 3;

fn open(dir: &Path) -> Database<i32> {
    let options = Options { create_if_missing: true, write_buffer_size: Some(64 << 20), ..Options::new() };
    Database::open(dir, options).unwrap()
}

fn put(database: &Database<i32>, key: i32, length: usize) {
    database.put(WriteOptions::new(), key, &vec![0; length]).unwrap();
}

fn length_of(database: &Database<i32>, key: i32) -> Option<usize> {
    database.get(ReadOptions::new(), key).unwrap().map(|value| value.len())
}

/// Writes the memtable to a table, and waits for the background thread.
fn flush(database: &Database<i32>) {
    database.compact(&i32::MAX, &i32::MAX);
}

fn files(dir: &Path, pattern: &str) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
    paths.retain(|path| path.file_name().unwrap().to_string_lossy().contains(pattern));
    paths.sort();
    paths
}

#[test]
fn bookkeeping_stays_small_while_the_database_is_open() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    for key in 0..5 {
        // This stands in for the edits of a long life.
        let manifest = std::fs::OpenOptions::new().write(true).open(&files(dir.path(), "MANIFEST")[0]);
        manifest.unwrap().set_len(2 << 20).unwrap();
        put(&database, key, 1);
        flush(&database);
        let sizes = files(dir.path(), "MANIFEST").into_iter().map(|path| path.metadata().unwrap().len());
        assert!(sizes.sum::<u64>() < 4096);
    }
    assert!(files(dir.path(), "LOG").is_empty());
    drop(database);
    assert_eq!(open(dir.path()).keys_iter(ReadOptions::new()).count(), 5);
}

#[test]
fn deleted_row_whose_versions_span_two_tables_stays_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    put(&database, 1, 1);
    put(&database, 2, 1);
    flush(&database);

    // The snapshot keeps the oldest version of key 2, and the large one pushes it into a second table.
    let snapshot = database.snapshot();
    put(&database, 2, TABLE_SIZE);
    database.delete(WriteOptions::new(), 2).unwrap();
    database.compact(&1, &2);
    drop(snapshot);

    put(&database, 1, 1);
    database.compact(&1, &1);
    assert_eq!(length_of(&database, 2), None);
}

#[test]
fn flush_into_a_gap_of_a_running_compaction_hides_no_row() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let many = 2..100_000;
    // Levels 1 and 2 each get a table on either side of key 1.
    for keys in [0..1, many.clone(), 0..1, many.clone()] {
        keys.for_each(|key| put(&database, key, 1));
        flush(&database);
    }

    let tables = files(dir.path(), ".ldb");
    std::thread::scope(|scope| {
        scope.spawn(|| database.compact(&0, &many.end));
        let deadline = Instant::now() + Duration::from_secs(60);
        while files(dir.path(), ".ldb") == tables {
            assert!(Instant::now() < deadline, "timed out waiting for the compaction");
        }
        put(&database, 1, 1);
        flush(&database);
    });
    assert_eq!((0..many.end).find(|key| length_of(&database, *key).is_none()), None);
}

/// Returns the paths that the next tables in `dir` will have.
fn next_tables(dir: &Path) -> impl Iterator<Item = std::path::PathBuf> {
    (1..100).map(|number| dir.join(format!("{number:06}.ldb"))).filter(|path| !path.exists())
}

#[test]
fn failed_flush_during_a_manual_compaction_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    for _ in 0..2 {
        (0..100_000).for_each(|key| put(&database, key, 1));
        flush(&database);
    }
    let free = next_tables(dir.path()).count();
    std::thread::scope(|scope| {
        let compaction = scope.spawn(|| database.compact(&0, &i32::MAX));
        while next_tables(dir.path()).count() == free && !compaction.is_finished() {}
        next_tables(dir.path()).for_each(|path| drop(std::fs::create_dir(path)));
        put(&database, 1, 1);
        flush(&database);
    });
    assert!(database.put(WriteOptions::new(), 1, &[]).is_err());
}

#[test]
fn a_table_that_is_gone_is_damage_and_one_that_cannot_be_written_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index");
    let write = |state: &LevelDbState| {
        state.write_large(WriteBatch { changes: vec![(b"a".to_vec(), Some(vec![1]))] })
    };
    let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
    write(&state).and_then(|()| state.flush()).unwrap();
    // A write to the start of this file fails with EIO.
    next_tables(&path).for_each(|table| std::os::unix::fs::symlink("/proc/self/mem", table).unwrap());
    let error = write(&state).and_then(|()| state.flush()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::StorageFailure, "{error}");

    let database = open(dir.path());
    put(&database, 1, 1);
    flush(&database);
    drop(database);
    for table in std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()) {
        if table.extension().is_some_and(|extension| extension == "ldb") {
            std::fs::remove_file(&table).unwrap();
            std::os::unix::fs::symlink("not-mounted", table).unwrap();
        }
    }
    assert!(open(dir.path()).get(ReadOptions::new(), 1).unwrap_err().to_string().contains("Corruption"));
}

#[test]
fn scans_trigger_compactions_but_point_reads_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    // The newer table covers key 2, but does not contain it.
    for keys in [&[1, 2, 3][..], &[1, 3]] {
        keys.iter().for_each(|key| put(&database, *key, 100_000));
        flush(&database);
    }
    let tables = files(dir.path(), ".ldb");
    let has_compacted = || files(dir.path(), ".ldb") != tables;
    for _ in 0..1000 {
        assert!(database.get(ReadOptions::new(), 2).unwrap().is_some());
    }
    flush(&database);
    assert!(!has_compacted());

    let deadline = Instant::now() + Duration::from_secs(60);
    while !has_compacted() {
        assert!(Instant::now() < deadline, "timed out waiting for a compaction");
        assert_eq!(database.keys_iter(ReadOptions::new()).count(), 3);
    }
}

/// Keys with the lengths of their new values. `None` deletes the key.
fn writes() -> impl Strategy<Value = Vec<(i32, Option<usize>)>> {
    let length = prop_oneof![1..100usize, TABLE_SIZE..TABLE_SIZE + 100];
    prop::collection::vec((0..KEYS, prop::option::weighted(0.6, length)), 1..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    #[ignore = "make test-all"]
    fn rows_match_a_model_while_snapshots_come_and_go(rounds in prop::collection::vec((writes(), 0..KEYS), 10)) {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path());
        let mut model = BTreeMap::new();
        for (writes, compacted) in rounds {
            let snapshot = database.snapshot();
            for (key, length) in writes {
                match length {
                    Some(length) => put(&database, key, length),
                    None => database.delete(WriteOptions::new(), key).unwrap(),
                }
                model.insert(key, length);
            }
            database.compact(&0, &KEYS);
            drop(snapshot);

            put(&database, compacted, 1);
            model.insert(compacted, Some(1));
            database.compact(&compacted, &compacted);
            for (key, length) in &model {
                prop_assert_eq!(length_of(&database, *key), *length);
            }
            prop_assert_eq!(database.keys_iter(ReadOptions::new()).count(), model.values().flatten().count());
        }
    }
}

#[test]
fn scan_does_not_pass_over_tombstones_outside_its_range() {
    let dir = tempfile::tempdir().unwrap();
    let state = LevelDbState::open(&dir.path().join("index"), true, &leveldb_context()).unwrap();
    let mut batch = WriteBatch::default();
    batch.changes.extend((0..200_000u32).map(|number| ([b"b", &number.to_be_bytes()[..]].concat(), None)));
    state.write(&batch).unwrap();
    let cpu_time_of_scan = |to: &[u8]| {
        let before = clock_gettime(ClockId::ThreadCPUTime);
        state.scan(b"a", to, &mut |_, _| std::ops::ControlFlow::Continue(())).unwrap();
        Duration::try_from(clock_gettime(ClockId::ThreadCPUTime) - before).unwrap()
    };
    let across = cpu_time_of_scan(b"c");
    let before = (0..5).map(|_| cpu_time_of_scan(b"b")).min().unwrap();
    assert!(10 * before < across, "{before:?} and {across:?}");
}
