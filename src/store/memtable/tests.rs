mod runs;

use super::*;
use crate::store::doubles::{SeededRng, SimDisk};
use crate::store::gc::{GcOptions, collect};
use crate::store::state::Generations as _;
use crate::store::tests::{create, rows};
use crate::store::{keys, page_cache, record};
use proptest::prelude::*;
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

const BACKGROUND: SpawnFn = |work| crate::system::spawn("index", work);

fn disk() -> SimDisk {
    SimDisk::new(1, ConfState::default(), &WriteBatch::default())
}

/// Returns one of a few hundred row keys in three partitions. Many of these keys are adjacent in byte order.
fn random_row(random: &mut SeededRng) -> Vec<u8> {
    let mut row = vec![2 + random.up_to(2) as u8];
    for _ in 0..random.up_to(3) {
        row.push(random.up_to(4) as u8);
    }
    row
}

/// Checks a random lookup and a random scan against the model. The scan may stop early.
fn check(view: &dyn View, model: &Model, random: &mut SeededRng) {
    let row = random_row(random);
    assert_eq!(view.get(&row).unwrap().as_ref(), model.get(&row), "{row:?}");

    let from = random_row(random);
    let to = random_row(random);
    let limit = 1 << random.up_to(9);
    let mut expected: Vec<_> =
        model.clone().into_iter().filter(|(row, _)| (&from..&to).contains(&row)).collect();
    let mut found = Vec::new();
    let visit = &mut |row: &[u8], value: &[u8]| {
        assert_eq!(view.get(row).unwrap().as_deref(), Some(value), "a visitor must be able to read");
        found.push((row.to_vec(), value.to_vec()));
        if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    view.scan(&from, &to, visit).unwrap();
    expected.truncate(limit);
    assert_eq!(found, expected, "{from:?}..{to:?}");
}

/// Writes random batches while another thread checks old and new views. Each view is compared with a copy of the
/// model from the time the view was taken.
fn check_against_model(state: Arc<dyn State>, limit: usize, spawn: SpawnFn, seed: u64) {
    let memtable = Memtable::new(state, limit, spawn);
    let (sender, receiver) = std::sync::mpsc::sync_channel::<(Arc<dyn View>, Model)>(4);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut random = SeededRng::new(!seed);
            let mut views = Vec::new();
            for view in receiver {
                views.insert(0, view);
                if views.len() > 4 {
                    views.remove(1 + random.up_to(3));
                }
                views.iter().for_each(|(view, model)| check(&**view, model, &mut random));
            }
        });
        // Moved here so that it is dropped, which ends the reader, before the scope waits for that thread.
        let sender = sender;
        let mut random = SeededRng::new(seed);
        let mut model = Model::new();
        for step in 0..200u32 {
            let mut batch = WriteBatch::default();
            for _ in 0..random.up_to(12) {
                let row = random_row(&mut random);
                if random.up_to(2) == 0 {
                    model.remove(&row);
                    batch.delete(row);
                } else {
                    model.insert(row.clone(), step.to_le_bytes().to_vec());
                    batch.put(row, step.to_le_bytes().to_vec());
                }
            }
            memtable.write(&batch).unwrap();
            if random.up_to(99) == 0 {
                memtable.flush().unwrap();
            }
            let row = random_row(&mut random);
            assert_eq!(memtable.get(&row).unwrap().as_ref(), model.get(&row));
            sender.send((memtable.view().unwrap(), model.clone())).unwrap();
        }
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    #[ignore = "make test-all"]
    fn views_match_a_model(seed: u64, limit in 0..40_000usize, spawn in 0..3usize) {
        let spawn = [BACKGROUND, |work| work(), drop][spawn];
        check_against_model(disk().open().1.live(), limit, spawn, seed);
    }

    #[test]
    #[ignore = "make test-all"]
    fn views_of_leveldb_match_a_model_during_drains(seed: u64, limit in 0..20_000usize) {
        let dir = tempfile::tempdir().unwrap();
        check_against_model(create(dir.path(), &WriteBatch::default()).1.live(), limit, BACKGROUND, seed);
    }
}

#[test]
fn views_and_scans_do_not_trigger_a_drain() {
    let disk = disk();
    let memtable = Memtable::new(disk.open().1.live(), 1 << 20, |work| work());
    memtable.write(&rows(&[("a", Some("1"))])).unwrap();
    assert_eq!(memtable.view().unwrap().scan_keys(b"a", b"z", 9).unwrap(), [b"a"]);
    assert_eq!(memtable.scan_keys(b"a", b"z", 9).unwrap(), [b"a"]);
    assert_eq!(disk.row(b"a"), None);
}

#[test]
fn brief_scan_gives_up_where_it_would_be_slow() {
    let dir = tempfile::tempdir().unwrap();
    let state = create(dir.path(), &WriteBatch::default()).1.live();
    let memtable = Memtable::new(state, 64 << 20, |_| {});
    let write = |first: u8, value: Option<Vec<u8>>| {
        let row = |number: u32| [&[first][..], &number.to_be_bytes()].concat();
        let changes = (0..20_000).map(|number| (row(number), value.clone())).collect();
        memtable.write(&WriteBatch { changes }).unwrap();
    };
    let first_row = |from: &[u8]| {
        let mut found = None;
        let scanned = memtable.view().unwrap().scan_briefly(from, &[from[0] + 1], &mut |row, _| {
            found = Some(row.to_vec());
            ControlFlow::Break(())
        });
        scanned.ok().map(|()| found)
    };
    memtable.write(&rows(&[("a", Some("1")), ("bz", Some("1"))])).unwrap();
    write(b'b', Some(vec![1]));
    assert_eq!(first_row(b"a"), Some(Some(b"a".to_vec())));
    assert_eq!(first_row(b"b"), None, "the buffer has many new rows");
    memtable.flush().unwrap();
    assert!(first_row(b"b") == Some(Some(b"b\0\0\0\0".to_vec())) || !page_cache::is_supported());

    write(b'b', None);
    assert_eq!(memtable.scan_keys(b"b", b"c", 9).unwrap(), [b"bz"]);
    assert_eq!(first_row(b"b"), None, "the buffer has many deletions");
    let _keeps_tombstones = memtable.state.view().unwrap();
    memtable.flush().unwrap();
    assert_eq!(first_row(b"b"), None, "the index has many deletions");
    assert!(first_row(b"bz") == Some(Some(b"bz".to_vec())) || !page_cache::is_supported());
    assert!(memtable.failure().is_none());
}

#[test]
fn only_open_views_pin_the_value_log() {
    let state = disk().open().1.live();
    let values = state.value_log().clone();
    let row = keys::record(b"a");
    let value = [7; 100];
    let inline =
        record::encode(&record::Meta { checksum: record::checksum(&value), ..Default::default() }, &value);
    let mut writer = values.writer();
    let indirect = writer.separate(&row, &inline).unwrap().into_owned();
    writer.sync().unwrap();
    writer.commit();

    let memtable = Memtable::new(state, 1 << 20, |work| work());
    memtable.write(&WriteBatch { changes: vec![(row.clone(), Some(indirect.clone()))] }).unwrap();
    let view = memtable.view().unwrap();
    memtable.write(&WriteBatch { changes: vec![(row.clone(), None)] }).unwrap();
    let options = GcOptions {
        first_segment: 0,
        install_count: 0,
        garbage_allowance: 0,
        force_scan: true,
        low_disk_space: false,
        copy_budget: 0,
    };
    assert!(collect(&*memtable, options, &mut |_| Ok(()), &|| false).unwrap());
    assert!(values.has_retired_files() && !values.has_unpinned_files());
    assert_eq!(view.record_at(&row).unwrap().unwrap().value(), value);

    let _renewed = memtable.view().unwrap();
    drop(view);
    values.delete_unpinned(&|| false);
    assert!(!values.has_retired_files() && values.gc_candidates(0, 0).unwrap().is_empty());
}

#[test]
fn write_after_a_failed_drain_returns_the_error() {
    let disk = disk();
    let memtable = Memtable::new(disk.open().1.live(), 10_000, |work| work());
    disk.fail_at(1);
    memtable.write(&rows(&[("A", Some("1")), ("B", Some(&"x".repeat(10_000)))])).unwrap();
    assert_eq!(memtable.write(&rows(&[("A", Some("2"))])).unwrap_err().code(), ErrorCode::StorageFailure);
    assert_eq!(memtable.view().unwrap().get(b"A").unwrap().unwrap(), b"1");
}

#[test]
fn hot_rows_and_the_rows_of_a_queue_do_not_reach_the_state() {
    let disk = disk();
    let memtable = Memtable::new(disk.open().1.live(), 10_000, |work| work());
    let mut published = memtable.view().unwrap();
    for number in 1..1000 {
        let [head, tail] = [number - 1, number].map(|number| format!("queue{number}"));
        memtable.write(&rows(&[("hot", Some(&tail)), (&head, None), (&tail, Some("job"))])).unwrap();
        assert_eq!(published.get(tail.as_bytes()).unwrap(), None);
        published = memtable.view().unwrap();
        assert_eq!(published.scan_keys(b"q", b"r", 9).unwrap(), [tail.as_bytes()]);
    }
    assert_eq!(disk.row(b"hot"), None);
}

#[test]
fn old_views_do_not_keep_a_full_table_each() {
    let memtable = Memtable::new(disk().open().1.live(), 1 << 20, |work| work());
    let value = "x".repeat(1000);
    let mut views = Vec::new();
    while views.len() < 64 {
        let view = memtable.current_view().unwrap();
        while view.is_recent() {
            memtable.write(&rows(&[("hot", Some(&value))])).unwrap();
        }
        views.push(view);
    }
    let kept: usize = views.iter().map(|view| view.layers.active.size()).sum();
    assert!(kept < 8 << 20, "{kept} bytes");
}

#[test]
fn last_view_of_a_large_table_does_not_free_it() {
    static TASKS: Mutex<Vec<Box<dyn FnOnce() + Send>>> = Mutex::new(Vec::new());
    let memtable = Memtable::new(disk().open().1.live(), 4 << 20, |task| TASKS.lock().push(task));
    let live_tables = || memtable.layers.read().active.live_tables();
    memtable.write(&rows(&[("a", Some(&"x".repeat(2 << 20)))])).unwrap();
    let view = memtable.view().unwrap();
    let value = view.get_shared(b"a").unwrap().unwrap();
    memtable.flush().unwrap();

    drop(view);
    assert!(!value.is_unique());
    assert_eq!(live_tables(), 2);

    let free = TASKS.lock().pop().unwrap();
    free();
    assert!(value.is_unique());
    assert_eq!(live_tables(), 1);
}

#[test]
fn drain_that_a_flush_has_overtaken_does_nothing() {
    type Task = Box<dyn FnOnce() + Send>;
    static TASKS: Mutex<Vec<Task>> = Mutex::new(Vec::new());
    let state = disk().open().1.live();
    let memtable = Memtable::new(state.clone(), 1000, |task| TASKS.lock().push(task));
    let put = |row: u8, size: usize| {
        memtable.write(&WriteBatch { changes: vec![(vec![2, row], Some(vec![0; size]))] })
    };
    put(1, 1000).unwrap();
    memtable.flush().unwrap();
    put(2, 1).unwrap();
    let task = TASKS.lock().remove(0);
    task();
    assert_eq!(state.get(&[2, 2]).unwrap(), None);
}
