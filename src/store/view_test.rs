//! Views, and generations that a snapshot fills: one suite for LevelDB and the double.

use super::doubles::{SeededRng, SimDisk};
use super::keys;
use super::log::RaftLog;
use super::state::{Batch, GenerationBuilder, Generations, View};
use super::suite_test::{create, eventually, install, on_both_backends, open, rows, scan, strings};
use crate::error::{ErrorCode, Result};
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(10);

fn seen(view: &dyn View, from: &[u8], to: &[u8]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let visit = &mut |row: &[u8], value: &[u8]| {
        // The local rows of a LevelDB generation are not part of what is compared.
        if row[0] != 1 {
            found.push((text(row), text(value)));
        }
        ControlFlow::Continue(())
    };
    view.scan(from, to, visit).unwrap();
    found
}

/// The counters of a machine that has applied entry `index` of term 2.
fn counters(index: u64) -> Batch {
    let mut batch = Batch::default();
    batch.put(keys::COUNTERS_ROW.to_vec(), [index.to_le_bytes(), 2u64.to_le_bytes()].concat());
    batch
}

/// Fills a generation with `n` = `value`, as of entry `index`, on another thread.
fn fill<B: GenerationBuilder>(mut building: B, index: u64, value: &str) -> B {
    std::thread::scope(|scope| {
        let filled = scope.spawn(move || -> Result<B> {
            building.write(&counters(index))?;
            building.write(&rows(&[("n", Some(value))]))?;
            building.finish()?;
            Ok(building)
        });
        filled.join().unwrap().unwrap()
    })
}

#[test]
fn a_view_shows_one_moment_whatever_is_written_flushed_and_replaced() {
    on_both_backends!(|open| {
        let (mut log, mut generations) = open();
        let state = generations.live();
        state.write(&rows(&[("b", Some("2")), ("c", Some("3"))])).unwrap();
        let view = state.view().unwrap();
        state.write(&rows(&[("b", Some("9")), ("c", None), ("d", Some("4"))])).unwrap();
        let later = state.view().unwrap();
        state.flush().unwrap();
        state.write(&rows(&[("a", None)])).unwrap();
        generations.replace(&rows(&[("n", Some("new"))]), &mut log).unwrap();
        drop(state);
        let built = fill(generations.begin().unwrap(), 7, "newer");
        install((&mut log, &mut generations), built, 7).unwrap();
        for _ in 0..2 {
            assert_eq!(seen(&*view, b"", b"\xff"), strings(&[("a", "1"), ("b", "2"), ("c", "3")]));
            assert_eq!(seen(&*view, b"b", b"c"), strings(&[("b", "2")]));
            assert_eq!(seen(&*view, b"c", b"b"), []);
            assert_eq!(seen(&*later, b"", b"\xff"), strings(&[("a", "1"), ("b", "9"), ("d", "4")]));
        }
        let first = std::cell::Cell::new(0);
        view.scan(b"a", b"z", &mut |_, _| {
            first.set(first.get() + 1);
            ControlFlow::Break(())
        })
        .unwrap();
        assert_eq!(first.get(), 1);
    });
}

#[test]
fn a_filled_generation_is_live_once_the_log_names_it() {
    on_both_backends!(|open| {
        let (mut log, mut generations) = open();
        let old = generations.live();
        let built = fill(generations.begin().unwrap(), 7, "new");
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("a", "1")]));
        old.write(&rows(&[("b", Some("2"))])).unwrap();
        let new = install((&mut log, &mut generations), built, 7).unwrap();
        assert_eq!(scan(&*new, b"", b"\xff"), strings(&[("n", "new")]));
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("n", "new")]));
        assert_eq!(scan(&*old, b"", b"\xff"), strings(&[("a", "1"), ("b", "2")]));
        drop((old, new, log, generations));
        // Another one begins, and is whole, and goes.
        let (log, mut generations) = open();
        assert_eq!(log.truncated(), (7, 2));
        fill(generations.begin().unwrap(), 9, "newer").persist();
        drop((log, generations));
        let (_, generations) = open();
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("n", "new")]));
    });
}

#[test]
fn of_two_generations_the_later_one_wins() {
    on_both_backends!(|open| {
        let (mut log, mut generations) = open();
        let (one, two) = (generations.begin().unwrap(), generations.begin().unwrap());
        let (one, two) = (fill(one, 7, "one"), fill(two, 9, "two"));
        install((&mut log, &mut generations), two, 9).unwrap();
        drop(one);
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("n", "two")]));
    });
}

fn names(folder: &Path) -> Vec<String> {
    let names = std::fs::read_dir(folder.join("state")).unwrap();
    let mut names: Vec<_> = names.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_generation_that_is_not_installed_goes() {
    let folder = tempfile::tempdir().unwrap();
    let (path, copied) = (folder.path().join("one"), folder.path().join("copied"));
    let (_, mut generations) = create(&path, &rows(&[("a", Some("1"))]));
    let built = fill(generations.begin().unwrap(), 7, "new");
    assert_eq!(names(&path), ["000001", "000002"]);
    drop(built);
    generations.close(PATIENCE).unwrap();
    assert_eq!(names(&path), ["000001"]);
    let (_, mut generations) = open(&path);
    let built = fill(generations.begin().unwrap(), 7, "new");
    assert_eq!(names(&path), ["000001", "000002"]);
    // The process dies while it is filled.
    std::mem::forget(built);
    super::damage_test::copy_dir(&path, &copied);
    let (mut log, mut generations) = open(&copied);
    assert_eq!(names(&copied), ["000001"]);
    let built = fill(generations.begin().unwrap(), 7, "new");
    let view = generations.live().view().unwrap();
    install((&mut log, &mut generations), built, 7).unwrap();
    assert_eq!(names(&copied), ["000001", "000003"], "a view keeps the old one");
    assert_eq!(generations.close(Duration::from_millis(20)).unwrap_err().code(), ErrorCode::StorageFailure);
    assert_eq!(seen(&*view, b"", b"\xff"), strings(&[("a", "1")]));
    drop((view, log));
    // A close that failed waits for nobody: the old one is removed by a thread of its own.
    eventually(|| names(&copied) == ["000003"]);
    let (_, generations) = open(&copied);
    assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("n", "new")]), "all of it is in tables");
    generations.close(PATIENCE).unwrap();
    assert_eq!(names(&copied), ["000003"]);
}

#[test]
fn a_view_of_a_damaged_table_names_its_folder_and_no_row_is_taken_for_the_last() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state/000001");
    let mut many = Batch::default();
    (0..2000).for_each(|number| many.put(format!("{number:04}").into(), vec![b'x'; 50]));
    create(folder.path(), &many).1.close(PATIENCE).unwrap();
    let table = std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    let table = table.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&table, bytes).unwrap();
    let (_, generations) = open(folder.path());
    let view = generations.live().view().unwrap();
    for _ in 0..2 {
        let mut count = 0;
        let visit = &mut |_: &[u8], _: &[u8]| {
            count += 1;
            ControlFlow::Continue(())
        };
        let error = view.scan(b"", b"z", visit).unwrap_err();
        assert_eq!(error.code(), ErrorCode::Corrupt);
        assert!(error.detail().contains(path.to_str().unwrap()), "{error}");
        assert!((1..2000).contains(&count));
    }
    assert!(generations.live().failure().is_some(), "what a view finds latches the generation");
}

#[test]
fn a_generation_that_a_crash_hits_while_it_is_filled_is_gone() {
    for seed in 0..50 {
        let disk = SimDisk::new(seed, ConfState::default(), &rows(&[("a", Some("1"))]));
        let (mut log, mut generations) = disk.open();
        let mut built = generations.begin().unwrap();
        built.write(&counters(7)).unwrap();
        built.finish().unwrap();
        let view = generations.live().view().unwrap();
        if seed % 2 == 0 {
            disk.crash(seed)
        } else {
            disk.kill()
        }
        assert!(
            view.scan(b"a", b"b", &mut |_, _| ControlFlow::Continue(())).is_err(),
            "what was open is dead"
        );
        assert!(install((&mut log, &mut generations), built, 7).is_err());
        assert_eq!(scan(&*disk.open().1.live(), b"", b"z").len(), 1);
    }
}

#[test]
fn an_install_that_a_fault_hits_happened_or_not() {
    let mut outcomes = BTreeMap::new();
    for seed in 0..200 {
        let disk = SimDisk::new(seed, ConfState::default(), &rows(&[("a", Some("1"))]));
        let (mut log, mut generations) = disk.open();
        let built = fill(generations.begin().unwrap(), 7, "new");
        let step = 1 + seed / 4 % 4;
        if seed % 2 == 0 {
            disk.crash_at(step)
        } else {
            disk.fail_at(step)
        }
        assert!(install((&mut log, &mut generations), built, 7).is_err());
        if seed % 4 < 2 {
            disk.crash(seed)
        } else {
            disk.kill()
        }
        let (log, generations) = disk.open();
        let installed = log.truncated() == (7, 2);
        let expected = if installed { [("n", "new")] } else { [("a", "1")] };
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&expected));
        *outcomes.entry((seed % 4, installed)).or_insert(0) += 1;
    }
    assert_eq!(outcomes.len(), 8, "{outcomes:?}");
}

#[test]
fn equal_rows_have_equal_digests_on_every_way_to_them() {
    let disk = |seed| SimDisk::new(seed, ConfState::default(), &Batch::default());
    let (one, two) = (disk(1), disk(2));
    assert_eq!((one.digest(), one.open().0.membership() == (ConfState::default(), 0)), (two.digest(), true));
    let mut random = SeededRng::new(5);
    let mut digests = BTreeMap::new();
    let mut model = BTreeMap::new();
    for step in 0..300 {
        let state = one.open().1.live();
        let row = vec![b'a' + random.up_to(3) as u8];
        let value = (random.up_to(2) > 0).then(|| vec![random.up_to(2) as u8]);
        let batch = Batch { changes: vec![(row.clone(), Some(vec![9])), (row.clone(), value.clone())] };
        state.write(&batch).unwrap();
        state.flush().unwrap();
        match value {
            Some(value) => model.insert(row, value),
            None => model.remove(&row),
        };
        one.kill();
        drop(one.open());
        let known = *digests.entry(model.clone()).or_insert(one.digest());
        assert_eq!(known, one.digest(), "step {step}");
        let mut whole = Batch::default();
        model.iter().for_each(|(row, value)| whole.put(row.clone(), value.clone()));
        let (mut log, mut generations) = two.open();
        generations.replace(&whole, &mut log).unwrap();
        assert_eq!(known, two.digest());
    }
    let different: std::collections::BTreeSet<u64> = digests.values().copied().collect();
    assert_eq!(different.len(), digests.len());
    assert!(digests.len() > 50);
}
