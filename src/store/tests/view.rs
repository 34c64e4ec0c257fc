//! Point-in-time views and generations built from snapshots, on both LevelDB and the in-memory state.

use super::{create, eventually, install, on_both_backends, open, replace, rows, scan, strings};
use crate::error::{ErrorCode, Result};
use crate::store::doubles::{SeededRng, SimDisk};
use crate::store::keys;
use crate::store::log::{Membership, Position, RaftLog};
use crate::store::state::{GenerationBuilder, Generations, View, WriteBatch};
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

fn scan_view(view: &dyn View, from: &[u8], to: &[u8]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let visit = &mut |row: &[u8], value: &[u8]| {
        // Skip the rows that are local to a LevelDB generation.
        if row[0] != 1 {
            found.push((text(row), text(value)));
        }
        ControlFlow::Continue(())
    };
    view.scan(from, to, visit).unwrap();
    found
}

/// Returns the counters row of a state machine that has applied entry `index` of term 2.
fn counters(index: u64) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.put(keys::COUNTERS_ROW.to_vec(), [index.to_le_bytes(), 2u64.to_le_bytes()].concat());
    batch
}

/// Builds a generation that contains `n` = `value` as of entry `index`. Runs on another thread, as a snapshot
/// transfer does.
fn fill<B: GenerationBuilder>(mut builder: B, index: u64, value: &str) -> B {
    std::thread::scope(|scope| {
        let filled = scope.spawn(move || -> Result<B> {
            builder.write(&counters(index))?;
            builder.write(&rows(&[("n", Some(value))]))?;
            builder.finish()?;
            Ok(builder)
        });
        filled.join().unwrap().unwrap()
    })
}

#[test]
fn view_is_unaffected_by_later_writes_flushes_and_installs() {
    on_both_backends!(|open| {
        let (mut log, mut generations) = open();
        let state = generations.live();
        state.write(&rows(&[("b", Some("2")), ("c", Some("3"))])).unwrap();
        let view = state.view().unwrap();
        state.write(&rows(&[("b", Some("9")), ("c", None), ("d", Some("4"))])).unwrap();
        let later = state.view().unwrap();
        state.flush().unwrap();
        state.write(&rows(&[("a", None)])).unwrap();
        replace(&mut generations, &rows(&[("n", Some("new"))]), &mut log).unwrap();
        drop(state);
        let built = fill(generations.begin().unwrap(), 7, "newer");
        install((&mut log, &mut generations), built, 7).unwrap();
        for _ in 0..2 {
            assert_eq!(scan_view(&*view, b"", b"\xff"), strings(&[("a", "1"), ("b", "2"), ("c", "3")]));
            assert_eq!(scan_view(&*view, b"b", b"c"), strings(&[("b", "2")]));
            assert_eq!(scan_view(&*view, b"c", b"b"), []);
            assert_eq!(scan_view(&*later, b"", b"\xff"), strings(&[("a", "1"), ("b", "9"), ("d", "4")]));
        }
        let visited = std::cell::Cell::new(0);
        view.scan(b"a", b"z", &mut |_, _| {
            visited.set(visited.get() + 1);
            ControlFlow::Break(())
        })
        .unwrap();
        assert_eq!(visited.get(), 1);
    });
}

#[test]
fn built_generation_becomes_live_once_the_log_refers_to_it() {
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
        // A complete generation that the log never refers to is discarded on the next open.
        let (log, mut generations) = open();
        assert_eq!(log.truncated(), Position { index: 7, term: 2 });
        fill(generations.begin().unwrap(), 9, "newer").persist();
        drop((log, generations));
        let (_, generations) = open();
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("n", "new")]));
    });
}

#[test]
fn only_the_installed_generation_becomes_live() {
    on_both_backends!(|open| {
        let (mut log, mut generations) = open();
        let first = generations.begin().unwrap();
        let second = generations.begin().unwrap();
        let first = fill(first, 7, "one");
        let second = fill(second, 9, "two");
        install((&mut log, &mut generations), second, 9).unwrap();
        drop(first);
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("n", "two")]));
    });
}

fn generation_names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir.join("state")).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn generation_that_is_never_installed_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("one");
    let copied = dir.path().join("copied");
    let (_, mut generations) = create(&path, &rows(&[("a", Some("1"))]));
    let built = fill(generations.begin().unwrap(), 7, "new");
    assert_eq!(generation_names(&path), ["000001", "000002"]);
    drop(built);
    generations.close(CLOSE_TIMEOUT).unwrap();
    assert_eq!(generation_names(&path), ["000001"]);
    let (_, mut generations) = open(&path);
    let built = fill(generations.begin().unwrap(), 7, "new");
    assert_eq!(generation_names(&path), ["000001", "000002"]);
    // Simulate a crash before the install.
    std::mem::forget(built);
    super::corruption::copy_dir(&path, &copied);
    let (mut log, mut generations) = open(&copied);
    assert_eq!(generation_names(&copied), ["000001"]);
    let built = fill(generations.begin().unwrap(), 7, "new");
    let view = generations.live().view().unwrap();
    install((&mut log, &mut generations), built, 7).unwrap();
    assert_eq!(generation_names(&copied), ["000001", "000003"], "a view must keep the old generation alive");
    assert_eq!(generations.close(Duration::from_millis(20)).unwrap_err().code(), ErrorCode::StorageFailure);
    assert_eq!(scan_view(&*view, b"", b"\xff"), strings(&[("a", "1")]));
    drop((view, log));
    // A failed close does not wait for the background thread that removes the old generation.
    eventually(|| generation_names(&copied) == ["000003"]);
    let (_, generations) = open(&copied);
    assert_eq!(
        scan(&*generations.live(), b"", b"\xff"),
        strings(&[("n", "new")]),
        "the installed rows must be durable"
    );
    generations.close(CLOSE_TIMEOUT).unwrap();
    assert_eq!(generation_names(&copied), ["000003"]);
}

#[test]
fn scanning_a_corrupt_table_fails_instead_of_ending_early() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state/000001");
    let mut batch = WriteBatch::default();
    (0..2000).for_each(|number| batch.put(format!("{number:04}").into(), vec![b'x'; 50]));
    create(dir.path(), &batch).1.close(CLOSE_TIMEOUT).unwrap();
    let table = std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    let table = table.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&table, bytes).unwrap();
    let (_, generations) = open(dir.path());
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
    assert!(generations.live().failure().is_some(), "corruption found by a view must be latched");
}

#[test]
fn crash_during_a_build_discards_the_generation() {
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
            "a crash must invalidate open views"
        );
        assert!(install((&mut log, &mut generations), built, 7).is_err());
        assert_eq!(scan(&*disk.open().1.live(), b"", b"z").len(), 1);
    }
}

#[test]
#[ignore = "make test-all"]
fn install_is_atomic_under_faults() {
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
        let installed = log.truncated() == Position { index: 7, term: 2 };
        let expected = if installed { [("n", "new")] } else { [("a", "1")] };
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&expected));
        *outcomes.entry((seed % 4, installed)).or_insert(0) += 1;
    }
    assert_eq!(outcomes.len(), 8, "{outcomes:?}");
}

#[test]
#[ignore = "make test-all"]
fn digest_depends_only_on_the_rows() {
    let disk = |seed| SimDisk::new(seed, ConfState::default(), &WriteBatch::default());
    let first = disk(1);
    let second = disk(2);
    assert_eq!(
        (first.digest(), first.open().0.membership() == Membership::default()),
        (second.digest(), true)
    );
    let mut rng = SeededRng::new(5);
    let mut digests = BTreeMap::new();
    let mut model = BTreeMap::new();
    for step in 0..300 {
        let state = first.open().1.live();
        let row = vec![b'a' + rng.up_to(3) as u8];
        let value = (rng.up_to(2) > 0).then(|| vec![rng.up_to(2) as u8]);
        let batch = WriteBatch { changes: vec![(row.clone(), Some(vec![9])), (row.clone(), value.clone())] };
        state.write(&batch).unwrap();
        state.flush().unwrap();
        match value {
            Some(value) => model.insert(row, value),
            None => model.remove(&row),
        };
        first.kill();
        drop(first.open());
        let expected = *digests.entry(model.clone()).or_insert(first.digest());
        assert_eq!(expected, first.digest(), "step {step}");
        let mut all_rows = WriteBatch::default();
        model.iter().for_each(|(row, value)| all_rows.put(row.clone(), value.clone()));
        let (mut log, mut generations) = second.open();
        replace(&mut generations, &all_rows, &mut log).unwrap();
        assert_eq!(expected, second.digest());
    }
    let distinct: std::collections::BTreeSet<u64> = digests.values().copied().collect();
    assert_eq!(distinct.len(), digests.len());
    assert!(digests.len() > 50);
}

#[test]
fn compaction_frees_rows_that_a_view_carried_into_the_deepest_level() {
    let dir = tempfile::tempdir().unwrap();
    let (_log, generations) = create(dir.path(), &rows(&[]));
    let state = generations.live();
    let write_all = |value: Option<&str>| {
        (0..1000).for_each(|number| state.write(&rows(&[(&format!("k{number:04}"), value)])).unwrap());
        state.flush().unwrap();
        state.compact(b"", keys::END);
    };
    write_all(Some(&"x".repeat(60_000)));
    let view = state.view().unwrap();
    write_all(None);
    let mebibytes = || state.disk_usage().unwrap().bytes >> 20;
    assert!(mebibytes() > 50);
    drop(view);
    state.compact(b"", keys::END);
    assert_eq!(mebibytes(), 0);
}
