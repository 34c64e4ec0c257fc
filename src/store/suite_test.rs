//! One suite for every state: what production runs and what the simulator runs behave alike.

use super::disk::SystemDisk;
use super::doubles::{MemoryGenerations, SimDisk, empty_value_log};
use super::generation::LevelDbGenerations;
use super::leveldb::LevelDbContext;
use super::log::{LogWrite, RaftLog, SEGMENT_SIZE, SegmentLog};
use super::state::{Batch, GenerationBuilder, Generations, State};
use crate::error::{ErrorCode, Result};
use raft::eraftpb::{ConfState, Entry};
use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) fn entry(index: u64, term: u64, data: &[u8]) -> Entry {
    Entry { index, term, data: data.to_vec().into(), ..Entry::default() }
}

pub(super) fn entries(indices: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    indices.map(|index| entry(index, term, format!("entry {index} of {term}").as_bytes())).collect()
}

pub(super) fn append(log: &mut dyn RaftLog, entries: Vec<Entry>) {
    log.write(LogWrite { entries, ..LogWrite::default() }).unwrap();
}

pub(super) fn all_entries(log: &dyn RaftLog) -> Vec<Entry> {
    let mut all = Vec::new();
    let mut low = log.truncated().0 + 1;
    while low <= log.last_index() {
        let some = log.entries(low, log.last_index() + 1, 100).unwrap();
        assert!(!some.is_empty() && some[0].index == low, "at least one entry, the first that was asked for");
        low += some.len() as u64;
        all.extend(some);
    }
    all
}

/// For a LevelDB whose values all stand in their rows, in a folder that nobody locks.
pub(super) fn leveldb_context() -> LevelDbContext {
    let lock = Arc::new(File::open("/dev/null").unwrap());
    LevelDbContext { cache_size: 1 << 20, value_log: empty_value_log().clone(), lock }
}

pub(super) fn rows(pairs: &[(&str, Option<&str>)]) -> Batch {
    let changes = pairs.iter().map(|(row, value)| (row.as_bytes().to_vec(), value.map(|value| value.into())));
    Batch { changes: changes.collect() }
}

pub(super) fn scan(state: &dyn State, from: &[u8], to: &[u8]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    state
        .scan(from, to, &mut |row, value| {
            // The local rows of a LevelDB generation are not part of what is compared.
            if row[0] != 1 {
                found.push((text(row), text(value)));
            }
            ControlFlow::Continue(())
        })
        .unwrap();
    found
}

pub(super) fn strings(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(row, value)| (row.to_string(), value.to_string())).collect()
}

/// Makes a log and a LevelDB with these rows in `folder`.
pub(super) fn create(folder: &Path, rows: &Batch) -> (SegmentLog, LevelDbGenerations) {
    fs::create_dir_all(folder.join("log")).unwrap();
    let disk = Arc::new(SystemDisk::new(&folder.join("log")));
    let log = SegmentLog::create(disk, 7, SEGMENT_SIZE, ConfState::default()).unwrap();
    (log, LevelDbGenerations::create(&folder.join("state"), rows, leveldb_context()).unwrap())
}

/// Opens what [`create`] made.
pub(super) fn open(folder: &Path) -> (SegmentLog, LevelDbGenerations) {
    let log = SegmentLog::open(Arc::new(SystemDisk::new(&folder.join("log"))), 7, SEGMENT_SIZE).unwrap();
    let generations =
        LevelDbGenerations::open(&folder.join("state"), log.generation(), leveldb_context()).unwrap();
    (log, generations)
}

/// Installs a snapshot of entry `index` of term 2, as a member does.
pub(super) fn install<G: Generations>(
    (log, generations): (&mut dyn RaftLog, &mut G),
    mut built: G::Builder,
    index: u64,
) -> Result<Arc<dyn State>> {
    let membership = (ConfState { voters: vec![1, 2, 3], ..ConfState::default() }, index - 1);
    log.reset(index, 2, membership, built.persist())?;
    Ok(generations.activate(built))
}

/// Runs `suite` on a LevelDB; `open` closes and opens.
pub(super) fn on_leveldb(suite: impl Fn(&mut dyn FnMut() -> (SegmentLog, LevelDbGenerations))) {
    let folder = tempfile::tempdir().unwrap();
    create(folder.path(), &rows(&[("a", Some("1"))])).1.close(Duration::from_secs(10)).unwrap();
    suite(&mut || open(folder.path()));
}

/// As [`on_leveldb`], on a double.
pub(super) fn on_sim_disk(suite: impl Fn(&mut dyn FnMut() -> (SegmentLog, MemoryGenerations))) {
    let disk = SimDisk::new(1, ConfState::default(), &rows(&[("a", Some("1"))]));
    suite(&mut || disk.open());
}

/// Runs a suite on a LevelDB and on a double.
macro_rules! on_both_backends {
    ($suite:expr) => {
        $crate::store::suite_test::on_leveldb($suite);
        $crate::store::suite_test::on_sim_disk($suite);
    };
}
pub(super) use on_both_backends;

#[test]
fn rows_are_read_scanned_changed_and_kept() {
    on_both_backends!(|open| {
        let (_, generations) = open();
        let state = generations.live();
        assert_eq!(state.get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
        state.write(&rows(&[("b", Some("2")), ("c", Some("3")), ("a", None), ("c", Some("4"))])).unwrap();
        assert_eq!(state.get(b"a").unwrap(), None);
        assert_eq!(state.get(b"").unwrap(), None);
        assert_eq!(scan(&*state, b"", b"\xff"), strings(&[("b", "2"), ("c", "4")]));
        assert_eq!(scan(&*state, b"b", b"c"), strings(&[("b", "2")]));
        assert_eq!(scan(&*state, b"c", b"b"), []);
        state.write(&rows(&[("empty", Some(""))])).unwrap();
        assert_eq!(state.get(b"empty").unwrap().as_deref(), Some(&b""[..]));
        state.write(&rows(&[("d", Some("5"))])).unwrap();
        state.flush().unwrap();
        state.write(&rows(&[("e", Some("only the Raft log knows"))])).unwrap();
        assert!(state.failure().is_none());
        drop((state, generations));
        let (_, generations) = open();
        assert_eq!(
            scan(&*generations.live(), b"", b"\xff"),
            strings(&[("b", "2"), ("c", "4"), ("d", "5"), ("empty", "")])
        );
    });
}

#[test]
fn a_scan_ends_at_a_break_and_sees_one_moment() {
    on_both_backends!(|open| {
        let (_, generations) = open();
        let state = generations.live();
        state.write(&rows(&[("b", Some("2")), ("c", Some("3"))])).unwrap();
        let mut seen = Vec::new();
        state
            .scan(b"a", b"z", &mut |row, _| {
                state.write(&rows(&[("bb", Some("new")), ("c", None)])).unwrap();
                assert_eq!(state.get(b"bb").unwrap().as_deref(), Some(&b"new"[..]));
                seen.push(row[0]);
                if row == b"c" { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })
            .unwrap();
        assert_eq!(seen, b"abc");
    });
}

#[test]
fn a_replaced_generation_serves_its_readers_and_then_goes() {
    on_both_backends!(|open| {
        let (mut log, mut generations) = open();
        let old = generations.live();
        let new = generations.replace(&rows(&[("n", Some("new"))]), &mut log).unwrap();
        assert_eq!(scan(&*new, b"", b"\xff"), strings(&[("n", "new")]));
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("n", "new")]));
        assert_eq!(old.get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
        drop((old, new));
        generations.replace(&rows(&[("m", Some("newer"))]), &mut log).unwrap();
        drop((log, generations));
        assert_eq!(scan(&*open().1.live(), b"", b"\xff"), strings(&[("m", "newer")]));
    });
}

/// Polls until `holds`. Panics if it does not within ten seconds.
pub(super) fn eventually(holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !holds() {
        assert!(Instant::now() < deadline, "it did not come within ten seconds");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn generations_leave_one_folder() {
    let folder = tempfile::tempdir().unwrap();
    let names = || {
        let entries = fs::read_dir(folder.path().join("state")).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    let patience = Duration::from_secs(10);
    let (mut log, mut generations) = create(folder.path(), &rows(&[]));
    generations.replace(&rows(&[]), &mut log).unwrap();
    generations.close(patience).unwrap();
    assert_eq!(names(), ["000002"]);
    drop(log);
    // A crash in the middle of a replace left the next one half-made.
    fs::create_dir(folder.path().join("state/000003")).unwrap();
    let (mut log, mut generations) = open(folder.path());
    assert_eq!(names(), ["000002"]);
    generations.replace(&rows(&[]), &mut log).unwrap();
    let reader = generations.live();
    let error = generations.close(Duration::from_millis(20)).unwrap_err();
    assert_eq!(error.code(), ErrorCode::StorageFailure, "a reader holds it");
    drop(reader);
    // The close that failed did not wait for the thread that removes the one before.
    eventually(|| names() == ["000004"]);
}
